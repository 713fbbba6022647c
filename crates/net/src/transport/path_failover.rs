//! Path failover: abandons a silent connection if another address of the peer answers.
//!
//! This module is the async driver of [`PathMonitor`], which makes the decision. A connection is
//! monitored only while a message from its peer is expected.

use std::fmt;
use std::panic::RefUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outrigger_wal::Micros;
use tokio::time::{Instant, sleep};

use crate::path_monitor::{PathAction, PathMonitor, PathOptions};

type Attempt = Pin<Box<dyn Future<Output = bool> + Send>>;

/// A trait object has only the auto traits that it names, and the public configuration that holds
/// this one would lose the others.
type TryAddresses = dyn Fn(Vec<String>) -> Attempt + Send + Sync + RefUnwindSafe;

/// When a [`Dialer`](crate::transport::Dialer) gives up a silent connection for another of its addresses.
/// [`rpc::path_failover`](crate::rpc::path_failover) creates one.
#[derive(Clone)]
pub struct PathFailover {
    pub(crate) options: PathOptions,
    /// Finds out, in limited time, whether one of these addresses completes a handshake. The
    /// dialer's state machine cannot do that, because it sees one connection at a time.
    pub(crate) try_addresses: Arc<TryAddresses>,
}

impl fmt::Debug for PathFailover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PathFailover").field("options", &self.options).finish_non_exhaustive()
    }
}

/// Time at which a connection last received something, for observers outside its task. Clones share
/// it.
#[derive(Clone, Debug)]
pub struct LastReceived {
    created_at: Instant,
    last: Arc<AtomicU64>,
}

impl Default for LastReceived {
    fn default() -> Self {
        Self { created_at: Instant::now(), last: Arc::default() }
    }
}

impl LastReceived {
    fn now(&self) -> Micros {
        Micros::from_elapsed(self.created_at.elapsed())
    }

    /// Records that something has arrived.
    pub(super) fn touch(&self) {
        // Relaxed: a timestamp, which orders nothing else.
        self.last.store(self.now().0, Ordering::Relaxed);
    }

    fn last(&self) -> Micros {
        Micros(self.last.load(Ordering::Relaxed))
    }
}

/// Watches a connection whose peer owes an answer and has other addresses too.
/// Returns `true` if the connection should be abandoned: it is silent although its peer was probed,
/// and another address answers. Returns `false` when `is_waiting` does.
///
/// `send_probe` sends something that is answered at once, such as a `Keepalive` from the side that
/// dialled. `try_alternatives` finds out, in limited time, whether another address answers.
///
/// # Cancel safety
/// Dropping the future stops the watch and leaves nothing behind.
pub(crate) async fn wait_for_path_failover<F: Future<Output = bool>>(
    last_received: &LastReceived,
    options: &PathOptions,
    is_waiting: impl Fn() -> bool,
    send_probe: impl Fn(),
    try_alternatives: impl Fn() -> F,
) -> bool {
    let began = last_received.now();
    let has_other_addresses = true;
    let mut path = PathMonitor::new(began, has_other_addresses);
    let mut latest = began;
    while is_waiting() {
        if last_received.last() > latest {
            latest = last_received.last();
            path.on_received(latest);
        }

        match path.next_action(last_received.now(), options) {
            PathAction::Wait(at) => {
                sleep(at.since(last_received.now()).max(Duration::from_millis(1))).await
            }
            PathAction::Probe => {
                path.on_probe_sent(last_received.now());
                send_probe();
            }
            PathAction::TryAlternative => {
                path.on_alternative_started();
                let silence_ends = async {
                    while last_received.last() <= latest {
                        sleep(options.retry_delay.max(Duration::from_millis(1))).await;
                    }
                };
                let answers = tokio::select! {
                    biased;
                    () = silence_ends => false,
                    answers = try_alternatives() => answers,
                };

                if last_received.last() > latest {
                    latest = last_received.last();
                    path.on_received(latest);
                }

                if !answers {
                    path.on_alternative_failed(last_received.now(), options);
                } else if path.on_alternative_answered(last_received.now(), options) {
                    return true;
                }
            }
        }
    }

    false
}
