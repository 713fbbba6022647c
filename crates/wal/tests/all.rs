//! The tests that can share a process, so that one executable is built and linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod bit_flips;
mod bulk_load;
mod compressed;
mod disk_errors;
mod file_systems;
mod host_process;
mod inputs_faults;
mod inputs_refused;
mod inputs_support;
mod log_receive;
mod lost_last_segment;
mod power_cuts;
mod recovery_clean;
mod recovery_corruption;
mod recovery_crash;
mod recovery_device;
mod recovery_missing;
mod recovery_torn;
mod recovery_truncation;
mod recovery_verify;
mod salvage;
mod scripted_run;
mod scrub;
mod segment_reuse;
mod standalone_gaps;
mod support;
mod sweep;
mod wal_faults;
mod wal_model;
mod wal_open;
mod wal_support;
mod wal_use;
mod watermark;
