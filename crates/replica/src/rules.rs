//! Names of the safety rules (docs/design/failover.md describes them).
//!
//! Code that enforces a rule names it. A test-only build with the feature `seeded-bugs` can leave
//! out any single rule at run time ([`Rules::without`]), and the simulator must then find a loss.
//! Without that feature, or without debug assertions, all rules are enforced and [`Rules`] has size
//! zero.

use outrigger_wal::CorruptionPolicy;

/// One clause of a safety rule.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Rule {
    /// S0: a lower epoch is refused.
    S0Epoch,
    /// S0: a lower configuration version is refused.
    S0Version,
    /// S1: an acknowledgement that is false or belongs to another session releases nothing.
    S1Session,
    /// S1: commits wait until records are durable, not only received.
    S1Durable,
    /// S2: the primary waits for a replica until a configuration without it is recorded.
    S2Shrink,
    /// S2: the in-sync set does not shrink below its minimum size, and nothing commits while it is
    /// smaller.
    S2MinInSync,
    /// S3: only a replica in the in-sync set is promoted.
    S3Member,
    /// S4: commits wait for a joining replica before its membership is requested.
    S4Wait,
    /// S4: membership is requested only when the replica has reached the LSN from which commits
    /// wait for it.
    S4Reach,
    /// S4: a requested join is given up only if a higher version without the replica is recorded.
    S4Abandon,
    /// S5: a restarted primary records a new epoch first.
    S5Epoch,
    /// S5: a replica finishes its running writes before it reports the end of its log.
    S5Drain,
    /// S6: a replica whose log ends below its durable floor is not promoted.
    S6Floor,
    /// S6: a candidate's log must reach the commit LSN that the voters know.
    S6Voters,
    /// S7: log beyond the divergence point is truncated before anything is appended.
    S7Truncate,
    /// S8: a value counts only if a majority of the voters has accepted it.
    S8Majority,
    /// S8: a value that was found is accepted by a majority again before anyone acts on it.
    S8Again,
    /// S8: the newest value must contain the coordinator that starts or is activated.
    S8Start,
    /// S8: only one change is open at a time, and (epoch, version) identifies one value.
    S8OneOpen,
    /// S8: a voter refuses epochs below the one it has promised.
    S8OldEpoch,
    /// S8: a change of the voters needs a majority of the old and one of the new ones.
    S8BothLists,
    /// S8: after a forced activation, a shard fails over only when all of its replicas have
    /// reported.
    S8Proof,
    /// S8: a replica becomes and stays primary only in an epoch that its own process holds at the
    /// voters. Without this rule nothing is lost, but a failover may never finish.
    S8OwnEpoch,
    /// S8: a node whose vote cannot be saved fails. Without this rule nothing is lost, but the node
    /// looks healthy, and the loss of one more leaves its group without a majority.
    S8FailedVote,
    /// Log rule 5: durable marks decide which part of a log with corrupt blocks is kept. A bad
    /// checksum alone decides nothing.
    L5Judge,
    /// Log rule 10: log is recycled only below the store's last durable checkpoint.
    L10Recycle,
    /// S9: an epoch is durably ended before that is announced, and nothing is served in it
    /// afterwards.
    S9StepDown,
}

impl Rule {
    /// Rules of a single shard. The simulator leaves them out one by one.
    pub const ALL: [Self; 17] = [
        Self::S0Epoch,
        Self::S0Version,
        Self::S1Session,
        Self::S1Durable,
        Self::S2Shrink,
        Self::S2MinInSync,
        Self::S3Member,
        Self::S4Wait,
        Self::S4Reach,
        Self::S4Abandon,
        Self::S5Epoch,
        Self::S5Drain,
        Self::S6Floor,
        Self::S7Truncate,
        Self::S9StepDown,
        Self::L5Judge,
        Self::L10Recycle,
    ];

    /// Rules of the voters. The model check of the cluster leaves them out one by one.
    pub const VOTERS: [Self; 6] = [
        Self::S8Majority,
        Self::S8Again,
        Self::S8Start,
        Self::S8OneOpen,
        Self::S8OldEpoch,
        Self::S8BothLists,
    ];

    /// Rules of a takeover. The simulators of groups and of clusters leave them out one by one.
    pub const TAKEOVER: [Self; 2] = [Self::S6Voters, Self::S8OwnEpoch];

    /// Rules of a node. The simulator of groups leaves them out one by one.
    pub const NODE: [Self; 1] = [Self::S8FailedVote];

    /// Rules of the coordinator. The cluster simulator leaves them out one by one.
    pub const COORDINATOR: [Self; 1] = [Self::S8Proof];
}

/// The set of enforced rules: all of them, except in the test-only build.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Rules {
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    off: Option<Rule>,
}

impl Rules {
    /// Returns the set of all rules.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the set of all rules except one.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    #[must_use]
    pub const fn without(rule: Rule) -> Self {
        Self { off: Some(rule) }
    }

    /// Returns how recovery treats corrupt blocks.
    pub(crate) fn recovery_test_switch(self) -> CorruptionPolicy {
        #[cfg(all(feature = "seeded-bugs", debug_assertions))]
        if !self.enforces(Rule::L5Judge) {
            return CorruptionPolicy::truncate_at_first_corrupt_block();
        }
        CorruptionPolicy::default()
    }

    /// Returns whether `rule` is enforced.
    #[must_use]
    #[cfg_attr(
        not(all(feature = "seeded-bugs", debug_assertions)),
        expect(clippy::unused_self, reason = "the feature `seeded-bugs` uses it")
    )]
    pub fn enforces(self, rule: Rule) -> bool {
        #[cfg(all(feature = "seeded-bugs", debug_assertions))]
        {
            self.off != Some(rule)
        }

        #[cfg(not(all(feature = "seeded-bugs", debug_assertions)))]
        {
            let _: Rule = rule;
            true
        }
    }
}
