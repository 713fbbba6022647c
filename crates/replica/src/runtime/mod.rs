//! Runtime of a replica: runs the [core](crate::core) over real files, sockets and threads.
//!
//! One lock protects the core. A thread that has an event for it, such as a writer or a disk
//! thread, puts the event into the inbox. Then it steps the core, unless another thread is already
//! doing that. There are at least three disk threads, one for the network, one that applies
//! records, and one for checkpoints. None of them waits for another.
//!
//! A write ends as [`CommitOutcome::Committed`] only if it commits within the epoch in which it was
//! appended. If that epoch ends first, the outcome is [`CommitOutcome::InDoubt`].
//!
//! The embedder provides the configuration store ([`ConfigStore`]) and the state to which records
//! are applied ([`StateStore`]).

mod alarm;
pub(crate) mod applier;
mod callbacks;
mod commit;
mod config_store;
mod connections;
mod corruption;
mod disk_space;
mod driver;
mod error;
mod fingerprints;
mod log_reads;
mod metrics;
mod open;
mod ordered_append;
mod overdue;
mod reads;
mod request_port;
pub(crate) mod seeded_log;
mod store_calls;

use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use ::metrics::{Label, counter};
use driver::Shared;
use outrigger_net::internals::{Port, TransportConfig};
use outrigger_net::{ConfigVersion, ShardConfig, Tls};
use outrigger_wal::internals::disk::{DirLock, InlineDisk};
use outrigger_wal::{
    DiskError, Epoch, InstanceId, Lsn, MethodConstraints, Micros, SavedRange, WriteMethod,
};

use crate::control::{ControlFile, Identity};
use crate::core::{
    BackupGrant, BackupRefused, BaseBackupNeed, CoreOptions, Counters, Event, FailureCause,
    Fitness, HostFault, Input, RetainReason, Retention, Role, ServingBlocker, StreamStatus,
};
use crate::data_part::{VolumeError, claim_volumes};
use crate::store::{StateStore, StoreFault, StoreHooks};

pub use self::applier::Replay;
pub use self::commit::{CommitOutcome, PendingCommit};
pub use self::config_store::{ConfigSink, ConfigStore, LogReport};
pub use self::connections::ClientService;
pub use self::corruption::UnrepairedRange;
pub use self::error::ReplicaError;
pub use self::fingerprints::{AnnouncedFingerprint, Fingerprint, FingerprintRound};
pub use self::metrics::ReplicaMetrics;
pub use self::reads::{InvalidToken, ReadLevel, ReadToken};
pub use self::request_port::RequestPort;

/// Options for opening a replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReplicaOptions {
    /// Directory of the instance, with `wal/`, `store/` and the control file.
    pub data_dir: PathBuf,
    /// Address to listen on for replicas and clients, `host:port`. Port 0 selects a free port.
    pub listen: String,
    /// Additional addresses to listen on, `host:port`. Default: none.
    #[doc(hidden)]
    pub extra_listen: Vec<String>,
    /// A socket that outlives the replica, which then ignores `listen` and `extra_listen`. The
    /// replica serves all of its connections while it is open. Default: none.
    #[doc(hidden)]
    pub port: Option<Port>,
    /// Timeouts and limits of the replica core.
    #[doc(hidden)]
    pub core: CoreOptions,
    /// Timeouts and windows of the network.
    #[doc(hidden)]
    pub net: TransportConfig,
    /// Minimum number of disk threads. Default 3.
    pub disk_threads: usize,
    /// Settings for the log's durable writes, including how many are in flight. By default, the log
    /// uses an io_uring and direct I/O where they work.
    pub disk: MethodConstraints,
    /// Log space after which the store writes a checkpoint, in bytes. A restart replays about this
    /// much. It is only the minimum if [`StateStore::rewritten_bytes`] is larger. Default 64 MiB.
    pub checkpoint_bytes: u64,
    /// Maximum time between two steps of the core. [`Status::ticks`] rises at this rate. Default
    /// 100 ms.
    pub tick: Duration,
    /// The reason, if the store is known to be corrupt. It has the effect of
    /// [`Replica::report_store_corruption`], before any other replica connects. Default: none.
    #[doc(hidden)]
    pub store_corruption: Option<String>,
    /// Receives the LSN up to which the log has been read while the replica opens. Default: not
    /// reported.
    #[doc(hidden)]
    pub recovery_progress: Option<Arc<AtomicU64>>,
    /// Whether the log is retained until an archiver says how much of it is archived. Without this,
    /// a restart may leave a gap in an archive that lags. Default `false`.
    #[doc(hidden)]
    pub is_archived: bool,
    /// The labels and histograms of its metrics. Default: none.
    #[doc(hidden)]
    pub metrics: ReplicaMetrics,
    /// Required for a store that [runs ahead](StateStore::runs_ahead). Default: none.
    #[doc(hidden)]
    pub store_hooks: Option<Arc<dyn StoreHooks>>,
}

