//! TLS connections with valid and with invalid peers.
//!
//! Each refusal is checked on the protected side: there is no event, and the listener counts it.
#![expect(deprecated, reason = "the tests use the same provider as the code")]

use std::sync::Arc;
use std::time::Duration;

use outrigger_net::internals::{
    Credentials, Dialer, Listener, PeerEvent, PeerIdentity, Side, TransportConfig, dial,
    run_tcp_connection,
};
use outrigger_net::{Capabilities, Error, History, Message, Role, Tls};
use outrigger_wal::{InstanceId, LogId, Lsn};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::authority::{CertificateAuthority, params_for, valid_between};
use crate::peers::{Events, events, head, open, send};
use crate::samples;

const A: InstanceId = InstanceId(0xA);
const B: InstanceId = InstanceId(0xB);

fn instance(id: InstanceId) -> String {
    format!("outrigger:instance:{id}")
}

fn settings(credentials: Credentials) -> TransportConfig {
    let patient = TransportConfig::default().with_idle_timeout(outrigger_testkit::TIMEOUT);
    patient.with_tls(Some(Tls::new(credentials).unwrap()))
}

async fn listen(settings: &TransportConfig) -> (Listener, Events) {
    let (on_event, events) = events();
    (Listener::bind("127.0.0.1:0", settings.clone(), on_event).await.unwrap(), events)
}

fn dial_listener(listener: &Listener, settings: &TransportConfig) -> (Dialer, Events) {
    let (on_event, events) = events();
    (dial(vec![listener.local_addr().to_string()], settings.clone(), on_event), events)
}

fn hello(role: Role, from: InstanceId) -> Message {
    let to = InstanceId::default();
    let log = LogId(1);
    let history = History::default();
    Message::Hello { role, from, to, log, capabilities: Capabilities::CURRENT, history }
}

fn welcome(from: InstanceId) -> Message {
    Message::Welcome {
        from,
        protocol: 1,
        capabilities: Capabilities::CURRENT,
        history: History::default(),
    }
}

/// Two instances on two hosts.
struct Pair {
    authority: CertificateAuthority,
    a: TransportConfig,
    b: TransportConfig,
}

fn pair() -> Pair {
    let authority = CertificateAuthority::new();
    let h1 = authority.host("h1", 10);
    let h2 = authority.host("h2", 20);
    let a = settings(authority.sign(params_for(&instance(A), 11), Some(&h1)));
    let b = settings(authority.sign(params_for(&instance(B), 21), Some(&h2)));
    Pair { authority, a, b }
}

#[tokio::test]
async fn both_sides_are_authenticated_and_blocks_arrive_whole() {
    let Pair { a, b, .. } = pair();
    let (listener, mut acceptor) = listen(&b).await;
    let (_dialer, mut dialler) = dial_listener(&listener, &a);
    let dialled = dialler.connected().await;
    assert_eq!(dialled.peer_identity(), Some(&PeerIdentity::Instance { id: B, host: "h2".into() }));

    send(&dialled, &hello(Role::Primary, A));
    let accepted = acceptor.connected().await;
    assert_eq!(
        accepted.peer_identity(),
        Some(&PeerIdentity::Instance { id: A, host: "h1".into() })
    );
    assert_eq!(acceptor.frame().await.0.message, hello(Role::Primary, A));

    send(&accepted, &welcome(B));
    open(&accepted);
    assert_eq!(dialler.frame().await.0.message, welcome(B));

    open(&dialled);
    let (data, body) = samples::data(Lsn(0), &samples::blocks(Lsn(0), &[10, 200_000, 0]));
    for n in 0..20 {
        let commit = Message::Commit { commit: Lsn(n * 4096), retain_from: Lsn(0) };
        send(&dialled, &commit);
        dialled.try_send(head(&data), body.clone()).unwrap();
        assert_eq!(acceptor.frame().await.0.message, commit);
        assert!(
            samples::stored(&acceptor.frame().await.0) == body.concat(),
            "block {n} has changed"
        );
    }

    dialled.close();
    assert!(acceptor.closed().await.1.is_none(), "an orderly close");
}

