//! Tells a short outage from a failure, so that only a failure waits for an administrator.
//!
//! A shard goes on without a silent replica within a second, long before anybody can know why it is
//! silent. So every replica that leaves the in-sync set is excluded, and is judged when it answers
//! again. It rejoins if its process never exited, its disk was at most late, and it was away for
//! less than `short_outage`, as [`super::outage_clock`] measures it. A wrong verdict loses nothing,
//! because a readmitted replica counts only after it has caught up (S4).
//!
//! The verdicts are kept only in memory, and the same outage may replace the coordinator. So a new
//! coordinator judges from heartbeats, each of which reports when its process last took part in
//! replication. A process that was started after the exclusion never took part, which shows that
//! the earlier process has exited.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_net::internals::Backoff;
use outrigger_wal::{InstanceId, Micros};

use super::Coordinator;
use super::catalog_writes::RETRY_PAUSE;
use super::outage_clock::OutageClock;
use super::replica_changes::{set_replicas, with_exclusion};
use crate::catalog::tables::{Dbid, Instance};
use crate::catalog::{CatalogState, Change};
use crate::failover::detect::{FailureReason, Health, Observation};

/// The pause before the next rejoin, if a replica was excluded again before it had caught up.
const REJOIN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
/// A replica counts as absent until the coordinator has readmitted it. A coordinator that was hit
/// by the same outage needs a few seconds to serve again, which must not count against the replica.
const COORDINATOR_ALLOWANCE: Duration = Duration::from_secs(5);

/// The verdicts on the replicas that have failed or are not in sync.
#[derive(Debug, Default)]
pub(super) struct ShortOutages {
    verdicts: BTreeMap<InstanceId, Verdict>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    /// It is excluded, and is readmitted if it answers a request sent at `due_at` or later.
    MayRejoin { due_at: Micros, failed_rejoins: u32 },
    /// It was readmitted, and is not in sync yet.
    Rejoining { failed_rejoins: u32 },
    /// It failed while it was rejoining. Its exclusion is proposed at `due_at`.
    FailedWhileRejoining { due_at: Micros },
    /// It waits for an administrator or for `auto_rejoin`.
    Failed,
    /// It is new, or somebody else has readmitted it.
    Recovering,
}

impl ShortOutages {
    /// Leaves a replica to the recovery that an administrator has asked for.
    pub(super) fn leave_to_recovery(&mut self, instance: InstanceId) {
        self.verdicts.insert(instance, Verdict::Recovering);
    }

    /// Returns whether a replica was readmitted only because its outage was short. Such a replica
    /// must not be rebuilt, because no administrator has agreed to that.
    pub(super) fn is_rejoining(&self, instance: InstanceId) -> bool {
        matches!(
            self.verdicts.get(&instance),
            Some(Verdict::Rejoining { .. } | Verdict::FailedWhileRejoining { .. })
        )
    }
}

impl Coordinator {
    /// Returns the changes that readmit replicas after a short outage, and that exclude those which
    /// have failed since.
    pub(super) fn short_outage_changes(&mut self, state: &CatalogState) -> Vec<Change> {
        let limit = self.detection.options().short_outage;
        let earlier = std::mem::take(&mut self.outages.verdicts);
        let mut changes = Vec::new();

        for (&dbid, row) in &state.instances {
            let instance = row.instance;
            let Some(observation) = self.detection.observation(instance) else { continue };
            let config = state.shards.get(&row.shard).and_then(|entry| entry.register.config());
            let Some(config) = config else { continue };

            let before = earlier.get(&instance).copied();
            let clock = &self.detection.clock;
            let evidence = Evidence { instance, observation, clock, limit, now: self.now };
            // The only replica of a shard has nothing to rejoin, so it gets no entry about that.
            let keeps_stalling = evidence.keeps_stalling() && config.replicas.len() > 1;
            let Some(mut verdict) = evidence.judge(config, before) else { continue };

            changes.extend(history_entry(dbid, before, verdict, keeps_stalling));
            changes.extend(self.enforce_verdict(&mut verdict, observation, state, row, config));
            self.outages.verdicts.insert(instance, verdict);
        }

        changes
    }

    /// Returns the change of configuration that a verdict calls for, if it is due. The change is
    /// proposed again after each pause until the configuration shows it.
    fn enforce_verdict(
        &mut self,
        verdict: &mut Verdict,
        observation: Observation,
        state: &CatalogState,
        row: &Instance,
        config: &ShardConfig,
    ) -> Option<Change> {
        let replicas = match verdict {
            Verdict::MayRejoin { due_at, .. } => {
                let is_back = observation.health.is_up() && observation.last_heard >= Some(*due_at);
                if !is_back || !self.can_rejoin(state, row, config) {
                    return None;
                }

                *due_at = self.now.plus(RETRY_PAUSE);
                self.detection.forget_flapping(config);
                with_exclusion(config, row.instance, false)
            }
            Verdict::FailedWhileRejoining { due_at } if *due_at <= self.now => {
                *due_at = self.now.plus(RETRY_PAUSE);
                with_exclusion(config, row.instance, true)
            }
            _ => return None,
        };
        Some(set_replicas(row.shard, config, replicas))
    }

    /// Returns whether a replica has not been replaced, and has reported a log that it can keep. A
    /// log from before an accepted loss may have commits that its primary would truncate (S10).
    fn can_rejoin(&self, state: &CatalogState, row: &Instance, config: &ShardConfig) -> bool {
        let Some(log) = self.reports.rank(row.shard, row.instance) else { return false };

        let predates_accepted_loss =
            config.accepted_loss.is_some_and(|loss| log.epoch < loss.epoch);
        !predates_accepted_loss
            && !self.may_have_lost_commits(state, row)
            && !config.is_replaced(row.instance)
    }
}

