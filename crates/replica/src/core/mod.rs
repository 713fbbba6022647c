//! The replica core: a deterministic state machine that makes all decisions of one replica, whether
//! it is the primary or a mirror.
//!
//! The core does no I/O and owns no clock, socket, thread or random source. [`ReplicaCore::step`]
//! takes an [`Input`] and returns [`Action`]s for a driver: the runtime, the simulator or the model
//! checker. Every step ends by doing whatever has become possible and requesting whatever is due.
//! The result therefore does not depend on the order in which answers arrive.
//!
//! A record is committed once a majority of the shard's members, the *recorded set*, holds it
//! durably, as in Raft. Unlike in Raft, the set and the epochs are recorded by a configuration
//! store outside the shard, as in Vertical Paxos and PacificA. This is what allows the primary of a
//! pair to continue without its mirror.
//!
//! The core enforces the safety rules S0 to S7, S9, S10 and S12 of `docs/design/failover.md`.
//! Comments cite each rule by its number where it is enforced.
//!
//! [`ReplicaCore`] owns the following parts and routes events between them. Each part keeps its
//! state private, and either returns its decisions or emits actions:
//!
//! - `peers`: the other replicas, as a primary sees them: connections, acknowledgements, and who
//!   joins or leaves the recorded set
//! - `primary_stream`: the stream from the primary, as a mirror sees it
//! - `apply_queue`: committed blocks on their way to the store
//! - `control_writer`: writes of the control file; `log_reads`: reads from the log's files
//! - `slots`: log retained for other replicas; `retention`: log retained for readers
//! - `levels`: the other sync levels; `read_index`: linearizable reads
//! - `durable_floor`: what this replica is known to hold durably
//! - `links`, `op_ids`: ids; `output`: actions and messages of a step
//!
//! Logic that involves several parts is written as methods of [`ReplicaCore`], in these modules:
//!
//! - `connections`: finds the part that a connection or message belongs to
//! - `configuration`: accepts recorded configurations and acts on them
//! - `election`: how a replica becomes primary
//! - `mirror`: how a mirror follows its primary
//! - `recorded_set`: how the recorded set changes, and how the primary steps down
//! - `fitness`: when a primary that cannot work steps down
//! - `switchover`: a planned change of primary (S9); `forced_step_down`: one that may lose commits
//!   (S10)
//! - `replication`: reads the blocks that mirrors lack; `commit`: commit LSN, applying, retention
//! - `store_ahead`: when a store that runs ahead of the commit LSN is reopened (S12)
//! - `backup_grant`: who may take a base backup; `queries`: what the driver asks
//!
//! `phase` defines the phases of a replica, `event` the inputs and actions, and `options` the
//! timeouts and limits. `model_check` has test-only hooks for the model checker, and `invariants`
//! has the assertions that run after every step. `checkpoint_schedule` decides when the store
//! writes a checkpoint.

mod apply_queue;
mod backup_grant;
mod catch_up_rounds;
pub(crate) mod checkpoint_schedule;
mod commit;
mod configuration;
mod connections;
mod control_writer;
mod corrupt_store;
mod durable_floor;
mod election;
mod event;
mod fitness;
mod forced_step_down;
mod invariants;
mod levels;
mod links;
mod log_reads;
mod mirror;
#[cfg(feature = "model")]
mod model_check;
mod op_ids;
mod options;
mod output;
mod peers;
mod phase;
mod primary_stream;
mod queries;
mod read_index;
mod recorded_set;
mod replay_end;
mod replication;
mod retention;
mod slots;
mod spare_space;
mod store_ahead;
mod switchover;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::{Envelope, History, Message, RefusalReason, SessionId, ShardConfig};
use outrigger_wal::internals::Log;
use outrigger_wal::internals::disk::{DiskOutput, OpId, Retries};
use outrigger_wal::{Block, DiskError, Epoch, InstanceId, Lsn, Micros, RecoveredLog};

