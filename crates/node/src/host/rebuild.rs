//! Rebuilds a stopped replica over the network. [`outrigger_replica::rebuild`] decides what to
//! fetch, and this module sends the requests.
//!
//! The data directory stays locked throughout. A rebuild reports success only when the new replica
//! can start, and an interrupted rebuild resumes when it is run again.
//!
//! If the source is unreachable or refuses temporarily, the rebuild retries for a limited time. A
//! pending request has no timeout as long as the source remains the primary, because the source may
//! have to copy its whole state before it can respond.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger_net::internals::rpc::{
    Encoding, PendingResponse, RpcClient, RpcConnection, RpcError, RpcTarget, Service,
};
use outrigger_net::{Role, Tls};
use outrigger_replica::internals::{
    RebuildAction, RebuildError, RebuildPlan, RebuildStep, RebuildTarget, Staging, StagingDir,
    TransferRequest, TransferResponse,
};
use outrigger_replica::{Identity, StateStore, StoreError};
use outrigger_wal::{Epoch, FileId, InstanceId, Lsn, Micros};

use super::ownership;
use super::repair_worker::{OfflineRepair, repair_offline};
use super::replica_dir::ReplicaDir;
use super::store_check::is_marked_corrupt;
use crate::error::{Error, ErrorKind};
use crate::process::TaskThread;

/// Time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two checks that a source which has not answered yet is still the primary.
pub(crate) const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Options of a rebuild.
#[derive(Clone)]
#[non_exhaustive]
pub struct RebuildOptions {
    /// Addresses of the source, in order of preference.
    pub from: Vec<String>,
    /// The epoch in which the source must serve; `None`: any that is not stale.
    pub source_epoch: Option<Epoch>,
    /// Limit of the transfer rate; `None`: unlimited.
    pub bytes_per_second: Option<u64>,
    /// Whether to repair the log instead, if only the log is corrupt.
    pub repair: bool,
    /// The identity of the replica, for a data directory that does not hold it.
    pub identity: Option<Identity>,
    /// Whether the old data is kept in `set-aside/`. A store that is marked as corrupt always is.
    pub keep_old: bool,
    /// Whether the old data is kept there until the new replica is in sync.
    pub keep_until_in_sync: bool,
    /// How long the source may refuse, be unreachable, or stay silent after it has lost its role as
    /// primary.
    pub source_timeout: Duration,
    /// Called when a step begins, and every 500 ms.
    pub on_progress: OnProgress,
    /// Opens the new store.
    pub open_store: OpenStore,
}

impl RebuildOptions {
    /// Returns the options of a full rebuild at an unlimited rate, which keeps no old data, reports
    /// no progress, and gives up on a source that is of no use for 10 s.
    #[must_use]
    pub fn new(from: Vec<String>, open_store: OpenStore) -> Self {
        Self {
            from,
            source_epoch: None,
            bytes_per_second: None,
            repair: false,
            identity: None,
            keep_old: false,
            keep_until_in_sync: false,
            source_timeout: Duration::from_secs(10),
            on_progress: Arc::new(|_| {}),
            open_store,
        }
    }

    outrigger_wal::setters! {
        with_source_epoch(source_epoch: Option<Epoch>);
        with_bytes_per_second(bytes_per_second: Option<u64>);
        with_repair(repair: bool);
        with_identity(identity: Option<Identity>);
        with_keep_old(keep_old: bool);
        with_keep_until_in_sync(keep_until_in_sync: bool);
        with_source_timeout(source_timeout: Duration);
        with_on_progress(on_progress: OnProgress);
    }
}

/// Receives the progress of a rebuild.
pub(crate) type OnProgress = Arc<dyn Fn(&RebuildProgress<'_>) + Send + Sync>;

/// Progress of a rebuild.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RebuildProgress<'a> {
    /// The current step.
    pub step: RebuildStep,
    /// How the replica is rebuilt: `full`, or `repair` if only the log was corrupt.
    pub mode: &'static str,
    /// Bytes that are in place.
    pub done_bytes: u64,
    /// All bytes of the replica.
    pub total_bytes: u64,
    /// Bytes that were received.
    pub moved_bytes: u64,
    /// The LSN of the state; zero before it is known.
    pub at: Lsn,
    /// What the rebuild waits for.
    pub waits_for: Option<&'a str>,
}

