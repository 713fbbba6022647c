//! Performs a handshake between two arbitrary peers, and compares two arbitrary histories.
//!
//! Both peers must negotiate the same parameters, and support them. A refusal must name a true
//! reason. Histories are generated as epochs produce them, so their divergence point is known. The
//! verdict must name that point or none, and never one below the commit LSN of the replica.

use outrigger_net::internals::{
    LocalIdentity, Negotiated, RebuildReason, Verdict, check_hello, check_welcome,
    compare_histories,
};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{ClusterId, Epoch, EpochEntry, InstanceId, LogId, Lsn, RunningHash, ShardId};

/// Runs the target once.
pub(crate) fn run(input: &[u8]) {
    let mut input = Input(input);
    check_handshake(&mut input);
    check_histories(&mut input);

    // A peer can also send arbitrary histories.
    let mine = any_history(&mut input);
    let theirs = any_history(&mut input);
    if let Some(at) = continues_at(&compare_histories(&mine, &theirs)) {
        assert!(at >= theirs.commit && at <= mine.end.min(theirs.end));
    }
}

/// The remaining input bytes, followed by zeros.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn below(&mut self, n: u8) -> u64 {
        u64::from(self.byte() % n)
    }

    /// Returns two small numbers in any order.
    fn range(&mut self) -> (u16, u16) {
        let byte = self.byte();
        (u16::from(byte & 3), u16::from(byte >> 2 & 3))
    }
}

fn any_peer(input: &mut Input<'_>) -> LocalIdentity {
    let places = input.byte();
    let features = input.byte();
    LocalIdentity {
        cluster: ClusterId(u128::from(places & 15 == 15)),
        shard: ShardId(i32::from(places >> 4 == 15)),
        instance: InstanceId(input.below(4).into()),
        log: LogId(input.below(3).into()),
        capabilities: Capabilities {
            protocols: input.range(),
            required_features: u64::from(features & 3 & features >> 2),
            optional_features: u64::from(features >> 4),
            block_formats: input.range(),
            max_block_bytes: [0, 4095, 4096, 1 << 20][usize::from(input.byte() % 4)],
        },
    }
}

fn check_handshake(input: &mut Input<'_>) {
    let caller = any_peer(input);
    let called = any_peer(input);
    let role =
        [Role::Primary, Role::Instance, Role::Client, Role::Operator][input.below(4) as usize];
    let to = InstanceId(input.below(4).into());
    let envelope = Envelope { cluster: caller.cluster, shard: caller.shard, ..Envelope::default() };

    let hello = Message::Hello {
        role,
        from: caller.instance,
        to,
        log: caller.log,
        capabilities: caller.capabilities,
        history: History::default(),
    };

    match check_hello(&called, &envelope, &hello) {
        Ok(chosen) => {
            assert!((caller.cluster, caller.shard) == (called.cluster, called.shard));
            assert!(to == called.instance || to == InstanceId::default());
            assert_supported(&chosen, &caller.capabilities, &called.capabilities);

            let is_copy = called.log == LogId::default() || called.log == caller.log;
            assert!(role != Role::Primary || is_copy && chosen.max_block_bytes >= 4096);
            let welcome = Message::Welcome {
                from: called.instance,
                protocol: chosen.protocol,
                capabilities: called.capabilities,
                history: History::default(),
            };
            let checked = check_welcome(&caller, &envelope, &hello, &envelope, &welcome);
            assert_eq!(checked, Ok(chosen), "the peers negotiated different parameters");
        }
        Err((reason, text)) => {
            assert!(!text.is_empty());
            let differ = match reason {
                RefusalReason::WrongCluster => caller.cluster != called.cluster,
                RefusalReason::WrongShard => caller.shard != called.shard,
                RefusalReason::NoCommonVersion => {
                    !ranges_overlap(caller.capabilities.protocols, called.capabilities.protocols)
                }
                RefusalReason::NoCommonFormat => !ranges_overlap(
                    caller.capabilities.block_formats,
                    called.capabilities.block_formats,
                ),
                _ => true,
            };
            assert!(differ, "refused with the wrong reason {reason:?}");
        }
    }
}

fn assert_supported(chosen: &Negotiated, one: &Capabilities, other: &Capabilities) {
    for side in [one, other] {
        let (lowest, highest) = side.protocols;
        assert!((lowest..=highest).contains(&chosen.protocol));
        assert_eq!(side.required_features & !chosen.features, 0, "a required feature is missing");
        assert_eq!(chosen.features & !(side.required_features | side.optional_features), 0);
        assert!(chosen.max_block_bytes <= side.max_block_bytes);
    }
}

fn ranges_overlap(one: (u16, u16), other: (u16, u16)) -> bool {
    (one.0..=one.1).any(|version| (other.0..=other.1).contains(&version))
}

/// The log of one replica: its epochs and its end.
#[derive(Clone, Default)]
struct Branch {
    epochs: Vec<EpochEntry>,
    end: Lsn,
}

