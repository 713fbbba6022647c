//! What a server of many shards builds on: its part in each instance, its router at the
//! coordinator's port, and the map of its rows. The key-value server is one such server.

pub(crate) mod announcer;
pub(crate) mod application;
pub(crate) mod client_access;
pub(crate) mod client_port;
pub(crate) mod partition_map_writer;
#[expect(missing_docs, reason = "internal")]
pub(crate) mod routing_table;
pub(crate) mod usage;