impl ReplicaOptions {
    /// Returns the default options for an instance in `data_dir` that listens on `listen`.
    #[must_use]
    pub fn new(data_dir: impl Into<PathBuf>, listen: impl Into<String>) -> Self {
        let core = CoreOptions::default();
        // The buffer holds a full window and the largest block after it.
        let send_window_bytes = core.window_bytes.saturating_add(20 << 20);
        Self {
            data_dir: data_dir.into(),
            listen: listen.into(),
            extra_listen: Vec::new(),
            port: None,
            core,
            net: TransportConfig::default().with_send_window_bytes(send_window_bytes),
            disk_threads: 3,
            disk: MethodConstraints::default(),
            checkpoint_bytes: 64 << 20,
            tick: Duration::from_millis(100),
            store_corruption: None,
            recovery_progress: None,
            is_archived: false,
            metrics: ReplicaMetrics::default(),
            store_hooks: None,
        }
    }
}

/// Status of a replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// What the replica acts as. A primary takes writes only once `serving_epoch` is set.
    pub role: Role,
    /// The highest accepted epoch.
    pub epoch: Epoch,
    /// Number of the epoch whose history the log follows.
    pub history_epoch: u64,
    /// Whether the replica may lack records that it has acknowledged. It counts in no election
    /// until it has caught up with a primary.
    pub is_lost: bool,
    /// How many members have caught up with it, if it is the primary.
    pub mirrors_in_sync: usize,
    /// Whether a mirror has caught up, in its log and its store, since its primary last connected.
    pub has_caught_up: bool,
    /// The epoch in which this replica takes records, if it does. Once an epoch is gone from here,
    /// it never returns.
    pub serving_epoch: Option<Epoch>,
    /// What this replica does as primary.
    #[doc(hidden)]
    pub fitness: Fitness,
    /// Whether it has ended its epoch in a switchover, and still waits for its successor.
    pub has_switched_over: bool,
    /// What it has to wait for before it could serve as primary.
    #[doc(hidden)]
    pub serving_blocker: Option<ServingBlocker>,
    /// The commit LSN, as far as this replica knows it and holds the log durably.
    pub commit: Lsn,
    /// The LSN up to which the store has applied records.
    pub applied: Lsn,
    /// The committed log that the store lacks, in bytes; `None` while it is being reopened.
    pub unapplied_bytes: Option<u64>,
    /// The LSN up to which the replica has synced its log.
    pub durable: Lsn,
    /// The end of the log.
    pub end: Lsn,
    /// Durable writes to the log since it was opened or last truncated. Each one contains one or
    /// more blocks.
    pub writes: u64,
    /// Time of this status, on a clock that started when the replica was opened.
    pub taken_at: Micros,
    /// Rises at least ten times a second by default, as long as the network thread runs and the
    /// core is stepped. If it stops, the process hangs.
    pub ticks: u64,
    /// Since when part of the log is waiting to become durable, on the clock of `taken_at`. `None`:
    /// all of it is durable.
    pub unsynced_since: Option<Micros>,
    /// When a mirror last received something from its primary, on the clock of `taken_at`. `None`:
    /// no primary streams to it.
    pub primary_heard_at: Option<Micros>,
    /// When this replica last heard its primary or one of its mirrors, on the clock of `taken_at`.
    /// `None` if it has neither followed a primary nor been one since it was opened.
    pub replicated_at: Option<Micros>,
    /// The mirror with the most connections lost without progress, and their number. Only on a
    /// primary.
    pub flapping: Option<(InstanceId, u32)>,
    /// Free space on the log's disk, in bytes. `None`: not known yet.
    pub free_bytes: Option<u64>,
    /// The same for the store's disk, which may be another one.
    pub store_free_bytes: Option<u64>,
    /// The log that the store [retains](StateStore::retain_from), if it names an LSN.
    pub retention: Option<Retention>,
    /// Why work on the log or the control file waits at the moment: the disk is full, or the
    /// operating system lacks the descriptors or the memory to open a file.
    /// [`DiskError::shortage`] says which. The replica continues by itself.
    pub paused: Option<DiskError>,
    /// Whether appends are refused, because a range of the log is corrupt on every replica.
    pub is_read_only: bool,
    /// The mirror that takes over, while a switchover is under way (S9).
    pub switchover_target: Option<InstanceId>,
    /// The configuration that this replica acts under.
    pub config: Option<Arc<ShardConfig>>,
    /// Event counters since the replica was opened.
    #[doc(hidden)]
    pub counters: Counters,
    /// The last replica that joined the in-sync set while this one was primary, until it leaves.
    #[doc(hidden)]
    pub last_join: Option<Join>,
    /// The log removed by the last truncation since the replica was opened.
    pub last_truncation: Option<SavedRange>,
    /// Why a mirror last needed a base backup since it was opened. A mirror with a corrupt store
    /// withdraws its need when it follows a primary again.
    pub needs_base_backup: Option<BaseBackupNeed>,
    /// The most serious error of the store that is not cured yet, and has not failed the replica.
    pub store_fault: Option<StoreFault>,
    /// The cause, if the replica has failed.
    pub failed: Option<String>,
    /// The same as a value, for programs. It may be set a moment before `failed`.
    pub failure_cause: Option<FailureCause>,
}

