//! The state that a node publishes after each step.
//!
//! [`NodeStatus`] is for the embedder. [`RoutingState`] is the routing state that reads and writes
//! use, so that they need not pass through the core.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_net::internals::rpc::RpcTarget;
use outrigger_replica::internals::voters::{Acceptor, RegisterValue};
use outrigger_replica::{RetentionWarning, Role, StoreError, StoreFault};
use outrigger_wal::{ClusterId, Lsn};
use serde::{Deserialize, Serialize};

use super::conditions::{
    ArchiveFault, NotCompared, PendingMigration, Staleness, StateMismatch, Waiting, WaitingFor,
};
use super::description::target;
use super::failure::Failure;
use super::formation::Membership;
use super::readiness::Readiness;
use super::tasks::{Answers, PollPause, Task};
use super::{NodeCore, Phase};
use crate::error::Error;
use crate::state_machine::{CopyProgress, FailedCommand};

/// Differences between clocks up to this are not reported. Nothing is corrected, because a node
/// cannot know whose clock is right.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);

/// Status of a node. [`NodeStatus::conditions`] lists what is out of the ordinary in it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct NodeStatus {
    /// Whether it does its full part in its group. Readiness probes and rolling restarts wait for
    /// this.
    pub readiness: Readiness,
    /// Its role.
    pub role: NodeRole,
    /// The random id of its group, with its generation; `None` while the node is empty.
    pub group: Option<ClusterId>,
    /// What the node waits for before it can work: the bootstrap of its group, a peer, the state of
    /// its primary, or a replica with the commits that its own disk has lost.
    pub waiting: Option<Waiting>,
    /// The peers with which a handshake has failed in the last 10 s and not succeeded since, by
    /// address. One side rejects the other's secret or certificate, only one of them uses TLS, or
    /// their releases cannot understand each other. While the node is `waiting`, that reason begins
    /// with these errors.
    pub handshake_errors: BTreeMap<String, Error>,
    /// Set if, in the last 10 s, another group has answered at the address of a member, or has
    /// expected a member at this node's address. Either a node has bootstrapped a second group by
    /// mistake, or an address was reused. Both groups keep serving, so raise an alert.
    pub address_conflict: Option<Error>,
    /// The address of the primary, if this node knows it.
    pub primary: Option<String>,
    /// The primary's client address, if it has one
    /// ([`NodeConfig::client_address`](crate::NodeConfig::client_address)). It is this node's own
    /// only while its role is [`NodeRole::Primary`].
    pub primary_client_address: Option<String>,
    /// The number of the primary's epoch. It grows with each change of primary in a generation.
    pub epoch: u64,
    /// The LSN up to which this node knows the log to be committed; zero without an open replica.
    ///
    /// This and `applied` are samples for monitoring, which may lag by a moment. Their changes wake
    /// no watcher of the status; [`Node::changed`](crate::Node::changed) waits for progress.
    pub commit: Lsn,
    /// The LSN up to which this node's store has applied the log; zero without an open replica.
    pub applied: Lsn,
    /// The number of intact members whose logs have caught up, the primary included. Only the
    /// primary knows that, so it is `None` on any other node.
    pub in_sync: Option<usize>,
    /// How many more nodes the group can lose, whichever they are, and still commit. Stop no node
    /// while this is zero. Only the primary knows it, so it is `None` on any other node.
    pub can_lose: Option<usize>,
    /// How far the time of the latest command is ahead of this node's clock, if by more than 2 s.
    /// Either the clock of a primary has jumped ahead, or this one is behind.
    pub time_ahead: Option<Duration>,
    /// The number of replicas on which a write has to be durable: a majority, or for a pair
    /// [`NodeConfig::min_in_sync`](crate::NodeConfig::min_in_sync).
    pub min_in_sync: usize,
    /// The lowest [`command_version`](crate::NodeConfig::command_version) of all nodes that hold
    /// the data, and so the highest that a write can require. A node that is down counts with the
    /// one that it has announced last. `None` until this node has heard a majority.
    pub command_version: Option<u32>,
    /// What the node waits for, because its disk is full or the operating system lacks descriptors
    /// or memory. [`Error::shortage`] says which. Writes may wait too, and the node continues by
    /// itself. A shortage that the store meets shows in `store_fault`.
    pub paused: Option<Error>,
    /// The most serious error of the store that has not failed the node. It shows until the same
    /// call succeeds.
    pub store_fault: Option<StoreFault>,
    /// How this node's state differed from that of others at their latest comparison.
    pub state_mismatch: Option<StateMismatch>,
    /// Set if the latest comparison could not check this node's state, because builds differed.
    pub not_compared: Option<NotCompared>,
    /// Why this node's state is not up to date, if that has lasted for 5 s, or for four times
    /// [`NodeConfig::takeover`](crate::NodeConfig::takeover) if that is longer.
    pub stale: Option<Staleness>,
    /// Why this node has failed.
    pub failed: Option<Failure>,
    /// The build and the versions of this node's program.
    pub program: Program,
    /// How many [migrations](crate::OnDiskStateMachine::migrations) this node has reached in the
    /// log. `None` unless it has an open state on disk.
    pub schema_version: Option<u32>,
    /// Why a migration of this node's program has not run here yet.
    pub pending_migration: Option<PendingMigration>,
    /// Why a migration has failed. It was undone, and the group goes on with its schema.
    pub migration_failure: Option<String>,
    /// The step and the bytes of a copy of the state that this node makes or fetches.
    pub copy: Option<CopyProgress>,
    /// What is wrong with the group's archive.
    pub archive_fault: Option<ArchiveFault>,
    /// Why the node cannot reload its certificate files. It goes on with the previous ones.
    pub certificate_fault: Option<String>,
    /// Set if the log that the state [retains](crate::StateMachine::retain_from) has reached three
    /// quarters of its limit on this node.
    pub retention: Option<RetentionWarning>,
}

