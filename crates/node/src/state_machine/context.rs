//! The thread-local context that gives `apply` the LSN, epoch and timestamp of the current command.
//!
//! The context is not a parameter of `apply`, because most state machines do not use it. On-disk
//! state machines also tend to need it inside a database callback, such as an SQL function `now()`.

use std::sync::OnceLock;
use std::time::SystemTime;

use outrigger_wal::Lsn;

tokio::task_local! {
    static CURRENT: ApplyContext;
}

/// The position, epoch and time of the command that is being applied. These three are the same on
/// every replica and in every replay of the log, so the state may depend on them.
///
/// They grow along the log. A forced recovery can lose the end of the log, so all three may then
/// be lower than what a client has seen before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ApplyContext {
    /// Where the command ends in the log. It is larger for each command, and the change feed and
    /// the token of the write have the same value.
    pub lsn: Lsn,
    /// The number of the epoch in which the command was written.
    pub epoch: u64,
    /// The primary's clock when it wrote the command, in whole microseconds, or the time of the
    /// previous command if that is later. So it never goes back, but it may stand still or jump.
    pub time: SystemTime,
    /// How many of the [migrations](crate::OnDiskStateMachine::migrations) precede the command. It is
    /// the same on every replica, and lower than your program's number until all nodes are upgraded.
    pub schema_version: u32,
    /// Whether the command is an old one, of which `apply` should not notify its watchers.
    ///
    /// **This differs between replicas, so neither the state nor the reply may depend on it.**
    ///
    /// After a start or a rebuild, a replica *replays* the commands that the group had committed
    /// when the replica first reached a primary, or became one. That covers all that it had applied
    /// before, and those that it has missed. Every later command is new, however late the replica
    /// applies it. So a command that is written after a node has become
    /// [ready](crate::Readiness::Ready) is no replay there, unless the node restarts or is rebuilt
    /// first.
    pub is_replay: bool,
}

impl ApplyContext {
    /// Returns the context of the command that this thread is applying.
    ///
    /// # Panics
    /// If it is called outside `apply`. A test that calls `apply` itself needs [`Self::scope`].
    #[must_use]
    #[track_caller]
    #[expect(clippy::expect_used, reason = "any other answer would let the states differ")]
    pub fn current() -> Self {
        CURRENT
            .try_with(|context| *context)
            .expect("`ApplyContext::current` was called outside `apply`")
    }

    /// Creates a context for a test, of a command that is no replay.
    #[must_use]
    pub const fn new(lsn: Lsn, epoch: u64, time: SystemTime) -> Self {
        Self { lsn, epoch, time, schema_version: 0, is_replay: false }
    }

    /// Calls `apply` with this as the [current](Self::current) context.
    pub fn scope<T>(self, apply: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, apply)
    }
}

/// Where the replay of a store ends. Until its replica has told it, every command is a replay.
#[derive(Default)]
pub(crate) struct ReplayEnd(OnceLock<Lsn>);

impl ReplayEnd {
    pub(crate) fn set(&self, at: Lsn) {
        self.0.get_or_init(|| at);
    }

    /// Returns whether the record that ends at `end` is a replay.
    pub(super) fn covers(&self, end: Lsn) -> bool {
        self.0.get().is_none_or(|at| end <= *at)
    }
}
