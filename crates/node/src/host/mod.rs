//! Runs a replica together with its background services: the disk probe, log scrubbing and repair,
//! store verification, base backups and archiving.
//!
//! A [`MirroredLog`], a node of a group, an instance of a cluster and a coordinator all take the
//! same steps, each of which is a type: a [`ReplicaDir`] becomes a [`LockedReplica`], and that a
//! [`ReplicaHost`]. They differ in their store, in the [`ConfigStore`] that decides who is the
//! primary, and in the requests that they answer.

mod backup_service;
pub(crate) mod data_dir;
pub(crate) mod disk_probe;
pub(crate) mod generation;
mod mirrored_feed;
mod mirrored_log;
pub(crate) mod ownership;
pub(crate) mod rebuild;
mod repair_worker;
pub(crate) mod replica_dir;
pub(crate) mod set_aside;
pub(crate) mod store_check;
mod suspended_rebuild;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_net::internals::rpc::{ConnectionHandler, Services};
use outrigger_net::{TcpOptions, Tls};
use outrigger_replica::internals::layout;
use outrigger_replica::internals::{DataPart, Event};
use outrigger_replica::{
    ClientService, ConfigStore, Identity, Replica, ReplicaError, ReplicaOptions, Role, StateStore,
    Status, StoreFault,
};
use outrigger_wal::internals::disk::DirLock;
use outrigger_wal::{DiskError, Micros};
use parking_lot::Mutex;

use self::backup_service::{BackupThread, RequestDispatcher};
use self::disk_probe::DiskProbe;
use self::repair_worker::{RepairWorker, is_sole_in_sync, repair_offline};
use self::store_check::StoreCheck;
use self::suspended_rebuild::SuspendedRebuild;
use crate::error::{Error, ErrorKind};
use crate::process::{build_runtime, replica_error};
use crate::release;
use crate::settings::ReplicaSettings;

#[cfg(feature = "archive")]
use outrigger_archive::ArchiveError;
#[cfg(feature = "archive")]
use outrigger_archive::internals::{Archive, ArchiveInitializer, ArchiveOptions, Archiver};

pub use self::disk_probe::ProbeAge;
pub use self::mirrored_log::{CommitLoss, MirroredLog, MirroredLogOptions};
pub use self::replica_dir::ReplicaDir;

/// A disk or a primary that makes no progress for this long makes a replica [`Unhealthy`].
pub const HANG_LIMIT: Duration = Duration::from_secs(5);
/// At a lower rate, repairs would time out while they wait behind a response to a base backup.
const MIN_BACKUP_BYTES_PER_SECOND: u64 = 64 << 10;

/// The locked directory of a replica that is about to open. Its disk is probed already, so that a
/// process can report on it while the log is recovered, which may take long.
#[derive(Debug)]
pub struct LockedReplica {
    dir: PathBuf,
    lock: Arc<DirLock>,
    identity: Identity,
    settings: ReplicaSettings,
    probe: DiskProbe,
    /// Whether the store is a copy that was checked a moment ago.
    pub(crate) is_store_verified: bool,
}

/// What distinguishes one replica's process from another's.
pub struct ReplicaParts {
    /// From `LockedReplica::options`.
    pub options: ReplicaOptions,
    /// Opened in `LockedReplica::store_dir`.
    pub store: Arc<dyn StateStore>,
    /// Records who is the primary, and who is in sync.
    pub config_store: Arc<dyn ConfigStore>,
    /// The requests of this kind of process. The host adds those that every replica answers.
    pub services: Services,
    /// Takes whole connections instead, and passes requests on to [`ReplicaHost::services`].
    pub connections: Option<Arc<dyn ConnectionHandler>>,
}

impl ReplicaDir {
    /// Ends the work on the closed replica, and starts to probe its disk. The store may be opened
    /// from now on.
    ///
    /// # Errors
    /// The directory holds no replica, or one whose rebuild is not [settled](Self::settle_rebuild).
    pub fn into_replica(mut self, settings: ReplicaSettings) -> Result<LockedReplica, Error> {
        let dir = &self.path().to_owned();
        let identity = self.complete_replica()?;

        let [log, store] = DataPart::both(dir);
        let mut probed = vec![dir.to_owned(), log.path()];
        if store.is_volume() {
            probed.push(store.work_dir());
        }

        let probe = DiskProbe::start(probed, settings.disk_probe_interval)?;

        // ORDER: a directory with the marker of its creation may be emptied, so the marker is gone
        // before the replica acknowledges anything.
        self.finish_init()?;
        Ok(LockedReplica {
            dir: dir.to_owned(),
            lock: self.lock,
            identity,
            settings,
            probe,
            is_store_verified: false,
        })
    }
}

impl LockedReplica {
    /// Returns the identity in the control file.
    #[must_use]
    pub const fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the directory of the store.
    #[must_use]
    pub fn store_dir(&self) -> PathBuf {
        self.dir.join(layout::STORE)
    }

    /// Returns a share of the directory's lock, for a store that may outlive the replica.
    #[must_use]
    pub fn share_lock(&self) -> Arc<DirLock> {
        Arc::clone(&self.lock)
    }

