//! Administration of a group: inspecting its nodes, changing its members and moving its primary.

#[cfg(feature = "clap")]
pub(crate) mod command;
#[cfg(feature = "admin")]
pub(crate) mod group_state;
pub(super) mod members;
pub(super) mod report;
