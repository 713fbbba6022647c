//! The RPC protocol, which carries requests between processes. Replication has a separate protocol.
//!
//! Each request carries the number of its [`Service`] and an id that the response echoes, so many
//! requests can be in flight on one connection. A request type implements [`Call`] to declare its
//! service and its response type. The server registers handlers in [`Services`]. The client uses
//! [`RpcClient::call`] for a single request, or [`RpcConnection::call`] to reuse a connection.

mod client;
mod connection;
mod encoding;
mod error;
mod server;

use bytes::Bytes;

pub use self::client::RpcClient;
pub use self::connection::{PendingResponse, RpcConnection, RpcTarget, hello, path_failover};
pub use self::encoding::{Codec, Encoding, VERSION, addresses, decode, encode};
pub use self::error::RpcError;
pub use self::server::{
    ClientHandle, ConnectionHandle, ConnectionHandler, Reply, RequestHandler, Services,
};
use crate::codec::CodecError;
pub use crate::service::{Naming, Principal, Service};

/// A request with a typed response.
pub trait Call: Encoding {
    /// What the server answers.
    type Response: Encoding;

    /// The services under which requests of this type travel.
    const SERVICES: &'static [Service];

    /// Returns the service of this request. A type whose variants need different rights chooses
    /// among several.
    fn service(&self) -> Service;

    /// Decodes a request that has arrived for `service`.
    ///
    /// # Errors
    /// The bytes are malformed, or are a request of another service, for which the caller's rights
    /// have not been checked.
    fn decode_for(service: Service, body: &Bytes) -> Result<Self, CodecError> {
        let request = Self::decode(body)?;
        if request.service() != service {
            return Err(CodecError::Malformed { what: "it belongs to another service" });
        }
        Ok(request)
    }
}
