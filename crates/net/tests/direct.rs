//! Frames that the sending thread writes directly to the TCP socket, without the connection's task.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use outrigger_net::Message;
use outrigger_net::internals::{Outbox, Side, TransportConfig, run_tcp_connection};
use outrigger_testkit::{TIMEOUT, eventually};
use outrigger_wal::Lsn;
use tokio::net::{TcpListener, TcpStream};

use crate::peers::{Events, events, head, send, shake_hands};
use crate::samples;

fn spawn(stream: TcpStream, side: Side) -> Events {
    let (on_event, events) = events();
    tokio::spawn(async move {
        // A side that only sends hears nothing, however long the test takes.
        let settings = TransportConfig::default().with_idle_timeout(TIMEOUT);
        run_tcp_connection(stream, "peer".into(), side, &settings, &on_event).await;
    });
    events
}

async fn sockets() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (dialled, accepted) =
        tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// Returns message number `n` of thread `thread`.
fn numbered(thread: u64, n: u64) -> Message {
    Message::Commit { commit: Lsn(n), retain_from: Lsn(thread) }
}

/// Four threads send small frames while the task writes large ones. A small frame must neither land
/// inside a large one nor overtake another one of its thread.
#[tokio::test]
async fn frames_of_concurrent_threads_arrive_whole_and_in_order() {
    const THREADS: u64 = 4;
    const FRAMES: u64 = 400;

    let (dialled, accepted) = sockets().await;
    let mut dialler = spawn(dialled, Side::Dialled);
    let mut acceptor = spawn(accepted, Side::Accepted);
    let (outbox, _accepted) = shake_hands(&mut dialler, &mut acceptor).await;
    let (data, body) = samples::data(Lsn(0), &samples::blocks(Lsn(0), &[10, 60_000]));

    for thread in 0..THREADS {
        let outbox = outbox.clone();
        let data = head(&data);
        let body = body.clone();
        std::thread::spawn(move || {
            for n in 0..FRAMES {
                eventually("the outbox has room", || {
                    outbox.try_send(head(&numbered(thread, n)), Vec::new()).is_ok()
                });

                if n % 5 == 0 {
                    eventually("the outbox has room", || {
                        outbox.try_send(data.clone(), body.clone()).is_ok()
                    });
                }
            }
        });
    }

    let mut next = BTreeMap::<u64, u64>::new();
    let mut large = 0;
    while large < THREADS * FRAMES / 5 || next.values().sum::<u64>() < THREADS * FRAMES {
        let (frame, _) = acceptor.frame().await;
        if let Message::Commit { commit, retain_from } = frame.message {
            let expected = next.entry(retain_from.0).or_default();
            assert_eq!(commit, Lsn(*expected), "of thread {}", retain_from.0);
            *expected += 1;
        } else {
            assert_eq!(frame.message, data);
            assert_eq!(samples::stored(&frame), body.concat());
            large += 1;
        }
    }
}

/// The socket accepts only a part of a frame. The rest must follow it, before any queued frame.
#[tokio::test]
async fn a_partly_written_frame_is_finished_first() {
    let (dialled, accepted) = sockets().await;
    let mut events = spawn(accepted, Side::Accepted);
    let mut raw = dialled.into_std().unwrap();
    raw.set_nonblocking(false).unwrap();

    let outbox = events.connected().await;
    outbox.open(outrigger_net::FrameLimits::REQUESTS);
    let body = |n: u64| vec![Bytes::from(vec![u8::try_from(n % 251).unwrap(); 3_333])];

    let mut sent = 0;
    // The window is larger than the buffers of the loopback sockets, so the last frames wait in the
    // queue.
    while outbox.try_send(head(&numbered(0, sent)), body(sent)).is_ok() {
        sent += 1;
    }
    assert!(outbox.queued_bytes() > 0, "the sockets took everything");

    let reader = tokio::task::spawn_blocking(move || {
        let frame_bytes = head(&numbered(0, 0)).len() + 3_333;
        for n in 0..sent {
            let mut frame = vec![0; frame_bytes];
            raw.read_exact(&mut frame).unwrap();
            let expected: Vec<u8> = [&head(&numbered(0, n))[..], &body(n)[0][..]].concat();
            assert!(frame == expected, "frame {n} of {sent}");
        }
    });
    reader.await.unwrap();
}

/// The socket must close even if somebody keeps the outbox.
#[tokio::test]
async fn a_connection_closes_although_its_outbox_is_still_held() {
    let (dialled, accepted) = sockets().await;
    let mut dialler = spawn(dialled, Side::Dialled);
    let mut acceptor = spawn(accepted, Side::Accepted);
    let (kept, also_kept): (Outbox, Outbox) = shake_hands(&mut dialler, &mut acceptor).await;
    kept.close();

    let (_, error) = acceptor.closed().await;
    assert!(error.is_none(), "{error:?}");
    drop(dialler.closed().await);
    send(&kept, &numbered(0, 0));
    send(&also_kept, &numbered(0, 0));
}
