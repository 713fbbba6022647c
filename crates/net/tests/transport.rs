//! Connections from the view of the state machines behind them: over pipes in memory, and mostly
//! with a paused clock.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::Service;
use outrigger_net::internals::{
    Outbox, OutboxFull, PeerEvent, Side, TransportConfig, run_connection, split_blocks,
};
use outrigger_net::{Connection, Error, FrameLimits, Message, RefusalReason};
use outrigger_wal::Lsn;
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf, duplex,
};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::peers::{Events, events, head, keep_alive, open, send, shake_hands};
use crate::samples;

fn spawn(io: DuplexStream, side: Side, settings: &TransportConfig) -> (JoinHandle<()>, Events) {
    let (on_event, events) = events();
    let settings = settings.clone();
    let task = tokio::spawn(async move {
        run_connection(io, "pipe".into(), side, &settings, &on_event).await;
    });
    (task, events)
}

/// Returns the two sides of a connection after their handshake.
async fn pair(settings: &TransportConfig, pipe_bytes: usize) -> [(Outbox, Events); 2] {
    let (here, there) = duplex(pipe_bytes);
    let (_, mut dialler) = spawn(here, Side::Dialled, settings);
    let (_, mut acceptor) = spawn(there, Side::Accepted, settings);
    let (dialled, accepted) = shake_hands(&mut dialler, &mut acceptor).await;
    [(dialled, dialler), (accepted, acceptor)]
}

/// Returns one side of an open connection, and the raw pipe to it.
async fn half(settings: &TransportConfig, pipe_bytes: usize) -> (Outbox, Events, DuplexStream) {
    let (here, mut raw) = duplex(pipe_bytes);
    let (_, mut events) = spawn(here, Side::Accepted, settings);
    raw.write_all(&head(&samples::hello(1))).await.unwrap();
    let outbox = events.connected().await;
    let _greeting = events.frame().await;
    open(&outbox);
    (outbox, events, raw)
}

fn commit(pages: u64) -> Message {
    Message::Commit { commit: Lsn(pages * 4096), retain_from: Lsn(0) }
}

#[tokio::test]
async fn frames_arrive_in_order_with_their_blocks() {
    let [(dialled, _dialler), (accepted, mut acceptor)] =
        pair(&TransportConfig::default(), 1000).await;
    let blocks = samples::blocks(Lsn(0), &[10, 200_000, 0]);
    let (data, body) = samples::data(Lsn(0), &blocks);
    for n in 0..3 {
        send(&dialled, &commit(n));
        dialled.try_send(head(&data), body.clone()).unwrap();
    }

    for n in 0..3 {
        assert_eq!(acceptor.frame().await.0.message, commit(n));
        let (frame, _) = acceptor.frame().await;
        assert_eq!(frame.message, data);
        assert_eq!(samples::stored(&frame), body.concat());
    }
    assert_eq!(accepted.queued_bytes(), 0);
}

#[tokio::test]
async fn a_client_that_never_pauses_leaves_the_thread_to_others() {
    let (_outbox, mut events, mut raw) = half(&TransportConfig::default(), 1 << 20).await;
    let request = head(&Message::Request { op: 1, service: Service::Rows, body: Bytes::new() });
    raw.write_all(&request.repeat(1000)).await.unwrap();

    let other_task = tokio::spawn(async move {
        let mut received = 0;
        while received < 1000 {
            events.next().await;
            let in_one_turn = 1 + std::iter::from_fn(|| events.try_next()).count();
            assert!(in_one_turn <= 16, "{in_one_turn} requests came before this task's turn");
            received += in_one_turn;
        }
    });
    other_task.await.unwrap();
}