    /// Returns the time since the disk last accepted a write, which stays up to date.
    #[must_use]
    pub fn probe_age(&self) -> ProbeAge {
        self.probe.age()
    }

    /// Returns the options that follow from the settings.
    #[must_use]
    pub fn options(&self, listen: &[String], tls: Option<&Tls>, tcp: TcpOptions) -> ReplicaOptions {
        let mut listen = listen.iter().cloned();
        let mut options = ReplicaOptions::new(&self.dir, listen.next().unwrap_or_default());
        options.extra_listen = listen.collect();
        options.net.tls = tls.cloned();
        options.net.tcp = tcp;
        self.settings.apply_to(&mut options);
        options
    }

    /// Recovers the log, starts to listen, and starts the threads that look after the replica. A
    /// corrupt log is repaired from the other replicas if none of them can take its place.
    ///
    /// # Errors
    /// The files cannot be used, the port is taken, or no thread is available.
    pub fn open(self, parts: ReplicaParts) -> Result<ReplicaHost, Error> {
        let ReplicaParts { mut options, store, config_store, services, connections } = parts;

        // ORDER: the store has opened, so this release understands the directory.
        release::record_release(&self.dir);

        options.store_corruption = store_check::marked_corruption(&self.dir);
        let Self { dir, lock, settings, probe, is_store_verified, .. } = self;
        let tls = options.net.tls.as_ref();
        let dispatcher = Arc::new(RequestDispatcher::default());
        let services = dispatcher.add_to(services);
        let clients = match connections {
            Some(handler) => ClientService::Connections(handler),
            None => ClientService::Requests(Arc::clone(&services)),
        };

        let open = || {
            let lock = Arc::clone(&lock);
            let store = Arc::clone(&store);
            let config_store = Arc::clone(&config_store);
            Replica::open_locked(lock, options.clone(), store, config_store, clients.clone())
                .map_err(|error| replica_error(&dir, error))
        };
        let replica = match open() {
            Err(error) if error.kind() == ErrorKind::CorruptLog && is_sole_in_sync(&dir) => {
                repair_log(&dir, tls, &error)?;
                open()?
            }
            opened => opened?,
        };

        let scrub_rate = settings.scrub_bytes_per_second;
        let repairs = RepairWorker::start(&replica, scrub_rate, tls)?;
        let queue = repairs.queue();
        replica.on_event(move |event| {
            if let Event::CorruptLog { at, .. } = event {
                queue.check_block(*at);
            }
            true
        });
        let backup_rate = match settings.backup_bytes_per_second {
            0 => 0,
            rate => rate.max(MIN_BACKUP_BYTES_PER_SECOND),
        };
        let readers = Readers {
            store: Arc::downgrade(&store),
            #[cfg(feature = "archive")]
            archiver: None,
            _backups: dispatcher.start_backups(
                &replica,
                Arc::clone(&store),
                repairs.queue(),
                backup_rate,
            )?,
            _store_check: StoreCheck::start(
                &dir,
                &replica,
                Arc::clone(&store),
                scrub_rate,
                is_store_verified,
            )?,
            _repairs: repairs,
            _suspended_rebuild: SuspendedRebuild::watch(&dir, &replica)?,
        };
        Ok(ReplicaHost {
            dir,
            replica,
            store: Arc::downgrade(&store),
            services,
            probe_age: probe.age(),
            threads: Mutex::new(Some((readers, probe))),
        })
    }
}

/// Repairs a log from replicas that are behind, which may still have the lost range.
fn repair_log(dir: &Path, tls: Option<&Tls>, corruption: &Error) -> Result<(), Error> {
    tracing::error!(
        %corruption,
        "the log is corrupt and no in-sync replica can take over; repairing it from the others"
    );

    build_runtime()?.block_on(repair_offline(dir, &[], tls)).map_err(|cause| {
        let cause = format!("{corruption}; it could not be repaired: {cause}");
        Error::path(dir, cause, "start the other replicas, then this one again")
            .with_kind(ErrorKind::CorruptLog)
    })?;
    Ok(())
}

/// An open replica with its disk probe, scrub and repair of the log, check of the store, service
/// for rebuilds and comparisons, and archiver.
///
/// [`ReplicaDir::into_replica`] and `LockedReplica::open` lead here. A server with a failover of
/// its own uses a [`MirroredLog`] instead.
pub struct ReplicaHost {
    dir: PathBuf,
    replica: Replica,
    /// Weak, so that a closed host keeps no database open.
    store: Weak<dyn StateStore>,
    services: Arc<Services>,
    probe_age: ProbeAge,
    /// `None` once the host is closed.
    threads: Mutex<Option<(Readers, DiskProbe)>>,
}

/// The threads that read the log or the store. They exit when this is dropped.
struct Readers {
    store: Weak<dyn StateStore>,
    #[cfg(feature = "archive")]
    archiver: Option<Arc<Archiver>>,
    _backups: BackupThread,
    _store_check: StoreCheck,
    _repairs: RepairWorker,
    _suspended_rebuild: Option<SuspendedRebuild>,
}

