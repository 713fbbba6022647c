//! The part of a node that exists for as long as it is open: its identity, its vote and its status.
//!
//! A node has no replica before it enters a group, and none while it is rebuilt. Its group may need
//! its vote just then, and an administrator its report, so neither depends on the replica.

use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_net::rpc::RpcTarget;
use outrigger_net::{ShardConfig, Tls};
use outrigger_replica::ConfigError as VoteError;
use outrigger_replica::voters::{Acceptor, RegisterValue, VoterReply, VoterRequest};
use outrigger_wal::disk::DirLock;
use outrigger_wal::{ClusterId, InstanceId};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use super::config::NodeConfig;
use super::directory::NodeFiles;
use super::member::Member;
use super::protocol::{self, Description, Survey, VoteState, describe_all};
use super::{NodeStatus, blocking_task};
use crate::error::Error;
use crate::identity::Certificates;
use crate::voter_host::VoterHost;
use crate::{ErrorKind, data_dir};

/// Interval at which a caller of `init` checks the progress of the founding.
const INIT_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct LocalNode {
    pub(super) config: NodeConfig,
    pub(super) instance: InstanceId,
    certificates: Certificates,
    /// Drawn at each start, so that it differs between two copies of one directory.
    process: u128,
    /// The group of the replica that the directory held at the start.
    replica_group: Option<ClusterId>,
    /// `None` until the node enters a group, and after it was closed.
    pub(super) vote: Arc<Mutex<Option<VoterHost>>>,
    /// Why the vote could not be saved. It answers nobody from then on.
    pub(super) vote_failure: watch::Sender<Option<VoteError>>,
    /// A copy of the vote's state, for readers that must not wait while it is written to disk.
    acceptor: Mutex<Option<Acceptor>>,
    pub(super) status: watch::Sender<NodeStatus>,
    pub(super) founding: watch::Sender<FoundingProgress>,
    /// Each write that waits on this node has a permit.
    pub(super) write_permits: Semaphore,
    /// When another process last sent a request.
    pub(super) asked_at: Mutex<Instant>,
    member: Mutex<Weak<Member>>,
    lock: Mutex<Option<DirLock>>,
}

#[derive(Default)]
pub(super) struct FoundingProgress {
    /// The number of callers that wait in [`LocalNode::init`].
    callers: usize,
    /// Why no founding is possible, as of the last look at the peers.
    pub(super) obstacle: Option<String>,
    /// Whether this node reads the first state of the group from an archive.
    pub(super) is_restoring: bool,
    /// Whether one of its peers does.
    pub(super) is_peer_restoring: bool,
}

impl LocalNode {
    pub(super) fn new(config: NodeConfig, files: NodeFiles) -> Result<Arc<Self>, Error> {
        let NodeFiles { lock, instance, replica_group, vote } = files;
        let certificates = Certificates::load(
            config.tls.as_deref(),
            crate::identity::ProcessKind::Instance(instance),
        )?;
        let local = Self {
            certificates,
            write_permits: Semaphore::new(config.max_pending_writes.min(Semaphore::MAX_PERMITS)),
            config,
            instance,
            process: data_dir::random()?,
            replica_group,
            vote: Arc::default(),
            vote_failure: watch::Sender::default(),
            acceptor: Mutex::default(),
            status: watch::Sender::default(),
            founding: watch::Sender::default(),
            asked_at: Mutex::new(Instant::now()),
            member: Mutex::default(),
            lock: Mutex::new(Some(lock)),
        };
        if let Some(vote) = vote {
            local.set_vote(vote);
        }
        Ok(Arc::new(local))
    }

    pub(super) fn tls(&self) -> Option<&Tls> {
        self.certificates.tls()
    }

    pub(super) fn set_vote(&self, mut vote: VoterHost) {
        vote.report_failure_to(self.vote_failure.clone());
        let (acceptor, group) = (vote.acceptor().clone(), vote.acceptor().cluster());
        *self.vote.lock() = Some(vote);
        *self.acceptor.lock() = Some(acceptor);
        self.status.send_modify(|status| status.group = Some(group));
    }

