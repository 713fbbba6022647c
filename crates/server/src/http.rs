//! The server of read-only HTTP pages: one GET or HEAD request for each connection.
//!
//! It shares its process with a replica, so connections, their time and their bytes are bounded.
//! Off loopback it serves only with TLS, or if an administrator has allowed plaintext.

use std::collections::VecDeque;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use outrigger_input::PemFile;
use outrigger_wal::internals::disk::check_key;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::host_names::{HostNames, name_of};

/// A further connection replaces the oldest one, so silent clients lock nobody out.
const MAX_CONNECTIONS: usize = 32;
const MAX_REQUEST_BYTES: usize = 16 << 10;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Load balancers ask for this page under names of their own, so it tells its status to everybody.
pub(crate) const HEALTH_PATH: &str = "/health";

/// What a process serves.
pub(crate) struct Pages {
    /// The names under which it answers.
    pub(crate) names: HostNames,
    /// Returns the page of a path.
    pub(crate) page: Box<dyn Fn(&str) -> Response + Send + Sync>,
}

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
    pub(crate) status: StatusCode,
    pub(crate) content_type: &'static str,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn ok(content_type: &'static str, body: impl Into<String>) -> Self {
        Self { status: StatusCode::OK, content_type, body: body.into() }
    }

    pub(crate) fn error(status: StatusCode, line: impl std::fmt::Display) -> Self {
        Self { status, content_type: "text/plain", body: format!("{line}\n") }
    }

    fn with_headers(self) -> hyper::http::Result<hyper::Response<String>> {
        hyper::Response::builder()
            .status(self.status)
            .header(header::CONTENT_TYPE, format!("{}; charset=utf-8", self.content_type))
            .header(header::ALLOW, "GET, HEAD")
            .header(header::CACHE_CONTROL, "no-store")
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header(header::CONTENT_SECURITY_POLICY, "default-src 'self'; img-src data:")
            .body(self.body)
    }
}

/// Opens the port of the pages.
///
/// # Errors
/// The port is taken, the certificate is unusable, or `transport` does not permit the address.
pub(crate) async fn bind(address: &str, transport: &Transport) -> io::Result<TcpListener> {
    let found: Vec<SocketAddr> = lookup_host(address).await?.collect();
    match transport {
        Transport::Tls(file) => check_certificate(file)?,
        Transport::Loopback if !found.iter().all(|address| address.ip().is_loopback()) => {
            let text = "this is not a loopback address; set `metrics_tls` to a certificate file, \
                        or set `metrics_plaintext = true`";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        Transport::Loopback | Transport::Plaintext => {}
    }
    TcpListener::bind(&found[..]).await
}

/// Checks that a file has a certificate and a key for the pages.
pub(crate) fn check_certificate(file: &Path) -> io::Result<()> {
    Certificate::read(file).map(drop)
}

/// Answers requests; never returns.
pub(crate) async fn serve(listener: TcpListener, transport: Transport, pages: Arc<Pages>) {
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
            // Waiting for the task makes sure that its socket is closed before the next one opens.
            oldest.abort();
            drop(oldest.await);
        }

        let connection = connect(stream, transport.clone(), Arc::clone(&pages));
        open.push_back(tokio::spawn(timeout(CONNECTION_TIMEOUT, connection)));
    }
}

async fn connect(stream: TcpStream, transport: Transport, pages: Arc<Pages>) -> io::Result<()> {
    let Transport::Tls(file) = transport else { return answer(stream, &pages, None).await };
    // The file is read for each connection, so a renewal needs no restart.
    let certificate = Certificate::read(&file).inspect_err(|error| {
        tracing::warn!(%error, "cannot read the certificate of the pages; correct the file");
    })?;
    answer(certificate.acceptor.accept(stream).await?, &pages, Some(&certificate)).await
}

struct Certificate {
    acceptor: TlsAcceptor,
    own: CertificateDer<'static>,
}

impl Certificate {
    fn read(file: &Path) -> io::Result<Self> {
        let name = file.display();
        check_key(file).map_err(|cause| io::Error::other(format!("{name}: {cause}")))?;

        let advice = "`metrics_tls` needs a PEM file with a certificate and its key";
        Self::load(file).map_err(|cause| io::Error::other(format!("{cause}; {advice}")))
    }

