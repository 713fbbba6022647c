//! Decides which replica is wrong when the fingerprints of the states differ.
//!
//! The primary's state is no more likely to be right than any other. So after each comparison every
//! node asks the others for their hashes, and the majority of the replicas decides. A node that is
//! outvoted is rebuilt, even if it is the primary. Without a majority nothing is decided, and the
//! mirrors that differ from the primary only report the state mismatch, and refuse linearizable reads.
//!
//! Only hashes from the node's own build of the program count, because another build may hash a
//! correct state differently. A verdict still needs a majority of all replicas, so that an upgrade
//! does not let a few nodes decide.
//!
//! A node that is outvoted again after its rebuild only reports the mismatch. Its `apply` is at
//! fault, so another rebuild would not help.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_wal::InstanceId;

use super::NodeCore;
use super::conditions::{NotCompared, StateMismatch};
use super::description::{StateHash, Survey, find_instance};
use super::event::{Action, FileJob};
use super::rebuilding::Cause;
use super::tasks::{Answers, RETRY_INTERVAL, Task};

/// The longest pause before the replicas that have no hash yet are asked again.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// What a node has found out about its latest hash.
#[derive(Debug)]
pub(super) struct HashComparison {
    own: StateHash,
    verdict: Verdict,
    /// The addresses of the replicas whose hashes are of another build.
    other_builds: Vec<String>,
    pause: Duration,
    /// Whether the store was told that a majority shares its state.
    is_store_told: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    /// Replicas that have not reported their hash could still make a majority.
    Open,
    NoMajority,
    /// A majority has the state of this node.
    Confirmed,
    /// A majority agrees on another state.
    Outvoted,
}

impl HashComparison {
    const fn new(own: StateHash) -> Self {
        Self {
            own,
            verdict: Verdict::Open,
            other_builds: Vec::new(),
            pause: RETRY_INTERVAL,
            is_store_told: false,
        }
    }
}

impl NodeCore {
    /// Asks the other nodes for their hashes whenever the replica has computed a new one.
    pub(super) fn watch_comparison(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        let Some(replica) = &self.seen else { return };

        let Some(own) = replica.state_hash else { return };

        match &mut open.hash_comparison {
            Some(hash_comparison) if hash_comparison.own == own => {
                // The state was marked for differing from the primary's, but a majority shares it.
                let is_wrongly_marked = hash_comparison.verdict == Verdict::Confirmed
                    && replica.differs_at.is_some_and(|at| at <= own.at);
                if is_wrongly_marked && !hash_comparison.is_store_told {
                    hash_comparison.is_store_told = true;
                    self.actions.push(Action::Files(FileJob::ConfirmState { at: own.at }));
                }
            }
            hash_comparison => {
                *hash_comparison = Some(HashComparison::new(own));
                open.comparison_timer.on_hashed(self.now, self.options.compare_interval);
                self.survey(Task::Comparison);
            }
        }
    }

    pub(super) fn continue_comparison(&mut self, answers: Option<Answers>) {
        let Some(mut nodes) = answers.map(Answers::into_survey) else {
            return self.survey(Task::Comparison);
        };
        nodes.insert(self.options.address.clone(), self.describe());
        nodes.retain(|_, node| node.group() == self.group());

        let config = self.known_config();
        let Some(hash_comparison) =
            self.open_replica.as_mut().and_then(|open| open.hash_comparison.as_mut())
        else {
            return;
        };
        let own = hash_comparison.own;
        hash_comparison.verdict =
            config.as_ref().map_or(Verdict::Open, |config| judge(config, own, &nodes));
        hash_comparison.other_builds = other_builds(own, &nodes);

        let me = self.options.instance;
        let has_successor = config.is_some_and(|config| can_elect_without(&config, me, &nodes));
        match hash_comparison.verdict {
            // The last rebuild has not helped, so another one would not either.
            Verdict::Outvoted if self.was_outvoted => {}
            Verdict::Outvoted if has_successor => {
                self.was_outvoted = true;
                self.begin_rebuild(Cause::Outvoted(own.at), None);
            }
            // More hashes may arrive, or the other members may become able to elect a primary.
            Verdict::Open | Verdict::Outvoted => {
                let pause = hash_comparison.pause;
                hash_comparison.pause = (pause * 2).min(LONGEST_PAUSE);
                self.sleep(Task::Comparison, pause);
            }
            Verdict::Confirmed => {
                self.was_outvoted = false;
                self.watch_comparison();
            }
            Verdict::NoMajority => {}
        }
    }

    pub(super) fn not_compared(&self) -> Option<NotCompared> {
        let HashComparison { own, verdict, other_builds, .. } =
            self.open_replica.as_ref()?.hash_comparison.as_ref()?;
        if other_builds.is_empty() || matches!(verdict, Verdict::Confirmed | Verdict::Outvoted) {
            return None;
        }
        Some(NotCompared { at: own.at, other_builds: other_builds.clone() })
    }

    /// Returns how the state of the open replica differs from that of others.
    pub(super) fn state_mismatch(&self) -> Option<StateMismatch> {
        let differs_at = self.replica()?.differs_at;
        let open = self.open_replica.as_ref()?;

        // The primary's state is the one that counts, even before the next survey says so.
        if let Some(at) = open.schema.differs_at.filter(|_| !self.is_primary()) {
            return Some(StateMismatch::Converted { at });
        }

        match &open.hash_comparison {
            Some(HashComparison { own, verdict: Verdict::Outvoted, .. }) => {
                Some(StateMismatch::FromMajority { at: own.at })
            }
            Some(HashComparison { own, verdict: Verdict::Confirmed, .. })
                if differs_at <= Some(own.at) =>
            {
                None
            }
            _ => differs_at.map(|at| StateMismatch::FromPrimary { at }),
        }
    }
}

