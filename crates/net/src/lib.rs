//! Network layer of a cluster: messages, frames, TLS, connections, and the replication stream.
//!
//! # Guarantees
//! No bytes from a peer cause a panic, or an allocation by a length that was not checked and
//! capped. Only [`transport`] and `log_limit` use clocks, sockets and randomness.
#![expect(missing_docs, reason = "a comment that would only repeat a name is left out")]
#![forbid(unsafe_code)]

pub mod codec;
mod error;
pub mod frame;
pub mod handshake;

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
