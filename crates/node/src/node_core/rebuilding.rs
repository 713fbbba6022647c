//! The rebuild of a replica: the node closes it, and fetches the state of a primary.
//!
//! This is the remedy for a replica that needs log which has been recycled, for a missing or
//! corrupt snapshot, for a corrupt log, and for a state that differs from the majority's. During a
//! rebuild the node votes and forwards writes, but neither answers reads nor becomes primary. Its
//! files stay as they are until a primary has supplied the replacement, and its vote is never
//! touched.
//!
//! A closed replica cannot answer in an election, and the next primary may need that answer. So a
//! fetch lasts only as long as the epoch of its source. When the node's voter accepts a later
//! epoch, the fetch is cancelled, the old replica opens if it can, and the next fetch resumes
//! without a pause.
//!
//! A replica with commits that the primary lacks is not rebuilt, because it may be their last copy.
//! For the same reason, a primary whose store is corrupt refuses all but empty replicas (S13).

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use outrigger_net::{RebuildRisk, ShardConfig};
use outrigger_replica::FailureCause;
use outrigger_wal::Lsn;

use super::conditions::{StateMismatch, Waiting, WaitingFor};
use super::description::Survey;
use super::event::{Action, FileJob, RebuildNeed};
use super::failure::Failure;
use super::status::NodeRole;
use super::tasks::{Answers, Task};
use super::{Attempt, NodeCore, Phase};
use crate::error::{Error, ErrorKind};

/// Pause after the replica could not be opened, or the operating system has refused a fetch.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed fetch, before the next one in the same epoch.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Rebuild {
    cause: Cause,
    /// The primary, once one is found.
    source: Option<Source>,
    /// Whether a [`FileJob::FetchState`] is under way, and has not been cancelled.
    is_fetching: bool,
}

#[derive(Debug)]
pub(super) struct Source {
    addresses: Vec<String>,
    epoch: u64,
}

#[derive(Debug)]
pub(super) struct FailedFetch {
    source: Source,
    error: Error,
}

#[derive(Debug)]
pub(super) enum Cause {
    /// The replica works, but cannot follow its primary. It opens again if the fetch fails.
    Behind(RebuildNeed),
    /// The files cannot be used.
    Damaged(Error),
    /// The state differs from a majority's at this LSN.
    Outvoted(Lsn),
    /// The replica works, but its database was converted at another LSN than the primary's. It opens
    /// again if the fetch fails.
    Converted,
    /// The files are of another generation, and may need no more than a truncation.
    OtherGeneration,
}

impl Rebuild {
    /// Returns whether the old files must not be chosen in a forced recovery.
    pub(super) const fn is_unusable(&self) -> bool {
        matches!(self.cause, Cause::Damaged(_) | Cause::Outvoted(_))
    }

    fn has_corrupt_log(&self) -> bool {
        matches!(&self.cause, Cause::Damaged(error) if error.kind() == ErrorKind::CorruptLog)
    }

    pub(super) const fn state_mismatch(&self) -> Option<StateMismatch> {
        match self.cause {
            Cause::Outvoted(at) => Some(StateMismatch::FromMajority { at }),
            _ => None,
        }
    }
}

impl Source {
    pub(super) fn primary_of(config: &ShardConfig) -> Option<Self> {
        let addresses = config.replica(config.primary)?.addresses.clone();
        Some(Self { addresses, epoch: config.epoch.number })
    }
}

impl Display for Source {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.addresses.join(", "))
    }
}

impl NodeCore {
    pub(super) fn on_opened(&mut self, attempt: Attempt, result: Result<(), Error>) {
        let Err(error) = result else { return self.attach_replica() };

        if error.is_corruption() {
            self.heal(error);
        } else if error.kind() == ErrorKind::OtherGeneration {
            self.begin_rebuild(Cause::OtherGeneration, None);
        } else if error.is_of_value() || (attempt == Attempt::First && !error.is_refusal()) {
            self.fail(Failure::of_files(error));
        } else {
            let reason = format!("its replica cannot be opened: {error}");
            self.waiting = Some(Waiting { on: WaitingFor::Files, reason });
            self.sleep(Task::Phase, REOPEN_INTERVAL);
        }
    }

    pub(super) fn on_replica_failed(&mut self, cause: FailureCause, text: String) {
        if self.open_replica.is_none() {
            return;
        }

        match cause {
            // The log no longer reaches back to the state, as when the snapshot is missing.
            FailureCause::MissingLog | FailureCause::CorruptStore => {
                self.heal(Error::new(ErrorKind::CorruptState, text));
            }
            FailureCause::CorruptLog => self.heal(Error::new(ErrorKind::CorruptLog, text)),
            FailureCause::Command { lsn } => self.on_command_failed(lsn, text),
            _ => self.fail(Failure::System(Error::new(ErrorKind::System, text))),
        }
    }