impl Status {
    /// Returns the free space on the disk of the log or of the store, whichever has less.
    #[must_use]
    pub fn least_free_bytes(&self) -> Option<u64> {
        self.free_bytes.into_iter().chain(self.store_free_bytes).min()
    }
}

/// The newest configuration and coordinator that an instance has accepted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct AcceptedVersion {
    /// The configuration version of its shard. A primary may have told it only this number.
    pub version: ConfigVersion,
    /// The version of the configuration that it holds, which its `Hello` to a coordinator names.
    pub held_version: ConfigVersion,
    /// The highest epoch of a coordinator, which fences the earlier ones.
    pub coordinator_epoch: u64,
}

/// How a replica caught up before it joined the in-sync set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Join {
    /// The new member.
    pub replica: InstanceId,
    /// Where streaming began on its first connection: the divergence point, or the end of its log.
    pub from: Lsn,
    /// The LSN up to which it had been sent log.
    pub to: Lsn,
    /// Stored bytes sent to it since it was last in sync, over all connections.
    pub stored_bytes: u64,
    /// Total bytes sent to it in that time, including a base backup.
    pub wire_bytes: u64,
}

/// A running replica. Clones refer to the same replica.
///
/// Create its directory once with [`Replica::init`], and [open](Replica::open) it at each start.
///
/// ```no_run
/// # use std::sync::Arc;
/// use outrigger_replica::{ClientService, ConfigStore, Replica, ReplicaOptions, StateStore};
///
/// # async fn run(store: Arc<dyn StateStore>, authority: Arc<dyn ConfigStore>)
/// #     -> Result<(), outrigger_replica::ReplicaError> {
/// let options = ReplicaOptions::new("/var/lib/shard", "10.0.0.1:7000");
/// let replica = Replica::open(options, store, authority, ClientService::Disabled)?;
///
/// // It takes records once the authority has made it the primary.
/// replica.until(|status| status.serving_epoch.is_some()).await?;
/// let outcome = replica.append(b"a record")?.committed().await;
/// println!("committed: {}", outcome.is_committed());
/// replica.close()
/// # }
/// ```
#[derive(Clone)]
pub struct Replica {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("status", &self.status()).finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates the directory of a new instance: the control file, the log, and the store's
    /// directory.
    ///
    /// # Errors
    /// [`ReplicaError::Exists`] if the directory already contains an instance, or the error of the
    /// disk.
    pub fn init(data_dir: &Path, identity: Identity) -> Result<(), ReplicaError> {
        open::init(data_dir, identity)
    }

