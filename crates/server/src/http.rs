//! The server of read-only HTTP pages: one GET or HEAD request for each connection.
//!
//! It shares its process with a replica, so connections, their time and their bytes are bounded.
//! Off loopback it serves only with TLS, or if an administrator has allowed plaintext.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// A further connection replaces the oldest one, so silent clients lock nobody out.
const MAX_CONNECTIONS: usize = 32;
const MAX_REQUEST_BYTES: usize = 16 << 10;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Returns the page of a path.
pub(crate) type Pages = Arc<dyn Fn(&str) -> Response + Send + Sync>;

/// The protection of the pages.
#[derive(Clone, Debug)]
pub(crate) enum Transport {
    /// TLS, with the certificate chain and the key in this PEM file.
    Tls(PathBuf),
    /// Plaintext on any address.
    Plaintext,
    /// Plaintext on loopback addresses only.
    Loopback,
}

pub(crate) struct Response {
    pub(crate) status: &'static str,
    pub(crate) content_type: &'static str,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn ok(content_type: &'static str, body: impl Into<String>) -> Self {
        Self { status: "200 OK", content_type, body: body.into() }
    }

    pub(crate) fn error(status: &'static str, line: impl std::fmt::Display) -> Self {
        Self { status, content_type: "text/plain", body: format!("{line}\n") }
    }
}

/// Opens the port of the pages.
///
/// # Errors
/// The port is taken, the certificate is unusable, or `transport` does not permit the address.
pub(crate) async fn bind(address: &str, transport: &Transport) -> io::Result<TcpListener> {
    let found: Vec<SocketAddr> = lookup_host(address).await?.collect();
    match transport {
        Transport::Tls(file) => drop(acceptor(file)?),
        Transport::Loopback if !found.iter().all(|at| at.ip().is_loopback()) => {
            let text = "this is not a loopback address; set `metrics_tls` to a certificate file, \
                        or set `metrics_plaintext = true`";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        Transport::Loopback | Transport::Plaintext => {}
    }
    TcpListener::bind(&found[..]).await
}

/// Answers requests; never returns.
pub(crate) async fn serve(listener: TcpListener, transport: Transport, pages: Pages) {
    let mut open: VecDeque<JoinHandle<_>> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        open.retain(|task| !task.is_finished());
        if open.len() >= MAX_CONNECTIONS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
            drop(oldest.await);
        }
        let connection = connect(stream, transport.clone(), Arc::clone(&pages));
        open.push_back(tokio::spawn(timeout(CONNECTION_TIMEOUT, connection)));
    }
}

async fn connect(stream: TcpStream, transport: Transport, pages: Pages) -> io::Result<()> {
    let Transport::Tls(file) = transport else { return answer(stream, &pages).await };
    // The file is read for each connection, so a renewal needs no restart.
    let tls = acceptor(&file).inspect_err(|error| {
        tracing::warn!(
            %error,
            "a page is not served; repeat the request"
        )
    })?;
    answer(tls.accept(stream).await?, &pages).await
}

fn acceptor(file: &Path) -> io::Result<TlsAcceptor> {
    let read = || -> Result<ServerConfig, Box<dyn std::error::Error>> {
        let pem = std::fs::read(file)?;
        let chain = CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(&pem)?;
        #[expect(deprecated, reason = "the provider that the cluster's connections use")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ServerConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions()?.with_no_client_auth();
        Ok(builder.with_single_cert(chain, key)?)
    };
    let advice = "`metrics_tls` needs a PEM file with a certificate and its key";
    let config = read().map_err(|cause| format!("{}: {cause}; {advice}", file.display()));
    Ok(Arc::new(config.map_err(io::Error::other)?).into())
}

async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, pages: &Pages) -> io::Result<()> {
    let mut request = Vec::with_capacity(MAX_REQUEST_BYTES);
    while stream.read_buf(&mut request).await? > 0 {
        if let Some(response) = respond(&request, pages) {
            stream.write_all(response.as_bytes()).await?;
            break;
        }
    }
    stream.shutdown().await
}

/// Returns the response to a request; `None` if the request is incomplete.
fn respond(bytes: &[u8], pages: &Pages) -> Option<String> {
    let mut headers = [httparse::EMPTY_HEADER; 100];
    let mut request = httparse::Request::new(&mut headers);
    let is_complete = request.parse(bytes).map(|status| status.is_complete());
    let Response { status, content_type, body } = match (is_complete, request.method) {
        (Ok(false), _) if bytes.len() < MAX_REQUEST_BYTES => return None,
        (Ok(true), Some("GET" | "HEAD")) => {
            pages(request.path.and_then(|path| path.split('?').next()).unwrap_or_default())
        }
        (Ok(true), _) => Response::error("405 Method Not Allowed", "the pages are read-only"),
        _ => Response::error("400 Bad Request", "the request is malformed or too long"),
    };
    Some(format!(
        "HTTP/1.1 {status}\r\nContent-Type: {content_type}; charset=utf-8\r\nContent-Length: {}\r\n\
         Allow: GET, HEAD\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
         Content-Security-Policy: default-src 'self'; img-src data:\r\nConnection: close\r\n\r\n{}",
        body.len(),
        if request.method == Some("HEAD") { "" } else { &body }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn echo() -> Pages {
        Arc::new(|path| Response::ok("text/plain", path))
    }

    #[tokio::test]
    async fn plaintext_pages_leave_loopback_only_if_that_is_allowed() {
        let refused = bind("0.0.0.0:0", &Transport::Loopback).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        assert!(bind("0.0.0.0:0", &Transport::Tls("/dev/null".into())).await.is_err());
        assert!(bind("0.0.0.0:0", &Transport::Plaintext).await.is_ok());
    }

    #[tokio::test]
    async fn silent_clients_lose_their_connections_and_lock_nobody_out() {
        let listener = bind("127.0.0.1:0", &Transport::Loopback).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, Transport::Loopback, echo()));
        let mut clients = Vec::new();
        for _ in 0..=MAX_CONNECTIONS {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        for (client, is_served) in [(MAX_CONNECTIONS, true), (0, false)] {
            let mut text = String::new();
            drop(clients[client].write_all(b"GET /health HTTP/1.0\r\n\r\n").await);
            drop(clients[client].read_to_string(&mut text).await);
            assert_eq!(text.ends_with("/health"), is_served);
        }
    }

    #[test]
    fn only_reads_of_a_bounded_size_are_answered() {
        let ask = |request: &str| respond(request.as_bytes(), &echo());
        assert_eq!(ask("GET /a HTTP/1.1\r\n"), None);
        assert!(ask("GET /a?b HTTP/1.1\r\n\r\n").unwrap().ends_with("\r\n\r\n/a"));
        assert!(ask("HEAD /a HTTP/1.1\r\n\r\n").unwrap().ends_with("\r\n\r\n"));
        assert!(ask("POST /a HTTP/1.1\r\n\r\n").unwrap().starts_with("HTTP/1.1 405"));
        let endless = format!("GET /{}", "a".repeat(MAX_REQUEST_BYTES));
        assert!(ask(&endless).unwrap().starts_with("HTTP/1.1 400"));
    }
}
