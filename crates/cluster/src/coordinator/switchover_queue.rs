//! Planned switchovers (S9), one shard at a time.
//!
//! A shard is skipped if it is not in sync, or if its replicas are not up in time. The next
//! switchover starts when the last shard is in sync again, so redundancy is never reduced further.

use std::collections::VecDeque;

use outrigger_net::shard_config::ShardConfig;
use outrigger_wal::{InstanceId, Micros, ShardId};

use super::connections::Requester;
use super::served_catalog::ServedCatalog;
use crate::catalog::CatalogState;
use crate::catalog::tables::{DesiredState, Instance, PreferredRole};

/// The time for one switchover until all replicas are in sync again.
const SWITCHOVER_MICROS: u64 = 20_000_000;
/// The time for both replicas to be up. A replica that has just returned may be in sync before its
/// first heartbeat arrives.
const UP_TIMEOUT_MICROS: u64 = 2_000_000;
/// The pause before a primary that does not answer is asked again.
const RETRY_MICROS: u64 = 100_000;

/// The planned switchovers.
#[derive(Debug, Default)]
pub(super) struct SwitchoverQueue {
    queue: VecDeque<(ShardId, Destination)>,
    current: Option<PlannedSwitchover>,
    /// A host that is stopped as soon as it has no primary, and the requester.
    stopping_host: Option<(String, Requester)>,
}

/// The new primary of a planned switchover.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Destination {
    /// The preferred primary.
    Preferred,
    /// A replica on another host than this one.
    AwayFrom(String),
}

#[derive(Clone, Copy, Debug)]
struct PlannedSwitchover {
    shard: ShardId,
    to: InstanceId,
    since: Micros,
    /// When the primary was last asked; `None` while the replicas are not both up.
    requested_at: Option<Micros>,
}

/// What the coordinator knows about a shard beyond its configuration.
#[derive(Debug)]
pub(super) struct ShardStatus {
    /// The replicas that are up.
    pub(super) up: Vec<InstanceId>,
    pub(super) is_verified: bool,
    /// Whether all replicas are in sync with the present primary.
    pub(super) is_settled: bool,
    /// Whether its primary was asked to switch over, and may still do it.
    pub(super) is_switching: bool,
}

/// What the coordinator has to do for the planned switchovers.
#[derive(Debug)]
pub(super) enum SwitchoverStep {
    /// Ask the primary to switch over.
    Request { shard: ShardId, primary: InstanceId, to: InstanceId },
    /// Note in the history why a switchover does not happen.
    Abandoned { shard: ShardId, to: InstanceId, reason: &'static str },
    /// Note in the history that the remaining switchovers do not happen.
    Cancelled { shard: ShardId, count: usize },
}

/// What the switchovers depend on.
pub(super) struct Conditions<'a> {
    pub(super) catalog: &'a ServedCatalog,
    pub(super) status: &'a dyn Fn(ShardId, &ShardConfig) -> ShardStatus,
    pub(super) now: Micros,
}

impl SwitchoverQueue {
    /// Queues a switchover to the preferred primary.
    pub(super) fn enqueue(&mut self, shard: ShardId) {
        let waits = self.queue.iter().any(|(of, _)| *of == shard);
        if !waits && self.current.is_none_or(|turn| turn.shard != shard) {
            self.queue.push_back((shard, Destination::Preferred));
        }
    }

    /// Queues a switchover to a replica on another host. A repeated request changes nothing.
    pub(super) fn enqueue_away_from(&mut self, shard: ShardId, host: String) {
        let planned = (shard, Destination::AwayFrom(host));
        if !self.queue.contains(&planned) {
            self.queue.push_back(planned);
        }
    }

    /// Queues switchovers of these shards to other hosts. The host is stopped afterwards.
    pub(super) fn evacuate_host(
        &mut self,
        host: String,
        requester: Requester,
        primaries: Vec<ShardId>,
    ) {
        let goals = primaries.into_iter().map(|shard| (shard, Destination::AwayFrom(host.clone())));
        self.queue.extend(goals);
        self.stopping_host = Some((host, requester));
    }

    /// Returns a text if a host is being stopped.
    pub(super) fn host_stop_reason(&self) -> Option<String> {
        let (host, _) = self.stopping_host.as_ref()?;
        Some(format!("host {host} is being stopped; try again when it is down"))
    }

    /// Returns a text if switchovers are still planned or in progress.
    pub(super) fn busy_reason(&self) -> Option<String> {
        let left = self.queue.len().saturating_add(usize::from(self.current.is_some()));
        self.host_stop_reason().or_else(|| {
            (left > 0).then(|| format!("{left} switchovers are in progress; try again later"))
        })
    }

    /// Returns the host that can be stopped now, and the requester.
    pub(super) fn take_evacuated_host(&mut self) -> Option<(String, Requester)> {
        if self.current.is_some() || !self.queue.is_empty() {
            return None;
        }
        self.stopping_host.take()
    }

