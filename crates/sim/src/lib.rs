//! Deterministic simulation of disks, clocks, a network and whole clusters. One seed is one run.
//!
//! Only tests use this crate, and its features decide how much of it they build:
//!
//! - Without a feature, there are [`SimDisk`], [`NodeClock`] and [`Rng`].
//! - `state-machine` adds `Simulation`, which tests an embedder's state machine under faults.
//! - `simulators` adds the project's own simulators, and the program that runs them.
//!
//! There is one `World` of replicas, and three control planes decide their configuration: a
//! scripted coordinator (`ShardSim`), the votes of the nodes themselves, or the production
//! coordinator with its agents. A `Runner` runs any of them over many seeds. The archive has a
//! simulator of its own (`run_archive`), and `explore` puts the failover protocol under a model
//! checker.
#![forbid(unsafe_code)]
#![cfg_attr(
    not(feature = "simulators"),
    allow(
        dead_code,
        unused_imports,
        unreachable_pub,
        reason = "only the simulators use all of the world"
    )
)]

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

pub use clock::{NodeClock, Pause};
pub use disk::{CrashReport, FaultRates, Latency, OpKind, SimDisk, SimDiskOptions};
pub use rng::Rng;
#[cfg(feature = "state-machine")]
pub use state_machine::{Simulation, SimulationFailure, SimulationReport};
#[cfg(feature = "simulators")]
pub use {
    archive_sim::{ARCHIVE_EVENTS, ARCHIVE_RULES, ArchiveOutcome, run_archive},
    cluster_sim::{Bug, ClusterFaults, ClusterPlan, run_cluster},
    model::{
        Bounds, Coverage, Exploration, LINKS_PLAN, MODEL_PLANS, ModelPlan, StartState, explore,
        without_rule,
    },
    shard_sim::{ScriptedCoordinator, ShardSim, StaleAck},
    stats::{Counter, Stats, Suite},
    suite::{Runner, Summary},
    world::{Faults, Outcome, Plan, Terrain, World},
};

/// Compiles and runs the code of the guide, which needs the simulator and the cluster too.
#[cfg(all(doctest, feature = "simulators"))]
#[doc = include_str!("../../../docs/embedding/guide.md")]
struct Embedding;

#[cfg(all(doctest, feature = "simulators"))]
#[doc = include_str!("../../../docs/embedding/cluster.md")]
struct EmbeddingInACluster;
