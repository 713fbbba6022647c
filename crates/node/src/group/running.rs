//! The open files of a node, and the writes to them. They are replaced as a whole when the node
//! gets another replica.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use outrigger_wal::disk::lock::DirLock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::member::Member;
use super::protocol::NodeResponse;
use super::replacement::{finish_removal, store_opener};
use super::requests::{NodeRequests, NodeService};
use super::{NodeConfig, NodeStatus};
use crate::error::Error;
use crate::rebuild;
use crate::state_machine::write::{Attempt, MAX_MESSAGE_BYTES, write};
use crate::state_machine::{ReplicatedState, WriteName};

pub(super) struct Running<S: ReplicatedState> {
    pub(super) member: Arc<Member>,
    pub(super) store: Arc<S::Store>,
}

impl<S: ReplicatedState> Running<S> {
    /// Opens the files. The tasks run on `tasks`.
    pub(super) fn open(
        config: Arc<NodeConfig>,
        status: watch::Sender<NodeStatus>,
        tasks: &Handle,
    ) -> Result<Arc<Self>, Error> {
        let _within = tasks.enter();
        if config.data_dir.exists() {
            crate::release::check(&config.data_dir)?;
            finish_removal(&config.data_dir)?;
            let _lock = DirLock::acquire(&config.data_dir)?;
            rebuild::settle_interrupted(&config.data_dir, store_opener::<S>())?;
        }
        let requests = NodeRequests::new(tasks.clone());
        let (member, store) =
            Member::open(config, status, tasks, Arc::clone(&requests), S::open_store)?;
        let running = Arc::new(Self { member, store });
        let service = Arc::downgrade(&running);
        requests.set_service(service);
        Ok(running)
    }

    /// Writes an encoded command, if this node is the primary.
    pub(super) async fn write(
        &self,
        name: Option<WriteName>,
        command: &[u8],
        deadline: Instant,
    ) -> Attempt<S::Reply> {
        let level = self.member.config.sync_level;
        write::<S>(&self.member.replica, &self.store, name, command, level, deadline).await
    }
}

impl<S: ReplicatedState> NodeService for Running<S> {
    fn member(&self) -> &Member {
        &self.member
    }

    fn write_encoded(
        self: Arc<Self>,
        name: Option<WriteName>,
        command: Vec<u8>,
    ) -> Pin<Box<dyn Future<Output = NodeResponse> + Send>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.member.config.write_timeout();
            match self.write(name, &command, deadline).await {
                Attempt::Replied(reply) => match postcard::to_stdvec(&reply) {
                    Ok(reply) if reply.len() <= MAX_MESSAGE_BYTES => NodeResponse::Written(reply),
                    Ok(reply) => NodeResponse::ReplyLost(format!(
                        "its reply has {} bytes, so only the primary can return it",
                        reply.len()
                    )),
                    Err(error) => NodeResponse::ReplyLost(error.to_string()),
                },
                Attempt::ReplyLost(reason) => NodeResponse::ReplyLost(reason),
                Attempt::NotWritten(reason) => NodeResponse::NotWritten(reason),
                Attempt::InDoubt(reason) => NodeResponse::InDoubt(reason),
            }
        })
    }
}
