//! Clients of a running cluster: requests to its coordinator, its agents and its replicas.

pub(crate) mod admin_rpc;
pub(crate) mod agent_rpc;
pub(crate) mod comparison;
pub(crate) mod locator;
pub(crate) mod machine_rpc;
pub(crate) mod routes;
