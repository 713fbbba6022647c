//! The part of a node that exists for as long as it is open: its identity, its vote, and what its
//! core has published.
//!
//! A node has no replica before it enters a group, and none while it is rebuilt. Its group may need
//! its vote just then, and an administrator its report, so neither depends on the replica.

use std::sync::{Arc, Weak};

use outrigger_net::rpc::RpcTarget;
use outrigger_net::{ShardConfig, Tls};
use outrigger_replica::voters::RegisterValue;
use outrigger_wal::disk::DirLock;
use outrigger_wal::{ClusterId, InstanceId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::build_id::BuildId;
use super::config::NodeConfig;
use super::directory::NodeFiles;
use super::inbox::Inbox;
use super::member::Member;
use super::vote::LocalVote;
use crate::error::Error;
use crate::identity::{Certificates, ProcessKind};
use crate::node_core::{NodeStatus, Outlook};

pub(super) struct LocalNode {
    pub(super) config: NodeConfig,
    pub(super) instance: InstanceId,
    pub(super) build: BuildId,
    pub(super) inbox: Inbox,
    pub(super) vote: LocalVote,
    /// Only the control task writes these two.
    pub(super) status: watch::Sender<NodeStatus>,
    pub(super) outlook: RwLock<Outlook>,
    /// Whether the core has cancelled the last fetch that it has ordered.
    pub(super) is_fetch_cancelled: watch::Sender<bool>,
    /// Each write that waits on this node has a permit.
    pub(super) write_permits: Semaphore,
    /// When another process last sent a request.
    pub(super) asked_at: Mutex<Instant>,
    certificates: Certificates,
    member: Mutex<Weak<Member>>,
    lock: Mutex<Option<DirLock>>,
}

impl LocalNode {
    pub(super) fn new(config: NodeConfig, files: NodeFiles, inbox: Inbox) -> Result<Self, Error> {
        let NodeFiles { lock, instance, replica_group, vote, .. } = files;
        let kind = ProcessKind::Instance(instance);
        let group = vote.as_ref().map(|vote| vote.acceptor().cluster()).or(replica_group);

        Ok(Self {
            certificates: Certificates::load(config.tls.as_deref(), kind)?,
            write_permits: Semaphore::new(config.max_pending_writes.min(Semaphore::MAX_PERMITS)),
            build: BuildId::new(config.build.as_deref()),
            config,
            instance,
            vote: LocalVote::new(vote, inbox.clone()),
            inbox,
            status: watch::Sender::default(),
            outlook: RwLock::new(Outlook { group, ..Outlook::default() }),
            is_fetch_cancelled: watch::Sender::new(false),
            asked_at: Mutex::new(Instant::now()),
            member: Mutex::default(),
            lock: Mutex::new(Some(lock)),
        })
    }

    pub(super) fn tls(&self) -> Option<&Tls> {
        self.certificates.tls()
    }

    pub(super) fn set_member(&self, member: Weak<Member>) {
        *self.member.lock() = member;
    }

    /// Returns the replica, while it is open.
    pub(super) fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().upgrade()
    }

    pub(super) fn group(&self) -> Option<ClusterId> {
        self.outlook.read().group
    }

    pub(super) fn shard_config(&self) -> Option<Arc<ShardConfig>> {
        self.outlook.read().config.clone()
    }

    pub(super) fn primary(&self) -> Option<RpcTarget> {
        self.outlook.read().primary()
    }

    pub(super) fn newest_value(&self) -> Option<RegisterValue> {
        self.outlook.read().newest_value.clone()
    }

    /// Returns the addresses of all nodes of the group, as far as this node knows them.
    pub(super) fn members(&self) -> Vec<String> {
        self.outlook.read().newest_value.iter().flat_map(RegisterValue::members).collect()
    }

    /// Lets another node open the directory.
    pub(super) fn unlock(&self) {
        // ORDER: the vote is closed while its directory is still locked.
        self.vote.close();
        drop(self.lock.lock().take());
    }
}
