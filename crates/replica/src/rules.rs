//! Switches for the safety rules S0 to S14, which `docs/design/failover.md` describes.
//!
//! Code that enforces a rule first checks the rule's switch. A test build with the feature
//! `seeded-bugs` can disable any single rule at run time ([`Rules::without`]), and the checks
//! that the rule names must then find a violation. Without that feature, or without debug
//! assertions, all rules are enforced and [`Rules`] is zero-sized.

use outrigger_wal::internals::CorruptionPolicy;

/// A check that has to fail while a rule is disabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RuleCheck {
    /// Random runs of one shard. `outrigger-sim rules` runs this and the next three.
    ShardSimulator,
    /// Random runs of a group.
    GroupSimulator,
    /// Random runs of a group whose nodes add themselves.
    GrowthSimulator,
    /// Random runs of a cluster.
    ClusterSimulator,
    /// The model check in `tests/voters_model`.
    VotersModel,
    /// The random walks in `tests/generations_model.rs`.
    GenerationsModel,
    /// A test that names the rule, and plays events that random runs would hardly ever reach.
    ScriptedTest,
}

/// Defines [`Rule`] from entries of the form `Name: Check, Check;`. The simulators and models ask
/// which rules are theirs, so a rule cannot be added without a check that disables it.
macro_rules! rules {
    ($($(#[$doc:meta])+ $rule:ident: $($check:ident),+;)+) => {
        /// One clause of a safety rule.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        pub enum Rule {
            $($(#[$doc])+ $rule,)+
        }

        impl Rule {
            /// Every rule.
            pub const ALL: &[Self] = &[$(Self::$rule),+];

            /// Returns the checks that detect the absence of this rule.
            #[must_use]
            pub const fn checks(self) -> &'static [RuleCheck] {
                match self {
                    $(Self::$rule => &[$(RuleCheck::$check),+],)+
                }
            }
        }
    };
}

rules! {
    /// S0: a lower epoch is refused.
    S0Epoch: ScriptedTest;
    /// S0: a lower configuration version is refused.
    S0Version: ShardSimulator;
    /// S1: an acknowledgement that is false or belongs to another stream session releases nothing.
    S1Session: ScriptedTest;
    /// S1: commits wait until records are durable, not only received.
    S1Durable: ShardSimulator;
    /// S1: a record commits only when a majority of the members holds it.
    S1Majority: ShardSimulator;
    /// S1: nothing commits before a majority holds the first block of the primary's own epoch.
    S1OwnEpoch: ScriptedTest;
    /// S1: a linearizable read waits until a majority of the members has confirmed the epoch.
    S1Read: ScriptedTest;
    /// S2: commits need a majority of the old set until the new one is recorded.
    S2Shrink: ShardSimulator;
    /// S2: a failure shrinks only a pair, and only if `min_in_sync` allows it.
    S2MinInSync: ShardSimulator;
    /// S3: only a member of the recorded set is promoted.
    S3Member: ShardSimulator;
    /// S4: commits need a majority of the new set before that set is requested.
    S4Wait: ShardSimulator;
    /// S4: a linearizable read needs a majority of the new set too.
    S4Read: ScriptedTest;
    /// S4: a new set is requested only when a majority of it holds everything committed.
    S4Reach: ShardSimulator;
    /// S4: that majority also holds the epoch's first block, and so the commits of earlier epochs.
    S4Begin: ScriptedTest;
    /// S4: a requested change is given up only when a higher version is recorded.
    S4Abandon: ShardSimulator;
    /// S5: a restarted primary records a new epoch first.
    S5Epoch: ShardSimulator;
    /// S5: a replica finishes its running writes before it reports the end of its log.
    S5Drain: ShardSimulator;
    /// S5: a candidate hears enough members that one of them holds every commit.
    S5Hear: ShardSimulator;
    /// S5: the members are those that were recorded with the candidate's epoch.
    S5FreshSet: ScriptedTest;
    /// S5: only the answers of members count.
    S5MembersOnly: ScriptedTest;
    /// S5: logs rank by their last epoch first, and only then by their length.
    S5EpochFirst: ScriptedTest;
    /// S5: the last epoch of a log is that of its last block, not the last one that it followed.
    S5LogEpoch: ScriptedTest;
    /// S5: a candidate fetches the best log that it has heard of.
    S5Adopt: ShardSimulator;
    /// S5: a primary serves only once the first block of its epoch is committed.
    S5Serve: ScriptedTest;
    /// S6: a replica whose log ends below its durable floor is lost.
    S6Floor: ScriptedTest;
    /// S6: a lost replica counts in no election until it has caught up with a primary.
    S6Lost: ScriptedTest;
    /// S6: a lost replica has caught up only when it holds its primary's log.
    S6CatchUp: ScriptedTest;
    /// S6: a lost replica learns the recorded epoch before it answers a primary.
    S6Promise: ScriptedTest;
    /// S6: the backup for a member covers all that the member has acknowledged.
    S6Backup: ScriptedTest;
    /// S6: a replica is not rebuilt from a primary of an epoch before the one that it has promised.
    S6Source: ScriptedTest;
    /// L5: a block carries the commit LSN that all members hold, not that of a majority.
    L5Stamp: ScriptedTest;
    /// S6: a candidate's log must reach the commit LSN that the voters know.
    S6Voters: GroupSimulator;
    /// S7: log beyond the divergence point is truncated before anything is appended.
    S7Truncate: ShardSimulator;
    /// S8: a value counts only if a majority of the voters has accepted it.
    S8Majority: GroupSimulator, VotersModel;
    /// S8: a value that was found is accepted by a majority again before anyone acts on it.
    S8Again: GroupSimulator, VotersModel;
    /// S8: the newest value must contain the coordinator that starts or is activated.
    S8Start: GroupSimulator, VotersModel;
    /// S8: only one change is open at a time, and (epoch, version) identifies one value.
    S8OneOpen: VotersModel;
    /// S8: a voter refuses epochs below the one it has promised.
    S8OldEpoch: GroupSimulator, VotersModel;
    /// S8: a change of the voters needs a majority of the old and one of the new ones.
    S8BothLists: VotersModel;
    /// S8: a replica becomes and stays primary only in an epoch that its own process holds at the
    /// voters. Without this rule nothing is lost, but a failover may never finish.
    S8OwnEpoch: GroupSimulator;
    /// S8: a candidate that is preempted gives way. Without this rule nothing is lost, but two
    /// distant candidates may preempt each other for ever.
    S8GiveWay: GroupSimulator;
    /// S8: a node whose vote cannot be saved fails. Without this rule nothing is lost, but the node
    /// looks healthy, and the loss of one more leaves its group without a majority.
    S8FailedVote: GroupSimulator;
    /// Log rule 5: durable marks decide which part of a log with corrupt blocks is kept. A bad
    /// checksum alone decides nothing.
    L5Judge: ShardSimulator;
    /// Log rule 10: log is recycled only below the store's last durable checkpoint.
    L10Recycle: ShardSimulator;
    /// Log rule 10: a store that replays releases no log, because a later command may retain it.
    L10Replay: ScriptedTest;
    /// S9: an epoch is durably ended before that is announced, and nothing is served in it
    /// afterwards.
    S9StepDown: ShardSimulator;
    /// S11: every host takes part in a forced recovery, or is named as lost.
    S11Name: ClusterSimulator, GenerationsModel;
    /// S11: a survivor stops its replicas before it tells where their logs end.
    S11Fence: ClusterSimulator, GenerationsModel;
    /// S11: a survivor refuses a fence that is not later than its last one.
    S11Order: ClusterSimulator, GenerationsModel;
    /// S11: only logs of one generation are compared with each other.
    S11OneParent: GenerationsModel;
    /// S11: the logs choose the primary of a new generation.
    S11ByLog: GroupSimulator, GenerationsModel;
    /// S11: they rank by their last epoch first, and only then by their length.
    S11ByEpoch: GroupSimulator, GenerationsModel;
    /// S11: a replica that returns is truncated to its primary's log before it takes the generation.
    S11TruncateFirst: ClusterSimulator, GenerationsModel;
    /// S11: a replica with commits that the new generation lacks stays out of it.
    S11KeepCommits: GroupSimulator, GenerationsModel;
    /// S11: a shard is added only after the hosts of the other shards have stored its place.
    S11LayoutFirst: ClusterSimulator;
    /// S12: a store that has run ahead is reopened before it gets anything of a later epoch.
    S12Reopen: GroupSimulator;
    /// S13: a store that is known to be corrupt never replaces an existing one.
    S13SoundSource: GroupSimulator;
    /// S14: a node adds itself only if the primary has opted in.
    S14Consent: ScriptedTest;
    /// S14: a join records only the node that answers at the address, and displaces no member.
    S14Address: ScriptedTest;
    /// S14: a node joins no other group than its own, the named one, or that of all its seeds.
    S14Group: ScriptedTest;
    /// S14: a node that joins bootstraps no group.
    S14NoBootstrap: GrowthSimulator;
    /// S14: a replica that joins votes only once it has caught up.
    S14CaughtUp: GrowthSimulator;
    /// S14: a join leaves an odd number of voters. Without this rule nothing is lost, but the death
    /// of the new node may stop the group for good.
    S14OddVoters: GrowthSimulator;
    /// S14: a node that joins takes the place of a voter that is gone. Without this rule nothing is
    /// lost, but replacing the nodes one at a time stops the group for good.
    S14Replacement: GrowthSimulator;
    /// S14: a node that was removed does not add itself again.
    S14Removed: GrowthSimulator;
}

impl RuleCheck {
    /// Returns the rules whose absence this check has to detect.
    pub fn rules(self) -> impl Iterator<Item = Rule> {
        Rule::ALL.iter().copied().filter(move |rule| rule.checks().contains(&self))
    }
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
