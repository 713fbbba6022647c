//! The gateway's socket. Whoever connects gets the rights of the certificate, so it is never open
//! to other hosts.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener, UnixStream, lookup_host};

/// Connections beyond the gateway's limit wait here, and the kernel may reset any further ones.
const BACKLOG: i32 = 4096;

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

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

    pub(super) async fn accept(&self) -> io::Result<Box<dyn Stream>> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream))
            }
            Self::Unix(listener) => Ok(Box::new(listener.accept().await?.0)),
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
