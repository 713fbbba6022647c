//! The options and the result of a write.

use outrigger_replica::ReadToken;

use crate::state_machine::WriteName;
use crate::state_machine::write::Execution;

/// The options of [`Node::write_with`](crate::Node::write_with). They can be combined.
///
/// ```
/// # use outrigger_node::{Node, StateMachine, WriteOptions, Written};
/// # async fn run<S: StateMachine>(node: Node<S>, command: S::Command)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// let session = node.new_session().await?;
/// let options = WriteOptions::new().once(session, 1);
/// let Written { reply, token, .. } = node.write_with(command, options).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
#[must_use]
#[non_exhaustive]
pub struct WriteOptions {
    pub(crate) name: Option<WriteName>,
    pub(crate) required_version: u32,
    pub(crate) execution: Execution,
    pub(crate) waits_for_local_apply: bool,
}

impl WriteOptions {
    /// Returns the options of a plain [`write`](crate::Node::write).
    pub const fn new() -> Self {
        Self {
            name: None,
            required_version: 0,
            execution: Execution::Background,
            waits_for_local_apply: false,
        }
    }

    /// Names the write, so that its command takes effect at most once, however often it is
    /// repeated, and on whichever node. A repeated write gets the reply of the first one, and a
    /// later token. Another command with the same name fails with
    /// [`NameReused`](crate::WriteError::NameReused).
    ///
    /// Get `session` from [`Node::new_session`](crate::Node::new_session). Each of its commands needs another `sequence`, in ascending
    /// order. The group remembers the latest 256 replies of the latest 4,096 client sessions, so
    /// use one for each client, not for each command. A write that is older than those 256 fails
    /// with [`ReplyLost`](crate::WriteError::ReplyLost). Writes of a session that has ended fail with
    /// [`SessionEnded`](crate::WriteError::SessionEnded).
    ///
    /// Any other unique number works as a session too, but the group takes it for a new one once
    /// 262,144 sessions have ended after it.
    pub const fn once(self, session: u128, sequence: u64) -> Self {
        Self { name: Some(WriteName { session, sequence }), ..self }
    }

    /// Says that only a node with at least this
    /// [`command_version`](crate::NodeConfig::command_version) can apply the command. While any node
    /// that holds the data has a lower one, the primary refuses the write with
    /// [`OlderReplica`](crate::WriteError::OlderReplica).
    ///
    /// The instances of a cluster announce no version, so they refuse any version above zero.
    pub const fn require_version(self, version: u32) -> Self {
        Self { required_version: version, ..self }
    }

    /// Returns only once this node has applied the command, too. Its `apply` has then notified the
    /// local watchers, and a local read sees the write. Without this, a node that forwards a write
    /// may return the primary's reply before that. On the primary it changes nothing. A node that is
    /// not ready yet may get the command as a [replay](crate::ApplyContext::is_replay), or in a
    /// snapshot.
    ///
    /// The wait goes on through a failover or a rebuild, within the same
    /// [`write_timeout`](crate::NodeConfig::write_timeout). If it fails, the error is
    /// [`NotAppliedLocally`](crate::WriteError::NotAppliedLocally), and the write has taken effect.
    /// A witness applies nothing, so it refuses the write with
    /// [`NotWritten`](crate::WriteError::NotWritten).
    pub const fn wait_for_local_apply(self) -> Self {
        Self { waits_for_local_apply: true, ..self }
    }

    /// Lowers the latency on the primary, for a caller that has a thread to itself.
    ///
    /// If the command is small and the local disk is idle, the polling thread syncs the log and
    /// calls `apply`, instead of waking the node's threads for that. So it blocks, and if the disk
    /// or `apply` hangs, it does so beyond `write_timeout`; the node steps down all the same. It
    /// does not block while it waits for mirrors.
    ///
    /// An `apply` that waits for async code would panic or deadlock on that thread. So this option
    /// is ignored unless the state machine sets
    /// [`APPLIES_INLINE`](crate::StateMachine::APPLIES_INLINE), which an
    /// [`ExternalStateMachine`](crate::ExternalStateMachine) cannot do. A write that is forwarded
    /// ignores it too.
    pub const fn inline(self) -> Self {
        Self { execution: Execution::Inline, ..self }
    }
}

impl Default for WriteOptions {
    fn default() -> Self {
        Self::new()
    }
}

/// A write that is committed and applied. The compiler warns if it is dropped unread:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use outrigger_node::{Node, StateMachine, WriteError, WriteOptions};
/// # async fn run<S: StateMachine>(node: Node<S>, command: S::Command) -> Result<(), WriteError> {
/// node.write_with(command, WriteOptions::new()).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "its `reply` may be a refusal of the command"]
#[non_exhaustive]
pub struct Written<R> {
    /// What the state machine has returned.
    pub reply: R,
    /// A read with [`ReadLevel::Token`](outrigger_replica::ReadLevel::Token) sees this write on any
    /// node with data, without asking the primary.
    pub token: ReadToken,
}
