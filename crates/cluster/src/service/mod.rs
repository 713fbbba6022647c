//! What a server of many shards builds on: its part in each instance, its router at the
//! coordinator's port, and the map of its rows. The key-value server is one such server.

pub mod application;
pub mod client_port;
pub mod partition_map_writer;
pub mod routing_table;
pub mod usage;
