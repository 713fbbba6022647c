//! Staggered connection attempts (Happy Eyeballs, RFC 8305).
//!
//! Each attempt starts without waiting for the earlier ones to fail, so an address that drops
//! packets costs only [`STAGGER`] instead of a full timeout. The first success wins, and the other
//! attempts are dropped.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::resolver::Resolver;
use super::tcp::{TcpOptions, connect_to, no_address};

/// Delay after which the next attempt starts too.
const STAGGER: Duration = Duration::from_millis(50);

/// Returns the first success. An attempt starts when an earlier one fails, or 50 ms after it.
///
/// # Errors
/// That of the last attempt to fail, or `no_attempts` if there are none.
///
/// # Cancel safety
/// Dropping the future drops all attempts.
pub async fn first_success<T, E, F>(
    attempts: impl IntoIterator<Item = F>,
    no_attempts: E,
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut remaining = attempts.into_iter();
    let mut running: Vec<Pin<Box<F>>> = Vec::new();
    let mut last_error = no_attempts;
    loop {
        let next = remaining.next();
        let has_started_one = next.is_some();
        if let Some(attempt) = next {
            running.push(Box::pin(attempt));
        }

        if running.is_empty() {
            return Err(last_error);
        }

        let first_finished = poll_fn(|context| {
            for at in 0..running.len() {
                let Some(attempt) = running.get_mut(at) else { continue };
                if let Poll::Ready(result) = attempt.as_mut().poll(context) {
                    drop(running.swap_remove(at));
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        });

        tokio::select! {
            biased;
            result = first_finished => match result {
                Ok(found) => return Ok(found),
                Err(error) => last_error = error,
            },
            () = sleep(STAGGER), if has_started_one => {}
        }
    }
}

/// Connects to the first of these addresses (`host:port`, in order of preference) that answers
/// within `deadline`.
///
/// # Errors
/// The error of the last attempt that failed.
///
/// # Cancel safety
/// Dropping the future closes all attempts.
pub async fn connect_to_any(
    addresses: &[String],
    deadline: Duration,
) -> io::Result<(TcpStream, String)> {
    connect_to_any_with(&TcpOptions::default(), addresses, deadline).await
}

/// Like [`connect_to_any`], with these socket options. Only `multipath` is applied here; the others
/// are set when the connection starts.
///
/// # Errors
/// As for [`connect_to_any`].
///
/// # Cancel safety
/// As for [`connect_to_any`].
pub async fn connect_to_any_with(
    options: &TcpOptions,
    addresses: &[String],
    deadline: Duration,
) -> io::Result<(TcpStream, String)> {
    let mut attempts = Vec::new();
    for address in addresses {
        attempts.push(async move { Ok((connect(address, options).await?, address.clone())) });
    }

    let none = io::Error::new(io::ErrorKind::AddrNotAvailable, "there is no address to connect to");
    if let Ok(result) = timeout(deadline, first_success(attempts, none)).await {
        return result;
    }

    // A name that cannot be resolved explains more than the timeout does.
    for address in addresses {
        Resolver::system().last_known(address)?;
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Connects to `host:port`, at the first address of the host that answers.
pub(super) async fn connect(address: &str, options: &TcpOptions) -> io::Result<TcpStream> {
    if Resolver::system().is_retired(address) {
        let text = "the cluster has moved away from this address";
        return Err(io::Error::new(io::ErrorKind::AddrNotAvailable, text));
    }

    let mut attempts = Vec::new();
    for to in Resolver::system().resolve(address).await? {
        attempts.push(connect_to(to, options));
    }
    first_success(attempts, no_address()).await
}

#[cfg(test)]
pub(super) mod tests {
    use std::future::{pending, ready};

    use super::*;
    use tokio::net::TcpListener;

    const DEADLINE: Duration = Duration::from_secs(10);

    /// Returns a listener with a full queue: the kernel answers no further connection attempt.
    pub(in crate::transport) async fn unresponsive_listener()
    -> (std::net::TcpListener, Vec<TcpStream>, String) {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(1).unwrap().into_std().unwrap();
        let at = listener.local_addr().unwrap().to_string();

        let mut held = Vec::new();
        while let Ok(Ok(stream)) = timeout(Duration::from_millis(50), TcpStream::connect(&at)).await
        {
            held.push(stream);
        }
        (listener, held, at)
    }

    #[tokio::test]
    async fn an_unresponsive_address_does_not_delay_the_next() {
        let (_listener, _held, deaf) = unresponsive_listener().await;
        let good = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = good.local_addr().unwrap().to_string();
        let (_, found) = connect_to_any(&[deaf, at.clone()], DEADLINE).await.unwrap();
        assert_eq!(found, at);
    }

    #[tokio::test]
    async fn refusals_by_all_addresses_are_reported_at_once() {
        // No other test listens on this address, so none can take the port while it is free.
        let gone = TcpListener::bind("127.0.13.7:0").await.unwrap().local_addr().unwrap();
        let all = [gone.to_string(), gone.to_string()];
        let last_error = connect_to_any(&all, DEADLINE).await.unwrap_err();
        assert_eq!(last_error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connect_to_any(&[], DEADLINE).await.is_err());
    }

    type Attempt = Pin<Box<dyn Future<Output = Result<u8, &'static str>>>>;

    fn ends(result: Result<u8, &'static str>) -> Attempt {
        Box::pin(ready(result))
    }

    #[tokio::test]
    async fn an_attempt_that_never_answers_does_not_block_the_next() {
        let attempts: [Attempt; 3] = [Box::pin(pending()), ends(Err("no")), ends(Ok(3))];
        assert_eq!(first_success(attempts, "none").await, Ok(3));
    }

    #[tokio::test]
    async fn when_all_attempts_fail_the_last_error_is_returned() {
        assert_eq!(first_success([ends(Err("a")), ends(Err("b"))], "none").await, Err("b"));
        assert_eq!(first_success(Vec::<Attempt>::new(), "none").await, Err("none"));
    }
}
