//! Work on a cluster that needs no running coordinator: creating it on its agents, empty
//! ([`bootstrap`]) or from an archive ([`restore`]), and asking the agents why no coordinator
//! answers ([`host_survey`]).

pub(crate) mod archive;
mod bootstrap;
mod heartbeat_check;
pub(crate) mod host_survey;
mod restore;
mod sync_wait;

pub(crate) use bootstrap::{catalog_hosts, create_cluster, plan_cluster};
pub(crate) use restore::{ClusterRestore, EarlierRestore};
