//! Base backup: rebuilds a replica from its primary, compared with copying the files of its store.
//!
//! The replica is rebuilt as by `outrigger recover -F`. Chunks are fetched over TCP, verified and
//! read back, and then the log follows. [`outrigger_node::rebuild`] does that work.

use std::collections::{BTreeSet, VecDeque};
use std::fs::DirEntry;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_node::internals::{
    OpenStore, RebuildOptions, RebuildProgress, ReplicaDir, build_runtime,
};
use outrigger_replica::internals::RebuildStep;
use outrigger_replica::{Identity, PendingCommit, Replica};
use outrigger_testkit::{Error, ensure, error_at};
use outrigger_wal::InstanceId;
use parking_lot::Mutex;

use super::catch_up::{compare_with_transfer, drop_page_cache};
use super::lone_primary;
use super::replay::{ROW_BYTES, row, value, with_dir};
use super::replica_pair::ReplicaPair;
use crate::suites::comparison::median;
use crate::suites::file_store::{FileStore, cp_and_sync};
use crate::suites::latency::as_f64;
use crate::suites::row::{Aim, Row};

const STATE_MEBIBYTES: u64 = 512;
const ROWS: u64 = (STATE_MEBIBYTES << 20) / ROW_BYTES as u64;
/// Rows of one append, and appends in flight.
const ROWS_PER_APPEND: u64 = 1000;
const IN_FLIGHT: usize = 8;
const COPY: InstanceId = InstanceId(0xB0);
const MAX_WAIT: Duration = Duration::from_secs(120);
/// A store whose files stay the same for this long has finished compaction.
const IDLE_TIME: Duration = Duration::from_secs(1);

pub(super) fn measure(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let home = pair.home().join("backup");
    with_dir(&home, || {
        let primary_dir = home.join("primary");
        let copy_dir = home.join("copy");
        std::fs::create_dir(&primary_dir)?;

        let store = outrigger_kv::internals::open_store(&primary_dir.join("store"))?;
        let primary = lone_primary::host(&primary_dir, store)?;
        fill(pair, primary.replica())?;
        wait_for_compaction(pair, &primary_dir)?;

        let mut rows = run_rounds(pair, primary.replica(), &copy_dir)?;
        primary.close()?;

        FileStore::create(&home, STATE_MEBIBYTES)?;
        let primary = lone_primary::host(&home.join("files"), Arc::new(FileStore::open(&home)?))?;
        rows.push(transport_alone(pair, primary.replica(), &copy_dir, &home)?);
        primary.close()?;
        Ok(rows)
    })
}

fn run_rounds(pair: &ReplicaPair, primary: &Replica, copy_dir: &Path) -> Result<Vec<Row>, Error> {
    let mut ours = Vec::new();
    let mut baseline = Vec::new();
    for _ in 0..pair.rounds {
        pair.interrupts.check()?;
        with_dir(copy_dir, || {
            ours.push(rate(|| rebuild_replica(primary, copy_dir, None))?);
            baseline.push(rate(|| cp_and_sync(&copy_dir.join("store"), &copy_dir.join("other")))?);
            Ok(())
        })?;
    }

    let ratios = ours.iter().zip(&baseline).map(|(ours, baseline)| ours / baseline).collect();
    let row = Row {
        ours: median(ours),
        raw: Some(median(baseline)),
        raw_method: Some("cp and sync of the store's files".to_owned()),
        ratios,
        note: Some(format!(
            "{} MB per round, until the replica can be started",
            ROWS * ROW_BYTES as u64 / 1_000_000
        )),
        ..Row::default()
    };
    Ok(vec![row.with_aim("MB/s", Aim::Informational)])
}

/// Measures the transport alone: rows come from a file in `home`, and go to a file on the other
/// side.
fn transport_alone(
    pair: &ReplicaPair,
    primary: &Replica,
    copy_dir: &Path,
    home: &Path,
) -> Result<Row, Error> {
    let mut row = compare_with_transfer(pair, || {
        drop_page_cache(home)?;
        let open: OpenStore = Arc::new(|dir| Ok(Arc::new(FileStore::open(dir)?)));
        with_dir(copy_dir, || rebuild_replica(primary, copy_dir, Some(open)))
    })?;
    row.note = Some("one file, until all of it has arrived".to_owned());
    Ok(row.with_aim("MB/s", Aim::RatioAtLeast(0.7)))
}

