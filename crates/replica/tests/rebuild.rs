//! Rebuild of a replica from another one: which data is fetched, which sources are refused, and a
//! kill at every operation.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use outrigger_net::ConfigVersion;
use outrigger_net::internals::ConnectionId;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::StateStore;
use outrigger_replica::internals::{
    BackupRefused, BlockRange, ChunkRange, ControlFile, OldStore, OpenParams, RebuildAction,
    RebuildError, RebuildPlan, RebuildStep, RebuildTarget, Staging, TransferRequest,
    TransferResponse, TransferServer, UnrepairedRange,
};
use outrigger_wal::internals::disk::{DiskExt, DiskOp};
use outrigger_wal::{DurableMark, Epoch, FileId, InstanceId, LogId, Lsn, Micros};

use crate::rebuild_support::{
    CONNECTION, Directory, Fuse, PRIMARY, Primary, REPLICA, SEGMENT, Wire, body, check_rebuilt,
    identity, plan, short_plan, unchanged,
};

fn filled(rows: u32) -> Primary {
    let mut primary = Primary::new(1);
    primary.fill(rows);
    primary
}

#[test]
fn a_full_rebuild_reproduces_its_source() {
    let mut primary = filled(200);
    let mut directory = Directory::default();
    let mut wire = Wire::new(1);
    let target = wire.run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    let progress = target.progress();
    assert_eq!(progress.received_bytes, wire.moved_bytes);

    let given = primary.given[&REPLICA];
    assert!(given < wire.moved_bytes && given > wire.moved_bytes / 10 * 9, "{given}: {progress:?}");
    assert_eq!(progress.done_bytes, progress.total_bytes, "{progress:?}");

    let log_start = check_rebuilt(&mut primary, &mut directory).0 / SEGMENT * SEGMENT;
    assert!(log_start > 0, "this test needs a log with several segments");
    assert_eq!(primary.held.len(), 1, "the log is retained until the replica streams");
    assert!(primary.held.values().all(|from| from.0 == log_start));
}

/// Returns a primary whose snapshot lies in the sixth segment or later.
fn retaining(from: Lsn) -> Primary {
    let mut primary = Primary::new(1);
    while primary.log.durable().0 < 5 * SEGMENT {
        primary.put("message", &[7; 100_000]);
    }
    primary.readers_need = from;
    primary
}

fn rebuilt_log_start(primary: &mut Primary) -> Lsn {
    let mut directory = Directory::default();
    Wire::new(1).run(primary, &mut directory, short_plan(), unchanged).unwrap();
    check_rebuilt(primary, &mut directory);

    let start = directory.control().retain_from;
    assert_eq!(primary.held[&REPLICA], start);
    start
}

/// A rebuild once copied the log only from its snapshot on, so replacing every disk in turn lost
/// the records that consumers had yet to read.
#[test]
fn a_rebuild_copies_the_log_that_its_source_keeps_for_readers() {
    assert_eq!(rebuilt_log_start(&mut retaining(Lsn::ZERO)), Lsn::ZERO);
    assert_eq!(rebuilt_log_start(&mut retaining(Lsn(2 * SEGMENT + 9))), Lsn(2 * SEGMENT));

    let mut recycled = retaining(Lsn::ZERO);
    let start = recycled.log.recycle_below(Lsn(SEGMENT + 1), &mut Vec::new());
    assert_eq!((start, rebuilt_log_start(&mut recycled)), (Lsn(SEGMENT), Lsn(SEGMENT)));
}

#[test]
fn retained_log_that_cannot_be_repaired_does_not_prevent_a_rebuild() {
    let mut primary = retaining(Lsn::ZERO);
    primary.corrupt_ranges.push(UnrepairedRange {
        from: Lsn(SEGMENT + 4096),
        to: Lsn(2 * SEGMENT),
        cause: "checksum".to_owned(),
        is_lost_everywhere: false,
    });
    assert_eq!(rebuilt_log_start(&mut primary), Lsn(2 * SEGMENT));
}

#[test]
fn fetched_log_is_reused_when_the_retained_log_has_moved_on() {
    let mut primary = retaining(Lsn::ZERO);
    let mut directory = Directory::default();
    let mut wire = Wire::new(1);
    let lose_session = |wire: &mut Wire, primary: &mut Primary, _: &mut RebuildTarget, answer| {
        if primary.readers_need == Lsn::ZERO && wire.moved_bytes > 4 * SEGMENT {
            primary.readers_need = Lsn(SEGMENT + 1);
            wire.source = TransferServer::new(identity(PRIMARY), 77, 0);
        }
        answer
    };
    wire.run(&mut primary, &mut directory, short_plan(), lose_session).unwrap();

    check_rebuilt(&mut primary, &mut directory);
    assert_eq!((wire.asked["open"], directory.control().retain_from), (2, Lsn(SEGMENT)));
    assert!(wire.moved_bytes < 6 * SEGMENT, "{} bytes were sent", wire.moved_bytes);
}

