//! The request protocol: every question that one process asks another, apart from replication.
//!
//! A request travels in a frame with the number of its [`Service`], and the response repeats its
//! id, so that many can be in flight on one connection. A type that implements [`Call`] names its
//! service and its response. The server registers handlers in [`Services`], and the client uses
//! [`RpcClient::call`] or, to keep the connection, [`RpcConnection::call`].

mod client;
mod connection;
mod encoding;
mod server;

use bytes::Bytes;

pub use self::client::RpcClient;
pub use self::connection::{
    PendingResponse, RpcConnection, RpcError, RpcTarget, hello, path_failover,
};
pub use self::encoding::{Codec, Encoding, VERSION, addresses, decode, encode};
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
