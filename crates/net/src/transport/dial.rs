//! Dialer: keeps one connection open, and dials again when it closes.
//!
//! Every address is retried until one of them completes a handshake, so that a nearby peer that
//! refuses cannot hide a distant peer that would accept. The first attempts are staggered
//! ([`first_success`]), and each address has its own backoff. Connected sockets take turns at the
//! handshake, so the dialer's owner sees one connection at a time. The owner sends its `Hello` when
//! it receives `Connected`.
//!
//! With [`TransportConfig::path_failover`], a silent connection is given up if another address
//! completes a handshake.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use super::connection::timed_out;
use super::connection_task::{ConnectionEnd, ConnectionObserver, Side, new_shared};
use super::establish::establish_and_run;
use super::path_failover::wait_for_path_failover;
use super::{OnEvent, PeerEvent, TransportConfig, first_success, happy_eyeballs, redial_delay};
use crate::error::Error;
use crate::path_monitor::PathOptions;

/// Dials until it is dropped, which also closes the connection.
#[derive(Debug)]
pub struct Dialer {
    task: AbortHandle,
}

impl Drop for Dialer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Dials `addresses` (`host:port`) until one accepts, and again when the connection closes. Must
/// be called within a tokio runtime.
#[must_use]
pub fn dial(addresses: Vec<String>, settings: TransportConfig, on_event: OnEvent) -> Dialer {
    let task = DialTask { addresses, settings, on_event, turn: Mutex::new(()) };
    Dialer { task: tokio::spawn(task.run()).abort_handle() }
}

struct DialTask {
    addresses: Vec<String>,
    settings: TransportConfig,
    on_event: OnEvent,
    /// Held by the one connection that the state machine sees.
    turn: Mutex<()>,
}

/// A connection that has completed its handshake.
struct OpenConnection<'a> {
    address_index: usize,
    /// Runs the connection until it closes.
    running: Pin<Box<dyn Future<Output = Result<ConnectionEnd, Error>> + Send + 'a>>,
}

/// Signals that a connection has completed its handshake.
#[derive(Clone, Default)]
struct Opened(Arc<Notify>);

impl ConnectionObserver for Opened {
    fn on_opened(&self) {
        self.0.notify_one();
    }
}

impl DialTask {
    async fn run(mut self) {
        while let Some(address_index) = self.open_and_run().await {
            // The address that was just lost is the least likely to work, so it goes last.
            self.addresses.rotate_left(address_index + 1);
            back_off(0).await;
        }
    }

    /// Runs a connection to the first address that accepts, and returns the index of that address
    /// when the connection has closed. Returns `None` if there are no addresses.
    async fn open_and_run(&self) -> Option<usize> {
        let mut attempts = Vec::new();
        for (index, address) in self.addresses.iter().enumerate() {
            attempts.push(async move { Ok(self.dial_until_open(index, address).await) });
        }
        let connection = first_success(attempts, ()).await.ok()?;

        // An open connection reports its error in the event `Closed`.
        connection.running.await.ok();
        Some(connection.address_index)
    }

    async fn dial_until_open<'a>(
        &'a self,
        address_index: usize,
        address: &'a str,
    ) -> OpenConnection<'a> {
        let mut failures: u32 = 0;
        loop {
            // A handshake that is in progress may make this attempt unnecessary.
            drop(self.turn.lock().await);

            let opened = Opened::default();
            let mut running = Box::pin(self.run_connection(address, opened.clone()));
            let ended = tokio::select! {
                ended = &mut running => ended,
                () = opened.0.notified() => return OpenConnection { address_index, running },
            };

            failures = failures.saturating_add(1);
            match ended {
                Ok(ConnectionEnd { handshake_done: true }) => failures = 0,
                Ok(ConnectionEnd { handshake_done: false }) => {}
                Err(error) => {
                    (self.on_event)(PeerEvent::Unreachable { address: address.to_owned(), error });
                }
            }
            back_off(failures).await;
        }
    }

    /// Connects, and runs the connection until it closes or is given up for another address. An
    /// error means that it failed before the first event.
    async fn run_connection(&self, address: &str, opened: Opened) -> Result<ConnectionEnd, Error> {
        let began = Instant::now();
        let stream = self.connect(address).await?;
        let connect_time = began.elapsed();

        let _turn = self.turn.lock().await;
        let shared = new_shared(&self.settings);
        let running = establish_and_run(
            stream,
            address.to_owned(),
            Side::Dialled,
            &self.settings,
            &self.on_event,
            Arc::clone(&shared),
            &opened,
        );
        let Some(rule) = &self.settings.path_failover else {
            return running.await;
        };

        let path = extend_probe_timeout(rule.options, connect_time);
        let mut others = self.addresses.clone();
        others.retain(|other| other != address);
        let send_probe = || shared.send_keepalive();
        let try_others = || (rule.try_addresses)(others.clone());
        let failover =
            wait_for_path_failover(&shared.last_received, &path, || true, send_probe, try_others);

        tokio::select! {
            ended = running => ended,
            _ = failover => {
                tracing::info!(%address, "the connection is silent; switching to another address \
                                          that answers");
                Ok(ConnectionEnd { handshake_done: shared.limits().is_some() })
            }
        }
    }

    async fn connect(&self, address: &str) -> Result<TcpStream, Error> {
        let deadline = self.settings.connect_timeout;
        timeout(deadline, happy_eyeballs::connect(address, &self.settings.tcp))
            .await
            .map_err(|_| timed_out("connecting", deadline))?
            .map_err(|cause| Error::Io { doing: "connecting", cause })
    }
}

async fn back_off(failures: u32) {
    // Without randomness, the delay is the shortest one.
    let random = getrandom::u64().unwrap_or(0);
    sleep(redial_delay(failures, random)).await;
}

/// Extends the probe's deadline by two connect times: an answer takes one round trip, and the first
/// one under TLS takes two. So a distant peer does not count as silent.
fn extend_probe_timeout(path: PathOptions, connect_time: Duration) -> PathOptions {
    let probe_timeout = path.probe_timeout.saturating_add(connect_time.saturating_mul(2));
    PathOptions { probe_timeout, ..path }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::sync::mpsc::unbounded_channel;

    use super::happy_eyeballs::tests::unresponsive_listener;
    use super::*;

    #[tokio::test]
    async fn a_slow_address_and_a_refusing_one_do_not_hide_each_other() {
        let (slow, _backlog, slow_address) = unresponsive_listener().await;
        let refusing = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let refusing_address = refusing.local_addr().unwrap().to_string();
        tokio::spawn(async move { while refusing.accept().await.is_ok() {} });

        let (sender, mut connected) = unbounded_channel();
        let on_event = Arc::new(move |event| {
            if let PeerEvent::Connected { remote, .. } = event {
                sender.send(remote).ok();
            }
        });
        // Only the very first attempt can reach the slow address, because it never times out.
        let settings = TransportConfig {
            connect_timeout: Duration::from_secs(3_600),
            ..TransportConfig::default()
        };
        let _dialer =
            dial(vec![slow_address.clone(), refusing_address.clone()], settings, on_event);

        let reach_both = async {
            for _ in 0..3 {
                assert_eq!(connected.recv().await.unwrap(), refusing_address);
            }

            // This makes room in the queue, so the kernel answers the next retransmission.
            let _accepted = slow.accept().unwrap();
            while connected.recv().await.unwrap() != slow_address {}
        };
        timeout(Duration::from_secs(60), reach_both).await.unwrap();
    }
}