    /// Continues the current switchover, or starts the next one.
    pub(super) fn advance(&mut self, on: &Conditions<'_>) -> Vec<SwitchoverStep> {
        let mut steps = Vec::new();
        if let Some(turn) = self.current.take() {
            steps.extend(self.resume(turn, on));
        }
        while self.current.is_none()
            && let Some((shard, goal)) = self.queue.pop_front()
        {
            let Some(config) = on.catalog.config(shard) else { continue };
            let Some(to) = target(on.catalog, shard, &config, &goal) else { continue };
            let turn = PlannedSwitchover { shard, to, since: on.now, requested_at: None };
            steps.extend(self.begin(turn, &config, on));
        }
        steps
    }

    /// Asks the primary to switch over as soon as both replicas are up.
    fn begin(
        &mut self,
        turn: PlannedSwitchover,
        config: &ShardConfig,
        on: &Conditions<'_>,
    ) -> Option<SwitchoverStep> {
        let PlannedSwitchover { shard, to, since, .. } = turn;
        let status = (on.status)(shard, config);
        let can = if status.is_verified {
            can_switch_over(config, to)
        } else {
            Err("not every replica has reported since a standby was activated by force")
        };
        let reason = match can {
            Ok(()) if status.up.contains(&to) && status.up.contains(&config.primary) => {
                let since = on.now;
                self.current = Some(PlannedSwitchover { since, requested_at: Some(since), ..turn });
                return Some(SwitchoverStep::Request { shard, primary: config.primary, to });
            }
            Ok(()) if on.now.since(since) < UP_TIMEOUT_MICROS => {
                self.current = Some(turn);
                return None;
            }
            Ok(()) => "not both replicas are up",
            Err(reason) => reason,
        };
        Some(SwitchoverStep::Abandoned { shard, to, reason })
    }

    /// Continues a switchover. It is over unless it becomes the current one again.
    fn resume(&mut self, turn: PlannedSwitchover, on: &Conditions<'_>) -> Option<SwitchoverStep> {
        let PlannedSwitchover { shard, to, since, requested_at } = turn;
        let config = on.catalog.config(shard)?;
        let status = (on.status)(shard, &config);
        let late = on.now.since(since) >= SWITCHOVER_MICROS;
        if config.primary == to {
            // The in-sync set does not change with the primary. The shard is in sync again when
            // every replica has reported in the new epoch.
            if !status.is_settled && !late {
                self.current = Some(turn);
            } else if !status.is_settled {
                let count = std::mem::take(&mut self.queue).len();
                return (count > 0).then_some(SwitchoverStep::Cancelled { shard, count });
            }
            return None;
        }
        let Some(requested_at) = requested_at else {
            return self.begin(turn, &config, on);
        };
        if late || !config.is_in_sync(to) {
            let reason =
                if late { "it took too long" } else { "the replicas are no longer in sync" };
            return Some(SwitchoverStep::Abandoned { shard, to, reason });
        }
        if status.is_switching || on.now.since(requested_at) < RETRY_MICROS {
            self.current = Some(turn);
            return None;
        }
        self.current = Some(PlannedSwitchover { requested_at: Some(on.now), ..turn });
        Some(SwitchoverStep::Request { shard, primary: config.primary, to })
    }

    /// Returns when the current switchover must be checked again.
    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        let turn = self.current?;
        let again = turn.requested_at.unwrap_or(turn.since).plus(RETRY_MICROS);
        let late = turn.since.plus(SWITCHOVER_MICROS);
        Some(if again > now { again.min(late) } else { now.plus(RETRY_MICROS) })
    }
}

/// Returns the new primary, or `None` if the shard need not switch over.
fn target(
    catalog: &ServedCatalog,
    shard: ShardId,
    config: &ShardConfig,
    goal: &Destination,
) -> Option<InstanceId> {
    catalog.read(|state| match goal {
        Destination::AwayFrom(host) => {
            let on_it = |at: InstanceId| {
                state
                    .row_of(at)
                    .is_none_or(|(_, row)| row.host == *host || !row.desired_state.should_run())
            };
            let mut others = config.in_sync_set().filter(|at| !on_it(*at));
            if on_it(config.primary) { others.next() } else { None }
        }
        Destination::Preferred => {
            let preferred = preferred_primary(state, shard)?;
            (preferred.instance != config.primary).then_some(preferred.instance)
        }
    })
}

/// Returns the preferred primary of a shard, unless it is being removed. A removal can take long.
pub(super) fn preferred_primary(state: &CatalogState, shard: ShardId) -> Option<&Instance> {
    let mut rows = state.instances.values().filter(|row| row.shard == shard);
    rows.find(|row| {
        row.preferred_role == PreferredRole::Primary && row.desired_state != DesiredState::Removed
    })
}

/// Checks whether a shard can switch over to this replica once both are up.
pub(super) fn can_switch_over(config: &ShardConfig, to: InstanceId) -> Result<(), &'static str> {
    if config.is_in_sync(to) && config.is_in_sync(config.primary) {
        return Ok(());
    }
    Err("the replicas are not in sync; recover them first")
}
