//! Forced recovery after the permanent loss of a majority (safety rule S11).
//!
//! The voters are never overridden. If too few of them remain, an administrator declares the
//! missing hosts lost, and the survivors start a new *generation* under a new cluster id. Each
//! generation therefore has a single history. The steps are:
//!
//! 1. **Name.** [`ForcedRecovery::plan`] checks that every host either answers or was declared
//!    lost.
//! 2. **Fence.** Each survivor records the [`Fence`] in its [`GenerationState`] and stops its
//!    replicas. Only then does [`fence_log`] give the replicas the new id and read where their logs
//!    end.
//! 3. **Choose.** For each shard, [`ForcedRecovery::choose`] makes the replica with the best log
//!    the primary. Logs rank by their last epoch, and then by length.
//! 4. **Create.** One survivor becomes the first voter of the new generation. This step is the
//!    commit point, and the other survivors follow when they learn of it.
//! 5. **Return.** If a lost host comes back, [`admit_log`] admits each of its replicas once that
//!    replica's log is a prefix of the primary's.
//!
//! Within one history, the best log among a set of replicas contains every commit that any of them
//! has acknowledged. A fenced survivor acknowledges nothing more for the old generation. So a
//! commit is lost only if every replica that acknowledged it is on a lost host, or has lost its
//! data.
//!
//! An interrupted forced recovery is not resumed. The next attempt chooses a later id and fences
//! the survivors again, much as a Paxos proposer retries with a higher ballot. The same rule
//! decides between two concurrent attempts.
//!
//! etcd also gives a restored cluster a new id, to keep the old members out. CockroachDB and TiKV
//! also collect the state of all survivors first, and then apply one plan.

mod admission;
mod error;
mod fenced_log;
mod forced_recovery;
mod generation_state;
mod merge;

pub use admission::{AdmissionError, PrimaryHistory, admit_log, admitted_end};
pub use error::ForcedRecoveryError;
pub use fenced_log::{FencedLog, LogFilesError, ReplicaReport, fence_log};
pub use forced_recovery::{
    Absence, Choice, ForcedRecovery, ForcedRecoveryRequest, HostReport, Placement, Progress,
    Survey, Unavailable,
};
pub use generation_state::{Fence, FenceError, GenerationOutcome, GenerationState};
