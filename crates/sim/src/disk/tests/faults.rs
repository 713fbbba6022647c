//! I/O errors, a full disk, and corrupt data.

use outrigger_wal::Dir;
use outrigger_wal::internals::disk::DiskExt;

use super::super::{FaultRates, OpKind};
use super::*;

fn is_failed(result: &Result<DiskOutput, DiskError>) -> bool {
    matches!(result, Err(DiskError::Failed { .. }))
}

#[test]
fn a_lost_write_leaves_zeros_and_a_misdirected_one_overwrites_its_target() {
    let disk = SimDisk::new(SimDiskOptions::immediate(1));
    let file = FileId::Segment(0);
    let bytes: Vec<u8> = (1..5_u8).flat_map(|page| [page; 4096]).collect();
    disk.set_file(file, &bytes);

    let firsts = || {
        let seen = disk.file_bytes(file).unwrap();
        let kept = disk.durable_bytes(file).unwrap();
        assert_eq!(seen, kept);
        [0, 1, 2, 3].map(|page| seen[page * 4096 + 7])
    };

    assert!(disk.lose_write(file, 4096 + 5));
    assert_eq!(firsts(), [1, 0, 3, 4]);
    assert!(disk.misdirect_write(file, 2 * 4096, 3 * 4096));
    assert_eq!(firsts(), [1, 0, 0, 3]);
    assert!(!disk.lose_write(file, 9 * 4096));
    assert!(!disk.misdirect_write(file, 0, 9 * 4096));
    assert_eq!(firsts(), [1, 0, 0, 3]);
}

#[test]
fn a_failed_sync_leaves_pages_clean_but_not_durable() {
    let mut lost = 0;
    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, 4 * 4096, 2);
        disk.fail_nth(OpKind::Sync, 1);
        assert!(is_failed(&run(&mut disk, DiskOp::Sync(FILE))));
        assert_eq!(sectors(&disk)[..32], [2; 32], "the page cache still has the new bytes");

        // The second sync reports success, because no page is dirty.
        run_ok(&mut disk, DiskOp::Sync(FILE));
        disk.kill();
        assert_eq!(sectors(&disk)[..32], [2; 32], "a kill preserves the page cache");

        let report = disk.power_cut();
        assert_eq!(report.pages_kept + report.pages_torn, 0);
        let sectors = sectors(&disk);
        assert!(sectors[..32].contains(&1), "at least one page is lost");
        lost += sectors[..32].iter().filter(|value| **value == 1).count();
    }

    assert!(lost < 100 * 32, "some pages were written before the error");
}

#[test]
fn writing_again_after_a_failed_sync_makes_bytes_durable() {
    for seed in 0..50 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, 4 * 4096, 2);
        disk.fail_nth(OpKind::Sync, 1);
        assert!(is_failed(&run(&mut disk, DiskOp::Sync(FILE))));

        fill(&mut disk, 0, 4 * 4096, 2);
        run_ok(&mut disk, DiskOp::Sync(FILE));
        disk.power_cut();
        assert_eq!(sectors(&disk)[..32], [2; 32]);
    }
}

#[test]
fn a_failed_durable_write_leaves_any_prefix_that_is_not_durable() {
    let mut visible = 0;
    let mut durable = 0;
    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        disk.fail_nth(OpKind::Write, 1);
        assert!(is_failed(&run(&mut disk, dsync_write_io(0, vec![2; 4 * 4096]))));

        let written = shard(&disk).iter().position(|byte| *byte == 1).unwrap();
        if written > 0 {
            visible += 1;
        }

        run_ok(&mut disk, DiskOp::Sync(FILE));
        disk.drop_clean_pages();
        let after = shard(&disk);
        assert!(after[..4 * 4096].contains(&1));

        disk.power_cut();
        assert_eq!(shard(&disk), after);
        if after.contains(&2) {
            durable += 1;
        }
    }

    assert!(visible > 50 && durable > 10 && durable < visible, "{visible} {durable}");
}

#[test]
fn a_later_directory_sync_does_not_repair_a_failed_one() {
    let lost = (0..50).filter(|seed| {
        let mut disk = SimDisk::new(SimDiskOptions::immediate(*seed));
        run_ok(&mut disk, DiskOp::Create(FILE));
        disk.fail_nth(OpKind::Sync, 1);
        assert!(is_failed(&run(&mut disk, DiskOp::SyncDir(Dir::Log))));

        run_ok(&mut disk, DiskOp::SyncDir(Dir::Log));
        assert_eq!(disk.files(), [FILE]);
        disk.power_cut();
        disk.files().is_empty()
    });
    assert!((5..45).contains(&lost.count()));
}

