//! Other side of the stream benchmark: `outrigger-bench stream --listen`. It runs the mirror, and
//! its half of the baselines.
//!
//! A task ends with its connection and leaves no file, and all sizes that a peer names are bounded.
//! Everybody who reaches the address can make this side write to its scratch files. So run it only
//! during a measurement, and on a private network.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use outrigger_testkit::{Error, MemorySampler, error_at};
use parking_lot::{Mutex, RwLock};
use rustix::net::sockopt;

use super::protocol::{MirrorInfo, Task, Usage, receive, send};
use super::test_credentials::MirrorCredentials;
use crate::output::{self, Verdict};
use crate::signals::{Interrupted, Stop, catch_stop};
use crate::suites::ScratchDir;
use crate::suites::cpu_time::cpu_time;
use crate::suites::raw::{Device, MAX_WRITE_BYTES, WriteMethod};
use crate::suites::test_replica::{self, LinkOptions, MIRROR};

/// Size of the raw files on either side.
pub(super) const RAW_BYTES: u64 = 256 << 20;
const READ_BYTES: usize = 64 << 10;
/// If the peer's host does not answer for this long, it is considered gone, and its tasks end. A
/// host that answers may send nothing for as long as a load lasts.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for closing a mirror.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

struct Peer {
    dir: PathBuf,
    device: Device,
    next_number: AtomicU64,
    /// Read-locked by each running mirror.
    mirrors_lock: RwLock<()>,
    /// Connections of the running mirrors, by number.
    sessions: Mutex<BTreeMap<u64, TcpStream>>,
}

/// Serves all connections until a signal arrives.
pub(crate) fn listen(address: &str, dir: &Path) -> Result<Verdict, Error> {
    output::log_to_stderr()?;
    let wait_for_stop = catch_stop()?;
    let scratch = ScratchDir::new(dir)?;
    let peer = Arc::new(Peer {
        dir: scratch.path().to_owned(),
        device: Device::new(scratch.path(), RAW_BYTES)?,
        next_number: AtomicU64::new(0),
        mirrors_lock: RwLock::new(()),
        sessions: Mutex::new(BTreeMap::new()),
    });

    let listener = TcpListener::bind(address).map_err(failed)?;
    output::announce(listener.local_addr().map_err(failed)?)?;
    let serving_peer = Arc::clone(&peer);
    let serve = move || {
        let peer = serving_peer;
        for stream in listener.incoming().flatten() {
            let peer = Arc::clone(&peer);
            let work = move || {
                if let Err(error) = peer.serve(&stream) {
                    output::print_error(format_args!("a task ended early: {error}"));
                }
            };
            if let Err(error) = std::thread::Builder::new().name("task".to_owned()).spawn(work) {
                output::print_error(format_args!("cannot start a thread for a task: {error}"));
            }
        }
    };
    std::thread::Builder::new().name("listen".to_owned()).spawn(serve).map_err(failed)?;

    let stop = wait_for_stop();
    for session in peer.sessions.lock().values() {
        // The connection may be closed already.
        drop(session.shutdown(Shutdown::Both));
    }

    // ORDER: the mirrors are closed before their files are removed.
    drop(peer.mirrors_lock.try_write_for(CLOSE_TIMEOUT));
    match stop {
        Stop::Terminated => Ok(Verdict::Good),
        Stop::Interrupted => Err(Interrupted.into()),
    }
}

fn failed(cause: io::Error) -> Error {
    format!("cannot run the other side of the benchmark: {cause}").into()
}

impl Peer {
    fn serve(&self, mut stream: &TcpStream) -> Result<(), Error> {
        set_socket_options(stream).map_err(failed)?;
        match receive(stream).map_err(failed)? {
            Task::Mirror { credentials, multipath } => {
                let _mirroring = self.mirrors_lock.read();
                let number = self.next_number.fetch_add(1, Ordering::Relaxed);
                self.sessions.lock().insert(number, stream.try_clone().map_err(failed)?);
                let ended = self.mirror(stream, number, credentials.as_ref(), multipath);
                self.sessions.lock().remove(&number);
                return ended;
            }
            Task::WriteEach { method, write_bytes } => self.write_each(stream, method, write_bytes),
            Task::WriteBlocks { bytes } => {
                let written = self.device.write_blocks(bytes, |block| stream.read_exact(block));
                written.and_then(|()| acknowledge(stream))
            }
            Task::Receive => drain(stream, || true).and_then(|_| acknowledge(stream)),
            Task::ReceiveAndWrite { method } => self.receive_and_write(stream, method),
        }
        .map_err(failed)
    }