/// Large blocks arrive page-aligned and padded with zeros, ready for direct I/O. Small blocks would
/// waste their pages.
#[tokio::test]
async fn large_blocks_arrive_in_pages_of_their_own() {
    let [(dialled, _dialler), (_accepted, mut acceptor)] =
        pair(&TransportConfig::default(), 70_000).await;
    for sizes in [&[200_000, 50_001, 0][..], &[100_000], &[4096 * 30 - 200, 90_000]] {
        let blocks = samples::blocks(Lsn(0), sizes);
        let (data, body) = samples::data(Lsn(0), &blocks);
        dialled.try_send(head(&data), body.clone()).unwrap();

        let (frame, _) = acceptor.frame().await;
        let Message::Data { start, lens, .. } = &frame.message else { panic!("no Data") };
        let got = split_blocks(*start, lens, frame.body.clone(), samples::LOG).unwrap();
        assert_eq!(got.len(), sizes.len());

        for (got, sent) in got.iter().zip(&blocks) {
            assert_eq!((got.stored(), got.hash_after()), (sent.stored(), sent.hash_after()));
            let pages = got.pages().expect("it is page-aligned");
            assert!(pages.as_ptr().addr().is_multiple_of(4096));
            assert!(pages.len().is_multiple_of(4096));
        }
    }

    let blocks = samples::blocks(Lsn(0), &[10; 400]);
    let (data, body) = samples::data(Lsn(0), &blocks);
    dialled.try_send(head(&data), body.clone()).unwrap();
    let (frame, _) = acceptor.frame().await;
    assert_eq!(frame.body, body.concat());
}

#[tokio::test(start_paused = true)]
async fn progress_keepalives_are_sent_while_a_large_frame_arrives() {
    let (outbox, mut events, mut raw) = half(&TransportConfig::default(), 100_000).await;
    outbox.set_progress_keepalive(head(&Message::Keepalive));
    let blocks = samples::blocks(Lsn(0), &[400_000]);
    let (data, body) = samples::data(Lsn(0), &blocks);
    let frame = [head(&data), body.concat().into()].concat();

    let mut receipt = vec![0; head(&Message::Keepalive).len()];
    for part in frame.chunks(50_000).take(7) {
        raw.write_all(part).await.unwrap();
        tokio::time::sleep(Duration::from_millis(60)).await;
    }

    for _ in 0..5 {
        raw.read_exact(&mut receipt).await.unwrap();
        assert_eq!(receipt, head(&Message::Keepalive));
    }

    assert!(events.try_next().is_none(), "the frame is incomplete");
    raw.write_all(&frame[350_000..]).await.unwrap();
    assert_eq!(events.frame().await.0.message, data);
}

#[tokio::test]
async fn a_full_outbox_refuses_frames_and_announces_space_once() {
    let settings = TransportConfig::default().with_send_window_bytes(10_000);
    let (outbox, mut events, mut raw) = half(&settings, 64).await;
    let body = || vec![Bytes::from(vec![7; 900])];
    let mut sent = 0;
    while outbox.try_send(head(&commit(1)), body()).is_ok() {
        sent += 1;
        assert!(outbox.queued_bytes() <= 10_000);
    }
    assert_eq!(sent, 9, "1016 bytes each");
    assert_eq!(outbox.try_send(head(&commit(1)), body()), Err(OutboxFull));
    assert!(events.try_next().is_none());

    let mut drained = vec![0; sent * 1016];
    raw.read_exact(&mut drained).await.unwrap();
    assert!(matches!(events.next().await, PeerEvent::Writable { id } if id == outbox.id()));
    outbox.try_send(head(&commit(2)), body()).unwrap();
    raw.read_exact(&mut drained[..1016]).await.unwrap();
    assert!(events.try_next().is_none(), "space is announced once");
}

#[tokio::test]
async fn a_frame_larger_than_the_window_is_sent_alone() {
    let settings = TransportConfig::default().with_send_window_bytes(1000);
    let (outbox, mut events, mut raw) = half(&settings, 64).await;
    let large = || vec![Bytes::from(vec![7; 5000])];
    outbox.try_send(head(&commit(1)), large()).unwrap();
    assert_eq!(outbox.try_send(head(&commit(2)), large()), Err(OutboxFull));

    raw.read_exact(&mut vec![0; 5108]).await.unwrap();
    assert!(matches!(events.next().await, PeerEvent::Writable { .. }));
    outbox.try_send(head(&commit(2)), large()).unwrap();
}

