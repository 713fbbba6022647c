//! Administration of a group by a process that is not one of its nodes.
//!
//! Every node reports its own state. Asking for a report changes nothing, and every change is safe
//! to retry. A change is addressed to the group and instance in a report, so it cannot reach a
//! different node that has since taken over the address.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::Tls;
use outrigger_net::internals::rpc::{RpcConnection, RpcError, RpcTarget};
use outrigger_wal::{ClusterId, InstanceId, Lsn};
use tokio::time::{Instant, sleep};

use super::members::{force_outcome, force_request};
pub use super::report::NodeReport;
use super::report::{Reports, reports};
use crate::error::{Error, ErrorKind};
use crate::group::rpc::protocol::{
    NodeRequest, NodeResponse, ask_within, check_permitted, outcome,
};
use crate::group::{MemberKind, NodeRole};
use crate::node_core::{MemberChange, NewGeneration, Readiness, target};
use crate::state_machine::FailedCommand;

const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

impl NodeReport {
    /// Returns the id of the node's group, or `None` if the node is empty.
    #[must_use]
    pub fn group(&self) -> Option<ClusterId> {
        self.group.map(ClusterId)
    }

    /// Returns whether both nodes belong to the same group, even if their generations differ.
    #[must_use]
    pub fn is_same_group(&self, other: &Self) -> bool {
        self.group().zip(other.group()).is_some_and(|(own, its)| own.is_same_cluster(its))
    }

    fn target(&self) -> RpcTarget {
        let addresses = vec![self.address.clone()];
        target(addresses, self.group().unwrap_or_default(), InstanceId(self.instance))
    }
}

/// The reports of all nodes of a group.
#[derive(Clone, Debug)]
pub struct GroupState {
    /// The report of each node by address, or the reason why there is none. This includes a node of
    /// another group if the caller listed it, or if it answers at the address of a member.
    pub nodes: BTreeMap<String, Result<NodeReport, RpcError>>,
    /// The report with the newest epoch. It comes from the primary, if the primary answers.
    pub newest: NodeReport,
    tls: Option<Tls>,
}

impl GroupState {
    /// Collects reports from `peers`, and then from the other members of their group. If the peers
    /// belong to several groups, the group with the most peers is chosen.
    ///
    /// # Errors
    /// None of these nodes answers.
    pub async fn read(peers: &[String], tls: Option<&Tls>) -> Result<Self, Error> {
        let mut nodes = reports(tls, peers.to_vec()).await;
        let Some(known) = representative(&nodes) else {
            let causes = nodes.into_values().filter_map(Result::err).map(|error| error.to_string());
            return Err(Error::peer(
                peers.join(","),
                "no node answers",
                causes.collect::<Vec<_>>().join("; "),
                "use the nodes' own addresses, and their secret or a certificate if they use TLS",
            ));
        };

        let newest = discover_members(tls, &mut nodes, known).await;
        let nodes = by_member_address(nodes, &newest);
        Ok(Self { nodes, newest, tls: tls.cloned() })
    }

