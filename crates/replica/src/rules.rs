//! Switches for the safety rules S0 to S14, which `docs/design/failover.md` describes.
//!
//! Code that enforces a rule first checks the rule's switch. A test build with the feature
//! `seeded-bugs` can disable any single rule at run time ([`Rules::without`]), and the simulator
//! must then find a violation. Without that feature, or without debug assertions, all rules are
//! enforced and [`Rules`] is zero-sized.

use outrigger_wal::internals::CorruptionPolicy;

/// One clause of a safety rule.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Rule {
    /// S0: a lower epoch is refused.
    S0Epoch,
    /// S0: a lower configuration version is refused.
    S0Version,
    /// S1: an acknowledgement that is false or belongs to another stream session releases nothing.
    S1Session,
    /// S1: commits wait until records are durable, not only received.
    S1Durable,
    /// S1: a record commits only when a majority of the members holds it.
    S1Majority,
    /// S1: nothing commits before a majority holds the first block of the primary's own epoch.
    S1OwnEpoch,
    /// S1: a linearizable read waits until a majority of the members has confirmed the epoch.
    S1Read,
    /// S2: commits need a majority of the old set until the new one is recorded.
    S2Shrink,
    /// S2: a failure shrinks only a pair, and only if `min_in_sync` allows it.
    S2MinInSync,
    /// S3: only a member of the recorded set is promoted.
    S3Member,
    /// S4: commits need a majority of the new set before that set is requested.
    S4Wait,
    /// S4: a linearizable read needs a majority of the new set too.
    S4Read,
    /// S4: a new set is requested only when a majority of it holds everything committed.
    S4Reach,
    /// S4: that majority also holds the epoch's first block, and so the commits of earlier epochs.
    S4Begin,
    /// S4: a requested change is given up only when a higher version is recorded.
    S4Abandon,
    /// S5: a restarted primary records a new epoch first.
    S5Epoch,
    /// S5: a replica finishes its running writes before it reports the end of its log.
    S5Drain,
    /// S5: a candidate hears enough members that one of them holds every commit.
    S5Hear,
    /// S5: the members are those that were recorded with the candidate's epoch.
    S5FreshSet,
    /// S5: only the answers of members count.
    S5MembersOnly,
    /// S5: logs rank by their last epoch first, and only then by their length.
    S5EpochFirst,
    /// S5: the last epoch of a log is that of its last block, not the last one that it followed.
    S5LogEpoch,
    /// S5: a candidate fetches the best log that it has heard of.
    S5Adopt,
    /// S5: a primary serves only once the first block of its epoch is committed.
    S5Serve,
    /// S6: a replica whose log ends below its durable floor is lost.
    S6Floor,
    /// S6: a lost replica counts in no election until it has caught up with a primary.
    S6Lost,
    /// S6: a lost replica has caught up only when it holds its primary's log.
    S6CatchUp,
    /// S6: a lost replica learns the recorded epoch before it answers a primary.
    S6Promise,
    /// S6: the backup for a member covers all that the member has acknowledged.
    S6Backup,
    /// S6: a replica is not rebuilt from a primary of an epoch before the one that it has promised.
    S6Source,
    /// L5: a block carries the commit LSN that all members hold, not that of a majority.
    L5Stamp,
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
    /// S8: a replica becomes and stays primary only in an epoch that its own process holds at the
    /// voters. Without this rule nothing is lost, but a failover may never finish.
    S8OwnEpoch,
    /// S8: a candidate that is preempted gives way. Without this rule nothing is lost, but two
    /// distant candidates may preempt each other for ever.
    S8GiveWay,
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
    /// S11: every host takes part in a forced recovery, or is named as lost.
    S11Name,
    /// S11: a survivor stops its replicas before it tells where their logs end.
    S11Fence,
    /// S11: a survivor refuses a fence that is not later than its last one.
    S11Order,
    /// S11: only logs of one generation are compared with each other.
    S11OneParent,
    /// S11: the logs choose the primary of a new generation.
    S11ByLog,
    /// S11: they rank by their last epoch first, and only then by their length.
    S11ByEpoch,
    /// S11: a replica that returns is truncated to its primary's log before it takes the generation.
    S11TruncateFirst,
    /// S11: a replica with commits that the new generation lacks stays out of it.
    S11KeepCommits,
    /// S11: a shard is added only after the hosts of the other shards have stored its place.
    S11LayoutFirst,
    /// S12: a store that has run ahead is reopened before it gets anything of a later epoch.
    S12Reopen,
    /// S13: a store that is known to be corrupt never replaces an existing one.
    S13SoundSource,
    /// S14: a node adds itself only if the primary has opted in.
    S14Consent,
    /// S14: a join records only the node that answers at the address, and displaces no member.
    S14Address,
    /// S14: a node joins no other group than its own, the named one, or that of all its seeds.
    S14Group,
    /// S14: a node that joins bootstraps no group.
    S14NoBootstrap,
    /// S14: a replica that joins votes only once it has caught up.
    S14CaughtUp,
    /// S14: a join leaves an odd number of voters. Without this rule nothing is lost, but the death
    /// of the new node may stop the group for good.
    S14OddVoters,
    /// S14: a node that was removed does not add itself again.
    S14Removed,
}

