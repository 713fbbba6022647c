//! The comparison of the replicas' states, which finds an `apply` that is not deterministic.
//!
//! Replicas take their snapshots at different LSNs, so the log has to tell them where to compare,
//! as in TiKV's consistency check. After a snapshot the primary logs [`Step::Hash`], at which every
//! replica hashes its state in the background, and then [`Step::Expect`] with its own result. A
//! replica that is still busy, or restarts in between, misses that round.
//!
//! Only the embedder's state is hashed. The remembered replies are encoded bytes, which may differ
//! harmlessly in the order of a `HashMap`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use outrigger_replica::{StoreError, catch_panic};
use outrigger_wal::Lsn;
use outrigger_wal::disk::{remove_all, write_private};
use outrigger_wal::format::Record;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The first byte of a step's record, where a command has its version.
const TAG: u8 = 0xFF;
/// Keeps a divergence over a restart. It lies in the store's directory, which a rebuild replaces.
pub(super) const DIVERGED_FILE: &str = "outrigger-diverged";
/// The word before the LSN in that file, if a majority has another state.
const OUTVOTED: &str = "outvoted ";

/// Hashes a state that later commands do not change. It may stop once its argument returns `false`.
pub(super) type HashJob = Box<dyn FnOnce(&dyn Fn() -> bool) -> Result<u64, StoreError> + Send>;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Step {
    Hash,
    /// The primary's hash at the [`Step::Hash`] that ends at this LSN.
    Expect {
        at: u64,
        hash: u64,
    },
}

impl Step {
    pub(crate) fn encode(self) -> postcard::Result<Vec<u8>> {
        postcard::to_stdvec(&(TAG, self))
    }
}

/// Returns whether a record has a [`Step`] instead of a command.
pub(crate) fn is_comparison(record: &Record) -> bool {
    record.body.first() == Some(&TAG)
}

/// The latest round that a replica has taken part in.
#[derive(Clone, Default)]
pub(crate) struct Round {
    pub(crate) at: Lsn,
    pub(crate) is_hashing: bool,
    pub(crate) hash: Option<u64>,
    /// How long the hashing took.
    pub(crate) cost: Duration,
    pub(crate) expected: Option<u64>,
    /// Where the last complete round has found a difference from the primary's state.
    pub(crate) differs_at: Option<Lsn>,
    /// Whether a majority has another state there. No later round changes that.
    is_outvoted: bool,
}

/// The part that one store takes in comparisons.
pub struct Comparison {
    shared: Arc<Shared>,
    snapshots: watch::Sender<()>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    file: PathBuf,
    round: watch::Sender<Round>,
    /// Orders the changes of `round`, whose readers must not wait for the disk.
    updating: Mutex<()>,
    is_open: AtomicBool,
}

impl Comparison {
    pub(super) fn open(dir: &Path) -> Self {
        let file = dir.join(DIVERGED_FILE);
        // The file exists only after a divergence, which the next comparison would find again.
        let text = std::fs::read_to_string(&file).ok();
        let is_outvoted = text.as_ref().is_some_and(|text| text.starts_with(OUTVOTED));
        let lsn = |text: String| text.trim_start_matches(OUTVOTED).trim().parse().unwrap_or(0);
        let differs_at = text.map(lsn).map(Lsn);

        let round = watch::Sender::new(Round { differs_at, is_outvoted, ..Round::default() });
        let shared = Shared { file, round, updating: Mutex::default(), is_open: true.into() };
        Self { shared: shared.into(), snapshots: watch::Sender::new(()), thread: Mutex::default() }
    }

    pub(super) fn on_snapshot(&self) {
        self.snapshots.send_replace(());
    }

    pub(crate) fn snapshots(&self) -> watch::Receiver<()> {
        self.snapshots.subscribe()
    }

    pub(crate) fn rounds(&self) -> watch::Receiver<Round> {
        self.shared.round.subscribe()
    }

