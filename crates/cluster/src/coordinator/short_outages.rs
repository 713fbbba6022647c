//! Tells a short outage from a failure, so that only a failure waits for an administrator.
//!
//! A shard goes on without a silent replica within a second, long before anybody can know why it is
//! silent. So every replica that leaves the in-sync set is excluded, and is judged when it answers
//! again. It rejoins if its process never exited, its disk was at most late, and it was away for
//! less than `short_outage`, as [`super::outage_clock`] measures it. A wrong verdict loses nothing,
//! because a readmitted replica counts only after it has caught up (S4).
//!
//! The catalog records none of this, although the same outage may replace the coordinator. Instead,
//! each heartbeat says when its process last took part in replication. A process that was started
//! after the exclusion never has.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_net::internals::Backoff;
use outrigger_wal::{InstanceId, Micros};

use super::Coordinator;
use super::catalog_writes::RETRY_PAUSE;
use super::outage_clock::OutageClock;
use super::replica_changes::set_replicas;
use crate::catalog::tables::Instance;
use crate::catalog::{CatalogState, Change};
use crate::failover::detect::{FailureReason, Health, Observation};

/// The pause after a rejoin that has failed before the replica was in sync.
const REJOIN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
/// A replica's own count of its absence goes on until it is judged. A coordinator that was hit by
/// the same outage needs some seconds before it can do that.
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
    /// It has failed while it rejoined, and is to be excluded again.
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

    /// Returns whether a replica was readmitted only because its outage was short. Nobody has
    /// consented to its rebuild then.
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
            let keeps_stalling = evidence.keeps_stalling() && config.replicas.len() > 1;
            let verdict = if config.is_member(instance) {
                evidence.judge_member(before)
            } else if config.is_excluded(instance) {
                evidence.judge_excluded(before)
            } else {
                Some(evidence.judge_readmitted(before))
            };
            let Some(mut verdict) = verdict else { continue };

            // A change is proposed again until the configuration shows it.
            match &mut verdict {
                Verdict::MayRejoin { due_at, .. }
                    if observation.health.is_up()
                        && observation.last_heard >= Some(*due_at)
                        && self.can_rejoin(state, row, config) =>
                {
                    *due_at = self.now.plus(RETRY_PAUSE);
                    self.detection.forget_flapping(config);
                    changes.push(toggle_exclusion(row, config));
                }
                Verdict::FailedWhileRejoining { due_at } if *due_at <= self.now => {
                    *due_at = self.now.plus(RETRY_PAUSE);
                    changes.push(toggle_exclusion(row, config));
                }
                Verdict::Rejoining { .. } if matches!(before, Some(Verdict::MayRejoin { .. })) => {
                    let text = format!("dbid {dbid} rejoins by itself after a short outage");
                    changes.push(Change::Note { dbid: Some(dbid), text });
                }
                Verdict::Failed if keeps_stalling && before != Some(Verdict::Failed) => {
                    let text = format!(
                        "the disk of dbid {dbid} keeps stalling, so the replica no longer rejoins \
                         by itself; check the disk"
                    );
                    changes.push(Change::Note { dbid: Some(dbid), text });
                }
                _ => {}
            }
            self.outages.verdicts.insert(instance, verdict);
        }

        changes
    }

    /// Returns whether a replica still has its place, and has reported a log without commits that
    /// its primary would truncate (S10).
    fn can_rejoin(&self, state: &CatalogState, row: &Instance, config: &ShardConfig) -> bool {
        let Some((log_epoch, _)) = self.reports.rank(row.shard, row.instance) else { return false };

        config.accepted_loss.is_none_or(|loss| loss.epoch <= log_epoch)
            && !self.may_have_lost_commits(state, row)
            && !config.is_replaced(row.instance)
    }
}

/// What is known about a replica at this moment.
struct Evidence<'a> {
    instance: InstanceId,
    observation: Observation,
    clock: &'a OutageClock,
    limit: Duration,
    now: Micros,
}

impl Evidence<'_> {
    /// A member's failure is remembered, because its exclusion may be recorded much later.
    fn judge_member(&self, before: Option<Verdict>) -> Option<Verdict> {
        let is_still_failed = before == Some(Verdict::Failed) && !self.observation.health.is_up();
        (is_still_failed || self.has_failed()).then_some(Verdict::Failed)
    }

    /// Returns `None` while nothing shows that the same process is back.
    fn judge_excluded(&self, before: Option<Verdict>) -> Option<Verdict> {
        let longest_absence = self.limit.saturating_add(COORDINATOR_ALLOWANCE);

        Some(match before {
            _ if self.limit.is_zero() || self.has_failed() => Verdict::Failed,
            // The last heartbeat may be older than the first stream of this process.
            None if !self.observation.health.is_up() || self.is_new_process() => return None,
            _ if self.is_new_process() => Verdict::Failed,
            None if self.absence().is_some_and(|absence| absence <= longest_absence) => {
                Verdict::MayRejoin { due_at: self.now, failed_rejoins: 0 }
            }
            Some(waiting @ Verdict::MayRejoin { .. }) => waiting,
            Some(Verdict::Rejoining { failed_rejoins }) => Verdict::MayRejoin {
                due_at: self.now.plus(REJOIN_BACKOFF.delay(failed_rejoins)),
                failed_rejoins: failed_rejoins.saturating_add(1),
            },
            _ => Verdict::Failed,
        })
    }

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

    fn has_failed(&self) -> bool {
        use FailureReason::{Disk, Refused, Silent, Stuck};

        match self.observation.health {
            _ if self.keeps_stalling() => true,
            // A firewall refuses connections too. If the process has exited, the next one shows it.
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

/// Returns the change that readmits an excluded replica, or excludes a readmitted one.
fn toggle_exclusion(row: &Instance, config: &ShardConfig) -> Change {
    let mut replicas = config.replicas.clone();
    for replica in replicas.iter_mut().filter(|replica| replica.instance == row.instance) {
        replica.excluded = !replica.excluded;
    }
    set_replicas(row.shard, config, replicas)
}
