//! One replica of a mirrored log, for a server that brings its own failover.
//!
//! This takes the steps that a node or a cluster instance takes with a [`ReplicaDir`] and a
//! [`ReplicaHost`], and decides only one thing itself: whether a base backup may replace the files.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrigger_input::Table;
use outrigger_net::internals::rpc::Services;
use outrigger_net::{RebuildRisk, TcpOptions};
use outrigger_replica::internals::DataPart;
use outrigger_replica::internals::layout::INIT_MARKER;
use outrigger_replica::{
    BaseBackupNeed, ConfigStore, Identity, PendingCommit, ReadLevel, ReplicaError, StateStore,
    Status, StoreError,
};
use outrigger_wal::internals::disk::{DirLock, make_dir};
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn, ShardId, WriteMethod};
use tokio::sync::oneshot;

use super::mirrored_feed::MirroredFeeds;
use super::ownership;
use super::rebuild::{OpenStore, RebuildOptions};
use super::replica_dir::read_identity;
use super::{ReplicaDir, ReplicaHost, ReplicaParts, Unhealthy};
use crate::Engine;
use crate::error::{Error, ErrorKind};
use crate::feed::{self, ChangeFeed};
use crate::identity::{Certificates, ProcessKind, TlsConfig, check_tls};
use crate::process::{TaskThread, blocking_task, build_runtime, random, release, spawn_thread};
use crate::settings::ReplicaSettings;

/// The options of one replica of a [`MirroredLog`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MirroredLogOptions {
    /// The directory that holds all files of this replica. The store is in `store/` below it.
    pub data_dir: PathBuf,
    /// The address at which the other replicas connect, as `host:port`. Port 0 selects a free port.
    pub listen: String,
    /// The id that all replicas of this log share, and no other log has. Make it once with
    /// [`ClusterId::first`] from random bits, and store it with the configuration.
    pub cluster: ClusterId,
    /// The id in the log's blocks, which counts only when the replica is created. By default it
    /// follows from `cluster`. A log that early 0.1 created has an id of its own, which a new
    /// replica needs: take it from [`MirroredLog::log_id`] on any other replica.
    pub log: Option<LogId>,
    /// The size of the log's segment files in bytes, which must be the same on all replicas. It
    /// counts only when the replica is created. Default 64 MiB.
    pub segment_bytes: u64,
    /// Checkpoints, retention, compression and limits. The defaults suit a local network.
    pub settings: ReplicaSettings,
    /// The options of the connections between replicas.
    pub tcp: TcpOptions,
    /// A shared secret or certificates, as for a node of a group. If it is set, the
    /// replicas use TLS 1.3 and authenticate each other. Needs the feature `tls`. Default: none.
    pub tls: Option<TlsConfig>,
    /// Whether everybody who can reach the port may read and change the replica's data. Default
    /// `false`: without TLS, it listens only on loopback, and admits only its own user and root.
    pub plaintext: bool,
}

impl MirroredLogOptions {
    /// Returns the default options of a replica of the log `cluster`.
    #[must_use]
    pub fn new(
        data_dir: impl Into<PathBuf>,
        listen: impl Into<String>,
        cluster: ClusterId,
    ) -> Self {
        Self {
            data_dir: data_dir.into(),
            listen: listen.into(),
            cluster,
            log: None,
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            settings: ReplicaSettings::default(),
            tcp: TcpOptions::default(),
            tls: None,
            plaintext: false,
        }
    }

    outrigger_wal::setters! {
        with_segment_bytes(segment_bytes: u64);
        with_settings(settings: ReplicaSettings);
        with_tcp(tcp: TcpOptions);
        with_plaintext(plaintext: bool);
    }

    /// Sets [`tls`](field@Self::tls).
    #[must_use]
    pub fn with_tls(self, tls: impl Into<TlsConfig>) -> Self {
        Self { tls: Some(tls.into()), ..self }
    }

    fn check(&self) -> Result<(), Error> {
        if self.cluster == ClusterId::default() {
            return Err(self.invalid("`cluster` is zero; make it from random bits"));
        }

        self.settings.check_values().map_err(|error| self.invalid(error))?;
        check_tls(&self.listen, self.tls.as_ref(), self.plaintext)
    }

    fn invalid(&self, cause: impl std::fmt::Display) -> Error {
        Error::config(&self.data_dir, Error::NO_LINE, cause)
    }
}

