//! Blocks that continue a log: a mirror accepts from its primary exactly what recovery accepts from
//! a disk.

use outrigger_wal::internals::disk::{MemoryDisk, OpId};
use outrigger_wal::internals::format::{EpochBegin, SegmentHead};
use outrigger_wal::internals::{DurabilityEvidence, Log, recover};
use outrigger_wal::{Block, Epoch, Error, InstanceId, LogOptions, Lsn, Micros, Seal, ShardId};

use crate::support::*;

/// Name of the case, the log so far, the next block, and whether that block continues the log.
type Case = (&'static str, Sealer, Block, bool);

fn head_of(log: &Sealer) -> SegmentHead {
    SegmentHead {
        log: LOG,
        shard: SHARD,
        segment_bytes: SEGMENT,
        start: log.at,
        predecessor_end: log.at,
        predecessor_hash: log.hash,
        epochs: log.epochs.clone(),
    }
}

/// Returns the first block of epoch `number` after `log`. The block names `previous` as the epoch
/// before it.
fn begin(log: &Sealer, number: u64, previous: u64) -> Block {
    let epoch = Epoch { number, nonce: 9 };
    let previous = Epoch { number: previous, nonce: 8 };
    let begin = EpochBegin { epoch, instance: THERE, from: log.at, previous };
    Block::epoch_begin(&begin, &Seal { epoch: number, ..log.seal() })
}

fn within_a_segment() -> Vec<Case> {
    let mut log = Sealer::begun_by(THERE);
    log.data(5_000);
    log.mark_all_durable();

    let seal = log.seal();
    let beyond = log.at.saturating_add(4096);
    let watermark = |seal: Seal| Block::watermark(&seal);
    let other_hash = outrigger_wal::RunningHash(7);
    let crossing = u32::try_from(log.room() + 4096).unwrap();
    let cases = [
        ("the next block", watermark(seal), true),
        ("a block of another position", watermark(Seal { lsn: beyond, ..seal }), false),
        ("another history", watermark(Seal { hash_before: other_hash, ..seal }), false),
        ("another epoch", watermark(Seal { epoch: 2, ..seal }), false),
        ("a durable LSN after its own", watermark(Seal { durable: beyond, ..seal }), false),
        ("a commit LSN after its own", watermark(Seal { commit: beyond, ..seal }), false),
        ("a pad to the segment's end", Block::pad(crossing - 4096, &seal), true),
        ("a pad past the segment's end", Block::pad(crossing, &seal), false),
        ("a head inside a segment", Block::segment_head(&head_of(&log), &seal), false),
        ("the next epoch", begin(&log, 2, 1), true),
        ("a later epoch", begin(&log, 5, 1), true),
        ("the same epoch again", begin(&log, 1, 0), false),
        ("an epoch whose predecessor is missing", begin(&log, 5, 4), false),
    ];
    cases.into_iter().map(|(name, block, fits)| (name, log.clone(), block, fits)).collect()
}

fn at_a_segments_start() -> Vec<Case> {
    let mut log = Sealer::begun_by(THERE);
    log.pad();
    let head = head_of(&log);
    let next = Epoch { number: 2, nonce: 9 };
    let entry = outrigger_wal::EpochEntry { epoch: next, start: log.at, instance: THERE };
    let begun = SegmentHead { epochs: [log.epochs.clone(), vec![entry]].concat(), ..head.clone() };
    let sealed =
        |head: SegmentHead, epoch| Block::segment_head(&head, &Seal { epoch, ..log.seal() });
    let other_start = SegmentHead { predecessor_end: Lsn(SEGMENT / 2), ..head.clone() };
    let other_hash =
        SegmentHead { predecessor_hash: outrigger_wal::RunningHash(7), ..head.clone() };
    let cases = [
        ("a segment's head", sealed(head.clone(), 1), true),
        ("no head", Block::watermark(&log.seal()), false),
        ("another shard", sealed(SegmentHead { shard: ShardId(9), ..head.clone() }, 1), false),
        (
            "another size",
            sealed(SegmentHead { segment_bytes: SEGMENT / 2, ..head.clone() }, 1),
            false,
        ),
        ("another end before it", sealed(other_start, 1), false),
        ("another hash before it", sealed(other_hash, 1), false),
        ("a head that begins an epoch", sealed(begun.clone(), 2), true),
        ("a head of an epoch that it does not begin", sealed(head, 2), false),
        ("a head that begins another epoch than its own", sealed(begun.clone(), 3), false),
    ];
    let mut cases: Vec<Case> =
        cases.into_iter().map(|(name, block, fits)| (name, log.clone(), block, fits)).collect();

    // After a head that begins an epoch comes its EpochBegin, with the same epoch and primary.
    let mut after = log.clone();
    after.epoch = next;
    after.push(sealed(begun, 2));
    for (name, nonce, instance, fits) in [
        ("the epoch that its head began", 9, THERE, true),
        ("another epoch than its head began", 8, THERE, false),
        ("another primary than its head named", 9, HERE, false),
    ] {
        let epoch = Epoch { number: 2, nonce };
        let begin = EpochBegin { epoch, instance, from: log.at, previous: log.epoch };
        let block = Block::epoch_begin(&begin, &after.seal());
        cases.push((name, after.clone(), block, fits));
    }
    cases
}

#[test]
fn mirror_and_recovery_accept_the_same_blocks() {
    // If a mirror accepted a block that recovery then refuses, that mirror would be corrupt at
    // every later start. So both share one set of rules, and each case is given to both.
    for (name, log, block, fits) in within_a_segment().into_iter().chain(at_a_segments_start()) {
        let known = options(HERE, DurabilityEvidence::default());
        let mut disk = MemoryDisk::new();
        log.write(&mut disk);
        let recovered = recover(&mut disk, &known).unwrap().unwrap();
        assert_eq!(recovered.end, log.at, "{name}");
        let mut mirror = Log::new(recovered, LogOptions::default(), OpId(0));
        let received = mirror.receive(Micros(0), block.clone());
        assert_eq!(received.is_ok(), fits, "{name}: {received:?}");
        if let Err(error) = received {
            assert!(matches!(error, Error::OutOfOrder { .. }), "{name}: {error}");
            assert_eq!((mirror.end(), mirror.hash()), (log.at, log.hash), "{name}");
        }

        write_block(&mut disk, &block);
        let found = recover(&mut disk, &known).unwrap().unwrap();
        let end = if fits { block.end() } else { log.at };
        assert_eq!(found.end, end, "{name}, on a disk");
        if fits {
            assert_eq!((mirror.end(), mirror.hash()), (found.end, found.hash), "{name}");
            assert_eq!((mirror.epochs(), mirror.epoch().number), (&*found.epochs, block.epoch()));
        }
    }
}

#[test]
fn sealed_header_claims_nothing_past_its_own_lsn() {
    // A replica may know of commits after its own end, and still become primary with an accepted
    // data loss. Its first block must not claim those commits, because such a block would be
    // invalid.
    let mut log = Sealer::begun_by(THERE);
    log.data(5_000);

    let mut disk = MemoryDisk::new();
    log.write(&mut disk);
    let mut control = log.control();
    control.commit = durable_mark(1, log.at.saturating_add(100_000));

    let recovered = recover(&mut disk, &options(HERE, control)).unwrap().unwrap();
    assert!(recovered.commit > recovered.end);
    let mut mirror = Log::new(recovered, LogOptions::default(), OpId(0));
    mirror.begin_epoch(Epoch { number: 2, nonce: 2 }, InstanceId(1)).unwrap();

    let mut sealed = Vec::new();
    let mut out = Vec::new();
    mirror.poll(Micros(0), &mut sealed, &mut out);

    for block in &sealed {
        assert!(Block::open(block.stored().clone(), block.lsn(), LOG).is_ok());
        assert_eq!((block.durable(), block.commit()), (log.at, block.lsn()));
    }
    assert_eq!(sealed.len(), 1);
}
