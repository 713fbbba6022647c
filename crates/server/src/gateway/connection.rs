//! One HTTP connection of the gateway.
//!
//! A request has a limited time from its first byte to its last. The timer of hyper is not used for
//! that, because it sends no answer, and also closes idle connections, at which simple clients
//! fail.

use std::future::{pending, ready};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::listener::Stream;
use super::operation::Operation;
use super::pool::Pool;
use super::reply::{Reply, closing_answer};
use crate::host_names::HostNames;

/// Leaves room for the longest URL that hyper accepts, which has 64 KiB.
const MAX_HEAD_BYTES: usize = 128 << 10;

/// What all connections share.
pub(super) struct Gateway {
    pub(super) names: HostNames,
    pub(super) pool: Pool,
    pub(super) time_limit: Duration,
    /// Cleared while each answer should close its connection, to make room or to shut down.
    pub(super) keeps_connections: AtomicBool,
}

pub(super) struct Connection {
    task: JoinHandle<()>,
    phase: watch::Receiver<Phase>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle {
        since: Instant,
    },
    Receiving {
        since: Instant,
    },
    /// A complete request waits for the cluster.
    Working,
}

impl Connection {
    pub(super) fn start(stream: Box<dyn Stream>, gateway: Arc<Gateway>) -> Self {
        let (sender, phase) = watch::channel(Phase::Idle { since: Instant::now() });
        Self { task: tokio::spawn(serve(stream, gateway, sender)), phase }
    }

    pub(super) fn is_open(&self) -> bool {
        !self.task.is_finished()
    }

    pub(super) fn is_working(&self) -> bool {
        self.is_open() && *self.phase.borrow() == Phase::Working
    }

    pub(super) fn unused_for(&self) -> Duration {
        match *self.phase.borrow() {
            Phase::Idle { since } | Phase::Receiving { since } => since.elapsed(),
            Phase::Working => Duration::ZERO,
        }
    }

    pub(super) fn close(self) {
        self.task.abort();
    }
}

async fn serve(stream: Box<dyn Stream>, gateway: Arc<Gateway>, phase: watch::Sender<Phase>) {
    let (reader, writer) = tokio::io::split(stream);
    let mut stream = tokio::io::join(WatchedReader { reader, phase: phase.clone() }, writer);

    let service = service_fn(|request| respond(request, &gateway, &phase));
    // A client may close its side after the request, as `nc -N` does, and still wait for the
    // answer.
    let http = http1::Builder::new()
        .half_close(true)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(&mut stream), service);
    let is_overdue = tokio::select! {
        biased;
        _ = http => false,
        () = overdue(phase.subscribe(), gateway.time_limit) => true,
    };

    if is_overdue {
        let limit = gateway.time_limit;
        let reason = format!("the request did not arrive within {limit:?}, and has no effect");
        let answer = closing_answer("408 Request Timeout", &reason);

        // A write that has to wait would land in the middle of an earlier answer that is unread.
        tokio::select! {
            biased;
            _ = stream.write_all(answer.as_bytes()) => {}
            () = ready(()) => {}
        }
    }

    // Many clients send all of a refused body before they read. If the socket were closed now, they
    // would report a reset instead of the answer.
    stream.shutdown().await.ok();
    timeout(gateway.time_limit, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await.ok();
}

async fn respond(
    request: Request<Incoming>,
    gateway: &Gateway,
    phase: &watch::Sender<Phase>,
) -> hyper::http::Result<Response<Full<Bytes>>> {
    // The head may have arrived together with the previous request.
    begin_receiving(phase);
    let received = Operation::receive(request, &gateway.names).await;
    let is_complete = received.is_ok();

    phase.send_replace(Phase::Working);
    let reply = match received {
        Ok(operation) => match gateway.pool.lease().await {
            Ok(lease) => operation.execute(&lease.client).await.unwrap_or_else(Reply::from),
            Err(error) => error.into(),
        },
        Err(refusal) => refusal,
    };
    phase.send_replace(Phase::Idle { since: Instant::now() });

    let mut response = reply.into_response()?;
    if !is_complete || !gateway.keeps_connections.load(Ordering::Relaxed) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

fn begin_receiving(phase: &watch::Sender<Phase>) {
    if matches!(*phase.borrow(), Phase::Idle { .. }) {
        phase.send_replace(Phase::Receiving { since: Instant::now() });
    }
}

/// Returns once a request has been arriving for longer than `limit`.
async fn overdue(mut phase: watch::Receiver<Phase>, limit: Duration) {
    loop {
        let current = *phase.borrow_and_update();
        let changed = match current {
            Phase::Receiving { since } => timeout_at(since + limit, phase.changed()).await,
            Phase::Idle { .. } | Phase::Working => Ok(phase.changed().await),
        };

        match changed {
            // The timer may fire although a change is waiting, and a write may have begun by then.
            Err(_) if *phase.borrow() == current => return,
            Ok(Err(_)) => pending().await,
            _ => {}
        }
    }
}

/// Notes when the first byte of a request arrives.
struct WatchedReader<R> {
    reader: R,
    phase: watch::Sender<Phase>,
}

impl<R: AsyncRead + Unpin> AsyncRead for WatchedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.reader).poll_read(context, buffer);
        if polled.is_ready() {
            begin_receiving(&self.phase);
        }
        polled
    }
}
