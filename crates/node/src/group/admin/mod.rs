//! Administration of a group: inspecting its nodes, changing its members and moving its primary.

#[cfg(feature = "admin")]
pub(crate) mod group_state;
pub(super) mod members;
pub(super) mod report;
