//! The jobs that create, open, close and replace the replica of a node.
//!
//! The core decides which job is due, and one task carries the jobs out in order. The node's port
//! stays bound throughout: a [`RequestPort`] serves it whenever no replica does, so that the node
//! can always vote and report. Connections close when a replica opens or closes, which is how peers
//! notice that at once.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use outrigger_net::internals::TransportConfig;
use outrigger_replica::internals::generation::{GenerationState, ReplicaReport};
use outrigger_replica::internals::voters::{Acceptor, VoterId};
use outrigger_replica::internals::{RebuildStep, RequestPort, Rules};
use outrigger_replica::{StateStore, StoreError, SyncLevel};
use outrigger_wal::{ClusterId, Lsn, Micros, Shortage};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::running::Running;
use crate::error::{Error, ErrorKind};
use crate::group::control::Control;
use crate::group::control::inbox::{Inbox, Message};
use crate::group::rpc::protocol::{NodeRequest, NodeResponse, ask_within};
use crate::group::rpc::requests::NodeRequests;
use crate::group::storage::{archive, directory, import, origin, skips};
use crate::group::{Shared, blocking_task};
use crate::host::rebuild::{OpenStore, RebuildOptions, RebuildProgress};
use crate::host::replica_dir::read_identity;
use crate::host::{ReplicaDir, generation};
use crate::node_core::{
    Description, FileJob, Input, JoinOptions, NodeCore, NodeOptions, Program, RandomValues,
    SkipRecord, Timeouts, anybody_at,
};
use crate::process::{RELEASE_INTERVAL, build_runtime, random, release};
use crate::state_machine::on_disk::abandoned;
use crate::state_machine::{CommandFilter, CommandId, CopyProgress, CopyStep, ReplicatedState};

/// How long a primary may refuse or be unreachable before the rebuild fails. No election waits for
/// this, because a new epoch cancels the fetch.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

impl<S: ReplicatedState> Shared<S> {
    /// Starts the node's tasks. An active node with a vote first opens its replica, so that the
    /// caller sees any error. Must be called within the node's runtime.
    pub(crate) fn start(
        self: &Arc<Self>,
        generation_state: GenerationState,
        inbox: UnboundedReceiver<Message>,
    ) -> Result<(), Error> {
        let local = &self.local;
        let vote = local.vote.acceptor();
        if let Some(vote) = &vote {
            self.note_bootstrap(vote);
        }

        // A node that has left its generation must not vote in it again.
        let is_active = generation_state.is_active();
        if !is_active {
            local.vote.close();
        }

        let mut options = self.core_options()?;
        let always_failed = skips::take_always_failed(&local.config.data_dir, &mut options.skips)?;
        local.command_filter.set_always_failed(always_failed);
        local.command_filter.set(&options.skips.skipped, options.skips.promise());
        let core = NodeCore::new(options, vote.clone(), generation_state, Micros(0));
        let (jobs, queued_jobs) = unbounded_channel();
        let mut control = Control::new(core, Arc::clone(local), jobs);

        let has_started = Arc::new(AtomicBool::new(false));
        *self.requests.lock() = Some(self.serve_requests(Arc::clone(&has_started)));

        // ORDER: before the replica opens and takes the value back to its snapshot. If a forced
        // recovery has left this node out, the value may be the only place to read its last writes.
        if S::RESTORES_VALUE && is_active {
            for node in self.describe_members(vote.as_ref()) {
                control.step(Input::HeardOf(Box::new(node)));
            }
        }

        if let Some(vote) = vote.filter(|_| control.is_opening()) {
            directory::create_replica(&local.config, local.instance, &vote)?;
            let result = self.open_replica();
            control.step(Input::FilesDone { job: FileJob::OpenReplica, result: result.clone() });

            // The error is fatal only if the core cannot rebuild the replica from the primary.
            if local.status.borrow().failed.is_some() {
                result?;
            }
        } else {
            // Otherwise the replica records the release, once its store has opened.
            crate::release::record_release(&local.config.data_dir);
            control.step(Input::Tick);
        }

        has_started.store(true, Ordering::Release);
        self.control.spawn(Box::pin(control.run(inbox)));
        self.control.spawn(Box::pin(run_jobs(Arc::downgrade(self), queued_jobs)));
        Ok(())
    }

