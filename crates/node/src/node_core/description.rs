//! The description that a node returns when another node or an administrator asks for it.
//!
//! A *survey* is the set of descriptions from one round of such requests. Bootstrap, joining,
//! member changes and forced recovery all decide from surveys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrigger_net::internals::rpc::RpcTarget;
use outrigger_net::{MinInSync, ReplicaInfo, ReplicaKind, Role};
use outrigger_replica::internals::generation::{GenerationState, ReplicaReport, Unavailable};
use outrigger_replica::internals::voters::{MemberKind, RegisterValue, VoterId};
use outrigger_wal::{ClusterId, DurableMark, InstanceId, Lsn, ShardId};
use serde::{Deserialize, Serialize};

use super::NodeCore;
use super::conditions::StateMismatch;
use super::copies::Activity;
use super::requests::Pending;
use super::schema::{Conversion, Turn};
use crate::state_machine::{CommandEncoding, CommandId, CommandLayout, LayoutMismatch};

/// The only shard of a group.
pub(crate) const SHARD: ShardId = ShardId(0);

/// A larger set commits without its slowest members, so no write can wait until all have applied
/// it.
pub(super) const APPLIED_NEEDS_PAIR: &str = "the `sync_level` applied allows at most two replicas; \
                                             use durable, and read linearizably on the mirrors";

/// The identity and the state of a node, as it reports them to others.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Description {
    pub(super) address: String,
    /// The address from which it has moved, as an administrator has declared.
    pub(super) previous_address: Option<String>,
    pub(super) instance: u128,
    /// Tells apart processes that run with copies of one directory.
    pub(super) process: u128,
    /// `None` if the node is empty.
    pub(super) group: Option<u128>,
    pub(super) terms: BootstrapTerms,
    pub(super) command_version: u32,
    /// Whether somebody is asking this node to bootstrap a group.
    pub(super) wants_bootstrap: bool,
    /// Whether it reads the first state of a new group from an archive.
    pub(super) is_restoring: bool,
    /// Whether it is the primary. It may still wait for the replicas that its first commit needs.
    pub(super) is_primary: bool,
    /// The addresses of the new nodes that it is adding to its group.
    pub(super) invited: Vec<String>,
    /// `None` if the node has no vote yet.
    pub(super) vote: Option<VoteState>,
    /// The addresses of the primary; empty if the node knows none.
    pub(super) primary: Vec<String>,
    /// The address at which the node serves clients.
    pub(super) client_address: Option<String>,
    /// The LSN up to which it has applied commands.
    pub(super) applied: Lsn,
    /// Whether its state is stale or outvoted, its log paused, or its store faulty or held up.
    pub(super) is_troubled: bool,
    /// Whether its state differed from a primary's, when no majority could say which was right.
    pub(super) differs_from_primary: bool,
    pub(super) state_hash: Option<StateHash>,
    /// `None` if its replica is closed, or if it runs 0.2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) activity: Option<Activity>,
    pub(super) is_replica_open: bool,
    /// Whether its replica is open, and holds all that it has acknowledged.
    pub(super) is_intact: bool,
    /// Whether its `sync_level` is applied.
    pub(super) waits_for_apply: bool,
    pub(super) generation_state: GenerationState,
    /// Its replica, or why that cannot be used; `None` if it is empty, or is still finding out.
    pub(super) replica: Option<Result<ReplicaReport, Unavailable>>,
    /// Whether its log has any record, as far as it can tell.
    pub(super) holds_log: bool,
    /// As what it adds itself to a group; `None` if it has not opted in to joins.
    pub(super) join: Option<MemberKind>,
    /// Whether it has opted in to joins, and could do the work of a voter.
    pub(super) may_vote: bool,
    /// The count of removals in the latest value that it has recorded; `None` unless it holds its
    /// epoch at the voters.
    pub(super) removals: Option<u64>,
    /// The order of the fields and variants in its program's commands and replies.
    pub(super) layout: Option<Arc<CommandLayout>>,
    /// The number of migrations that its program has.
    #[serde(default)]
    pub(super) migrations: u32,
    /// Why one of them has failed on it.
    pub(super) migration_failure: Option<String>,
    pub(super) conversion: Option<Conversion>,
    pub(super) turn: Option<Turn>,
    /// The command that it has promised not to apply.
    pub(super) promise: Option<CommandId>,
    #[serde(default)]
    pub(super) skipped: BTreeSet<CommandId>,
}

