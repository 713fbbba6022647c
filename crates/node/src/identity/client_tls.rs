//! TLS for an embedder's own protocol, with the certificates of its group or cluster.

use outrigger_net::Tls;
use outrigger_net::internals::PeerIdentity;
use outrigger_net::internals::rpc::Principal;
use tokio::io::{AsyncRead, AsyncWrite};

use super::dev_ca::Subject;
use crate::Error;

/// Performs the handshake with a client of `protocol`, and returns the subject of its certificate.
pub async fn accept_client<Io: AsyncRead + AsyncWrite + Unpin>(
    tls: &Tls,
    io: Io,
    protocol: &str,
) -> Result<(impl AsyncRead + AsyncWrite + Unpin + use<Io>, Subject), Error> {
    let (stream, peer) =
        tls.accept_protocol(io, protocol.as_bytes()).await.map_err(failed_handshake)?;

    let subject = match peer {
        PeerIdentity::Host(host) | PeerIdentity::Instance { host, .. } => Subject::Host(host),
        PeerIdentity::Member { name, principal: Principal::Operator } => Subject::Operator(name),
        PeerIdentity::Member { name, .. } => Subject::Host(name),
        PeerIdentity::Operator(name) => Subject::Operator(name),
        PeerIdentity::Client(name) => Subject::Client(name),
        PeerIdentity::Reader(name) => Subject::Reader(name),
        other => return Err(Error::refused(format_args!("{other} is of an unknown kind"))),
    };
    Ok((stream, subject))
}

/// Keeps a socket's error as the inner one, so that a server can tell a client that has left from
/// one that was rejected.
fn failed_handshake(error: outrigger_net::Error) -> Error {
    let refusal = Error::refused(&error);
    match error {
        outrigger_net::Error::Io { cause, .. } => refusal.with_inner(cause),
        error => refusal.with_inner(error),
    }
}
