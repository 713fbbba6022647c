//! Tests an engine on real nodes, above all for the WAL rule.
//!
//! The group is a pair that commits only on both replicas. So once the mirror is shut down, the
//! primary goes on executing transactions that cannot commit.
//!
//! The whole check has to run in one epoch, so the pair has no witness: a takeover then needs the
//! primary's own vote. A long `takeover` would not be enough, because connections time out on a busy
//! machine, and a closed connection counts as a primary that has exited.

use std::error::Error;
use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::Duration;

use outrigger_replica::{FingerprintJob, ReadLevel, StateStore, StoreError};

use super::{Node, NodeConfig, PrimaryGuard};
use crate::engine::Engine;
use crate::settings::DAY;
use crate::state_machine::copy_files;

type Verdict = Result<(), Box<dyn Error + Send + Sync>>;

const BEFORE_SNAPSHOT: Range<u64> = 0..10;
const AFTER_SNAPSHOT: Range<u64> = 10..20;
const UNCOMMITTED: Range<u64> = 20..40;
/// How long a step may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// Checks that a mirror replays what the primary has executed, and that a store which
/// [runs ahead](StateStore::runs_ahead) keeps uncommitted changes out of its checkpoints, snapshots
/// and fingerprints. It blocks for a few seconds, and cuts no power, so it finds no missing sync.
///
/// - `dir` is an empty directory, and `peers` are two free loopback addresses.
/// - `execute` runs a transaction that leaves a trace of its number in the store. It must not wait
///   for the commit.
/// - `observe` returns the content of a store, with the changes that are not committed yet.
///
/// # Errors
/// The first promise that the engine has broken, or the error of a node or of `execute`. A store
/// that does not run ahead is refused; `outrigger_replica::conformance` has the tests for that.
pub fn check_engine<S: StateStore + 'static, T: PartialEq + Debug>(
    engine: &Engine<S>,
    dir: &Path,
    peers: &[String; 2],
    execute: impl Fn(&PrimaryGuard<Engine<S>>, u64) -> Result<(), Box<dyn Error + Send + Sync>>,
    observe: impl Fn(&S) -> T,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let open = |name: &str, address: &String| {
        let config = NodeConfig::new(dir.join(name), address, peers)
            .with_init(true)
            .with_min_in_sync(2)
            .with_takeover(DAY)
            .with_write_timeout(PATIENCE);
        Node::<Engine<S>>::open_with_blocking(config, engine.clone())
    };
    let primary = open("primary", &peers[0])?;
    let mirror = open("mirror", &peers[1])?;

    let guard = primary.blocking().primary()?;
    let store = guard.store()?;
    if !store.runs_ahead() {
        return Err("the store does not declare that it runs ahead".into());
    }
    let commit = |numbers: Range<u64>| -> Result<T, Box<dyn Error + Send + Sync>> {
        for number in numbers {
            execute(&guard, number)?;
        }

        // The read then waits until the store has been advanced past these commits.
        guard.blocking().confirm_read()?;
        let state = primary.blocking().read(ReadLevel::Linearizable, &observe)?;
        primary.blocking().take_snapshot()?;
        Ok(state)
    };

    let earlier = commit(BEFORE_SNAPSHOT)?;
    let held = store.snapshot()?;
    let committed = commit(AFTER_SNAPSHOT)?;
    held.write_to(&dir.join("held"))?;
    let copy = observe(&engine.open(&dir.join("held"))?);
    expect_equal("a snapshot that was held during a checkpoint", &copy, &earlier)?;

    let replayed = mirror.blocking().read(ReadLevel::Linearizable, &observe)?;
    expect_equal("the mirror", &replayed, &committed)?;
    let mirrors_fingerprint = mirror.blocking().read(ReadLevel::Local, fingerprint)??;
    primary.blocking().take_snapshot()?;
    let checkpointed = store.checkpointed();
    mirror.blocking().shutdown()?;

    for number in UNCOMMITTED {
        execute(&guard, number)?;
    }
    if observe(&store) == committed {
        return Err("`observe` does not show what `execute` has changed".into());
    }
    if let (Some(found), Some(expected)) = (fingerprint(&*store)?, mirrors_fingerprint) {
        expect_equal("the fingerprint of the primary", &found, &expected)?;
    }

    let snapshot = dir.join("snapshot");
    let (done, saved) = channel();
    std::thread::scope(|scope| {
        scope.spawn(|| done.send(save(&*store, &snapshot)).is_ok());
        let saved = saved.recv_timeout(PATIENCE);
        primary.blocking().shutdown()?;
        saved.map_err(|_| "a snapshot waits for the mirror, which may be waiting for a snapshot")?
    })?;

    let closed = dir.join("primary/store");
    let crashed = dir.join("crashed");
    copy_files(&closed, &crashed)
        .map_err(|error| format!("cannot copy the checkpoint: {error}"))?;
    drop(store);

    let copies = [
        ("the store after a crash", crashed),
        ("the reopened store", closed),
        ("the snapshot", snapshot),
    ];
    for (what, dir) in copies {
        let copy = engine.open(&dir)?;
        let at = copy.applied().min(copy.checkpointed());
        if at < checkpointed {
            return Err(format!(
                "{what} opens at LSN {at}, before its checkpoint at {checkpointed}"
            )
            .into());
        }

        expect_equal(what, &observe(&copy), &committed).map_err(|error| {
            format!("{error}; by the WAL rule, nothing uncommitted may be there")
        })?;
    }
    Ok(())
}

fn save(store: &impl StateStore, snapshot_dir: &Path) -> Verdict {
    store.checkpoint()?;
    store.snapshot()?.write_to(snapshot_dir)?;
    Ok(())
}

fn fingerprint(store: &impl StateStore) -> Result<Option<u64>, StoreError> {
    store.fingerprint()?.map(FingerprintJob::run).transpose()
}

fn expect_equal<T: PartialEq + Debug>(what: &str, found: &T, committed: &T) -> Verdict {
    if found == committed {
        return Ok(());
    }
    Err(format!("{what} has {found:?}, but the committed state has {committed:?}").into())
}