    /// Creates a new instance in a directory that the caller has locked.
    ///
    /// # Errors
    /// The same as for [`Replica::init`].
    #[doc(hidden)]
    pub fn init_locked(lock: &DirLock, identity: Identity) -> Result<(), ReplicaError> {
        open::init_locked(lock, identity)
    }

    /// Records the new volumes of a locked data directory, and settles interrupted moves of their
    /// files. The caller must know that the directory is its own.
    ///
    /// # Errors
    /// As [`check_volumes`](crate::data_part::check_volumes), or a disk fails. The call can be repeated.
    #[doc(hidden)]
    pub fn claim_volumes(lock: &DirLock) -> Result<(), VolumeError> {
        claim_volumes(lock.dir())
    }

    /// Reads the identity of the instance in a directory.
    ///
    /// # Errors
    /// [`ReplicaError::Control`] if the directory contains no instance. A lost disk must not look
    /// like an empty database.
    pub fn read_identity(data_dir: &Path) -> Result<Identity, ReplicaError> {
        open::identity(data_dir)
    }

    /// Reads the newest configuration version and coordinator epoch that an instance has accepted
    /// (S0). A configuration store that knows less has lost data, and must learn this first.
    ///
    /// # Errors
    /// The same as for [`Replica::read_identity`].
    #[doc(hidden)]
    pub fn read_accepted_version(data_dir: &Path) -> Result<AcceptedVersion, ReplicaError> {
        open::accepted(data_dir)
    }

    /// Reads the control file of an instance, whether the instance runs or not. Nothing is locked
    /// or written.
    ///
    /// # Errors
    /// The same as for [`Replica::read_identity`]. If the instance is just writing the file, it may
    /// look corrupt; read it again.
    #[doc(hidden)]
    pub fn read_control(data_dir: &Path) -> Result<ControlFile, ReplicaError> {
        open::control(data_dir)
    }

    /// Durably assigns a stopped instance to another cluster, so that a copy of a data directory
    /// can no longer be mistaken for its original. The log and the store stay as they are.
    ///
    /// # Errors
    /// The directory is in use, holds no complete instance, or cannot be written.
    #[doc(hidden)]
    pub fn set_cluster(
        data_dir: &Path,
        cluster: outrigger_wal::ClusterId,
    ) -> Result<(), ReplicaError> {
        open::set_cluster(data_dir, cluster)
    }

    /// Runs `work` on the files of the stopped instance in a locked directory, such as a step of a
    /// [forced recovery](crate::generation).
    ///
    /// # Errors
    /// The directory holds no complete instance.
    #[doc(hidden)]
    pub fn with_files<T>(
        lock: &DirLock,
        work: impl FnOnce(&mut dyn outrigger_wal::internals::disk::Disk) -> T,
    ) -> Result<T, ReplicaError> {
        open::with_files(lock.dir(), work)
    }