pub use backup_grant::{BackupGrant, BackupRefused, RetainReason};
pub use corrupt_store::OldStore;
pub(crate) use durable_floor::is_below_floor;
pub use event::{Action, Event, FailureCause, Input, LinkId};
pub use fitness::{Fitness, HostFault, ServingBlocker, StoreLoad};
pub(crate) use levels::Levels;
pub use levels::SyncLevel;
pub use mirror::BaseBackupNeed;
#[cfg(feature = "model")]
pub use model_check::Timer;
pub use options::CoreOptions;
pub use peers::{StreamState, StreamStatus};
pub use phase::Role;
pub use retention::{Retention, RetentionLimit, RetentionWarning};
pub use slots::{AtLimit, Growth, Limit, SlotBudget, SlotNeed, time_left as slot_time_left};
pub use switchover::SwitchoverRequest;

use crate::control::ControlFile;
use crate::epoch_table::merge_epoch_tables;
use crate::rules::Rules;
use apply_queue::ApplyQueue;
use control_writer::{ControlWriter, durable_lsn_to_record};
use durable_floor::LogHistory;
use fitness::Stalls;
use links::Links;
use log_reads::LogReads;
use mirror::RefusedTruncation;
use op_ids::{OpIds, first_log_op};
use output::Output;
use phase::Phase;
use primary_stream::PrimaryMarks;
use retention::StateRetention;
use slots::Slots;
use spare_space::SpareSpace;
use store_ahead::StorePhase;
use switchover::Requesters;

/// Maximum number of epochs that a `Hello` lists.
const MAX_HELLO_EPOCHS: usize = 256;

/// Deterministic state machine of one replica. The module documentation describes how to drive it.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct ReplicaCore {
    options: CoreOptions,
    rules: Rules,
    random: fastrand::Rng,
    now: Micros,
    /// Before this time no replica counts as absent after a restart. All replicas may have been
    /// started together.
    startup_grace_until: Micros,
    wall_micros: u64,

    control: ControlFile,
    control_writer: ControlWriter,

    log: Log,
    log_generation: u64,
    history: LogHistory,
    /// Whether this process has led an epoch or followed a primary. Until then nobody has checked
    /// that its disk forgot nothing.
    is_log_compared: bool,
    replicated_at: Option<Micros>,
    /// Set while the log is being truncated for a primary of this epoch. Until that is done nothing
    /// may touch the log's files, even if the connection closes.
    truncating_for: Option<Epoch>,
    refused_truncation: Option<RefusedTruncation>,
    /// Operations on the log and the control file that wait for the operating system.
    retries: Retries,
    reads: LogReads,
    ops: OpIds,
    sealed_blocks: Vec<Block>,

    /// The commit LSN as far as this replica knows it and holds the log durably.
    commit: Lsn,
    primary_marks: PrimaryMarks,
    first_primary: Option<replay_end::FirstPrimary>,
    /// A retention point that the control file has, or will have after its pending write.
    saved_retain_from: Lsn,
    apply_queue: ApplyQueue,
    store_phase: StorePhase,
    checkpointed: Lsn,
    spare_space: SpareSpace,
    slots: Slots,
    state_retention: StateRetention,

    phase: Phase,
    links: Links,
    /// Shared, because steps read it while they change the core.
    config: Option<Arc<ShardConfig>>,
    /// Configurations that are not acted on yet. Each one waits until the control file of this
    /// generation is durable.
    pending_configs: VecDeque<(u64, ShardConfig)>,
    config_requested_at: Option<Micros>,
    /// When progress was last reported to the configuration store.
    reported_at: Micros,

    /// Why the store is corrupt. While this is set, the replica follows no sound primary.
    store_corruption: Option<String>,
    base_backup_need: Option<BaseBackupNeed>,
    host_fault: Option<HostFault>,
    store_load: StoreLoad,
    stalls: Stalls,
    /// The last epoch in which this replica stepped down because it could not work.
    unfit_epoch: Option<Epoch>,
    /// Elections that this replica has given up since it last began an epoch or followed one.
    failed_elections: u32,
    is_closing: bool,
    counters: Counters,
}

/// Events counted since the replica was opened.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct Counters {
    /// Promotions from mirror to primary.
    pub promotions: u64,
    /// Restarts as primary.
    pub restarts: u64,
    /// Truncations that removed log.
    pub truncations: u64,
    /// Replicas that joined the recorded set while this one was primary.
    pub in_sync_joins: u64,
    /// Replicas that left the recorded set while this one was primary.
    pub in_sync_exits: u64,
    /// Refused messages and acknowledgements.
    pub refusals: u64,
}