    /// Returns the descriptions of the other members that answer in time. This blocks.
    fn describe_members(&self, vote: Option<&Acceptor>) -> Vec<Description> {
        let config = &self.local.config;
        let limit = Timeouts::new(config.takeover).describe;
        let members = vote.into_iter().flat_map(|vote| vote.accepted().members());
        let mut addresses: BTreeSet<_> = members.collect();
        addresses.extend(config.peers.iter().filter(|_| vote.is_some()).cloned());
        addresses.remove(&config.address);

        let (sender, descriptions) = std::sync::mpsc::channel();
        for address in addresses {
            let sender = sender.clone();
            let tls = self.local.tls().cloned();
            self.control.spawn(Box::pin(async move {
                let node = anybody_at(&address);
                let answer = ask_within(tls.as_ref(), &node, &NodeRequest::Describe, limit).await;
                if let Ok(NodeResponse::Description(node)) = answer {
                    sender.send(*node).ok();
                }
            }));
        }

        drop(sender);
        descriptions.into_iter().collect()
    }

    pub(crate) fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    /// Runs `work`, but cancels it and returns `None` if the node starts closing.
    pub(crate) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = until_set(self.closing.subscribe()) => None,
            done = work => Some(done),
        }
    }

    fn core_options(&self) -> Result<NodeOptions, Error> {
        let config = &self.local.config;
        let random_values = RandomValues {
            process: random()?,
            group: ClusterId::first(random()?),
            voter: VoterId(u64::try_from(random()? >> 64).unwrap_or_default()),
        };

        Ok(NodeOptions {
            address: config.address.clone(),
            previous_address: config.previous_address.clone(),
            client_address: config.client_address.clone(),
            instance: self.local.instance,
            replica_group: self.local.group(),
            terms: config.bootstrap_terms(S::CODEC.encoding, *self.local.origin.lock()),
            program: Program {
                build: config.build.clone(),
                command_version: config.command_version,
                state_version: S::VERSION_OF_STATE,
                migrations: S::migration_count(),
            },
            skips: skips::read(&config.data_dir)?,
            layout: Some(Arc::new(S::CODEC.layout())),
            waits_for_apply: config.sync_level == SyncLevel::Applied,
            init: config.init,
            join: config.join.map(|kind| JoinOptions { kind, group: config.group }),
            takeover: config.takeover,
            write_timeout: config.write_timeout,
            disk_probe_timeout: config.settings.disk_probe_timeout,
            compare_interval: config.compare_interval,
            random_values,
            rules: Rules::all(),
        })
    }

    /// Carries out a job, and repeats it while the operating system refuses it. Later jobs keep
    /// waiting, so to the core the job is only slow.
    async fn execute_with_retries(self: Arc<Self>, job: &FileJob) -> Option<Result<(), Error>> {
        let weak = Arc::downgrade(&self);
        let mut shared = self;
        loop {
            let error = match Arc::clone(&shared).execute(job.clone()).await? {
                Err(error) if error.is_refusal() && job.waits_out_refusal() => error,
                result => return Some(result),
            };
            if shared.is_closing() {
                return Some(Err(error));
            }

            shared.local.inbox.send(Input::FilesPaused(error));
            drop(shared);
            sleep(Shortage::RETRY_DELAY).await;
            shared = weak.upgrade()?;
        }
    }

    /// Carries out a job. Returns `None` if the node is closing, and the job no longer matters.
    async fn execute(self: Arc<Self>, job: FileJob) -> Option<Result<(), Error>> {
        let shared = Arc::clone(&self);
        let result = match job {
            FileJob::Shut(_) => self.shut().await,
            FileJob::Withdraw => blocking_task(move || shared.withdraw()).await,
            FileJob::DiscardVote => blocking_task(move || shared.discard_vote()).await,
            FileJob::CloseReplica { outvoted_at } => {
                self.close_replica(outvoted_at).await;
                Ok(())
            }
            // The jobs above release resources, so they run even while the node is closing.
            _ if self.is_closing() => return None,
            FileJob::StageFirstState => self.unless_closed(self.stage_first_state()).await?,
            FileJob::CreateVote(vote) => blocking_task(move || shared.create_vote(*vote)).await,
            FileJob::OpenReplica => blocking_task(move || shared.open_replica()).await,
            FileJob::StandDown(generation_state) => self.stand_down(generation_state).await,
            FileJob::Admit { from } => self.unless_closed(shared.admit(from)).await?,
            FileJob::FetchState { from, is_log_intact, keep_old } => {
                let fetched =
                    blocking_task(move || shared.fetch_state(from, is_log_intact, keep_old)).await;
                fetched.inspect_err(|error| {
                    tracing::warn!(%error, "the replica could not be replaced; trying again later");
                })
            }
            FileJob::SaveSkips { record, held } => {
                blocking_task(move || shared.save_skips(&record, held)).await
            }
            // The replica may have closed since the core asked for these.
            FileJob::LogMigration { limit } => match self.running() {
                Some(running) => running.log_migration(limit).await,
                None => Ok(()),
            },
            FileJob::MigrateLocally => match self.running() {
                Some(running) => running.migrate_locally().await,
                None => Ok(()),
            },
            FileJob::ConfirmState { at } => {
                let state_mismatch = Arc::clone(&self.running()?.member.state_mismatch);
                blocking_task(move || state_mismatch.update(|findings| findings.confirm(at))).await;
                self.local.inbox.send(Input::ReplicaChanged);
                Ok(())
            }
        };
        Some(result)
    }

    /// Imports or restores the initial state of a new group, if the configuration asks for one.
    async fn stage_first_state(&self) -> Result<(), Error> {
        let config = self.local.config.clone();
        let options = Arc::clone(&self.options);
        let import = self.local.import.clone();
        if import.is_none() && !config.import_value {
            return blocking_task(move || archive::stage::<S>(&config, &options)).await;
        }

        // An import goes on if the node closes. Unlike a restore it has no lock of its own, and
        // the next node would stage into the same directory, and restore a value that is being saved.
        let lock = self.local.lock();
        blocking_task(move || {
            let _lock = lock;
            match &import {
                Some(from) => import::stage::<S>(from, &config.data_dir, &options),
                None => import::stage_value::<S>(&config.data_dir, &options),
            }
        })
        .await
    }

    fn create_vote(&self, vote: Acceptor) -> Result<(), Error> {
        let local = &self.local;

        // ORDER: a node with a vote refuses a `restore` or `import` that is not recorded.
        let first_state = *local.origin.lock();
        origin::save(&local.config.data_dir, first_state)?;

        let vote = directory::create_vote(&local.config.data_dir, vote)?;
        tracing::info!(group = %vote.acceptor().cluster(), "this node has entered a group");
        directory::create_replica(&local.config, local.instance, vote.acceptor())?;
        self.note_bootstrap(vote.acceptor());
        local.vote.install(vote);
        Ok(())
    }

    /// Notes whether this node has bootstrapped the group of its vote, and no primary has started.
    fn note_bootstrap(&self, vote: &Acceptor) {
        let group = vote.cluster();
        let is_first = group == group.first_generation()
            && vote.promised().number == 0
            && vote.accepted().config.primary == self.local.instance;
        self.local.is_bootstrapping.store(is_first, Ordering::Relaxed);
    }

    fn save_skips(&self, record: &SkipRecord, held: Option<CommandId>) -> Result<(), Error> {
        let local = &self.local;
        skips::save(&local.config.data_dir, record)?;

        for command in &record.skipped - &local.command_filter.skipped() {
            tracing::warn!(end = %command.end, "the group skips a command that has failed");
        }
        local.command_filter.set(&record.skipped, held);
        if let Some(member) = local.member() {
            archive::record_skips(&member.host, &local.command_filter);
        }
        Ok(())
    }

    fn open_replica(&self) -> Result<(), Error> {
        let running = self.open_running()?;
        if self.local.is_bootstrapping.swap(false, Ordering::Relaxed) {
            archive::permit_creation(&running.member.host);
        }
        self.running.store(Some(running));
        Ok(())
    }

    /// Locks the directory of the closed replica, and settles a rebuild that was interrupted.
    fn lock_and_settle(&self) -> Result<ReplicaDir, Error> {
        let mut dir = ReplicaDir::lock(&self.local.config.data_dir)?;
        dir.settle_rebuild(store_opener::<S>(&self.options))?;
        Ok(dir)
    }

    fn open_running(&self) -> Result<Arc<Running<S>>, Error> {
        let dir = self.lock_and_settle()?;

        // After a forced recovery, the replica must be admitted to its vote's generation first.
        if let Some(identity) = read_identity(dir.path())?
            && Some(identity.cluster) != self.local.group()
        {
            let cause = format!("its replica is of generation {}", identity.cluster);
            return Err(Error::path(dir.path(), cause, "").with_kind(ErrorKind::OtherGeneration));
        }

        let local = Arc::clone(&self.local);
        StoreError::catch(|| Running::open(local, dir, &self.options, self.control.handle()))
    }

    /// Closes the replica, and waits until its store is closed too.
    async fn close_replica(&self, outvoted_at: Option<Lsn>) {
        let Some(running) = self.running.swap(None) else { return };
        let store = Arc::clone(&running.store);

        blocking_task(move || close_for_replacement(&running, outvoted_at)).await;
        self.unless_closed(release(Some(store))).await;

        while abandoned::is_in_use(&self.local.config.data_dir) && !self.is_closing() {
            sleep(RELEASE_INTERVAL).await;
        }
    }

    /// Leaves the current generation: stops voting, fences the replica, and reports its log to the
    /// core.
    async fn stand_down(self: Arc<Self>, generation_state: GenerationState) -> Result<(), Error> {
        let shared = Arc::clone(&self);
        let saved = generation_state.clone();
        blocking_task(move || {
            shared.local.vote.close();
            directory::save_generation_state(&shared.local.config.data_dir, &saved)
        })
        .await?;

        // ORDER: the log is read only once the replica can no longer acknowledge writes, even after
        // a restart. Otherwise the report could miss a commit.
        self.close_replica(None).await;
        let inbox = self.local.inbox.clone();
        let report = blocking_task(move || self.fence_replica(&generation_state)).await;
        match report {
            // The replica would be left out of the forced recovery, although its log is sound.
            Err(error) if error.is_refusal() => return Err(error),
            report => inbox.send(Input::LogRead(report)),
        }
        Ok(())
    }

    fn fence_replica(&self, generation_state: &GenerationState) -> Result<ReplicaReport, Error> {
        let mut dir = self.lock_and_settle()?;

        // A replica whose store does not open must not become the primary, however good its log.
        drop(Running::<S>::open_store(&dir.store_dir(), &self.options)?);
        dir.fence(generation_state)
    }

    /// Moves the closed replica into the generation of the primary at these addresses.
    async fn admit(self: Arc<Self>, primary: Vec<String>) -> Result<(), Error> {
        let local = &self.local;
        let group = local.group().unwrap_or_default();
        let identity = directory::identity(&local.config, group, local.instance);
        let history = generation::primary_history(identity, &primary, local.tls()).await?;

        blocking_task(move || {
            ReplicaDir::lock(&self.local.config.data_dir)?.admit(identity, &history, |store_dir| {
                Ok(Running::<S>::open_store(store_dir, &self.options)?.checkpointed())
            })
        })
        .await
    }

    /// Fetches the state of the primary, unless the core cancels that or the node is closed.
    fn fetch_state(
        &self,
        primary: Vec<String>,
        is_log_intact: bool,
        keep_old: bool,
    ) -> Result<(), Error> {
        let local = &self.local;

        if keep_old {
            tracing::warn!("the old files will stay in `set-aside` until you remove them");
        }

        let mut dir = ReplicaDir::lock(&local.config.data_dir)?;
        let options = RebuildOptions {
            from: primary,
            // The core cancels the fetch when it learns of a new epoch.
            source_epoch: None,
            bytes_per_second: None,
            repair: false,
            identity: local
                .group()
                .map(|group| directory::identity(&local.config, group, local.instance)),
            keep_old,
            keep_until_in_sync: false,
            source_timeout: SOURCE_TIMEOUT,
            on_progress: Arc::new(progress_reporter(local.inbox.clone())),
            open_store: store_opener::<S>(&self.options),
        };

        let is_cancelled = local.is_fetch_cancelled.subscribe();
        let rebuilding = async {
            let fetch = dir.fetch_replica(local.tls(), &options, is_log_intact);
            tokio::select! {
                biased;
                () = until_set(is_cancelled) => {
                    Err(Error::new(ErrorKind::NotPrimary, "this node no longer follows the source"))
                }
                fetched = fetch => fetched,
            }
        };

        let rebuilt = build_runtime()?.block_on(self.unless_closed(rebuilding));
        rebuilt.unwrap_or_else(|| Err(Error::new(ErrorKind::Closed, "the node is closing")))?;
        local.is_store_fetched.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Stops voting, listening and replicating.
    pub(crate) fn withdraw(&self) -> Result<(), Error> {
        self.local.vote.close();

        // The port closes with its last listener, which may be that of the replica.
        drop(self.requests.lock().take());
        let running = self.running.swap(None);
        running.map_or(Ok(()), |running| running.member.close())
    }

    fn discard_vote(&self) -> Result<(), Error> {
        // ORDER: the vote is removed before the replica is closed, which may take long.
        self.local.vote.close();
        let discarded = directory::discard_vote(&self.local.config.data_dir);
        let withdrawn = self.withdraw();

        if let Err(error) = discarded {
            // The job is repeated, because the vote must be gone before the node restarts.
            if error.is_refusal() && !self.is_closing() {
                return Err(error);
            }
            tracing::error!(%error, "this node may serve old data again; do not restart it");
        }
        withdrawn
    }

    /// Closes everything even if a part fails, and waits until the directory is unlocked.
    async fn shut(self: Arc<Self>) -> Result<(), Error> {
        let shared = Arc::clone(&self);
        let closed = blocking_task(move || shared.withdraw()).await;

        let lock = self.local.lock();
        self.local.unlock();

        // The wait is limited, because the caller itself may be the one who holds the store.
        let config = &self.local.config;
        let released = async move {
            while lock.as_ref().is_some_and(abandoned::has_other_holders) {
                sleep(RELEASE_INTERVAL).await;
            }
            blocking_task(move || drop(lock)).await;
        };
        let unlocked = timeout(config.write_timeout, released).await.map_err(|_| {
            let cause =
                "the node has closed, but a read, a transaction or an import is still under way";
            Error::path(&config.data_dir, cause, "the directory stays locked until that has ended")
                .with_kind(ErrorKind::InUse)
        });
        closed.and(unlocked)
    }

    /// Until `has_started` is set, peers are turned away. The control task does not run while the
    /// log is recovered, so they would wait for their time limits.
    fn serve_requests(&self, has_started: Arc<AtomicBool>) -> RequestPort {
        let local = Arc::clone(&self.local);
        let settings = TransportConfig::default()
            .with_tcp(local.config.tcp)
            .with_tls(local.tls().cloned())
            .with_plaintext(local.config.plaintext);
        let requests = NodeRequests::new(Arc::clone(&local), self.control.handle().clone());
        let services = crate::release::serve_release(requests.services());

        let identity = move || {
            let group = local.group().unwrap_or_default();
            let identity = directory::identity(&local.config, group, local.instance);
            has_started.load(Ordering::Acquire).then_some(identity)
        };
        RequestPort::open(&self.local.port, settings, identity, services)
    }
}

