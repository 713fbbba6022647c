//! What new credentials do to the connections that are open.
//!
//! Certificates were once checked only in the handshake, so a revoked client went on deleting rows.

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, SystemTime};

use outrigger_net::internals::Credentials;
use outrigger_net::{Error, Tls};
use rcgen::date_time_ymd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};

use crate::authority::{CertificateAuthority, params_for};

const PIPE_BYTES: usize = 1 << 14;
const SERVER: u8 = 2;
const LOST: u8 = 3;
const KEPT: u8 = 4;

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

/// Returns the credentials of an instance on the host whose certificate has this serial number.
fn instance(authority: &CertificateAuthority, serial: u8) -> Credentials {
    let host = authority.host(&format!("h{serial}"), serial);
    let name = format!("outrigger:instance:{}", outrigger_wal::InstanceId(serial.into()));
    authority.sign(params_for(&name, 100), Some(&host))
}

fn tls(authority: &CertificateAuthority, serial: u8) -> Tls {
    Tls::new(instance(authority, serial)).unwrap()
}

/// Returns the two ends of a connection: that of `dialler`, and that of `acceptor`.
async fn connect(dialler: &Tls, acceptor: &Tls) -> (Box<dyn Stream>, Box<dyn Stream>) {
    let (near, far) = duplex(PIPE_BYTES);
    let (dialled, accepted) = tokio::join!(dialler.connect(near), acceptor.accept(far));
    (Box::new(dialled.unwrap().0), Box::new(accepted.unwrap().0))
}

/// Returns connections of every kind between two parties, each with the end of `own` first.
async fn connect_in_every_way(own: &Tls, peer: &Tls) -> Vec<(Box<dyn Stream>, Box<dyn Stream>)> {
    let other_protocol = async |dialler: &Tls, acceptor: &Tls| {
        let (near, far) = duplex(PIPE_BYTES);
        let (dialled, accepted) = tokio::join!(
            dialler.connect_protocol(near, b"other"),
            acceptor.accept_protocol(far, b"other")
        );
        let dialled: Box<dyn Stream> = Box::new(dialled.unwrap().0);
        let accepted: Box<dyn Stream> = Box::new(accepted.unwrap().0);
        (dialled, accepted)
    };
    let swapped = |(dialled, accepted)| (accepted, dialled);

    vec![
        connect(own, peer).await,
        swapped(connect(peer, own).await),
        other_protocol(own, peer).await,
        swapped(other_protocol(peer, own).await),
    ]
}

async fn assert_open(one: &mut impl Stream, other: &mut impl Stream) {
    one.write_u8(1).await.unwrap();
    assert_eq!(other.read_u8().await.unwrap(), 1);
    other.write_u8(2).await.unwrap();
    assert_eq!(one.read_u8().await.unwrap(), 2);
}