    /// Returns the state of the vote, or a recent one while the vote is busy with the disk.
    pub(super) fn acceptor(&self) -> Option<Acceptor> {
        let mut copy = self.acceptor.lock();
        if let Some(vote) = self.vote.try_lock() {
            *copy = vote.as_ref().map(|vote| vote.acceptor().clone());
        }
        copy.clone()
    }

    /// Answers a request to the vote, and says whether it came from the primary. This blocks until
    /// the answer is durable.
    pub(super) fn answer_vote(&self, request: &VoterRequest) -> Option<(VoterReply, bool)> {
        let mut vote = self.vote.lock();
        let host = vote.as_mut()?;
        let reply = host.handle(request);
        let config = &host.acceptor().accepted().config;
        self.on_accepted(config);
        Some((reply.ok()?, request.from == config.primary))
    }

    /// Passes on the configuration that the vote holds.
    pub(super) fn on_accepted(&self, config: &ShardConfig) {
        match self.member() {
            Some(member) => member.on_accepted(config),
            None => drop(self.status.send_if_modified(|status| status.set_config(Some(config)))),
        }
    }

    /// Adopts the newer values that other votes of the group have accepted, as if their requests
    /// had arrived late. A vote that was rolled back could otherwise decide with its old list of
    /// voters.
    pub(super) async fn catch_up(&self, others: &Survey) {
        let Some(own) = self.acceptor() else { return };
        let newer = others.values().filter_map(|node| {
            let vote = Acceptor::join(node.group()?, node.voter()?, node.accepted()?).ok()?;
            let is_newer = vote.accepted().config.version > own.accepted().config.version;
            (vote.cluster() == own.cluster() && is_newer).then_some(vote)
        });
        let (newer, vote): (Vec<_>, _) = (newer.collect(), Arc::clone(&self.vote));
        if !newer.is_empty() {
            blocking_task(move || vote.lock().as_mut()?.catch_up(&newer).ok()).await;
        }
    }

    pub(super) fn set_member(&self, member: Weak<Member>) {
        *self.member.lock() = member;
    }

    /// Returns the replica and its tasks, while the replica is open.
    pub(super) fn member(&self) -> Option<Arc<Member>> {
        self.member.lock().upgrade()
    }

    pub(super) fn group(&self) -> Option<ClusterId> {
        self.status.borrow().group.or(self.replica_group)
    }

    /// Returns the newest configuration that this node knows. Without a replica, that is the one in
    /// its vote, which may not be recorded and so only tells whom to ask.
    pub(super) fn shard_config(&self) -> Option<Arc<ShardConfig>> {
        match self.member() {
            Some(member) => member.config(&member.replica().status()),
            None => self.acceptor().map(|vote| Arc::new(vote.accepted().config.clone())),
        }
    }

    pub(super) fn primary(&self) -> Option<RpcTarget> {
        let config = self.shard_config()?;
        let primary = config.replica(config.primary)?;
        Some(protocol::target(primary.addresses.clone(), self.group()?, primary.instance))
    }

    /// Returns the newest value that this node knows. Nobody updates the vote of a learner, but its
    /// replica reads what the voters have recorded.
    pub(super) fn newest_value(&self) -> Option<RegisterValue> {
        let recorded = self.member().and_then(|member| member.recorded());
        let accepted = self.acceptor().map(|vote| vote.accepted().clone());
        recorded.into_iter().chain(accepted).max_by_key(RegisterValue::order)
    }

    /// Returns the addresses of all nodes of the group, as far as this node knows them.
    pub(super) fn members(&self) -> Vec<String> {
        self.newest_value().iter().flat_map(RegisterValue::members).collect()
    }