/// The build and the versions of the program that embeds a node.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Program {
    /// Its [`build`](crate::NodeConfig::build), if that is set. A [`MemberStatus`](crate::MemberStatus)
    /// has the hash of the executable otherwise.
    pub build: Option<String>,
    /// Its [`command_version`](crate::NodeConfig::command_version).
    pub command_version: u32,
    /// The `STATE_VERSION` of its state machine.
    pub state_version: u32,
    /// The number of its migrations.
    pub migrations: u32,
}

/// Role of a node in its group.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NodeRole {
    /// It has no role yet, is being rebuilt, or is becoming the primary.
    #[default]
    Starting,
    /// It answers writes.
    Primary,
    /// It holds the data, and follows the primary.
    Mirror,
    /// It follows the primary, but neither votes nor delays commits: a new node that has not caught
    /// up yet, or a read replica.
    Learner,
    /// It only votes.
    Witness,
}

/// What the writes, reads and reports of a node need to know, so that they need not ask its core.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RoutingState {
    /// The group of the vote, or else that of the replica.
    pub group: Option<ClusterId>,
    /// The newest configuration that the node knows. It may not be recorded, so it only tells whom
    /// to ask.
    pub config: Option<Arc<ShardConfig>>,
    pub newest_value: Option<RegisterValue>,
    /// Whether the node is one of the group's replicas.
    pub holds_data: bool,
    /// Whether the core has an open replica. This turns false before the replica has closed.
    pub is_open: bool,
    pub is_removed: bool,
    /// Whether writes, and the first read after a start, have to wait for a migration.
    pub awaits_migration: bool,
    pub failed_command: Option<FailedCommand>,
}

impl RoutingState {
    #[must_use]
    pub fn primary(&self) -> Option<RpcTarget> {
        let config = self.config.as_ref()?;
        let primary = config.replica(config.primary)?;
        Some(target(primary.addresses.clone(), self.group?, primary.instance))
    }
}

impl NodeCore {
    /// Returns the routing state as of the last step.
    #[must_use]
    pub fn routing_state(&self) -> RoutingState {
        RoutingState {
            group: self.group(),
            config: self.known_config(),
            newest_value: self.newest_value().cloned(),
            holds_data: self.holds_data(),
            is_open: self.open_replica.is_some(),
            is_removed: matches!(self.phase, Phase::Removed),
            awaits_migration: self.awaits_migration(),
            failed_command: self.failed_command().cloned(),
        }
    }

    pub(super) fn update_status(&mut self) {
        let status = self.current_status();

        if status.primary != self.status.primary {
            self.tasks.sleep_until(Task::ClientAddress, self.now);
        }
        if status.role != self.status.role
            || status.epoch != self.status.epoch
            || status.readiness != self.status.readiness
        {
            self.expect_changes();
        }
        self.status = status;
    }