impl Branch {
    /// Adds epochs that no other branch has.
    fn add_epochs(&mut self, input: &mut Input<'_>, branch: u64) {
        for _ in 0..input.below(4) {
            let last = self.epochs.last().map_or(0, |entry| entry.epoch.number);
            let number = last + 1 + input.below(2);
            let epoch = Epoch { number, nonce: u128::from(branch) << 64 | u128::from(self.end.0) };
            self.epochs.push(EpochEntry { epoch, start: self.end, instance: InstanceId(1) });
            self.write(1 + input.below(3));
        }
    }

    fn write(&mut self, pages: u64) {
        self.end = Lsn(self.end.0 + pages * PAGE_BYTES);
    }

    /// Removes some of the last epochs, or adds log to the one that is then the last.
    fn shorten(&mut self, input: &mut Input<'_>) {
        let kept = input.below(5) as usize;
        if let Some(next) = self.epochs.get(kept.max(1)) {
            self.end = next.start;
            self.epochs.truncate(kept.max(1));
        }

        if !self.epochs.is_empty() {
            self.write(input.below(3));
        }
    }

    fn epoch_at(&self, at: Lsn) -> Option<&EpochEntry> {
        self.epochs.iter().rfind(|entry| entry.start <= at)
    }

    /// Returns the history that the replica sends. It may lack older epochs, and the beginning of
    /// its log may be recycled.
    fn history(&self, input: &mut Input<'_>) -> History {
        let forgotten = (input.byte() / 64) as usize % self.epochs.len().max(1);
        let part = |n: u8| Lsn(self.end.0 / PAGE_BYTES * u64::from(n) / 256 * PAGE_BYTES);
        let last = self.epochs.last().map_or(0, |entry| entry.epoch.nonce);
        History {
            epochs: self.epochs[forgotten..].to_vec(),
            start: part(input.byte().saturating_sub(128)),
            end: self.end,
            hash: RunningHash(last ^ u128::from(self.end.0) << 32),
            commit: part(input.byte()),
            followed_epoch: 0,
            is_lost: false,
        }
    }
}

fn check_histories(input: &mut Input<'_>) {
    let mut shared = Branch::default();
    shared.add_epochs(input, 1);
    let mut mine = shared.clone();
    let mut theirs = shared;
    mine.shorten(input);
    mine.add_epochs(input, 2);
    theirs.shorten(input);
    theirs.add_epochs(input, 3);

    let mut divergence = Lsn::ZERO;
    while divergence < mine.end.min(theirs.end)
        && mine.epoch_at(divergence) == theirs.epoch_at(divergence)
    {
        divergence = Lsn(divergence.0 + PAGE_BYTES);
    }

    let mine = mine.history(input);
    let theirs = theirs.history(input);
    let verdict = compare_histories(&mine, &theirs);
    match verdict {
        Verdict::Continue { at } => assert_eq!((at, theirs.end), (divergence, divergence)),
        Verdict::Truncate { to } => assert!(to == divergence && to < theirs.end && to < mine.end),
        Verdict::ReplicaAhead { at } => {
            assert!(at == divergence && at == mine.end && at < theirs.end)
        }
        Verdict::NeedsBaseBackup { reason } => match reason {
            RebuildReason::NoCommonEpoch => {
                assert!(mine.epochs.iter().all(|entry| !theirs.epochs.contains(entry)));
            }
            RebuildReason::Recycled { divergence: at, start } => {
                assert!(at == divergence && at < start)
            }
            RebuildReason::BeforeReplicaStart { divergence: at, start } => {
                assert!(at == divergence && at < start)
            }
            RebuildReason::BelowCommit { divergence: at, commit } => {
                assert!(at == divergence && at < commit)
            }
            other => panic!("unexpected {other:?} for two valid histories"),
        },
        other => panic!("unknown verdict {other:?}"),
    }

    assert!(continues_at(&verdict).is_none_or(|at| at >= theirs.commit));
}

/// Returns the LSN at which the replica continues.
fn continues_at(verdict: &Verdict) -> Option<Lsn> {
    match verdict {
        Verdict::Continue { at } | Verdict::Truncate { to: at } | Verdict::ReplicaAhead { at } => {
            Some(*at)
        }
        _ => None,
    }
}

/// Returns a history of arbitrary numbers.
fn any_history(input: &mut Input<'_>) -> History {
    let mut lsn =
        || Lsn([0, 4096, u64::MAX][input.below(8).min(2) as usize] ^ u64::from(input.byte()));
    let start = lsn();
    let end = lsn();
    let commit = lsn();

    let mut epochs = Vec::new();
    for _ in 0..input.below(5) {
        let epoch = Epoch { number: input.below(8), nonce: input.below(3).into() };
        epochs.push(EpochEntry { epoch, start: Lsn(input.below(200)), instance: InstanceId(1) });
    }
    History { epochs, start, end, hash: RunningHash(0), commit, ..History::default() }
}
