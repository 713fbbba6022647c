//! Evaluates the members' answers in an election: whether enough have arrived, and which member has
//! the best log (S5).

use std::time::Duration;

use outrigger_net::{History, ShardConfig};
use outrigger_wal::{DurableMark, InstanceId, Micros};

use super::{Peer, Peers};
use crate::core::options::CoreOptions;
use crate::core::output::Output;
use crate::rules::{Rule, Rules};

impl Peers {
    /// Returns the intact members that have promised this epoch, each with the history of its log.
    pub(in crate::core) fn answers(
        &self,
        config: &ShardConfig,
    ) -> impl Iterator<Item = (InstanceId, &History)> {
        self.by_instance.iter().filter_map(|(instance, peer)| {
            let is_member =
                config.is_member(*instance) || !self.rules.enforces(Rule::S5MembersOnly);
            let is_intact = peer.is_intact() || !self.rules.enforces(Rule::S6Lost);
            let history = peer.answer().filter(|_| is_member && is_intact)?;
            Some((*instance, history))
        })
    }

    /// Keeps the connections of the replicas that have answered from falling silent, because an
    /// answer counts only while its connection is open.
    pub(in crate::core) fn keep_answers(&mut self, quiet: Duration, output: &mut Output<'_>) {
        let connections = self.by_instance.values_mut().filter_map(Peer::connected);
        for connection in connections.filter(|connection| connection.history.is_some()) {
            if let Some(keepalive) = connection.sender.due_keepalive(output.now, quiet) {
                connection.send(keepalive, output);
            }
        }
    }

    /// Returns the member with the best log, if that is better than `own`.
    pub(in crate::core) fn best_log(
        &self,
        config: &ShardConfig,
        own: &History,
    ) -> Option<InstanceId> {
        let ranks = self.answers(config).map(|(member, log)| (rank(log, self.rules), member));
        let (best, member) = ranks.max()?;
        (best > rank(own, self.rules)).then_some(member)
    }

    /// Returns whether a member has not answered, and may still do so within its grace period.
    pub(in crate::core) fn is_answer_pending(
        &self,
        config: &ShardConfig,
        options: &CoreOptions,
        now: Micros,
    ) -> bool {
        let mut members = config.members().filter_map(|member| self.get(member));
        members.any(|peer| peer.answer().is_none() && !peer.is_absent(options, now))
    }
}

fn rank(log: &History, rules: Rules) -> DurableMark {
    let mut rank = log.rank();
    if !rules.enforces(Rule::S5EpochFirst) {
        rank.epoch = 0;
    }
    if !rules.enforces(Rule::S5LogEpoch) {
        rank.epoch = log.followed_epoch;
    }
    rank
}
