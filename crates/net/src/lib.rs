//! The protocol between Outrigger's processes: messages, their frames, and the replication stream.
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
//! The optional feature `tls` adds the mutual TLS that nodes and clients use. Without that feature,
//! the crate does not link rustls.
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
mod rpc;
mod same_user;
mod sender;
mod service;
mod shard_config;
mod transport;

pub use codec::CodecError;
pub use error::Error;
pub use frame::{Frame, FrameLimits, encode_frame};
pub use message::{
    Capabilities, Envelope, History, Message, RebuildRisk, RefusalReason, Role, SessionId,
};
pub use peer_identity::Names;
pub use receiver::{Receiver, ReceiverStage};
pub use same_user::check_same_user;
pub use sender::{AckError, Sender, SenderStage, WelcomeOutcome};
pub use shard_config::{
    AcceptedDataLoss, ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig,
};
pub use transport::tls::Tls;
pub use transport::{Connection, Reader, TcpOptions, Writer};

/// What Outrigger's other crates and its tests need. Any release may change it.
#[doc(hidden)]
pub mod internals {
    pub use crate::codec::{FieldReader, FieldWriter, truncated};
    pub use crate::frame::{
        FRAME_HEAD_BYTES, FRAME_MAGIC, FRAME_VERSION, FrameDecoder, MAX_ADDRESSES, MAX_BODY_BYTES,
        MAX_EPOCHS, MAX_GREETING_BYTES, body_bytes, encode_request, encode_response, split_blocks,
    };
    pub use crate::handshake::{
        Divergence, LocalIdentity, Negotiated, RebuildReason, Verdict, check_hello, check_welcome,
        compare_histories, find_divergence, naming,
    };
    pub use crate::log_limit::LogLimit;
    pub use crate::path_monitor::{PathAction, PathMonitor, PathOptions};
    pub use crate::peer_identity::{
        IdentityError, MAX_NAME_BYTES, PeerIdentity, agent_id, is_valid_name,
    };
    pub use crate::same_user::is_ambiguous_user;
    #[cfg(feature = "tls")]
    pub use crate::transport::tls::{Credentials, NameLists, Trust, certificate_uri};
    pub use crate::transport::{
        Backoff, ConnectionId, Dialer, ExpectedPeers, Listener, OnEvent, Outbox, OutboxFull,
        PeerEvent, Port, ReceivePermit, Resolver, Side, TransportConfig, connect_to_any,
        connect_to_any_with, dial, first_success, redial_delay, run_connection, run_tcp_connection,
    };

    pub mod rpc {
        pub use crate::rpc::{
            Call, ClientHandle, Codec, ConnectionHandle, ConnectionHandler, Encoding, Naming,
            PendingResponse, Principal, Reply, RequestHandler, RpcClient, RpcConnection, RpcError,
            RpcTarget, Service, Services, VERSION, addresses, decode, encode, hello, path_failover,
        };
    }
}
