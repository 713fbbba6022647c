//! Staggered dialling: the addresses of a peer are dialled in turn, but earlier attempts continue.
//!
//! An address that drops packets delays the next one by [`HEAD_START`] only, not by a deadline. A
//! distant address is still reached, because its attempt continues while others are tried.
//! [`super::dial()`] adds the delay between attempts.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::connection::timed_out;
use super::connection_task::ConnectionObserver;
use super::{TcpOptions, TransportConfig, happy_eyeballs};
use crate::error::Error;

/// How long an address delays the next one when path failover is configured.
pub(super) const HEAD_START: Duration = Duration::from_millis(200);

/// A new TCP connection.
pub(super) struct DialledStream {
    pub(super) stream: TcpStream,
    pub(super) address: String,
    /// Time that the connection took.
    pub(super) connect_time: Duration,
}

/// Connection attempts that are still running.
#[derive(Default)]
pub(super) struct StaggeredDials {
    attempts: Mutex<JoinSet<Result<DialledStream, Error>>>,
}

impl StaggeredDials {
    /// Dials `address` and waits for at most `head_start`. An earlier attempt that succeeds in this
    /// time counts too.
    ///
    /// # Errors
    /// The address refuses the connection, or its time is over.
    pub(super) async fn dial(
        &mut self,
        address: &str,
        head_start: Duration,
        settings: &TransportConfig,
    ) -> Result<DialledStream, Error> {
        let attempts = self.attempts.get_mut().unwrap_or_else(PoisonError::into_inner);
        let deadline = Duration::from_millis(settings.connect_millis);
        let begun = attempts.spawn(connect_timed(address.to_owned(), settings.tcp, deadline)).id();
        let answered = async {
            while let Some(ended) = attempts.join_next_with_id().await {
                match ended {
                    Ok((_, Ok(reached))) => return Ok(reached),
                    Ok((id, Err(error))) if id == begun => return Err(error),
                    // An earlier attempt has failed; its timeout was reported already.
                    _ => {}
                }
            }
            Err(timed_out("connecting", head_start))
        };
        timeout(head_start, answered)
            .await
            .unwrap_or_else(|_| Err(timed_out("connecting", head_start)))
    }
}

impl ConnectionObserver for StaggeredDials {
    /// The peer was reached: cancels the attempts at its other addresses.
    fn on_opened(&self) {
        *self.attempts.lock().unwrap_or_else(PoisonError::into_inner) = JoinSet::new();
    }
}

async fn connect_timed(
    address: String,
    sockets: TcpOptions,
    deadline: Duration,
) -> Result<DialledStream, Error> {
    let began = Instant::now();
    let stream = timeout(deadline, happy_eyeballs::connect(&address, &sockets))
        .await
        .map_err(|_| timed_out("connecting", deadline))?
        .map_err(|source| Error::Io { doing: "connecting", source })?;
    Ok(DialledStream { stream, address, connect_time: began.elapsed() })
}

#[cfg(test)]
mod tests {
    use super::super::happy_eyeballs::tests::unresponsive_listener;
    use super::*;

    #[tokio::test]
    async fn an_address_that_answers_after_its_head_start_is_still_used() {
        let (far, _held, at) = unresponsive_listener().await;
        let (_other, _held_too, dead) = unresponsive_listener().await;
        let (mut dials, settings) = (StaggeredDials::default(), TransportConfig::default());
        let over = dials.dial(&at, Duration::from_millis(1), &settings).await;
        assert!(matches!(over, Err(Error::TimedOut { .. })));
        // Now there is space for one connection, and the kernel answers the next retry.
        let _one = far.accept().unwrap();
        let found = dials.dial(&dead, Duration::from_secs(10), &settings).await.unwrap();
        assert_eq!(found.address, at);
    }
}
