//! Latency of commits while the store writes checkpoints, compared with the same load without
//! checkpoints.
//!
//! Two primaries without mirrors take turns, so that no mirror's store affects the result.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrigger_kv::internals::{LsmOptions, LsmStore};
use outrigger_replica::Replica;
use outrigger_testkit::{Error, error_at};

use super::loads::{CommitLoad, LoadLimit, Records, run_closed_loop};
use super::lone_primary;
use super::replay::{ROW_BYTES, row, value, with_dir};
use super::replica_pair::ReplicaPair;
use crate::suites::comparison::compare;
use crate::suites::row::{Aim, Row};

/// Log bytes between two checkpoints. There are several in each round.
const CHECKPOINT_BYTES: u64 = 4 << 20;
/// More than is written in total.
const NO_CHECKPOINT_BYTES: u64 = 64 << 30;
const IN_FLIGHT: usize = 16;
const ROUND_TIME: Duration = Duration::from_secs(1);

/// Measures the 99th percentile with checkpoints, divided by that without.
pub(super) fn measure(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let home = pair.home().join("checkpoints");
    with_dir(&home, || {
        let with = open(&home.join("with"), CHECKPOINT_BYTES)?;
        let without = open(&home.join("without"), NO_CHECKPOINT_BYTES)?;
        let value = value();
        let number = Cell::new(0);
        let p99 = |replica: &Replica| {
            pair.interrupts.check()?;
            let load = CommitLoad::new(IN_FLIGHT, ROW_BYTES);
            let mut next = || {
                number.set(number.get() + 1);
                row(number.get(), &value)
            };
            let rows = Records::Generated(&mut next);
            let may_continue = || pair.interrupts.check().map(|()| true);
            let measured =
                run_closed_loop(replica, load, LoadLimit::Time(ROUND_TIME), rows, &may_continue)?;
            Ok(measured.stats().p99_us)
        };

        let mut row = compare(pair.rounds, || p99(&with), || p99(&without))?;
        for replica in [with, without] {
            let closed = replica.close();
            closed.map_err(|error| error_at(&home, error))?;
        }

        row.raw_method = Some("without checkpoints".to_owned());
        row.note = Some(format!("a checkpoint every {} MiB", CHECKPOINT_BYTES >> 20));
        Ok(vec![row.with_aim("us", Aim::RatioAtMost(2.0))])
    })
}

/// Opens a primary without a mirror, and waits until it serves.
fn open(home: &Path, checkpoint_bytes: u64) -> Result<Replica, Error> {
    let directory = home.join("store");
    let options = LsmOptions::default().with_memtable_bytes(checkpoint_bytes.min(256 << 20));
    std::fs::create_dir_all(home).map_err(|cause| error_at(home, cause))?;
    let store = LsmStore::open(&directory, options).map_err(|error| error_at(&directory, error))?;
    lone_primary::open(home, Arc::new(store), checkpoint_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_ends_as_soon_as_it_may_not_continue() {
        let home = tempfile::tempdir().unwrap();
        let replica = open(home.path(), NO_CHECKPOINT_BYTES).unwrap();
        let record = row(1, &value()).unwrap();
        let load = CommitLoad::new(1, ROW_BYTES);
        let hour = LoadLimit::Time(Duration::from_secs(3600));
        let under = |may_continue: &dyn Fn() -> Result<bool, Error>| {
            run_closed_loop(&replica, load, hour, Records::Same(&record), may_continue)
        };
        assert!(under(&|| Ok(false)).is_ok_and(|measured| measured.count() > 0));

        let stopped = under(&|| Err(Error::from("enough")));
        assert!(stopped.is_err_and(|error| error.to_string() == "enough"));
        replica.close().unwrap();
    }
}
