//! Administration of a group by a process that is not one of its nodes.
//!
//! Every node reports its own state. A report never changes anything, and each change can be
//! repeated. A change goes to the node that gave a report, by its group and instance, so it cannot
//! reach another one that has the same address by then.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::Tls;
use outrigger_net::rpc::{RpcConnection, RpcError, RpcTarget};
use outrigger_wal::{ClusterId, InstanceId};
use tokio::time::{Instant, sleep};

use super::members::{force_outcome, force_request};
pub use super::report::NodeReport;
use super::report::{Reports, reports};
use crate::error::{Error, ErrorKind};
use crate::group::rpc::protocol::{NodeRequest, NodeResponse, ask_within, outcome};
use crate::group::{MemberKind, NodeRole};
use crate::node_core::{MemberChange, NewGeneration, target};

const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

impl NodeReport {
    /// Returns the id of its group; `None` if the node is empty.
    #[must_use]
    pub fn group(&self) -> Option<ClusterId> {
        self.group.map(ClusterId)
    }

    /// Returns whether both nodes belong to one group, in whichever generations.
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
    /// Each node by its address: its report, or why it gave none. A node of another group is here
    /// too, if it was asked or has the address of a member.
    pub nodes: BTreeMap<String, Result<NodeReport, String>>,
    /// The group's report of the newest epoch, of its primary if that answers.
    pub newest: NodeReport,
    tls: Option<Tls>,
}

