//! Forced promotions: an administrator accepts data loss (S10).
//!
//! After a double fault no replica is certain to have every commit, so nothing is promoted
//! automatically. An administrator can have the best log that is left promoted. If the old primary
//! is another replica, it is first asked to step down, and the promotion is decided again when it
//! has answered.
//!
//! # Guarantees
//! - A forced promotion is refused while a member of the in-sync set is up, because no data need be
//!   lost then.
//! - It is also refused while a replica runs whose log the coordinator could not read, because that
//!   replica may have every commit.
//! - The logs of the running replicas choose, as in an election. That may be the old primary, if it
//!   has lost only some of its data.
//! - The old primary has confirmed that it stepped down, or an administrator guarantees that it is
//!   fenced.
//! - The history records how much may be lost.
//!
//! [`super::failover`] and [`super::manual_promotion`] have the promotions without data loss.

use std::cmp::Reverse;

use outrigger_net::{Message, ShardConfig};
use outrigger_node::internals::settings::millis;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_replica::{Initiator, Register};
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn, ShardId};

use super::commands::no_shard;
use super::connections::Requester;
use super::event::Action;
use super::step_down_requests::StepDownRequest;
use super::{Coordinator, PendingRecord};
use crate::admin::LossPolicy;
use crate::catalog::Change;
use crate::failover::detect::{FailureReason, Health};

impl Coordinator {
    /// Promotes the replica with the best log, even if it lacks data. `stepped_down_at` is the
    /// commit LSN at which the old primary ended the present epoch.
    pub(super) fn promote_with_loss(
        &mut self,
        requester: Requester,
        shard: ShardId,
        loss: LossPolicy,
        stepped_down_at: Option<Lsn>,
        out: &mut Vec<Action>,
    ) -> Result<(), Denial> {
        let register =
            self.reports.register(shard, &self.catalog).ok_or_else(|| no_shard(shard))?;
        let config = register.config().ok_or_else(|| no_shard(shard))?;
        self.check_logs_are_known(shard, config)?;
        self.check_loss_is_needed(shard, config, &register)?;

        let to = self.best_log(shard, config, &register)?;
        let may_still_commit = loss == LossPolicy::Accepted && stepped_down_at.is_none();
        if may_still_commit && to != config.primary {
            return self.request_step_down(requester, shard, config, to, out);
        }
        self.record_accepted_loss(requester, shard, to, stepped_down_at, &register, out)
    }

    /// Refuses while a member is up that has every commit, and the state that clients have seen.
    fn check_loss_is_needed(
        &mut self,
        shard: ShardId,
        config: &ShardConfig,
        register: &Register,
    ) -> Result<(), Denial> {
        for member in config.members() {
            if self.may_serve(shard, member, register.durable_floor(member))
                && !self.differs(config, member)
            {
                let text = format!(
                    "{} is in sync and up, so no data has to be lost; promote without accepting a \
                     loss, or wait",
                    self.catalog.name_of(member)
                );
                return Err(text.into());
            }
        }
        Ok(())
    }

    /// Returns the running replica with the best log. An intact primary is left out, because the
    /// administrator has asked to give it up.
    fn best_log(
        &mut self,
        shard: ShardId,
        config: &ShardConfig,
        register: &Register,
    ) -> Result<InstanceId, Denial> {
        let primary = config.primary;
        let has_lost_data =
            self.detection.is_below_floor(shard, primary, register.durable_floor(primary));
        let replicas = config.replicas.iter().map(|replica| replica.instance);
        let candidates = replicas.filter(|instance| *instance != primary || has_lost_data);

        // Of two equal logs the healthy replica wins, and then the one with the lower id.
        let ranked = candidates.filter_map(|instance| {
            let is_healthy =
                self.is_reachable(shard, instance) && !self.detection.is_dead(instance);
            Some((self.reports.rank(shard, instance)?, is_healthy, Reverse(instance)))
        });
        match ranked.max() {
            Some((_, true, Reverse(best))) => Ok(best),
            Some((_, false, Reverse(best))) => Err(not_ready(format!(
                "{} is the most up-to-date replica of content {shard}, but is not healthy; repair \
                 it, or stop it to give up its commits",
                self.catalog.name_of(best)
            ))),
            None => Err(not_ready(format!(
                "no other replica of content {shard} is up; start one, or see `outrigger standby \
                 activate --lost [HOST,...] --dry-run` if none is left"
            ))),
        }
    }

