//! Linux-specific socket options. On other systems, connections work without them.
//!
//! As in `outrigger-wal`, the platform is chosen at run time, so that tests can also run the
//! portable code on Linux.

#[cfg(target_os = "linux")]
mod socket_owner;
#[cfg(target_os = "linux")]
mod user_namespace;

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Socket};

pub(crate) fn platform() -> &'static dyn Platform {
    #[cfg(target_os = "linux")]
    if !outrigger_wal::internals::is_portable_forced() {
        return &linux::Linux;
    }
    &Portable
}

pub(crate) trait Platform {
    fn set_unsent_bytes(&self, socket: &Socket, bytes: u32) -> io::Result<()>;

    fn set_user_timeout(&self, socket: &Socket, timeout: Duration) -> io::Result<()>;

    fn multipath_socket(&self, domain: Domain) -> io::Result<Socket>;

    /// Returns the user who has a TCP socket open at `from` that is connected to `to`.
    fn socket_owner(&self, from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>>;

    /// Returns whether the system reports this id for all users that it cannot name.
    fn is_ambiguous_user(&self, user: u32) -> io::Result<bool>;
}

struct Portable;

impl Platform for Portable {
    fn set_unsent_bytes(&self, _: &Socket, _: u32) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn set_user_timeout(&self, _: &Socket, _: Duration) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn multipath_socket(&self, _: Domain) -> io::Result<Socket> {
        Err(ErrorKind::Unsupported.into())
    }

    fn socket_owner(&self, _: SocketAddr, _: SocketAddr) -> io::Result<Option<u32>> {
        Err(ErrorKind::Unsupported.into())
    }

    fn is_ambiguous_user(&self, _: u32) -> io::Result<bool> {
        Ok(false)
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::net::SocketAddr;
    use std::time::Duration;

    use socket2::{Domain, Protocol, Socket, Type};

    pub(super) struct Linux;

    impl super::Platform for Linux {
        fn set_unsent_bytes(&self, socket: &Socket, bytes: u32) -> io::Result<()> {
            socket.set_tcp_notsent_lowat(bytes)
        }

        fn set_user_timeout(&self, socket: &Socket, timeout: Duration) -> io::Result<()> {
            socket.set_tcp_user_timeout(Some(timeout))
        }

        fn multipath_socket(&self, domain: Domain) -> io::Result<Socket> {
            Socket::new(domain, Type::STREAM, Some(Protocol::MPTCP))
        }

        fn socket_owner(&self, from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
            // A kernel that cannot answer must not look like a system on which everybody is admitted.
            super::socket_owner::find(from, to).map_err(|error| match error.kind() {
                io::ErrorKind::Unsupported => io::Error::other(error),
                _ => error,
            })
        }

        fn is_ambiguous_user(&self, user: u32) -> io::Result<bool> {
            super::user_namespace::is_ambiguous(user)
        }
    }
}
