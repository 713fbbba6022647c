//! Planned switchovers (S9): back to the preferred primaries, or away from a host that is to be
//! stopped. The history records why a shard does not switch over.

use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::config::{Denial, DenialReason};
use outrigger_wal::ShardId;

use super::Coordinator;
use super::commands::no_shard;
use super::connections::Requester;
use super::event::Action;
use super::lifecycle::{can_stop, reissue};
use super::switchover_queue::{
    Conditions, ShardStatus, SwitchoverStep, can_switch_over, preferred_primary,
};
use crate::catalog::Change;
use crate::catalog::tables::{Dbid, DesiredState};
use crate::failover::PrimaryChange;

impl Coordinator {
    /// Plans switchovers to the preferred primaries.
    pub(super) fn rebalance(&mut self, requester: Requester, out: &mut Vec<Action>) {
        if let Some(text) = self.switchovers.host_stop_reason() {
            return self.deny(requester, text, out);
        }
        if !self.catalog.is_running() {
            return self.deny(requester, "the cluster is not up".to_owned(), out);
        }
        let unbalanced: Vec<(ShardId, Result<(), &str>)> = self.catalog.read(|state| {
            let mut found = Vec::new();
            for (shard, row) in &state.shards {
                let Some(config) = row.register.config() else { continue };
                let Some(preferred) = preferred_primary(state, *shard) else { continue };
                if preferred.instance != config.primary {
                    found.push((*shard, can_switch_over(config, preferred.instance)));
                }
            }
            found
        });
        let mut refused = Vec::new();
        let mut wanted = 0_usize;
        for (shard, can) in unbalanced {
            match can {
                Ok(()) => {
                    self.switchovers.enqueue(shard);
                    wanted = wanted.saturating_add(1);
                }
                Err(reason) => refused.push(format!("content {shard}: {reason}")),
            }
        }
        if wanted == 0 && !refused.is_empty() {
            return self.deny(requester, refused.join("; "), out);
        }
        let mut text = match wanted {
            0 => "every instance has its preferred role".to_owned(),
            _ => format!("{wanted} switchovers follow, one after the other"),
        };
        if !refused.is_empty() {
            text = format!("{text}; skipped: {}", refused.join("; "));
        }
        self.respond_done(requester, text, out);
        self.settle_rebalance(out);
    }

    /// Plans the switchover of one shard to an in-sync mirror.
    pub(super) fn plan_switchover(
        &mut self,
        requester: Requester,
        shard: ShardId,
        out: &mut Vec<Action>,
    ) {
        if let Some(text) = self.switchovers.host_stop_reason() {
            return self.deny(requester, text, out);
        }
        let host = self.catalog.read(|state| {
            let config = state.shards.get(&shard).and_then(|row| row.register.config());
            let config = config.ok_or_else(|| no_shard(shard))?;
            let runs = |at| state.row_of(at).is_some_and(|(_, row)| row.desired_state.should_run());
            let has_mirror = config.in_sync_set().any(|at| at != config.primary && runs(at));
            match state.row_of(config.primary) {
                Some((_, row)) if has_mirror && state.run_state.is_running() => {
                    Ok(row.host.clone())
                }
                _ => Err(format!(
                    "content {shard} has no running mirror in sync; see `outrigger state -e`"
                )),
            }
        });
        match host {
            Ok(host) => {
                self.switchovers.enqueue_away_from(shard, host);
                self.respond_done(requester, format!("content {shard} switches over"), out);
                self.settle_rebalance(out);
            }
            Err(text) => self.deny(requester, text, out),
        }
    }