/// A mirror obeys its primary, so a peer must not be able to claim the primary's identity.
#[tokio::test]
async fn a_greeting_for_another_instance_is_rejected() {
    let Pair { a, b, .. } = pair();
    let (listener, mut acceptor) = listen(&b).await;
    for wrong_hello in [hello(Role::Primary, B), hello(Role::Instance, InstanceId(0xC))] {
        let (_dialer, mut dialler) = dial_listener(&listener, &a);
        send(&dialler.connected().await, &wrong_hello);
        let _accepted = acceptor.connected().await;
        let (_, error) = acceptor.closed().await;
        assert!(matches!(error, Some(Error::IdentityMismatch { .. })), "{error:?}");
    }
    assert_eq!((listener.counters().protocol_violations, listener.counters().opened), (2, 0));

    let (_dialer, mut dialler) = dial_listener(&listener, &a);
    send(&dialler.connected().await, &hello(Role::Primary, A));
    let accepted = acceptor.connected().await;
    let _greeting = acceptor.frame().await;
    send(&accepted, &welcome(A));
    let (_, error) = dialler.closed().await;
    assert!(matches!(error, Some(Error::IdentityMismatch { .. })), "{error:?}");
}

#[tokio::test]
async fn invalid_certificates_are_refused_before_any_event() {
    let Pair { mut authority, .. } = pair();
    let h1 = authority.host("h1", 10);
    let h3 = authority.host("h3", 30);
    let revoked_host = authority.host("h4", 40);
    authority.revoked_serials = vec![40, 50];
    let b = settings(authority.sign(params_for(&instance(B), 21), Some(&authority.host("h2", 20))));
    let (listener, mut acceptor) = listen(&b).await;

    let good = params_for(&instance(A), 11);
    let of_two_hosts = {
        let mut long = authority.sign(good.clone(), Some(&h1));
        long.chain.push(h3.der().clone());
        long
    };
    let of_a_forged_host = {
        let forged = CertificateAuthority::below(&h1, "h9", 90);
        let mut long = authority.sign(good.clone(), Some(&forged));
        long.chain.push(h1.der().clone());
        long
    };
    let mut two_names = good.clone();
    two_names.subject_alt_names.extend(params_for(&instance(B), 11).subject_alt_names);
    let stranger = CertificateAuthority::new();
    let cases = [
        ("expired", authority.sign(valid_between(good.clone(), -2, -1), Some(&h1))),
        ("not valid yet", authority.sign(valid_between(good.clone(), 1, 2), Some(&h1))),
        ("of another authority", stranger.sign(good.clone(), Some(&stranger.host("h1", 10)))),
        ("of a revoked host", authority.sign(good.clone(), Some(&revoked_host))),
        ("revoked", authority.sign(params_for("outrigger:operator:eve", 50), None)),
        ("an operator by a host", authority.sign(params_for("outrigger:operator:x", 9), Some(&h1))),
        ("another host by a host", authority.sign(params_for("outrigger:host:h3", 9), Some(&h1))),
        ("an instance by nobody", authority.sign(good.clone(), None)),
        ("no name", authority.sign(params_for("https://example.org", 9), None)),
        ("two hosts", of_two_hosts),
        ("of an authority below a host", of_a_forged_host),
        ("two names", authority.sign(two_names, Some(&h1))),
    ];
    let count = cases.len() as u64;
    for (what, credentials) in cases {
        // `Tls::new` rejects these certificates, so the test presents them with the bare TLS
        // library.
        let text = refusal_for(&listener, Some(credentials)).await;
        assert!(text.contains("alert"), "{what}: {text}");
    }

    let text = refusal_for(&listener, None).await;
    assert!(text.contains("CertificateRequired"), "{text}");
    assert!(acceptor.try_next().is_none());
    let seen = listener.counters();
    assert_eq!((seen.protocol_violations, seen.closed, seen.opened), (count + 1, count + 1, 0));
}

