//! Executes a state machine write on the primary, and defines the errors of writes.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use outrigger_replica::{ReadLevel, ReadToken, Replica, ReplicaError, SyncLevel};
use outrigger_wal::Epoch;
use tokio::time::{Instant, timeout_at};

use super::appender::{AppendError, Appended, CommandAppender, Unapplied};
use super::depth::drop_deep;
use super::entry::{self, Head, Stamp};
use super::{ReplicatedState, ReplyId, ReplyTicket, WriteName, WriteReply};
use crate::overload::{Limit, Permit};
use crate::parts::{PART_BYTES, split_after};

/// Why a write was not answered.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Nothing was written. The write can be repeated.
    #[error("nothing was written: {reason}")]
    NotWritten {
        /// Why no primary accepted the write.
        reason: String,
    },
    /// The write may have taken effect, or may still do so. Only a write with a name can be
    /// repeated safely: see [`WriteOptions::once`](crate::WriteOptions::once).
    #[error("the write may have taken effect: {reason}")]
    InDoubt {
        /// Why its outcome is not known.
        reason: String,
    },
    /// The write may already have taken effect, but its reply cannot be returned, so retrying does
    /// not help. Read the state to learn the outcome.
    ///
    /// Usually this is a named write that 256 later writes of its client session have overtaken.
    /// The error also occurs if a reply of more than 1,000,000 bytes has to reach a node that does
    /// not apply the command itself in time, such as a witness. The same goes for a reply that the
    /// [encoding](crate::CommandEncoding) does not support, which a repeated write never gets.
    #[error("the write may have taken effect, but its reply is lost: {reason}")]
    ReplyLost {
        /// Why the reply cannot be returned.
        reason: String,
    },
    /// The write is committed, but this node has not applied it, although it was to
    /// [wait for that](crate::WriteOptions::wait_for_local_apply). The node lags, is being rebuilt,
    /// or has stopped. Only a named write can be repeated, which then returns the reply.
    #[error("the write has taken effect, but this node has not applied it: {reason}")]
    NotAppliedLocally {
        /// A read with this token sees the write, on any node with data.
        token: ReadToken,
        /// Why the wait has ended.
        reason: String,
    },
    /// The client session of a named write has ended, because 4,096 others have written since its
    /// last write. Repeating the write does not help, and whether an earlier attempt took effect
    /// can no longer be told. The client has to begin a new session.
    #[error(
        "the client session has ended, and an earlier attempt of this write may have taken effect; \
         begin a new session"
    )]
    SessionEnded,
    /// The command would not reach `apply` as it was written: the encoding would alter it, it is
    /// nested too deeply, or the primary cannot decode it. Nothing was written, and
    /// repeating the write does not help. `serde_json::Value`, untagged enums, and flattened or
    /// skipped fields need [`CommandEncoding::Cbor`](crate::CommandEncoding::Cbor).
    #[error("the command cannot be encoded and decoded again: {reason}")]
    InvalidCommand {
        /// What the codec has reported, and the cure.
        reason: String,
    },
    /// The write [requires a version](crate::WriteOptions::require_version) of the commands that
    /// some replica has not announced. Nothing was written. It can be repeated once
    /// [`NodeStatus::command_version`](crate::NodeStatus::command_version) has reached that version.
    #[error(
        "nothing was written: the command requires version {required}, and a node of the group \
         applies only version {lowest}; upgrade or remove that node"
    )]
    OlderReplica {
        /// The version that the write requires.
        required: u32,
        /// The lowest version in the group.
        lowest: u32,
    },
    /// The command exceeds [`max_command_bytes`](crate::NodeConfig::max_command_bytes) on this node
    /// or on the primary. Nothing was written.
    #[error("the command has {bytes} bytes, more than the limit of {limit}")]
    TooLarge {
        /// The size of the encoded command.
        bytes: usize,
        /// The largest size that is allowed: `max_command_bytes`.
        limit: usize,
    },
    /// Too many writes or bytes are waiting, on this node or on the primary. Nothing was written, and the
    /// write can be repeated after a pause.
    #[error("nothing was written: too many writes are waiting already")]
    Overloaded,
    /// This node has failed or was shut down. Nothing was written, and this node will never accept
    /// the write.
    #[error("nothing was written: {reason}")]
    Closed {
        /// Why the node has stopped.
        reason: String,
    },
    /// The epoch of a `PrimaryGuard` is over. Nothing was written.
    #[error("nothing was written: the epoch of this guard has ended")]
    EpochEnded,
    /// Another command has already taken effect under the name of this write. This one has had no
    /// effect, and needs a sequence number of its own.
    #[error(
        "the command has had no effect, because its session and sequence number were used for \
         another command; give each command a new sequence number"
    )]
    NameReused,
}