impl ReplicaDir {
    /// Replaces the replica by a base backup of its primary, which must run in a
    /// [`ReplicaHost`](crate::host::ReplicaHost). This blocks its thread while it works on files.
    ///
    /// Commits that only this replica has are lost, unless [`RebuildOptions::keep_old`] is set. The
    /// caller has weighed that risk, or has asked an administrator.
    ///
    /// # Errors
    /// The source is of no use for [`RebuildOptions::source_timeout`], or the new files cannot be
    /// written or opened.
    ///
    /// # Cancel safety
    /// After an error, a cancellation or a crash, call this again to resume, or call
    /// [`settle_rebuild`](Self::settle_rebuild). The replica does not open until then.
    pub async fn rebuild(
        &mut self,
        tls: Option<&Tls>,
        options: &RebuildOptions,
    ) -> Result<(), Error> {
        self.claim_volumes()?;
        if options.repair && try_log_repair(self.path(), tls, options).await? {
            return Ok(());
        }

        let is_log_intact = false;
        self.fetch_replica(tls, options, is_log_intact).await
    }

    /// Replaces the replica without trying to repair it. See [`RebuildPlan::is_log_intact`].
    pub(crate) async fn fetch_replica(
        &mut self,
        tls: Option<&Tls>,
        options: &RebuildOptions,
        is_log_intact: bool,
    ) -> Result<(), Error> {
        self.claim_volumes()?;
        self.set_other_generation_aside(options)?;

        let dir = self.path();
        super::set_aside::preserve_kept(dir)?;
        ownership::move_other_files_out_of_log(dir)?;
        let failed = |error: RebuildError| rebuild_error(dir, &error);
        let open_store = Arc::clone(&options.open_store);
        let mut staging = StagingDir::new(dir, move |path: &Path| open_store(path))?;

        let identity = identity(&mut staging, dir, options)?;
        let client = RpcClient::new(tls.cloned()).for_cluster(identity.cluster);
        let mut plan = RebuildPlan::new(identity);
        plan.source_epoch = options.source_epoch;
        plan.bytes_per_second = options.bytes_per_second;
        // A corrupt store may still have the only good copy of what is corrupt elsewhere.
        plan.keep_old = options.keep_old || options.keep_until_in_sync || is_marked_corrupt(dir);
        plan.is_log_intact = is_log_intact;

        let mut target = RebuildTarget::open(&mut staging, plan).map_err(failed)?;
        let mut source = SourceClient::new(&client, &options.from, identity)?;
        let mut reporter = ProgressReporter::new(options);
        let started = Instant::now();
        let now = || Micros(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX));

        loop {
            reporter.report(&target);
            match target.next(now(), &mut staging).map_err(failed)? {
                RebuildAction::Ready => {
                    if options.keep_until_in_sync {
                        super::set_aside::keep_until_in_sync(dir);
                    }
                    reporter.finish(&target);
                    return Ok(());
                }
                RebuildAction::Continue => tokio::task::yield_now().await,
                RebuildAction::Wait(until) => {
                    source.check_timeout(target.waiting_for(), options)?;
                    tokio::time::sleep(until.since(now())).await;
                }
                RebuildAction::Send(request) => {
                    let answer = source.ask(request, target.upcoming_requests()).await;
                    source.on_response(&mut target, now(), &mut staging, answer).map_err(failed)?;
                }
            }
        }
    }

    /// Empties a directory that holds this replica in another generation. Its promises mean nothing
    /// in the present one, and it may have commits of which there is no other copy.
    fn set_other_generation_aside(&mut self, options: &RebuildOptions) -> Result<(), Error> {
        let Some(wanted) = options.identity else { return Ok(()) };

        let dir = self.path();
        let failed = |error: RebuildError| rebuild_error(dir, &error);
        let open_store = Arc::clone(&options.open_store);
        let mut staging = StagingDir::new(dir, move |path: &Path| open_store(path))?;
        let found = RebuildTarget::directory_identity(&mut staging).map_err(failed)?;
        drop(staging);

        match found {
            Some(found)
                if found.instance == wanted.instance
                    && found.cluster != wanted.cluster
                    && found.cluster.is_same_cluster(wanted.cluster) =>
            {
                self.set_generation_aside(found.cluster)
            }
            _ => Ok(()),
        }
    }

    /// Finishes an interrupted rebuild without its source: it completes what was being placed, or
    /// else returns to the old files, and keeps the fetched ones for the next rebuild.
    ///
    /// # Errors
    /// A disk fails, or a volume of the directory is missing, even if no rebuild was interrupted.
    pub fn settle_rebuild(&mut self, open_store: OpenStore) -> Result<(), Error> {
        self.claim_volumes()?;
        let dir = self.path();
        if !dir.join(FileId::Rebuild.name()).exists() {
            return Ok(());
        }

        let failed = |error: RebuildError| rebuild_error(dir, &error);
        let mut staging = StagingDir::new(dir, move |path: &Path| open_store(path))?;
        let identity = RebuildTarget::directory_identity(&mut staging).map_err(failed)?;
        let identity = identity.ok_or_else(|| {
            Error::path(
                dir,
                "holds an interrupted rebuild without an identity",
                "remove the directory, and start the node again",
            )
        })?;

        let mut target =
            RebuildTarget::open(&mut staging, RebuildPlan::new(identity)).map_err(failed)?;
        if target.progress().step < RebuildStep::Placing {
            drop(target);
            drop(staging);
            return StagingDir::suspend(dir)
                .map_err(|cause| Error::file("cannot be cleaned up", dir, cause));
        }

        while !matches!(target.next(Micros(0), &mut staging).map_err(failed)?, RebuildAction::Ready)
        {
        }
        Ok(())
    }

    /// Returns to the old files of an interrupted rebuild, and deletes the fetched ones. Returns
    /// `false`, and changes nothing, unless there is a complete replica to return to.
    ///
    /// # Errors
    /// A disk fails.
    pub fn abandon_rebuild(&mut self) -> Result<bool, Error> {
        let dir = self.path();
        if !StagingDir::has_old_replica(dir) {
            return Ok(false);
        }

        StagingDir::suspend(dir)
            .and_then(|()| StagingDir::discard(dir))
            .map_err(|cause| Error::file("cannot be cleaned up", dir, cause))?;
        Ok(true)
    }
}

