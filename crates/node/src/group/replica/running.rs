//! An open replica together with its store, and the path of a write on the primary.
//!
//! A rebuild replaces both as a unit, so a caller never sees a new log with an old store.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use outrigger_wal::Epoch;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::member::Member;
use super::mirror_snapshots::GroupMirrors;
use super::state_mismatch_file::StateMismatchFile;
use crate::error::{Error, ErrorKind};
use crate::group::local_node::LocalNode;
use crate::group::rpc::forwarded_write::ForwardedWrite;
use crate::group::rpc::protocol::{NAME_REUSED, NodeResponse};
use crate::group::rpc::requests::{NodeRequests, NodeService};
use crate::handle::{OpenState, no_replica};
use crate::host::ReplicaDir;
use crate::node_core::StateMismatch;
use crate::state_machine::write::{
    Attempt, EncodedCommand, Execution, Logged, MAX_MESSAGE_BYTES, Origin, Wait, Write, append,
};
use crate::state_machine::{CommandEncoding, ReplicatedState};

pub(crate) struct Running<S: ReplicatedState> {
    pub(crate) state: Arc<OpenState<S>>,
    pub(crate) member: Arc<Member>,
    pub(crate) store: Arc<S::Store>,
    commit_seconds: metrics::Histogram,
}

impl<S: ReplicatedState> Running<S> {
    /// Opens the replica and its store. The tasks run on `tasks`.
    pub(crate) fn open(
        local: Arc<LocalNode>,
        dir: ReplicaDir,
        options: &Arc<S::Options>,
        tasks: &Handle,
    ) -> Result<Arc<Self>, Error> {
        let _within = tasks.enter();
        let mut locked = dir.into_replica(local.config.settings)?;
        locked.is_store_verified = local.is_store_fetched.swap(false, Ordering::Relaxed);
        let mut store = Self::open_store(&locked.store_dir(), options)?;
        S::keep_locked(&mut store, local.lock().ok_or_else(no_replica)?);
        let store = Arc::new(store);

        if let Some(cloned) = S::cloned(&store) {
            let local = Arc::downgrade(&local);
            cloned.set_mirrors(Box::new(GroupMirrors { local, tasks: tasks.clone() }));
        }

        let requests = NodeRequests::new(Arc::clone(&local), tasks.clone());
        let member = Member::open::<S>(local, locked, &store, &requests)?;

        let commit_seconds =
            crate::group::metrics::commit_seconds(member.replica().metric_labels());
        super::state_mismatch::watch(&member, tasks);

        let state = OpenState::new(member.replica().clone(), Arc::clone(&store));
        let running = Arc::new(Self { state, member, store, commit_seconds });
        let service = Arc::downgrade(&running);
        requests.set_service(service);
        Ok(running)
    }

    /// Opens a store, unless a majority has outvoted its state.
    pub(crate) fn open_store(dir: &Path, options: &Arc<S::Options>) -> Result<S::Store, Error> {
        let store = S::open_store(dir, options).map_err(|error| Error::at(dir, error))?;
        match StateMismatchFile::open(dir)?.findings().outvoted_at() {
            Some(at) => {
                let state_mismatch = StateMismatch::FromMajority { at };
                Err(Error::at(dir, Error::new(ErrorKind::CorruptState, state_mismatch)))
            }
            None => Ok(store),
        }
    }

    pub(crate) fn serving_epoch(&self) -> Option<Epoch> {
        self.member.replica().serving_epoch()
    }

    /// Appends an encoded command, if this node is the primary of `epoch`.
    pub(crate) fn append(
        &self,
        epoch: Epoch,
        command: Write<'_>,
        required_version: u32,
        deadline: Instant,
    ) -> Result<Logged<S::Reply>, Attempt<S::Reply>> {
        if self.member.local.awaits_migration.load(Ordering::Acquire) {
            return Err(Attempt::NotWritten("the group is migrating its schema".to_owned()));
        }

        // A replica that runs an older program could not apply the command.
        if required_version > 0 {
            match self.member.local.status.borrow().command_version {
                Some(lowest) if lowest >= required_version => {}
                Some(lowest) => {
                    return Err(Attempt::OlderReplica { required: required_version, lowest });
                }
                None => {
                    return Err(Attempt::NotWritten("the members are not known yet".to_owned()));
                }
            }
        }

        let time = self.member.local.config.clock.now();
        append::<S>(&self.state.appender, &self.store, epoch, time, command, deadline)
    }

    /// As [`Logged::reply_soon`].
    pub(crate) async fn reply_soon(
        &self,
        logged: &mut Logged<S::Reply>,
        wait: &Wait,
    ) -> Option<Attempt<S::Reply>> {
        logged.reply_soon(wait).await.inspect(|attempt| self.record(attempt, wait))
    }

    /// As [`Logged::reply`].
    pub(crate) async fn reply(&self, logged: Logged<S::Reply>, wait: Wait) -> Attempt<S::Reply> {
        let attempt = logged.reply(self.member.replica(), wait).await;
        self.record(&attempt, &wait);
        attempt
    }