    /// Describes this node to the others.
    pub(super) fn describe(&self) -> Description {
        let (vote, member) = (self.acceptor(), self.member());
        let (callers, is_restoring) = {
            let founding = self.founding.borrow();
            (founding.callers, founding.is_restoring)
        };
        Description {
            address: self.config.address.clone(),
            instance: self.instance.0,
            process: self.process,
            group: vote.as_ref().map(Acceptor::cluster).or(self.replica_group).map(|id| id.0),
            vote: vote.map(|vote| VoteState {
                id: vote.id().0,
                has_started: vote.promised().number > 0,
                accepted: vote.accepted().clone(),
            }),
            terms: self.config.founding_terms(),
            wants_founding: self.config.init || callers > 0,
            is_restoring,
            is_primary: member.as_ref().is_some_and(|member| member.is_primary()),
            invited: member.map(|member| member.invited()).unwrap_or_default(),
            primary: self.primary().map(|primary| primary.addresses).unwrap_or_default(),
            client_address: self.config.client_address.clone(),
        }
    }

    /// Asks the peers and the members to describe themselves, and then the nodes that they name.
    pub(super) async fn survey(&self) -> Survey {
        let mut asked = [self.config.peers.clone(), self.members()].concat();
        asked.retain(|address| *address != self.config.address);
        let mut nodes = describe_all(self.tls(), asked.iter().cloned().collect()).await;
        let group = self.group();
        let named = nodes.values().filter(|node| group.is_none() || node.group() == group);
        let named = named.flat_map(Description::known_addresses);
        let more = named.filter(|at| *at != self.config.address && !asked.contains(at)).collect();
        nodes.extend(describe_all(self.tls(), more).await);
        nodes
    }

    /// Asks for the founding of a group, and waits until this node is a member of one.
    pub(super) async fn init(&self) -> Result<(), Error> {
        let _caller = InitCaller::register(self);
        let mut deadline = Instant::now() + self.config.write_timeout;
        loop {
            let has_started = self.acceptor().is_some_and(|vote| vote.promised().number > 0);
            if has_started || self.member().is_some_and(|member| member.is_member()) {
                return Ok(());
            }
            let (obstacle, is_restoring) = {
                let founding = self.founding.borrow();
                (founding.obstacle.clone(), founding.is_restoring || founding.is_peer_restoring)
            };
            let NodeStatus { failed, waiting, .. } = self.status.borrow().clone();
            if let Some(reason) = failed.or(obstacle) {
                return Err(Error::new(
                    ErrorKind::Refused,
                    format!("no group was founded: {reason}"),
                ));
            }
            if is_restoring && self.lock.lock().is_some() {
                deadline = Instant::now() + self.config.write_timeout;
            } else if Instant::now() >= deadline {
                let reason = waiting.unwrap_or_else(|| "the nodes are still starting".to_owned());
                return Err(Error::new(
                    ErrorKind::Timeout,
                    format!("the founding has not finished: {reason}"),
                ));
            }
            sleep(INIT_INTERVAL).await;
        }
    }

    /// Shows and logs why the node does not work yet. Returns whether that has changed.
    pub(super) fn set_waiting(&self, reason: Option<String>) -> bool {
        let is_new = self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.waiting, reason.clone()) != reason
        });
        if let Some(reason) = reason.filter(|_| is_new) {
            tracing::info!(%reason, "this node is waiting");
        }
        is_new
    }

    pub(super) fn fail(&self, reason: String) {
        tracing::error!(
            %reason,
            "the node cannot take part in its group; remove the cause, and start it again"
        );
        self.status.send_modify(|status| (status.failed, status.waiting) = (Some(reason), None));
    }

    /// Stops voting for good.
    pub(super) fn close_vote(&self) {
        drop(self.vote.lock().take());
    }

    /// Lets another node open the directory.
    pub(super) fn unlock(&self) {
        // ORDER: the vote is closed while its directory is still locked.
        self.close_vote();
        drop(self.lock.lock().take());
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        self.unlock();
    }
}

/// Keeps up the request for a founding. A caller that has gone must not cause one later.
struct InitCaller<'a>(&'a LocalNode);

impl<'a> InitCaller<'a> {
    fn register(local: &'a LocalNode) -> Self {
        local.founding.send_modify(|founding| {
            founding.callers += 1;
            founding.obstacle = None;
        });
        Self(local)
    }
}

impl Drop for InitCaller<'_> {
    fn drop(&mut self) {
        self.0.founding.send_modify(|founding| founding.callers -= 1);
    }
}