impl GroupState {
    /// Asks these nodes, and then the other members of their group. If they belong to several
    /// groups, it is the one to which most of them belong.
    ///
    /// # Errors
    /// None of these nodes answers.
    pub async fn read(peers: &[String], tls: Option<&Tls>) -> Result<Self, Error> {
        let mut nodes = reports(tls, peers.to_vec()).await;
        let Some(mut known) = representative(&nodes) else {
            let causes = nodes.into_values().filter_map(Result::err);
            return Err(Error::peer(
                peers.join(","),
                "no node answers",
                causes.collect::<Vec<_>>().join("; "),
                "give the nodes' own addresses with --peers, and --tls if they use it",
            ));
        };
        // An empty node only names its peers, which may name further members.
        for _ in 0..if known.group.is_some() { 1 } else { 2 } {
            let others = known.members.iter().filter(|address| !nodes.contains_key(*address));
            nodes.extend(reports(tls, others.cloned().collect()).await);
            let of_group = nodes.values().flatten().filter(|node| node.is_same_group(&known));
            let newest = match known.group {
                Some(_) => of_group.max_by_key(|node| (node.group, node.recency())).cloned(),
                None => representative(&nodes),
            };
            known = newest.unwrap_or(known);
        }
        // A node may have been asked under another name than the one by which its group knows it.
        let rename = |(asked, report): (String, Result<NodeReport, String>)| match &report {
            Ok(node) if node.group == known.group => (node.address.clone(), report),
            _ => (asked, report),
        };
        let (answered, silent): (Vec<_>, Vec<_>) =
            nodes.into_iter().map(rename).partition(|(_, report)| report.is_ok());
        let silent = silent.into_iter().filter(|(address, _)| known.members.contains(address));
        Ok(Self { nodes: silent.chain(answered).collect(), newest: known, tls: tls.cloned() })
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
    /// No primary answers, it refuses, or the time is over.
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
        if let Some(mirror) = self.mirror_in_sync().filter(|_| self.primary() == Some(&address)) {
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
    /// [`Node::force_primary`](crate::Node::force_primary) does. `limit` is the time to wait for
    /// it, after which it goes on without this call.
    ///
    /// # Errors
    /// As that method, or no survivor answers.
    pub async fn force_primary(
        &self,
        lost: &[String],
        limit: Duration,
    ) -> Result<NewGeneration, Error> {
        self.check_unambiguous()?;
        let survivor = self.reports().find(|it| it.group.is_some() && !lost.contains(&it.address));
        let mut node = survivor.ok_or_else(|| Error::refused("no survivor answers"))?.target();
        node.cluster = node.cluster.any_generation();

        let request = NodeRequest::ForcePrimary(force_request(lost)?);
        let asked = self.ask_until_answered(&node, &request, limit);
        let Ok(answer) = tokio::time::timeout(limit, asked).await else {
            let text = format!("the forced recovery has not finished within {limit:?}");
            return Err(Error::new(ErrorKind::Timeout, text).with_advice(
                "it goes on once every survivor has closed its replica; see `outrigger group \
                 state`, and if a node's `apply` hangs, restart that node and repeat this",
            ));
        };
        force_outcome(answer.unwrap_or_else(NodeResponse::InDoubt))
    }

    /// Bootstraps a group, as [`Node::init`](crate::Node::init) does. `limit` is the time for
    /// which the node may be unreachable; the nodes limit the time of the bootstrap themselves.
    ///
    /// # Errors
    /// A peer does not answer, is not empty, or has other settings.
    pub async fn init(&self, limit: Duration) -> Result<(), Error> {
        let empty = self.nodes.values().flatten().find(|node| node.group.is_none());
        // The empty node may have lost its disk, and not know the rest of its group as peers.
        if let (Some(empty), Some(group), 1..) = (empty, self.newest.group(), self.newest.epoch) {
            return Err(Error::refused(format!(
                "{} is empty, but {} belongs to group {group}, so no group was bootstrapped",
                empty.address, self.newest.address
            )));
        }
        let node = empty.unwrap_or(&self.newest).target();
        outcome(&node, self.ask_until_answered(&node, &NodeRequest::Init, limit).await)
    }

    /// Repeats a request for as long as the node has not been unreachable for `limit`. A node closes
    /// its connections whenever its replica takes or leaves the port.
    async fn ask_until_answered(
        &self,
        node: &RpcTarget,
        request: &NodeRequest,
        limit: Duration,
    ) -> Result<NodeResponse, String> {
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
            if answer.is_ok() || now >= *deadline.get_or_insert(now + limit) {
                return answer.map_err(|RpcError(cause)| cause);
            }
            sleep(RECONNECT_PAUSE).await;
        }
    }

    /// Makes the mirror at `address` the primary. Writes wait meanwhile, and none fails.
    ///
    /// # Errors
    /// The node is no mirror of this group that is in sync, does not answer, or does not catch up.
    pub async fn switch_over(&self, address: &str, limit: Duration) -> Result<(), Error> {
        execute(self.tls.as_ref(), &self.node_at(address)?, &NodeRequest::TakeOver, limit).await
    }

    fn node_at(&self, address: &str) -> Result<RpcTarget, Error> {
        self.check_unambiguous()?;
        let node = self.reports().find(|node| node.address == address).map(NodeReport::target);
        node.ok_or_else(|| Error::refused(format!("no node of this group answers at {address}")))
    }

    async fn change(&self, change: MemberChange, limit: Duration) -> Result<(), Error> {
        self.check_unambiguous()?;
        if !self.newest.is_primary {
            return Err(Error::refused("the group has no primary"));
        }
        execute(self.tls.as_ref(), &self.newest.target(), &NodeRequest::Change(change), limit).await
    }

    /// Refuses a change if a node of another group answers at an address that this group does not
    /// claim. Somebody has named that node, and may mean its group.
    fn check_unambiguous(&self) -> Result<(), Error> {
        let outside = self.nodes.iter().filter(|(at, _)| !self.newest.members.contains(at));
        let mut groups = outside.filter_map(|(at, node)| Some((at, node.as_ref().ok()?.group()?)));
        let own = self.newest.group().unwrap_or_default();
        match groups.find(|(_, group)| !group.is_same_cluster(own)) {
            Some((address, group)) => Err(Error::refused(format!(
                "{address} belongs to group {group}, and {} to another one; name the nodes of \
                     one group only",
                self.newest.address
            ))),
            None => Ok(()),
        }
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

/// Returns the newest report of the group to which most of these nodes belong, in its latest
/// generation.
fn representative(nodes: &Reports) -> Option<NodeReport> {
    let answers = || nodes.values().flatten();
    let weight = |node: &&NodeReport| {
        let companions = answers().filter(|other| other.group == node.group).count();
        let claimed = node.members.iter().filter(|address| nodes.contains_key(*address)).count();
        (node.group.is_some(), companions, claimed, node.role == NodeRole::Primary)
    };
    let largest = answers().max_by_key(weight)?.group();

    // The nodes that an earlier generation has left behind may be more than the survivors.
    let is_kin = |group: &ClusterId| largest.is_some_and(|it| it.is_same_cluster(*group));
    let group = answers().filter_map(NodeReport::group).filter(is_kin).max().map(|it| it.0);
    answers().filter(|node| node.group == group).max_by_key(|node| node.recency()).cloned()
}
