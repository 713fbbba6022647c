//! Admits only the process's own user and root to a port that has no TLS.
//!
//! File permissions keep other users out of a data directory, and this does the same for a loopback
//! port. The kernel knows who owns the other end of a local connection, so no secret is needed.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsFd;

use socket2::SockRef;

use crate::platform::platform;

const ROOT: u32 = 0;

/// Checks that the other end of a TCP connection belongs to this process's user or to root, on this
/// host. Nodes do this for their own port unless they have TLS or `plaintext`. Call it for each
/// connection to a port of yours that has no other authentication. It does not block.
///
/// Only Linux can tell the user. Other systems admit every connection from a loopback address.
///
/// Only the last hop counts, so a forwarder that root or this user runs admits all of its clients.
/// In a user namespace, Linux reports every unmapped user as the overflow user, usually 65534. A
/// process that runs as that user there cannot recognize its own connections, and refuses them too.
///
/// # Errors
/// [`ErrorKind::PermissionDenied`] if the peer is another user, is on another host or in another
/// network namespace, or has closed its socket. Any other error means that the system could not be
/// asked, so the connection must be closed too.
pub fn check_same_user(connection: &impl AsFd) -> io::Result<()> {
    let socket = SockRef::from(connection);
    let address = |address: socket2::SockAddr| {
        let address = address.as_socket().ok_or(ErrorKind::InvalidInput)?;
        io::Result::Ok(SocketAddr::new(address.ip().to_canonical(), address.port()))
    };
    let local = address(socket.local_addr()?)?;
    let peer = address(socket.peer_addr()?)?;

    let own = rustix::process::geteuid().as_raw();
    let who = match platform().socket_owner(peer, local) {
        Ok(Some(user)) if user == own || user == ROOT => {
            if !is_ambiguous_user(user)? {
                return Ok(());
            }
            let message = format!(
                "this port admits only its own user and root, but its user namespace reports every \
                 unmapped user as {user} too, so its process must run as another user"
            );
            return Err(io::Error::new(ErrorKind::PermissionDenied, message));
        }
        Ok(Some(user)) => format!("user {user}"),
        Err(error) if error.kind() != ErrorKind::Unsupported => return Err(error),
        Err(_) if peer.ip().is_loopback() => return Ok(()),
        Ok(None) | Err(_) => format!("{peer}, which is no open socket of this host"),
    };
    let message = format!("this port admits only user {own} and root, and not {who}");
    Err(io::Error::new(ErrorKind::PermissionDenied, message))
}

/// Returns whether this is the overflow id of a user namespace, which stands for every user that the
/// namespace does not map, and so proves nothing about an owner.
///
/// # Errors
/// The system could not be asked.
pub fn is_ambiguous_user(user: u32) -> io::Result<bool> {
    platform().is_ambiguous_user(user)
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    fn pair(listen: &str, connect: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind((listen, 0)).unwrap();
        let client = TcpStream::connect((connect, listener.local_addr().unwrap().port())).unwrap();
        (client, listener.accept().unwrap().0)
    }

    #[test]
    fn the_own_user_is_admitted_even_after_it_has_finished_sending() {
        for (listen, connect) in [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.0.9")] {
            let (client, server) = pair(listen, connect);
            check_same_user(&server).unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            check_same_user(&server).unwrap();
        }
    }

    /// The kernel reports root as the owner of a closed socket, whose request may still be unread.
    #[test]
    fn a_peer_that_has_closed_its_socket_is_not_taken_for_root() {
        let (client, server) = pair("127.0.0.1", "127.0.0.1");
        drop(client);

        let is_admitted = check_same_user(&server).is_ok();
        assert_eq!(is_admitted, outrigger_wal::internals::is_portable_forced());
    }
}