/// What is known about a replica at this moment.
struct Evidence<'a> {
    instance: InstanceId,
    observation: Observation,
    clock: &'a OutageClock,
    /// The setting `short_outage`. Zero means that no replica rejoins by itself.
    limit: Duration,
    now: Micros,
}

impl Evidence<'_> {
    /// Returns the verdict that follows the one `before`; `None` if there is nothing to judge yet.
    fn judge(&self, config: &ShardConfig, before: Option<Verdict>) -> Option<Verdict> {
        if config.is_member(self.instance) {
            self.judge_member(before)
        } else if config.is_excluded(self.instance) {
            self.judge_excluded(before)
        } else {
            Some(self.judge_readmitted(before))
        }
    }

    /// Judges a replica of the in-sync set. Its failure is remembered, because its exclusion may be
    /// recorded much later.
    fn judge_member(&self, before: Option<Verdict>) -> Option<Verdict> {
        let is_still_failed = before == Some(Verdict::Failed) && !self.observation.health.is_up();
        (is_still_failed || self.has_failed()).then_some(Verdict::Failed)
    }

    /// Returns `None` while nothing shows that the same process is back.
    fn judge_excluded(&self, before: Option<Verdict>) -> Option<Verdict> {
        if self.limit.is_zero() || self.has_failed() {
            return Some(Verdict::Failed);
        }
        let Some(before) = before else { return self.judge_newly_excluded() };
        if self.is_new_process() {
            return Some(Verdict::Failed);
        }

        Some(match before {
            Verdict::MayRejoin { .. } => before,
            // It was excluded again before it caught up, so the next attempt waits longer.
            Verdict::Rejoining { failed_rejoins } => Verdict::MayRejoin {
                due_at: self.now.plus(REJOIN_BACKOFF.delay(failed_rejoins)),
                failed_rejoins: failed_rejoins.saturating_add(1),
            },
            Verdict::FailedWhileRejoining { .. } | Verdict::Failed | Verdict::Recovering => {
                Verdict::Failed
            }
        })
    }

    /// Judges an excluded replica for the first time, by the absence that it reports itself.
    fn judge_newly_excluded(&self) -> Option<Verdict> {
        if !self.observation.health.is_up() {
            return None;
        }

        // A process that reports no replication gets no verdict yet, because it may have begun to
        // replicate after its last heartbeat.
        let absence = self.absence()?;
        if absence <= self.limit.saturating_add(COORDINATOR_ALLOWANCE) {
            Some(Verdict::MayRejoin { due_at: self.now, failed_rejoins: 0 })
        } else {
            Some(Verdict::Failed)
        }
    }

    /// Judges a replica that is neither in sync nor excluded, and so is catching up.
    fn judge_readmitted(&self, before: Option<Verdict>) -> Verdict {
        match before {
            Some(
                Verdict::MayRejoin { failed_rejoins, .. } | Verdict::Rejoining { failed_rejoins },
            ) => {
                if self.has_failed() || self.is_new_process() {
                    Verdict::FailedWhileRejoining { due_at: self.now }
                } else {
                    Verdict::Rejoining { failed_rejoins }
                }
            }
            Some(failed @ Verdict::FailedWhileRejoining { .. }) => failed,
            None | Some(Verdict::Failed | Verdict::Recovering) => Verdict::Recovering,
        }
    }

    /// Returns whether the replica's fault is more than a short outage.
    fn has_failed(&self) -> bool {
        use FailureReason::{Disk, Refused, Silent, Stuck};

        if self.keeps_stalling() {
            return true;
        }

        match self.observation.health {
            // A refused connection does not prove an exit, because a firewall refuses too. If the
            // process did exit, `is_new_process` detects its successor.
            Health::Dead { reason: Silent | Refused | Stuck | Disk, .. } => {
                self.clock.outage(self.instance, self.now) > self.limit
            }
            Health::Dead { .. } | Health::Recovering { .. } => true,
            Health::Up | Health::Suspect { .. } => false,
        }
    }

    fn keeps_stalling(&self) -> bool {
        self.clock.keeps_stalling(self.instance, self.now)
    }

    fn is_new_process(&self) -> bool {
        self.absence().is_none()
    }

    /// Returns for how long the process has taken no part in replication; `None` if it never has.
    fn absence(&self) -> Option<Duration> {
        let millis = self.observation.last_heartbeat?.replication_age_millis?;
        Some(self.clock.without_gaps(Duration::from_millis(millis.into()), self.now))
    }
}

/// Returns the history entry that explains a new verdict, if an administrator should know of it.
fn history_entry(
    dbid: Dbid,
    before: Option<Verdict>,
    verdict: Verdict,
    keeps_stalling: bool,
) -> Option<Change> {
    let text = match verdict {
        Verdict::Rejoining { .. } if matches!(before, Some(Verdict::MayRejoin { .. })) => {
            format!("dbid {dbid} rejoins by itself after a short outage")
        }
        Verdict::Failed if keeps_stalling && before != Some(Verdict::Failed) => format!(
            "the disk of dbid {dbid} keeps stalling, so the replica no longer rejoins by itself; \
             check the disk"
        ),
        _ => return None,
    };
    Some(Change::Note { dbid: Some(dbid), text })
}