    /// Stops a mirror whose primary is up, or any replica that counts as dead.
    pub(super) fn stop_replica(&mut self, requester: Requester, dbid: Dbid, out: &mut Vec<Action>) {
        if let Some(text) = self.switchovers.busy_reason() {
            return self.deny(requester, Denial { reason: DenialReason::NotReady, text }, out);
        }
        let change = self.catalog.read(|state| {
            let row = state.instances.get(&dbid).filter(|row| row.desired_state.should_run())?;
            let primary = state.shards.get(&row.shard)?.register.config()?.primary;
            let is_redundant = primary != row.instance && self.is_reachable(row.shard, primary);
            let known = self.detection.observation(row.instance);
            let is_dead = known.is_some_and(|known| known.health.is_dead());
            (is_redundant || is_dead).then(|| reissue(dbid, row, DesiredState::Down))
        });
        let Some(change) = change else {
            let text = format!("dbid {dbid} is no mirror of a running primary; it is not stopped");
            return self.deny(requester, text, out);
        };
        self.submit_changes(vec![change], Some(requester), format!("dbid {dbid} stops"), out);
    }

    /// Continues the planned switchovers.
    pub(super) fn settle_rebalance(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() || self.switchovers.busy_reason().is_none() {
            return;
        }
        // The queue is taken out while it asks the coordinator about shards.
        let mut switchovers = std::mem::take(&mut self.switchovers);
        let steps = switchovers.advance(&Conditions {
            catalog: &self.catalog,
            status: &|shard, config| self.switchover_status(shard, config),
            now: self.now,
        });
        self.switchovers = switchovers;
        for step in steps {
            match step {
                SwitchoverStep::Request { shard, primary, to } => {
                    self.request_switchover(shard, to, primary, out);
                }
                SwitchoverStep::Abandoned { shard, to, reason } => {
                    let text = format!("no switchover of contentid {shard}: {reason}");
                    self.add_history(self.catalog.dbid_of(to), text, out);
                }
                SwitchoverStep::Cancelled { shard, count } => {
                    let text = format!(
                        "contentid {shard} is not in sync again; {count} planned switchovers are \
                         cancelled"
                    );
                    self.add_history(self.catalog.primary_dbid(shard), text, out);
                }
            }
        }
        self.settle_host_stop(out);
    }

    fn switchover_status(&self, shard: ShardId, config: &ShardConfig) -> ShardStatus {
        let pending = self.primary_changes.pending(shard, config.epoch);
        let replicas = config.replicas.iter().map(|replica| replica.instance);
        ShardStatus {
            up: replicas.filter(|at| self.detection.is_up(*at)).collect(),
            is_verified: self.is_verified(shard),
            is_settled: self.reports.is_settled(shard, config),
            is_switching: matches!(pending, Some(PrimaryChange::Switchover { .. })),
        }
    }

    /// Stops the host that was to be stopped after its switchovers.
    fn settle_host_stop(&mut self, out: &mut Vec<Action>) {
        let Some((host, requester)) = self.switchovers.take_evacuated_host() else { return };
        if self.connections.peer(requester.link).is_none() {
            let text = format!("host {host} is not stopped, because the command has ended");
            return self.add_history(Dbid(0), text, out);
        }
        // The cluster may have changed since the request, so this is checked again.
        let (can, changes) = self.catalog.read(|state| {
            let rows = state.instances.iter().filter(|(_, row)| row.host == host);
            let runs = rows.filter(|(_, row)| row.desired_state.should_run());
            let changes: Vec<Change> =
                runs.map(|(dbid, row)| reissue(*dbid, row, DesiredState::Down)).collect();
            (can_stop(&self.catalog, state, &host), changes)
        });
        let left = match can {
            Ok(primaries) if primaries.is_empty() => {
                let text = format!("the instances of host {host} are being stopped");
                return self.submit_changes(changes, Some(requester), text, out);
            }
            Ok(primaries) => {
                let primaries: Vec<_> = primaries.iter().map(ToString::to_string).collect();
                format!("content {} could not switch over to another host", primaries.join(", "))
            }
            Err(text) => text,
        };
        let text = format!("host {host} is not stopped: {left}; see `outrigger state -e`");
        self.deny(requester, text, out);
    }
}
