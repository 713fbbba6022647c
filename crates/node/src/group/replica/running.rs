//! An open replica together with its store, and the path of a write on the primary.
//!
//! A rebuild replaces both as a unit, so a caller never sees a new log with an old store.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use outrigger_wal::Epoch;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::member::Member;
use super::state_mismatch_file::StateMismatchFile;
use crate::error::{Error, ErrorKind};
use crate::group::local_node::LocalNode;
use crate::group::rpc::forwarded_write::Forwarding;
use crate::group::rpc::protocol::NodeResponse;
use crate::group::rpc::requests::{NodeRequests, NodeService};
use crate::handle::{OpenState, no_replica};
use crate::host::ReplicaDir;
use crate::node_core::StateMismatch;
use crate::state_machine::write::{
    Attempt, EncodedCommand, Execution, MAX_MESSAGE_BYTES, Origin, Wait, Write, write,
};
use crate::state_machine::{CommandEncoding, ReplicatedState, WriteName};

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
        let locked = dir.into_replica(local.config.settings)?;
        let mut store = Self::open_store(&locked.store_dir(), options)?;
        S::keep_locked(&mut store, local.lock().ok_or_else(no_replica)?);
        let store = Arc::new(store);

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

    /// Writes an encoded command, if this node is the primary of `epoch`.
    pub(crate) async fn write(
        &self,
        epoch: Epoch,
        command: Write<'_>,
        required_version: u32,
        deadline: Instant,
        execution: Execution,
    ) -> Attempt<S::Reply> {
        // A replica that runs an older program could not apply the command.
        if required_version > 0 {
            match self.member.local.status.borrow().command_version {
                Some(lowest) if lowest >= required_version => {}
                Some(lowest) => {
                    return Attempt::OlderReplica { required: required_version, lowest };
                }
                None => return Attempt::NotWritten("the members are not known yet".to_owned()),
            }
        }

        let level = self.member.local.config.sync_level;
        let wait = Wait { level, deadline, execution };
        let time = self.member.local.config.clock.now();

        let began = Instant::now();
        let attempt =
            write::<S>(&self.state.appender, &self.store, epoch, time, command, wait).await;
        if let Attempt::Replied(..) = attempt {
            self.commit_seconds.record(began.elapsed());
        }
        attempt
    }

    /// Writes a command that another node has forwarded.
    async fn write_forwarded(
        &self,
        name: Option<WriteName>,
        required_version: u32,
        forwarding: Option<Forwarding>,
        encoding: CommandEncoding,
        command: EncodedCommand,
    ) -> NodeResponse {
        // Bytes in another encoding might be decoded, as another command.
        if let Err(mismatch) = encoding.check(S::CODEC.encoding) {
            return NodeResponse::Refused(mismatch.to_string());
        }
        let limit = self.member.local.config.max_command_bytes;
        if command.len() > limit {
            return NodeResponse::TooLarge { bytes: command.len(), limit };
        }

        let deadline = Instant::now() + self.member.local.config.write_timeout;
        let Some(epoch) = self.serving_epoch() else {
            return NodeResponse::NotWritten("the primary does not serve".to_owned());
        };

        // The sender retries the write once it sees a later epoch, so accepting it now could apply
        // the command twice.
        if forwarding.is_some_and(|forwarding| forwarding.last_epoch < epoch.number) {
            return NodeResponse::NotWritten("the primary has begun a new epoch".to_owned());
        }
        let Some(permit) = self.member.local.writes.admit() else {
            return NodeResponse::Overloaded;
        };
        let permit = permit.with_bytes(command.len());

        let origin = Origin::Forwarded(forwarding.map(|forwarding| forwarding.reply));
        let command = Write { command: &command, name, origin, permit: &permit };
        let attempt =
            self.write(epoch, command, required_version, deadline, Execution::Background).await;
        response_of::<S>(attempt)
    }
}

impl<S: ReplicatedState> NodeService for Running<S> {
    fn write_encoded(
        self: Arc<Self>,
        name: Option<WriteName>,
        required_version: u32,
        forwarding: Option<Forwarding>,
        encoding: CommandEncoding,
        command: bytes::Bytes,
    ) -> Pin<Box<dyn Future<Output = NodeResponse> + Send>> {
        let command = EncodedCommand::Shared(command);
        Box::pin(async move {
            self.write_forwarded(name, required_version, forwarding, encoding, command).await
        })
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
        Attempt::InvalidCommand(reason) => NodeResponse::Refused(reason),
        Attempt::OlderReplica { required, lowest } => {
            NodeResponse::OlderReplica { required, lowest }
        }
        Attempt::TooLarge { bytes, limit } => NodeResponse::TooLarge { bytes, limit },
        Attempt::NotWritten(reason) => NodeResponse::NotWritten(reason),
        Attempt::InDoubt(reason) => NodeResponse::InDoubt(reason),
    }
}