#[tokio::test]
async fn a_chain_may_end_with_the_root_which_then_counts_as_no_host() {
    let authority = CertificateAuthority::new();
    let host = authority.host("h1", 10);
    let server = Tls::new(authority.sign(params_for(&instance(B), 21), Some(&host))).unwrap();
    for (name, signer, is_valid) in [
        ("outrigger:operator:ann", None, true),
        ("outrigger:operator:eve", Some(&host), false),
        (&instance(A), Some(&host), true),
        (&instance(A), None, false),
    ] {
        let mut shown = authority.sign(params_for(name, 11), signer);
        shown.chain.push(shown.trusted_roots[0].clone());
        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting = bare_client(Some(shown)).connect("any".try_into().unwrap(), near);
        assert_eq!(tokio::join!(connecting, server.accept(far)).1.is_ok(), is_valid, "{name}");
    }
}

/// Returns a client that shows any credentials, and resumes sessions if a server lets it.
fn bare_client(shown: Option<Credentials>) -> tokio_rustls::TlsConnector {
    use rustls::ClientConfig;

    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer(provider)));

    let client = match shown {
        Some(Credentials { chain, key, .. }) => client.with_client_auth_cert(chain, key).unwrap(),
        None => client.with_no_client_auth(),
    };
    tokio_rustls::TlsConnector::from(Arc::new(client))
}

/// Returns the error that a peer with these credentials gets.
async fn refusal_for(listener: &Listener, shown: Option<Credentials>) -> String {
    let stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    let mut stream = bare_client(shown).connect("any".try_into().unwrap(), stream).await.unwrap();
    // Data after the handshake has no effect either.
    drop(stream.write_all(&head(&hello(Role::Client, InstanceId::default()))).await);
    let error = stream.read_to_end(&mut Vec::new()).await.unwrap_err();
    error.to_string()
}

#[derive(Debug)]
struct AcceptAnyServer(Arc<rustls::crypto::CryptoProvider>);

impl rustls::client::danger::ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &[rustls::pki_types::CertificateDer<'_>],
        _: &rustls::pki_types::ServerName<'_>,
        _: &[u8],
        _: rustls::pki_types::UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        unreachable!()
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[tokio::test]
async fn a_dialler_rejects_a_server_with_an_invalid_certificate() {
    let Pair { a, b, authority } = pair();
    let stranger = CertificateAuthority::new();
    let false_b = stranger.sign(params_for(&instance(B), 21), Some(&stranger.host("h2", 20)));
    let operator = settings(authority.sign(params_for("outrigger:operator:ann", 5), None));
    let (listener, mut acceptor) = listen(&settings(false_b)).await;
    let (_dialer, mut dialler) = dial_listener(&listener, &a);
    let event = dialler.next().await;
    assert!(
        matches!(&event, PeerEvent::Unreachable { error: Error::TlsHandshake { .. }, .. }),
        "{event:?}"
    );
    assert!(acceptor.try_next().is_none());
    drop(b);

    // An administrator's certificate cannot serve as an instance's: the answer contradicts the
    // certificate.
    let (listener, mut acceptor) = listen(&operator).await;
    let (_dialer, mut dialler) = dial_listener(&listener, &a);
    send(&dialler.connected().await, &hello(Role::Instance, A));
    let accepted = acceptor.connected().await;
    let _greeting = acceptor.frame().await;
    send(&accepted, &welcome(InstanceId::default()));
    assert!(matches!(dialler.closed().await.1, Some(Error::IdentityMismatch { .. })));
}

#[tokio::test]
async fn authenticated_peers_stay_and_clients_use_no_reserved_connections() {
    let Pair { authority, a, b } = pair();
    let b = b.with_max_clients(1).with_reserved_connections(1).with_max_unidentified(1);
    let (listener, mut acceptor) = listen(&b).await;
    let app = settings(authority.sign(params_for("outrigger:client:app", 5), None)).tls.unwrap();
    let stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    let (_first, _) = app.connect(stream).await.unwrap();
    let client = acceptor.connected().await;
    assert_eq!(client.peer_identity(), Some(&PeerIdentity::Client("app".into())));
    let stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    let (mut second, _) = app.connect(stream).await.unwrap();
    drop(second.read_to_end(&mut Vec::new()).await);
    assert_eq!(listener.counters().over_limit, 1);

    let mut silent = Vec::new();
    for _ in 0..5 {
        silent.push(TcpStream::connect(listener.local_addr()).await.unwrap());
    }
    let (_dialer, mut dialler) = dial_listener(&listener, &a);
    send(&dialler.connected().await, &hello(Role::Primary, A));
    // There was no event for the second client. The first one is still connected, although it has
    // not sent a greeting.
    let primary = acceptor.connected().await;
    assert_eq!(primary.peer_identity(), Some(&PeerIdentity::Instance { id: A, host: "h1".into() }));
    assert_eq!(acceptor.frame().await.0.message, hello(Role::Primary, A));
}

#[tokio::test]
async fn plaintext_and_tls_refuse_each_other_and_report_the_cause() {
    let Pair { a, b, .. } = pair();
    let (listener, mut acceptor) = listen(&b).await;
    let plain = TransportConfig::default();
    let (_dialer, mut dialler) = dial_listener(&listener, &plain);
    send(&dialler.connected().await, &hello(Role::Client, InstanceId::default()));
    let (_, error) = dialler.closed().await;
    let error = error.expect("it was refused").to_string();
    assert!(error.contains("accepts no connection without a certificate"), "{error}");
    assert!(acceptor.try_next().is_none());

    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0; 64], &[0xFF; 64]] {
        let mut stream = TcpStream::connect(listener.local_addr()).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        drop(stream.read_to_end(&mut Vec::new()).await);
    }
    assert!(acceptor.try_next().is_none());

    let (listener, mut acceptor) = listen(&plain).await;
    let (_dialer, mut dialler) = dial_listener(&listener, &a);
    let _accepted = acceptor.connected().await;
    let (_, error) = acceptor.closed().await;
    let error = error.expect("the peer sends no frames").to_string();
    assert!(error.contains("TLS, which this side does not expect"), "{error}");
    assert!(matches!(dialler.next().await, PeerEvent::Unreachable { .. }));
}

