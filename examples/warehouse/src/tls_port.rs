//! The port for clients in a cluster with TLS.
//!
//! The SQLite server blocks on plain sockets. So one thread accepts the clients' certificates, and
//! relays each connection to the server through a pair of sockets that nobody else can reach.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use outrigger::Engine;
use outrigger_cluster::{ClusterInstance, Subject};
use socket2::Socket;
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::database::Database;
use crate::{Error, server};

/// The name of the protocol in the handshake.
pub(crate) const PROTOCOL: &str = "warehouse";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

type Instance = ClusterInstance<Engine<Database>>;

/// Returns the clients that have shown a certificate of the cluster.
pub(crate) fn clients(
    port: std::net::TcpListener,
    instance: Instance,
) -> io::Result<impl Iterator<Item = io::Result<Socket>>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    port.set_nonblocking(true)?;
    let port = runtime.block_on(async { TcpListener::from_std(port) })?;

    let (admitted, clients) = channel();
    std::thread::Builder::new().spawn(move || {
        runtime.block_on(async {
            loop {
                match port.accept().await {
                    Ok((client, _)) => {
                        drop(tokio::spawn(relay(client, instance.clone(), admitted.clone())))
                    }
                    // The process may be out of descriptors until some clients have left.
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        })
    })?;
    Ok(clients.into_iter().map(Ok))
}

async fn relay(
    client: TcpStream,
    instance: Instance,
    admitted: Sender<Socket>,
) -> Result<(), Error> {
    server::watch_for_silence(&client);
    let handshake = instance.accept_tls(client, PROTOCOL);
    let (mut client, subject) = timeout(HANDSHAKE_TIMEOUT, handshake).await??;

    // The server would let a read-only client write.
    if let Subject::Reader(_) = subject {
        client
            .write_all(b"{\"error\": \"the warehouse admits no read-only certificate\"}\n")
            .await?;
        client.shutdown().await?;
        timeout(HANDSHAKE_TIMEOUT, tokio::io::copy(&mut client, &mut tokio::io::sink())).await??;
        return Ok(());
    }

    let (near, far) = UnixStream::pair()?;
    near.set_nonblocking(true)?;
    admitted.send(far.into())?;
    copy_bidirectional(&mut client, &mut tokio::net::UnixStream::from_std(near)?).await?;
    Ok(())
}