impl<S: ReplicatedState> Drop for Shared<S> {
    /// The control task outlives the node for a moment, and must not keep its directory locked.
    fn drop(&mut self) {
        self.local.port.close();
        self.running.store(None);
        self.local.unlock();
    }
}

/// Carries out the core's jobs one at a time, and reports each result to the core.
async fn run_jobs<S: ReplicatedState>(weak: Weak<Shared<S>>, mut jobs: UnboundedReceiver<FileJob>) {
    while let Some(job) = jobs.recv().await {
        // Only the embedder's handles keep a node alive between two jobs.
        let Some(shared) = weak.upgrade() else { return };
        let inbox = shared.local.inbox.clone();

        // Jobs call the embedder's store. A panic there must fail the job and not this task.
        let mut work = Box::pin(shared.execute_with_retries(&job));
        let outcome = std::future::poll_fn(move |context| {
            match StoreError::catch(|| Ok(work.as_mut().poll(context))) {
                Ok(polled) => polled,
                Err(error) => Poll::Ready(Some(Err(error))),
            }
        });
        if let Some(result) = outcome.await {
            inbox.send(Input::FilesDone { job: job.clone(), result });
        }
    }
}

/// Waits until the flag is set, or its sender is dropped.
async fn until_set(mut flag: watch::Receiver<bool>) {
    flag.wait_for(|is_set| *is_set).await.ok();
}

