//! The tests that can share a process, so that one executable is built and linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod accepted_state;
mod address_failover;
mod admission;
mod compare;
mod configs;
mod conformance_faults;
mod control_file_config;
mod dual_slot_files;
mod epoch_proposals;
mod generations_model;
mod invalid_positions;
mod linearizable;
mod lost_segments;
mod marked_truncations;
mod pair;
mod read_levels;
mod rebuild;
mod rebuild_by_files;
mod rebuild_directory;
mod rebuild_support;
mod register;
mod register_rules;
mod repair;
mod reported_commit_lsn;
mod restored_voters;
mod runtime;
mod shared_reads;
mod slots;
mod store_failures;
mod sync_levels;
mod voters_decide;
mod voters_model;
mod voters_refuse;
mod voters_take_over;
mod world;
