//! The tests that can share a process, so that one executable is built and linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod agent_orders;
mod authorization;
mod catalog_store;
mod catalog_tables;
mod codecs_are_total;
mod coordinator_admin_requests;
mod coordinator_compares_states;
mod coordinator_creates_clusters;
mod coordinator_fails_over;
mod coordinator_moves_votes;
mod coordinator_operations;
mod coordinator_partial_failures;
mod coordinator_readiness;
mod coordinator_recovers;
mod coordinator_serves_instances;
mod coordinator_short_outages;
mod coordinator_stops_and_starts;
mod detection;
mod detector_world;
mod failover_decisions;
mod failover_page;
mod forced_recovery;
mod heartbeats;
mod local_cluster;
mod placement;
mod placement_changes;
mod placement_layouts;
mod placement_properties;
mod restored_replicas;
mod support;
