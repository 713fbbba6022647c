//! The protocol between Outrigger's processes: frames, TLS, requests and the replication stream.
//!
//! Accept connections with a [`Listener`] and make them with [`dial`]. Both report what arrives
//! as [`PeerEvent`]s, and give you an [`Outbox`] through which any thread can send. For requests
//! with typed responses, register handlers in [`Services`] and call them with an [`RpcClient`].
//!
//! Everything travels as a [`Message`] in a checksummed frame. A [`Connection`] carries frames over
//! any stream of bytes:
//!
//! ```
//! use std::time::Duration;
//!
//! use outrigger_net::{Connection, Envelope, FrameLimits, Message, encode_frame};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), outrigger_net::Error> {
//! let timeout = Duration::from_secs(10);
//! let (near, far) = tokio::io::duplex(4096);
//! let mut client = Connection::new(near, timeout, timeout);
//! let mut server = Connection::new(far, timeout, timeout);
//!
//! // A new connection accepts only a greeting. A real server checks the greeting before `open`.
//! server.reader.open(FrameLimits::REQUESTS);
//!
//! let head = encode_frame(&Envelope::default(), &Message::Keepalive)?;
//! client.writer.send(head, Vec::new()).await?;
//!
//! let frame = server.reader.next().await?.expect("the client is still connected");
//! assert_eq!(frame.message, Message::Keepalive);
//! # Ok(())
//! # }
//! ```
//!
//! Input from a peer never causes a panic, and every length is checked against a limit before
//! memory is allocated for it. A connection that delivers an invalid frame is closed.
//!
//! [`Sender`] and [`Receiver`] are the two ends of a replication stream, without clocks or I/O.
//! They pass blocks exactly as they are on disk. To stream a log to a mirror, start with the crate
//! `outrigger-replica`, which drives them for you.
//!
//! Connections are plaintext unless they are given a [`Tls`], which needs the feature `tls`.
//! Without that feature, the crate does not link rustls.
//!
//! [`RpcClient`]: crate::rpc::RpcClient
//! [`Services`]: crate::rpc::Services
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod codec;
mod error;
mod frame;
mod handshake;
mod log_limit;
mod message;
mod path_monitor;
mod peer_identity;
mod platform;
mod receiver;
pub mod rpc;
mod sender;
mod service;
mod shard_config;
mod transport;

pub use codec::{CodecError, FieldReader, FieldWriter, truncated};
pub use error::Error;
pub use frame::{
    FRAME_HEAD_BYTES, FRAME_MAGIC, FRAME_VERSION, Frame, FrameDecoder, FrameLimits, MAX_ADDRESSES,
    MAX_BODY_BYTES, MAX_EPOCHS, MAX_GREETING_BYTES, MAX_REPLICAS, body_bytes, encode_frame,
    encode_response, split_blocks,
};
pub use handshake::{
    Divergence, LocalIdentity, Negotiated, RebuildReason, Verdict, check_hello, check_welcome,
    compare_histories, find_divergence, naming,
};
#[doc(hidden)]
pub use log_limit::LogLimit;
pub use message::{
    Capabilities, Envelope, History, Message, RebuildRisk, RefusalReason, Role, SessionId,
};
pub use path_monitor::{PathAction, PathMonitor, PathOptions};
pub use peer_identity::{
    IdentityError, MAX_NAME_BYTES, Names, PeerIdentity, agent_id, is_valid_name,
};
pub use receiver::{Receiver, ReceiverStage};
pub use sender::{AckError, Sender, SenderStage, WelcomeOutcome};
pub use shard_config::{
    AcceptedDataLoss, ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig,
};
pub use transport::tls::Tls;
#[cfg(feature = "tls")]
pub use transport::tls::{Credentials, NameLists, SecureStream, Trust, certificate_uri};
pub use transport::{
    Backoff, Connection, ConnectionId, Dialer, ExpectedPeers, LastReceived, Listener, OnEvent,
    Outbox, OutboxFull, PathFailover, PeerEvent, Port, Reader, ReceivePermit, Resolver, Side,
    TcpOptions, TransportConfig, TransportCounters, Writer, connect_to_any, connect_to_any_with,
    dial, first_success, join_address, redial_delay, run_connection, run_tcp_connection,
    split_address,
};
