//! The replica of a node, from its creation until it is closed or rebuilt.

pub(super) mod lifecycle;
pub(super) mod member;
mod migrations;
mod mirror_snapshots;
pub(super) mod running;
pub(super) mod state_mismatch;
pub(crate) mod state_mismatch_file;
