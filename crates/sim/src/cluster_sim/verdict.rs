//! Checks that "healthy" is true: a shard that the coordinator reports as healthy for a few probe
//! intervals must accept a write, and all its replicas must store it.
//!
//! The check runs once the random faults have ended, because a steady stream of new faults could
//! keep a write waiting although each of them is too short to be noticed. Faults that last, and
//! those of the scenarios, still apply then.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_wal::{Epoch, Lsn, Micros};

use super::{ClusterSim, DATA_SHARDS};

/// The default `fts_probe_interval`.
const INTERVAL: Duration = Duration::from_millis(100);
/// Twice the default `fts_probe_timeout`, which the coordinator needs to notice a new fault.
const LONGEST_FALSE_VERDICT: Duration = Duration::from_secs(1);

/// An attempt to confirm that a shard which is reported as healthy accepts writes.
#[derive(Clone, Copy)]
pub(super) struct VerdictCheck {
    /// Since when the shard has been called healthy without a confirmation.
    since: Micros,
    /// The epoch and the end of the write that is to confirm it.
    write: Option<(Epoch, Lsn)>,
}

impl ClusterSim {
    pub(super) fn check_verdicts(&mut self) {
        self.after(INTERVAL, Self::check_verdicts);

        if self.control.plan.compares_states()
            && let Some(state) = self.reported_state()
        {
            self.check_mismatches(&state);
        }

        let is_checked = self.healed && !self.are_clients_stopped;
        let healthy = if is_checked { self.healthy_shards() } else { BTreeSet::new() };
        self.control.verdict_checks.retain(|shard, _| healthy.contains(shard));

        for shard in healthy {
            let new = VerdictCheck { since: self.now, write: None };
            let mut check = self.control.verdict_checks.remove(&shard).unwrap_or(new);

            match self.confirm_verdict(shard, &mut check) {
                Ok(()) => self.stats.confirmed_verdicts += 1,
                Err(reason) if self.now.since(check.since) > LONGEST_FALSE_VERDICT => {
                    let id = self.shards[shard].id;
                    self.record_violation(format!("shard {id} is called healthy, but {reason}"));
                }
                Err(_) => drop(self.control.verdict_checks.insert(shard, check)),
            }
        }
    }

    fn healthy_shards(&self) -> BTreeSet<usize> {
        let Some(state) = self.reported_state() else { return BTreeSet::new() };
        let unhealthy = state.unhealthy_shards();
        let is_healthy = |shard: &usize| {
            let id = self.shards[*shard].id;
            state.shards.iter().any(|shown| shown.shard == id) && !unhealthy.contains(&id)
        };
        DATA_SHARDS.filter(is_healthy).collect()
    }

    /// Sends a write unless one is under way. Returns why the shard's health is not confirmed yet.
    fn confirm_verdict(&mut self, shard: usize, check: &mut VerdictCheck) -> Result<(), String> {
        let primary = self.primary(shard).ok_or("it has no primary")?;
        let epoch = self.shards[shard].config.epoch;
        if check.write.is_none_or(|(written_in, _)| written_in != epoch) {
            check.write = self.append_probe(primary);
        }
        let (written_in, end) = check.write.ok_or("its primary refuses a write")?;

        // An engine answers at the commit, whereas other stores have to apply the write first.
        let core = self.core(primary).ok_or("its primary is down")?;
        let is_applied = self.plan.core.store_runs_ahead || core.applied() >= end;
        if core.epoch() != written_in || core.commit() < end || !is_applied {
            return Err("a write to it does not succeed".to_owned());
        }

        for node in self.shards[shard].nodes.clone() {
            let has_write = self.core(node).is_some_and(|core| core.log().durable() >= end);
            if !has_write && self.is_promised_copy(node) {
                return Err(format!("n{node} has no copy of a write"));
            }
        }
        Ok(())
    }
}