impl Rule {
    /// Rules of a single shard. The simulator leaves them out one by one.
    pub const ALL: [Self; 17] = [
        Self::S0Version,
        Self::S1Durable,
        Self::S1Majority,
        Self::S2Shrink,
        Self::S2MinInSync,
        Self::S3Member,
        Self::S4Wait,
        Self::S4Reach,
        Self::S4Abandon,
        Self::S5Epoch,
        Self::S5Drain,
        Self::S5Hear,
        Self::S5Adopt,
        Self::S7Truncate,
        Self::S9StepDown,
        Self::L5Judge,
        Self::L10Recycle,
    ];

    /// Rules of a single shard whose absence takes so many faults in a row to show that scripted
    /// runs of the simulator leave them out, and not random ones.
    pub const SCRIPTED: [Self; 18] = [
        Self::S0Epoch,
        Self::S1Session,
        Self::S1OwnEpoch,
        Self::S1Read,
        Self::S4Read,
        Self::S4Begin,
        Self::S5FreshSet,
        Self::S5MembersOnly,
        Self::S5EpochFirst,
        Self::S5LogEpoch,
        Self::S5Serve,
        Self::S6Floor,
        Self::S6Lost,
        Self::S6CatchUp,
        Self::S6Promise,
        Self::S6Backup,
        Self::S6Source,
        Self::L5Stamp,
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
    pub const TAKEOVER: [Self; 3] = [Self::S6Voters, Self::S8OwnEpoch, Self::S8GiveWay];

    /// Rules of a node. The simulator of groups leaves them out one by one.
    pub const NODE: [Self; 3] = [Self::S8FailedVote, Self::S12Reopen, Self::S13SoundSource];

    /// Rules of a join that the simulator of groups leaves out one by one. The tests of the node's
    /// core leave out the others.
    pub const JOIN: [Self; 4] =
        [Self::S14NoBootstrap, Self::S14CaughtUp, Self::S14OddVoters, Self::S14Removed];

    /// Rules of an expansion. The simulator of clusters leaves them out one by one.
    pub const EXPANSION: [Self; 1] = [Self::S11LayoutFirst];

    /// Rules of a forced recovery. The model check of generations leaves them out one by one.
    pub const GENERATIONS: [Self; 8] = [
        Self::S11Name,
        Self::S11Fence,
        Self::S11Order,
        Self::S11OneParent,
        Self::S11ByLog,
        Self::S11ByEpoch,
        Self::S11TruncateFirst,
        Self::S11KeepCommits,
    ];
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