/// The bytes of a command or a reply that fit into one message between nodes.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1_000_000;

/// The bytes of a command. Sharing them takes an allocation, which pays off only for large ones.
pub(crate) enum EncodedCommand {
    Owned(Vec<u8>),
    Shared(Bytes),
}

impl EncodedCommand {
    pub(crate) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Owned(bytes) => Bytes::copy_from_slice(bytes),
            Self::Shared(bytes) => bytes.clone(),
        }
    }
}

impl Deref for EncodedCommand {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// Admits a write under `writes`, and encodes its command, which may have `limit` bytes.
pub(crate) fn admit_command<S: ReplicatedState>(
    command: S::Command,
    limit: usize,
    writes: &Arc<Limit>,
) -> Result<(EncodedCommand, Arc<Permit>), WriteError> {
    let permit = writes.admit().ok_or(WriteError::Overloaded)?;
    let encoded = match S::CODEC.command.encode(&command) {
        Ok(encoded) => encoded,
        Err(error) => {
            drop_deep(Box::new(command));
            return Err(WriteError::InvalidCommand { reason: S::CODEC.explain(&error) });
        }
    };

    let bytes = encoded.len();
    let encoded = match bytes {
        _ if bytes > limit => return Err(WriteError::TooLarge { bytes, limit }),
        _ if bytes > PART_BYTES => EncodedCommand::Shared(encoded.into()),
        _ => EncodedCommand::Owned(encoded),
    };
    Ok((encoded, permit.with_bytes(bytes)))
}

/// Result of one attempt to write.
pub(crate) enum Attempt<R> {
    Replied(R, ReadToken),
    Overloaded,
    /// The command may have taken effect, but its reply is lost. Repeating it does not help.
    ReplyLost(String),
    SessionEnded,
    NameReused,
    InvalidCommand(String),
    OlderReplica {
        required: u32,
        lowest: u32,
    },
    TooLarge {
        bytes: usize,
        limit: usize,
    },
    NotWritten(String),
    InDoubt(String),
}

impl<R> Attempt<R> {
    /// Returns the result of a write that was applied, and that a read with `token` sees.
    pub(crate) fn applied(reply: WriteReply<R>, token: ReadToken) -> Self {
        match reply {
            WriteReply::Reply(reply) => Self::Replied(reply, token),
            WriteReply::Forgotten => {
                let reason = "its name is too old to be checked, or its reply cannot be decoded";
                Self::ReplyLost(reason.to_owned())
            }
            WriteReply::SessionEnded => Self::SessionEnded,
            WriteReply::NameReused => Self::NameReused,
        }
    }
}

impl<R> From<AppendError> for Attempt<R> {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::Full => Self::Overloaded,
            error => Self::NotWritten(error.to_string()),
        }
    }
}

/// An encoded command, and what identifies its write.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    pub(crate) command: &'a EncodedCommand,
    pub(crate) name: Option<WriteName>,
    pub(crate) origin: Origin,
    pub(crate) permit: &'a Arc<Permit>,
}

/// Which node has encoded a command.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Own,
    /// Another one, which may wait for the reply under this id too.
    Forwarded(Option<ReplyId>),
}

