//! The protocol between Outrigger's processes: frames, TLS, requests and the replication stream.
//!
//! Accept connections with a [`Listener`] and keep one open with [`dial`]. Both report what arrives
//! as [`PeerEvent`]s, and give you an [`Outbox`] through which any thread can send. For requests
//! with typed responses, register handlers in [`Services`] and call them with an [`RpcClient`].
//!
//! Everything travels as a [`Message`] in a checksummed frame. A [`Connection`] carries frames over
//! any stream of bytes:
//!
//! ```
//! use std::time::Duration;
//!
//! use outrigger_net::frame::{Limits, encode};
//! use outrigger_net::message::{Envelope, Message};
//! use outrigger_net::transport::Connection;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), outrigger_net::Error> {
//! let timeout = Duration::from_secs(10);
//! let (near, far) = tokio::io::duplex(4096);
//! let mut client = Connection::new(near, timeout, timeout);
//! let mut server = Connection::new(far, timeout, timeout);
//!
//! // Until it is opened, a connection accepts only a greeting. A real server checks that first.
//! server.reader.open(Limits::REQUESTS);
//!
//! let head = encode(&Envelope::default(), &Message::Keepalive)?;
//! client.writer.send(head, Vec::new()).await?;
//!
//! let frame = server.reader.next().await?.expect("the client is still connected");
//! assert_eq!(frame.message, Message::Keepalive);
//! # Ok(())
//! # }
//! ```
//!
//! No bytes from a peer cause a panic, or an allocation by a length that was not checked and
//! capped. A connection that delivers an invalid frame is closed.
//!
//! [`Sender`] and [`Receiver`] are the two ends of a replication stream, without clocks or I/O.
//! They pass blocks exactly as they are on disk. To stream a log to a mirror, start with the crate
//! `outrigger-replica`, which drives them for you.
//!
//! [`Connection`]: crate::transport::Connection
//! [`dial`]: crate::transport::dial()
//! [`Listener`]: crate::transport::Listener
//! [`Message`]: crate::message::Message
//! [`Outbox`]: crate::transport::Outbox
//! [`PeerEvent`]: crate::transport::PeerEvent
//! [`Receiver`]: crate::receiver::Receiver
//! [`RpcClient`]: crate::rpc::RpcClient
//! [`Sender`]: crate::sender::Sender
//! [`Services`]: crate::rpc::Services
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
