//! Starts the processes of a cluster, for the demo, benchmarks and tests.

pub(crate) mod archive;
mod bootstrap;
mod child_process;
mod heartbeat_check;
pub(crate) mod host_survey;
mod local_hosts;
mod loopback_network;
mod memory;
mod restore;

pub(crate) use bootstrap::create_cluster_within;
pub use bootstrap::{create_cluster, plan_cluster};
pub use child_process::ChildProcess;
pub use local_hosts::{
    AGENT_PORT, COORDINATOR_PORT, MIRROR_PORTS, PRIMARY_PORTS, agent_addresses, write_cluster_file,
};
pub use loopback_network::LoopbackNetwork;
pub use memory::MemorySampler;
pub use restore::{ClusterRestore, EarlierRestore, plan_restore};