    fn mirror(
        &self,
        stream: &TcpStream,
        number: u64,
        credentials: Option<&MirrorCredentials>,
        multipath: bool,
    ) -> Result<(), Error> {
        let tls = credentials.map(MirrorCredentials::tls).transpose().map_err(failed)?;
        let home = self.dir.join(format!("mirror-{number}"));
        let host = match stream.local_addr().map_err(failed)?.ip() {
            // The kernel connects to the other addresses at the same port.
            IpAddr::V4(_) if multipath => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) if multipath => Ipv6Addr::UNSPECIFIED.into(),
            host => host,
        };

        let listen = SocketAddr::new(host, 0).to_string();
        let link = LinkOptions { tls, multipath, ..LinkOptions::default() };
        let mirror = test_replica::open(&home, MIRROR, listen, Arc::default(), link)?;
        let sampler = MemorySampler::start();
        sampler.watch("mirror", rustix::process::getpid());

        let port = mirror.local_addr().port();
        send(stream, &MirrorInfo { port, method: mirror.write_method().to_string() })
            .map_err(failed)?;

        while receive::<()>(stream).is_ok() {
            send(stream, &usage(&sampler)).map_err(failed)?;
        }

        mirror.close().map_err(|error| error_at(&home, error))?;
        std::fs::remove_dir_all(&home).map_err(|cause| error_at(&home, cause))
    }

    /// Writes and acknowledges each message. Closes the connection if the system does not support
    /// the method.
    fn write_each(
        &self,
        mut stream: &TcpStream,
        method: WriteMethod,
        write_bytes: usize,
    ) -> io::Result<()> {
        let mut message = vec![0; write_bytes.min(MAX_WRITE_BYTES)];
        for number in 0.. {
            match stream.read_exact(&mut message) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                read => read?,
            }

            if !self.device.write_one(method, message.len(), number)? {
                return Ok(());
            }
            acknowledge(stream)?;
        }

        Ok(())
    }

    /// One thread receives and another writes. Neither waits for the other until the chunks between
    /// them are used up.
    fn receive_and_write(&self, stream: &TcpStream, method: WriteMethod) -> io::Result<()> {
        let (chunks_sender, chunks) = sync_channel::<()>(2);
        std::thread::scope(|scope| {
            let writer = scope.spawn(move || {
                for (number, ()) in (0..).zip(chunks) {
                    if !self.device.write_one(method, MAX_WRITE_BYTES, number)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            });

            drain(stream, || chunks_sender.send(()).is_ok())?;
            drop(chunks_sender);
            let panicked = |_| Err(io::Error::other("the writing thread panicked"));
            if writer.join().unwrap_or_else(panicked)? { acknowledge(stream) } else { Ok(()) }
        })
    }
}

fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PEER_TIMEOUT / 3)?;
    sockopt::set_tcp_keepintvl(stream, PEER_TIMEOUT / 3)?;
    sockopt::set_tcp_user_timeout(
        stream,
        u32::try_from(PEER_TIMEOUT.as_millis()).unwrap_or(u32::MAX),
    )?;
    Ok(())
}

/// Receives until the peer ends the stream. Calls `on_chunk` for each [`MAX_WRITE_BYTES`], and
/// stops if that returns `false`.
fn drain(mut stream: &TcpStream, on_chunk: impl Fn() -> bool) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    let mut received = 0;
    loop {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            read => received += read,
        }

        while received >= MAX_WRITE_BYTES {
            received -= MAX_WRITE_BYTES;
            if !on_chunk() {
                return Ok(());
            }
        }
    }
}

fn acknowledge(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b".")
}

/// Returns the resources that this process has used.
pub(super) fn usage(sampler: &MemorySampler) -> Usage {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    Usage {
        processor_micros: micros(cpu_time()),
        memory_bytes: sampler.peaks().into_values().max().unwrap_or(0),
    }
}
