//! Administration of a group from outside, as `outrigger group` does it.
//!
//! Every node reports its own state. A report never changes anything, and each change can be
//! repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::NodeRole;
use super::member::Member;
use super::protocol::{MemberChange, NodeRequest, NodeResponse, ask};
use crate::error::Error;
use crate::release::Release;
use crate::rpc::RpcError;

/// Time that a node has for its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of one node, as it sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeReport {
    /// The address by which its group knows it.
    pub address: String,
    /// Its role.
    pub role: NodeRole,
    /// The number of the newest epoch that it knows.
    pub epoch: u64,
    /// The LSN up to which it has applied commands.
    pub applied: u64,
    /// The addresses of all nodes of the group.
    pub members: Vec<String>,
    /// The addresses of the nodes that hold the data, and whether each is in sync.
    pub replicas: BTreeMap<String, bool>,
    /// Why it has failed or cannot write, as text for people.
    pub trouble: Option<String>,
    /// The version of Outrigger in its program.
    pub version: String,
}

impl NodeReport {
    pub(super) fn of(member: &Member) -> Self {
        let (node, replica) = (member.status.borrow().clone(), member.replica.status());
        let replicas = replica.config.iter().flat_map(|config| &config.replicas);
        let replicas = replicas.filter_map(|it| Some((it.addresses.first()?.clone(), it.in_sync)));
        Self {
            address: member.config.address.clone(),
            // The status of the node follows that of its replica a moment later.
            role: if replica.serving_epoch.is_some() { NodeRole::Primary } else { node.role },
            epoch: replica.epoch.number.max(node.epoch),
            applied: replica.applied.0,
            members: member.members(),
            replicas: replicas.collect(),
            trouble: node.failed.or(node.disk_full),
            version: Release::own().version,
        }
    }
}

/// The reports of all nodes of a group.
#[derive(Clone, Debug)]
pub struct GroupState {
    /// Each node by its address: its report, or why it gave none.
    pub nodes: BTreeMap<String, Result<NodeReport, String>>,
    /// The report of the newest epoch, of its primary if that answers.
    pub newest: NodeReport,
}

impl GroupState {
    /// Asks these nodes, and then the other members of their group.
    ///
    /// # Errors
    /// None of these nodes answers.
    pub async fn read(peers: &[String]) -> Result<Self, Error> {
        let mut nodes = reports(peers.to_vec()).await;
        let Some(known) = newest(&nodes) else {
            let causes = nodes.into_values().filter_map(Result::err);
            return Err(Error::Peer {
                address: peers.join(","),
                what: "no node answers",
                cause: causes.collect::<Vec<_>>().join("; "),
                advice: "give the nodes' own addresses with --peers, and --tls if they use it",
            });
        };
        let others = known.members.iter().filter(|address| !nodes.contains_key(*address));
        nodes.extend(reports(others.cloned().collect()).await);
        let newest = newest(&nodes).unwrap_or(known);
        nodes.retain(|address, report| report.is_ok() || newest.members.contains(address));
        Ok(Self { nodes, newest })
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
        holds_data: bool,
        limit: Duration,
    ) -> Result<(), Error> {
        self.change(MemberChange::Add { address, holds_data }, limit).await
    }

    /// Removes the node at `address`, which was shut down.
    ///
    /// # Errors
    /// As [`GroupState::add_node`].
    pub async fn remove_node(&self, address: String, limit: Duration) -> Result<(), Error> {
        self.change(MemberChange::Remove { address }, limit).await
    }

    async fn change(&self, change: MemberChange, limit: Duration) -> Result<(), Error> {
        let primary = self.primary().ok_or_else(|| Error::Denied {
            text: "the group has no primary; see `outrigger group state`".to_owned(),
        })?;
        execute(primary, &NodeRequest::Change(change), limit).await
    }
}

/// Makes the mirror at `address` the primary. Writes wait meanwhile, and none fails.
///
/// # Errors
/// The node is no mirror in sync, does not answer, or does not catch up.
pub async fn switch_over(address: &str, limit: Duration) -> Result<(), Error> {
    execute(address, &NodeRequest::TakeOver, limit).await
}

async fn execute(address: &str, request: &NodeRequest, limit: Duration) -> Result<(), Error> {
    let (what, cause) = match ask_within(address, request, limit).await {
        Ok(NodeResponse::Changed) => return Ok(()),
        Ok(NodeResponse::Refused(cause) | NodeResponse::NotWritten(cause)) => ("refused", cause),
        Ok(NodeResponse::InDoubt(cause)) | Err(cause) => ("the outcome is unknown", cause),
        Ok(_) => ("the outcome is unknown", "it sent an unexpected answer".to_owned()),
    };
    let advice = "see `outrigger group state`, then repeat the command";
    Err(Error::Peer { address: address.to_owned(), what, cause, advice })
}

async fn reports(addresses: Vec<String>) -> BTreeMap<String, Result<NodeReport, String>> {
    let mut asked = JoinSet::new();
    for address in addresses {
        asked.spawn(async move {
            match ask_within(&address, &NodeRequest::Report, REPORT_TIMEOUT).await {
                Ok(NodeResponse::Report(report)) => (report.address.clone(), Ok(report)),
                Ok(_) => (address, Err("it sent an unexpected answer".to_owned())),
                Err(cause) => (address, Err(cause)),
            }
        });
    }
    asked.join_all().await.into_iter().collect()
}

fn newest(nodes: &BTreeMap<String, Result<NodeReport, String>>) -> Option<NodeReport> {
    nodes.values().flatten().max_by_key(|it| (it.epoch, it.role == NodeRole::Primary)).cloned()
}

async fn ask_within(
    address: &str,
    request: &NodeRequest,
    limit: Duration,
) -> Result<NodeResponse, String> {
    let answer = timeout(limit, ask(vec![address.to_owned()], request)).await;
    answer.map_err(|_| format!("no answer within {limit:?}"))?.map_err(|RpcError(cause)| cause)
}
