//! The part of a node that outlives its replica: its identity, its port, its vote, and the state
//! that its core has published.
//!
//! A node has no replica before it joins a group, or during a rebuild. At those times the group may
//! still need the node to vote, and an administrator may ask for its status. So neither voting nor
//! reporting depends on the replica.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use outrigger_net::internals::Port;
use outrigger_net::internals::rpc::RpcTarget;
use outrigger_net::{ShardConfig, Tls};
use outrigger_replica::internals::voters::RegisterValue;
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{ClusterId, InstanceId};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::NodeConfig;
use super::control::inbox::Inbox;
use super::control::vote::LocalVote;
use super::replica::member::Member;
use super::storage::directory::NodeFiles;
use crate::build_id::BuildId;
use crate::error::Error;
use crate::identity::{Certificates, ProcessKind};
use crate::node_core::{NodeStatus, RoutingState};
use crate::overload::Limit;
use crate::state_machine::CommandFilter;

pub(crate) struct LocalNode {
    pub(crate) config: NodeConfig,
    /// The absolute path of `config.import`. That field stays as it was given, because the peers
    /// compare it.
    pub(crate) import: Option<PathBuf>,
    /// The first state of the group, as the core knew it when it last asked for a vote.
    pub(crate) origin: Mutex<Option<u64>>,
    pub(crate) port: Port,
    pub(crate) instance: InstanceId,
    pub(crate) build: BuildId,
    pub(crate) inbox: Inbox,
    pub(crate) vote: LocalVote,
    /// Only the control task writes `status`, `routing_state` and `allows_local_reads`.
    pub(crate) status: watch::Sender<NodeStatus>,
    pub(crate) routing_state: RwLock<RoutingState>,
    /// What a local read would conclude from those two, without their locks.
    pub(crate) allows_local_reads: AtomicBool,
    /// The same as in `routing_state`, for writes.
    pub(crate) awaits_migration: AtomicBool,
    pub(crate) command_filter: Arc<CommandFilter>,
    /// Whether this node has bootstrapped its group, and has yet to open its replica.
    pub(crate) is_bootstrapping: AtomicBool,
    /// Whether the closed store was fetched, and so checked, since it was last open.
    pub(crate) is_store_fetched: AtomicBool,
    /// Whether the core has cancelled the latest fetch of the primary's state.
    pub(crate) is_fetch_cancelled: watch::Sender<bool>,
    pub(crate) writes: Arc<Limit>,
    pub(crate) reads: Arc<Limit>,
    pub(crate) feeds: Arc<Limit>,
    /// When another process last sent a request.
    pub(crate) asked_at: Mutex<Instant>,
    pub(crate) certificates: Certificates,
    member: Mutex<Weak<Member>>,
    /// Shared with the store, which a reader may keep after the node has closed.
    lock: Weak<DirLock>,
    own_share: Mutex<Option<Arc<DirLock>>>,
}

impl LocalNode {
    pub(crate) fn new(
        config: NodeConfig,
        files: NodeFiles,
        port: Port,
        inbox: Inbox,
        tasks: &Handle,
    ) -> Result<Self, Error> {
        let NodeFiles { lock, instance, replica_group, vote, origin, .. } = files;
        let lock = Arc::new(lock);
        let kind = ProcessKind::Instance(instance);
        let group = vote.as_ref().map(|vote| vote.acceptor().cluster()).or(replica_group);

        Ok(Self {
            certificates: Certificates::from_config(config.tls.as_ref(), kind)?,
            writes: Limit::new(config.max_pending_writes, config.max_pending_bytes, tasks.clone()),
            reads: Limit::of_count(config.max_pending_reads, tasks.clone()),
            feeds: Limit::of_count(config.max_feeds, tasks.clone()),
            build: BuildId::new(config.build.as_deref())?,
            import: config.import.as_deref().map(crate::process::absolute).transpose()?,
            origin: Mutex::new(origin),
            config,
            port,
            instance,
            vote: LocalVote::new(vote, inbox.clone()),
            inbox,
            status: watch::Sender::default(),
            routing_state: RwLock::new(RoutingState { group, ..RoutingState::default() }),
            allows_local_reads: AtomicBool::new(false),
            awaits_migration: AtomicBool::new(true),
            command_filter: Arc::default(),
            is_bootstrapping: AtomicBool::new(false),
            is_store_fetched: AtomicBool::new(false),
            is_fetch_cancelled: watch::Sender::new(false),
            asked_at: Mutex::new(Instant::now()),
            member: Mutex::default(),
            lock: Arc::downgrade(&lock),
            own_share: Mutex::new(Some(lock)),
        })
    }

    pub(crate) fn tls(&self) -> Option<&Tls> {
        self.certificates.tls()
    }

    pub(crate) fn set_member(&self, member: Weak<Member>) {
        *self.member.lock() = member;
    }

    /// Returns the replica, while it is open.
    pub(crate) fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().upgrade()
    }

    pub(crate) fn group(&self) -> Option<ClusterId> {
        self.routing_state.read().group
    }

    pub(crate) fn shard_config(&self) -> Option<Arc<ShardConfig>> {
        self.routing_state.read().config.clone()
    }

    pub(crate) fn primary(&self) -> Option<RpcTarget> {
        self.routing_state.read().primary()
    }

    pub(crate) fn newest_value(&self) -> Option<RegisterValue> {
        self.routing_state.read().newest_value.clone()
    }

    /// Returns the addresses of all nodes of the group, as far as this node knows them. A node that
    /// was replaced is listed only so that it can return, and is left out until then.
    pub(crate) fn members(&self) -> Vec<String> {
        let Some(mut value) = self.newest_value() else { return Vec::new() };
        value.config.replicas.retain(|replica| !replica.excluded);
        Vec::from_iter(value.members())
    }

    /// Returns a share of the directory's lock, unless that has been released.
    pub(crate) fn lock(&self) -> Option<Arc<DirLock>> {
        self.lock.upgrade()
    }

    /// Lets another node open the directory, as soon as the store is dropped too.
    pub(crate) fn unlock(&self) {
        // ORDER: the vote is closed while its directory is still locked.
        self.vote.close();
        drop(self.own_share.lock().take());
    }
}
