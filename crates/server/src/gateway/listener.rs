//! The gateway's socket. Whoever connects gets the rights of the certificate, so it is never open
//! to other hosts, and to other users only on request.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::task::{Context, Poll, ready};

use outrigger_net::check_same_user;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, lookup_host};

/// Connections beyond the gateway's limit wait here, and the kernel may reset any further ones.
const BACKLOG: i32 = 4096;

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Is ready once the client has sent something, or has closed the connection.
    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>>;
}

macro_rules! streams {
    ($($type:ty),*) => {$(
        impl Stream for $type {
            fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                // Tokio may call a socket ready that has nothing to read, as it does after `accept`.
                let peek = || Ok(recv(self, &mut [0_u8], RecvFlags::PEEK).map(drop)?);
                loop {
                    ready!(self.poll_read_ready(context))?;
                    match self.try_io(Interest::READABLE, peek) {
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        peeked => return Poll::Ready(peeked),
                    }
                }
            }
        }
    )*};
}

streams!(TcpStream, UnixStream);

/// Who may use the gateway at a loopback address. The mode of a Unix socket decides for that.
#[derive(Clone, Copy)]
pub(crate) enum Users {
    /// The gateway's user and root.
    Own,
    All,
}

impl Listener {
    /// Also returns the address, with the port that the system has chosen for port 0.
    pub(super) async fn bind(address: &str) -> io::Result<(Self, String)> {
        if address.contains('/') {
            remove_stale_socket(address).await?;
            // The umask of the process leaves the socket to its owner.
            return Ok((Self::Unix(UnixListener::bind(address)?), address.to_owned()));
        }

        let found: Vec<SocketAddr> = lookup_host(address).await?.collect();
        if !found.iter().all(|address| address.ip().is_loopback()) {
            return Err(io::Error::other(
                "this is not a loopback address, and the gateway has no login; run one on each \
                 host of the application",
            ));
        }

        let listener = TcpListener::bind(&found[..]).await?;
        rustix::net::listen(&listener, BACKLOG)?;
        let bound = listener.local_addr()?.to_string();
        Ok((Self::Tcp(listener), bound))
    }

    /// Returns the next connection, and whether it is of one of these users.
    pub(super) async fn accept(
        &self,
        users: Users,
    ) -> io::Result<(Box<dyn Stream>, io::Result<()>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                let admission = match users {
                    Users::Own => check_same_user(&stream),
                    Users::All => Ok(()),
                };
                Ok((Box::new(stream), admission))
            }
            Self::Unix(listener) => Ok((Box::new(listener.accept().await?.0), Ok(()))),
        }
    }
}

/// Removes a socket on which nobody listens. Anything else stays, and makes `bind` fail.
async fn remove_stale_socket(path: &str) -> io::Result<()> {
    if std::fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket())
        && let Err(error) = UnixStream::connect(path).await
        && error.kind() == io::ErrorKind::ConnectionRefused
    {
        std::fs::remove_file(path)?;
    }
    Ok(())
}