    fn current_status(&self) -> NodeStatus {
        let config = self.shown_config();
        let config = config.as_deref();
        let primary = config.and_then(|config| config.replica(config.primary)?.addresses.first());
        let role = self.role(config);
        let waiting = self.with_failed_fetch(self.shown_waiting()).map(|Waiting { on, reason }| {
            Waiting { on, reason: self.with_handshake_errors(reason) }
        });

        let replica = self.replica();
        let time_ahead =
            replica.map(|replica| replica.time_ahead).filter(|lead| *lead > CLOCK_TOLERANCE);
        let as_primary = replica.filter(|replica| replica.role == Role::Primary);
        let mut status = NodeStatus {
            readiness: Readiness::default(),
            role,
            group: self.vote.as_ref().map(Acceptor::cluster),
            waiting,
            handshake_errors: self.shown_handshake_errors(),
            address_conflict: self.address_conflict().cloned(),
            primary: primary.cloned(),
            primary_client_address: self.primary_client_address(primary, role),
            epoch: config.map_or(0, |config| config.epoch.number),
            commit: replica.map_or(Lsn::ZERO, |replica| replica.commit),
            applied: replica.map_or(Lsn::ZERO, |replica| replica.applied),
            in_sync: as_primary.map(|primary| primary.mirrors_in_sync + 1),
            can_lose: self.can_lose(),
            // The lead shrinks all the time, and each change of the status wakes its watchers.
            time_ahead: time_ahead.map(|lead| Duration::from_secs(lead.as_secs())),
            min_in_sync: config.map_or(0, ShardConfig::required_copies),
            command_version: self.lowest_command_version(),
            paused: self.paused_job.as_ref().or_else(|| replica?.paused.as_ref()).cloned(),
            not_compared: self.not_compared(),
            // A command that is held back is what the node waits for, and no fault of its store.
            store_fault: replica
                .and_then(|replica| replica.store_fault.clone())
                .filter(|fault| !matches!(fault.error, StoreError::Held { .. })),
            state_mismatch: match &self.phase {
                Phase::Rebuilding(rebuild) => rebuild.state_mismatch(),
                _ => self.state_mismatch(),
            },
            stale: self.open_replica.as_ref().and_then(|open| open.health.staleness()),
            failed: match &self.phase {
                Phase::Failed(failure) => Some(failure.clone()),
                _ => self.status.failed.clone(),
            },
            program: self.options.program.clone(),
            schema_version: self.schema_version(),
            pending_migration: self.pending_migration(),
            migration_failure: self.shown_migration_failure(),
            copy: self.fetch_progress.or_else(|| replica?.copy),
            archive_fault: replica
                .filter(|_| self.holds_data())
                .and_then(|replica| replica.archive_fault.clone()),
            certificate_fault: replica.and_then(|replica| replica.certificate_fault.clone()),
            retention: replica.filter(|_| self.holds_data()).and_then(|replica| replica.retention),
        };

        status.readiness = self.readiness(&status);
        status
    }

    fn shown_config(&self) -> Option<Arc<ShardConfig>> {
        // A node that starts shows no configuration from its vote, because that may be very old.
        let is_starting = matches!(self.phase, Phase::Bootstrap(_) | Phase::Opening(_));
        if is_starting && self.status.primary.is_none() {
            return None;
        }
        self.known_config()
    }

    fn primary_client_address(&self, primary: Option<&String>, role: NodeRole) -> Option<String> {
        if primary == Some(&self.options.address) {
            // A recorded primary that does not serve must not redirect its clients to itself.
            if role == NodeRole::Primary { self.options.client_address.clone() } else { None }
        } else if primary == self.status.primary.as_ref() {
            self.status.primary_client_address.clone()
        } else {
            // A new primary has yet to be asked for its client address.
            None
        }
    }

    /// Asks a new primary at which address it serves clients.
    pub(super) fn learn_client_address(&mut self, answers: Option<Answers>) {
        if self.phase.is_stopped() {
            return;
        }

        let Some(primary) = self.status.primary.clone() else { return };
        let Some(answers) = answers else {
            return self.describe_all(Task::ClientAddress, [primary]);
        };

        match answers.into_description().filter(|node| node.group() == self.group()) {
            Some(node) => self.status.primary_client_address = node.client_address,
            None => self.sleep(Task::ClientAddress, PollPause::LONGEST),
        }
    }