/// The hash of a replica's state at the latest comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateHash {
    pub at: Lsn,
    pub hash: u64,
    /// Identifies the program that computed it. Hashes of different builds prove nothing.
    pub build: u64,
}

/// The nodes that have described themselves, by the address at which they were asked.
pub(super) type Survey = BTreeMap<String, Description>;

/// The settings in which all nodes of a new group have to agree.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BootstrapTerms {
    pub peers: Vec<String>,
    pub replicas: usize,
    pub min_in_sync: Option<u8>,
    /// A hash of the state to restore or import, because its URL may hold a secret. A member
    /// reports the one with which its group has begun, and a node that joins may ask for no other.
    pub restore: Option<u64>,
    /// A node that joins later has to agree in this one, too.
    pub segment_bytes: u64,
    /// And in this one.
    pub encoding: CommandEncoding,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct VoteState {
    pub(super) id: u64,
    /// Whether a primary has ever started.
    pub(super) has_started: bool,
    /// The value that the vote has accepted last.
    pub(super) accepted: RegisterValue,
    pub(super) removals_seen: Option<u64>,
}

impl BootstrapTerms {
    /// Returns what the administrator wants a pair to do when its mirror fails.
    #[must_use]
    pub fn pair_setting(&self) -> Option<MinInSync> {
        self.min_in_sync.map(|count| if count == 1 { MinInSync::One } else { MinInSync::Two })
    }
}

impl Description {
    /// Checks that the programs of two nodes give the same meaning to each other's commands.
    pub(super) fn check_layout(&self, other: &Self) -> Result<(), LayoutMismatch> {
        self.layout.as_ref().zip(other.layout.as_ref()).map_or(Ok(()), |(own, its)| own.check(its))
    }

    pub(super) fn has_started(&self) -> bool {
        self.vote.as_ref().is_some_and(|vote| vote.has_started)
    }

    pub(super) fn group(&self) -> Option<ClusterId> {
        self.group.map(ClusterId)
    }

    /// Returns whether the node belongs to any generation of this group.
    pub(super) fn is_of_cluster(&self, group: ClusterId) -> bool {
        self.group().is_some_and(|own| own.is_same_cluster(group))
    }

    pub(super) fn voter(&self) -> Option<VoterId> {
        self.vote.as_ref().map(|vote| VoterId(vote.id))
    }

    /// Returns the value that the node's vote has accepted last.
    pub(super) fn accepted(&self) -> Option<RegisterValue> {
        Some(self.vote.as_ref()?.accepted.clone())
    }

    /// Returns the addresses of the primary and the members that the node knows.
    pub(super) fn known_addresses(&self) -> Vec<String> {
        let value = self.accepted();
        value.iter().flat_map(RegisterValue::members).chain(self.primary.clone()).collect()
    }

    /// Returns the configuration entry for a replica on this node, outside the recorded set.
    pub(super) fn new_replica(&self, kind: ReplicaKind) -> ReplicaInfo {
        ReplicaInfo {
            instance: InstanceId(self.instance),
            addresses: vec![self.address.clone()],
            is_member: false,
            excluded: false,
            kind,
            durable: DurableMark::NONE,
            command_version: self.command_version,
        }
    }

    /// Returns the target for requests to this node, which was reached at `address`; `None` if the
    /// node is empty, and so has no group.
    pub(super) fn target(&self, address: &str) -> Option<RpcTarget> {
        Some(target(vec![address.to_owned()], self.group()?, InstanceId(self.instance)))
    }
}

