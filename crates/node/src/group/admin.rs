//! Administration of a group by a process that is not one of its nodes.
//!
//! Every node reports its own state. A report never changes anything, and each change can be
//! repeated. A change goes to the node that gave a report, by its group and instance, so it cannot
//! reach another one that has the same address by then.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::Tls;
use outrigger_net::rpc::{RpcError, RpcTarget};
use outrigger_wal::{ClusterId, InstanceId};
use tokio::time::{Instant, sleep};

use super::protocol::{NodeRequest, NodeResponse, ask, ask_within, outcome};
pub use super::report::NodeReport;
use super::report::{Reports, reports};
use super::{MemberKind, NodeRole};
use crate::error::Error;
use crate::node_core::{MemberChange, target};

const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

impl NodeReport {
    /// Returns the id of its group; `None` if the node is empty.
    #[must_use]
    pub fn group(&self) -> Option<ClusterId> {
        self.group.map(ClusterId)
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
            let of_group = nodes.values().flatten().filter(|node| node.group == known.group);
            let newest = match known.group {
                Some(_) => of_group.max_by_key(|node| node.recency()).cloned(),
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

    /// Adds the new node at `address`, as [`Node::add_node`](super::Node::add_node) does.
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

    /// Removes the node at `address`, as [`Node::remove_node`](super::Node::remove_node) does.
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
            node.role == NodeRole::Mirror && self.newest.replicas.get(&node.address) == Some(&true)
        });
        mirrors.min_by_key(|node| std::cmp::Reverse(node.applied)).map(|node| node.address.as_str())
    }

    /// Makes the node at `address` the primary, as
    /// [`Node::force_primary`](super::Node::force_primary) does, and returns what is not proved.
    ///
    /// # Errors
    /// Another node is the primary or has applied more, or this one does not answer or holds no
    /// data.
    pub async fn force_primary(&self, address: &str, limit: Duration) -> Result<String, Error> {
        if let Some(primary) = self.primary().filter(|primary| *primary != address) {
            return Err(Error::refused(format!(
                "{primary} is the primary; stop it first, or switch over"
            )));
        }
        let node = self.node_at(address)?;
        let best = self.reports().max_by_key(|it| (it.applied, it.address == address));
        if let Some(best) = best.filter(|it| it.address != address && self.primary().is_none()) {
            return Err(Error::refused(format!(
                "{} has applied more than {address}; force that node, or stop it first",
                best.address
            )));
        }
        match ask_within(self.tls.as_ref(), &node, &NodeRequest::ForcePrimary, limit).await {
            Ok(NodeResponse::Forced(unproved)) => Ok(unproved),
            answer => outcome(&node, answer).map(|()| String::new()),
        }
    }

    /// Founds a group, as [`Node::init`](super::Node::init) does. `limit` is the time for
    /// which the node may be unreachable; the nodes limit the time of the founding themselves.
    ///
    /// # Errors
    /// A peer does not answer, is not empty, or has other settings.
    pub async fn init(&self, limit: Duration) -> Result<(), Error> {
        let empty = self.nodes.values().flatten().find(|node| node.group.is_none());
        // The empty node may have lost its disk, and not know the rest of its group as peers.
        if let (Some(empty), Some(group), 1..) = (empty, self.newest.group(), self.newest.epoch) {
            return Err(Error::refused(format!(
                "{} is empty, but {} belongs to group {group}, so no group was founded",
                empty.address, self.newest.address
            )));
        }
        let (node, mut deadline) = (empty.unwrap_or(&self.newest).target(), None);
        loop {
            // A node closes its connections when its new replica takes over the port. The request
            // can be repeated, and the member that the node is by then answers it.
            let answer = ask(self.tls.as_ref(), &node, &NodeRequest::Init)
                .await
                .map_err(|RpcError(cause)| cause);
            let now = Instant::now();
            if answer.is_ok() || now >= *deadline.get_or_insert(now + limit) {
                return outcome(&node, answer);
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
        match groups.find(|(_, group)| Some(*group) != self.newest.group()) {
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

/// Returns the newest report of the group to which most of these nodes belong.
fn representative(nodes: &Reports) -> Option<NodeReport> {
    let answers = || nodes.values().flatten();
    let weight = |node: &&NodeReport| {
        let companions = answers().filter(|other| other.group == node.group).count();
        let claimed = node.members.iter().filter(|address| nodes.contains_key(*address)).count();
        (node.group.is_some(), companions, claimed, node.role == NodeRole::Primary)
    };
    let group = answers().max_by_key(weight)?.group;
    answers().filter(|node| node.group == group).max_by_key(|node| node.recency()).cloned()
}