impl Drop for Readers {
    /// Runs before the fields are dropped, which waits for their threads.
    fn drop(&mut self) {
        if let Some(store) = self.store.upgrade() {
            store.cancel_copies();
        }
    }
}

/// Why a replica does not do its work.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unhealthy {
    /// Its disk is full, fails or hangs.
    #[error("the disk accepts no writes")]
    DiskUnwritable,
    /// The operating system lacks the descriptors or the memory to open its files.
    #[error(transparent)]
    Paused(DiskError),
    /// It waits for a configuration, is being promoted, or has failed.
    #[error("the replica is neither a mirror nor a serving primary")]
    NotServing,
    /// Commits do not wait for it.
    #[error("the mirror is not in sync")]
    NotInSync,
    /// No primary streams to it.
    #[error("the mirror does not hear its primary")]
    PrimarySilent,
    /// A call of its store fails.
    #[error(transparent)]
    Store(StoreFault),
}

impl ReplicaHost {
    /// Returns the replica.
    #[must_use]
    pub const fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the store, unless everybody has let go of it.
    #[must_use]
    pub fn store(&self) -> Option<Arc<dyn StateStore>> {
        self.store.upgrade()
    }

    /// Returns the handlers of all requests.
    #[must_use]
    pub fn services(&self) -> &Services {
        &self.services
    }

    /// Returns for how long the disk probe is overdue.
    #[must_use]
    pub fn probe_delay(&self) -> Duration {
        self.probe_age.delay()
    }

    /// Returns for how long a write of the log or of the probe has waited for the disk.
    #[must_use]
    pub fn disk_wait(&self, status: &Status) -> Duration {
        let unsynced = status.unsynced_since.map(|since| age(status, since));
        unsynced.unwrap_or_default().max(self.probe_delay())
    }

    /// Checks that the replica does its work.
    pub fn health(&self, status: &Status) -> Result<(), Unhealthy> {
        if let Some(refusal @ DiskError::Refused { .. }) = &status.paused {
            return Err(Unhealthy::Paused(refusal.clone()));
        }
        if status.paused.is_some() || self.disk_wait(status) > HANG_LIMIT {
            return Err(Unhealthy::DiskUnwritable);
        }
        if let Some(fault) = &status.store_fault {
            return Err(Unhealthy::Store(fault.clone()));
        }

        let me = self.replica.instance();
        let is_in_sync = status.config.as_ref().is_some_and(|config| config.is_member(me));
        let is_heard = status.primary_heard_at.is_some_and(|at| age(status, at) <= HANG_LIMIT);
        match status.role {
            Role::Primary if status.serving_epoch.is_some() => Ok(()),
            Role::Mirror if !is_in_sync || status.is_lost => Err(Unhealthy::NotInSync),
            Role::Mirror if !is_heard => Err(Unhealthy::PrimarySilent),
            Role::Mirror => Ok(()),
            _ => Err(Unhealthy::NotServing),
        }
    }

    /// Closes the replica: what is pending becomes durable, and the state is saved. Records in
    /// doubt are no failure, because no client was told that they are committed.
    ///
    /// # Errors
    /// Something could not be written. The next start then replays the log.
    pub fn close(&self) -> Result<(), Error> {
        // ORDER: the epoch ends first, because the threads may be waiting for a transaction that
        // lasts until then. The archiver's last upload then also has every commit.
        let drained = self.replica.drain();

        // ORDER: the threads that read the log exit before it is closed. The probe exits after
        // that, because otherwise a slow close would be reported as a disk that hangs.
        let (readers, _probe) = self.threads.lock().take().unzip();
        drop(readers);

        match self.replica.close().and(drained) {
            Err(error @ ReplicaError::InDoubt { .. }) => {
                tracing::warn!(
                    %error,
                    "closed the replica while writes were waiting for another one; their clients \
                     must ask whether they took effect"
                );
                Ok(())
            }
            closed => closed.map_err(|error| replica_error(&self.dir, error)),
        }
    }
}

#[cfg(feature = "archive")]
impl ReplicaHost {
    /// Starts to archive.
    ///
    /// # Errors
    /// The options are invalid, or no thread is available.
    pub fn start_archiver(
        &self,
        archive: Archive,
        options: ArchiveOptions,
        initializer: ArchiveInitializer,
    ) -> Result<(), ArchiveError> {
        if let (Some((readers, _)), Some(store)) = (&mut *self.threads.lock(), self.store()) {
            let archiver =
                Archiver::start_with(&self.replica, store, archive, options, initializer)?;
            readers.archiver = Some(Arc::new(archiver));
        }
        Ok(())
    }

    /// Uploads the rest of the log, and stops archiving.
    pub fn stop_archiver(&self) {
        let archiver =
            self.threads.lock().as_mut().and_then(|(readers, _)| readers.archiver.take());
        drop(archiver);
    }

    /// Returns the archiver, if one runs.
    #[must_use]
    pub fn archiver(&self) -> Option<Arc<Archiver>> {
        let threads = self.threads.lock();
        let (readers, _) = threads.as_ref()?;
        readers.archiver.clone()
    }
}

const fn age(status: &Status, since: Micros) -> Duration {
    status.taken_at.since(since)
}
