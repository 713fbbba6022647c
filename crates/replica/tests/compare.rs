//! Comparison of two replicas: equal ones compare as equal, and the first difference is reported,
//! wherever it is.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::PairStore;
use outrigger_replica::internals::{
    Comparison, ComparisonAction, ComparisonReport, Difference, TransferResponse,
};
use outrigger_wal::internals::disk::{DiskExt, DiskOp, MemoryDisk};
use outrigger_wal::{Block, FileId, Lsn};

use crate::rebuild_support::{Primary, SEGMENT, Wire, apply, replica_of};

/// Another replica with the same log and state, which continues in an epoch of its own.
fn twin(primary: &mut Primary, epoch: u64) -> Primary {
    let disk = replica_of(&mut primary.disk);
    let store = Arc::new(PairStore::default());
    primary.blocks.iter().for_each(|block| apply(&*store, block));
    let mut twin = Primary::open(disk, store, epoch);
    twin.blocks.splice(0..0, primary.blocks.iter().cloned());
    twin
}

fn run(comparison: Comparison, replicas: [&mut Primary; 2], starts: [Lsn; 2]) -> ComparisonReport {
    let mut comparison = comparison;
    let mut wires = [Wire::new(1), Wire::new(2)];
    (replicas[0].start, replicas[1].start) = starts.into();

    for _ in 0..10_000 {
        let request = match comparison.next() {
            ComparisonAction::Done => return comparison.report().clone(),
            ComparisonAction::Send(request) => request,
        };

        let answers = [0, 1].map(|at| {
            let body = wires[at].carry(replicas[at], request.clone());
            TransferResponse::decode(&body).unwrap()
        });
        comparison.handle_responses(answers).unwrap();
    }

    panic!("the comparison does not end: {comparison:?}");
}

fn compare(one: &mut Primary, other: &mut Primary) -> ComparisonReport {
    run(Comparison::new(), [one, other], [Lsn::ZERO; 2])
}

fn filled() -> Primary {
    let mut primary = Primary::new(1);
    (0..3).for_each(|_| primary.fill(60));
    assert!(primary.log.end() > Lsn(4 * SEGMENT));
    primary
}

/// Finds the first different block by a plain search.
fn first_difference(one: &Primary, other: &Primary) -> Lsn {
    let blocks = one.blocks.iter().zip(&other.blocks);
    let mut parted = blocks.filter(|(a, b)| a.stored() != b.stored());
    parted.next().map(|(a, _)| a.lsn()).expect("the logs differ")
}

fn corrupt_byte(disk: &mut MemoryDisk, block: &Block, byte: u64) {
    // Bytes after the stored ones have no meaning.
    let at = block.lsn().0 + byte.min(block.stored().len() as u64 - 1);
    let file = FileId::Segment(at / SEGMENT);
    let at = at % SEGMENT;
    let old = disk.blocking().read(file, at, 1).unwrap()[0];
    let parts = vec![Bytes::copy_from_slice(&[old ^ 0x10])];
    disk.blocking().run(DiskOp::Write { file, at, parts, dsync: true }).unwrap();
}

#[test]
fn replicas_of_one_log_compare_equal() {
    let mut one = filled();
    let mut other = twin(&mut one, 2);

    // Both have the same epoch, like a mirror and its primary.
    let mut one = twin(&mut one, 2);
    let report = compare(&mut one, &mut other);
    assert_eq!(report.difference, None, "{report:?}");
    assert_eq!((report.from, report.to), (Lsn::ZERO, one.log.commit()));
    assert_eq!(report.hash, one.log.hash());

    let stored = one.blocks.iter().map(|block| block.stored().len() as u64).sum::<u64>();
    // The first block of the log was created before there was a log to seal it.
    assert!(report.stored_bytes >= stored && report.blocks >= one.blocks.len() as u64);

    // One log begins later.
    let report = run(Comparison::new(), [&mut one, &mut other], [Lsn::ZERO, Lsn(2 * SEGMENT)]);
    assert_eq!((report.difference, report.from), (None, Lsn(2 * SEGMENT)));
}

#[test]
fn diverged_logs_report_the_first_differing_block() {
    // Both replicas were promoted by force. Their nonces differ, or are the same, as on two
    // machines that were created from one image. Both continued for a short time or for whole
    // segments.
    for (epoch, rows) in [(2, 1), (2, 100), (3, 1), (3, 100)] {
        let mut common = filled();
        let mut one = twin(&mut common, 2);
        let mut other = twin(&mut common, epoch);
        for row in 0..3 {
            one.put(&format!("same-{row}"), b"same");
            other.put(&format!("same-{row}"), b"same");
        }

        for row in 0..rows {
            one.put(&format!("one-{row}"), &[1; 30_000]);
            other.put(&format!("other-{row}"), &[2; 40_000]);
        }

        let at = first_difference(&one, &other);
        for comparison in [Comparison::new(), Comparison::of_headers()] {
            let report = run(comparison, [&mut one, &mut other], [Lsn::ZERO; 2]);
            let Some(Difference::Block { at: found, blocks }) = report.difference else {
                panic!("{report:?}")
            };
            assert_eq!((found, blocks.map(|block| block.unwrap().from)), (at, [at; 2]));
        }

        // If the first different block was recycled, the comparison reports that.
        let after = Lsn((at.0 / SEGMENT + 1) * SEGMENT);
        if one.log.end() > after && other.log.end() > after {
            let report = run(Comparison::new(), [&mut one, &mut other], [after, Lsn::ZERO]);
            assert_eq!(report.difference, Some(Difference::Recycled { before: after }));
        }
    }
}

#[test]
fn an_unreadable_block_is_reported_with_its_replica() {
    let mut common = filled();
    let mut one = twin(&mut common, 2);
    let count = one.blocks.len();

    // The first block of a segment, a header and a payload; in the last segment and in earlier
    // ones.
    let head = one.blocks.iter().position(|block| block.lsn() == Lsn(2 * SEGMENT)).unwrap();
    for (at, byte) in [(0, 3), (head, 200), (count / 2, 40), (count - 4, 96), (count - 1, 5)] {
        let mut other = twin(&mut common, 2);
        let block = other.blocks[at].clone();
        corrupt_byte(&mut other.disk, &block, byte);

        let report = compare(&mut one, &mut other);
        let Some(Difference::Corrupt { replica, at, .. }) = report.difference else {
            panic!("{report:?}")
        };
        assert_eq!((replica, at), (1, block.lsn()));
    }
}