#[tokio::test]
async fn an_outbox_accepts_frames_from_threads_outside_tokio() {
    let [(dialled, _dialler), (_accepted, mut acceptor)] =
        pair(&TransportConfig::default(), 64).await;
    std::thread::spawn(move || send(&dialled, &commit(5))).join().unwrap();
    assert_eq!(acceptor.frame().await.0.message, commit(5));
}

#[tokio::test(start_paused = true)]
async fn frames_queued_before_close_are_sent() {
    let (here, there) = duplex(16);
    let (_, mut dialler) = spawn(here, Side::Dialled, &TransportConfig::default());
    let (_, mut acceptor) = spawn(there, Side::Accepted, &TransportConfig::default());
    send(&dialler.connected().await, &samples::hello(1));

    let accepted = acceptor.connected().await;
    let _hello = acceptor.frame().await;
    let refuse =
        Message::Refuse { reason: RefusalReason::NotInConfiguration, text: "who are you?".into() };
    send(&accepted, &refuse);
    accepted.close();
    send(&accepted, &commit(1));
    assert_eq!(dialler.frame().await.0.message, refuse);
    drop(acceptor.closed().await);
}

#[tokio::test]
async fn a_refusal_is_delivered_although_writing_fails_first() {
    let (outbox, mut events, mut raw) = half(&TransportConfig::default(), 1024).await;
    let refuse =
        Message::Refuse { reason: RefusalReason::StaleEpoch, text: "epoch 4 is newer".into() };
    raw.write_all(&head(&refuse)).await.unwrap();
    send(&outbox, &commit(1));
    drop(raw);
    assert_eq!(events.frame().await.0.message, refuse);
    drop(events.closed().await);
}

#[tokio::test]
async fn both_sides_see_an_orderly_close_without_an_error() {
    let [(dialled, mut dialler), (_accepted, mut acceptor)] =
        pair(&TransportConfig::default(), 64).await;
    dialled.close();
    assert!(acceptor.closed().await.1.is_none());
    assert!(dialler.closed().await.1.is_none());
    send(&dialled, &commit(1));
    assert_eq!(dialled.queued_bytes(), 0, "nothing is queued for a closed connection");
}

#[tokio::test]
async fn closed_comes_last_and_once_even_when_the_task_is_aborted() {
    let (here, _raw) = duplex(64);
    let (task, mut events) = spawn(here, Side::Accepted, &TransportConfig::default());
    let outbox = events.connected().await;
    task.abort();
    assert_eq!(events.closed().await.0, outbox.id());
    assert!(task.await.unwrap_err().is_cancelled());
    assert!(events.try_next().is_none());
}

