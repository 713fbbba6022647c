//! The replica of a node, from its creation until it is closed or rebuilt.

pub(super) mod build_id;
pub(super) mod lifecycle;
pub(super) mod member;
pub(super) mod running;
mod state_mismatch;
pub(crate) mod state_mismatch_file;
