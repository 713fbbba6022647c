//! Comparison of log histories: the rows of docs/design/replication.md, and a model with logs as
//! lists of blocks, whose common prefix is found block by block.

use outrigger_net::internals::{
    Divergence, RebuildReason, Verdict, compare_histories, find_divergence,
};
use outrigger_net::{History, RebuildRisk};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{Epoch, EpochEntry, InstanceId, Lsn, RunningHash};
use proptest::prelude::*;

fn lsn(pages: u64) -> Lsn {
    Lsn(pages * PAGE_BYTES)
}

/// Returns the history of a log that ends at page `end`, with number, nonce and start page of each
/// epoch.
fn history(epochs: &[(u64, u128, u64)], end: u64) -> History {
    let entry = |&(number, nonce, start)| EpochEntry {
        epoch: Epoch { number, nonce },
        start: lsn(start),
        instance: InstanceId(1),
    };
    History { epochs: epochs.iter().map(entry).collect(), end: lsn(end), ..History::default() }
}

fn needs_base_backup(reason: RebuildReason) -> Verdict {
    Verdict::NeedsBaseBackup { reason }
}

#[test]
fn an_empty_replica_starts_at_zero_unless_the_log_was_recycled() {
    let mut primary = history(&[(1, 7, 1)], 10);
    assert_eq!(
        compare_histories(&primary, &History::default()),
        Verdict::Continue { at: Lsn::ZERO }
    );
    assert_eq!(
        compare_histories(&History::default(), &History::default()),
        Verdict::Continue { at: lsn(0) }
    );
    primary.start = lsn(2);
    let reason = RebuildReason::Recycled { divergence: Lsn::ZERO, start: lsn(2) };
    assert_eq!(compare_histories(&primary, &History::default()), needs_base_backup(reason));
}

#[test]
fn an_empty_replica_is_not_said_to_have_diverged() {
    let message = RebuildReason::Recycled { divergence: Lsn::ZERO, start: lsn(2) }.to_string();
    assert!(message.starts_with("the replica needs the log from 0/0 on"), "{message}");
}

#[test]
fn a_rebuild_is_free_of_risk_only_if_the_replica_is_known_to_be_behind() {
    let risk = |primary: &History, replica: &History| match compare_histories(primary, replica) {
        Verdict::NeedsBaseBackup { reason } => reason.risk(primary, replica),
        verdict => panic!("{verdict:?}"),
    };
    let committed = |epochs, end| History { commit: lsn(end), ..history(epochs, end) };
    let recycled = History { start: lsn(20), ..history(&[(1, 7, 1), (5, 9, 10)], 30) };
    assert_eq!(risk(&recycled, &History::default()), RebuildRisk::None);
    assert_eq!(risk(&recycled, &committed(&[(1, 7, 1)], 10)), RebuildRisk::None);
    assert_eq!(risk(&recycled, &committed(&[(1, 7, 1)], 11)), RebuildRisk::LosesCommits);

    let forgetful = History { start: lsn(20), ..history(&[(5, 9, 10)], 30) };
    assert_eq!(risk(&forgetful, &committed(&[(2, 7, 3)], 10)), RebuildRisk::Unproven);
    assert_eq!(risk(&forgetful, &committed(&[(2, 7, 3)], 11)), RebuildRisk::LosesCommits);
    assert_eq!(risk(&forgetful, &committed(&[(6, 7, 3)], 5)), RebuildRisk::LosesCommits);
}

#[test]
fn a_partial_first_segment_is_truncated_and_resent() {
    let primary = history(&[(1, 7, 1)], 10);
    let mut replica = history(&[], 1);
    assert_eq!(compare_histories(&primary, &replica), Verdict::Truncate { to: Lsn::ZERO });
    replica.commit = lsn(1);
    let reason = RebuildReason::BelowCommit { divergence: Lsn::ZERO, commit: lsn(1) };
    assert_eq!(compare_histories(&primary, &replica), needs_base_backup(reason));
}

#[test]
fn a_lagging_replica_continues_at_its_end() {
    let primary = history(&[(1, 7, 1), (2, 8, 5)], 10);
    for end in 2..=10 {
        let epochs: &[_] = if end > 5 { &[(1, 7, 1), (2, 8, 5)] } else { &[(1, 7, 1)] };
        assert_eq!(
            compare_histories(&primary, &history(epochs, end)),
            Verdict::Continue { at: lsn(end) }
        );
    }
}

#[test]
fn an_old_primary_truncates_to_the_divergence_point() {
    let primary = history(&[(1, 7, 1), (2, 8, 5)], 10);
    let replica = history(&[(1, 7, 1)], 9);
    assert_eq!(compare_histories(&primary, &replica), Verdict::Truncate { to: lsn(5) });
}

