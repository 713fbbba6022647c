//! Migration of buckets between shards while the cluster serves reads and writes.
//!
//! The catalog's bucket map records what has to move, and how far each bucket is. Everything else
//! may be lost at any time. One request is in flight at a time. A failed request or a lost reply
//! ends the attempt. The next attempt continues from the map with a higher token, and shards ignore
//! late requests of earlier attempts.
//!
//! - Clients keep writing while rows are copied.
//! - At most `HANDOFF_BATCH` buckets have no owner at a time, from the recorded handoff until the
//!   target acquires them.
//! - A bucket changes its owner only after the source's log records its release and the target's
//!   log has all its rows.
//! - The source deletes its rows only after that, and once the cluster's archive, if it has one,
//!   can restore them on the target. Otherwise a target that falls silent would keep the source's
//!   later commits from being restored.
//!
//! This file decides the steps, and does no I/O. [`ownership_check`] precedes them.
//!
//! # Steps
//! While the map says *copying*:
//!
//! 1. The target receives the buckets and deletes leftover rows.
//! 2. The source tracks changes. All rows are copied, then the changed ones.
//! 3. The handoff is recorded.
//!
//! While it says *handoff*:
//!
//! 4. The source releases the buckets in its log.
//! 5. The remaining changes are copied. If they are unknown, all rows are copied again into the
//!    emptied target.
//! 6. The new owner is recorded.
//!
//! While it says *moved*:
//!
//! 7. The target acquires the buckets in its log.
//! 8. Once the whole group has moved, the source deletes its rows.
//! 9. The end is recorded.
//!
//! Until step 6 the source has every row and the target has taken no write, so the moves can be
//! cancelled.
//!
//! If the target loses its log after step 6, the source may have the last copy of the rows. So an
//! attempt that begins at step 7 asks the target first, and *refills* the buckets that it has lost.
//! The target may have taken writes since, so only the keys that it lacks are copied.

mod archived;
mod handler;
mod mover;
mod ownership_check;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::PartitionMapError;
use outrigger_net::CodecError;
use outrigger_wal::{Micros, ShardId};
use serde::{Deserialize, Serialize};

use self::ownership_check::{OwnershipCheck, Rechecks};
use crate::buckets::{Bucket, BucketMove, Buckets, BucketsError, MapVersion, MoveState, MoveStep};
use crate::encoding::{PROTOCOL, bounded_list, bucket_list, truncated};
use crate::store::{MoveToken, Ownership, OwnershipChange};

pub use archived::{is_client_write, reconcile};
pub(crate) use handler::handle;
pub(crate) use mover::Mover;

/// Maximum number of buckets in one handoff.
const HANDOFF_BATCH: usize = 8;
/// Maximum number of buckets that one pass over the source's rows copies.
const COPY_GROUP: usize = 128;
/// A handoff starts when at most this many changed rows remain.
const HANDOFF_THRESHOLD: u32 = 64;
/// A handoff starts after this many rounds of changes in any case.
const MAX_CATCH_UP_ROUNDS: u32 = 50;
/// Pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Interval for checking whether a target, or the archive, is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The map version under which a target releases buckets while they are refilled. A normal move
/// never releases under the first map, so a later attempt can recognize an unfinished refill.
const REFILL_VERSION: u64 = MapVersion::FIRST.0;

/// Changed rows; `None` means that the row was deleted.
pub(crate) type Changes = Vec<(Bytes, Option<Bytes>)>;

