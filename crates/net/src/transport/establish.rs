//! Setup of a TCP connection: the check of the peer's user or else the TLS handshake, then the
//! connection's task.
//!
//! With TLS, no event is delivered until both sides are authenticated. The TLS handshake counts
//! against the same deadline as the peer's first message.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::connection_task::{ConnectionEnd, ConnectionObserver, Side, run_observed};
use super::outbox::Shared;
use super::tcp::prepare;
use super::{Connection, OnEvent, TransportConfig};
use crate::error::Error;
use crate::frame::encode_frame;
use crate::message::{Message, RefusalReason};
use crate::same_user::check_same_user;

/// Runs a connection on its socket until it closes. An error means that it closed before the first
/// event.
pub(super) async fn establish_and_run<W: ConnectionObserver>(
    stream: TcpStream,
    remote: String,
    side: Side,
    settings: &TransportConfig,
    on_event: &OnEvent,
    shared: Arc<Shared>,
    observer: &W,
) -> Result<ConnectionEnd, Error> {
    // ORDER: before `prepare`, which may take the last free descriptor.
    if side == Side::Accepted
        && let Err(cause) = check_user(&stream, settings)
    {
        shared.mark_closed();
        if cause.kind() == io::ErrorKind::PermissionDenied {
            tokio::select! {
                _ = timeout(settings.handshake_timeout, refuse(stream, &cause, settings)) => {}
                () = shared.evicted.notified() => {}
            }
        }
        return Err(Error::Io { doing: "checking the peer's user", cause });
    }

    prepare(&stream, &settings.tcp, &shared);
    if let Some(tls) = &settings.tls {
        shared.disable_inline_sends();
        let secured = handshake_tls(tls, stream, side, settings, &shared, observer).await;
        return match secured {
            Ok(stream) => {
                Ok(run_observed(stream, remote, side, settings, on_event, shared, observer).await)
            }
            Err(error) => {
                shared.mark_closed();
                if matches!(error, Error::TlsHandshake { .. }) {
                    crate::limited!(tracing::warn!(%remote, "rejecting a peer: {error}"));
                } else if error.is_protocol_violation() {
                    crate::limited!(tracing::warn!(
                        %remote, %error,
                        "rejecting a peer: it violated the protocol before its greeting; check \
                         that it is meant to use this port, and TLS on both sides or on neither"
                    ));
                }
                Err(error)
            }
        };
    }
    Ok(run_observed(stream, remote, side, settings, on_event, shared, observer).await)
}

/// A process listens on another address than loopback without TLS only if it has `plaintext`.
fn check_user(stream: &TcpStream, settings: &TransportConfig) -> io::Result<()> {
    let is_open = settings.tls.is_some() || settings.plaintext;
    if is_open || !stream.local_addr()?.ip().to_canonical().is_loopback() {
        return Ok(());
    }

    check_same_user(stream).inspect_err(|error| {
        if !matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotConnected) {
            crate::limited!(tracing::warn!(%error, "rejecting a peer whose user is unknown"));
        }
    })
}

/// Answers the greeting of another user with the reason, and acts on nothing in it.
async fn refuse(
    stream: TcpStream,
    cause: &io::Error,
    settings: &TransportConfig,
) -> Result<(), Error> {
    let Connection { mut reader, mut writer } =
        Connection::new(stream, settings.idle_timeout, settings.stall_timeout);
    let Some(greeting) = reader.next().await? else { return Ok(()) };

    let text = format!("{cause}; connect as that user, or set `tls` or `plaintext = true`");
    crate::limited!(tracing::warn!("rejecting a peer: {text}"));
    let refusal = Message::Refuse { reason: RefusalReason::Denied, text };
    writer.send(encode_frame(&greeting.envelope, &refusal)?, Vec::new()).await?;
    writer.shutdown().await
}

/// Performs the TLS handshake, until its deadline or an eviction.
async fn handshake_tls<W: ConnectionObserver>(
    tls: &super::tls::Tls,
    stream: TcpStream,
    side: Side,
    settings: &TransportConfig,
    shared: &Shared,
    observer: &W,
) -> Result<super::tls::SecureStream<TcpStream>, Error> {
    use super::admission::PeerClass;
    use super::connection::timed_out;

    let limit = match side {
        Side::Accepted => settings.handshake_timeout,
        Side::Dialled => settings.connect_timeout,
    };
    let time_left = limit.saturating_sub(shared.created_at.elapsed());
    let handshake = async {
        match side {
            Side::Accepted => tls.accept(stream).await,
            Side::Dialled => tls.connect(stream).await,
        }
    };
    let (stream, identity) = tokio::select! {
        secured = timeout(time_left, handshake) => {
            secured.map_err(|_| timed_out("the TLS handshake", limit))??
        }
        () = shared.evicted.notified() => return Err(Error::Evicted),
    };
    if side == Side::Accepted {
        observer.on_identified(PeerClass::from_certificate(&identity))?;
    }
    // Set only here, so this cannot fail.
    shared.peer_identity.set(identity).ok();
    Ok(stream)
}