/// Returns megabytes of rows per second.
fn rate<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<f64, Error> {
    let began = Instant::now();
    work()?;
    Ok(as_f64(ROWS * ROW_BYTES as u64) / 1e6 / began.elapsed().as_secs_f64())
}

/// Commits all rows, and waits until they are applied.
fn fill(pair: &ReplicaPair, primary: &Replica) -> Result<(), Error> {
    ensure(primary.wait_serving(MAX_WAIT), "the primary does not serve")?;
    let value = value();
    let mut pending_commits: VecDeque<PendingCommit> = VecDeque::new();
    let check_committed =
        |pending: PendingCommit| ensure(pending.wait().is_committed(), "a commit ended in doubt");

    for from in (0..ROWS).step_by(usize::try_from(ROWS_PER_APPEND).unwrap_or(1)) {
        pair.interrupts.check()?;
        let records = (from..from + ROWS_PER_APPEND).map(|number| row(number, &value));
        let records = records.collect::<Result<Vec<_>, _>>()?;
        if pending_commits.len() >= IN_FLIGHT
            && let Some(oldest) = pending_commits.pop_front()
        {
            check_committed(oldest)?;
        }
        pending_commits.push_back(primary.append_batch(&records)?);
    }

    for pending in pending_commits {
        check_committed(pending)?;
    }

    let is_applied = primary.wait_until(MAX_WAIT, |status| status.applied >= status.commit);
    ensure(is_applied, "the primary's store does not apply the log")
}

/// Waits until the store in this directory has finished compaction, so that the store it is
/// compared with is complete, too.
fn wait_for_compaction(pair: &ReplicaPair, dir: &Path) -> Result<(), Error> {
    let tables = dir.join("store").join("tables");
    let failed = |cause| error_at(&tables, cause);
    let listed = || {
        let files = std::fs::read_dir(&tables).map_err(failed)?;
        // A file that is deleted meanwhile is missing here, or has no size.
        let size = |file: DirEntry| Some((file.file_name(), file.metadata().ok()?.len()));
        Ok::<BTreeSet<_>, Error>(files.filter_map(|file| size(file.ok()?)).collect())
    };

    let began = Instant::now();
    let mut before = BTreeSet::new();
    while began.elapsed() < MAX_WAIT {
        pair.interrupts.check()?;
        let now = listed()?;
        if now == before {
            return Ok(());
        }
        before = now;
        std::thread::sleep(IDLE_TIME);
    }
    Err(Error::from("the primary's store did not finish compaction"))
}

/// Rebuilds the replica. Returns how fast its state and log arrived, in megabytes per second.
fn rebuild_replica(
    primary: &Replica,
    copy_dir: &Path,
    store: Option<OpenStore>,
) -> Result<f64, Error> {
    let steps = Arc::new(Mutex::new(Vec::<(RebuildStep, Instant)>::new()));
    let seen = Arc::clone(&steps);
    let open_store = store.unwrap_or_else(|| Arc::new(outrigger_kv::internals::open_store));
    let options = RebuildOptions::new(vec![primary.local_addr().to_string()], open_store)
        .with_identity(Some(Identity { instance: COPY, ..primary.identity() }))
        .with_source_timeout(MAX_WAIT)
        .with_on_progress(Arc::new(move |progress: &RebuildProgress<'_>| {
            let mut steps = seen.lock();
            if steps.last().is_none_or(|(last, _)| *last != progress.step) {
                steps.push((progress.step, Instant::now()));
            }
        }));

    let mut copy = ReplicaDir::claim(copy_dir, COPY)?;
    build_runtime()?.block_on(copy.rebuild(None, &options))?;
    let steps = steps.lock();
    let began =
        |step_wanted| steps.iter().find(|(step, _)| *step == step_wanted).map(|(_, at)| *at);
    let took =
        began(RebuildStep::Fetching).zip(began(RebuildStep::Verifying)).map(|(from, to)| to - from);
    let seconds = took.map_or(f64::NAN, |took| took.as_secs_f64());
    Ok(as_f64(ROWS * ROW_BYTES as u64) / 1e6 / seconds)
}