/// What [`MirroredLog::fetch_base_backup`] does with a mirror that may have commits which its
/// primary lacks, as [`RebuildRisk::LosesCommits`] reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitLoss {
    /// It changes nothing, and fails with [`ErrorKind::HasOtherCommits`].
    Refuse,
    /// It replaces the replica, and moves the old files to `set-aside/` in the data directory. Only
    /// an administrator should choose this, because those commits are then gone from the log.
    Accept,
}

/// One replica of a mirrored log, with its store `S`: the primary or a mirror, as the
/// [`ConfigStore`] says.
///
/// The primary streams its records to the mirrors, and every replica applies the committed ones to
/// its store. Threads in the background probe the disk, check and repair the log, and serve base
/// backups. Nothing fails over by itself.
///
/// Clones refer to the same replica. The data directory stays locked until the last one is dropped,
/// so that nothing replaces the files of a store that is still in use. Call [`close`](Self::close)
/// first, or the next start recovers as after a crash.
///
/// ```
/// # use outrigger_node::{MirroredLog, MirroredLogOptions};
/// # use outrigger_replica::{ConfigStore, StateStore, StoreError};
/// # use outrigger_wal::{ClusterId, InstanceId};
/// # async fn example<S: StateStore + 'static, C: ConfigStore + 'static>(
/// #     cluster: ClusterId,
/// #     open_store: fn(&std::path::Path) -> Result<S, StoreError>,
/// #     connect_to_authority: fn(InstanceId) -> C,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// let options = MirroredLogOptions::new("data", "127.0.0.1:7401", cluster);
/// let log = MirroredLog::open(options, open_store, connect_to_authority).await?;
///
/// // The authority decides whether, and when, this replica becomes the primary.
/// log.until(|status| status.serving_epoch.is_some()).await?;
/// if log.append(b"redo")?.committed().await.is_committed() {
///     println!("the record survives a failover");
/// }
/// log.close().await?;
/// # Ok(())
/// # }
/// ```
pub struct MirroredLog<S> {
    // ORDER: the store is dropped before the lock.
    store: Arc<S>,
    shared: Arc<Shared>,
}

/// What the clones of a [`MirroredLog`] share besides the store.
struct Shared {
    host: Arc<ReplicaHost>,
    feeds: Arc<MirroredFeeds>,
    certificates: Certificates,
    open_store: OpenStore,
    /// The result of closing the host, which happens only once.
    closed: OnceLock<Result<(), Error>>,
    has_rebuild_begun: AtomicBool,
    lock: Arc<DirLock>,
}

impl<S> Clone for MirroredLog<S> {
    fn clone(&self) -> Self {
        Self { store: Arc::clone(&self.store), shared: Arc::clone(&self.shared) }
    }
}

impl<S> std::fmt::Debug for MirroredLog<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("MirroredLog").field(self.shared.host.replica()).finish()
    }
}