    fn record(&self, attempt: &Attempt<S::Reply>, wait: &Wait) {
        if let Attempt::Replied(..) = attempt {
            self.commit_seconds.record(wait.began.elapsed());
        }
    }

    /// Writes the commands that another node has forwarded.
    async fn write_forwarded(
        &self,
        encoding: CommandEncoding,
        writes: Vec<ForwardedWrite>,
    ) -> Vec<NodeResponse> {
        let config = &self.member.local.config;
        let wait = Wait::new(config.sync_level, config.write_timeout, Execution::Background);
        let is_commit_awaited = writes.iter().any(|write| write.awaits_apply);

        // ORDER: all are appended before the first wait, which starts the commit.
        let append = |write| self.append_forwarded(encoding, write, wait.deadline);
        let appended = Vec::from_iter(writes.into_iter().map(append));

        // Once a write is overdue, the others wait with timers too, so that all end by the deadline.
        let mut is_overdue = false;
        let mut responses = Vec::with_capacity(appended.len());
        for logged in appended {
            responses.push(response_of::<S>(match logged {
                Ok(mut logged) => {
                    let soon =
                        if is_overdue { None } else { self.reply_soon(&mut logged, &wait).await };
                    is_overdue = soon.is_none();
                    match soon {
                        Some(attempt) => attempt,
                        None => self.reply(logged, wait).await,
                    }
                }
                Err(attempt) => attempt,
            }));
        }

        if is_commit_awaited {
            self.member.replica().announce_commit();
        }
        responses
    }

    fn append_forwarded(
        &self,
        encoding: CommandEncoding,
        ForwardedWrite { name, required_version, forwarding, command, .. }: ForwardedWrite,
        deadline: Instant,
    ) -> Result<Logged<S::Reply>, Attempt<S::Reply>> {
        // Bytes in another encoding might be decoded, as another command.
        if let Err(mismatch) = encoding.check(S::CODEC.encoding) {
            return Err(Attempt::InvalidCommand(mismatch.to_string()));
        }
        let limit = self.member.local.config.max_command_bytes;
        if command.len() > limit {
            return Err(Attempt::TooLarge { bytes: command.len(), limit });
        }

        let Some(epoch) = self.serving_epoch() else {
            return Err(Attempt::NotWritten("the primary does not serve".to_owned()));
        };

        // The sender retries the write once it sees a later epoch, so accepting it now could apply
        // the command twice.
        if forwarding.is_some_and(|forwarding| forwarding.last_epoch < epoch.number) {
            return Err(Attempt::NotWritten("the primary has begun a new epoch".to_owned()));
        }
        let permit = self.member.local.writes.admit().ok_or(Attempt::Overloaded)?;
        let permit = permit.with_bytes(command.len());

        let origin = Origin::Forwarded(forwarding.map(|forwarding| forwarding.reply));
        let command = EncodedCommand::Shared(command);
        let write = Write { command: &command, name, origin, permit: &permit };
        self.append(epoch, write, required_version, deadline)
    }
}

impl<S: ReplicatedState> NodeService for Running<S> {
    fn write_encoded(
        self: Arc<Self>,
        encoding: CommandEncoding,
        writes: Vec<ForwardedWrite>,
    ) -> Pin<Box<dyn Future<Output = Vec<NodeResponse>> + Send>> {
        Box::pin(async move { self.write_forwarded(encoding, writes).await })
    }
}

/// Converts the outcome of a forwarded write into the response for its sender.
fn response_of<S: ReplicatedState>(attempt: Attempt<S::Reply>) -> NodeResponse {
    match attempt {
        Attempt::Replied(reply, token) => match S::CODEC.reply.encode(&reply) {
            Ok(reply) if reply.len() <= MAX_MESSAGE_BYTES => {
                NodeResponse::Written(reply.into(), token.into())
            }
            Ok(reply) => NodeResponse::ReplyLost(format!(
                "its reply has {} bytes, so only a node that applies the command can return it",
                reply.len()
            )),
            Err(error) => NodeResponse::ReplyLost(error.to_string()),
        },
        Attempt::ReplyLost(reason) => NodeResponse::ReplyLost(reason),
        Attempt::Overloaded => NodeResponse::Overloaded,
        Attempt::SessionEnded => NodeResponse::SessionEnded,
        Attempt::NameReused => NodeResponse::Refused(NAME_REUSED.to_owned()),
        Attempt::InvalidCommand(reason) => NodeResponse::Refused(reason),
        Attempt::OlderReplica { required, lowest } => {
            NodeResponse::OlderReplica { required, lowest }
        }
        Attempt::TooLarge { bytes, limit } => NodeResponse::TooLarge { bytes, limit },
        Attempt::NotWritten(reason) => NodeResponse::NotWritten(reason),
        Attempt::InDoubt(reason) => NodeResponse::InDoubt(reason),
    }
}