/// Two words of the value cancel XXH3's public constants, so their upper halves can be exchanged
/// without changing that hash of the chunk.
#[test]
fn a_client_cannot_make_a_stale_chunk_pass_for_the_current_one() {
    let value = |first: &[u8], second: &[u8]| {
        // The row fills a chunk of 4,096 bytes: key and value, each after its length.
        let mut range = [&[2, 0, 0, 0][..], b"rk", &4086_u32.to_le_bytes(), &[b'.'; 4086]].concat();
        range[64..72].copy_from_slice(&[b"\x7c\x01\x81\x2c", first].concat());
        range[128..136].copy_from_slice(&[b"\xde\xd4\x6d\xe9", second].concat());
        range
    };

    let old = value(b"0001", b"9999");
    let new = value(b"9999", b"0001");
    assert_eq!(xxhash_rust::xxh3::xxh3_128(&old), xxhash_rust::xxh3::xxh3_128(&new));

    let mut primary = Primary::new(1);
    let mut wire = Wire::new(1);
    primary.put("rk", &old[10..]);

    let mut directory = Directory::replica_of(&mut primary);
    primary.put("rk", &new[10..]);
    wire.run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    assert_eq!(directory.store.unwrap().get(b"rk").unwrap(), new[10..]);
}

/// Runs a rebuild that sends requests ahead, so that the source is always some requests further.
/// The chunk with number `flipped` arrives with a flipped bit.
fn run_with_prefetch(
    wire: &mut Wire,
    primary: &mut Primary,
    directory: &mut Directory,
    plan: RebuildPlan,
    flipped: Option<usize>,
) -> (u32, usize) {
    let mut target = RebuildTarget::open(directory, plan).unwrap();
    let mut known: Vec<(TransferRequest, Bytes)> = Vec::new();
    let mut used = 0;
    let mut chunks = 0;

    for _ in 0..100_000 {
        match target.next(wire.now, directory).unwrap() {
            RebuildAction::Ready => return (used, known.len()),
            RebuildAction::Continue => {}
            RebuildAction::Wait(until) => wire.now = until,
            RebuildAction::Send(body) => {
                let soon = target.upcoming_requests();
                let before = known.iter().position(|(asked, _)| *asked == body);
                let (_, mut answer) = match before {
                    Some(at) => known.remove(at),
                    None => (body.clone(), wire.carry(primary, body)),
                };

                used += u32::from(before.is_some());
                for body in soon {
                    if !known.iter().any(|(asked, _)| *asked == body) {
                        known.push((body.clone(), wire.carry(primary, body)));
                    }
                }

                if matches!(TransferResponse::decode(&answer), Ok(TransferResponse::Chunk { .. })) {
                    if flipped == Some(chunks) {
                        let mut bytes = answer.to_vec();
                        *bytes.last_mut().unwrap() ^= 1;
                        answer = bytes.into();
                    }
                    chunks += 1;
                }

                target.handle_response(wire.now, directory, answer).unwrap();
            }
        }
    }

    panic!("the rebuild does not end");
}

#[test]
fn prefetched_requests_match_the_next_requests() {
    for old in [true, false] {
        let mut primary = filled(3000);
        let mut wire = Wire::new(1);
        let mut directory =
            if old { Directory::replica_of(&mut primary) } else { Directory::default() };
        for row in (0..3000).step_by(3) {
            primary.put(&format!("row-{row:05}"), b"changed");
        }

        let (used, left) = run_with_prefetch(&mut wire, &mut primary, &mut directory, plan(), None);
        assert!(used > 50, "{used}");
        assert_eq!(left, 0, "a prefetched response that no request used");
        check_rebuilt(&mut primary, &mut directory);
    }
}

#[test]
fn a_file_outside_the_store_or_listed_twice_is_refused() {
    let mut primary = filled(5);
    for name in ["../control-0", "/etc/passwd", "pairs", "pairs/."] {
        let add = |_: &mut Wire, _: &mut Primary, _: &mut RebuildTarget, answer: Bytes| {
            let mut response = TransferResponse::decode(&answer).unwrap();
            match &mut response {
                TransferResponse::BackupOpened(info) => info.file_count += 1,
                TransferResponse::Files(files) => {
                    files.push(files[0].clone());
                    files[1].name = name.to_owned();
                    files[1].bytes = 0;
                }
                _ => return answer,
            }
            body(&response)
        };
        let ended = Wire::new(1).run(&mut primary, &mut Directory::default(), plan(), add);
        assert!(matches!(ended, Err(RebuildError::InvalidResponse(_))), "{name}: {ended:?}");
    }
}

#[test]
fn a_list_of_files_beyond_its_bounds_is_refused_at_once() {
    let mut primary = filled(5);
    for (fault, lists) in [("endless", 0), ("long name", 1), ("more files", 1), ("more bytes", 1)] {
        let lie = |_: &mut Wire, _: &mut Primary, _: &mut RebuildTarget, answer: Bytes| {
            let mut response = TransferResponse::decode(&answer).unwrap();
            match (fault, &mut response) {
                ("endless", TransferResponse::BackupOpened(info)) => info.file_count = usize::MAX,
                ("long name", TransferResponse::BackupOpened(info)) => info.file_count += 1,
                ("long name", TransferResponse::Files(files)) if !files.is_empty() => {
                    files[0].name = "x".repeat(1000);
                }
                ("more files", TransferResponse::Files(files)) => {
                    files.push(files[0].clone());
                    files[1].name = "another".to_owned();
                    files[1].bytes = 0;
                }
                ("more bytes", TransferResponse::Files(files)) => files[0].bytes += 1,
                _ => return answer,
            }
            body(&response)
        };

        let mut wire = Wire::new(1);
        let ended = wire.run(&mut primary, &mut Directory::default(), plan(), lie);
        assert!(matches!(ended, Err(RebuildError::InvalidResponse(_))), "{fault}: {ended:?}");
        assert_eq!(wire.asked.get("list").copied().unwrap_or(0), lists, "{fault}");
    }
}