/// Closes a replica. A state that a majority has outvoted is marked first, so that it does not open
/// again after a restart.
fn close_for_replacement<S: ReplicatedState>(running: &Running<S>, outvoted_at: Option<Lsn>) {
    if let Some(at) = outvoted_at {
        running.member.state_mismatch.update(|findings| findings.mark_outvoted(at));
    }

    if let Err(error) = running.member.close() {
        tracing::warn!(%error, "the replica was not closed cleanly; its log has every commit");
    }
}

/// Returns what opens a store to inspect it.
pub(crate) fn store_opener<S: ReplicatedState>(options: &Arc<S::Options>) -> OpenStore {
    filtered_store_opener::<S>(options, Arc::default())
}

pub(crate) fn filtered_store_opener<S: ReplicatedState>(
    options: &Arc<S::Options>,
    filter: Arc<CommandFilter>,
) -> OpenStore {
    let options = Arc::clone(options);
    Arc::new(move |dir: &Path| {
        let store = StoreError::catch(|| S::open_store(dir, &options))?;
        Ok(S::driven(Arc::new(store), Arc::clone(&filter)) as _)
    })
}

/// Returns what passes the progress of a fetch on to the core, and logs each new step.
fn progress_reporter(inbox: Inbox) -> impl Fn(&RebuildProgress<'_>) + Send + Sync {
    let logged_step = Mutex::new(None);
    move |&RebuildProgress { step, done_bytes, total_bytes, waits_for, .. }| {
        let step = match step {
            RebuildStep::Planned => CopyStep::WaitingForSource,
            RebuildStep::Fetching | RebuildStep::FetchingLog if total_bytes == 0 => {
                CopyStep::WaitingForSource
            }
            RebuildStep::Fetching | RebuildStep::FetchingLog => CopyStep::Fetching,
            RebuildStep::Verifying => CopyStep::Checking,
            _ => CopyStep::Installing,
        };
        let total_bytes = (total_bytes > 0).then_some(total_bytes);
        let progress = CopyProgress { step, done_bytes, total_bytes };

        let state = (step, waits_for.map(str::to_owned));
        if logged_step.lock().replace(state.clone()) != Some(state) {
            tracing::info!(%progress, waits_for, "fetching the primary's state");
        }
        inbox.send(Input::FetchProgress(progress));
    }
}
