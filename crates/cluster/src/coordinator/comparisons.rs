//! When the state of a mirror is compared with that of its primary. [`crate::fingerprints`] has one
//! such round, and [`super::state_mismatches`] the consequences.
//!
//! A mirror that is in sync is compared after each `compare_interval`, and when an administrator
//! asks. One that is known to differ is also compared whenever it has connected again, because its
//! process may have been rebuilt.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{Encoding, Service};
use outrigger_net::{Message, ShardConfig};
use outrigger_replica::internals::{Denial, LinkId};
use outrigger_wal::{Epoch, InstanceId, Micros, ShardId};

use super::Coordinator;
use super::event::Action;
use crate::admin::Answer;
use crate::catalog::CatalogState;
use crate::catalog::tables::Instance;
use crate::fingerprints::{
    FingerprintReport, FingerprintRequest, Round, RoundStep, StateComparison,
};

/// The ids of the requests for fingerprints begin here. Failure detection uses small ids.
pub(super) const FIRST_OP: u64 = 1 << 63;
/// The pause after a round is at least this multiple of its cost, so that a large state is not
/// read all the time.
const PAUSE_FACTOR: u32 = 50;
/// A round without a verdict is repeated after this part of the interval. An engine that runs ahead
/// offers a fingerprint only between two transactions, so it may need several attempts.
const RETRY_DIVISOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Comparisons {
    mirrors: BTreeMap<InstanceId, MirrorRounds>,
    /// A replica keeps only its latest fingerprint, so a shard has one round at a time.
    running: BTreeMap<ShardId, RunningRound>,
    started_rounds: u64,
}

#[derive(Debug, Default)]
struct MirrorRounds {
    is_requested: bool,
    latest: Option<FinishedRound>,
}

#[derive(Debug)]
struct RunningRound {
    round: Round,
    op: u64,
    epoch: Epoch,
    mirror: InstanceId,
    /// The connections of the primary and the mirror. Each belongs to one process, and so to one
    /// build and one state.
    links: [LinkId; 2],
}

#[derive(Debug)]
struct FinishedRound {
    began: Micros,
    ended: Micros,
    cost: Duration,
    mirror_link: LinkId,
    outcome: StateComparison,
}

impl FinishedRound {
    fn next_due(&self, interval: Duration) -> Micros {
        let pause = match self.outcome {
            StateComparison::Equal { .. } | StateComparison::Different { .. } => interval,
            _ => interval / RETRY_DIVISOR,
        };
        self.ended.plus(pause.max(self.cost.saturating_mul(PAUSE_FACTOR)))
    }
}

impl Coordinator {
    /// Continues the rounds, and begins those that are due. Returns when that is next needed.
    pub(super) fn settle_comparisons(&mut self, out: &mut Vec<Action>) -> Option<Micros> {
        self.catalog.epoch()?;

        let next_due = self.catalog.shared().read(|state| self.begin_due_rounds(state));
        let shards: Vec<_> = self.comparisons.running.keys().copied().collect();
        for shard in shards {
            self.advance_round(shard, out);
        }

        let deadlines = self.comparisons.running.values().map(|running| running.round.deadline());
        deadlines.chain(next_due).min()
    }

    /// Returns when the next of the other rounds is due.
    fn begin_due_rounds(&mut self, state: &CatalogState) -> Option<Micros> {
        if !state.run_state.is_running() || self.is_outdated {
            return None;
        }

        let interval = self.catalog.settings().compare_interval;
        let mut later = Vec::new();
        for (&shard, entry) in &state.shards {
            let Some(config) = entry.register.config() else { continue };
            for mirror in config.replicas.iter().map(|replica| replica.instance) {
                let Ok(links) = self.links_to_compare(shard, config, mirror) else { continue };
                let Some(due) = self.due_at(config, mirror, links[1], interval) else { continue };

                if due > self.now {
                    later.push(due);
                } else if !self.comparisons.running.contains_key(&shard) {
                    self.begin_round(shard, config.epoch, mirror, links);
                }
            }
        }
        later.into_iter().min()
    }

