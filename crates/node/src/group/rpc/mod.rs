//! The requests that a node sends to other nodes, and the service that answers them.

mod command_parts;
pub(super) mod forwarded_write;
pub(super) mod forwarding;
pub(crate) mod protocol;
pub(super) mod read_index;
pub(super) mod requests;
pub(crate) mod write_batch;