#[test]
fn a_corrupt_chunk_is_refetched_while_prefetching() {
    for flipped in [0, 5, 15, 16, 17, 40] {
        let mut primary = filled(3000);
        let mut directory = Directory::default();
        let mut wire = Wire::new(1);
        run_with_prefetch(&mut wire, &mut primary, &mut directory, plan(), Some(flipped));
        assert!(wire.asked["chunk"] > 50, "{:?}", wire.asked);
        check_rebuilt(&mut primary, &mut directory);
    }
}

#[test]
fn a_rebuild_waits_for_disk_space_and_changes_nothing() {
    let mut primary = filled(200);
    let mut directory = Directory::replica_of(&mut primary);
    let room = Arc::clone(&directory.room_bytes);
    let before = directory.control();
    room.store(10_000, Ordering::Relaxed);

    let mut refused = 0;
    let make_room =
        |wire: &mut Wire, _: &mut Primary, target: &mut RebuildTarget, answer: Bytes| {
            if target.waiting_for().is_some_and(|text| text.contains("room for 10000")) {
                refused += 1;
                assert!(!wire.asked.contains_key("list"));
                if refused == 3 {
                    room.store(1 << 30, Ordering::Relaxed);
                }
            }
            answer
        };

    let mut wire = Wire::new(1);
    wire.run(&mut primary, &mut directory, plan(), make_room).unwrap();
    assert_eq!((refused, wire.asked["open"]), (3, 4));
    assert_ne!(directory.control(), before);
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn an_empty_state_and_log_can_be_rebuilt() {
    let mut primary = Primary::new(1);
    let mut directory = Directory::default();
    let mut wire = Wire::new(1);
    wire.run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn a_rebuild_killed_at_any_operation_resumes_and_never_starts_half_done() {
    // Once with an old replica in the directory, and once with an empty directory. The process is
    // killed at its first write operation, continued and killed at its second one, and so on, until
    // it reaches the end.
    for old in [true, false] {
        let mut primary = filled(60);
        let mut directory =
            if old { Directory::replica_of(&mut primary) } else { Directory::default() };
        primary.put("row-00007", b"changed");
        primary.put("row-00050", b"changed");

        let before = directory.store.clone();
        let had = old.then(|| directory.control());
        let mut came_through = false;
        for operations in 0..4000 {
            let fuse = Fuse::of(operations);
            directory.with_fuse(&fuse);

            // Each process finds a source that does not know the earlier sessions.
            let mut wire = Wire::new(1000 * u64::try_from(operations).unwrap());
            let end = wire.run(&mut primary, &mut directory, short_plan(), unchanged);
            if end.is_ok() {
                came_through = true;
                break;
            }

            assert!(fuse.is_used_up(), "{:?}", end.err());
            let placed =
                directory.store.as_ref().map(Arc::as_ptr) != before.as_ref().map(Arc::as_ptr);
            if directory.is_unfinished() {
                continue;
            }

            // The replica would start, so it must be the old one, or complete.
            if placed {
                came_through = true;
                break;
            }

            match &had {
                Some(had) => assert_eq!(directory.control(), *had, "{operations}"),
                None => assert!(!directory.has_control(), "{operations}"),
            }
        }

        assert!(came_through);
        directory.with_fuse(&Fuse::of(i64::MAX));
        check_rebuilt(&mut primary, &mut directory);
    }
}

#[test]
fn a_rebuild_killed_once_at_each_operation_reaches_the_same_state() {
    for operations in 0.. {
        let mut primary = filled(40);
        let mut directory = Directory::replica_of(&mut primary);
        primary.put("row-00011", b"changed");

        let fuse = Fuse::of(operations);
        directory.with_fuse(&fuse);
        let first = Wire::new(1).run(&mut primary, &mut directory, short_plan(), unchanged);
        if first.is_ok() {
            assert!(operations > 20, "no operation was killed");
            break;
        }

        directory.with_fuse(&Fuse::of(i64::MAX));
        primary.put("row-00012", b"changed meanwhile");
        Wire::new(2).run(&mut primary, &mut directory, short_plan(), unchanged).unwrap();
        check_rebuilt(&mut primary, &mut directory);
    }
}

#[test]
fn bits_flipped_in_transit_are_detected_and_refetched() {
    // In each round, one response has a flipped bit in its payload.
    let mut flipped = 0;
    for victim in 0.. {
        let mut primary = filled(40);
        let mut directory = Directory::default();
        let mut count = 0;
        let mut done = false;
        let flip = |_: &mut Wire, _: &mut Primary, _: &mut RebuildTarget, answer: Bytes| {
            let payload = match TransferResponse::decode(&answer).unwrap() {
                TransferResponse::Chunk { range, hash, bytes } => {
                    let mut bytes = bytes.to_vec();
                    let middle = bytes.len() / 2;
                    bytes[middle] ^= 0x10;
                    TransferResponse::Chunk { range, hash, bytes: bytes.into() }
                }
                TransferResponse::Blocks { bytes, unreadable } => {
                    let mut bytes = bytes.concat();
                    let middle = bytes.len() / 2;
                    bytes[middle] ^= 0x10;
                    TransferResponse::Blocks { bytes: vec![bytes.into()], unreadable }
                }
                _ => return answer,
            };

            count += 1;
            if count - 1 == victim {
                done = true;
                return body(&payload);
            }
            answer
        };
        Wire::new(1).run(&mut primary, &mut directory, short_plan(), flip).unwrap();
        check_rebuilt(&mut primary, &mut directory);

        if !done {
            break;
        }
        flipped += 1;
    }

    assert!(flipped > 5, "{flipped} responses with a payload");
}

/// Valid data used to reset the counter of failures. So the log was fetched again and again, and
/// retained at the source, for ever.
#[test]
fn a_corrupt_source_log_ends_the_rebuild() {
    let mut primary = filled(2000);
    let mut directory = Directory::default();
    let mut wire = Wire::new(1);
    let mut asked = 0;
    let last = primary.blocks.last().unwrap().stored().clone();
    let rot = |_: &mut Wire, _: &mut Primary, _: &mut RebuildTarget, answer: Bytes| {
        let response = TransferResponse::decode(&answer).unwrap();
        let mut bytes = answer.to_vec();
        if matches!(response, TransferResponse::Blocks { .. })
            && bytes.ends_with(&last[last.len() - 8..])
        {
            asked += 1;
            assert!(asked < 100, "the rebuild does not end");
            *bytes.last_mut().unwrap() ^= 1;
        }
        bytes.into()
    };
    let ended = wire.run(&mut primary, &mut directory, plan(), rot);
    assert!(matches!(ended, Err(RebuildError::ChecksumMismatch(_))), "{ended:?}");
}

#[test]
fn a_source_sending_wrong_bytes_is_abandoned_and_nothing_is_installed() {
    let mut primary = filled(40);
    let mut directory = Directory::replica_of(&mut primary);
    primary.put("row-00000", b"changed");

    let before = directory.control();
    let lie = |_: &mut Wire, _: &mut Primary, _: &mut RebuildTarget, answer: Bytes| {
        match TransferResponse::decode(&answer).unwrap() {
            TransferResponse::Chunk { range, hash, bytes } => {
                let bytes: Bytes = bytes.iter().map(|byte| byte ^ 1).collect();
                body(&TransferResponse::Chunk { range, hash, bytes })
            }
            _ => answer,
        }
    };

    let end = Wire::new(1).run(&mut primary, &mut directory, plan(), lie);
    assert!(matches!(end, Err(RebuildError::ChecksumMismatch(_))), "{end:?}");
    assert_eq!(directory.control(), before);
    assert!(directory.is_unfinished());

    // A correct source completes the rebuild.
    Wire::new(2).run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn a_backup_of_a_changing_source_is_consistent() {
    let mut primary = filled(100);
    let mut directory = Directory::default();
    let mut row = 0;
    let change = |_: &mut Wire, primary: &mut Primary, _: &mut RebuildTarget, answer: Bytes| {
        row += 1;
        primary.put(&format!("row-{:05}", row * 7 % 150), b"changed while it was copied");
        answer
    };
    Wire::new(1).run(&mut primary, &mut directory, plan(), change).unwrap();
    let at = check_rebuilt(&mut primary, &mut directory);
    assert!(primary.store.applied() > at);
}

#[test]
fn a_rebuild_continues_from_a_new_snapshot_with_little_refetched() {
    let mut primary = filled(2000);
    let mut directory = Directory::default();
    let mut full = Wire::new(1);
    full.run(&mut filled(2000), &mut Directory::default(), plan(), unchanged).unwrap();

    let mut chunks = 0;
    let mut died = false;
    let mut wire = Wire::new(1);
    let die =
        |wire: &mut Wire, primary: &mut Primary, target: &mut RebuildTarget, answer: Bytes| {
            chunks += u32::from(matches!(
                TransferResponse::decode(&answer),
                Ok(TransferResponse::Chunk { .. })
            ));

            if chunks == 40 && !died {
                died = true;
                primary.change("row-00003");
                primary.held.clear();
                wire.source = TransferServer::new(identity(PRIMARY), 77, 0);
                target.connection_lost(wire.now);
            }
            answer
        };
    wire.run(&mut primary, &mut directory, plan(), die).unwrap();
    assert!(died, "{:?}", wire.asked);
    assert!(wire.asked["open"] == 2, "{:?}", wire.asked);

    check_rebuilt(&mut primary, &mut directory);

    // The existing data is compared by hash. Only the changed chunk is fetched again.
    let again = wire.asked["chunk"];
    let once = full.asked["chunk"];
    assert!(again == once + 1, "{again} parts, while the whole state has {once}");
}

#[test]
fn only_the_chunks_that_differ_from_the_old_store_are_moved() {
    let mut primary = filled(3000);
    let mut directory = Directory::replica_of(&mut primary);
    let mut full = Wire::new(1);
    full.run(&mut primary, &mut Directory::default(), plan(), unchanged).unwrap();

    for row in [5, 1500, 2999] {
        primary.change(&format!("row-{row:05}"));
    }

    let mut wire = Wire::new(2);
    wire.run(&mut primary, &mut directory, plan(), unchanged).unwrap();

    check_rebuilt(&mut primary, &mut directory);
    assert!(wire.asked["chunk"] <= 4, "{:?}", wire.asked);
    assert!(full.asked["chunk"] > 80, "{:?}", full.asked);
}

#[test]
fn a_store_ahead_of_its_source_is_reused_without_its_lost_writes() {
    // The old primary continued alone, and its writes were then given up as an accepted data loss.
    // So its commit LSN is after the divergence point. The hashes at the source's LSN decide, and
    // the lost writes disappear.
    let mut old = filled(300);
    let fork_disk = Directory::replica_of(&mut old);
    let fork = old.log.durable();
    old.change("row-00001");
    old.put("written last", b"lost");
    let mut directory = Directory::replica_of(&mut old);
    let store = fork_disk.store.clone().unwrap();
    let mut primary = Primary::open(log_disk(fork_disk), store, 2);
    assert_eq!(primary.log.epochs().last().unwrap().start, fork);
    primary.change("row-00002");
    let known: Vec<_> = old.blocks.iter().filter(|at| at.end() <= fork).cloned().collect();
    primary.blocks.splice(0..0, known);

    assert!(directory.control().commit.lsn > fork);
    let mut wire = Wire::new(1);
    wire.run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    check_rebuilt(&mut primary, &mut directory);
    assert!(wire.asked["chunk"] <= 6, "{:?}", wire.asked);
    let control = directory.control();
    assert_eq!(control.epoch, primary.log.epoch());
    assert_eq!(control.durable, DurableMark { epoch: 2, lsn: primary.log.durable() });
}

/// Returns the log of a directory on a disk of its own.
fn log_disk(mut directory: Directory) -> outrigger_wal::internals::disk::MemoryDisk {
    let mut disk = outrigger_wal::internals::disk::MemoryDisk::new();
    let (files, _) = directory.instance_dir().blocking().list(outrigger_wal::Dir::Log).unwrap();
    for file in files {
        let len = directory.instance_dir().blocking().len(file).unwrap().unwrap();
        let bytes =
            directory.instance_dir().blocking().read(file, 0, u32::try_from(len).unwrap()).unwrap();
        disk.blocking().run(DiskOp::Create(file)).unwrap();
        let write = DiskOp::Write { file, at: 0, parts: vec![bytes], dsync: true };
        disk.blocking().run(write).unwrap();
    }
    disk
}

#[test]
fn only_the_corrupt_part_of_an_old_store_is_fetched() {
    let mut primary = filled(40);
    let mut directory = Directory::replica_of(&mut primary);
    directory.old_store_is_corrupt = true;

    let mut wire = Wire::new(1);
    wire.run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    assert_eq!(wire.asked["chunk"], 1);
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn a_corrupt_stored_chunk_is_refetched() {
    let mut primary = filled(100);
    let mut directory = Directory::default();

    // The rebuild is killed after a few chunks.
    let fuse = Fuse::of(60);
    directory.with_fuse(&fuse);
    assert!(Wire::new(1).run(&mut primary, &mut directory, plan(), unchanged).is_err());

    directory.with_fuse(&Fuse::of(i64::MAX));
    directory.made_files.lock().get_mut("pairs").unwrap()[10_000] ^= 0x20;
    Wire::new(2).run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn an_in_sync_replica_is_not_rebuilt_until_it_has_left_the_in_sync_set() {
    let mut primary = filled(20);
    let mut directory = Directory::replica_of(&mut primary);
    let before = directory.control();
    for refusal in [BackupRefused::InSync, BackupRefused::Connected, BackupRefused::NotServing] {
        primary.refuses = Some(refusal.clone());
        let mut target = RebuildTarget::open(&mut directory, plan()).unwrap();
        let mut wire = Wire::new(1);
        let RebuildAction::Send(body) = target.next(Micros(0), &mut directory).unwrap() else {
            panic!()
        };

        let answer = wire.carry(&mut primary, body);
        target.handle_response(Micros(0), &mut directory, answer).unwrap();
        assert_eq!(target.waiting_for(), Some(refusal.to_string().as_str()));

        let RebuildAction::Wait(until) = target.next(Micros(0), &mut directory).unwrap() else {
            panic!()
        };

        assert!(until > Micros(0));
        assert_eq!(directory.control(), before);
        assert!(!directory.is_unfinished(), "a replica whose rebuild is refused can still start");
    }

    assert!(primary.held.is_empty());
    primary.refuses = None;
    Wire::new(2).run(&mut primary, &mut directory, plan(), unchanged).unwrap();
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn a_source_behind_the_accepted_configuration_is_refused() {
    // A deposed primary that does not know it offers a backup in good faith (S0). So does a source
    // that is behind.
    let mut primary = filled(20);
    let directory = Directory::replica_of(&mut primary);
    let accepted = directory.control();
    let above = DurableMark { epoch: 1, lsn: primary.log.durable().saturating_add(4096) };
    let controls = [
        ControlFile { version: ConfigVersion(6), ..accepted.clone() },
        ControlFile { epoch: Epoch { number: 2, nonce: 1 }, ..accepted.clone() },
        ControlFile { coordinator_epoch: 2, ..accepted.clone() },
        ControlFile { commit: above, ..accepted.clone() },
    ];

    for control in controls {
        let mut directory = Directory::replica_of(&mut primary);
        control.create(&mut directory.instance_dir().blocking()).unwrap();
        let mut target = RebuildTarget::open(&mut directory, plan()).unwrap();
        let mut wire = Wire::new(1);
        let RebuildAction::Send(body) = target.next(Micros(0), &mut directory).unwrap() else {
            panic!()
        };

        let answer = wire.carry(&mut primary, body);
        target.handle_response(Micros(0), &mut directory, answer).unwrap();
        assert!(target.waiting_for().is_some(), "{control:?}");
        assert!(matches!(target.next(Micros(0), &mut directory), Ok(RebuildAction::Wait(_))));
    }

    let mut directory = Directory::replica_of(&mut primary);
    let foreign = Epoch { nonce: 666, ..accepted.epoch };
    ControlFile { epoch: foreign, ..accepted }
        .create(&mut directory.instance_dir().blocking())
        .unwrap();
    let end = Wire::new(1).run(&mut primary, &mut directory, plan(), unchanged);
    assert!(matches!(end, Err(RebuildError::EpochConflict { .. })), "{end:?}");
}

#[test]
fn a_directory_or_source_of_another_replica_is_refused() {
    let mut primary = filled(5);
    let mut directory = Directory::replica_of(&mut primary);
    let mut other = plan();
    other.identity.instance = InstanceId(99);
    let end = RebuildTarget::open(&mut directory, other);
    assert!(matches!(end, Err(RebuildError::IdentityMismatch { .. })), "{end:?}");
    assert!(!directory.is_unfinished(), "a refused rebuild changes nothing");

    let mut other = plan();
    other.identity.log = LogId(99);
    let end = Wire::new(1).run(&mut primary, &mut Directory::default(), other, unchanged);
    assert!(matches!(end, Err(RebuildError::Refused(_))), "{end:?}");
}

#[test]
fn resuming_a_rebuild_as_another_instance_is_refused() {
    let mut primary = filled(5);
    let mut directory = Directory::default();
    directory.with_fuse(&Fuse::of(20));
    assert!(Wire::new(1).run(&mut primary, &mut directory, plan(), unchanged).is_err());

    directory.with_fuse(&Fuse::of(i64::MAX));
    let mut other = plan();
    other.identity.instance = InstanceId(99);
    assert!(matches!(
        RebuildTarget::open(&mut directory, other),
        Err(RebuildError::IdentityMismatch { .. })
    ));
    assert_eq!(
        RebuildTarget::directory_identity(&mut directory).unwrap().map(|who| who.instance),
        Some(REPLICA)
    );
}

fn open_request(target: u128) -> TransferRequest {
    let source = identity(PRIMARY);
    TransferRequest::OpenBackup(OpenParams {
        target: InstanceId(target),
        cluster: source.cluster,
        shard: source.shard,
        log: source.log,
        old_store: OldStore::Existing,
    })
}

fn session_of(reply: TransferResponse) -> u64 {
    let TransferResponse::BackupOpened(opened) = reply else { panic!("{reply:?}") };
    opened.session
}

#[test]
fn sessions_are_limited_to_one_per_instance_and_expire() {
    let mut primary = filled(20);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    let second = 1_000_000;
    let first = session_of(source.answer(Micros(0), CONNECTION, &mut primary, &open_request(1)));
    let again = session_of(source.answer(Micros(0), CONNECTION, &mut primary, &open_request(1)));
    assert_ne!(first, again);
    let reply = source.answer(
        Micros(0),
        CONNECTION,
        &mut primary,
        &TransferRequest::ListFiles { session: first, from: 0 },
    );
    assert!(
        matches!(reply, TransferResponse::SessionGone(_)),
        "a new session ends the previous one"
    );
    source.connection_closed(Micros(0), CONNECTION);
    session_of(source.answer(Micros(10 * second), CONNECTION, &mut primary, &open_request(2)));
    let reply = source.answer(Micros(10 * second), CONNECTION, &mut primary, &open_request(3));
    assert!(matches!(reply, TransferResponse::Refused { retryable: true, .. }), "{reply:?}");
    assert_eq!(primary.held.len(), 2);

    source.expire(Micros(60 * second - 1), &mut primary);
    assert_eq!(primary.held.len(), 2);
    source.expire(Micros(60 * second), &mut primary);
    assert_eq!(primary.held.len(), 1);
    let third =
        session_of(source.answer(Micros(61 * second), CONNECTION, &mut primary, &open_request(3)));
    // A session without a snapshot does not count for the limit, and expires later.
    let reply = source.answer(
        Micros(62 * second),
        CONNECTION,
        &mut primary,
        &TransferRequest::ReleaseSnapshot { session: third },
    );
    assert_eq!(reply, TransferResponse::Done);
    source.connection_closed(Micros(62 * second), CONNECTION);
    source.expire(Micros(600 * second), &mut primary);
    assert_eq!(primary.held.len(), 1);
    source.expire(Micros(62 * second + 1_800 * second), &mut primary);
    assert!(primary.held.is_empty());
}

const SECOND: u64 = 1_000_000;

/// Opens a base backup and releases its snapshot. Returns whether that was made for this request.
fn gets_new_snapshot(
    source: &mut TransferServer,
    primary: &mut Primary,
    target: u128,
    second: u64,
) -> bool {
    let now = Micros(second * SECOND);
    primary.put("key", b"value");
    let reply = source.answer(now, CONNECTION, primary, &open_request(target));
    let TransferResponse::BackupOpened(opened) = reply else { panic!("{reply:?}") };

    let release = TransferRequest::ReleaseSnapshot { session: opened.session };
    assert_eq!(source.answer(now, CONNECTION, primary, &release), TransferResponse::Done);
    opened.state_lsn == primary.store.applied()
}

#[test]
fn sessions_share_a_snapshot_until_the_last_one_ends() {
    let mut primary = filled(20);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    session_of(source.answer(Micros(0), CONNECTION, &mut primary, &open_request(1)));
    assert!(!gets_new_snapshot(&mut source, &mut primary, 2, 0));
    assert!(!gets_new_snapshot(&mut source, &mut primary, 3, 3_600));

    source.connection_closed(Micros(3_600 * SECOND), CONNECTION);
    assert!(gets_new_snapshot(&mut source, &mut primary, 4, 7_200));
}

#[test]
fn a_released_snapshot_waits_briefly_for_a_replica_that_is_about_to_ask_again() {
    let mut primary = filled(20);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    assert!(gets_new_snapshot(&mut source, &mut primary, 1, 0));
    assert!(!gets_new_snapshot(&mut source, &mut primary, 2, 9));
    assert!(gets_new_snapshot(&mut source, &mut primary, 3, 19));
}

#[test]
fn a_replica_never_gets_the_snapshot_that_it_has_released() {
    let mut primary = filled(20);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    assert!(gets_new_snapshot(&mut source, &mut primary, 1, 0));
    assert!(gets_new_snapshot(&mut source, &mut primary, 1, 0));
}

#[test]
fn a_released_snapshot_does_not_hold_up_a_store_that_may_have_to_close() {
    let dir = tempfile::tempdir().unwrap();
    let mut primary = filled(5).with_files(dir.path());
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    gets_new_snapshot(&mut source, &mut primary, 1, 0);

    // Each snapshot has a reference to this flag.
    assert_eq!(Arc::strong_count(&primary.files.as_ref().unwrap().is_closing), 1);
}

#[test]
fn a_session_lives_as_long_as_its_latest_connection() {
    const DAY: u64 = 86_400_000_000;
    let mut primary = filled(20);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    let session = session_of(source.answer(Micros(0), CONNECTION, &mut primary, &open_request(1)));
    let list = TransferRequest::ListFiles { session, from: 0 };

    // The copy of the state has taken a day.
    let reply = source.answer(Micros(DAY), CONNECTION, &mut primary, &list);
    assert!(matches!(reply, TransferResponse::Files(_)), "{reply:?}");

    // The client reconnects before the source notices that the first connection has closed.
    let second = ConnectionId(2);
    source.answer(Micros(DAY), second, &mut primary, &list);
    source.connection_closed(Micros(DAY), CONNECTION);
    let reply = source.answer(Micros(2 * DAY), second, &mut primary, &list);
    assert!(matches!(reply, TransferResponse::Files(_)), "{reply:?}");

    source.connection_closed(Micros(2 * DAY), second);
    source.expire(Micros(3 * DAY), &mut primary);
    assert!(primary.held.is_empty());
}

#[test]
fn a_session_ends_when_its_snapshot_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let mut primary = filled(5).with_files(dir.path());
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    let session = session_of(source.answer(Micros(0), CONNECTION, &mut primary, &open_request(1)));

    let list = TransferRequest::ListFiles { session, from: 0 };
    let reply = source.answer(Micros(0), CONNECTION, &mut primary, &list);
    assert!(matches!(reply, TransferResponse::Files(_)), "{reply:?}");

    primary.files.as_ref().unwrap().is_closing.store(true, Ordering::Relaxed);
    let reply = source.answer(Micros(0), CONNECTION, &mut primary, &list);
    assert!(matches!(reply, TransferResponse::SessionGone(_)), "{reply:?}");
    assert!(primary.held.is_empty());
}

#[test]
fn concurrent_rebuilds_share_the_rate_limit_of_their_source() {
    let mut primary = filled(2_000);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 1_000_000);
    let both = [1, 2].map(|target| {
        session_of(source.answer(Micros(7), CONNECTION, &mut primary, &open_request(target)))
    });

    let mut sent_bytes = 0;
    for session in both {
        let range = ChunkRange { file: 0, offset: 0, len: 4096 };
        let chunk = TransferRequest::ReadChunk { session, range, known: Vec::new() };
        let TransferResponse::Chunk { bytes, .. } =
            source.answer(Micros(7), CONNECTION, &mut primary, &chunk)
        else {
            panic!("the response is no part of a chunk");
        };

        assert!(!bytes.is_empty());
        sent_bytes += bytes.len() as u64;
        assert_eq!(source.not_before(&chunk), Micros(7 + sent_bytes));
        assert_eq!(source.not_before(&TransferRequest::Summary), Micros(0));
    }
}

#[test]
fn invalid_requests_are_refused_and_do_not_block() {
    let mut primary = filled(20);
    let mut source = TransferServer::new(identity(PRIMARY), 5, 0);
    let session = session_of(source.answer(Micros(0), CONNECTION, &mut primary, &open_request(1)));

    let mut reply = |ask| source.answer(Micros(0), CONNECTION, &mut primary, &ask);
    let past_end = reply(TransferRequest::ListFiles { session, from: usize::MAX });
    assert_eq!(past_end, TransferResponse::Files(Vec::new()));

    for (file, offset, len) in [(1, 0, 0), (0, u64::MAX, 1), (0, 1 << 30, 0), (0, 0, 1 << 20)] {
        let range = ChunkRange { file, offset, len };
        let answer = reply(TransferRequest::ReadChunk { session, range, known: Vec::new() });
        assert!(matches!(answer, TransferResponse::Refused { retryable: false, .. }), "{range:?}");
    }

    for (from, skip) in [(Lsn(1), 0), (Lsn(u64::MAX), 0), (Lsn(SEGMENT), u32::MAX)] {
        let range = BlockRange { from, skip, to: Lsn(u64::MAX) };
        let answer = reply(TransferRequest::ReadBlocks { session: Some(session), range });
        assert!(
            matches!(answer, TransferResponse::Blocks { bytes, .. } if bytes.is_empty()),
            "{from}"
        );
    }
}

#[test]
fn the_rate_limit_of_the_target_is_kept_by_waiting() {
    let mut primary = filled(200);
    let mut directory = Directory::default();
    let mut wire = Wire::new(1);
    let mut slowly = plan();
    slowly.bytes_per_second = Some(100_000);
    wire.run(&mut primary, &mut directory, slowly, unchanged).unwrap();

    // The rebuild has waited for all responses except the last one.
    let least = (wire.moved_bytes - 1000) * 1_000_000 / 100_000;
    assert!(wire.now.0 >= least, "{} us for {} bytes", wire.now.0, wire.moved_bytes);
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn the_old_files_are_kept_when_requested() {
    let mut primary = filled(20);
    let mut directory = Directory::replica_of(&mut primary);
    let old = directory.store.clone().unwrap();
    primary.put("row-00000", b"changed");

    let mut keep = plan();
    keep.keep_old = true;
    Wire::new(1).run(&mut primary, &mut directory, keep, unchanged).unwrap();
    assert!(Arc::ptr_eq(directory.aside_store.as_ref().unwrap(), &old));
    assert!(directory.aside.blocking().len(FileId::Segment(0)).unwrap().is_some());
    assert_ne!(old.applied(), directory.store.as_ref().unwrap().applied());
    check_rebuilt(&mut primary, &mut directory);
}

#[test]
fn the_old_files_are_kept_if_an_interrupted_attempt_was_told_to_keep_them() {
    for step in [RebuildStep::Fetching, RebuildStep::Placing, RebuildStep::Clearing] {
        let mut primary = filled(20);
        let mut wire = Wire::new(1);
        let mut directory = Directory::replica_of(&mut primary);
        let mut keep = plan();
        keep.keep_old = true;

        let mut target = RebuildTarget::open(&mut directory, keep).unwrap();
        while target.progress().step < step {
            if let RebuildAction::Send(request) = target.next(wire.now, &mut directory).unwrap() {
                let answer = wire.carry(&mut primary, request);
                target.handle_response(wire.now, &mut directory, answer).unwrap();
            }
        }

        Wire::new(2).run(&mut primary, &mut directory, plan(), unchanged).unwrap();
        assert!(directory.aside_store.is_some(), "interrupted while {step:?}");
    }
}

#[test]
fn a_corrupt_source_supplies_only_an_empty_replica() {
    let mut primary = filled(20);
    let mut existing = Directory::replica_of(&mut primary);
    primary.corruption = Some("a bad row".to_owned());

    let ended = Wire::new(1).run(&mut primary, &mut existing, plan(), unchanged);
    let Err(RebuildError::Refused(reason)) = ended else { panic!("{ended:?}") };
    assert!(reason.contains("a bad row"), "{reason}");
    assert!(!existing.is_unfinished() && primary.held.is_empty());

    let mut empty = Directory::default();
    Wire::new(2).run(&mut primary, &mut empty, plan(), unchanged).unwrap();
    check_rebuilt(&mut primary, &mut empty);
}

#[test]
fn a_replica_is_not_empty_just_because_its_control_file_knows_no_log_yet() {
    let mut primary = filled(20);
    let mut young = Directory::replica_of(&mut primary);
    let first = ControlFile { identity: young.control().identity, ..ControlFile::default() };
    for slot in 0..2 {
        young.home.disk.blocking().remove(FileId::Control(slot)).unwrap();
    }
    first.create(&mut young.home.disk.blocking()).unwrap();
    primary.corruption = Some("a bad row".to_owned());

    let ended = Wire::new(1).run(&mut primary, &mut young, plan(), unchanged);
    assert!(matches!(ended, Err(RebuildError::Refused(_))), "{ended:?}");
}

#[test]
fn a_copy_is_not_installed_if_its_source_turns_out_to_be_corrupt_meanwhile() {
    let mut primary = filled(20);
    let mut directory = Directory::replica_of(&mut primary);
    let old = directory.store.clone().unwrap();

    let find_corruption = |_: &mut Wire, primary: &mut Primary, _: &mut RebuildTarget, answer| {
        primary.corruption = Some("a bad row".to_owned());
        answer
    };
    let ended = Wire::new(1).run(&mut primary, &mut directory, plan(), find_corruption);
    assert!(matches!(ended, Err(RebuildError::Refused(_))), "{ended:?}");
    assert!(Arc::ptr_eq(directory.store.as_ref().unwrap(), &old));
}

#[test]
fn a_copy_is_not_installed_if_its_source_cannot_confirm_that_it_was_sound() {
    let mut primary = filled(20);
    let mut directory = Directory::replica_of(&mut primary);

    // A source that finds a corruption switches over, and may end the transfer session by that.
    let end_session = |_: &mut Wire, primary: &mut Primary, _: &mut RebuildTarget, answer| {
        if answer != body(&TransferResponse::Done) {
            return answer;
        }
        primary.corruption = Some("a bad row".to_owned());
        body(&TransferResponse::SessionGone("this session has ended".to_owned()))
    };
    let ended = Wire::new(1).run(&mut primary, &mut directory, plan(), end_session);
    assert!(matches!(ended, Err(RebuildError::Refused(_))), "{ended:?}");
}

#[test]
fn a_corrupt_block_of_the_source_is_named_and_the_rebuild_stops() {
    let mut primary = filled(20);
    primary.put("last", b"row");
    let at = primary.blocks.last().unwrap().lsn();
    let file = FileId::Segment(at.0 / SEGMENT);
    let parts = vec!["corrupt".into()];
    primary
        .disk
        .blocking()
        .run(DiskOp::Write { file, at: at.0 % SEGMENT, parts, dsync: true })
        .unwrap();

    let ended = Wire::new(1).run(&mut primary, &mut Directory::default(), plan(), unchanged);
    let Err(RebuildError::Refused(reason)) = ended else { panic!("{ended:?}") };
    assert!(reason.contains(&at.to_string()), "{reason}");
}