#[tokio::test]
async fn renewed_certificates_keep_a_connection_until_they_revoke_its_peer() {
    let Pair { mut authority, a, b } = pair();
    let (listener, mut acceptor) = listen(&b).await;
    let (_first, mut dialler) = dial_listener(&listener, &a);
    let dialled = dialler.connected().await;
    send(&dialled, &hello(Role::Primary, A));
    let accepted = acceptor.connected().await;
    let _greeting = acceptor.frame().await;
    open(&accepted);

    let h2 = authority.host("h2", 22);
    let tls = b.tls.clone().unwrap();
    tls.renew(authority.sign(params_for(&instance(B), 23), Some(&h2))).unwrap();
    let expired = authority.sign(valid_between(params_for(&instance(B), 24), -2, -1), Some(&h2));
    assert!(
        matches!(tls.renew(expired), Err(Error::Credentials { .. })),
        "an expired certificate is rejected"
    );

    let commit = Message::Commit { commit: Lsn(4096), retain_from: Lsn(0) };
    send(&dialled, &commit);
    assert_eq!(acceptor.frame().await.0.message, commit);

    // The host of A is revoked. B loads the new revocation list, and closes A's connection.
    authority.revoked_serials = vec![10];
    tls.renew(authority.sign(params_for(&instance(B), 25), Some(&h2))).unwrap();
    send(&dialled, &commit);
    let error = acceptor.closed().await.1.expect("it was closed for a reason").to_string();
    assert!(error.contains("is no longer accepted: its certificate was revoked"), "{error}");

    let (_second, mut refused) = dial_listener(&listener, &a);
    // A dialler learns of the refusal with the first read.
    let _dialled = refused.connected().await;
    let (_, error) = refused.closed().await;
    assert!(error.expect("it was refused").to_string().contains("CertificateRevoked"));
    assert!(acceptor.try_next().is_none());

    // A gets a certificate from a host that is not revoked, and can connect again.
    let h1 = authority.host("h1", 12);
    a.tls.as_ref().unwrap().renew(authority.sign(params_for(&instance(A), 13), Some(&h1))).unwrap();
    let (_third, mut dialler) = dial_listener(&listener, &a);
    let _dialled = dialler.connected().await;
    let _accepted = acceptor.connected().await;
}

