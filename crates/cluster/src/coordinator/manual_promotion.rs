//! Promotions that an administrator asks for with `outrigger promote`.
//!
//! Such a promotion follows the same rule as a failover: only an in-sync mirror becomes primary
//! (S3). It is refused while the primary answers, and while it is too early to tell.
//! [`super::forced_promotion`] takes over if the administrator accepts data loss.

use outrigger_net::ShardConfig;
use outrigger_replica::Initiator;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::{InstanceId, ShardId};

use super::commands::no_shard;
use super::connections::Requester;
use super::event::Action;
use super::handshake::OUTDATED_CATALOG;
use super::{CATALOG, Coordinator, PendingRecord};
use crate::admin::{Answer, LossPolicy};
use crate::catalog::{CatalogError, Change};

impl Coordinator {
    /// Proposes the promotion of a mirror. [`Self::promotion_decided`] answers the administrator.
    pub(super) fn promote(
        &mut self,
        requester: Requester,
        shard: ShardId,
        loss: LossPolicy,
        out: &mut Vec<Action>,
    ) -> Result<(), Denial> {
        if shard == CATALOG {
            return Err("use `outrigger standby activate` to activate a standby".into());
        }
        if self.is_outdated {
            return Err(OUTDATED_CATALOG.into());
        }
        if loss != LossPolicy::None {
            return self.promote_with_loss(requester, shard, loss, None, out);
        }

        let register =
            self.reports.register(shard, &self.catalog).ok_or_else(|| no_shard(shard))?;
        let config = register.config().ok_or_else(|| no_shard(shard))?.clone();
        self.check_primary_is_gone(shard, config.primary)?;

        let to = register
            .candidate(|mirror| self.is_reachable(shard, mirror) && !self.differs(&config, mirror))
            .ok_or_else(|| self.no_candidate(shard, &config))?;
        let nonce = self.random.u128(..);
        let new = register.promotion(to, nonce).map_err(|conflict| conflict.to_string())?;

        // The register checks this again when the change is applied.
        let seen = config.version;
        let rules = self.catalog.rules();
        register
            .decide(seen, &new, Initiator::Coordinator, rules)
            .map_err(|conflict| conflict.to_string())?;

        let reports = self.reports.take_unrecorded(shard);
        let change =
            Change::SwapConfig { shard, seen, new, proposer: Initiator::Coordinator, reports };
        if self.append(change, PendingRecord::Promote { requester, shard, to }, out) {
            Ok(())
        } else {
            let limit = self.options.max_pending;
            Err(format!("too many changes are pending (the limit is {limit}); try again").into())
        }
    }

    /// Refuses while the primary may be working. Deposing it would be safe, but is not what an
    /// administrator who takes it for dead has in mind.
    fn check_primary_is_gone(&self, shard: ShardId, primary: InstanceId) -> Result<(), Denial> {
        if self.detection.is_up(primary) || self.is_reachable(shard, primary) {
            let text = format!(
                "the primary of content {shard}, {}, is alive and answers the coordinator; stop \
                 it first",
                self.catalog.name_of(primary)
            );
            return Err(text.into());
        }

        let served = self.catalog.served_for(self.now);
        if served < self.options.silence {
            let text = format!(
                "the coordinator has served for only {} ms, and a running primary may take {} ms \
                 to connect; try again after that",
                served.as_millis(),
                self.options.silence.as_millis()
            );
            return Err(text.into());
        }
        Ok(())
    }

    /// Explains why no replica can be promoted.
    fn no_candidate(&self, shard: ShardId, config: &ShardConfig) -> Denial {
        let mut reasons = Vec::new();
        for mirror in config.replicas.iter().filter(|replica| replica.instance != config.primary) {
            let condition = if !mirror.is_member {
                "not in sync and may lack commits"
            } else if self.differs(config, mirror.instance) {
                "in sync, but its state differs from the one that clients have seen"
            } else if self.is_reachable(shard, mirror.instance) {
                "in sync and connected"
            } else {
                "in sync, but not connected: start it"
            };
            reasons.push(format!("{} is {condition}", self.catalog.name_of(mirror.instance)));
        }

        let reasons = if reasons.is_empty() {
            "it has no other replica".to_owned()
        } else {
            reasons.join("; ")
        };
        let text =
            format!("no replica of content {shard} can be promoted without data loss: {reasons}");
        Denial { reason: DenialReason::DataLoss, text }
    }

    /// Answers the administrator, after the catalog has decided a promotion with or without loss.
    pub(super) fn promotion_decided(
        &mut self,
        requester: Requester,
        shard: ShardId,
        to: InstanceId,
        result: Result<(), CatalogError>,
        out: &mut Vec<Action>,
    ) {
        // Later changes may already be applied. The configuration tells whether the instance is
        // still primary.
        match (result, self.catalog.config(shard)) {
            (Ok(()), Some(ShardConfig { primary, epoch, version, .. })) if primary == to => {
                self.respond(requester, &Answer::Promoted { shard, primary, epoch, version }, out);
            }
            (Err(refused), _) => {
                let text = format!("the configuration changed meanwhile: {refused}; try again");
                self.deny(requester, Denial { reason: DenialReason::Conflict, text }, out);
            }
            (Ok(()), _) => {
                let text =
                    format!("{to} was promoted, but another instance has become primary since");
                self.deny(requester, text, out);
            }
        }
    }
}