impl<S: StateStore + 'static> MirroredLog<S> {
    /// Opens the replica in the data directory, or creates one with a random id if the directory is
    /// missing or empty. An interrupted base backup is completed if it has arrived in full.
    /// Otherwise the old files are opened, and the next base backup resumes it.
    ///
    /// `open_store` opens the store in a directory, which exists and is empty at first. It is
    /// called only while the data directory is locked, and also for the copy that a base backup
    /// fetches. `connect` gets the id of this replica, and returns its client of the authority.
    ///
    /// The replica is idle until the authority lists it, as [`Register::join`] does.
    ///
    /// # Errors
    /// - [`ErrorKind::Config`] if an option is invalid, or the replica belongs to another log.
    /// - [`ErrorKind::InUse`] if the directory is locked.
    /// - [`ErrorKind::InvalidData`] if the directory holds other files, which stay as they are.
    /// - [`ErrorKind::CorruptLog`] or [`ErrorKind::CorruptState`] if the replica is damaged. Once
    ///   another one is the primary, move this directory away, and let a new replica take its
    ///   place.
    ///
    /// # Cancel safety
    /// If the future is dropped, the replica still opens in the background, and is then dropped.
    ///
    /// [`Register::join`]: outrigger_replica::Register::join
    pub async fn open<C: ConfigStore + 'static>(
        options: MirroredLogOptions,
        open_store: impl Fn(&Path) -> Result<S, StoreError> + Send + Sync + 'static,
        connect: impl FnOnce(InstanceId) -> C + Send + 'static,
    ) -> Result<Self, Error> {
        let open_store = Arc::new(move |dir: &Path| {
            make_dir(dir)?;
            StoreError::catch(|| open_store(dir)).map(Arc::new)
        });
        let opener = Arc::clone(&open_store);
        let open_copy: OpenStore = Arc::new(move |dir| Ok(opener(dir)?));

        blocking_task(move || {
            options.check()?;
            let dir = open_directory(&options, &open_copy)?;
            let locked = dir.into_replica(options.settings)?;
            let lock = locked.share_lock();
            let instance = locked.identity().instance;
            let certificates =
                Certificates::from_config(options.tls.as_ref(), ProcessKind::Instance(instance))?;

            let store_dir = locked.store_dir();
            let store = open_store(&store_dir).map_err(|error| Error::at(&store_dir, error))?;
            let mut replica = locked.options(&[options.listen], certificates.tls(), options.tcp);
            replica.net.plaintext = options.plaintext;
            let parts = ReplicaParts {
                options: replica,
                store: Arc::clone(&store) as _,
                config_store: Arc::new(connect(instance)),
                services: Services::default(),
                connections: None,
            };

            let timers = TaskThread::start("timers")?;
            let host = Arc::new(locked.open(parts)?);
            let shared = Shared {
                feeds: Arc::new(MirroredFeeds::new(Arc::clone(&host), timers)),
                host,
                certificates,
                open_store: open_copy,
                closed: OnceLock::new(),
                has_rebuild_begun: AtomicBool::new(false),
                lock,
            };
            Ok(Self { store, shared: Arc::new(shared) })
        })
        .await
    }

    /// Returns the id under which the authority lists this replica. A base backup keeps it.
    #[must_use]
    pub fn instance(&self) -> InstanceId {
        self.shared.host.replica().instance()
    }

    /// Returns the id that all replicas of this log have, as in [`MirroredLogOptions::log`].
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.shared.host.replica().identity().log
    }

    /// Returns the address that the replica listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.host.replica().local_addr()
    }

    /// Returns the store. Call [`readable`](Self::readable) first if it must not be stale.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Appends a record on the primary, without waiting for the write.
    ///
    /// # Errors
    /// [`ReplicaError::NotPrimary`] if this replica is not a serving primary,
    /// [`ReplicaError::Down`] if it has failed, and [`ReplicaError::Log`] if the record is too
    /// large or the log is full. Nothing was appended then.
    ///
    /// # Durability
    /// None. Wait for [`PendingCommit::committed`].
    pub fn append(&self, record: impl AsRef<[u8]>) -> Result<PendingCommit, ReplicaError> {
        self.shared.host.replica().append(record)
    }

    /// Appends records that take effect together or not at all.
    ///
    /// # Errors
    /// The same as for [`append`](Self::append).
    pub fn append_batch(
        &self,
        records: &[impl AsRef<[u8]>],
    ) -> Result<PendingCommit, ReplicaError> {
        self.shared.host.replica().append_batch(records)
    }

    /// Waits until the store is as recent as `level` demands. Returns an LSN up to which it has
    /// applied every record.
    ///
    /// # Errors
    /// [`ReplicaError::Timeout`] after `timeout`, [`ReplicaError::NotPrimary`] for a linearizable
    /// read on a mirror, and [`ReplicaError::LostWrite`] if a failover has lost the write of a
    /// token.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn readable(&self, level: ReadLevel, timeout: Duration) -> Result<Lsn, ReplicaError> {
        self.shared.host.replica().readable(level, timeout).await
    }

    /// Returns a feed of the committed records after the LSN `from`, as
    /// [`StateHandle::subscribe`](crate::StateHandle::subscribe) does for an engine. All records of a
    /// batch but the last have the flag [`BatchContinues`](outrigger_wal::RecordFlag::BatchContinues).
    ///
    /// The feed keeps the replica open, but a base backup does not wait for it. Once the replica is
    /// closed, the feed fails with [`ErrorKind::Closed`]: subscribe again after opening it.
    #[must_use]
    pub fn subscribe(&self, from: Lsn) -> ChangeFeed<Engine<S>> {
        ChangeFeed::new(Arc::clone(&self.shared.feeds) as _, from)
    }

    /// Returns the first and the last LSN from which this replica can serve a feed now. The last is
    /// its applied LSN, so call [`readable`](Self::readable) first if that must not be stale.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] if the replica is closed.
    pub async fn log_range(&self) -> Result<RangeInclusive<Lsn>, Error> {
        feed::log_range(self.shared.feeds.log()).await
    }

    /// Returns the role, the positions and the faults of the replica.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.host.replica().status()
    }

    /// Waits until `done` returns true for the status, and returns that status.
    ///
    /// # Errors
    /// [`ReplicaError::Down`] if the replica fails or is closed first.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn until(&self, done: impl Fn(&Status) -> bool) -> Result<Status, ReplicaError> {
        self.shared.host.replica().until(done).await
    }

    /// Checks that the replica is a serving primary, or a mirror that is in sync.
    ///
    /// # Errors
    /// Why it is neither, for a health check or a failure detector.
    pub fn health(&self) -> Result<(), Unhealthy> {
        self.shared.host.health(&self.status())
    }

    /// Returns the first LSN that has not been recycled.
    #[must_use]
    pub fn log_start(&self) -> Lsn {
        self.shared.host.replica().log_start()
    }

    /// Returns the method with which the log is written.
    #[must_use]
    pub fn write_method(&self) -> WriteMethod {
        self.shared.host.replica().write_method()
    }

    /// Waits until this replica is a mirror that cannot follow the current primary, usually because
    /// that has recycled records which the mirror lacks. Then call
    /// [`fetch_base_backup`](Self::fetch_base_backup).
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] if the replica fails or is closed first.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn needs_base_backup(&self) -> Result<BaseBackupNeed, Error> {
        loop {
            let status = self.until(|status| backup_source(status).is_some()).await?;
            if let Some((need, _)) = backup_source(&status) {
                return Ok(need.clone());
            }
        }
    }

    /// Closes the replica, **waits until every clone is dropped**, and replaces the log and the
    /// store by a base backup of the primary. Whatever the result, [open](Self::open) the replica
    /// again afterwards. The work is done on a thread of its own. Call this on only one clone.
    ///
    /// The old files are deleted only if the primary has proved that it holds all their commits,
    /// and the store is sound. Otherwise they stay in `set-aside/` until you remove them.
    ///
    /// # Errors
    /// - [`ErrorKind::HasOtherCommits`] if the replica may have the only copy of commits, and
    ///   `loss` is [`CommitLoss::Refuse`]. Another attempt would fail too.
    /// - [`ErrorKind::Refused`] if it needs no base backup of the current primary, or if a new epoch
    ///   begins before the transfer is complete. Also, at once, if a clone has begun to fetch one.
    /// - [`ErrorKind::Unreachable`] if the primary refuses or is unreachable for 10 s.
    /// - Other kinds if the new files cannot be written or opened.
    ///
    /// # Cancel safety
    /// Dropping the future stops the transfer, and the next base backup resumes it, as after an
    /// error or a crash. The directory stays locked until the thread has finished its current step.
    ///
    /// # Durability
    /// The new replica is durable, and its store was opened and verified, before it replaces the
    /// old one.
    pub async fn fetch_base_backup(self, loss: CommitLoss) -> Result<(), Error> {
        // Two rebuilds would wait for each other's clone.
        if self.shared.has_rebuild_begun.swap(true, Ordering::Relaxed) {
            return Err(Error::refused("a clone has begun to fetch a base backup"));
        }

        let (mut sender, receiver) = oneshot::channel();
        spawn_thread("rebuild", move || {
            // ORDER: the directory is unlocked before the caller learns the result.
            let result = self.replace_files(loss, sender.closed());
            sender.send(result).ok();
        })?;

        let panicked = |_| Error::new(ErrorKind::System, "the thread of the base backup panicked");
        receiver.await.map_err(panicked)?
    }

    fn replace_files(
        self,
        loss: CommitLoss,
        cancelled: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        if let Err(error) = self.shared.close() {
            tracing::warn!(%error, "the replica was not closed cleanly; its log has every commit");
        }

        // ORDER: the risk is judged once the replica is closed. Until then it could be promoted,
        // and commit records that the source lacks.
        let options = self.shared.rebuild_options(loss);
        let certificates = self.shared.certificates.clone();
        let mut dir = ReplicaDir { lock: Arc::clone(&self.shared.lock) };
        let runtime = build_runtime()?;

        let Self { store, shared } = self;
        if Arc::into_inner(shared).is_none() {
            tracing::info!("the base backup begins when every clone of the log is dropped");
        }

        let rebuilding = async {
            // ORDER: a refusal waits for the clones too, because the caller opens the directory next.
            release(Some(store)).await;
            let options = options?;

            // During the rebuild, only the marker proves whose directory this is.
            dir.record_owner()?;
            dir.rebuild(certificates.tls(), &options).await
        };
        runtime.block_on(async {
            tokio::select! {
                biased;
                () = cancelled => Err(Error::new(ErrorKind::Closed, "the rebuild was cancelled")),
                rebuilt = rebuilding => rebuilt,
            }
        })
    }

    /// Closes the replica, for all clones: pending records are committed if that is possible within
    /// 2 s, and the store writes a checkpoint. The directory stays locked until every clone is
    /// dropped.
    ///
    /// # Errors
    /// Something could not be written. The next start then replays the log.
    ///
    /// # Cancel safety
    /// If the future is dropped, closing continues in the background.
    pub async fn close(&self) -> Result<(), Error> {
        let shared = Arc::clone(&self.shared);
        blocking_task(move || shared.close()).await
    }
}