    /// Returns the reports of the nodes that belong to the group.
    pub fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.values().flatten().filter(|node| node.group == self.newest.group)
    }

    /// Returns the address of the primary, if it answers.
    #[must_use]
    pub fn primary(&self) -> Option<&str> {
        (self.newest.role == NodeRole::Primary).then_some(&self.newest.address)
    }

    /// Adds the new node at `address`, as [`Node::add_node`](crate::Node::add_node) does.
    ///
    /// # Errors
    /// No primary answers, the primary refuses the change, or `limit` expires.
    pub async fn add_node(
        &self,
        address: String,
        kind: MemberKind,
        limit: Duration,
    ) -> Result<(), Error> {
        self.change(MemberChange::Add { address, kind }, limit).await
    }

    /// Removes the node at `address`, as [`Node::remove_node`](crate::Node::remove_node) does.
    ///
    /// # Errors
    /// As [`GroupState::add_node`], or the group has no member at this address.
    pub async fn remove_node(&self, address: String, limit: Duration) -> Result<(), Error> {
        // The primary switches over first, and its successor then records the removal.
        if self.primary() == Some(&address)
            && let Some(mirror) = self.mirror_in_sync()
        {
            self.switch_over(mirror, limit).await?;
            let state = Self::read(&self.newest.members, self.tls.as_ref()).await?;
            return state.change(MemberChange::Remove { address }, limit).await;
        }

        self.change(MemberChange::Remove { address }, limit).await
    }

    /// Returns the address of the in-sync mirror that has applied most, if one answers.
    #[must_use]
    pub fn mirror_in_sync(&self) -> Option<&str> {
        let mirrors = self.reports().filter(|node| {
            node.role == NodeRole::Mirror && self.newest.is_in_sync(&node.address) == Some(true)
        });
        mirrors.min_by_key(|node| std::cmp::Reverse(node.applied)).map(|node| node.address.as_str())
    }

    /// Forces a recovery without the nodes in `lost`, as
    /// [`Node::force_primary`](crate::Node::force_primary) does. This call waits for at most
    /// `limit`; the recovery itself continues after that.
    ///
    /// # Errors
    /// As that method, or no survivor answers.
    pub async fn force_primary(
        &self,
        lost: &[String],
        limit: Duration,
    ) -> Result<NewGeneration, Error> {
        self.check_unambiguous()?;

        let survivor =
            self.reports().find(|node| node.group.is_some() && !lost.contains(&node.address));
        let mut node = survivor.ok_or_else(|| Error::refused("no survivor answers"))?.target();
        // The survivor changes its generation during the request, and a retry must reach it.
        node.cluster = node.cluster.any_generation();

        let request = NodeRequest::ForcePrimary(force_request(lost)?);
        let asked = self.ask_until_answered(&node, &request, limit);
        let Ok(answer) = tokio::time::timeout(limit, asked).await else {
            let text = format!("the forced recovery has not finished within {limit:?}");
            return Err(Error::new(ErrorKind::Timeout, text).with_advice(
                "it continues once every survivor has closed its replica; check the status of \
                 each node, restart any whose `apply` hangs, and try again",
            ));
        };
        check_permitted(&answer)?;
        force_outcome(answer.unwrap_or_else(|error| NodeResponse::InDoubt(error.to_string())))
    }

    /// Bootstraps a group, as [`Node::init`](crate::Node::init) does. `limit` is how long the
    /// contacted node may be unreachable. The nodes apply their own timeout to the bootstrap.
    ///
    /// # Errors
    /// A peer does not answer, is not empty, or has other settings.
    pub async fn init(&self, limit: Duration) -> Result<(), Error> {
        let empty = self.nodes.values().flatten().find(|node| node.group.is_none());

        // An empty node beside an established group may have lost its disk. If its own peers omit
        // the rest of that group, it would bootstrap a second one.
        if let Some(empty) = empty
            && let Some(group) = self.newest.group()
            && self.newest.epoch > 0
        {
            return Err(Error::refused(format!(
                "{} is empty, but {} belongs to group {group}, so no group was bootstrapped",
                empty.address, self.newest.address
            )));
        }

        let node = empty.unwrap_or(&self.newest).target();
        outcome(&node, self.ask_until_answered(&node, &NodeRequest::Init, limit).await)
    }

    /// Retries a request until the node answers, or has been unreachable for `limit`. Retries are
    /// normal here, because a node drops its connections whenever its replica opens or closes.
    async fn ask_until_answered(
        &self,
        node: &RpcTarget,
        request: &NodeRequest,
        limit: Duration,
    ) -> Result<NodeResponse, RpcError> {
        let mut deadline = None;
        loop {
            let answer = match RpcConnection::connect(node, self.tls.as_ref()).await {
                Ok(connection) => {
                    deadline = None;
                    connection.call(request).await
                }
                Err(error) => Err(error),
            };

            let now = Instant::now();
            let is_answered = answer.is_ok() || check_permitted(&answer).is_err();
            if is_answered || now >= *deadline.get_or_insert(now + limit) {
                return answer;
            }
            sleep(RECONNECT_PAUSE).await;
        }
    }

    /// Makes the mirror at `address` the primary. Writes wait meanwhile, and none fails.
    ///
    /// # Errors
    /// The node is not an in-sync mirror of this group, does not answer, or does not catch up.
    pub async fn switch_over(&self, address: &str, limit: Duration) -> Result<(), Error> {
        execute(self.tls.as_ref(), &self.node_at(address)?, &NodeRequest::TakeOver, limit).await
    }

    /// Creates a restore point, as `Node::create_restore_point` does.
    ///
    /// # Errors
    /// As that method.
    pub async fn create_restore_point(&self, name: String, limit: Duration) -> Result<(), Error> {
        self.change_archive(&NodeRequest::CreateRestorePoint { name }, limit).await
    }

    /// Has the primary create the group's archive, as `Node::begin_archive` does.
    ///
    /// # Errors
    /// As that method.
    pub async fn begin_archive(&self, limit: Duration) -> Result<(), Error> {
        self.change_archive(&NodeRequest::BeginArchive, limit).await
    }

    async fn change_archive(&self, request: &NodeRequest, limit: Duration) -> Result<(), Error> {
        let primary = self.primary_target()?;
        match ask_within(self.tls.as_ref(), &primary, request, limit).await {
            // This reason has its own advice.
            Ok(NodeResponse::Refused(reason)) => Err(Error::refused(reason)),
            other => outcome(&primary, other),
        }
    }

    /// Compares the states of the replicas, and returns the reports once they show the result.
    ///
    /// # Errors
    /// The group has no primary or no fingerprints, or a replica is not done within `limit`.
    pub async fn compare(&self, limit: Duration) -> Result<(Lsn, Self), Error> {
        let primary = self.primary_target()?;
        let at = match ask_within(self.tls.as_ref(), &primary, &NodeRequest::Compare, limit).await {
            Ok(NodeResponse::Compared(at)) => at,
            other => return outcome(&primary, other).map(|()| (Lsn::ZERO, self.clone())),
        };

        let has_result = |node: &NodeReport| {
            if node.compared_at < Some(at.0) {
                return !node.readiness.is_ready();
            }

            // A primary may have switched over and back to be compared, which is no fault to report.
            !matches!(node.readiness, Readiness::NoPrimary | Readiness::CatchingUp)
        };
        let is_done =
            |state: &Self| state.replica_reports().filter_map(|(_, node)| node).all(has_result);
        Ok((at, self.wait_until("the comparison", limit, is_done).await?))
    }

    /// Returns each replica that is not known to have had the primary's state in the comparison at
    /// `at` or a later one, with the reason.
    pub fn unconfirmed_replicas(&self, at: Lsn) -> impl Iterator<Item = (&String, &'static str)> {
        self.replica_reports().filter_map(move |(address, node)| {
            let node = node.filter(|node| node.compared_at >= Some(at.0));
            let reason = match node.map(|node| node.matches_primary) {
                Some(Some(true)) => return None,
                Some(Some(false)) => "has another state than the primary",
                Some(None) => {
                    "was not compared, because it runs another build than the primary, or could \
                     not hash its state"
                }
                None => "was not compared, because it has missed the comparison",
            };
            Some((address, reason))
        })
    }

    /// Returns the command at which every replica waits.
    ///
    /// # Errors
    /// No command has failed, a replica has applied it, or a replica does not wait at it.
    pub fn skippable_command(&self) -> Result<&FailedCommand, Error> {
        self.check_unambiguous()?;
        let commands = self.reports().filter_map(|node| node.failed_command.as_ref());
        let command = commands.min_by_key(|command| command.lsn).ok_or_else(|| {
            Error::refused("no node that answers is at a command that has failed")
                .with_advice("start the nodes that have exited, which then wait at such a command")
        })?;

        let lsn = command.lsn;
        if let Some(node) = self.node_beyond(command) {
            let reason = format!("{} has applied the command at LSN {lsn}", node.address);
            return Err(Error::refused(reason)
                .with_advice("run the program of that node on those where the command fails"));
        }

        for (address, node) in self.replica_reports() {
            let state = match node {
                None => "does not answer; start it",
                Some(node) if node.readiness == Readiness::Stopped => "has stopped; start it again",
                Some(node) if node.failed_command.as_ref().is_none_or(|it| it.id != command.id) => {
                    "has not tried it yet; wait for that"
                }
                Some(_) => continue,
            };
            return Err(Error::refused(format!(
                "every replica must be waiting at the command at LSN {lsn}, but {address} {state}"
            )));
        }
        Ok(command)
    }

    /// Returns the replicas that may have applied a failing command before a restart, and so may have
    /// acknowledged its write.
    #[must_use]
    pub fn may_have_applied(&self, command: &FailedCommand) -> Vec<&str> {
        let unproven = self.replica_reports().filter(|(_, node)| {
            let failed = node.and_then(|node| node.failed_command.as_ref());
            !failed.is_some_and(|failed| failed.id == command.id && failed.has_always_failed)
        });
        unproven.map(|(address, _)| address.as_str()).collect()
    }

    /// Returns a replica that has got past a command.
    #[must_use]
    pub fn node_beyond(&self, command: &FailedCommand) -> Option<&NodeReport> {
        self.reports().find(|node| node.applied >= command.id.end.0)
    }

    /// Makes the group skip the command from [`Self::skippable_command`].
    ///
    /// # Errors
    /// There is no such command, or a replica refuses or does not answer. In the latter case, the
    /// others keep waiting for it.
    pub async fn skip(&self, limit: Duration) -> Result<(), Error> {
        let command = self.skippable_command()?;
        let request = NodeRequest::Skip(Box::new(command.clone()));

        // ORDER: the witnesses come first, because the promise of the last replica decides.
        let witnesses = self.reports().filter(|node| node.role == NodeRole::Witness);
        for node in witnesses.chain(self.replica_reports().filter_map(|(_, node)| node)) {
            let node = node.target();
            outcome(&node, self.ask_until_answered(&node, &request, limit).await)?;
        }

        let is_done = |state: &Self| {
            let mut commands = state.reports().filter_map(|node| node.failed_command.as_ref());
            commands.all(|other| other.id != command.id)
        };
        self.wait_until("the skip", limit, is_done).await.map(drop)
    }

    /// Returns the address of each replica, with its report if it answers.
    fn replica_reports(&self) -> impl Iterator<Item = (&String, Option<&NodeReport>)> {
        let addresses = self.newest.replicas.keys();
        addresses.map(|address| (address, self.reports().find(|node| node.address == *address)))
    }

    async fn wait_until(
        &self,
        what: &str,
        limit: Duration,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<Self, Error> {
        let deadline = Instant::now() + limit;
        loop {
            let state = Self::read(&self.newest.members, self.tls.as_ref()).await?;
            if is_done(&state) {
                return Ok(state);
            }
            if Instant::now() >= deadline {
                let message = format!("{what} has not finished within {limit:?}");
                let error = Error::new(ErrorKind::Timeout, message);
                return Err(
                    error.with_advice("it goes on, and the state of the group shows the result")
                );
            }
            sleep(RECONNECT_PAUSE).await;
        }
    }

    fn primary_target(&self) -> Result<RpcTarget, Error> {
        self.check_unambiguous()?;
        if !self.newest.is_primary {
            return Err(Error::refused("the group has no primary"));
        }
        Ok(self.newest.target())
    }

    fn node_at(&self, address: &str) -> Result<RpcTarget, Error> {
        self.check_unambiguous()?;
        let node = self.reports().find(|node| node.address == address).map(NodeReport::target);
        node.ok_or_else(|| Error::refused(format!("no node of this group answers at {address}")))
    }

    async fn change(&self, change: MemberChange, limit: Duration) -> Result<(), Error> {
        execute(self.tls.as_ref(), &self.primary_target()?, &NodeRequest::Change(change), limit)
            .await
    }

    /// Refuses a change if a node of another group answers at an address that is not a member's.
    /// Only the caller can have listed that address, so the change may be meant for that group.
    fn check_unambiguous(&self) -> Result<(), Error> {
        let own = self.newest.group().unwrap_or_default();

        for (address, report) in &self.nodes {
            if !self.newest.members.contains(address)
                && let Ok(node) = report
                && let Some(group) = node.group()
                && !group.is_same_cluster(own)
            {
                return Err(Error::refused(format!(
                    "{address} belongs to group {group}, and {} to another one; name the nodes of \
                     one group only",
                    self.newest.address
                )));
            }
        }
        Ok(())
    }
}