    /// Opens an instance: recovers its log, listens, and becomes mirror or primary as
    /// `config_store` says. Pass [`ClientService::Disabled`] for `service`, and serve your clients
    /// on a port of your own.
    ///
    /// # Errors
    /// [`ReplicaError`], for example if the directory is locked, the log is corrupt, or the port is
    /// taken.
    pub fn open(
        options: ReplicaOptions,
        store: Arc<dyn StateStore>,
        config_store: Arc<dyn ConfigStore>,
        service: impl Into<ClientService>,
    ) -> Result<Self, ReplicaError> {
        let lock = open::lock(&options.data_dir)?;
        Self::open_locked(lock, options, store, config_store, service)
    }

    /// Opens an instance whose directory the caller has locked. Use this if the store in the
    /// directory must be opened first: two processes must never open it.
    ///
    /// # Errors
    /// The same as for [`Replica::open`].
    #[doc(hidden)]
    pub fn open_locked(
        lock: impl Into<Arc<DirLock>>,
        options: ReplicaOptions,
        store: Arc<dyn StateStore>,
        config_store: Arc<dyn ConfigStore>,
        service: impl Into<ClientService>,
    ) -> Result<Self, ReplicaError> {
        Ok(Self { shared: open::open(lock.into(), options, store, config_store, service.into())? })
    }

    /// Locks the directory of an instance for this process.
    ///
    /// # Errors
    /// [`ReplicaError::Locked`] if another process has locked it, [`ReplicaError::Control`] if it
    /// does not exist.
    #[doc(hidden)]
    pub fn lock(data_dir: &Path) -> Result<DirLock, ReplicaError> {
        open::lock(data_dir)
    }

