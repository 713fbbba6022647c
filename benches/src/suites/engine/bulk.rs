//! Records of 64 KiB through `Node`, next to bare replicas with as many copies.
//!
//! The stores do nothing, so all processor time is the library's and the kernel's. A round ends when
//! the slower mirror has applied everything too, although no commit waits for it.

use std::collections::VecDeque;
use std::time::Instant;

use outrigger_replica::PendingCommit;
use outrigger_testkit::{Error, ensure};

use super::Options;
use super::mirrors::{Kind, Layout, null_engine, wait_until};
use crate::suites::comparison::{compare, median};
use crate::suites::counts::Counter;
use crate::suites::cpu_time::cpu_time;
use crate::suites::latency::as_f64;
use crate::suites::row::{Aim, ResultTable, Row};
use crate::suites::test_replica::retained_bytes;
use crate::suites::{InterruptFlag, ScratchDir};

const RECORD_BYTES: usize = 64 << 10;
/// Half of what a log accepts before it is durable, as in `stream`.
const RECORDS_IN_FLIGHT: usize = (24 << 20) / RECORD_BYTES;

type Append<'a> = &'a dyn Fn(&[u8]) -> Result<PendingCommit, Error>;

/// One of the two sides of the comparison.
struct Side<'a> {
    append: Append<'a>,
    have_mirrors_caught_up: &'a dyn Fn() -> bool,
    interrupts: &'a InterruptFlag,
}

struct Round {
    records: u64,
    megabytes_per_second: f64,
    cpu_seconds_per_gigabyte: f64,
}

pub(super) fn measure(
    options: &Options,
    interrupts: &InterruptFlag,
    table: &mut ResultTable,
) -> Result<(), Error> {
    let scratch = ScratchDir::new(&options.common.dir)?;
    let layout = |kind| Layout::new(kind, &scratch);

    let nodes = layout(Kind::NullNode).start_nodes(null_engine(), interrupts)?;
    let node = nodes.primary.blocking();
    let guard = node.primary()?;
    let ours = Side {
        append: &|record| Ok(guard.append(record)?),
        have_mirrors_caught_up: &|| node.members().iter().all(|it| it.lag_bytes == Some(0)),
        interrupts,
    };

    let replicas = layout(Kind::Replica).start_replicas(interrupts)?;
    let replica = &replicas.primary;
    let bare = Side {
        append: &|record| Ok(replica.append(record)?),
        have_mirrors_caught_up: &|| {
            let commit = replica.status().commit;
            replica.streams().iter().all(|stream| stream.applied >= commit)
        },
        interrupts,
    };

    add_rows(options, &ours, &bare, table)?;
    node.shutdown()?;
    Ok(replica.close()?)
}

fn add_rows(
    options: &Options,
    ours: &Side<'_>,
    bare: &Side<'_>,
    table: &mut ResultTable,
) -> Result<(), Error> {
    let retained = retained_bytes();
    let mut counter = Counter::new(RECORD_BYTES);
    let mut bare_counter = counter;
    let growing = ours.run(&mut counter, |bytes| bytes < retained)?;
    let bare_growing = bare.run(&mut bare_counter, |bytes| bytes < retained)?;
    let row =
        Row::paired(vec![growing.megabytes_per_second], vec![bare_growing.megabytes_per_second]);
    table.add(
        "bulk, 64 KiB, new logs",
        row.with_counts(counter).with_aim("MB/s", Aim::Informational),
    )?;

    ours.run(&mut counter, |bytes| bytes < retained / 4)?;
    bare.run(&mut bare_counter, |bytes| bytes < retained / 4)?;

    let mut counter = Counter::new(RECORD_BYTES);
    let timed = |side: &Side<'_>, counter: &mut Counter, costs: &mut Vec<f64>| {
        let began = Instant::now();
        let round = side.run(counter, |_| began.elapsed().as_secs_f64() < options.seconds)?;
        costs.push(round.cpu_seconds_per_gigabyte);
        Ok::<_, Error>(round.megabytes_per_second)
    };
    let mut our_costs = Vec::new();
    let mut bare_costs = Vec::new();
    let mut rate = compare(
        options.rounds,
        || timed(ours, &mut counter, &mut our_costs),
        || timed(bare, &mut bare_counter, &mut bare_costs),
    )?;
    rate.raw_method = Some("three bare replicas".to_owned());
    table
        .add("bulk, 64 KiB", rate.with_counts(counter).with_aim("MB/s", Aim::RatioAtLeast(0.9)))?;

    let cost = Row {
        ratios: our_costs.iter().zip(&bare_costs).map(|(ours, bare)| ours / bare).collect(),
        ours: median(our_costs),
        raw: Some(median(bare_costs)),
        note: Some(format!("{:.2} while the log grows", growing.cpu_seconds_per_gigabyte)),
        ..Row::default()
    };
    table.add("bulk, 64 KiB, processor of the primary", cost.with_aim("s/GB", Aim::Informational))
}

impl Side<'_> {
    fn run(&self, counter: &mut Counter, goes_on: impl Fn(u64) -> bool) -> Result<Round, Error> {
        // A node does not report its syncs.
        counter.run(|| 0, || self.append_while(goes_on).map(|round| (round.records, round)))
    }

    /// Appends records for as long as `goes_on`, which is given the bytes so far.
    fn append_while(&self, goes_on: impl Fn(u64) -> bool) -> Result<Round, Error> {
        let mut record = vec![0; RECORD_BYTES];
        fastrand::fill(&mut record);
        let wait =
            |commit: PendingCommit| ensure(commit.wait().is_committed(), "a commit ended in doubt");

        let began = Instant::now();
        let cpu_before = cpu_time();
        let mut in_flight = VecDeque::new();
        let mut bytes = 0;
        while goes_on(bytes) {
            self.interrupts.check()?;
            in_flight.push_back((self.append)(&record)?);
            bytes += RECORD_BYTES as u64;

            if in_flight.len() == RECORDS_IN_FLIGHT {
                in_flight.drain(..1).try_for_each(wait)?;
            }
        }

        in_flight.into_iter().try_for_each(wait)?;
        wait_until("both mirrors have caught up", self.interrupts, self.have_mirrors_caught_up)?;

        let cpu = cpu_time().saturating_sub(cpu_before);
        Ok(Round {
            records: bytes / RECORD_BYTES as u64,
            megabytes_per_second: as_f64(bytes) / 1e6 / began.elapsed().as_secs_f64(),
            cpu_seconds_per_gigabyte: cpu.as_secs_f64() * 1e9 / as_f64(bytes),
        })
    }
}