/// Request to the acting primary of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum MigrationRequest {
    /// Record a change of bucket ownership in the shard's log.
    SetOwnership {
        #[serde(deserialize_with = "bounded_list")]
        buckets: Vec<Bucket>,
        change: OwnershipChange,
    },
    /// Delete some rows of buckets that the shard does not own.
    DeleteRows {
        #[serde(deserialize_with = "bounded_list")]
        buckets: Vec<Bucket>,
        /// Token of this attempt.
        token: MoveToken,
        /// First key of the range.
        from: Bytes,
    },
    /// Start tracking changed rows.
    TrackChanges {
        #[serde(deserialize_with = "bounded_list")]
        buckets: Vec<Bucket>,
        /// Token of this attempt.
        token: MoveToken,
    },
    /// Read some rows, in key order.
    ReadRows {
        #[serde(deserialize_with = "bounded_list")]
        buckets: Vec<Bucket>,
        /// First key of the range.
        from: Bytes,
    },
    /// Return some of the rows that changed, with their current values.
    ReadChanges {
        /// Token of this attempt.
        token: MoveToken,
    },
    /// Write rows of buckets that the shard does not own yet.
    WriteRows {
        /// Token of this attempt.
        token: MoveToken,
        #[serde(deserialize_with = "bounded_list")]
        rows: Changes,
    },
    /// Return what the shard's log says about the ownership of buckets.
    ReadOwnership,
    /// Record that the log has agreed with the map since this epoch began, so that writes may go on.
    Confirm { recheck_epoch: u64 },
}

impl MigrationRequest {
    pub(crate) fn encode(&self) -> Bytes {
        PROTOCOL.encode(self)
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, CodecError> {
        PROTOCOL.decode(body)
    }
}

/// Reply to a [`MigrationRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum MigrationReply {
    /// The request is committed and applied.
    Done,
    /// Some rows were deleted.
    Deleted {
        /// Key at which to continue; `None` when all are deleted.
        next: Option<Bytes>,
    },
    /// Some rows.
    Rows {
        #[serde(deserialize_with = "bounded_list")]
        rows: Vec<(Bytes, Bytes)>,
        /// Key at which to continue; `None` after the last row.
        next: Option<Bytes>,
    },
    /// Some of the changed rows.
    Changes {
        #[serde(deserialize_with = "bounded_list")]
        rows: Changes,
        /// Number of changed rows that remain.
        left: u32,
    },
    /// The request failed, or no reply arrived.
    Failed {
        #[serde(serialize_with = "truncated")]
        text: String,
    },
    /// The buckets that the shard's log says something about.
    Ownership {
        #[serde(deserialize_with = "bucket_list")]
        buckets: Vec<(Bucket, Ownership)>,
    },
}

impl MigrationReply {
    pub(crate) fn encode(&self) -> Bytes {
        PROTOCOL.encode(self)
    }

    pub(crate) fn decode(body: &[u8]) -> Result<Self, CodecError> {
        PROTOCOL.decode(body)
    }
}

/// Next action of a [`BucketMigration`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MigrationAction {
    /// Send a request to a shard's acting primary, and pass its reply to
    /// [`BucketMigration::on_reply`].
    Send(ShardId, MigrationRequest),
    /// Record a step in the catalog, and pass the outcome to [`BucketMigration::on_recorded`].
    Record(MoveStep, Vec<BucketMove>),
}

