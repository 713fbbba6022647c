//! The raw device: writes and syncs in a loop, without our code.
//!
//! The best method differs by device and file system, and a log is compared with the best one.

mod device;
mod huge_pages;
mod pipeline;
mod ring;

pub(super) use device::{Device, MAX_WRITE_BYTES, RunLimit, WriteMethod, WritePattern};