/// Repairs the log, if only the log is corrupt. Returns whether that was enough.
async fn try_log_repair(
    dir: &Path,
    tls: Option<&Tls>,
    options: &RebuildOptions,
) -> Result<bool, Error> {
    // An interrupted rebuild is finished instead.
    if dir.join(FileId::Rebuild.name()).exists() {
        return Ok(false);
    }

    match repair_offline(dir, &options.from, tls).await {
        Ok(OfflineRepair { repaired_ranges: 0, .. }) => Ok(false),
        Ok(OfflineRepair { unrepaired_ranges: 1.., .. }) => {
            tracing::warn!("part of the log could not be repaired; rebuilding the replica");
            Ok(false)
        }
        Ok(OfflineRepair { repaired_ranges: ranges, moved_bytes, .. }) => {
            tracing::info!(ranges, moved_bytes, "repaired all corrupt ranges of the log");
            (options.on_progress)(&RebuildProgress {
                step: RebuildStep::Ready,
                mode: "repair",
                done_bytes: moved_bytes,
                total_bytes: moved_bytes,
                moved_bytes,
                at: Lsn::ZERO,
                waits_for: None,
            });
            Ok(true)
        }
        Err(reason) => {
            tracing::warn!(%reason, "the log could not be repaired; rebuilding the replica");
            Ok(false)
        }
    }
}

/// Returns the identity of the replica: the one that was given, or the one in the data directory.
fn identity(
    staging: &mut dyn Staging,
    dir: &Path,
    options: &RebuildOptions,
) -> Result<Identity, Error> {
    let found =
        RebuildTarget::directory_identity(staging).map_err(|error| rebuild_error(dir, &error))?;
    // An identity that does not match the directory is refused when the target is opened.
    options.identity.or(found).ok_or_else(|| {
        Error::path(
            dir,
            "does not hold the identity of an instance",
            "move it away, and let the replica start with an empty one",
        )
    })
}

/// The client of the source.
struct SourceClient<'a> {
    client: &'a RpcClient,
    addresses: &'a [String],
    identity: Identity,
    connection: Option<RpcConnection>,
    /// Runs the connection, so that its keepalives continue while the rebuild works on the disk.
    network: TaskThread,
    /// Requests that were sent in advance, with their pending answers.
    prefetched: Vec<(TransferRequest, PendingResponse)>,
    /// Since when the source has been of no use, and why.
    unavailable: Option<(Instant, String)>,
}

impl<'a> SourceClient<'a> {
    fn new(
        client: &'a RpcClient,
        addresses: &'a [String],
        identity: Identity,
    ) -> Result<Self, Error> {
        Ok(Self {
            client,
            addresses,
            identity,
            connection: None,
            network: TaskThread::start("rebuild-network")?,
            prefetched: Vec::new(),
            unavailable: None,
        })
    }

    async fn connect(&self) -> Result<RpcConnection, RpcError> {
        let client = self.client.clone();
        let target = RpcTarget {
            addresses: self.addresses.to_vec(),
            cluster: self.identity.cluster,
            shard: self.identity.shard,
            instance: InstanceId::default(),
            role: Role::Operator,
        };

        let connecting = self.network.handle().spawn(async move { client.connect(&target).await });
        connecting.await.map_err(|error| RpcError::Connect(Arc::new(error.into())))?
    }

    /// Sends a request, and the `upcoming` ones in advance.
    async fn ask(
        &mut self,
        request: TransferRequest,
        upcoming: Vec<TransferRequest>,
    ) -> Option<bytes::Bytes> {
        match self.try_ask(request, upcoming).await {
            Ok(answer) => Some(answer),
            Err(reason) => {
                tracing::warn!(%reason, "the source does not answer; retrying");
                self.unavailable.get_or_insert_with(|| (Instant::now(), reason.to_string()));
                None
            }
        }
    }