/// The TLS library alone would buffer 64 KiB of an endless handshake.
#[tokio::test]
async fn an_endless_handshake_is_cut_off_at_the_read_limit() {
    let Pair { b, .. } = pair();
    let (here, mut there) = tokio::io::duplex(512);
    let tls = b.tls.unwrap();
    let accepting = tokio::spawn(async move { tls.accept(here).await.map(|_| ()) });

    // Records of a ClientHello with a stated length of 60,000 bytes.
    let mut record = vec![0x16, 3, 1, 0x10, 0, 1, 0, 0xEA, 0x60];
    record.resize(5 + 0x1000, 7);

    let mut sent = 0;
    while there.write_all(&record).await.is_ok() {
        sent += record.len();
        record[5..9].fill(7);
        assert!(sent < 64 * 1024);
    }

    assert!(sent <= 20 * 1024, "{sent}");
    let error = accepting.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::TlsHandshake { .. }), "{error}");
}

#[tokio::test]
async fn the_greeting_deadline_includes_the_tls_handshake() {
    let Pair { a, b, .. } = pair();
    let (listener, mut acceptor) = listen(&b).await;
    let mut silent = TcpStream::connect(listener.local_addr()).await.unwrap();
    let stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    let (mut proved, _) = a.tls.unwrap().connect(stream).await.unwrap();
    let _accepted = acceptor.connected().await;

    tokio::time::pause();
    let began = Instant::now();
    drop(silent.read_to_end(&mut Vec::new()).await);
    drop(proved.read_to_end(&mut Vec::new()).await);
    assert!(began.elapsed() <= b.handshake_timeout + Duration::from_millis(1));
    assert!(matches!(acceptor.closed().await.1, Some(Error::TimedOut { .. })));
    assert_eq!(listener.counters().timed_out, 2);
}

#[tokio::test]
async fn run_tcp_reports_a_failed_tls_handshake() {
    let Pair { a, .. } = pair();
    let (listener, _acceptor) = listen(&TransportConfig::default()).await;
    let (on_event, mut events) = events();
    let stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    assert!(!run_tcp_connection(stream, "b".into(), Side::Dialled, &a, &on_event).await);
    assert!(events.try_next().is_none());
}

#[tokio::test]
async fn no_session_is_resumed() {
    let Pair { authority, b, .. } = pair();
    let (listener, mut acceptor) = listen(&b).await;
    let client = bare_client(Some(authority.sign(params_for("outrigger:client:app", 9), None)));
    for _ in 0..2 {
        let stream = TcpStream::connect(listener.local_addr()).await.unwrap();
        let mut stream = client.connect("any".try_into().unwrap(), stream).await.unwrap();
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
        // A ticket would arrive before the connection closes.
        acceptor.connected().await.close();
        drop(stream.read_to_end(&mut Vec::new()).await);
        acceptor.closed().await;
    }
}

#[tokio::test]
async fn older_versions_of_tls_are_refused() {
    const ALERT: u8 = 21;
    const PROTOCOL_VERSION: u8 = 70;

    let (listener, _acceptor) = listen(&pair().b).await;

    // A ClientHello of TLS 1.2 that offers ECDHE, ECDSA and AES-128-GCM (RFC 5246, 7.4.1.2).
    let extensions = [0, 13, 0, 4, 0, 2, 4, 3, 0, 10, 0, 4, 0, 2, 0, 23, 0, 11, 0, 2, 1, 0];
    let head = [22, 3, 1, 0, 69, 1, 0, 0, 65, 3, 3];
    let hello = [&head[..], &[7; 32], &[0, 0, 2, 0xC0, 0x2B, 1, 0, 0, 22], &extensions].concat();
    let mut stream = TcpStream::connect(listener.local_addr()).await.unwrap();
    stream.write_all(&hello).await.unwrap();

    let mut answer = [0; 7];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!((answer[0], answer[6]), (ALERT, PROTOCOL_VERSION));
}
