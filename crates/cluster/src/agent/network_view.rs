//! The network as one host sees it. Commands compare these views before they use an address.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The answer to [`AgentRequest::SurveyNetwork`](super::AgentRequest::SurveyNetwork).
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct NetworkView {
    /// One entry for each address of each name. A name that cannot be resolved has none.
    pub addresses: Vec<ResolvedAddress>,
    /// The first and the last port that the kernel draws for outgoing connections.
    pub ephemeral_ports: (u16, u16),
}

/// One address of a name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResolvedAddress {
    /// The name, as it was asked for.
    pub name: String,
    /// What it means on this host.
    pub ip: IpAddr,
    /// Whether this host can listen on it.
    pub is_local: bool,
}
