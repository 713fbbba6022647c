#![doc = include_str!("../README.md")]
//!
//! ## How the simulators are built
//!
//! [`SimDisk`], [`NodeClock`] and [`Rng`] stand in for a host's disk, clock and randomness. The
//! simulated replicas live in a `World`, under one of three control planes: a scripted coordinator
//! (`ShardSim`), the nodes' own votes, or the production coordinator with its agents. A `Runner`
//! runs any of these over many seeds. `run_archive` simulates the archive, and `explore` runs the
//! failover protocol under a model checker.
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
    world::{Faults, Outcome, Plan, Topology, World},
};

/// Compiles the cluster's example, which needs both `outrigger` and `outrigger-cluster`.
#[cfg(all(doctest, feature = "simulators"))]
#[doc = include_str!("../../cluster/README.md")]
struct ClusterReadme;
