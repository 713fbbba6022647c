//! The tests that can share a process, so that one executable is built and linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod add_mirrors;
mod addresses;
mod agent_peers;
mod backup_book;
mod backup_faults;
mod basic_cluster;
mod catalog_rebuild;
mod cluster_expansion;
mod coordinator_takeover;
mod demo_command;
mod embedders_program;
mod foreign_files;
mod group_commands;
mod history_loss;
mod host_troubles;
mod hostile_clients;
mod identity;
mod init_interruption;
mod init_plan;
mod min_in_sync;
mod network_loss;
mod object_stores;
mod reasons;
mod reboots_and_rollbacks;
mod recover_command;
mod replica_comparison;
mod replica_rebuild;
mod rolling_upgrade;
mod runbook;
mod secrets;
mod support;
mod tls_access;
mod wal_dump_and_verify;
mod wal_salvage;
