//! Generations: the way back after a majority is lost (safety rule S11).
//!
//! Nothing is ever forced inside a generation, so it has one history. When too few hosts are left
//! to decide, an administrator names the lost ones, and the survivors start a new generation:
//!
//! 1. **Name.** Every host answers, or is named as lost. [`ForcedRecovery::plan`] checks that.
//! 2. **Fence.** Each survivor records the [`Fence`] in its [`Standing`] and stops its replicas.
//!    Only then does [`fence_log`] give them the new id and read where their logs end.
//! 3. **Choose.** [`ForcedRecovery::choose`] makes the best log of each shard its primary.
//! 4. **Create.** One survivor enters the generation with a new vote. That is the only step which
//!    starts it, and the others enter when they hear of it.
//! 5. **Return.** A replica of a lost host takes the generation by [`admit_log`], after its log has
//!    become a prefix of its primary's.
//!
//! In one history, the best log among some replicas has every commit that any of them has
//! acknowledged, and after its fence a survivor acknowledges nothing for the old generation. So a
//! commit is lost only if every replica that acknowledged it is on a lost host, or has lost its
//! data.
//!
//! A forced recovery that is interrupted is not resumed. The next one draws a later id and fences
//! again, much as a proposer in Paxos takes a higher ballot. The same rule settles two forced
//! recoveries at once.
//!
//! etcd restores a cluster under a new id for the same reason. CockroachDB and TiKV also collect
//! the state of all survivors first, and then apply one plan.

mod admission;
mod error;
mod fenced_log;
mod forced_recovery;
mod standing;

pub use admission::{AdmissionError, PrimaryHistory, admit_log, admitted_end};
pub use error::ForcedRecoveryError;
pub use fenced_log::{FencedLog, LogFilesError, ReplicaReport, fence_log};
pub use forced_recovery::{
    Absence, Choice, ForcedRecovery, ForcedRecoveryRequest, HostReport, Placement, Progress, Survey,
};
pub use standing::{Fence, FenceError, Meeting, Standing};
