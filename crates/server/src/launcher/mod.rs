//! Creates a cluster on its agents, empty or from an archive.

pub(crate) mod archive;
mod bootstrap;
mod heartbeat_check;
pub(crate) mod host_survey;
mod restore;

pub(crate) use bootstrap::{catalog_hosts, create_cluster, plan_cluster};
pub(crate) use restore::{ClusterRestore, EarlierRestore};