    pub(super) fn group(&self) -> Option<ClusterId> {
        self.vote.as_ref().map(Acceptor::cluster).or(self.options.replica_group)
    }

    /// Returns the newest value that this node knows. Nobody updates the vote of a learner, but it
    /// reads what the voters have recorded.
    pub(super) fn newest_value(&self) -> Option<&RegisterValue> {
        let accepted = self.vote.as_ref().map(Acceptor::accepted);
        self.recorded.iter().chain(accepted).max_by_key(|value| value.order())
    }

    /// Returns the configuration of the replica, or that of a later epoch. A replica whose disk
    /// hangs accepts none, and a node that reaches no majority cannot tell what is recorded. Both
    /// still have to find the primary.
    pub(super) fn known_config(&self) -> Option<Arc<ShardConfig>> {
        // Between generations, the old primary must no longer get this node's writes and reads.
        if !self.generation_state.is_active() {
            return None;
        }

        let newest = &self.newest_value()?.config;
        let Some(replica) = self.replica() else { return Some(Arc::new(newest.clone())) };

        match &replica.config {
            Some(own) if own.epoch.number >= newest.epoch.number => Some(Arc::clone(own)),
            Some(_) => Some(Arc::new(newest.clone())),
            None => {
                let is_followed = replica.role == Role::Mirror && replica.epoch == newest.epoch;
                is_followed.then(|| Arc::new(newest.clone()))
            }
        }
    }

    /// Returns whether this node holds the data, as far as it knows.
    pub(super) fn holds_data(&self) -> bool {
        let Some(open) = &self.open_replica else { return false };
        let Some(replica) = &self.seen else { return false };

        let config = replica.config.as_ref();
        let has_place =
            config.is_some_and(|config| config.replica(self.options.instance).is_some());

        // A replica that was just accepted may serve or follow before the voters tell this node.
        replica.is_serving
            || replica.primary_heard_ago.is_some()
            || (has_place && open.membership != Some(Membership::Missing))
    }

    fn role(&self, config: Option<&ShardConfig>) -> NodeRole {
        let Some(replica) = self.replica() else { return NodeRole::Starting };
        let Some(config) = config else { return NodeRole::Starting };

        match (replica.role, config.kind(self.options.instance)) {
            (Role::Primary, _) if replica.is_serving => NodeRole::Primary,
            (Role::Mirror, Some(kind)) if kind.is_learner() => NodeRole::Learner,
            (Role::Mirror, Some(_)) => NodeRole::Mirror,
            (Role::Waiting | Role::Mirror, None) if self.only_votes() => NodeRole::Witness,
            _ => NodeRole::Starting,
        }
    }

    /// Returns whether the group has the vote of this node, but no replica on it. The replica's
    /// configuration cannot tell, because it may be from before the node was added.
    fn only_votes(&self) -> bool {
        let Phase::Member = &self.phase else { return false };
        let Some(vote) = &self.vote else { return false };
        let Some(value) = self.newest_value() else { return false };

        value.voters.addresses(vote.id()).is_some()
            && value.config.replica(self.options.instance).is_none()
    }

    /// Returns the most important of the things that the node waits for.
    fn shown_waiting(&self) -> Option<Waiting> {
        if let Some(waiting) = self.waiting_at_command() {
            return Some(waiting);
        }

        if let Some(reason) = self.open_replica.as_ref().and_then(|open| open.rollback.clone()) {
            return Some(Waiting { on: WaitingFor::Commits, reason });
        }

        if let Some(waiting) = &self.waiting {
            return Some(waiting.clone());
        }

        if self.is_in_recorded_set()
            && self.replica().is_some_and(|replica| replica.position.is_lost)
        {
            let reason = "this node may lack commits that it once held, and counts in no election \
                          until it has caught up";
            return Some(Waiting { on: WaitingFor::Commits, reason: reason.to_owned() });
        }

        self.waiting_for_migration()
            .or_else(|| self.lasting_serving_blocker())
            .or_else(|| self.lasting_corruption())
            .or_else(|| self.refused_promotion())
    }
}
