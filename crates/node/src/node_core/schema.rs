//! Decides when the schema of a state on disk changes. While any of the following is open, a node
//! asks the others for their descriptions about once a second.
//!
//! - **Logged migrations.** The primary logs those that every replica's program has. Writes wait
//!   from the moment at which a migration is due, so that its trial sees the data that it will meet.
//! - **Local migrations.** The nodes take turns, and the primary switches over before its own,
//!   unless no mirror has the same state.
//! - **Conversions.** A program that raises its `STATE_VERSION` may change the database in `open`,
//!   which happens at another LSN on each node. A mirror that was converted at another LSN than its
//!   primary may differ from it, so it takes its turn to be rebuilt.
//!
//! A node first *claims* the turn, and begins if the next survey shows no other claim. Two nodes that
//! reach each other therefore never begin together. Nothing but availability depends on that.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

use super::conditions::{PendingMigration, Waiting, WaitingFor};
use super::description::{Description, Survey, find_instance};
use super::event::{Action, FileJob};
use super::rebuilding::Source;
use super::state_mismatch::can_elect_without;
use super::switchover::Urgency;
use super::tasks::{Answers, RETRY_INTERVAL, Task};
use super::{NodeCore, Phase};
use crate::error::Error;
use crate::state_machine::SchemaView;

const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Where a node stands with work that keeps it from serving.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Turn {
    Wanted,
    /// It is about to begin, or has begun.
    Claimed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MigrationJob {
    Logged,
    Local,
}

/// The version of a database's files, and the LSN at which `open` has converted them to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Conversion {
    state_version: u32,
    /// `None` if they have had this version from the start.
    at: Option<Lsn>,
}

#[derive(Default, Debug)]
pub(super) struct SchemaWatch {
    /// The number of migrations that all replicas have; `None` until they were asked.
    agreed: Option<u32>,
    /// The replicas that lack a migration of this program, or do not answer.
    laggards: Vec<String>,
    /// A migration's failure that another node reports.
    foreign_failure: Option<String>,
    /// The latest epoch whose primary's conversion was compared with this node's.
    compared_epoch: Option<u64>,
    /// The later of the two LSNs, if they differ.
    pub(super) differs_at: Option<Lsn>,
    has_claimed: bool,
    pause: Duration,
}

impl NodeCore {
    fn schema(&self) -> Option<(SchemaView, &SchemaWatch)> {
        let schema = self.replica()?.schema.filter(|_| self.holds_data())?;
        Some((schema, &self.open_replica.as_ref()?.schema))
    }

    fn schema_watch(&mut self) -> Option<&mut SchemaWatch> {
        self.open_replica.as_mut().map(|open| &mut open.schema)
    }

    pub(super) fn schema_version(&self) -> Option<u32> {
        self.schema().map(|(schema, _)| schema.version)
    }

    pub(super) fn conversion(&self) -> Option<Conversion> {
        let state_version = self.options.program.state_version;
        let (schema, _) = self.schema().filter(|_| state_version > 0)?;
        Some(Conversion { state_version, at: schema.converted_at })
    }

    pub(super) fn turn(&self) -> Option<Turn> {
        if self.migration_job == Some(MigrationJob::Local) {
            return Some(Turn::Claimed);
        }

        let (schema, watch) = self.schema()?;
        let has_local_work = schema.has_local_work && self.migration_failure.is_none();
        if !has_local_work && watch.differs_at.is_none() {
            return None;
        }
        Some(if watch.has_claimed { Turn::Claimed } else { Turn::Wanted })
    }

    /// Returns why a migration has failed, on this node or another.
    pub(super) fn shown_migration_failure(&self) -> Option<String> {
        let (schema, watch) = self.schema()?;
        let is_behind = schema.version < self.options.program.migrations;
        let own = self.migration_failure.clone().filter(|_| is_behind || schema.has_local_work);
        own.or_else(|| watch.foreign_failure.clone().filter(|_| is_behind))
    }

    /// Returns whether a migration may be about to be logged. Writes wait meanwhile, and so does the
    /// first read after a start.
    pub(super) fn awaits_migration(&self) -> bool {
        let listed = self.options.program.migrations;
        let Some((schema, watch)) = self.schema() else { return listed > 0 && !self.holds_data() };
        if schema.version >= listed || schema.has_local_work {
            return false;
        }

        // Without its first migration a database has no tables, and every command would fail.
        let goes_on = self.shown_migration_failure().is_some() && !schema.is_empty;
        watch.agreed.is_none_or(|agreed| agreed > schema.version) && !goes_on
    }