impl NodeCore {
    pub(super) fn describe(&self) -> Description {
        let options = &self.options;
        let replica = self.replica();
        let config = self.known_config();
        let primary = config.as_ref().and_then(|config| config.replica(config.primary));

        let is_asked_to_bootstrap =
            self.requests.values().any(|request| matches!(request, Pending::Init { .. }));
        let invited = self.requests.values().filter_map(|request| match request {
            Pending::Change(change) => change.invited().cloned(),
            _ => None,
        });

        let report = self.replica_report();
        let holds_log = self.holds_log(report.iter().flatten().next());
        let recorded_voters =
            self.open_replica.as_ref().and_then(|open| open.quorum.recorded_voters());

        Description {
            address: options.address.clone(),
            previous_address: options.previous_address.clone(),
            instance: options.instance.0,
            process: options.random_values.process,
            group: self.group().map(|group| group.0),
            terms: options.terms.clone(),
            command_version: options.program.command_version,
            wants_bootstrap: options.init || is_asked_to_bootstrap,
            is_restoring: self.is_restoring(),
            is_primary: self.is_primary(),
            invited: invited.collect(),
            vote: self.vote.as_ref().map(|vote| VoteState {
                id: vote.id().0,
                has_started: vote.promised().number > 0,
                accepted: vote.accepted().clone(),
                removals_seen: vote.removals_seen(),
            }),
            primary: primary.map(|primary| primary.addresses.clone()).unwrap_or_default(),
            client_address: options.client_address.clone(),
            applied: replica.map_or(Lsn::ZERO, |replica| replica.applied),
            is_troubled: self.is_troubled(),
            differs_from_primary: matches!(
                self.status.state_mismatch,
                Some(StateMismatch::FromPrimary { .. })
            ),
            state_hash: replica.and_then(|replica| replica.state_hash),
            activity: replica.map(|replica| replica.activity),
            is_replica_open: replica.is_some(),
            is_intact: replica.is_some_and(|replica| !replica.position.is_lost),
            waits_for_apply: options.waits_for_apply,
            generation_state: self.generation_state.clone(),
            replica: report,
            holds_log,
            join: options.join.map(|join| join.kind),
            may_vote: self.may_vote(),
            removals: recorded_voters.map(|voters| voters.removals().count()),
            layout: options.layout.clone(),
            migrations: options.program.migrations,
            migration_failure: self.migration_failure.clone(),
            conversion: self.conversion(),
            turn: self.turn(),
            promise: self.skips.saved.promise(),
            skipped: self.skips.saved.skipped.clone(),
        }
    }

    /// Returns whether the log has any record.
    fn holds_log(&self, report: Option<&ReplicaReport>) -> bool {
        if let Some(replica) = self.replica() {
            return replica.position.end > Lsn::ZERO;
        }
        if let Some(log) = report.and_then(|report| report.log.as_ref()) {
            return log.history.end > Lsn::ZERO;
        }

        // The log has not been read, so it is assumed to have records if the group lists it.
        self.newest_value().is_some_and(|value| value.config.kind(self.options.instance).is_some())
    }

    /// Returns whether this node would be a poor successor in a switchover.
    pub(super) fn is_troubled(&self) -> bool {
        let status = &self.status;
        let is_outvoted = matches!(status.state_mismatch, Some(StateMismatch::FromMajority { .. }));
        if status.stale.is_some() || is_outvoted || status.paused.is_some() {
            return true;
        }

        let Some(replica) = self.replica() else { return false };
        let has_fault = replica.store_fault.as_ref().is_some_and(|fault| !fault.call.is_optional());
        has_fault || replica.serving_blocker.is_some() || self.turn().is_some()
    }

    /// Returns the node of a survey that is the primary of this node's group.
    pub(super) fn primary_in(&self, others: &Survey) -> Option<RpcTarget> {
        let mut members = others.iter().filter(|(_, node)| node.group() == self.group());
        let (address, primary) = members.find(|(_, node)| node.is_primary)?;
        primary.target(address)
    }
}

/// Returns the description of an instance, at whichever address it has answered.
pub(super) fn find_instance(nodes: &Survey, instance: InstanceId) -> Option<&Description> {
    nodes.values().find(|node| node.instance == instance.0)
}

/// Returns the target for requests that only this node of this group may answer.
pub(crate) const fn target(
    addresses: Vec<String>,
    group: ClusterId,
    instance: InstanceId,
) -> RpcTarget {
    RpcTarget { addresses, cluster: group, shard: SHARD, instance, role: Role::Operator }
}

/// Returns the target for requests that any node at this address may answer.
pub(crate) fn anybody_at(address: &str) -> RpcTarget {
    target(vec![address.to_owned()], ClusterId::default(), InstanceId::default())
}