#[test]
fn the_nth_operation_of_a_kind_fails_and_no_other() {
    let mut disk = disk_with_file(1);
    disk.fail_nth(OpKind::Read, 2);
    disk.fail_nth(OpKind::Name, 1);

    let read = || DiskOp::Read { file: FILE, at: 0, len: 1 };
    assert!(run(&mut disk, read()).is_ok());
    fill(&mut disk, 0, 1, 9);
    assert!(is_failed(&run(&mut disk, read())));
    assert!(run(&mut disk, read()).is_ok());
    assert!(is_failed(&run(&mut disk, DiskOp::Remove(FILE))));
    assert_eq!(disk.files(), [FILE]);
    run_ok(&mut disk, DiskOp::Remove(FILE));
}

#[test]
fn random_faults_match_their_rate() {
    let mut disk = disk_with_file(3);
    disk.set_faults(FaultRates { read_per_mille: 100, ..FaultRates::default() });
    let failed = (0..1000)
        .filter(|_| is_failed(&run(&mut disk, DiskOp::Read { file: FILE, at: 0, len: 1 })))
        .count();
    assert!((60..140).contains(&failed), "{failed}");

    disk.set_faults(FaultRates::default());
    assert!(
        (0..100).all(|_| { run(&mut disk, DiskOp::Read { file: FILE, at: 0, len: 1 },).is_ok() })
    );
}

#[test]
fn a_refused_operation_changes_nothing() {
    let mut disk = disk_with_file(1);
    let before = shard(&disk);

    disk.set_refusals(1_000);
    for io in [dsync_write_io(0, "x"), DiskOp::Create(FILE), DiskOp::Sync(FILE)] {
        assert!(matches!(run(&mut disk, io), Err(DiskError::Refused { .. })));
    }
    assert_eq!((disk.refusals(), shard(&disk)), (3, before));

    disk.set_refusals(0);
    run_ok(&mut disk, dsync_write_io(0, "x"));
}

#[test]
fn a_full_disk_refuses_growth_and_nothing_else() {
    let mut disk = disk_with_file(1);
    disk.set_capacity(Some((PAGES + 2) * 4096));
    assert_eq!(disk.used_bytes(), PAGES * 4096);

    let no_space = |result| matches!(result, Err(DiskError::NoSpace { .. }));
    let end = PAGES * 4096;
    assert!(no_space(run(&mut disk, DiskOp::Zero { file: FILE, at: end, len: 3 * 4096 })));
    assert_eq!(shard(&disk).len() as u64, end);

    run_ok(&mut disk, DiskOp::Zero { file: FILE, at: end, len: 2 * 4096 });
    assert!(no_space(run(&mut disk, dsync_write_io(end + 2 * 4096, "x"))));
    assert!(no_space(run(&mut disk, DiskOp::Create(FileId::Prepared(0)))));

    run_ok(&mut disk, dsync_write_io(0, vec![7; 4096]));
    assert!(run(&mut disk, DiskOp::Read { file: FILE, at: 0, len: 1 }).is_ok());
    disk.set_capacity(None);
    run_ok(&mut disk, DiskOp::Create(FileId::Prepared(0)));

    // Removing a file frees its space.
    disk.set_capacity(Some((PAGES + 2) * 4096));
    run_ok(&mut disk, DiskOp::Remove(FILE));
    run_ok(&mut disk, DiskOp::Zero { file: FileId::Prepared(0), at: 0, len: 4096 });
}

#[test]
fn a_flipped_bit_stays_flipped() {
    let mut disk = disk_with_file(1);
    assert!(disk.flip_bit(FILE, 5000, 3));
    assert_eq!(shard(&disk)[5000], 1 ^ 8);

    disk.power_cut();
    assert_eq!(shard(&disk)[5000], 1 ^ 8);
    disk = disk.reopen();
    assert_eq!(disk.blocking().read(FILE, 5000, 1).unwrap()[..], [9]);
    assert!(!disk.flip_bit(FILE, PAGES * 4096, 0));
    assert!(!disk.flip_bit(FileId::CleanMark, 0, 0));
}

#[test]
fn a_broken_sector_cannot_be_read_until_it_is_written() {
    let mut disk = disk_with_file(1);
    assert!(disk.break_sector(FILE, 1000));
    assert!(is_failed(&run(&mut disk, DiskOp::Read { file: FILE, at: 0, len: 4096 })));
    assert!(is_failed(&run(&mut disk, DiskOp::Read { file: FILE, at: 1023, len: 1 })));
    assert!(run(&mut disk, DiskOp::Read { file: FILE, at: 1024, len: 4096 }).is_ok());
    fill(&mut disk, 512, 512, 5);
    assert!(run(&mut disk, DiskOp::Read { file: FILE, at: 0, len: 4096 }).is_ok());
}

#[test]
fn foreign_names_are_listed_separately() {
    let mut disk = disk_with_file(1);
    disk.add_foreign(Dir::Log, "notes.txt");
    disk.add_foreign(Dir::Instance, "other");
    let listed = disk.blocking().list(Dir::Log).unwrap();
    assert_eq!(listed, (vec![FILE], vec!["notes.txt".to_owned()]));
}