async fn assert_closed(own: &mut impl Stream, peer: &mut impl Stream, reason: &str) {
    peer.write_u8(1).await.unwrap();
    for error in [own.read_u8().await.unwrap_err(), own.write_u8(2).await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::ConnectionAborted);
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn a_revocation_closes_the_connections_of_its_party_and_no_others() {
    let mut authority = CertificateAuthority::new();
    let own = tls(&authority, SERVER);
    let mut lost = connect_in_every_way(&own, &tls(&authority, LOST)).await;
    let mut kept = connect_in_every_way(&own, &tls(&authority, KEPT)).await;

    // The second byte is decrypted before the revocation, and must not be delivered after it.
    for (own, peer) in &mut lost {
        peer.write_all(&[1, 2]).await.unwrap();
        own.read_u8().await.unwrap();
    }

    authority.revoked_serials = vec![LOST];
    own.renew(instance(&authority, SERVER)).unwrap();

    for (own, peer) in &mut lost {
        assert_closed(own, peer, "its certificate was revoked").await;
    }
    for (own, peer) in &mut kept {
        assert_open(own, peer).await;
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[tokio::test]
async fn a_revocation_wakes_a_waiting_reader_and_a_waiting_writer() {
    let mut authority = CertificateAuthority::new();
    let own = tls(&authority, SERVER);
    let (_silent, accepted) = connect(&tls(&authority, LOST), &own).await;
    let (mut reader, mut writer) = split(accepted);

    let bytes = vec![0; 64 * PIPE_BYTES];
    let mut reading = pin!(reader.read_u8());
    let mut writing = pin!(writer.write_all(&bytes));
    let tasks = [Arc::<Woken>::default(), Arc::default()];
    let [read_waker, write_waker] = tasks.clone().map(Waker::from);
    let mut read_context = Context::from_waker(&read_waker);
    let mut write_context = Context::from_waker(&write_waker);
    assert!(reading.as_mut().poll(&mut read_context).is_pending());
    assert!(writing.as_mut().poll(&mut write_context).is_pending());
    let woken = || tasks.each_ref().map(|task| task.0.load(Ordering::SeqCst));
    assert_eq!(woken(), [false, false]);

    authority.revoked_serials = vec![LOST];
    own.renew(instance(&authority, SERVER)).unwrap();

    assert_eq!(woken(), [true, true]);
    assert!(matches!(reading.poll(&mut read_context), Poll::Ready(Err(_))));
    assert!(matches!(writing.poll(&mut write_context), Poll::Ready(Err(_))));
}

#[tokio::test]
async fn a_revocation_during_a_handshake_applies_to_it() {
    let mut authority = CertificateAuthority::new();
    let own = tls(&authority, SERVER);
    let lost = tls(&authority, LOST);
    let (near, far) = duplex(PIPE_BYTES);
    let mut accepting = pin!(own.accept(far));
    assert!(accepting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    authority.revoked_serials = vec![LOST];
    own.renew(instance(&authority, SERVER)).unwrap();

    let error = tokio::join!(lost.connect(near), accepting).1.unwrap_err();
    assert!(matches!(&error, Error::TlsHandshake { text } if text.contains("revoked")), "{error}");
}

#[tokio::test]
async fn removing_an_authority_closes_the_connections_that_rest_on_it() {
    let old = CertificateAuthority::new();
    let new = CertificateAuthority::new();
    let trusting_both = |authority, serial| {
        let roots = [&old, &new].map(|root| instance(root, serial).trusted_roots).concat();
        let revocation_lists = Vec::new();
        Credentials { trusted_roots: roots, revocation_lists, ..instance(authority, serial) }
    };
    let own = Tls::new(trusting_both(&old, SERVER)).unwrap();
    let mut lost = connect(&own, &Tls::new(trusting_both(&old, LOST)).unwrap()).await;
    let mut kept = connect(&own, &Tls::new(trusting_both(&new, KEPT)).unwrap()).await;

    own.renew(trusting_both(&new, SERVER)).unwrap();
    assert_open(&mut lost.0, &mut lost.1).await;

    own.renew(instance(&new, SERVER)).unwrap();
    assert_closed(&mut lost.0, &mut lost.1, "of another authority").await;
    assert_open(&mut kept.0, &mut kept.1).await;
}

/// The certificate of every process expires after a day, while its connections last.
#[tokio::test]
async fn a_renewal_keeps_a_connection_whose_certificate_has_expired_since() {
    let authority = CertificateAuthority::new();
    let own = tls(&authority, SERVER);

    // A slow machine may not finish the handshake in time, and then tries with a longer life.
    let mut life = Duration::from_secs(1);
    let (mut dialled, mut accepted, credentials) = loop {
        life *= 2;
        let mut params = params_for("outrigger:client:app", KEPT);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        params.not_after = date_time_ymd(1970, 1, 1) + now + life;
        let credentials = authority.sign(params.clone(), None);
        let Ok(client) = Tls::new(authority.sign(params, None)) else { continue };

        let (near, far) = duplex(PIPE_BYTES);
        if let (Ok(dialled), Ok(accepted)) = tokio::join!(client.connect(near), own.accept(far))
            && credentials.check(Duration::ZERO).is_ok()
        {
            break (dialled.0, accepted.0, credentials);
        }
    };
    outrigger_testkit::eventually("the certificate has expired", || {
        credentials.check(Duration::ZERO).is_err()
    });

    own.renew(instance(&authority, SERVER)).unwrap();
    assert_open(&mut dialled, &mut accepted).await;
}

#[tokio::test]
async fn a_connection_is_closed_however_many_others_have_come_and_gone() {
    let mut authority = CertificateAuthority::new();
    let own = tls(&authority, SERVER);
    let lost = tls(&authority, LOST);
    let mut open = Vec::new();
    for _ in 0..6 {
        open.push(connect(&lost, &own).await);
        drop(connect(&lost, &own).await);
    }

    authority.revoked_serials = vec![LOST];
    own.renew(instance(&authority, SERVER)).unwrap();

    for (peer, own) in &mut open {
        assert_closed(own, peer, "revoked").await;
    }
}