/// Returns whether the other members can elect a primary. If they cannot, a replica has to go on
/// with its wrong state, because nobody could supply another one.
pub(super) fn can_elect_without(config: &ShardConfig, me: InstanceId, nodes: &Survey) -> bool {
    let intact_others = config.members().filter(|member| {
        *member != me && nodes.values().any(|node| node.instance == member.0 && node.is_intact)
    });
    intact_others.count() >= config.election_quorum()
}

fn other_builds(own: StateHash, nodes: &Survey) -> Vec<String> {
    let others =
        nodes.values().filter(|node| node.state_hash.is_some_and(|hash| hash.build != own.build));
    others.map(|node| node.address.clone()).collect()
}

/// Returns how many equal hashes decide about a state.
pub(super) fn majority_of(config: &ShardConfig) -> usize {
    let replicas = config.replicas.iter().filter(|replica| !replica.kind.is_learner());

    // One replica alone is no evidence against a learner.
    (replicas.count() / 2 + 1).max(2)
}

/// Compares a hash with those of the replicas that are no learners.
fn judge(config: &ShardConfig, own: StateHash, nodes: &Survey) -> Verdict {
    let replicas = config.replicas.iter().filter(|replica| !replica.kind.is_learner());
    let mut hashes: Vec<_> =
        replicas.map(|replica| find_instance(nodes, replica.instance)?.state_hash).collect();

    let majority = majority_of(config);
    hashes.retain(|hash| hash.is_none_or(|hash| hash.build == own.build));

    let comparable = hashes.iter().flatten().filter(|hash| hash.at == own.at);
    let best = comparable.max_by_key(|hash| votes_for(hash, &hashes));
    let best_votes = best.map_or(0, |hash| votes_for(hash, &hashes));

    // A replica that has not reached this comparison yet may still agree with the best hash.
    let undecided = hashes.iter().filter(|hash| hash.is_none_or(|hash| hash.at < own.at)).count();

    if best_votes >= majority {
        if best == Some(&own) { Verdict::Confirmed } else { Verdict::Outvoted }
    } else if best_votes + undecided >= majority {
        Verdict::Open
    } else {
        Verdict::NoMajority
    }
}

fn votes_for(hash: &StateHash, hashes: &[Option<StateHash>]) -> usize {
    hashes.iter().flatten().filter(|other| *other == hash).count()
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Lsn;

    use super::super::bootstrap::first_value;
    use super::super::bootstrap::tests::{empty, survey};
    use super::*;

    /// Judges the first of three replicas, each of which has this LSN and hash.
    fn verdict(hashes: [Option<(u64, u64)>; 3]) -> Verdict {
        let mut nodes = ["a", "b", "c"].map(|address| empty(address, 1));
        for (node, hash) in nodes.iter_mut().zip(hashes) {
            node.state_hash = hash.map(|(at, hash)| StateHash { at: Lsn(at), hash, build: 0 });
        }

        let config = first_value(&nodes.each_ref(), 3).config;
        judge(&config, nodes[0].state_hash.unwrap(), &survey(nodes))
    }

    /// Judges the first of five replicas, which have these builds and hashes at one LSN.
    fn verdict_among_builds(builds: [u64; 5], hashes: [u64; 5]) -> Verdict {
        let mut nodes = ["a", "b", "c", "d", "e"].map(|address| empty(address, 1));
        for ((node, build), hash) in nodes.iter_mut().zip(builds).zip(hashes) {
            node.state_hash = Some(StateHash { at: Lsn(5), hash, build });
        }

        let config = first_value(&nodes.each_ref(), 5).config;
        judge(&config, nodes[0].state_hash.unwrap(), &survey(nodes))
    }

    #[test]
    fn outvoting_takes_a_majority_of_all_replicas_that_runs_the_same_build() {
        let hashes = [7, 8, 8, 8, 8];
        assert_eq!(verdict_among_builds([1, 2, 2, 2, 2], hashes), Verdict::NoMajority);
        assert_eq!(verdict_among_builds([1, 1, 1, 2, 2], hashes), Verdict::NoMajority);
        assert_eq!(verdict_among_builds([1, 1, 1, 1, 2], hashes), Verdict::Outvoted);
    }

    #[test]
    fn only_a_majority_at_the_same_lsn_decides_about_a_state() {
        assert_eq!(verdict([Some((5, 1)), Some((5, 2)), Some((5, 2))]), Verdict::Outvoted);
        assert_eq!(verdict([Some((5, 1)), Some((5, 2)), Some((5, 1))]), Verdict::Confirmed);
        assert_eq!(verdict([Some((5, 1)), Some((5, 2)), Some((5, 3))]), Verdict::NoMajority);

        assert_eq!(verdict([Some((5, 1)), Some((5, 2)), None]), Verdict::Open);
        assert_eq!(verdict([Some((5, 1)), Some((4, 2)), Some((4, 2))]), Verdict::Open);
        assert_eq!(verdict([Some((5, 1)), Some((6, 2)), Some((6, 2))]), Verdict::NoMajority);
    }
}