async fn execute(
    tls: Option<&Tls>,
    node: &RpcTarget,
    request: &NodeRequest,
    limit: Duration,
) -> Result<(), Error> {
    outcome(node, ask_within(tls, node, request, limit).await)
}

/// Adds the reports of the members that `known` lists, and returns the group's newest report.
async fn discover_members(
    tls: Option<&Tls>,
    nodes: &mut Reports,
    mut known: NodeReport,
) -> NodeReport {
    // An empty node lists only its peers, so it takes a second round to reach their members.
    let rounds = if known.group.is_some() { 1 } else { 2 };

    for _ in 0..rounds {
        let unasked = known.members.iter().filter(|address| !nodes.contains_key(*address));
        let answers = reports(tls, unasked.cloned().collect()).await;
        nodes.extend(answers);

        let of_group = nodes.values().flatten().filter(|node| node.is_same_group(&known));
        let newest = match known.group {
            Some(_) => of_group.max_by_key(|node| (node.group, node.recency())).cloned(),
            None => representative(nodes),
        };
        known = newest.unwrap_or(known);
    }
    known
}

/// Keys the reports by the addresses that the group uses, since the caller may have used aliases.
fn by_member_address(nodes: Reports, newest: &NodeReport) -> Reports {
    let mut keyed = Reports::new();
    for (asked, report) in nodes {
        match &report {
            Ok(node) if node.group == newest.group => {
                keyed.insert(node.address.clone(), report);
            }
            Ok(_) => {
                keyed.insert(asked, report);
            }
            // The same member may have answered under an alias, and that report takes precedence.
            Err(_) if newest.members.contains(&asked) => {
                keyed.entry(asked).or_insert(report);
            }
            // A silent address outside the group has no bearing on the group's health.
            Err(_) => {}
        }
    }
    keyed
}

/// Returns the newest report of the group to which most of these nodes belong, in its latest
/// generation.
fn representative(nodes: &Reports) -> Option<NodeReport> {
    let answers = nodes.values().flatten();
    let largest = answers.clone().max_by_key(|node| weight(node, nodes))?.group();

    // After a forced recovery, the nodes of the old generation may outnumber the survivors.
    let latest = answers
        .clone()
        .filter_map(NodeReport::group)
        .filter(|group| largest.is_some_and(|largest| largest.is_same_cluster(*group)))
        .max();
    answers.filter(|node| node.group() == latest).max_by_key(|node| node.recency()).cloned()
}

/// Ranks a node by how likely its group is the one that the caller means.
fn weight(node: &NodeReport, nodes: &Reports) -> (bool, usize, usize, bool) {
    let answering = nodes.values().flatten().filter(|other| other.group == node.group).count();
    let asked = node.members.iter().filter(|address| nodes.contains_key(*address)).count();
    (node.group.is_some(), answering, asked, node.role == NodeRole::Primary)
}
