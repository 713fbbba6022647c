//! Network layer of a cluster: messages, frames, TLS, connections, and the replication stream.
//!
//! # Layout
//! - [`message`], [`shard_config`]: messages and the configuration of a shard
//! - [`codec`]: the encoding of fields, for all crates
//! - [`frame`]: their encoding, with blocks behind it exactly as on disk
//! - [`heartbeat`]: heartbeat datagrams
//! - [`handshake`]: checks of both greetings, and the divergence point of two logs
//! - [`sender`], [`receiver`]: both ends of a replication stream
//! - [`path_monitor`]: failover of a connection to another address of its peer
//! - [`transport`]: TCP with tokio: listener, dialer, send queues, deadlines; with the feature
//!   `tls`, TLS 1.3
//! - [`peer_identity`]: identity of a peer by its certificate
//! - `log_limit`: the limit of log lines that strangers can cause
//!
//! # Guarantees
//! No bytes from a peer cause a panic, or an allocation by a length that was not checked and
//! capped. Only [`transport`] and `log_limit` use clocks, sockets and randomness.
#![forbid(unsafe_code)]

pub mod codec;
pub mod error;
pub mod frame;
pub mod handshake;
pub mod heartbeat;
#[doc(hidden)]
pub mod log_limit;
pub mod message;
pub mod path_monitor;
pub mod peer_identity;
pub mod receiver;
pub mod rpc;
pub mod sender;
mod service;
pub mod shard_config;
pub mod transport;

pub use error::Error;