    fn load(file: &Path) -> Result<Self, Box<dyn std::error::Error>> {
        let pem = PemFile::read(file)?;
        let chain = pem.certificates()?;
        let own = chain[0].clone();

        #[expect(deprecated, reason = "the provider that the cluster's connections use")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, pem.key()?)
            .map_err(|cause| format!("{}: {cause}", file.display()))?;

        Ok(Self { acceptor: Arc::new(config).into(), own })
    }

    fn is_valid_for(&self, name: &str) -> bool {
        let Ok(own) = ParsedCertificate::try_from(&self.own) else { return false };
        let Ok(name) = ServerName::try_from(name) else { return false };
        verify_server_name(&own, &name).is_ok()
    }
}

/// Answers one request, and closes the connection.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    pages: &Pages,
    certificate: Option<&Certificate>,
) -> io::Result<()> {
    let service = service_fn(|request| ready(respond(&request, pages, certificate).with_headers()));

    http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .await
        .map_err(io::Error::other)
}

fn respond(
    request: &Request<Incoming>,
    pages: &Pages,
    certificate: Option<&Certificate>,
) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return Response::error(StatusCode::METHOD_NOT_ALLOWED, "the pages are read-only");
    }

    let path = request.uri().path();
    if is_for_own_name(request, pages, certificate) {
        (pages.page)(path)
    } else if path == HEALTH_PATH {
        Response { body: String::new(), ..(pages.page)(path) }
    } else {
        Response::error(
            StatusCode::MISDIRECTED_REQUEST,
            "the request has a host name that this process does not know; add it to \
             `metrics_hosts`",
        )
    }
}

/// Returns whether a request names this host. Otherwise a foreign web site could point its own name
/// at this address, and read the pages through a visitor's browser (DNS rebinding).
fn is_for_own_name(
    request: &Request<Incoming>,
    pages: &Pages,
    certificate: Option<&Certificate>,
) -> bool {
    // A request without `Host` passes, because only a browser can be misled, and it sends one.
    request.headers().get_all(header::HOST).iter().all(|host| {
        let name = name_of(&String::from_utf8_lossy(host.as_bytes()));
        pages.names.contains(&name)
            || certificate.is_some_and(|certificate| certificate.is_valid_for(&name))
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Sends the request, closes the sending half as `nc` does, and returns the response.
    async fn exchange(request: &str, certificate: Option<&Certificate>) -> String {
        let (mut client, server) = duplex(2 * MAX_REQUEST_BYTES);
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        answer(server, &echo(), certificate).await.ok();

        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    }

    fn echo() -> Arc<Pages> {
        let page = Box::new(|path: &str| Response::ok("text/plain", path));
        Arc::new(Pages { names: HostNames::new(Vec::new()), page })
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

    #[tokio::test]
    async fn a_foreign_name_gets_no_page_and_only_the_status_of_the_health() {
        let made = rcgen::generate_simple_self_signed(["pages.example".to_owned()]).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        let certificate = Certificate::read(file.path()).unwrap();
        let ask = async |path: &str, host: &str| {
            let request = format!("GET {path} HTTP/1.1\r\nhOsT: {host}\r\n\r\n");
            exchange(&request, Some(&certificate)).await
        };

        assert!(ask("/a", "pages.example:443").await.ends_with("/a"));
        assert!(ask("/a", "rebound.example").await.starts_with("HTTP/1.1 421"));
        let health = ask(HEALTH_PATH, "rebound.example").await;
        assert!(health.starts_with("HTTP/1.1 200"));
        assert!(health.ends_with("\r\n\r\n"));
    }

    #[tokio::test]
    async fn only_reads_of_a_bounded_size_are_answered() {
        let ask = async |request: &str| exchange(request, None).await;
        assert_eq!(ask("GET /a HTTP/1.1\r\n").await, "");
        assert!(ask("GET /a?b HTTP/1.1\r\n\r\n").await.ends_with("\r\n\r\n/a"));
        assert!(ask("HEAD /a HTTP/1.1\r\n\r\n").await.ends_with("\r\n\r\n"));
        assert!(ask("POST /a HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.1 405"));
        assert!(ask("\0\r\n\r\n").await.starts_with("HTTP/1.1 400"));

        let endless = format!("GET /{}", "a".repeat(MAX_REQUEST_BYTES));
        assert!(ask(&endless).await.starts_with("HTTP/1.1 431"));
    }
}