    /// Returns the address that the replica listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.local_addr()
    }

    /// Returns why this replica accepts no connections at the moment, if the operating system lacks
    /// something. It keeps trying.
    #[doc(hidden)]
    #[must_use]
    pub fn listener_refusal(&self) -> Option<DiskError> {
        self.shared.links.listener_refusal()
    }

    /// Returns the TLS settings with which this replica connects to others.
    #[doc(hidden)]
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        self.shared.links.tls()
    }

    /// Returns the id under which configurations list this replica.
    #[must_use]
    pub fn instance(&self) -> InstanceId {
        self.shared.identity.instance
    }

    /// Returns the cluster, shard and log to which this replica belongs.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Appends a record on the primary. Returns its position without waiting for the write.
    ///
    /// # Errors
    /// [`ReplicaError::NotPrimary`] if the replica does not serve, and [`ReplicaError::Down`] if it
    /// has failed. [`ReplicaError::Log`] if the record is too large, or if the log is full or has
    /// failed. Nothing was appended then.
    ///
    /// # Durability
    /// None. Wait for [`PendingCommit::committed`].
    ///
    /// Records that are written together share a block of at least 4 KiB. The record is written and
    /// replicated when someone waits for it, when the [`PendingCommit`] is dropped, or when its
    /// block is full. This happens within [`ReplicaOptions::tick`] at the latest.
    pub fn append(&self, record: impl AsRef<[u8]>) -> Result<PendingCommit, ReplicaError> {
        self.append_batch_in(None, &[record.as_ref()])
    }

    /// Appends records that take effect together or not at all.
    ///
    /// # Errors
    /// The same as for [`Replica::append`].
    pub fn append_batch(
        &self,
        records: &[impl AsRef<[u8]>],
    ) -> Result<PendingCommit, ReplicaError> {
        self.append_batch_in(None, &records.iter().map(AsRef::as_ref).collect::<Vec<_>>())
    }

    /// As [`Replica::append_batch`], but only in this epoch, if one is given. Then the batch cannot
    /// be committed without the earlier ones of that epoch.
    ///
    /// # Errors
    /// The same as for [`Replica::append`].
    #[doc(hidden)]
    pub fn append_batch_in(
        &self,
        epoch: Option<Epoch>,
        records: &[&[u8]],
    ) -> Result<PendingCommit, ReplicaError> {
        self.shared.corruption.check_writable()?;
        let handle = match self.shared.serving_handle().filter(|_| !self.shared.is_drained()) {
            Some(handle) if epoch.is_none_or(|epoch| epoch == handle.epoch) => handle,
            _ => return Err(self.not_serving_error()),
        };

        let (range, is_due) = handle
            .appender
            .append_batch_in_with_hint(handle.append_epoch, records)
            .map_err(append_error)?;
        if is_due {
            self.shared.drive();
        }
        Ok(PendingCommit::new(handle, range))
    }

    fn not_serving_error(&self) -> ReplicaError {
        match self.status().failed {
            Some(cause) => ReplicaError::Down(cause),
            None => ReplicaError::NotPrimary,
        }
    }

    /// Requests a switchover to the mirror `to` (S9). It may be called on the primary, or on that
    /// mirror, which forwards the request.
    ///
    /// Writes fail with [`ReplicaError::NotPrimary`] during the switchover. If it takes longer than
    /// `max_pause`, it is abandoned and the primary continues. The configuration store learns the
    /// result by [`ConfigStore::report_step_down`] or [`ConfigStore::report_switchover_failed`],
    /// and records `to` as primary.
    ///
    /// # Errors
    /// [`ReplicaError::NotPrimary`] if the replica knows no configuration yet.
    pub fn request_switchover(
        &self,
        to: InstanceId,
        max_pause: Duration,
    ) -> Result<(), ReplicaError> {
        self.shared.request_switchover(to, max_pause)
    }

    /// Ends `epoch` if this replica still serves in it, and proposes the next one, as it would after
    /// a restart. Once this has returned, the epoch takes no more records, and those that are not
    /// committed are in doubt. It waits for neither a disk nor the store.
    #[doc(hidden)]
    pub fn abandon_epoch(&self, epoch: Epoch) {
        if self.serving_epoch() != Some(epoch) {
            return;
        }

        self.shared.push(Input::AbandonEpoch(epoch));
        self.shared.wait_until(Duration::MAX, |status| status.serving_epoch != Some(epoch));
    }

    /// Waits until the store has applied all records up to `lsn`.
    ///
    /// # Errors
    /// [`ReplicaError::Down`] if the replica fails or is closed first.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn applied(&self, lsn: Lsn) -> Result<Lsn, ReplicaError> {
        self.shared.wake_apply();
        self.shared.applied.wait(lsn).await.map_err(|error| ReplicaError::Down(error.to_string()))
    }

    /// Returns the write method that the log actually uses.
    #[must_use]
    pub fn write_method(&self) -> WriteMethod {
        self.shared.write_method()
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// Returns [`Status::serving_epoch`], without the cost of the whole status.
    #[must_use]
    pub fn serving_epoch(&self) -> Option<Epoch> {
        self.shared.serving_epoch()
    }

    /// Returns the status of the streams to all mirrors. Empty unless this replica is primary.
    #[doc(hidden)]
    #[must_use]
    pub fn streams(&self) -> Vec<StreamStatus> {
        self.shared.streams()
    }

    /// Returns whether a write that ended in doubt was committed.
    #[must_use]
    pub fn commit_status(&self, epoch: Epoch, end: Lsn) -> crate::commit_status::CommitStatus {
        self.shared.commit_status(epoch, end)
    }

    /// Returns the epoch in which the byte before `end` was appended, as far as the epoch table
    /// goes back.
    #[doc(hidden)]
    #[must_use]
    pub fn epoch_at(&self, end: Lsn) -> Option<Epoch> {
        self.shared.epoch_at(end)
    }

    /// Calls `on_event` for each event from now on, until it returns `false`.
    ///
    /// It may ask the replica anything, but must not wait for it: a commit may be waiting for this
    /// thread. [`Replica::close`] releases it, together with a [`Replica`] that it holds.
    #[doc(hidden)]
    pub fn on_event(&self, on_event: impl Fn(&Event) -> bool + Send + 'static) {
        self.shared.callbacks.listen(Box::new(on_event));
    }

    /// Blocks until the replica serves. Returns false if it fails or the timeout expires first.
    #[must_use]
    pub fn wait_serving(&self, timeout: Duration) -> bool {
        self.shared.wait_until(timeout, |status| status.serving_epoch.is_some())
    }

    /// Blocks until `done` returns true for the replica's status. Returns false if the replica
    /// fails or the timeout expires first.
    #[must_use]
    pub fn wait_until(&self, timeout: Duration, done: impl Fn(&Status) -> bool) -> bool {
        self.shared.wait_until(timeout, done)
    }

    /// Waits until `done` returns true for the replica's status, and returns that status.
    ///
    /// # Errors
    /// [`ReplicaError::Down`] if the replica fails or is closed first.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn until(&self, done: impl Fn(&Status) -> bool) -> Result<Status, ReplicaError> {
        self.watch_status(self.shared.changes.subscribe(), done).await
    }

    /// As [`Self::until`], but calls `done` again only when the role or the serving epoch has
    /// changed, so that a long wait costs a busy replica nothing.
    #[doc(hidden)]
    pub async fn until_role(&self, done: impl Fn(&Status) -> bool) -> Result<Status, ReplicaError> {
        self.watch_status(self.shared.role_changes.subscribe(), done).await
    }

    async fn watch_status(
        &self,
        mut changes: tokio::sync::watch::Receiver<()>,
        done: impl Fn(&Status) -> bool,
    ) -> Result<Status, ReplicaError> {
        loop {
            let status = self.status();
            if done(&status) {
                return Ok(status);
            }
            if status.failed.is_some() || status.role == Role::Down {
                let cause = status.failed.unwrap_or_else(|| "it was closed".to_owned());
                return Err(ReplicaError::Down(cause));
            }

            // The sender lives as long as this handle.
            changes.changed().await.ok();
        }
    }

    /// Grants `to` a base backup of this primary.
    ///
    /// # Errors
    /// [`BackupRefused`], for example if this replica does not serve, or if commits wait for `to`.
    #[doc(hidden)]
    pub fn grant_backup(&self, to: InstanceId) -> Result<BackupGrant, BackupRefused> {
        self.shared.grant_backup(to)
    }

    /// Retains the log from `from` on, or releases it for `None`. Returns the current start of the
    /// log. Log from there on is retained when this returns.
    #[doc(hidden)]
    pub fn retain_log(&self, reason: RetainReason, from: Option<Lsn>) -> Lsn {
        self.shared.retain_log(reason, from)
    }

    /// Reports a fault that only the host can see, or its end. A primary steps down for it as
    /// [`CoreOptions::step_down_after`] describes.
    #[doc(hidden)]
    pub fn set_host_fault(&self, fault: Option<HostFault>) {
        self.shared.push(Input::HostFault(fault));
    }

    /// Tells the replica what may keep its store from applying records.
    #[doc(hidden)]
    pub fn set_store_load(&self, load: crate::core::StoreLoad) {
        self.shared.push(Input::StoreLoad(load));
    }

    /// Counts bytes that were sent to a replica outside its stream, for [`Join::wire_bytes`].
    pub(crate) fn count_sent(&self, replica: InstanceId, bytes: u64) {
        self.shared.links.count_sent(replica, bytes);
    }

    /// Returns access to the log's files for background work, one operation at a time.
    #[doc(hidden)]
    #[must_use]
    pub fn log_files(&self) -> InlineDisk {
        self.shared.log_files()
    }

    /// Returns how often the log was reopened after a truncation. A repair reads this before it
    /// starts; see [`Replica::replace_segment`].
    #[doc(hidden)]
    #[must_use]
    pub fn log_generation(&self) -> u64 {
        self.shared.log_generation()
    }

    /// Replaces a segment by the one that a [`RepairJob`](crate::repair::RepairJob) has written.
    /// `log_generation` is the value from before the repair.
    ///
    /// Returns false if the old segment has changed since, or is still being written. Nothing was
    /// changed then.
    ///
    /// # Errors
    /// The error of the disk.
    ///
    /// # Durability
    /// The new segment is durable when this returns. Commits wait for that.
    #[doc(hidden)]
    pub fn replace_segment(&self, log_generation: u64, segment: u64) -> Result<bool, DiskError> {
        self.shared.replace_segment(log_generation, segment)
    }

    /// Returns the corrupt ranges of the log that are not repaired yet.
    #[doc(hidden)]
    #[must_use]
    pub fn corrupt_ranges(&self) -> Vec<UnrepairedRange> {
        self.shared.corruption.list()
    }

    /// Sets the corrupt ranges of the log. While one of them is lost on every replica, appends fail
    /// with [`ReplicaError::ReadOnly`].
    #[doc(hidden)]
    pub fn set_corrupt_ranges(&self, ranges: Vec<UnrepairedRange>) {
        for new in self.shared.corruption.replace(ranges) {
            self.shared.notify_listeners(Event::CorruptLog { at: new.from, text: new.cause });
        }
    }

    /// Returns the labels that every metric about this replica should have.
    #[doc(hidden)]
    #[must_use]
    pub fn metric_labels(&self) -> &[Label] {
        &self.shared.metrics.labels
    }

    /// Reports to logs, metrics and listeners that corrupt log was repaired.
    #[doc(hidden)]
    pub fn report_repaired(&self, range: &Range<Lsn>, received_bytes: u64) {
        let from = range.start;
        let to = range.end;
        tracing::info!(%from, %to, received_bytes, "repaired corrupt log from another replica");
        counter!("outrigger_replica_repaired_ranges_total", self.metric_labels().iter())
            .increment(1);
        self.shared.notify_listeners(Event::LogRepaired { from, to, received_bytes });
    }

    /// Returns the current start of the log.
    #[must_use]
    pub fn log_start(&self) -> Lsn {
        self.shared.log_start()
    }

    /// Runs a future on the network thread. The handler of a service uses this for slow requests.
    #[doc(hidden)]
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.shared.spawn(future);
    }

    /// Stops serving for good: refuses new records, and commits those before them. The log and the
    /// store can still be read until the replica is [closed](Self::close).
    ///
    /// Call this before you wait for a thread that uses the store, because that thread may itself
    /// be waiting for a transaction that lasts as long as its epoch.
    ///
    /// # Errors
    /// [`ReplicaError::InDoubt`] if the last records were not committed within 2 s.
    pub fn drain(&self) -> Result<(), ReplicaError> {
        self.shared.drain()
    }

    /// Shuts the replica down in order: it [drains](Self::drain), makes a checkpoint of the store,
    /// and marks the log as cleanly closed.
    ///
    /// # Errors
    /// - [`ReplicaError::InDoubt`] if the last records were not committed within 2 s. The replica
    ///   is closed in order nevertheless.
    /// - Other errors if something could not be written. The next start then recovers the log.
    pub fn close(&self) -> Result<(), ReplicaError> {
        self.shared.close()
    }
}

/// The appender refuses records while this replica is not primary, or during a switchover.
fn append_error(error: outrigger_wal::Error) -> ReplicaError {
    match error {
        outrigger_wal::Error::NotPrimary => ReplicaError::NotPrimary,
        other => ReplicaError::Log(other),
    }
}
