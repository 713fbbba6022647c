#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(
    not(feature = "simulators"),
    allow(
        dead_code,
        unused_imports,
        unreachable_pub,
        reason = "only the simulators use all of the world"
    )
)]

// `SimDisk`, `NodeClock` and `Rng` stand in for a host's disk, clock and randomness. The simulated
// replicas live in a `World`, under one of three control planes: a scripted coordinator
// (`ShardSim`), the nodes' own votes, or the production coordinator with its agents. A `Runner`
// runs any of these over many seeds. `run_archive` simulates the archive, and `explore` runs the
// failover protocol under a model checker.

#[cfg(feature = "simulators")]
mod archive_sim;
#[cfg(feature = "state-machine")]
mod checker;
mod clock;
#[cfg(feature = "simulators")]
mod cluster_sim;
mod disk;
#[cfg(feature = "state-machine")]
mod effects;
#[cfg(feature = "simulators")]
mod group_sim;
#[cfg(feature = "simulators")]
mod model;
#[cfg(feature = "state-machine")]
mod panics;
mod rng;
#[cfg(feature = "state-machine")]
mod shard_sim;
#[cfg(feature = "state-machine")]
mod state_machine;
#[cfg(feature = "state-machine")]
mod stats;
#[cfg(feature = "simulators")]
mod suite;
#[cfg(feature = "state-machine")]
mod world;

pub use rng::Rng;
#[cfg(feature = "state-machine")]
pub use state_machine::{Simulation, SimulationFailure, SimulationReport};

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    #[cfg(feature = "simulators")]
    pub use crate::archive_sim::{ARCHIVE_EVENTS, run_archive};
    #[cfg(feature = "simulators")]
    pub use crate::cluster_sim::{Bug, ClusterPlan, run_cluster};
    pub use crate::disk::{Latency, OpKind, SimDisk, SimDiskOptions};
    #[cfg(feature = "simulators")]
    pub use crate::model::{
        Exploration, LINKS_PLAN, MODEL_PLANS, ModelPlan, explore, without_rule,
    };
    #[cfg(feature = "simulators")]
    pub use crate::shard_sim::ShardSim;
    #[cfg(feature = "simulators")]
    pub use crate::stats::{Stats, Suite};
    #[cfg(feature = "simulators")]
    pub use crate::suite::Runner;
    #[cfg(feature = "simulators")]
    pub use crate::world::{Faults, Outcome, Plan, Topology};
}

/// Compiles the cluster's example, which needs both `outrigger` and `outrigger-cluster`.
#[cfg(all(doctest, feature = "simulators"))]
#[doc = include_str!("../../cluster/README.md")]
struct ClusterReadme;