impl Shared {
    fn close(&self) -> Result<(), Error> {
        self.closed.get_or_init(|| self.host.close()).clone()
    }

    /// Decides whether the closed replica may be rebuilt, and whether its old files are kept.
    fn rebuild_options(&self, loss: CommitLoss) -> Result<RebuildOptions, Error> {
        let status = self.host.replica().status();
        let Some((need, primary)) = backup_source(&status) else {
            return Err(Error::refused("the replica needs no base backup of its current primary"));
        };

        if need.risk == RebuildRisk::LosesCommits && loss == CommitLoss::Refuse {
            let cause = format!("may have the only copy of some commits: {}", need.reason);
            let advice = "its files are left as they are, until an administrator accepts the loss";
            let error = Error::path(self.lock.dir(), cause, advice);
            return Err(error.with_kind(ErrorKind::HasOtherCommits));
        }

        let keep_old = need.risk != RebuildRisk::None || need.is_store_corrupt;
        let open_store = Arc::clone(&self.open_store);
        let options = RebuildOptions::new(primary.to_vec(), open_store).with_keep_old(keep_old);

        // The closed replica hears of no failover. A later primary at the same address may lack
        // commits that this one has, as after an accepted loss.
        Ok(options.with_source_epoch(Some(need.epoch)))
    }
}