    /// Begins a rebuild if the replica cannot follow the recorded primary.
    pub(super) fn watch_rebuild_need(&mut self) {
        let Some(replica) = self.replica() else { return };
        let Some(need) = &replica.rebuild_need else { return };

        // A replica learns no configuration until its node has joined, which waits for silent
        // peers. Commits may be waiting for this rebuild, so the vote suffices if nothing is at
        // risk.
        let config = match (&replica.config, self.newest_value()) {
            (Some(config), _) => config,
            (None, Some(value)) if need.risk == RebuildRisk::None => &value.config,
            (None, _) => return,
        };
        let Some(source) = Source::primary_of(config) else { return };

        // Only the newest primary may demand a rebuild, because an earlier one may lack commits.
        let is_due = need.epoch == config.epoch && config.may_rebuild(self.options.instance);
        if !is_due || need.epoch.number < self.newest_epoch() || self.now < self.next_rebuild {
            return;
        }

        if need.risk == RebuildRisk::LosesCommits {
            let reason = need.reason.clone();
            self.fail(Failure::HasOnlyCopy { primary: source.to_string(), reason });
        } else {
            self.begin_rebuild(Cause::Behind(need.clone()), Some(source));
        }
    }

    pub(super) fn begin_rebuild(&mut self, cause: Cause, source: Option<Source>) {
        let outvoted_at = match cause {
            Cause::Outvoted(at) => Some(at),
            _ => None,
        };

        self.detach_replica();
        self.enter(Phase::Rebuilding(Rebuild { cause, source, is_fetching: false }));
        self.show_rebuild();
        if let Some(waiting) = &mut self.waiting {
            waiting.reason.push_str("; it first closes its store, which waits for all readers");
        }
        self.actions.push(Action::Files(FileJob::CloseReplica { outvoted_at }));
    }

    /// Continues when the replica has closed: fetches the state, or first looks for a primary.
    pub(super) fn on_closed(&mut self) {
        let Phase::Rebuilding(rebuild) = &self.phase else { return };
        if rebuild.source.is_some() {
            self.fetch();
        } else {
            self.next_rebuild = self.now.plus(FAILURE_PAUSE);
            self.survey(Task::Phase);
            self.show_rebuild();
        }
    }

    /// Looks for a primary, and fetches its state.
    pub(super) fn continue_rebuild(&mut self, answers: Option<Answers>) {
        let Phase::Rebuilding(rebuild) = &self.phase else { return };
        let Some(answers) = answers else { return self.survey(Task::Phase) };

        let has_corrupt_log = rebuild.has_corrupt_log();
        match self.source_in(answers.into_survey()) {
            Some(source) => {
                self.set_source(Some(source));
                self.fetch();
            }
            // Only this node may be able to become the primary. Opening it then repairs its log
            // from the replicas that have started since the last attempt.
            None if has_corrupt_log && self.next_rebuild <= self.now => self.open(Attempt::Later),
            None => {
                let pause = self.pause.next();
                self.sleep(Task::Phase, pause);
            }
        }
    }

    pub(super) fn on_fetched(&mut self, result: Result<(), Error>) {
        let Phase::Rebuilding(rebuild) = &mut self.phase else { return };
        rebuild.is_fetching = false;
        self.fetch_progress = None;
        let Err(error) = result else {
            self.failed_fetch = None;
            self.next_rebuild = self.now;
            return self.open(Attempt::Later);
        };

        // The same primary would probably fail again at once, but its successor need not.
        match rebuild.source.take() {
            Some(source) if source.epoch >= self.newest_epoch() => {
                let pause = if error.is_refusal() { REOPEN_INTERVAL } else { FAILURE_PAUSE };
                self.failed_fetch = Some(FailedFetch { source, error });
                self.retry_rebuild(pause);
            }
            _ => self.retry_rebuild(Duration::ZERO),
        }
    }

    /// Ends the fetch from an earlier primary, or the pause after its failure.
    pub(super) fn on_new_epoch(&mut self) {
        self.next_rebuild = self.now;
        let Phase::Rebuilding(rebuild) = &self.phase else { return };
        match &rebuild.source {
            Some(source) if source.epoch < self.newest_epoch() => self.cancel_fetch(),
            Some(_) => {}
            None => self.tasks.wake(Task::Phase),
        }
    }

    pub(super) fn cancel_fetch(&mut self) {
        if let Phase::Rebuilding(rebuild) = &mut self.phase
            && std::mem::take(&mut rebuild.is_fetching)
        {
            self.actions.push(Action::CancelFetch);
        }
    }

    /// Forgets a failed fetch if no other will follow, as when the next primary has retained the
    /// log that this replica lacks.
    pub(super) fn forget_needless_fetch(&mut self) {
        let has_state =
            self.replica().is_some_and(|replica| replica.has_caught_up || replica.is_serving);
        if has_state || self.status.role == NodeRole::Witness {
            self.failed_fetch = None;
        }
    }

    /// Adds the error of the last fetch to what the node waits for.
    pub(super) fn with_failed_fetch(&self, waiting: Option<Waiting>) -> Option<Waiting> {
        let Some(FailedFetch { source, error }) = &self.failed_fetch else { return waiting };
        if !matches!(
            self.phase,
            Phase::Rebuilding(_) | Phase::Opening(_) | Phase::Joining | Phase::Member
        ) {
            return waiting;
        }

        let Waiting { on, reason } = waiting.unwrap_or_else(|| Waiting {
            on: WaitingFor::State,
            reason: "this node needs the state of a primary".to_owned(),
        });
        let reason =
            format!("{reason}; the last fetch from {source} has failed: {}", error.cause());
        Some(Waiting { on, reason })
    }

