//! Both replicas as the measuring side sees them: its own primary, its half of the baselines, and
//! the other side.
//!
//! Before anything is measured, the mirror is in sync. Processes
//! that were started here end when this is dropped.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_replica::internals::MemoryConfigStore;
use outrigger_replica::{Replica, Status};
use outrigger_testkit::{Error, MemorySampler, Process, error_at};
use parking_lot::Mutex;

use super::peer::{RAW_BYTES, usage};
use super::peer_connection::{PeerConnection, resolve};
use super::protocol::{MirrorInfo, Task, Usage, receive, send};
use super::{loads, test_credentials};
use crate::suites::raw::Device;
use crate::suites::test_replica::{self, LinkOptions, MIRROR, PRIMARY};
use crate::suites::{InterruptFlag, POLL_INTERVAL, ScratchDir};

/// Time limit for the replicas to be in sync.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// A warm log has grown by this much more than it retains, so that it recycles its segments.
const WARM_BYTES: u64 = 384 << 20;

/// The primary here, and the mirror on the other side.
pub(super) struct ReplicaPair {
    pub(super) interrupts: InterruptFlag,
    pub(super) rounds: u32,
    pub(super) primary: Replica,
    pub(super) device: Device,
    config_store: Arc<MemoryConfigStore>,
    sampler: MemorySampler,
    /// The mirror lives as long as this connection.
    mirror: Mutex<PeerConnection>,
    mirror_method: String,
    address: SocketAddr,
    /// The other side, if it was started here.
    child: Option<Process>,
    /// Last, because its files must be closed before it is removed.
    scratch: ScratchDir,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PairUsage {
    pub(super) primary: Usage,
    pub(super) mirror: Usage,
}

impl ReplicaPair {
    /// Finds the other side at `remote` or starts it here, and waits until both are in sync.
    pub(super) fn new(
        dir: &Path,
        remote: Option<&str>,
        rounds: u32,
        tls: bool,
        link: LinkOptions,
    ) -> Result<Self, Error> {
        // ORDER: before Ctrl-C is handled here. Until then it ends the process at once, even while
        // a name server is silent.
        let remote_addresses = remote.map(resolve).transpose()?;
        let interrupts = InterruptFlag::new()?;
        let scratch = ScratchDir::new(dir)?;
        let (child, addresses) = match remote_addresses {
            Some(addresses) => (None, addresses),
            None => {
                let process = start_peer(scratch.path())?;
                let addresses = resolve(process.address())?;
                (Some(process), addresses)
            }
        };

        let credentials = if tls { Some(test_credentials::create(scratch.path())?) } else { None };
        let (tls, mirror_credentials) = credentials.unzip();
        let task = Task::Mirror { credentials: mirror_credentials, multipath: link.multipath };
        let mut mirror = PeerConnection::start(&addresses, &task, &interrupts)?;
        let answer = receive(&mut mirror);
        let MirrorInfo { port, method } = answer.map_err(|cause| mirror.error(&cause))?;
        let address = mirror.address();
        let device = Device::new(scratch.path(), RAW_BYTES)?;

        interrupts.check()?;
        let config_store = Arc::new(MemoryConfigStore::default());
        let home = scratch.path().join("primary");
        let listen = "127.0.0.1:0".to_owned();
        let link = LinkOptions { tls, ..link };
        let primary = test_replica::open(&home, PRIMARY, listen, Arc::clone(&config_store), link)?;
        let sampler = MemorySampler::start();
        sampler.watch("primary", rustix::process::getpid());

        let pair = Self {
            interrupts,
            rounds,
            primary,
            device,
            config_store,
            sampler,
            mirror: Mutex::new(mirror),
            mirror_method: method,
            address,
            child,
            scratch,
        };
        pair.start_replication(SocketAddr::new(address.ip(), port))?;
        Ok(pair)
    }

    /// Writes until the logs recycle their segments, unless they already do.
    pub(super) fn warm_up(&self) -> Result<(), Error> {
        let warm_at = test_replica::retained_bytes() + WARM_BYTES;
        loads::commit_bytes(self, warm_at.saturating_sub(self.primary.status().end.0))
    }

    /// Creates another primary here and another mirror there, connected with TLS.
    pub(super) fn under_tls(&self) -> Result<Self, Error> {
        let address = self.address.to_string();
        let pair =
            Self::new(self.home(), Some(&address), self.rounds, true, LinkOptions::default())?;
        pair.warm_up()?;
        Ok(pair)
    }

    fn start_replication(&self, mirror: SocketAddr) -> Result<(), Error> {
        self.config_store.record_first(&[self.primary.local_addr(), mirror]);
        self.wait_for("the mirror did not get in sync", is_mirrored)
    }

    /// Waits until the primary's status meets the condition.
    ///
    /// # Errors
    /// If it does not within a minute, or on Ctrl-C.
    pub(super) fn wait_for(
        &self,
        failure: &str,
        condition: impl Fn(&Status) -> bool,
    ) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            self.interrupts.check()?;
            if self.primary.wait_until(POLL_INTERVAL, &condition) {
                return Ok(());
            }

            let status = self.primary.status();
            if status.failed.is_some() || began.elapsed() >= MAX_WAIT {
                return Err(Error::from(format!("{failure} within 60 s: {status:?}")));
            }
        }
    }

    /// Excludes the mirror, so that it falls behind, or admits it again.
    pub(super) fn exclude_mirror(&self, excluded: bool) {
        self.config_store.change(|config| {
            for replica in config.replicas.iter_mut().filter(|replica| replica.instance == MIRROR) {
                replica.excluded = excluded;
                replica.is_member &= !excluded;
            }
        });
    }

    pub(super) fn home(&self) -> &Path {
        self.scratch.path()
    }

    pub(super) fn log_dir(&self) -> PathBuf {
        self.scratch.path().join("primary").join("wal")
    }

    /// Describes how both logs are written.
    pub(super) fn method(&self) -> String {
        format!("primary: {}; mirror: {}", self.primary.write_method(), self.mirror_method)
    }

    /// Connects to the other side for this task.
    pub(super) fn start_task(&self, task: &Task) -> Result<PeerConnection, Error> {
        PeerConnection::start(&[self.address], task, &self.interrupts)
    }

    pub(super) fn usage(&self) -> Result<PairUsage, Error> {
        let mut connection = self.mirror.lock();
        let answered = send(&mut *connection, &()).and_then(|()| receive(&mut *connection));
        let mirror = answered.map_err(|cause| connection.error(&cause))?;
        Ok(PairUsage { primary: usage(&self.sampler), mirror })
    }

    /// Closes both sides.
    pub(super) fn close(self) -> Result<(), Error> {
        let Self { primary, mirror, child, scratch, .. } = self;
        let closed = primary.close();
        let dir = scratch.path().join("primary");
        closed.map_err(|error| error_at(&dir, error))?;
        drop((mirror, child));
        Ok(())
    }
}

/// Whether commits wait for the mirror.
pub(super) fn is_mirrored(status: &Status) -> bool {
    let config = status.config.as_ref();
    status.serving_epoch.is_some() && config.is_some_and(|config| config.members().count() == 2)
}

/// Starts the other side on this host. Its directory is in `home`, so nothing is left when that is
/// removed, however the process has exited.
fn start_peer(home: &Path) -> Result<Process, Error> {
    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.args(["stream", "--listen", "127.0.0.1:0", "--dir"]).arg(home);
    Process::start(command, &home.join("mirror.log"))
}