#[tokio::test]
async fn a_stream_cut_inside_a_frame_is_an_error() {
    let (_outbox, mut events, mut raw) = half(&TransportConfig::default(), 64).await;
    raw.write_all(&head(&commit(1))[..50]).await.unwrap();
    drop(raw);
    assert!(matches!(events.closed().await.1, Some(Error::UnexpectedEnd)));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_read_between_the_greeting_and_its_answer() {
    let (here, mut raw) = duplex(64);
    let (_, mut events) = spawn(here, Side::Accepted, &TransportConfig::default());
    let mut stream = head(&samples::hello(1)).to_vec();

    // The first read may go beyond the greeting, and there is no second one.
    stream.resize(stream.len() + 64 * 1024, 0xAA);
    let flood = tokio::spawn(async move { raw.write_all(&stream).await });
    let outbox = events.connected().await;
    let _hello = events.frame().await;

    tokio::time::advance(Duration::from_secs(20)).await;
    assert!(!flood.is_finished());
    outbox.close();
    drop(events.closed().await);
}

#[tokio::test(start_paused = true)]
async fn an_unidentified_peer_uses_less_than_64_kib() {
    let longest = samples::on_wire(&samples::hello(256), &[]);
    let mut filled = longest.clone();
    filled[8..12].copy_from_slice(&(32 * 1024_u32 - 32).to_le_bytes());

    let crc = crc32fast::hash(&filled[..28]);
    filled[28..32].copy_from_slice(&crc.to_le_bytes());
    filled.resize(32 * 1024 - 1, 0);

    let mut flood = longest.clone();
    flood.resize(1024 * 1024, 0xAA);
    for stream in [longest, filled, flood, vec![0x16; 1024 * 1024], vec![0x8A]] {
        let (here, mut raw) = duplex(1024 * 1024);
        raw.write_all(&stream).await.unwrap();
        let wait = Duration::from_secs(5);

        let mut connection = Connection::new(here, wait, wait);
        match timeout(wait, connection.reader.next()).await {
            Ok(Ok(frame)) => assert!(frame.is_some()),
            Ok(Err(error)) => assert!(matches!(error, Error::NotAFrame { .. }), "{error}"),
            Err(_deadline) => {}
        }

        // Including the decoded greeting: 256 epochs of 64 bytes, and a little more.
        assert!(connection.reader.buffer_bytes() + 20 * 1024 < 64 * 1024);
    }
}

#[tokio::test]
async fn a_connection_keeps_no_memory_from_large_requests() {
    let sizes = [960 << 10, 100, 1000 << 10, 16 << 10, 20 << 10, 0, 500 << 10, 500 << 10, 7];
    let requests = sizes.map(|len: usize| {
        let body = (0..len).map(|at| at.to_le_bytes()[1] ^ at.to_le_bytes()[0]).collect();
        Message::Request { op: len as u64, service: Service::Rows, body }
    });

    let (here, mut raw) = duplex(8 << 20);
    for request in &requests {
        raw.write_all(&head(request)).await.unwrap();
    }

    let wait = Duration::from_secs(5);
    let mut reader = Connection::new(here, wait, wait).reader;
    reader.open(FrameLimits::REQUESTS);
    for request in requests {
        assert!(reader.next().await.unwrap().unwrap().message == request);
        assert!(reader.buffer_bytes() <= 64 << 10, "{} bytes are kept", reader.buffer_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn silent_peers_are_dropped_at_the_deadline_of_their_phase() {
    let settings = TransportConfig::default();
    for (side, sent_bytes, limit) in [
        (Side::Accepted, 0, settings.handshake_timeout),
        (Side::Accepted, 100, settings.handshake_timeout),
        (Side::Dialled, 0, settings.answer_timeout),
    ] {
        let (here, mut raw) = duplex(1024);
        let (_, mut events) = spawn(here, side, &settings);
        raw.write_all(&head(&samples::hello(1))[..sent_bytes]).await.unwrap();
        let began = Instant::now();
        let _outbox = events.connected().await;
        assert!(matches!(events.closed().await.1, Some(Error::TimedOut { .. })));
        assert_eq!(began.elapsed().as_millis(), limit.as_millis(), "{side:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn single_bytes_do_not_extend_the_handshake_deadline() {
    let (here, mut raw) = duplex(1024);
    let (_, mut events) = spawn(here, Side::Accepted, &TransportConfig::default());
    let began = Instant::now();
    tokio::spawn(async move {
        for byte in head(&samples::hello(1)) {
            if raw.write_all(&[byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });

    let _outbox = events.connected().await;
    let error = events.closed().await.1;
    assert!(
        matches!(error, Some(Error::TimedOut { limit, .. }) if limit == Duration::from_secs(5))
    );
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn keepalives_keep_an_idle_connection_and_without_them_it_ends() {
    let settings = TransportConfig::default();
    let [(dialled, mut dialler), (accepted, mut acceptor)] = pair(&settings, 1024).await;
    keep_alive(&dialled);
    keep_alive(&accepted);
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(60) {
        for events in [&mut dialler, &mut acceptor] {
            assert_eq!(events.frame().await.0.message, Message::Keepalive);
        }
    }
    drop((dialled, accepted));

    let (outbox, mut events, _raw) = half(&settings, 1024 * 1024).await;
    keep_alive(&outbox);
    let began = Instant::now();
    assert!(matches!(events.closed().await.1, Some(Error::TimedOut { .. })));
    assert_eq!(began.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reads_nothing_is_dropped() {
    let settings = TransportConfig::default().with_idle_timeout(Duration::from_secs(1_000));
    let (outbox, mut events, _raw) = half(&settings, 64).await;
    let began = Instant::now();
    outbox.try_send(head(&commit(1)), vec![Bytes::from(vec![0; 1000])]).unwrap();
    assert!(matches!(events.closed().await.1, Some(Error::TimedOut { .. })));
    assert_eq!(began.elapsed().as_secs(), 30);
}

#[tokio::test]
async fn unreleased_frames_pause_reading() {
    let settings = TransportConfig::default().with_receive_window_bytes(3000);
    let (_outbox, mut events, mut raw) = half(&settings, 100_000).await;
    let request =
        Message::Request { op: 1, service: Service::Rows, body: Bytes::from(vec![1; 744]) };
    for _ in 0..10 {
        raw.write_all(&head(&request)).await.unwrap();
    }

    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(events.frame().await);
    }

    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(events.try_next().is_none(), "3 times 1000 bytes fill the window");

    for _ in 3..10 {
        held.remove(0);
        held.push(events.frame().await);
    }
}

/// A peer can send no more than a delayed consumer processes.
#[tokio::test]
async fn an_outbox_with_a_permit_pauses_reading_until_its_last_clone_is_dropped() {
    let settings = TransportConfig::default().with_receive_window_bytes(1000);
    let (outbox, mut events, mut raw) = half(&settings, 100_000).await;
    let request =
        Message::Request { op: 1, service: Service::Rows, body: Bytes::from(vec![1; 744]) };
    for _ in 0..2 {
        raw.write_all(&head(&request)).await.unwrap();
    }

    let (_, held) = events.frame().await;
    let holding = outbox.with_permit(held);
    let last = holding.clone();
    drop(holding);

    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert!(events.try_next().is_none(), "the first message fills the window");

    drop(last);
    assert_eq!(events.frame().await.0.message, request);
}

/// Accepts at most `most` bytes in each write, and records the number of slices.
#[derive(Clone)]
struct Scripted {
    most: usize,
    writes: Arc<Mutex<Vec<(usize, usize)>>>,
    got: Arc<Mutex<Vec<u8>>>,
}

impl Scripted {
    fn new(most: usize) -> Self {
        Self { most, writes: Arc::default(), got: Arc::default() }
    }
}

impl AsyncRead for Scripted {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Pending
    }
}

impl AsyncWrite for Scripted {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let all: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
        let taken = all.len().min(self.most);
        self.writes.lock().unwrap().push((slices.len(), taken));
        self.got.lock().unwrap().extend_from_slice(&all[..taken]);
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn short_writes_lose_and_repeat_nothing() {
    let (data, body) = samples::data(Lsn(0), &samples::blocks(Lsn(0), &[10, 3000, 0, 1]));
    for most in [1, 2, 31, 100, 1000] {
        let io = Scripted::new(most);
        let wait = Duration::from_secs(5);
        let mut connection = Connection::new(io.clone(), wait, wait);
        connection.writer.send(head(&data), body.clone()).await.unwrap();
        assert_eq!(*io.got.lock().unwrap(), samples::on_wire(&data, &body));
    }
}

#[tokio::test(start_paused = true)]
async fn small_frames_share_one_write_and_a_large_one_is_not_split() {
    let io = Scripted::new(usize::MAX);
    let on_event = Arc::new(|event| {
        if let PeerEvent::Connected { outbox, .. } = event {
            for n in 0..10 {
                send(&outbox, &commit(n));
            }
            outbox.try_send(head(&commit(11)), vec![Bytes::from(vec![0; 300 * 1024])]).unwrap();
            outbox.close();
        }
    }) as outrigger_net::internals::OnEvent;
    run_connection(
        io.clone(),
        "script".into(),
        Side::Dialled,
        &TransportConfig::default(),
        &on_event,
    )
    .await;

    let writes = io.writes.lock().unwrap().clone();
    let sizes: Vec<_> = writes.iter().map(|(_, bytes)| *bytes).collect();
    assert_eq!(writes[0], (10, 1160));
    assert_eq!(sizes, [1160, 300 * 1024 + 116]);
}