#[test]
fn equal_epoch_numbers_with_different_nonces_diverge() {
    let primary = history(&[(1, 7, 1), (2, 8, 5)], 10);
    let replica = history(&[(1, 7, 1), (2, 9, 5)], 10);
    assert_eq!(compare_histories(&primary, &replica), Verdict::Truncate { to: lsn(5) });
    let replica = history(&[(1, 7, 1), (2, 9, 4)], 10);
    assert_eq!(compare_histories(&primary, &replica), Verdict::Truncate { to: lsn(4) });
}

#[test]
fn a_replica_with_a_longer_common_log_is_ahead() {
    let primary = history(&[(1, 7, 1)], 6);
    let replica = history(&[(1, 7, 1), (2, 8, 8)], 10);
    assert_eq!(compare_histories(&primary, &replica), Verdict::ReplicaAhead { at: lsn(6) });
}

#[test]
fn no_truncation_below_the_commit_lsn_or_either_start() {
    let mut primary = history(&[(1, 7, 1), (2, 8, 5)], 10);
    let mut replica = history(&[(1, 7, 1)], 9);
    replica.commit = lsn(6);

    let reason = RebuildReason::BelowCommit { divergence: lsn(5), commit: lsn(6) };
    assert_eq!(compare_histories(&primary, &replica), needs_base_backup(reason));
    assert!(reason.is_alarm());
    assert!(reason.to_string().contains("ALARM"));

    replica.commit = lsn(5);
    replica.start = lsn(6);
    let reason = RebuildReason::BeforeReplicaStart { divergence: lsn(5), start: lsn(6) };
    assert_eq!(compare_histories(&primary, &replica), needs_base_backup(reason));

    replica.start = lsn(5);
    primary.start = lsn(5);
    assert_eq!(compare_histories(&primary, &replica), Verdict::Truncate { to: lsn(5) });

    primary.start = lsn(6);
    let reason = RebuildReason::Recycled { divergence: lsn(5), start: lsn(6) };
    assert_eq!(compare_histories(&primary, &replica), needs_base_backup(reason));
}

/// An administrator has promoted both replicas by force, each without the other, and both took
/// writes. Neither may overwrite the other, and both report the first block that differs.
#[test]
fn two_promoted_logs_report_where_they_diverge() {
    let one = Epoch { number: 2, nonce: 8 };
    let other = Epoch { number: 2, nonce: 9 };
    let mut primary = history(&[(1, 7, 1), (2, 8, 5)], 10);
    let mut replica = history(&[(1, 7, 1), (2, 9, 5)], 12);
    primary.commit = lsn(9);
    replica.commit = lsn(12);

    let reason = RebuildReason::BelowCommit { divergence: lsn(5), commit: lsn(12) };
    assert_eq!(compare_histories(&primary, &replica), needs_base_backup(reason));
    let divergence =
        Divergence { at: lsn(5), primary_epoch: Some(one), replica_epoch: Some(other) };
    assert_eq!(find_divergence(&primary, &replica), Some(divergence));
    assert!(divergence.to_string().contains(&lsn(5).to_string()), "{divergence}");

    // One log has more of the previous epoch, so the first different block is the first one of the
    // other's epoch.
    let replica = history(&[(1, 7, 1), (3, 9, 7)], 12);
    let divergence = Divergence {
        at: lsn(5),
        primary_epoch: Some(one),
        replica_epoch: Some(Epoch { number: 1, nonce: 7 }),
    };
    assert_eq!(find_divergence(&primary, &replica), Some(divergence));
    assert_eq!(find_divergence(&primary, &primary), None);
    assert_eq!(
        find_divergence(&primary, &history(&[(1, 7, 1)], 4)),
        None,
        "one log is a prefix of the other"
    );
}

#[test]
fn equal_ends_need_equal_hashes() {
    let primary = history(&[(1, 7, 1)], 6);
    let mut replica = primary.clone();
    assert_eq!(compare_histories(&primary, &replica), Verdict::Continue { at: lsn(6) });

    replica.hash = RunningHash(1);
    assert_eq!(
        compare_histories(&primary, &replica),
        needs_base_backup(RebuildReason::HashMismatch { at: lsn(6) })
    );
}