impl ReplicaCore {
    /// Creates the core from a recovered log and the control file with its generation.
    ///
    /// `applied` is the LSN up to which the store is durable. `seed` must be random: the nonces of
    /// new epochs are derived from it.
    #[must_use]
    pub fn new(
        mut recovered: RecoveredLog,
        control: (u64, ControlFile),
        applied: Lsn,
        seed: u64,
        rules: Rules,
        options: CoreOptions,
        now: Micros,
    ) -> Self {
        let (generation, mut control) = control;
        let commit = recovered.commit.min(recovered.end).max(applied);
        recovered.epochs = merge_epoch_tables(&control.epochs, &recovered.epochs);
        control.epochs.clone_from(&recovered.epochs);

        let history = LogHistory::recovered(&control, &recovered.epochs);
        let log = Log::new(recovered, options.log.clone(), first_log_op(0));
        let control_writer = ControlWriter::new(generation, &control);

        // Recovery has finished this truncation. The next write of the control file removes its
        // mark.
        control.truncation = None;

        Self {
            rules,
            random: fastrand::Rng::with_seed(seed),
            now,
            startup_grace_until: now.plus(options.startup_grace),
            wall_micros: 0,
            control_writer,
            log_generation: 0,
            history,
            is_log_compared: false,
            truncating_for: None,
            refused_truncation: None,
            retries: Retries::default(),
            reads: LogReads::default(),
            ops: OpIds::new(),
            sealed_blocks: Vec::new(),
            commit,
            saved_retain_from: control.retain_from,
            primary_marks: PrimaryMarks { commit, retain_from: control.retain_from },
            first_primary: None,
            // If the log no longer reaches back to the store's state, the first read there fails
            // and says so.
            apply_queue: ApplyQueue::new(log.boundary_before(applied).unwrap_or(applied), applied),
            store_phase: StorePhase::Replaying,
            checkpointed: applied,
            spare_space: SpareSpace::default(),
            slots: Slots::new(options.slots),
            state_retention: StateRetention::new(log.end()),
            replicated_at: None,
            phase: Phase::Waiting,
            links: Links::new(),
            config: None,
            pending_configs: VecDeque::new(),
            config_requested_at: None,
            reported_at: now,
            store_corruption: None,
            base_backup_need: None,
            host_fault: None,
            store_load: StoreLoad::Idle,
            stalls: Stalls::default(),
            unfit_epoch: None,
            failed_elections: 0,
            is_closing: false,
            counters: Counters::default(),
            control,
            log,
            options,
        }
    }

    /// Processes one input and appends the resulting actions to `out`.
    pub fn step(&mut self, now: Micros, input: Input, out: &mut Vec<Action>) {
        let before = self.before_step();

        self.now = self.now.max(now);
        let first_action = out.len();
        self.on_input(input, out);
        self.poll(out);

        for action in &out[first_action..] {
            if let Action::Io(op, io) = action {
                self.retries.track(*op, io);
            }
        }
        if !self.phase.is_down() {
            out.extend(self.retries.due(self.now).map(|(op, io)| Action::Io(op, io)));
            self.repeat_truncation(out);
        }

        self.replicated_at = match self.role() {
            Role::Primary => {
                let mirror_heard_at = self.phase.peers().and_then(peers::Peers::last_heard_at);
                self.replicated_at.max(mirror_heard_at).or(Some(self.now))
            }
            _ => self.replicated_at.max(self.primary_heard_at()),
        };

        if cfg!(debug_assertions) {
            self.check_invariants();
            self.check_step(&before);
        }
    }

