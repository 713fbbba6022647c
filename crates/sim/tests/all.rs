//! The tests that can share a process, so that one executable is built and linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod accepted_losses;
mod archive_sim_runs;
mod cluster_sim_runs;
mod compressed_blocks;
mod control_file;
mod coordinator;
mod corrupt_blocks;
mod disk_conformance;
mod failovers;
mod flapping_replicas;
mod interleavings;
mod majorities;
mod model_runs;
mod retention;
mod scripted;
mod shard_sim_runs;
mod start_grace;
mod switchovers;