    /// Refuses while a replica may be running that has not reported where its log ends. A promotion
    /// would exclude that replica, and the next recovery would overwrite its commits.
    fn check_logs_are_known(&self, shard: ShardId, config: &ShardConfig) -> Result<(), Denial> {
        for replica in &config.replicas {
            let instance = replica.instance;
            if self.reports.log_end(shard, instance).is_some() {
                continue;
            }

            if self.may_answer(shard, instance) {
                let name = self.catalog.name_of(instance);
                return Err(not_ready(format!(
                    "{name} is not known to be down, and has not reported yet where its log of \
                     content {shard} ends; try again, or stop that replica to give up its commits"
                )));
            }
        }

        Ok(())
    }

    /// Returns whether an instance is connected, answers heartbeats, or still has time to answer.
    fn may_answer(&self, shard: ShardId, instance: InstanceId) -> bool {
        use FailureReason::{Exited, Refused, Silent};

        match self.detection.health(instance) {
            None | Some(Health::Dead { reason: Exited | Refused | Silent, .. }) => {
                self.is_reachable(shard, instance)
            }
            Some(_) => true,
        }
    }

    /// Proposes the configuration that makes `to` the primary, even if it lacks data.
    fn record_accepted_loss(
        &mut self,
        requester: Requester,
        shard: ShardId,
        to: InstanceId,
        stepped_down_at: Option<Lsn>,
        register: &Register,
        out: &mut Vec<Action>,
    ) -> Result<(), Denial> {
        let config = register.config().ok_or_else(|| no_shard(shard))?;
        let log_end = self.current_end(shard, to)?;
        let floors =
            config.replicas.iter().map(|replica| register.durable_floor(replica.instance).lsn);
        let reported = floors.max().unwrap_or_default();
        let mut loss = describe_loss(log_end, config.epoch, stepped_down_at, reported);
        if self.differs(config, to) {
            loss.push_str("; its state differs from the one that clients have seen");
        }

        let seen = config.version;
        let nonce = self.random.u128(..);
        let mut new = register
            .accept_loss(to, nonce, log_end.lsn)
            .map_err(|conflict| conflict.to_string())?;
        // The lost log may have moved buckets, so the shard has to check again which ones it owns.
        if self.catalog.read(|state| state.has_expanded) {
            new.recheck_epoch = new.epoch.number;
        }

        register
            .decide(seen, &new, Initiator::Operator, self.catalog.rules())
            .map_err(|conflict| conflict.to_string())?;

        let text = format!("data loss is accepted for contentid {shard}: {loss}");
        self.add_history(self.catalog.dbid_of(to), text, out);
        let reports = self.reports.take_unrecorded(shard);
        let change =
            Change::SwapConfig { shard, seen, new, proposer: Initiator::Operator, reports };

        if self.append(change, PendingRecord::Promote { requester, shard, to }, out) {
            Ok(())
        } else {
            Err(not_ready("too many changes are pending; try again".to_owned()))
        }
    }

    /// Returns whether an instance may serve without data loss, now or soon: it is alive, and its
    /// log is complete.
    fn may_serve(&mut self, shard: ShardId, instance: InstanceId, floor: DurableMark) -> bool {
        let config = self.catalog.config(shard);
        let is_alive = match self.detection.health(instance) {
            Some(health) => !health.is_dead(),
            None => self.is_reachable(shard, instance),
        };
        is_alive
            && !self.detection.is_below_floor(shard, instance, floor)
            && !config.is_some_and(|config| self.detection.is_idle(shard, instance, &config))
    }