/// Why a new bucket map is not known to be in the catalog.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordError {
    #[error(transparent)]
    InvalidMap(#[from] BucketsError),
    #[error(transparent)]
    Catalog(#[from] PartitionMapError),
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    Receive,
    ClearTarget(Bytes),
    Track,
    ReadRows(Bytes),
    CatchUp,
    BeginHandoff,
    ReleaseSource,
    DrainChanges,
    ReadAllRows(Bytes),
    FinishHandoff,
    InspectTarget,
    BeginRefill,
    ReadRefill(Bytes),
    /// Drops those `rows` of the source whose keys the target has.
    FilterRefill {
        rows: BTreeMap<Bytes, Bytes>,
        target_start: Bytes,
        source_next: Option<Bytes>,
    },
    AcquireTarget,
    RenewSourceToken,
    DeleteFromSource(Bytes),
    End,
}

/// A group of buckets on the way from one shard to another.
#[derive(Clone, Debug)]
struct BucketGroup {
    from: ShardId,
    to: ShardId,
    /// Token of the copy.
    token: MoveToken,
    /// Token of the deletion at the source.
    delete_token: MoveToken,
    /// Buckets that are copied, and later deleted, together.
    group: Vec<Bucket>,
    /// Buckets of the group that still have to be handed off.
    remaining: Vec<Bucket>,
    /// Buckets of the current handoff or refill.
    batch: Vec<Bucket>,
    /// An earlier attempt released the buckets, so the changes since then are unknown and all rows
    /// are copied.
    source_released: bool,
    stage: Stage,
    /// Rows that have to be written to the target first.
    pending_rows: Changes,
    /// Whether to fetch changes before the next page of rows.
    drain_changes: bool,
    rounds: u32,
}

/// Moves buckets between shards; see the [module documentation](self).
#[derive(Clone, Debug)]
pub(crate) struct BucketMigration {
    epoch: u64,
    number: u64,
    max_rate_bytes: u64,
    /// The newest map that the archive can restore.
    archived_version: MapVersion,
    task: Option<BucketGroup>,
    /// A group that has moved, and waits for the archive. The ownership check goes on meanwhile.
    unarchived: Option<BucketGroup>,
    check: OwnershipCheck,
    /// Whether the last attempt was a failed step of the ownership check. If so, a move runs next.
    has_check_failed: bool,
    is_cancelled: bool,
    rechecks: Rechecks,
    in_flight: bool,
    not_before: Micros,
    now: Micros,
    last_error: Option<String>,
}

impl BucketMigration {
    /// Creates the migration of a coordinator epoch. `epoch` must differ from every earlier one.
    /// `max_rate_bytes` limits copying, in bytes per second; 0 means unlimited.
    pub(crate) fn new(epoch: u64, max_rate_bytes: u64) -> Self {
        Self {
            epoch,
            number: 0,
            max_rate_bytes,
            archived_version: MapVersion(u64::MAX),
            task: None,
            unarchived: None,
            check: OwnershipCheck::default(),
            has_check_failed: false,
            is_cancelled: false,
            rechecks: Rechecks::default(),
            in_flight: false,
            not_before: Micros(0),
            now: Micros(0),
            last_error: None,
        }
    }

    /// Ends the attempt after a new loss, because writes wait for the check. No action may be in
    /// flight.
    fn set_rechecks(&mut self, rechecks: Rechecks) {
        if rechecks.epochs != self.rechecks.epochs {
            self.interrupt();
        }
        self.rechecks = rechecks;
    }

    /// Returns the next action for this map, unless one is in flight. `ready` tells whether all
    /// replicas of a shard are in sync, so that it may receive rows. `epoch_of` returns the number
    /// of a shard's epoch.
    pub(crate) fn next_action(
        &mut self,
        now: Micros,
        map: &Buckets,
        ready: impl Fn(ShardId) -> bool,
        epoch_of: impl Fn(ShardId) -> u64,
    ) -> Option<MigrationAction> {
        self.now = self.now.max(now);
        if self.is_cancelled && self.task.is_some() && !self.in_flight {
            self.interrupt();
        }
        if self.in_flight || self.now < self.not_before {
            return None;
        }

        if self.is_cancelled && map.moves().next().is_some() {
            self.check = OwnershipCheck::default();
            self.in_flight = true;

            let moves = map.moves().map(|(moving, _)| moving).collect();
            return Some(MigrationAction::Record(MoveStep::Cancel, moves));
        }

        if std::mem::take(&mut self.has_check_failed) {
            // A copy may take hours, and writes to an unconfirmed shard must not wait that long.
            let may_copy = self.check.unconfirmed(&self.rechecks).next().is_none();
            self.task = self.next_group(map, |shard| may_copy && ready(shard));
        }

        if self.task.is_none() {
            if let Some(action) = self.check.next_action(map, &self.rechecks, epoch_of) {
                self.in_flight = true;
                return Some(action);
            }

            self.task = self.unarchived.take().or_else(|| self.next_group(map, ready));
            if self.task.is_none() && map.moves().next().is_some() {
                self.last_error = Some("the target contents are not in sync yet".to_owned());
                self.not_before = self.now.plus(READY_POLL_INTERVAL);
            }
        }

        let is_unarchived = |task: &mut BucketGroup| {
            task.stage == Stage::RenewSourceToken && task.since(map) > self.archived_version
        };
        if let Some(task) = self.task.take_if(is_unarchived) {
            self.unarchived = Some(task);
            self.last_error = Some("the archive does not have the moved rows yet".to_owned());
            self.not_before = self.now.plus(READY_POLL_INTERVAL);
        }

        let action = self.current_action(map);
        self.in_flight = action.is_some();
        action
    }

    /// Returns when [`BucketMigration::next_action`] has to be called again without an event.
    pub(crate) fn deadline(&self) -> Option<Micros> {
        let is_pausing = !self.in_flight && self.not_before > self.now;
        if is_pausing { Some(self.not_before) } else { None }
    }

    /// Returns why the last attempt ended; `None` if one has succeeded since.
    pub(crate) fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    fn next_token(&mut self) -> MoveToken {
        self.number = self.number.saturating_add(1);
        MoveToken { epoch: self.epoch, number: self.number }
    }

    /// Chooses the next group of buckets from the map alone.
    fn next_group(
        &mut self,
        map: &Buckets,
        ready: impl Fn(ShardId) -> bool,
    ) -> Option<BucketGroup> {
        // Buckets without an owner come first, then those that their targets have not acquired.
        for (state, max_buckets) in [
            (MoveState::Handoff, HANDOFF_BATCH),
            (MoveState::Moved, COPY_GROUP),
            (MoveState::Copying, COPY_GROUP),
        ] {
            let moves =
                || map.moves().filter(|(_, current)| *current == state).map(|(moving, _)| moving);
            let first = moves().find(|moving| state != MoveState::Copying || ready(moving.to));
            let Some(BucketMove { from, to, .. }) = first else { continue };

            let same_route = moves().filter(|moving| moving.from == from && moving.to == to);
            let buckets: Vec<_> =
                same_route.map(|moving| moving.bucket).take(max_buckets).collect();
            let copying = state == MoveState::Copying;
            return Some(BucketGroup {
                from,
                to,
                token: self.next_token(),
                delete_token: MoveToken::default(),
                batch: if copying { Vec::new() } else { buckets.clone() },
                remaining: if copying { buckets.clone() } else { Vec::new() },
                group: buckets,
                source_released: state == MoveState::Handoff,
                stage: if state == MoveState::Moved {
                    Stage::InspectTarget
                } else {
                    Stage::Receive
                },
                pending_rows: Vec::new(),
                drain_changes: false,
                rounds: 0,
            });
        }

        None
    }

    fn current_action(&mut self, map: &Buckets) -> Option<MigrationAction> {
        let delete_token = self.next_token();
        let task = self.task.as_mut()?;
        let BucketGroup { from, to, token, .. } = *task;
        if !task.pending_rows.is_empty() {
            return Some(MigrationAction::Send(
                to,
                MigrationRequest::WriteRows { token, rows: task.pending_rows.clone() },
            ));
        }

        let batch = || task.batch.clone();
        let set_ownership =
            |change| MigrationRequest::SetOwnership { buckets: task.batch.clone(), change };

        // ORDER: use the newest version of the map. It overrides everything that an older map told
        // the shard.
        let map_version = map.version().0;
        Some(match &task.stage {
            Stage::Receive => {
                let buckets = task.group.clone();
                MigrationAction::Send(
                    to,
                    MigrationRequest::SetOwnership {
                        buckets,
                        change: OwnershipChange::Receive { token },
                    },
                )
            }
            Stage::ClearTarget(start) => {
                let buckets = task.group.clone();
                let from = start.clone();
                MigrationAction::Send(to, MigrationRequest::DeleteRows { buckets, token, from })
            }
            Stage::Track => MigrationAction::Send(
                from,
                MigrationRequest::TrackChanges { buckets: task.group.clone(), token },
            ),
            Stage::ReadRows(_) if task.drain_changes => {
                MigrationAction::Send(from, MigrationRequest::ReadChanges { token })
            }
            Stage::ReadRows(start) => {
                let buckets = task.group.clone();
                let start = start.clone();
                MigrationAction::Send(from, MigrationRequest::ReadRows { buckets, from: start })
            }
            Stage::CatchUp | Stage::DrainChanges => {
                MigrationAction::Send(from, MigrationRequest::ReadChanges { token })
            }
            Stage::BeginHandoff => MigrationAction::Record(MoveStep::BeginHandoff, task.moves()),
            Stage::ReleaseSource => MigrationAction::Send(
                from,
                set_ownership(OwnershipChange::Release { map_version, token }),
            ),
            Stage::ReadAllRows(start) | Stage::ReadRefill(start) => MigrationAction::Send(
                from,
                MigrationRequest::ReadRows { buckets: batch(), from: start.clone() },
            ),
            Stage::FinishHandoff => MigrationAction::Record(MoveStep::FinishHandoff, task.moves()),
            Stage::InspectTarget => MigrationAction::Send(to, MigrationRequest::ReadOwnership),
            Stage::BeginRefill => MigrationAction::Send(
                to,
                set_ownership(OwnershipChange::Release { map_version: REFILL_VERSION, token }),
            ),
            Stage::FilterRefill { target_start, .. } => MigrationAction::Send(
                to,
                MigrationRequest::ReadRows { buckets: batch(), from: target_start.clone() },
            ),
            Stage::AcquireTarget => MigrationAction::Send(
                to,
                set_ownership(OwnershipChange::Acquire { map_version: task.since(map).0 }),
            ),
            Stage::RenewSourceToken => {
                // Only this attempt may delete, because late requests from other attempts carry
                // different tokens.
                task.delete_token = delete_token;
                let change = OwnershipChange::Release {
                    map_version: task.since(map).0,
                    token: delete_token,
                };
                MigrationAction::Send(
                    from,
                    MigrationRequest::SetOwnership { buckets: task.batch.clone(), change },
                )
            }
            Stage::DeleteFromSource(start) => {
                let token = task.delete_token;
                let start = start.clone();
                MigrationAction::Send(
                    from,
                    MigrationRequest::DeleteRows { buckets: batch(), token, from: start },
                )
            }
            Stage::End => MigrationAction::Record(MoveStep::End, task.moves()),
        })
    }

    /// Handles the reply to the last request, or its loss.
    pub(crate) fn on_reply(&mut self, now: Micros, reply: MigrationReply) {
        self.now = self.now.max(now);
        self.in_flight = false;
        match reply {
            MigrationReply::Failed { text } => return self.fail(text),
            MigrationReply::Ownership { buckets } if self.task.is_none() => {
                return self.check.answered(buckets);
            }
            MigrationReply::Done if self.task.is_none() => return self.check.done(),
            _ => {}
        }
        let Some(task) = &mut self.task else { return };

        let written_bytes = rows_bytes(&task.pending_rows);
        match task.advance(reply) {
            Ok(()) => self.last_error = None,
            Err(text) => return self.fail(text.to_owned()),
        }

        if written_bytes > 0 && self.max_rate_bytes > 0 && self.may_throttle() {
            let micros = written_bytes.saturating_mul(1_000_000) / self.max_rate_bytes;
            self.not_before = self.now.plus(Duration::from_micros(micros));
        }
    }

    /// Buckets without an owner must not wait for the rate limit.
    fn may_throttle(&self) -> bool {
        self.task
            .as_ref()
            .is_some_and(|task| matches!(task.stage, Stage::ReadRows(_) | Stage::CatchUp))
    }

    /// Handles the outcome of the last recorded step.
    pub(crate) fn on_recorded(&mut self, now: Micros, outcome: Result<(), RecordError>) {
        self.now = self.now.max(now);
        self.in_flight = false;
        if let Err(error) = outcome {
            return self.fail(error.to_string());
        }
        let Some(task) = &mut self.task else { return };

        task.stage = match task.stage {
            Stage::BeginHandoff => Stage::ReleaseSource,
            Stage::FinishHandoff => Stage::AcquireTarget,
            _ => {
                self.task = None;
                return;
            }
        };
    }

    /// Ends the attempt and the pause for its rate limit, because rows must not move at the moment.
    pub(crate) fn interrupt(&mut self) {
        self.task = None;
        self.unarchived = None;
        self.in_flight = false;
        self.not_before = self.now;
    }

    fn fail(&mut self, text: String) {
        self.has_check_failed = self.task.take().is_none();
        self.unarchived = None;
        self.last_error = Some(text);
        self.not_before = self.now.plus(RETRY_PAUSE);
    }
}

impl BucketGroup {
    fn moves(&self) -> Vec<BucketMove> {
        let from = self.from;
        let to = self.to;
        self.batch.iter().map(|bucket| BucketMove { bucket: *bucket, from, to }).collect()
    }

    /// Returns the version since which the target owns the batch; all its buckets were recorded
    /// together.
    fn since(&self, map: &Buckets) -> MapVersion {
        let versions = self.batch.iter().map(|bucket| map.assignment(*bucket).since);
        versions.max().unwrap_or_default()
    }

    /// Narrows the batch to the buckets that the target has lost, according to its `log`.
    fn plan_refill(&mut self, log: &[(Bucket, Ownership)]) -> Stage {
        let intact = log.iter().filter(|(_, ownership)| !needs_refill(Some(*ownership)));
        let intact: BTreeSet<_> = intact.map(|(bucket, _)| bucket).collect();
        self.batch.retain(|bucket| !intact.contains(bucket));
        if self.batch.is_empty() { self.end_refill() } else { Stage::BeginRefill }
    }

    fn end_refill(&mut self) -> Stage {
        self.batch.clone_from(&self.group);
        Stage::AcquireTarget
    }

    fn advance(&mut self, reply: MigrationReply) -> Result<(), &'static str> {
        const UNEXPECTED_REPLY: &str = "a content sent an unexpected reply";

        if !self.pending_rows.is_empty() {
            self.pending_rows.clear();
            return if reply == MigrationReply::Done { Ok(()) } else { Err(UNEXPECTED_REPLY) };
        }

        let stage = std::mem::replace(&mut self.stage, Stage::Receive);
        self.stage = match (stage, reply) {
            (Stage::Receive, MigrationReply::Done) => Stage::ClearTarget(Bytes::new()),
            (Stage::ClearTarget(_), MigrationReply::Deleted { next: Some(next) }) => {
                Stage::ClearTarget(next)
            }
            (Stage::ClearTarget(_), MigrationReply::Deleted { next: None })
                if self.source_released =>
            {
                Stage::ReleaseSource
            }
            (Stage::ClearTarget(_), MigrationReply::Deleted { next: None }) => Stage::Track,
            (Stage::Track, MigrationReply::Done) => Stage::ReadRows(Bytes::new()),
            (Stage::ReadRows(start), MigrationReply::Changes { rows, left }) => {
                self.pending_rows = rows;
                self.drain_changes = left > HANDOFF_THRESHOLD;
                Stage::ReadRows(start)
            }
            (Stage::ReadRows(_), MigrationReply::Rows { rows, next }) => {
                self.pending_rows = as_changes(rows);
                self.drain_changes = true;
                next.map_or(Stage::CatchUp, Stage::ReadRows)
            }
            (Stage::CatchUp, MigrationReply::Changes { rows, left }) => {
                self.rounds = self.rounds.saturating_add(1);
                let changed_rows = u64::from(left).saturating_add(rows.len() as u64);
                let has_caught_up = changed_rows <= u64::from(HANDOFF_THRESHOLD);
                self.pending_rows = rows;

                if has_caught_up || self.rounds >= MAX_CATCH_UP_ROUNDS {
                    let batch_len = HANDOFF_BATCH.min(self.remaining.len());
                    self.batch = self.remaining.drain(..batch_len).collect();
                    Stage::BeginHandoff
                } else {
                    Stage::CatchUp
                }
            }
            (Stage::ReleaseSource, MigrationReply::Done) if self.source_released => {
                Stage::ReadAllRows(Bytes::new())
            }
            (Stage::ReleaseSource, MigrationReply::Done) => Stage::DrainChanges,
            (Stage::DrainChanges, MigrationReply::Changes { rows, left }) => {
                self.pending_rows = rows;
                if left > 0 { Stage::DrainChanges } else { Stage::FinishHandoff }
            }
            (Stage::ReadAllRows(_), MigrationReply::Rows { rows, next }) => {
                self.pending_rows = as_changes(rows);
                next.map_or(Stage::FinishHandoff, Stage::ReadAllRows)
            }
            (Stage::InspectTarget, MigrationReply::Ownership { buckets }) => {
                self.plan_refill(&buckets)
            }
            (Stage::BeginRefill, MigrationReply::Done) => Stage::ReadRefill(Bytes::new()),
            (Stage::ReadRefill(target_start), MigrationReply::Rows { rows, next }) => {
                let rows = rows.into_iter().collect();
                Stage::FilterRefill { rows, target_start, source_next: next }
            }
            (
                Stage::FilterRefill { mut rows, source_next, .. },
                MigrationReply::Rows { rows: present, next },
            ) => {
                for (key, _) in &present {
                    rows.remove(key);
                }

                if let Some(target_start) = next.filter(|key| Some(key) <= rows.keys().next_back())
                {
                    Stage::FilterRefill { rows, target_start, source_next }
                } else {
                    self.pending_rows = as_changes(rows);
                    source_next.map_or_else(|| self.end_refill(), Stage::ReadRefill)
                }
            }
            (Stage::AcquireTarget, MigrationReply::Done) if self.remaining.is_empty() => {
                self.batch.clone_from(&self.group);
                Stage::RenewSourceToken
            }
            (Stage::AcquireTarget, MigrationReply::Done) => {
                self.rounds = 0;
                Stage::CatchUp
            }
            (Stage::RenewSourceToken, MigrationReply::Done) => {
                Stage::DeleteFromSource(Bytes::new())
            }
            (Stage::DeleteFromSource(_), MigrationReply::Deleted { next: Some(next) }) => {
                Stage::DeleteFromSource(next)
            }
            (Stage::DeleteFromSource(_), MigrationReply::Deleted { next: None }) => Stage::End,
            _ => return Err(UNEXPECTED_REPLY),
        };
        Ok(())
    }
}

/// Returns whether a target has lost a moved bucket's rows, given the ownership that its log
/// records.
const fn needs_refill(ownership: Option<Ownership>) -> bool {
    matches!(ownership, None | Some(Ownership::NotOwned { map_version: REFILL_VERSION, .. }))
}

fn as_changes(rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> Changes {
    rows.into_iter().map(|(key, value)| (key, Some(value))).collect()
}

fn rows_bytes(rows: &Changes) -> u64 {
    let bytes = |(key, value): &(Bytes, Option<Bytes>)| {
        key.len().saturating_add(value.as_ref().map_or(0, Bytes::len)) as u64
    };
    rows.iter().map(bytes).fold(0, u64::saturating_add)
}