    /// Returns whether the schema needs nothing that the node has to find out before it is ready.
    pub(super) fn is_schema_known(&self) -> bool {
        let Some((_, watch)) = self.schema() else { return true };
        let is_compared = self.conversion().is_none() || watch.compared_epoch.is_some();
        is_compared && !self.awaits_migration()
    }

    pub(super) fn waiting_for_migration(&self) -> Option<Waiting> {
        let (schema, watch) = self.schema()?;
        let reason = match schema.running {
            Some(number) => format!("this node is running migration {number}"),
            None if watch.agreed.is_some() && self.awaits_migration() => {
                format!("this node waits for migration {}", schema.version + 1)
            }
            None => return None,
        };
        Some(Waiting { on: WaitingFor::Migration, reason })
    }

    pub(super) fn pending_migration(&self) -> Option<PendingMigration> {
        let (schema, watch) = self.schema()?;
        if schema.has_local_work && schema.running.is_none() {
            return Some(PendingMigration::Turn);
        }

        let is_behind = schema.version < self.options.program.migrations;
        let nodes = Some(&watch.laggards).filter(|nodes| is_behind && !nodes.is_empty())?;
        Some(PendingMigration::Upgrade { nodes: nodes.clone() })
    }

    fn has_schema_questions(&self) -> bool {
        let Some((schema, watch)) = self.schema() else { return false };
        let Some(replica) = self.replica() else { return false };

        // Nodes that start together are not all up before they have a primary.
        let has_primary = replica.is_serving || replica.primary_heard_ago.is_some();
        let must_compare =
            self.conversion().is_some() && watch.compared_epoch != Some(replica.epoch.number);
        let is_behind = schema.version < self.options.program.migrations;
        has_primary
            && self.migration_job.is_none()
            && (is_behind || must_compare || self.turn().is_some())
    }

    pub(super) fn watch_schema(&mut self) {
        // The work may vanish with the next migration. The others see no claim then, so it must not
        // count for later work.
        if self.turn().is_none() {
            self.set_claim(false);
        }

        if self.has_schema_questions() && !self.tasks.is_waiting(Task::Schema) {
            self.tasks.sleep_until(Task::Schema, self.now);
        }
    }

    pub(super) fn continue_schema(&mut self, answers: Option<Answers>) {
        let Some(config) = self.known_config().filter(|_| self.has_schema_questions()) else {
            // A claim that nobody follows up would keep the other nodes from their turns.
            if self.migration_job.is_none()
                && let Some(watch) = self.schema_watch()
            {
                watch.has_claimed = false;
                watch.pause = Duration::ZERO;
            }
            return self.pause_schema_if_open();
        };

        let Some(mut others) = answers.map(Answers::into_survey) else {
            let me = self.options.instance;
            let others = config.replicas.iter().filter(|it| !it.excluded && it.instance != me);
            let addresses = Vec::from_iter(others.filter_map(|it| it.addresses.first().cloned()));
            return self.describe_all(Task::Schema, addresses);
        };
        others.retain(|_, node| node.group() == self.group());

        self.pause_schema_if_open();
        self.compare_conversion(&config, &others);
        self.agree_on_migrations(&config, &others);
        self.take_turn(&config, &others);
    }

    fn pause_schema_if_open(&mut self) {
        if !self.has_schema_questions() {
            return;
        }

        let Some(watch) = self.schema_watch() else { return };
        watch.pause = (watch.pause * 3 / 2).clamp(RETRY_INTERVAL, LONGEST_PAUSE);
        let pause = watch.pause;
        self.sleep(Task::Schema, pause);
    }

    fn agree_on_migrations(&mut self, config: &ShardConfig, others: &Survey) {
        let Some((schema, _)) = self.schema() else { return };
        let listed = self.options.program.migrations;
        let mut agreed = listed;
        let mut laggards = Vec::new();

        for replica in &config.replicas {
            let known = match find_instance(others, replica.instance) {
                _ if replica.excluded || replica.instance == self.options.instance => continue,
                Some(node) => node.migrations,
                // A new group would otherwise never serve if a node died just after the bootstrap.
                None if schema.is_empty => continue,
                None => schema.version,
            };
            if known < listed {
                agreed = agreed.min(known);
                laggards.extend(replica.addresses.first().cloned());
            }
        }

        let foreign_failure = others.values().find_map(|node| {
            Some(format!("{} reports that {}", node.address, node.migration_failure.as_ref()?))
        });
        let may_log = foreign_failure.is_none()
            && self.migration_failure.is_none()
            && self.replica().is_some_and(|replica| replica.is_serving);

        // A primary logs nothing before its own local migration, so nothing is due on a mirror.
        if find_instance(others, config.primary).is_some_and(|primary| primary.turn.is_some()) {
            agreed = agreed.min(schema.version);
        }

        let Some(watch) = self.schema_watch() else { return };
        watch.agreed = Some(agreed);
        watch.laggards = laggards;
        watch.foreign_failure = foreign_failure;
        if may_log && agreed > schema.version && !schema.has_local_work {
            self.migration_job = Some(MigrationJob::Logged);
            self.actions.push(Action::Files(FileJob::LogMigration { limit: agreed }));
        }
    }