    /// Asks a reachable old primary to step down first. After that it commits nothing more that
    /// would be lost.
    fn request_step_down(
        &mut self,
        requester: Requester,
        shard: ShardId,
        config: &ShardConfig,
        to: InstanceId,
        out: &mut Vec<Action>,
    ) -> Result<(), Denial> {
        if self.step_downs.contains(shard) {
            return Err(format!("a promotion of content {shard} is already in progress").into());
        }

        let primary = config.primary;
        let epoch = config.epoch;
        let link = self.connections.to(shard, primary);
        let link = link.filter(|_| self.is_reachable(shard, primary));
        let Some(link) = link else { return Err(self.not_stepped_down(primary)) };

        let timeout = self.catalog.settings().switchover_timeout;
        let deadline = self.now.plus(timeout.saturating_mul(2));
        let request =
            StepDownRequest { requester, primary, epoch, deadline, stepped_down_at: None };
        self.step_downs.insert(shard, request);
        self.send(link, Message::StepDown { to, timeout_millis: millis(timeout) }, out);
        Ok(())
    }

    /// Continues the promotions whose old primary has answered, and ends those whose time is over.
    pub(super) fn settle_forced_promotions(&mut self, out: &mut Vec<Action>) {
        if self.catalog.epoch().is_none() {
            return;
        }

        for (shard, request) in self.step_downs.take_finished(&self.catalog, self.now) {
            let config = self.catalog.config(shard);
            let is_current = config.is_some_and(|config| config.epoch == request.epoch);
            let requester = request.requester;
            let loss = LossPolicy::Accepted;
            let result = match request.stepped_down_at {
                Some(at) if is_current => {
                    self.promote_with_loss(requester, shard, loss, Some(at), out)
                }
                _ => Err(self.not_stepped_down(request.primary)),
            };
            if let Err(denial) = result {
                self.deny(requester, denial, out);
            }
        }
    }

    /// S10: returns the epoch and LSN at which the log of a replica ends now. Earlier reports do
    /// not count: after a rebuild the log may end lower, and the durable floor would be wrong.
    fn current_end(&self, shard: ShardId, instance: InstanceId) -> Result<DurableMark, Denial> {
        self.reports.log_end(shard, instance).ok_or_else(|| {
            not_ready(format!(
                "{} has not reported yet where its log of content {shard} ends; try again",
                self.catalog.name_of(instance)
            ))
        })
    }

    fn not_stepped_down(&self, primary: InstanceId) -> Denial {
        Denial::from(format!(
            "the old primary {} has not confirmed that it stepped down, so it may still commit \
             writes that would be lost too; stop it, and use --old-primary-is-fenced",
            self.catalog.name_of(primary)
        ))
    }
}

/// Returns a denial after which the command asks again, because replicas connect and report only a
/// moment after a coordinator has started.
const fn not_ready(text: String) -> Denial {
    Denial { reason: DenialReason::NotReady, text }
}

/// Describes what may be lost if a log that ends at `log_end` is promoted. The description is exact
/// if the old primary has stepped down. Otherwise the highest `reported` LSN has to do.
fn describe_loss(
    log_end: DurableMark,
    recorded: Epoch,
    stepped_down_at: Option<Lsn>,
    reported: Lsn,
) -> String {
    let DurableMark { epoch, lsn: end } = log_end;
    let until = match stepped_down_at {
        Some(at) => format!("up to LSN {at}, where the old primary stepped down"),
        None => format!(
            "up to LSN {reported}, the highest that was reported; any later commits are unknown"
        ),
    };

    // LSNs of different histories cannot be compared: the replica may have log that a later epoch
    // truncated.
    if epoch < recorded.number {
        return format!(
            "the replica has the log of epoch {epoch} up to LSN {end}; all commits after that \
             LSN, or after the start of the next epoch, are lost, {until}"
        );
    }

    let bytes = stepped_down_at.unwrap_or(reported).since(end);
    format!("at most {bytes} bytes of log are lost: the commits after LSN {end}, {until}")
}