    fn on_input(&mut self, input: Input, out: &mut Vec<Action>) {
        match input {
            Input::Io(op, result) => self.on_io_done(op, result, out),
            Input::Tick => {}
            Input::Connected(link) => self.on_connected(link, out),
            Input::Frame { link, envelope, message, body } => {
                self.on_message(link, &envelope, message, &body, out);
            }
            Input::Closed(link) => self.on_closed(link),
            Input::Config { config, coordinator_epoch } => {
                self.on_config_recorded(config, coordinator_epoch);
            }
            Input::Switchover(request) => {
                self.on_switchover_request(request, Requesters::CONFIG_STORE, out);
            }
            Input::StepDown(request) => {
                if let Err(refusal) = self.force_step_down(request, out) {
                    let reason = refusal.to_string();
                    out.push(Action::SwitchoverFailed { to: request.to, reason });
                }
            }
            Input::MirrorDiskFailed(mirror) => self.on_mirror_disk_failed(mirror, out),
            Input::HostFault(fault) => self.host_fault = fault,
            Input::StoreLoad(load) => self.store_load = load,
            Input::AbandonEpoch(epoch) => self.abandon_epoch(epoch, out),
            Input::QuorumLost(epoch) => self.on_quorum_lost(epoch, out),
            Input::Applied(to) => self.apply_queue.on_applied(to),
            Input::AwaitLevel { epoch, level, end } => {
                if let Some(primary) = self.phase.primary_in(epoch) {
                    primary.levels.on_await(level, end);
                }
            }
            Input::CommitAwaited => self.notify_commit(Duration::ZERO, out),
            Input::LinearizableReads { epoch, count } => {
                if let Some(primary) = self.phase.primary_in(epoch) {
                    primary.read_index.on_reads(count);
                }
            }
            Input::Checkpointed(to) => {
                self.spare_space.on_checkpoint(to.since(self.checkpointed));
                self.checkpointed = self.checkpointed.max(to);
            }
            Input::StoreClosed => self.on_store_closed(),
            Input::StoreReopened(checkpointed) => self.on_store_reopened(checkpointed),
            Input::StoreFailed(text) => self.fail(FailureCause::Other, text, out),
            Input::LogTruncated(result) => self.on_log_truncated(*result, out),
            Input::StoreCorruption(reason) => self.on_store_corruption(reason, out),
            Input::Close => self.on_close(out),
        }
    }

    /// Returns when [`ReplicaCore::step`] must be called with [`Input::Tick`] if nothing else
    /// happens before.
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        if self.phase.is_down() {
            return None;
        }

        // During a truncation nothing is reported and the log is not polled. A deadline that has
        // passed would make the driver spin.
        let mut report = None;
        let mut log = None;
        if !self.is_truncating() {
            report = Some(self.reported_at.plus(self.options.report_interval));
            log = self.log.deadline();
            if log.is_some() && self.are_writes_paused() {
                log = None;
            }
        }

        let config_retry = match self.phase {
            Phase::Waiting | Phase::ProposingEpoch(_) => {
                self.config_requested_at.map(|at| at.plus(self.options.config_retry_interval))
            }
            _ => None,
        };
        let phase = match &self.phase {
            // A candidate dials nobody until its epoch is durable.
            Phase::Electing(election) if !self.control_writer.is_persisted(election.generation) => {
                None
            }
            phase => phase.deadline(self.now, self.config.as_deref(), &self.options),
        };
        let truncation = self.refused_truncation.as_ref().and_then(|refused| refused.retry_at);
        [report, config_retry, log, phase, self.retries.deadline(), truncation]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns what the log or the control file waits for, if the operating system lacks something.
    /// The replica continues by itself.
    #[must_use]
    pub fn paused(&self) -> Option<&DiskError> {
        let truncation = self.refused_truncation.as_ref().map(|refused| &refused.fault);
        truncation.or(self.log.space_fault()).or(self.retries.refusal())
    }

    /// Sets the wall clock in microseconds since 1970. Block headers carry it as information only.
    pub const fn set_wall_clock(&mut self, micros: u64) {
        self.wall_micros = micros;
        self.log.set_wall_clock(micros);
    }

    const fn instance(&self) -> InstanceId {
        self.control.identity.instance
    }

    pub(crate) fn history(&self) -> History {
        let skip = self.log.epochs().len().saturating_sub(MAX_HELLO_EPOCHS);
        History {
            epochs: self.log.epochs().iter().skip(skip).copied().collect(),
            start: self.log.start(),
            end: self.log.end(),
            hash: self.log.hash(),
            commit: self.commit,
            followed_epoch: self.history_epoch(),
            is_lost: self.control.is_lost,
        }
    }

    /// Sets the free space on the log's disk, in bytes.
    pub fn set_free_bytes(&mut self, free_bytes: u64) {
        self.slots.set_free_bytes(free_bytes);
        self.measure_room(free_bytes);
    }