    async fn try_ask(
        &mut self,
        request: TransferRequest,
        upcoming: Vec<TransferRequest>,
    ) -> Result<bytes::Bytes, RpcError> {
        // Both are put back only on success, so that a failure leads to a fresh connection.
        let mut already_sent = std::mem::take(&mut self.prefetched);
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        let mut send = |request: &TransferRequest| {
            if let Some(index) = already_sent.iter().position(|(sent, _)| sent == request) {
                let (_, response) = already_sent.swap_remove(index);
                return Ok(response);
            }
            connection.request(Service::ReplicaReads, request.encode()?)
        };

        let pending = send(&request)?;
        let mut prefetched = Vec::new();
        for request in upcoming {
            let response = send(&request)?;
            prefetched.push((request, response));
        }

        let answer = tokio::select! {
            biased;
            answer = pending.wait() => answer?,
            error = source_deposed(&connection) => return Err(error),
        };

        self.connection = Some(connection);
        self.prefetched = prefetched;
        Ok(answer)
    }

    /// Passes the answer on to the target, if there is one.
    fn on_response(
        &mut self,
        target: &mut RebuildTarget,
        now: Micros,
        staging: &mut StagingDir,
        answer: Option<bytes::Bytes>,
    ) -> Result<(), RebuildError> {
        let Some(answer) = answer else {
            target.connection_lost(now);
            return Ok(());
        };

        target.handle_response(now, staging, answer)?;
        match target.waiting_for() {
            None => self.unavailable = None,
            Some(text) => {
                self.unavailable.get_or_insert_with(|| (Instant::now(), text.to_owned()));
            }
        }
        Ok(())
    }

    /// Fails if the source has been of no use for too long.
    fn check_timeout(
        &self,
        waits_for: Option<&str>,
        options: &RebuildOptions,
    ) -> Result<(), Error> {
        let Some((since, reason)) = &self.unavailable else { return Ok(()) };
        if since.elapsed() < options.source_timeout {
            return Ok(());
        }

        let address = self.addresses.join(", ");
        let cause = waits_for.unwrap_or(reason).to_owned();
        Err(Error::peer(
            address,
            "no base backup",
            cause,
            "check that it is the primary; fetched data is kept",
        ))
    }
}

/// Returns once the source is no longer the primary, or its connection has closed.
///
/// A source whose disk hangs keeps its connection open, and looks like one that copies a large
/// state. Waiting is right in both cases until another replica has taken over and can be asked.
async fn source_deposed(connection: &RpcConnection) -> RpcError {
    loop {
        tokio::time::sleep(ROLE_CHECK_INTERVAL).await;

        match connection.call(&TransferRequest::Summary).await {
            Ok(TransferResponse::Summary(summary)) if summary.is_primary => {}
            // A source that is closing refuses the request, and counts as deposed too.
            Ok(_) => return RpcError::Cancelled { reason: "the source is no longer the primary" },
            Err(error) => return error,
        }
    }
}

/// Decides when progress is reported.
struct ProgressReporter<'a> {
    on_progress: &'a OnProgress,
    last: Option<(Instant, RebuildStep)>,
}

impl<'a> ProgressReporter<'a> {
    const fn new(options: &'a RebuildOptions) -> Self {
        Self { on_progress: &options.on_progress, last: None }
    }

    fn report(&mut self, target: &RebuildTarget) {
        let step = target.progress().step;
        let due =
            self.last.is_none_or(|(at, last)| at.elapsed() >= PROGRESS_INTERVAL || last != step);
        if due && step != RebuildStep::Ready {
            self.last = Some((Instant::now(), step));
            self.finish(target);
        }
    }

    fn finish(&self, target: &RebuildTarget) {
        let progress = target.progress();
        (self.on_progress)(&RebuildProgress {
            step: progress.step,
            mode: "full",
            done_bytes: progress.done_bytes,
            total_bytes: progress.total_bytes,
            moved_bytes: progress.received_bytes,
            at: progress.state_lsn,
            waits_for: target.waiting_for(),
        });
    }
}

fn rebuild_error(dir: &Path, error: &RebuildError) -> Error {
    // Repeating the rebuild does not help here, and the error says what does.
    if let RebuildError::Store(newer @ StoreError::NewerState { .. }) = error {
        return newer.clone().into();
    }

    let advice = "the old data is in place or in set-aside/; the next rebuild resumes this one";
    let described = Error::path(dir, error, advice).with_inner(error.clone());
    match error {
        RebuildError::OtherEpoch { .. } => described.with_kind(ErrorKind::Refused),
        _ => described,
    }
}

/// Opens only the store in a directory.
pub type OpenStore = Arc<dyn Fn(&Path) -> Result<Arc<dyn StateStore>, StoreError> + Send + Sync>;
