//! The upload of a backlog, and restores from log and from a snapshot. All input is read from disk.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_archive::Target;
use outrigger_archive::internals::{ArchiveOptions, Archiver, Inventory, restore};
use outrigger_kv::internals::{Op, Write, open_store};
use outrigger_replica::internals::RetainReason;
use outrigger_replica::{FingerprintJob, LocalCluster, Replica};
use outrigger_testkit::{Error, ensure};
use outrigger_wal::Lsn;

use super::baselines::{self, KEY_BYTES, ROW_BYTES, evict};
use super::{AddRow, MAX_WAIT, Options, compared, more_memory, open, peak_mib, wait_for};
use crate::suites::InterruptFlag;

/// The memory of the idle replica is sampled for this long.
const IDLE_TIME: Duration = Duration::from_millis(300);

pub(super) fn run(
    dir: &Path,
    bench: &Options,
    interrupts: &InterruptFlag,
    add: AddRow<'_>,
) -> Result<(), Error> {
    let store = open_store(&dir.join("store"))?;
    let cluster = LocalCluster::new()?;
    let replica = cluster.open(&dir.join("replica"), Arc::clone(&store))?;
    ensure(replica.wait_serving(MAX_WAIT), "the replica does not serve")?;
    replica.retain_log(RetainReason::Repair, Some(Lsn::ZERO));

    let start = |archive: &Path| -> Result<Archiver, Error> {
        let mut options = ArchiveOptions::default();
        options.snapshot_bytes = u64::MAX;
        Ok(Archiver::start(&replica, Arc::clone(&store), open(archive)?, options)?)
    };

    let begin =
        |archive: &Path| wait_for(&start(archive)?, |status| status.restorable_until.is_some());
    let archives: Vec<_> =
        (0..bench.rounds).map(|round| dir.join(format!("archive{round}"))).collect();
    let spare = dir.join("spare");
    for archive in archives.iter().chain([&spare]) {
        begin(archive)?;
    }

    let rows = dir.join("rows");
    let output = dir.join("output");
    let snapshot = dir.join("snapshot");
    write_rows(&replica, &rows, bench.rows_mib, interrupts)?;

    let expected = store.fingerprint()?.map(FingerprintJob::run).transpose()?;
    let without_mib = peak_mib(|| {
        std::thread::sleep(IDLE_TIME);
        Ok(())
    })?;
    let with_mib = peak_mib(|| {
        begin(&snapshot)?;
        wait_for(&start(&spare)?, |status| status.lag_bytes == 0)
    })?;

    fs::remove_dir_all(&spare)?;
    add("more memory, snapshot and backlog", more_memory(with_mib, without_mib))?;

    // Returns MiB of rows per second.
    let rate = |work: &dyn Fn() -> Result<(), Error>| -> Result<f64, Error> {
        interrupts.check()?;
        outrigger_wal::internals::disk::remove_all(&output)?;
        evict(dir)?;
        let began = Instant::now();
        work()?;
        Ok(bench.rows_mib as f64 / began.elapsed().as_secs_f64())
    };

    let restore = |archive: &Path| -> Result<f64, Error> {
        let rate = rate(&|| {
            let archive = open(archive)?;
            let plan = Inventory::read(&archive)?.plan(&Target::Latest)?;
            let shard = &plan.shards[0];
            let restored =
                restore::into_directory(&archive, shard, &output, &open_store, &mut |_| {})?;
            restored.checkpoint()?;
            Ok(())
        })?;

        let restored = open_store(&output.join("store"))?;
        let found = restored.fingerprint()?.map(FingerprintJob::run).transpose()?;
        ensure(found.is_some() && found == expected, "the restored rows differ")?;
        Ok(rate)
    };

    let mut backlog = Vec::new();
    let mut from_log = Vec::new();
    let mut from_snapshot = Vec::new();
    for archive in &archives {
        let copied = rate(&|| {
            baselines::copy_log(&dir.join("replica/wal"), replica.status().commit, &output)
        })?;
        let uploaded = rate(&|| wait_for(&start(archive)?, |status| status.lag_bytes == 0))?;
        backlog.push((uploaded, copied));

        let inserted = rate(&|| baselines::insert_rows(&rows, &output))?;
        from_log.push((restore(archive)?, inserted));
        fs::remove_dir_all(archive)?;
        from_snapshot.push((restore(&snapshot)?, inserted));
    }

    add("backlog", compared(&backlog, "read, write, sync", "MiB/s", 0.7))?;
    add("restore from log", compared(&from_log, "read, check, insert", "MiB/s", 0.6))?;
    add("restore from a snapshot", compared(&from_snapshot, "read, check, insert", "MiB/s", 0.6))?;
    Ok(replica.close()?)
}

/// Commits rows with ascending keys and random values, and writes them to a file with checksums.
fn write_rows(
    replica: &Replica,
    path: &Path,
    mib: u64,
    interrupts: &InterruptFlag,
) -> Result<(), Error> {
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    let mut rng = fastrand::Rng::with_seed(1);
    let mut number = 0_u128;
    for _ in 0..mib {
        interrupts.check()?;
        let mut pending = Vec::new();
        for _ in 0..(1 << 20) / ROW_BYTES {
            let mut row = vec![0; ROW_BYTES];
            row[..KEY_BYTES].copy_from_slice(&number.to_be_bytes());
            rng.fill(&mut row[KEY_BYTES..]);
            number += 1;
            file.write_all(&row)?;
            file.write_all(&crc32fast::hash(&row).to_le_bytes())?;

            let mut value = Bytes::from(row);
            let key = value.split_to(KEY_BYTES);
            let record = Write::unnamed(Op::Put { key, value }).encode()?;
            pending.push(replica.append(record)?);
        }

        let is_committed = pending.last().is_some_and(|last| last.wait().is_committed());
        ensure(is_committed, "a commit has failed")?;
    }

    file.into_inner()?.sync_all()?;
    let is_applied = replica.wait_until(MAX_WAIT, |status| status.applied >= status.commit);
    ensure(is_applied, "the rows are not applied")
}