/// Locks the data directory, and leaves a complete replica of this log in it.
fn open_directory(
    options: &MirroredLogOptions,
    open_store: &OpenStore,
) -> Result<ReplicaDir, Error> {
    let mut dir = ReplicaDir::lock_or_create(&options.data_dir)?;
    if ownership::directory_owner(dir.path()).is_some() {
        dir.settle_rebuild(Arc::clone(open_store))?;
    }

    let cluster = options.cluster;
    match read_identity(dir.path())? {
        Some(found) if found.cluster == cluster => {}
        Some(found) => {
            let cause = format!("holds a replica of the log {}, not of {cluster}", found.cluster);
            return Err(options.invalid(cause));
        }
        None => {
            // Only an interrupted creation keeps its id. An emptied directory must not pass for the
            // replica that the authority lists as in sync.
            let instance = match ownership::read_marker(dir.path(), INIT_MARKER) {
                Some(instance) => instance,
                None if DataPart::log(dir.path()).is_vacant() => InstanceId(random()?),
                None => return Err(lost_control_file(dir.path())),
            };
            let log = options.log.unwrap_or(LogId(cluster.first_generation().0));
            let segment_bytes = options.segment_bytes;
            dir.init(Identity { cluster, shard: ShardId(0), instance, log, segment_bytes })?;
        }
    }
    Ok(dir)
}

fn lost_control_file(dir: &Path) -> Error {
    let advice = "once another replica is the primary, move this directory away";
    Error::path(dir, "holds a log, but has lost its control file", advice)
        .with_kind(ErrorKind::CorruptLog)
}

/// Returns why the replica cannot follow the current primary, and that primary's addresses.
fn backup_source(status: &Status) -> Option<(&BaseBackupNeed, &[String])> {
    let config = status.config.as_ref()?;
    let need = status.needs_base_backup.as_ref()?;

    // Only the newest primary may demand a rebuild, because an earlier one may lack commits.
    if need.epoch != config.epoch || need.epoch.number < status.epoch.number {
        return None;
    }
    Some((need, &config.replica(config.primary)?.addresses))
}