impl Origin {
    /// Returns the record of a command, with no more than `bytes` of the command. One from another
    /// node may be of another release, so it is decoded first. In the log, a command that cannot be
    /// decoded would stop every replica.
    fn record<S: ReplicatedState>(
        self,
        head: &Head,
        command: &[u8],
        bytes: usize,
    ) -> Result<Vec<u8>, Attempt<S::Reply>> {
        if let Self::Forwarded(_) = self
            && let Err(error) = S::CODEC.command.decode(command)
        {
            return Err(Attempt::InvalidCommand(format!(
                "the primary cannot decode it: {error}; if the command is new, upgrade the primary \
                 first"
            )));
        }

        let record = entry::encode(S::CODEC.encoding, head, &command[..bytes]);
        record.map_err(|error| Attempt::InvalidCommand(error.to_string()))
    }
}

/// Which thread syncs and applies a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Execution {
    Background,
    Inline,
}

/// How a writer waits for its reply.
#[derive(Clone, Copy)]
pub(crate) struct Wait {
    level: SyncLevel,
    pub(crate) began: std::time::Instant,
    pub(crate) deadline: Instant,
    execution: Execution,
}

impl Wait {
    pub(crate) fn new(level: SyncLevel, timeout: Duration, execution: Execution) -> Self {
        // The caller may be on a runtime whose clock is paused.
        let began = std::time::Instant::now();
        Self { level, began, deadline: Instant::from_std(began + timeout), execution }
    }
}

/// A command that is in the log or on its way there, and whose writer has not begun to wait.
pub(crate) struct Logged<R> {
    place: Place<R>,
    ticket: ReplyTicket<R>,
    is_named: bool,
    may_apply_inline: bool,
}

enum Place<R> {
    InLog(Unapplied),
    /// It is large, or waits behind a large one.
    Later(Pin<Box<dyn Future<Output = Result<Unapplied, Attempt<R>>> + Send>>),
}

/// Appends an encoded command with the stamp `time`, if this replica is the primary of `epoch`.
pub(crate) fn append<S: ReplicatedState>(
    appender: &Arc<CommandAppender>,
    store: &S::Store,
    epoch: Epoch,
    time: SystemTime,
    write: Write<'_>,
    deadline: Instant,
) -> Result<Logged<S::Reply>, Attempt<S::Reply>> {
    let Write { command, name, origin, permit } = write;
    // `apply` never sees an earlier time either, but a feed has only the stamp.
    let stamp = Stamp::new(epoch.number, time.max(S::replies(store).latest_time()));
    let ticket = S::replies(store).reserve(match origin {
        Origin::Own => None,
        Origin::Forwarded(id) => id,
    });
    let head = ticket.head(name, stamp);

    let needs_parts = appender.needs_parts(command);
    let place = if needs_parts {
        Place::Later(Box::pin(append_large::<S>(appender, epoch, head, write, deadline)))
    } else {
        let record = origin.record::<S>(&head, command, command.len())?;
        match appender.append(epoch, record, Arc::clone(permit)) {
            Appended::Now(appended) => Place::InLog(appended?),
            Appended::Later(queued) => Place::Later(Box::pin(async move {
                let late = || Attempt::InDoubt("it still waits behind a large command".to_owned());
                let appended = timeout_at(deadline, queued).await.ok().and_then(Result::ok);
                Ok(appended.ok_or_else(late)??)
            })),
        }
    };

    let may_apply_inline = S::MAY_APPLY_INLINE && !needs_parts;
    Ok(Logged { place, ticket, is_named: name.is_some(), may_apply_inline })
}

impl<R> Logged<R> {
    /// Starts the commit, and waits for some milliseconds until the command is applied. This is all
    /// that most writes need, and its future is small. After `None`, [`Logged::reply`] goes on.
    pub(crate) async fn reply_soon(&mut self, wait: &Wait) -> Option<Attempt<R>> {
        let is_inline = matches!(wait.execution, Execution::Inline) && self.may_apply_inline;
        let Place::InLog(unapplied) = &mut self.place else { return None };
        if is_inline || wait.level > SyncLevel::Durable || !unapplied.applied_soon().await {
            return None;
        }

        unapplied.settle();
        Some(take_reply(&mut self.ticket, unapplied.commit.token()))
    }

