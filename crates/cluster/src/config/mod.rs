//! The TOML files of clusters and agents, and those that agents write for their instances.
//!
//! The comments on the fields are the descriptions that administrators see, in the help and in
//! `docs/operating/settings.md`.

mod agent;
mod cluster;
mod cluster_check;
mod instance;
pub(crate) mod settings;
#[cfg(test)]
mod tests;

pub use agent::AgentConfig;
pub use cluster::ClusterConfig;
pub use cluster_check::describe_archive_error;
pub use instance::InstanceConfig;