#[test]
fn without_a_common_epoch_a_base_backup_is_needed() {
    let primary = history(&[(5, 7, 20), (6, 8, 25)], 30);
    let replica = history(&[(1, 7, 1), (2, 8, 5)], 10);
    assert_eq!(
        compare_histories(&primary, &replica),
        needs_base_backup(RebuildReason::NoCommonEpoch)
    );
    // The same epoch with another start is another epoch.
    let replica = history(&[(5, 7, 19)], 30);
    assert_eq!(
        compare_histories(&primary, &replica),
        needs_base_backup(RebuildReason::NoCommonEpoch)
    );
}

#[test]
fn malformed_epoch_tables_are_rejected() {
    let primary = history(&[(1, 7, 1)], 6);
    let mut reversed = history(&[], 6);
    reversed.start = lsn(7);

    for replica in [
        history(&[(2, 7, 1), (1, 8, 2)], 6),
        history(&[(1, 7, 2), (2, 8, 2)], 6),
        history(&[(1, 7, 6)], 6),
        history(&[(0, 0, 1)], 6),
        reversed,
    ] {
        assert_eq!(
            compare_histories(&primary, &replica),
            needs_base_backup(RebuildReason::MalformedHistory)
        );
        assert_eq!(
            compare_histories(&replica, &primary),
            needs_base_backup(RebuildReason::MalformedHistory)
        );
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Block {
    Plain(u64),
    Begin(Epoch),
}

/// A log with one block per page. `is_primary` while it may append in its last epoch.
#[derive(Clone, Default, Debug)]
struct Log {
    blocks: Vec<Block>,
    start: usize,
    commit: usize,
    is_primary: bool,
}

impl Log {
    fn history(&self) -> History {
        let begin = |(at, block): (usize, &Block)| match block {
            Block::Begin(epoch) => {
                Some(EpochEntry { epoch: *epoch, start: lsn(at as u64), instance: InstanceId(1) })
            }
            Block::Plain(_) => None,
        };

        let hash = self.blocks.iter().fold(0_u128, |hash, block| {
            let value = match block {
                Block::Plain(value) => u128::from(*value),
                Block::Begin(epoch) => epoch.nonce << 32,
            };
            hash.wrapping_mul(1_000_003).wrapping_add(value + 1)
        });

        History {
            epochs: self.blocks.iter().enumerate().filter_map(begin).collect(),
            start: lsn(self.start as u64),
            end: lsn(self.blocks.len() as u64),
            hash: RunningHash(hash),
            commit: lsn(self.commit as u64),
            followed_epoch: 0,
            is_lost: false,
        }
    }

    fn last_number(&self) -> u64 {
        let begins = self.blocks.iter().filter_map(|block| match block {
            Block::Begin(epoch) => Some(epoch.number),
            Block::Plain(_) => None,
        });
        begins.max().unwrap_or(0)
    }
}

#[derive(Clone, Debug)]
enum Op {
    BecomePrimary { node: usize, skip: u64 },
    Append { node: usize, blocks: usize },
    Ship { from: usize, to: usize, blocks: usize },
    Truncate { node: usize, to: usize },
    Recycle { node: usize, to: usize },
    Commit { node: usize, to: usize },
}

const LOGS: usize = 3;

fn op() -> impl Strategy<Value = Op> {
    let node = 0..LOGS;
    prop_oneof![
        3 => (node.clone(), 1..3_u64).prop_map(|(node, skip)| Op::BecomePrimary { node, skip }),
        4 => (node.clone(), 1..4_usize).prop_map(|(node, blocks)| Op::Append { node, blocks }),
        8 => (node.clone(), node.clone(), 1..9_usize)
            .prop_map(|(from, to, blocks)| Op::Ship { from, to, blocks }),
        2 => (node.clone(), 0..20_usize).prop_map(|(node, to)| Op::Truncate { node, to }),
        1 => (node.clone(), 0..12_usize).prop_map(|(node, to)| Op::Recycle { node, to }),
        1 => (node, 0..12_usize).prop_map(|(node, to)| Op::Commit { node, to }),
    ]
}

/// Builds logs as they arise in a cluster: only a primary appends, and others replicate from it.
/// Epoch numbers may collide, but nonces do not.
fn build_logs(ops: &[Op]) -> Vec<Log> {
    let mut logs = vec![Log::default(); LOGS];
    let mut fresh = 0;
    for op in ops {
        fresh += 1;
        match *op {
            Op::BecomePrimary { node, skip } => {
                let number = logs[node].last_number() + skip;
                let log = &mut logs[node];
                if log.blocks.is_empty() {
                    log.blocks.push(Block::Plain(fresh * 100));
                }
                log.blocks.push(Block::Begin(Epoch { number, nonce: fresh.into() }));
                log.is_primary = true;
            }
            Op::Append { node, blocks } if logs[node].is_primary => {
                let more = (0..blocks as u64).map(|n| Block::Plain(fresh * 100 + n));
                logs[node].blocks.extend(more);
            }
            Op::Ship { from, to, blocks } => {
                let have = logs[to].blocks.len();
                if from != to && logs[from].blocks.starts_with(&logs[to].blocks) {
                    let more: Vec<_> =
                        logs[from].blocks.iter().skip(have).take(blocks).copied().collect();
                    logs[to].blocks.extend(more);
                    logs[to].is_primary = false;
                }
            }
            Op::Truncate { node, to } => {
                let log = &mut logs[node];
                if to < log.blocks.len() {
                    log.blocks.truncate(to.max(log.start).max(log.commit));
                    log.is_primary = false;
                }
            }
            Op::Recycle { node, to } => logs[node].start = to.min(logs[node].blocks.len()),
            Op::Commit { node, to } => logs[node].commit = to.min(logs[node].blocks.len()),
            Op::Append { .. } => {}
        }
    }

    logs
}

/// Returns the expected verdict by comparing the blocks.
fn expected_verdict(primary: &Log, replica: &Log) -> Verdict {
    let common = primary.blocks.iter().zip(&replica.blocks).take_while(|(a, b)| a == b).count();
    let shares_epoch =
        primary.blocks[..common].iter().any(|block| matches!(block, Block::Begin(_)));
    let start = replica.start;
    let end = replica.blocks.len();

    let divergence = if shares_epoch {
        common
    } else if replica.last_number() == 0 && start == 0 {
        0
    } else {
        return needs_base_backup(RebuildReason::NoCommonEpoch);
    };

    let at = lsn(divergence as u64);
    if divergence < replica.commit {
        needs_base_backup(RebuildReason::BelowCommit {
            divergence: at,
            commit: lsn(replica.commit as u64),
        })
    } else if divergence < start {
        needs_base_backup(RebuildReason::BeforeReplicaStart {
            divergence: at,
            start: lsn(start as u64),
        })
    } else if divergence < primary.start {
        needs_base_backup(RebuildReason::Recycled {
            divergence: at,
            start: lsn(primary.start as u64),
        })
    } else if end == divergence {
        Verdict::Continue { at }
    } else if primary.blocks.len() == divergence {
        Verdict::ReplicaAhead { at }
    } else {
        Verdict::Truncate { to: at }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn verdicts_match_a_block_by_block_comparison(
        ops in prop::collection::vec(op(), 0..40),
    ) {
        let logs = build_logs(&ops);
        for primary in &logs {
            for replica in &logs {
                let verdict = compare_histories(&primary.history(), &replica.history());
                let expected = expected_verdict(primary, replica);
                prop_assert_eq!(verdict, expected, "{:?} {:?}", primary, replica);
                if let Some(divergence) = find_divergence(&primary.history(), &replica.history()) {
                    let mut pairs = primary.blocks.iter().zip(&replica.blocks);
                    let differs = pairs.position(|(ours, theirs)| ours != theirs);
                    prop_assert_eq!(Some(divergence.at), differs.map(|at| lsn(at as u64)));
                }
            }
        }
    }

    #[test]
    fn following_a_verdict_makes_the_logs_equal(ops in prop::collection::vec(op(), 0..40)) {
        let logs = build_logs(&ops);
        for primary in &logs {
            for replica in &logs {
                let (Verdict::Continue { at } | Verdict::Truncate { to: at }) =
                    compare_histories(&primary.history(), &replica.history()) else { continue };
                let at = usize::try_from(at.0 / PAGE_BYTES).unwrap();
                prop_assert!(at >= replica.commit && at >= primary.start);
                let mut followed = replica.blocks[..at].to_vec();
                followed.extend_from_slice(&primary.blocks[at..]);
                prop_assert_eq!(&followed, &primary.blocks);
            }
        }
    }

    #[test]
    fn shorter_epoch_tables_give_the_same_verdict_or_need_a_base_backup(
        ops in prop::collection::vec(op(), 0..60),
        keep_mine in 1..4_usize,
        keep_theirs in 1..4_usize,
    ) {
        let newest = |log: &Log, keep: usize| {
            let mut history = log.history();
            let skip = history.epochs.len().saturating_sub(keep);
            history.epochs.drain(..skip);
            history
        };
        let logs = build_logs(&ops);
        for primary in &logs {
            for replica in &logs {
                let verdict = compare_histories(&newest(primary, keep_mine), &newest(replica, keep_theirs));
                prop_assert!(
                    verdict == expected_verdict(primary, replica)
                        || verdict == needs_base_backup(RebuildReason::NoCommonEpoch)
                );
            }
        }
    }
}