    /// Returns where the state was found to differ from a majority's. It must not be used again.
    pub(crate) fn outvoted_at(&self) -> Option<Lsn> {
        let round = self.shared.round.borrow();
        round.differs_at.filter(|_| round.is_outvoted)
    }

    /// Records that a majority had another state at this LSN.
    pub(crate) fn mark_outvoted(&self, at: Lsn) {
        self.shared.update(|round| {
            round.differs_at = Some(at);
            round.is_outvoted = true;
            self.shared.record(&format!("{OUTVOTED}{}\n", at.0));
        });
    }

    /// Records that a majority had this state at this LSN, whatever the primary had.
    pub(crate) fn uphold(&self, at: Lsn) {
        self.shared.update(|round| {
            if round.at == at {
                round.expected = round.hash;
            }
        });
    }

    /// Takes the step in `record`. `capture` must see all commands before it, and no others.
    pub(super) fn apply(
        &self,
        record: &Record,
        capture: impl FnOnce() -> Result<HashJob, StoreError>,
    ) -> Result<(), StoreError> {
        let (_tag, step): (u8, _) = postcard::from_bytes(&record.body).map_err(|error| {
            StoreError::other(format!("cannot decode the record at LSN {}: {error}", record.lsn))
        })?;
        let round = self.shared.round.borrow().clone();

        match step {
            Step::Hash if !round.is_hashing => self.start(record.end, capture()),
            Step::Expect { at, hash } if Lsn(at) == round.at => {
                self.shared.update(|round| round.expected = Some(hash));
            }
            _ => {}
        }
        Ok(())
    }

    fn start(&self, at: Lsn, job: Result<HashJob, StoreError>) {
        self.shared.update(|round| {
            round.at = at;
            round.is_hashing = true;
            round.hash = None;
            round.expected = None;
        });

        let shared = Arc::clone(&self.shared);
        let work = move || {
            let began = Instant::now();
            let is_open = || shared.is_open.load(Ordering::Acquire);
            let hash = catch_panic(|| job?(&is_open)).map_err(StoreError::other).flatten();
            // An interrupted job has hashed only a part of the state.
            if is_open() {
                shared.finish(hash, began.elapsed());
            }
        };

        match crate::process::spawn_thread("state-hash", work) {
            Ok(thread) => *self.thread.lock() = Some(thread),
            Err(error) => self.shared.finish(Err(StoreError::other(error)), Duration::ZERO),
        }
    }
}

impl Drop for Comparison {
    fn drop(&mut self) {
        // Many databases can be opened again only after their last reader has left.
        self.shared.is_open.store(false, Ordering::Release);
        if let Some(thread) = self.thread.get_mut().take() {
            // A panic has already been reported.
            thread.join().ok();
        }
    }
}

impl Shared {
    fn finish(&self, hash: Result<u64, StoreError>, cost: Duration) {
        if let Err(error) = &hash {
            tracing::warn!(%error, "the state cannot be hashed, so it is not compared this time");
        }

        self.update(|round| {
            round.is_hashing = false;
            round.hash = hash.ok();
            round.cost = cost;
        });
    }

    /// Changes the round, and judges it once both hashes are known.
    fn update(&self, change: impl FnOnce(&mut Round)) {
        let _updating = self.updating.lock();
        let mut round = self.round.borrow().clone();
        change(&mut round);
        if !round.is_outvoted
            && let (Some(own), Some(expected)) = (round.hash, round.expected)
        {
            if own == expected {
                if let Err(error) = remove_all(&self.file) {
                    tracing::warn!(
                        %error,
                        "the record of a past divergence cannot be removed, so a restart reports \
                         it again until the next comparison"
                    );
                }
                round.differs_at = None;
            } else {
                self.record(&format!("{}\n", round.at.0));
                round.differs_at = Some(round.at);
            }
        }

        self.round.send_replace(round);
    }

    fn record(&self, divergence: &str) {
        if let Err(error) = write_private(&self.file, divergence) {
            tracing::warn!(
                %error,
                "the divergence cannot be recorded, so a restart hides it until the next comparison"
            );
        }
    }
}