    /// Returns where to add messages to other replicas. They carry the epoch, version and commit
    /// LSN of this moment.
    fn output<'a>(&self, out: &'a mut Vec<Action>) -> Output<'a> {
        let control = &self.control;
        let envelope = Envelope {
            cluster: control.identity.cluster,
            shard: control.identity.shard,
            epoch: control.epoch,
            coordinator_epoch: control.coordinator_epoch,
            version: self.config.as_ref().map_or(control.version, |config| config.version),
            session: SessionId::default(),
        };
        Output::new(out, envelope, self.now, self.commit, control.retain_from)
    }

    /// Refuses a connection or message, and closes the connection.
    fn refuse(
        &mut self,
        link: LinkId,
        session: SessionId,
        reason: RefusalReason,
        text: String,
        out: &mut Vec<Action>,
    ) {
        self.counters.refusals = self.counters.refusals.saturating_add(1);
        out.push(Action::Event(Event::Refused { text: text.clone() }));
        // S0: a deposed primary learns the newer epoch from this refusal, even if this replica
        // knows it only from the configuration store.
        let mut output = self.output(out).in_epoch(self.control.accepted_epoch());
        output.send(link, session, Message::Refuse { reason, text });
        out.push(Action::Hangup(link));
    }

    fn fail(&mut self, cause: FailureCause, text: String, out: &mut Vec<Action>) {
        if !matches!(self.phase, Phase::Failed) {
            self.step_down("the replica failed", out);
            self.dismiss_primary(out);
            self.phase = Phase::Failed;
            out.push(Action::Event(Event::Failed { cause, text }));
        }
    }

    fn on_io_done(
        &mut self,
        op: OpId,
        result: Result<DiskOutput, DiskError>,
        out: &mut Vec<Action>,
    ) {
        if self.retries.postpones(self.now, op, &result) {
            return;
        }

        if self.control_writer.is_writing(op) {
            match self.control_writer.on_written(result, &mut self.ops) {
                Ok(next_write) => out.extend(next_write),
                Err(fault) => {
                    let text = format!("the control file cannot be written: {fault}");
                    self.fail(FailureCause::Other, text, out);
                }
            }
            return;
        }

        if let Some((purpose, requested_len)) = self.reads.finish(op) {
            self.on_read_done(purpose, requested_len, result, out);
            return;
        }

        let mut io = Vec::new();
        // Completions of an earlier generation of the log match no current operation and are
        // ignored.
        let is_current = self.log.complete(self.now, op, &result, &mut io);
        out.extend(io.into_iter().map(|(op, io)| Action::Io(op, io)));

        if is_current && let Some(fault) = self.log.poison() {
            let text = format!("the log failed and takes no more writes: {fault}");
            self.fail(FailureCause::Other, text, out);
        }
    }

    fn on_close(&mut self, out: &mut Vec<Action>) {
        // Announce the last commit LSN while the connections still exist.
        self.notify_commit(Duration::ZERO, out);
        self.step_down("the replica is shutting down", out);
        // Further blocks from the primary would keep the disk busy.
        self.dismiss_primary(out);
        self.is_closing = true;
    }

    /// Does whatever has become possible and requests whatever is due.
    ///
    /// Nothing calls this again until the next input arrives. So a part that depends on another one
    /// comes after it. Where no reason is given, the order of two parts does not matter for safety,
    /// only for which message carries a change first.
    fn poll(&mut self, out: &mut Vec<Action>) {
        if self.phase.is_down() {
            return;
        }

        // ORDER: configurations come first, because they decide whether this replica is primary.
        if !self.is_closing {
            self.apply_durable_configs(out);
        }

        // The order of these two does not matter: each acts in phases in which the other does not.
        self.poll_mirror(out);
        if !self.is_closing {
            self.poll_election(out);
        }

        // ORDER: both may begin to truncate the log. Until that is done, no disk operation starts.
        if self.is_truncating() {
            return;
        }

        // ORDER: this may pause writes or resume them, so it comes before the log.
        self.check_slots(out);
        // ORDER: the log seals new blocks, which the primary then sends in the same step.
        self.poll_log(out);
        if matches!(self.phase, Phase::Primary(_)) {
            // ORDER: no block may be sent on a connection that is to be closed.
            self.poll_connections(out);
            self.poll_replication(out);

            // S9: after a step-down nothing may change any more.
            if !self.phase.has_stepped_down() {
                self.poll_recorded_set(out);
            }
        }
        self.poll_fitness(out);

        // ORDER: everything below depends on the commit LSN.
        self.advance_commit(out);
        self.poll_store_phase(out);
        self.poll_apply(out);
        self.poll_progress(out);
        self.acknowledge(out);
        self.observe_catch_up();
        self.poll_switchover(out);
        self.poll_forced_step_down(out);

        // ORDER: log is recycled only if no change of the control file is pending, so all changes
        // above come first.
        self.poll_retention(out);
        self.poll_report(out);
        // ORDER: one write of the control file covers all changes of the step.
        self.write_control(out);
        // ORDER: the shutdown is complete when nothing is left to write.
        self.poll_close(out);
    }

    /// Returns whether writes are paused for a replica's replication slot, or for its store.
    ///
    /// A switchover still writes the records it has accepted. A new epoch still writes its first
    /// block: without it nothing is served, and the replica could not take a base backup.
    fn are_writes_paused(&self) -> bool {
        let Some(primary) = self.phase.primary() else {
            return false;
        };
        let Some(config) = &self.config else {
            return false;
        };

        let applied = self.apply_queue.applied();
        let is_replica_behind = self.slots.are_writes_paused()
            || primary.peers.is_apply_behind(config, applied, self.options.max_apply_lag_bytes);
        let has_epoch_begun = self.log.durable() >= primary.first_block_end;
        is_replica_behind && has_epoch_begun && primary.switchover.is_none()
    }

    /// Drops the replication slots that exceed their budget.
    fn check_slots(&mut self, out: &mut Vec<Action>) {
        let Phase::Primary(primary) = &self.phase else { return };
        let Some(config) = &self.config else { return };
        let dropped =
            self.slots.check(self.now, &self.log, config, &primary.peers, &self.control, out);
        for link in dropped {
            self.drop_connection(link, "log is no longer retained for the replica", out);
        }
    }

    /// Seals pending records and starts the writes of the log.
    fn poll_log(&mut self, out: &mut Vec<Action>) {
        if self.are_writes_paused() {
            return;
        }

        let mut sealed = std::mem::take(&mut self.sealed_blocks);
        let mut io = Vec::new();

        // Someone always waits for the next byte to become durable, here or on the primary. If much
        // is queued after it, one sync covers many writes, and the next sync follows at once.
        self.log.set_awaited(self.log.durable().saturating_add(1));
        self.log.poll(self.now, &mut sealed, &mut io);
        sealed.clear();
        self.sealed_blocks = sealed;
        out.extend(io.into_iter().map(|(op, io)| Action::Io(op, io)));
    }

    /// Advances what writers and readers wait for besides the commit LSN.
    fn poll_progress(&mut self, out: &mut Vec<Action>) {
        // An epoch that is ending (S9) or does not serve yet confirms no reads.
        let is_serving = self.serving_epoch().is_some();
        let durable = self.log.durable();
        let own = Levels { local: durable, received: durable, applied: self.apply_queue.applied() };
        let mut output = self.output(out);

        let Phase::Primary(primary) = &mut self.phase else {
            return;
        };
        let Some(config) = &self.config else {
            return;
        };

        primary.levels.poll(config, &mut primary.peers, own, &mut output);
        if is_serving {
            primary.read_index.poll(config, self.rules, &mut primary.peers, &mut output);
        }
    }

    fn poll_close(&mut self, out: &mut Vec<Action>) {
        // Reads and the preparation of segments are not worth waiting for descriptors.
        let is_only_refused = self.retries.refusal().is_some() && !self.retries.awaits_disk();
        let is_idle = self.log.is_idle() && self.reads.is_empty();
        if !self.is_closing || !(is_idle || (is_only_refused && self.log.is_drained())) {
            return;
        }

        let is_fresh = self.control.durable.lsn == durable_lsn_to_record(&self.control, &self.log)
            && self.control.commit.lsn == self.commit
            && !self.control_writer.is_dirty();
        if !is_fresh {
            self.control_writer.persist();
            self.write_control(out);
        } else if self.control_writer.is_idle() {
            self.phase = Phase::Closed;
            out.push(Action::Closed);
        }
    }
}