    /// Starts the commit, and waits until the command is applied.
    pub(crate) async fn reply(self, replica: &Replica, wait: Wait) -> Attempt<R> {
        let Self { place, mut ticket, is_named, may_apply_inline } = self;
        let Wait { level, deadline, execution, .. } = wait;
        let mut unapplied = match place {
            Place::InLog(unapplied) => unapplied,
            Place::Later(appending) => match appending.await {
                Ok(unapplied) => unapplied,
                Err(attempt) => return attempt,
            },
        };

        let pending = unapplied.commit.clone().with_level(level);
        let pending = match execution {
            Execution::Inline if may_apply_inline => pending.inline(),
            Execution::Inline | Execution::Background => pending,
        };
        let applied = async {
            if level > SyncLevel::Durable && !pending.committed().await.is_committed() {
                return Err(ReplicaError::NotPrimary);
            }
            pending.applied().await
        };

        let token = pending.token();

        // A primary that is cut off from the others waits until it can reach them again.
        let outcome = timeout_at(deadline, applied).await;
        if outcome.is_ok() {
            unapplied.settle();
        }

        match outcome {
            Ok(Ok(())) => {}
            // A write with a name can be repeated at once, which is sooner than its outcome is known.
            Ok(Err(ReplicaError::NotPrimary)) if !is_named => {
                // This replica applies a write that has survived as a mirror, and so gets its reply.
                let time_left = deadline.saturating_duration_since(Instant::now());
                match replica.readable(ReadLevel::Token(token), time_left).await {
                    Ok(_) if level == SyncLevel::Durable => {}
                    Err(ReplicaError::LostWrite { .. }) => {
                        return Attempt::NotWritten("it was lost in a failover".to_owned());
                    }
                    _ => return Attempt::InDoubt("the primary has stepped down".to_owned()),
                }
            }
            Ok(Err(ReplicaError::NotPrimary)) => {
                return Attempt::InDoubt("the primary has stepped down".to_owned());
            }
            Ok(Err(error)) => return Attempt::InDoubt(error.to_string()),
            Err(_) => {
                return Attempt::InDoubt("it was not committed and applied in time".to_owned());
            }
        }

        take_reply(&mut ticket, token)
    }
}

fn take_reply<R>(ticket: &mut ReplyTicket<R>, token: ReadToken) -> Attempt<R> {
    match ticket.try_take() {
        Some((reply, _)) => Attempt::applied(reply, token),
        None => Attempt::InDoubt("the state machine gave no reply".to_owned()),
    }
}

/// Checks and appends a command that needs parts, on a thread for blocking work. A forwarded write
/// would otherwise hold up the node's own tasks. Once begun, the work outlives the future.
fn append_large<S: ReplicatedState>(
    appender: &Arc<CommandAppender>,
    epoch: Epoch,
    head: Head,
    Write { command, origin, permit: write_permit, .. }: Write<'_>,
    deadline: Instant,
) -> impl Future<Output = Result<Unapplied, Attempt<S::Reply>>> + Send + use<S> {
    let appender = Arc::clone(appender);
    let own_appender = Arc::clone(&appender);
    let command = command.to_bytes();
    let write_permit = Arc::clone(write_permit);

    let append = move |permit| {
        // Only the first part is copied, because it begins with the record's head.
        let start = origin.record::<S>(&head, &command, PART_BYTES)?;
        let head_bytes = start.len() - PART_BYTES;
        let parts = split_after(&start[..PART_BYTES], &command[PART_BYTES - head_bytes..]);

        let commit = own_appender.append_in_parts(permit, epoch, parts, deadline.into_std())?;
        Ok(Unapplied::new(commit, write_permit))
    };
    async move { appender.with_permit(deadline, append).await? }
}