    fn compare_conversion(&mut self, config: &ShardConfig, others: &Survey) {
        let Some(own) = self.conversion() else { return };
        let Some(replica) = self.replica() else { return };
        let epoch = replica.epoch.number;

        let differs_at = if replica.is_serving {
            None
        } else {
            let primary = find_instance(others, config.primary).filter(|node| node.is_primary);
            let Some(primary) = primary.filter(|_| config.epoch.number == epoch) else { return };

            // A primary of another version is about to be converted itself.
            let its = primary.conversion.filter(|its| its.state_version == own.state_version);
            its.filter(|its| its.at != own.at).and_then(|its| its.at.max(own.at))
        };

        if let Some(watch) = self.schema_watch() {
            watch.compared_epoch = Some(epoch);
            watch.differs_at = differs_at;
        }
    }

    fn take_turn(&mut self, config: &ShardConfig, others: &Survey) {
        let Some(turn) = self.turn() else { return };
        let Some((_, watch)) = self.schema() else { return };
        let Some(replica) = self.replica() else { return };

        let me = self.options.instance;
        let must_rebuild = watch.differs_at.is_some();
        let can_be_missed = replica.has_caught_up && can_elect_without(config, me, others);
        let has_claimed = |node: &&Description| node.turn == Some(Turn::Claimed);
        let rival = others.values().filter(has_claimed).map(|node| &node.address).min();

        // A state mismatch can last, so the primary does not wait for such a mirror to take over.
        let may_take_over = |member| {
            member != me && !find_instance(others, member).is_some_and(|it| it.differs_from_primary)
        };
        if replica.is_serving && config.members().any(may_take_over) {
            // A mirror that still wants its turn counts as troubled, and is not chosen.
            if rival.is_none() {
                self.begin_outgoing_switchover(Urgency::MayStay);
            }
            return self.set_claim(false);
        }

        match (turn, rival) {
            _ if must_rebuild && !can_be_missed => self.set_claim(false),
            // Of two nodes that have claimed at once, the one with the higher address withdraws.
            (Turn::Claimed, Some(rival)) => self.set_claim(self.options.address < *rival),
            (Turn::Wanted, Some(_)) => {}
            (Turn::Wanted, None) => {
                self.set_claim(true);
                self.tasks.sleep_until(Task::Schema, self.now);
            }
            (Turn::Claimed, None) if must_rebuild => {
                if self.now >= self.next_rebuild
                    && let Some(source) = Source::primary_of(config)
                {
                    self.begin_rebuild(super::rebuilding::Cause::Converted, Some(source));
                }
            }
            (Turn::Claimed, None) => {
                self.migration_job = Some(MigrationJob::Local);
                self.actions.push(Action::Files(FileJob::MigrateLocally));
            }
        }
    }

    fn set_claim(&mut self, has_claimed: bool) {
        if let Some(watch) = self.schema_watch() {
            watch.has_claimed = has_claimed;
        }
    }

    pub(super) fn on_migration_job_done(&mut self, result: Result<(), Error>) {
        self.migration_job = None;
        if let Some(watch) = self.schema_watch() {
            watch.has_claimed = false;
            watch.pause = Duration::ZERO;
        }

        // Another attempt would hold up the writes again, so only a restart brings one.
        let pause = match result {
            Err(error) if error.shortage().is_none() => {
                self.migration_failure = Some(error.cause().to_owned());
                RETRY_INTERVAL
            }
            Err(_) => LONGEST_PAUSE,
            Ok(()) => RETRY_INTERVAL,
        };
        if matches!(self.phase, Phase::Joining | Phase::Member) {
            self.sleep(Task::Schema, pause);
        }
        self.expect_changes();
    }
}