    pub(super) fn newest_epoch(&self) -> u64 {
        self.newest_value().map_or(0, |value| value.config.epoch.number)
    }

    /// Continues after the attempt to bring the replica into the vote's generation.
    pub(super) fn on_admitted(&mut self, result: Result<(), Error>) {
        let Phase::Rebuilding(rebuild) = &mut self.phase else { return };
        match result {
            Err(error) if error.kind() == ErrorKind::HasOtherCommits => {
                let primary = rebuild.source.as_ref().map(Source::to_string).unwrap_or_default();
                self.fail(Failure::HasOnlyCopy { primary, reason: error.cause().to_owned() });
            }
            // Another attempt would fail in the same way, so the files are replaced instead.
            Err(error) if !matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::System) => {
                rebuild.cause = Cause::Damaged(error);
                self.fetch();
            }
            result => self.on_fetched(result),
        }
    }

    /// Replaces files that cannot be used, if another replica exists.
    fn heal(&mut self, damage: Error) {
        let me = self.options.instance;
        let replicas = self.newest_value().map_or(&[][..], |value| &value.config.replicas);
        if replicas.iter().any(|replica| replica.instance != me) {
            self.begin_rebuild(Cause::Damaged(damage), None);
        } else {
            self.fail(Failure::Unusable(damage));
        }
    }

    fn retry_rebuild(&mut self, pause: Duration) {
        self.next_rebuild = self.now.plus(pause);
        self.set_source(None);
        self.show_rebuild();

        // A replica that is only behind opens again meanwhile, so that it can answer in elections.
        if matches!(
            self.phase,
            Phase::Rebuilding(Rebuild { cause: Cause::Behind(_) | Cause::Converted, .. })
        ) {
            self.open(Attempt::Later);
        } else {
            self.sleep(Task::Phase, pause);
        }
    }

    /// Returns the primary among these nodes, unless it is known to be deposed.
    fn source_in(&self, others: Survey) -> Option<Source> {
        let primaries =
            others.into_iter().filter(|(_, node)| node.is_primary && node.group() == self.group());
        let sources = primaries.filter_map(|(address, node)| {
            Some(Source { addresses: vec![address], epoch: node.accepted()?.config.epoch.number })
        });
        sources
            .max_by_key(|source| source.epoch)
            .filter(|source| source.epoch >= self.newest_epoch())
    }

    fn fetch(&mut self) {
        let newest_epoch = self.newest_epoch();
        let Phase::Rebuilding(Rebuild { cause, source: Some(source), is_fetching }) =
            &mut self.phase
        else {
            return;
        };

        // The source may have been deposed while the replica was closing.
        if source.epoch < newest_epoch {
            return self.retry_rebuild(Duration::ZERO);
        }

        let from = source.addresses.clone();
        let (is_log_intact, is_store_sound) = match cause {
            Cause::OtherGeneration => {
                self.actions.push(Action::Files(FileJob::Admit { from }));
                return self.show_rebuild();
            }
            Cause::Behind(need) => (need.risk == RebuildRisk::None, !need.is_store_corrupt),
            Cause::Converted => (true, true),
            Cause::Damaged(_) | Cause::Outvoted(_) => (false, false),
        };

        // Any other old files may hold commits or rows that the primary lacks.
        let keep_old = !(is_log_intact && is_store_sound);

        *is_fetching = true;
        self.actions.push(Action::Files(FileJob::FetchState { from, is_log_intact, keep_old }));
        self.show_rebuild();
    }

    fn set_source(&mut self, source: Option<Source>) {
        if let Phase::Rebuilding(rebuild) = &mut self.phase {
            rebuild.source = source;
        }
    }

    /// Reports the cause and the source of the rebuild in the status.
    fn show_rebuild(&mut self) {
        let Phase::Rebuilding(Rebuild { cause, source, .. }) = &self.phase else { return };
        let activity = match source {
            Some(source) => format!("fetches the state from {source}"),
            None => "needs the state of a primary".to_owned(),
        };

        let reason = match cause {
            Cause::Behind(_) => format!("this node {activity}"),
            Cause::Converted => format!(
                "this node {activity}, because its own was converted to a new `STATE_VERSION` at \
                 another point of the log"
            ),
            Cause::OtherGeneration => {
                "this node compares its log of an earlier generation with a primary's".to_owned()
            }
            Cause::Damaged(error) if source.is_none() => format!(
                "this node {activity}, because its own is corrupt ({}); it keeps its files, and if \
                 no other node has a sound copy, restore a backup",
                error.cause()
            ),
            Cause::Damaged(error) => {
                format!("this node {activity}, because its own is corrupt ({})", error.cause())
            }
            Cause::Outvoted(at) => format!(
                "this node {activity}, because its own differs from that of a majority at LSN {at}"
            ),
        };
        self.waiting = Some(Waiting { on: WaitingFor::State, reason });
    }
}