    /// Returns the connections of a primary and its mirror, or why the two cannot be compared now.
    fn links_to_compare(
        &self,
        shard: ShardId,
        config: &ShardConfig,
        mirror: InstanceId,
    ) -> Result<[LinkId; 2], &'static str> {
        if mirror == config.primary || config.is_excluded(mirror) {
            return Err("the replica does not follow the primary");
        }

        // A sound mirror must not be blamed for differing from a corrupt store.
        if self.detection.is_unsound(config.primary) {
            return Err("the primary has a faulty store");
        }

        match [config.primary, mirror].map(|instance| self.connections.to(shard, instance)) {
            [Some(primary), Some(mirror)] => Ok([primary, mirror]),
            _ => Err("a replica is not connected to the coordinator"),
        }
    }

    fn due_at(
        &self,
        config: &ShardConfig,
        mirror: InstanceId,
        link: LinkId,
        interval: Duration,
    ) -> Option<Micros> {
        let rounds = self.comparisons.mirrors.get(&mirror);
        if rounds.is_some_and(|rounds| rounds.is_requested) {
            return Some(self.now);
        }
        if !config.is_member(mirror) {
            return None;
        }

        let latest = rounds.and_then(|rounds| rounds.latest.as_ref());
        let is_new_link = latest.is_none_or(|latest| latest.mirror_link != link);
        if is_new_link && self.differs(config, mirror) {
            return Some(self.now);
        }

        match latest {
            _ if interval.is_zero() => None,
            Some(latest) => Some(latest.next_due(interval)),
            None => Some(self.catalog.serving_since()?.plus(first_delay(mirror, interval))),
        }
    }

    fn begin_round(
        &mut self,
        shard: ShardId,
        epoch: Epoch,
        mirror: InstanceId,
        links: [LinkId; 2],
    ) {
        let comparisons = &mut self.comparisons;
        comparisons.mirrors.entry(mirror).or_default().is_requested = false;
        comparisons.started_rounds = comparisons.started_rounds.saturating_add(1);

        let op = FIRST_OP.saturating_add(comparisons.started_rounds);
        let round = Round::new(self.now);
        comparisons.running.insert(shard, RunningRound { round, op, epoch, mirror, links });
    }

    /// Handles an instance's answer to a [`FingerprintRequest`].
    pub(super) fn fingerprint_reported(
        &mut self,
        link: LinkId,
        shard: ShardId,
        op: u64,
        body: &Bytes,
        out: &mut Vec<Action>,
    ) {
        if let Some(running) = self.comparisons.running.get_mut(&shard)
            && running.op == op
            && let Some(replica) = running.links.iter().position(|known| *known == link)
            && let Ok(report) = FingerprintReport::decode(body)
        {
            running.round.receive(replica, report);
            self.advance_round(shard, out);
        }
    }

    fn advance_round(&mut self, shard: ShardId, out: &mut Vec<Action>) {
        let Some(mut running) = self.comparisons.running.remove(&shard) else { return };
        let step = match self.check_round(shard, &running) {
            Ok(()) => running.round.step(self.now),
            Err(reason) => RoundStep::Done(StateComparison::not_compared(reason)),
        };

        match step {
            RoundStep::Done(outcome) => return self.finish_round(&running, outcome, out),
            RoundStep::Wait => {}
            RoundStep::Ask(requests) => {
                for (link, request) in running.links.into_iter().zip(requests) {
                    self.ask_instance(link, running.op, request, out);
                }
            }
        }
        self.comparisons.running.insert(shard, running);
    }

    /// Checks that a round still concerns the same processes in the same roles.
    fn check_round(&self, shard: ShardId, running: &RunningRound) -> Result<(), &'static str> {
        let config = self.catalog.config(shard).filter(|config| config.epoch == running.epoch);
        let config = config.ok_or("the primary has changed")?;
        if self.links_to_compare(shard, &config, running.mirror)? != running.links {
            return Err("a replica has lost its connection to the coordinator");
        }
        Ok(())
    }

    fn finish_round(
        &mut self,
        running: &RunningRound,
        outcome: StateComparison,
        out: &mut Vec<Action>,
    ) {
        let [primary_link, mirror_link] = running.links;
        match outcome {
            StateComparison::Equal { .. } => self.mismatches.set(running.mirror, None),
            StateComparison::Different { at, .. } => {
                self.mismatches.set(running.mirror, Some(at));

                // The log has given two states, so a replay may give a third. With a checkpoint,
                // the state that clients have seen survives a restart, and a rebuild copies it.
                self.ask_instance(primary_link, FIRST_OP, FingerprintRequest::Checkpoint, out);
            }
            StateComparison::NoFingerprint | StateComparison::NotCompared(_) => {}
        }

        let began = running.round.began();
        let cost = running.round.cost();
        let finished = FinishedRound { began, ended: self.now, cost, mirror_link, outcome };
        self.comparisons.mirrors.entry(running.mirror).or_default().latest = Some(finished);
        self.review.request();
    }

    fn ask_instance(
        &mut self,
        link: LinkId,
        op: u64,
        request: FingerprintRequest,
        out: &mut Vec<Action>,
    ) {
        let body = request.encode().unwrap_or_default();
        self.send(link, Message::Request { op, service: Service::Fingerprints, body }, out);
    }

    /// Returns the outcome of the latest round with the present process of a mirror.
    pub(super) fn latest_comparison(&self, row: &Instance) -> Option<&StateComparison> {
        let latest = self.comparisons.mirrors.get(&row.instance)?.latest.as_ref()?;
        let is_current = self.connections.to(row.shard, row.instance) == Some(latest.mirror_link);
        is_current.then_some(&latest.outcome)
    }

    /// Answers [`Request::CompareStates`](crate::admin::Request::CompareStates).
    pub(super) fn compare_on_request(
        &mut self,
        mirror: InstanceId,
        since: Option<u64>,
    ) -> Result<Answer, Denial> {
        let shard = self.catalog.read(|state| state.shard_of(mirror));
        let found = shard.and_then(|shard| Some((shard, self.catalog.config(shard)?)));
        let (shard, config) = found.ok_or_else(|| format!("there is no mirror {mirror}"))?;
        if !self.catalog.is_running() || self.is_outdated {
            return Err("the cluster is not up; see `outrigger state -e`".into());
        }

        // Another coordinator may have named the time, by another clock.
        let since = since.unwrap_or(u64::MAX).min(self.utc_micros());
        let clock_zero = self.options.utc_micros;
        let is_recent = |began: Micros| clock_zero.saturating_add(began.0) >= since;

        let rounds = self.comparisons.mirrors.get(&mirror);
        if let Some(latest) = rounds.and_then(|rounds| rounds.latest.as_ref())
            && is_recent(latest.began)
        {
            // ORDER: what the administrator is told must survive this coordinator.
            return Ok(if self.mismatches.is_unrecorded(mirror) {
                Answer::Comparing { since }
            } else {
                Answer::Compared(latest.outcome.clone())
            });
        }

        if let Err(reason) = self.links_to_compare(shard, &config, mirror) {
            return Ok(Answer::Compared(StateComparison::not_compared(reason)));
        }

        let running = self.comparisons.running.get(&shard);
        if !running.is_some_and(|it| it.mirror == mirror && is_recent(it.round.began())) {
            self.comparisons.mirrors.entry(mirror).or_default().is_requested = true;
        }
        Ok(Answer::Comparing { since })
    }
}

/// Returns how long a new coordinator waits before it compares a mirror. Ids are random, so this
/// spreads the shards over the interval. None is compared while the cluster is still starting.
fn first_delay(mirror: InstanceId, interval: Duration) -> Duration {
    let thousandths = 100 + u32::try_from(mirror.0 % 900).unwrap_or(0);
    (interval / 1_000).saturating_mul(thousandths)
}
