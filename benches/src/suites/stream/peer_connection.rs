//! Connection of the measuring side to the other one. Every wait is bounded, and Ctrl-C ends it
//! within about a second.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use outrigger_testkit::Error;

use super::protocol::{Task, send};
use crate::suites::{InterruptFlag, POLL_INTERVAL};

/// How long the other side may neither accept nor send anything while it is waited for. Its tasks
/// take seconds. Nobody waits for it here while a load is running.
const MAX_SILENCE: Duration = Duration::from_secs(30);
/// Duration of an attempt to connect, and the number of attempts. TCP repeats a lost first packet
/// after a second anyway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_ATTEMPTS: u32 = 10;

/// Task of the other side, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct PeerConnection {
    stream: TcpStream,
    address: SocketAddr,
    interrupts: InterruptFlag,
    max_silence: Duration,
}

/// Returns all addresses of a name with a port.
pub(super) fn resolve(name: &str) -> Result<Vec<SocketAddr>, Error> {
    let found = name.to_socket_addrs().map(Iterator::collect::<Vec<_>>);
    let cause = match found {
        Ok(addresses) if !addresses.is_empty() => return Ok(addresses),
        Ok(_) => "it has no address".to_owned(),
        Err(cause) => cause.to_string(),
    };
    Err(format!("--connect: {name}: {cause}; give host:port").into())
}

impl PeerConnection {
    /// Connects to the first of these addresses that answers, and sends the task.
    pub(super) fn start(
        addresses: &[SocketAddr],
        task: &Task,
        interrupts: &InterruptFlag,
    ) -> Result<Self, Error> {
        let (stream, address) = connect(addresses, interrupts)?;
        let mut connection =
            Self { stream, address, interrupts: interrupts.clone(), max_silence: MAX_SILENCE };
        let sent = connection.prepare().and_then(|()| send(&mut connection, task));
        sent.map_err(|cause| connection.error(&cause))?;
        Ok(connection)
    }

    fn prepare(&self) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        self.stream.set_read_timeout(Some(POLL_INTERVAL))?;
        self.stream.set_write_timeout(Some(POLL_INTERVAL))
    }

    pub(super) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Ends the stream of data to the other side.
    pub(super) fn finish(&self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)
    }

    /// Returns the error with the address of the other side, or the interruption if that was the
    /// cause.
    pub(super) fn error(&self, cause: &io::Error) -> Error {
        if let Err(interrupted) = self.interrupts.check() {
            return interrupted;
        }

        Error::from(format!(
            "{}: the other side does not answer: {cause}; run `outrigger-bench stream --listen` of \
             the same release there",
            self.address
        ))
    }

    /// Repeats an operation that may have to wait, until it ends or the other side was silent for
    /// too long.
    fn wait(&self, mut work: impl FnMut(&TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        let mut since: Option<Instant> = None;
        loop {
            // This check comes even if nothing blocks, because sending much over a slow network
            // takes long.
            self.interrupts.check().map_err(|error| io::Error::other(error.to_string()))?;

            match work(&self.stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }

            if since.get_or_insert_with(Instant::now).elapsed() >= self.max_silence {
                let cause = format!("silent for {} s", self.max_silence.as_secs());
                return Err(io::Error::new(io::ErrorKind::TimedOut, cause));
            }
        }
    }
}

impl Read for PeerConnection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.wait(|mut stream| stream.read(buffer))
    }
}

impl Write for PeerConnection {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait(|mut stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Connects to the first address that answers. Addresses that refuse are tried again only while
/// another one is silent.
fn connect(
    addresses: &[SocketAddr],
    interrupts: &InterruptFlag,
) -> Result<(TcpStream, SocketAddr), Error> {
    let mut causes = Vec::new();
    for _ in 0..CONNECT_ATTEMPTS {
        causes.clear();
        let mut silent = false;
        for address in addresses {
            interrupts.check()?;
            match TcpStream::connect_timeout(address, CONNECT_TIMEOUT) {
                Ok(stream) => return Ok((stream, *address)),
                Err(cause) => {
                    silent |= cause.kind() == io::ErrorKind::TimedOut;
                    causes.push(cause.to_string());
                }
            }
        }

        if !silent {
            break;
        }
    }

    let tried: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let tried = tried.join(", ");
    let causes = causes.join(", ");
    Err(Error::from(format!(
        "{tried}: the other side cannot be reached: {causes}; run `outrigger-bench stream \
         --listen` there, and check the firewalls between the hosts"
    )))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, TcpListener};
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use super::*;

    #[test]
    fn every_address_of_a_name_is_tried() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let silent_address = SocketAddr::from((Ipv6Addr::LOCALHOST, address.port()));
        let connection = PeerConnection::start(
            &[silent_address, address],
            &Task::Receive,
            &InterruptFlag(Arc::default()),
        );
        assert_eq!(connection.unwrap().address(), address);
    }

    #[test]
    fn a_silent_peer_and_an_interrupt_end_the_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let interrupts = InterruptFlag(Arc::default());
        let mut connection =
            PeerConnection::start(&[address], &Task::Receive, &interrupts).unwrap();
        connection.max_silence = Duration::ZERO;

        let silent = connection.read_exact(&mut [0]).unwrap_err();
        assert!(connection.error(&silent).to_string().starts_with(&format!("{address}: ")));
        connection.max_silence = Duration::MAX;
        interrupts.0.store(true, Ordering::SeqCst);
        let interrupted = connection.read_exact(&mut [0]).unwrap_err();
        assert!(connection.error(&interrupted).to_string().starts_with("interrupted"));
    }
}
