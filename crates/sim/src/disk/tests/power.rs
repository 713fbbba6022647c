//! Kills and power cuts: what must survive, what can survive, and what is lost.

use std::collections::BTreeSet;
use std::time::Duration;

use outrigger_wal::internals::disk::{Disk, DiskExt, OpId};
use outrigger_wal::{Dir, Micros};

use super::*;

#[test]
fn synced_bytes_survive_a_power_cut() {
    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, 3 * 4096, 2);
        run_ok(&mut disk, DiskOp::Sync(FILE));
        run_ok(&mut disk, dsync_write_io(8 * 4096, vec![3; 4096]));
        fill(&mut disk, 12 * 4096, 4096, 4);
        disk.power_cut();

        let sectors = sectors(&disk);
        assert!(sectors[..24].iter().all(|value| *value == 2));
        assert!(sectors[64..72].iter().all(|value| *value == 3));
        assert!(sectors[24..64].iter().chain(&sectors[72..96]).all(|value| *value == 1));
    }
}

#[test]
fn unsynced_bytes_may_survive_in_any_subset() {
    let mut all = 0;
    let mut none = 0;
    let mut torn = 0;
    let mut beginning = 0;
    let mut end = 0;
    let mut hole = 0;

    for seed in 0..600 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, PAGES * 4096, 2);
        let report = disk.power_cut();
        assert_eq!(report.pages_kept + report.pages_lost + report.pages_torn, PAGES);

        let sectors = sectors(&disk);
        let new: Vec<bool> = sectors.iter().map(|value| *value == 2).collect();
        let pages: Vec<&[bool]> = new.chunks(8).collect();
        let count = new.iter().filter(|new| **new).count();
        if count == new.len() {
            all += 1;
        }
        if count == 0 {
            none += 1;
        }

        if pages.iter().any(|page| page.contains(&true) && page.contains(&false)) {
            torn += 1;
        }

        let partial = count > 0 && count < new.len();
        if partial && new.is_sorted_by(|a, b| a >= b) {
            beginning += 1;
        }
        if partial && new.is_sorted() {
            end += 1;
        }
        if partial && new[0] && new[new.len() - 1] {
            hole += 1;
        }
    }

    for seen in [all, none, torn, beginning, end, hole] {
        assert!(seen >= 20, "{:?}", [all, none, torn, beginning, end, hole]);
    }
}

#[test]
fn an_older_version_of_a_page_may_be_what_survives() {
    let mut seen = BTreeSet::new();
    for seed in 0..300 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, 4096, 2);
        fill(&mut disk, 0, 4096, 3);
        disk.power_cut();
        seen.extend(sectors(&disk)[..8].iter().copied());
    }
    assert_eq!(seen, [1, 2, 3].into());
}

#[test]
fn a_sync_covers_only_what_was_written_before_it_was_submitted() {
    let mut lost = 0;
    for seed in 0..200 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, 4096, 2);
        disk.submit(OpId(1), DiskOp::Sync(FILE));
        disk.submit(OpId(2), write_io(4096, vec![2; 4096]));
        disk.reap(None, &mut Vec::new());
        disk.power_cut();

        let sectors = sectors(&disk);
        assert!(sectors[..8].iter().all(|value| *value == 2));
        if sectors[8..16].contains(&1) {
            lost += 1;
        }
    }

    assert!(lost > 50, "{lost}");
}

#[test]
fn a_page_rewritten_during_its_sync_is_durable_in_either_version() {
    let mut seen = BTreeSet::new();
    for seed in 0..200 {
        let mut disk = disk_with_file(seed);
        disk.set_immediate(false);
        fill(&mut disk, 0, 4096, 2);
        disk.submit(OpId(1), DiskOp::Sync(FILE));
        submit_rewrite(&mut disk);
        disk.advance(Micros(1_000_000));
        disk.power_cut();
        seen.extend(sectors(&disk)[..8].iter().copied());
    }

    assert_eq!(seen, [2, 3].into());
}

/// Writes the first page again. This takes effect before or after the other operations in flight.
fn submit_rewrite(disk: &mut SimDisk) {
    disk.submit(OpId(2), write_io(0, vec![3; 4096]));
}

#[test]
fn a_kill_keeps_the_page_cache_and_any_part_of_the_operations_in_flight() {
    let mut wholly = 0;
    let mut partly = 0;
    let mut not = 0;
    for seed in 0..200 {
        let mut disk = disk_with_file(seed);
        fill(&mut disk, 0, 4096, 2);
        disk.submit(OpId(1), dsync_write_io(4096, vec![3; 4096]));

        let report = disk.kill();
        assert_eq!(report.in_flight, 1);
        let shard = shard(&disk);
        assert!(shard[..4096].iter().all(|byte| *byte == 2));

        match shard[4096..8192].iter().filter(|byte| **byte == 3).count() {
            4096 => wholly += 1,
            0 => not += 1,
            _ => partly += 1,
        }

        let mut completions = Vec::new();
        disk.reopen().reap(Some(Duration::ZERO), &mut completions);
        disk.reap(Some(Duration::ZERO), &mut completions);
        assert_eq!(completions, []);
    }

    assert!(wholly > 20 && partly > 20 && not > 20, "{wholly} {partly} {not}");
}

#[test]
fn a_kill_leaves_unsynced_bytes_to_a_later_power_cut() {
    let lost = (0..50).filter(|seed| {
        let mut disk = disk_with_file(*seed);
        fill(&mut disk, 0, 4096, 2);
        disk.kill();
        assert_eq!(sectors(&disk)[..8], [2; 8]);
        disk.power_cut();
        sectors(&disk)[..8].contains(&1)
    });
    assert!(lost.count() > 10);
}

#[test]
fn a_handle_from_before_a_crash_is_closed() {
    let mut old = disk_with_file(1);
    let clone = &mut old.clone();
    old.power_cut();
    assert_eq!(run(&mut old, DiskOp::Sync(FILE)), Err(DiskError::Closed));
    assert_eq!(run(clone, dsync_write_io(0, "x")), Err(DiskError::Closed));

    let mut new = old.reopen();
    assert_eq!(shard(&new)[0], 1);
    run_ok(&mut new, DiskOp::Sync(FILE));
    new.kill();
    assert_eq!(run(&mut new, DiskOp::Sync(FILE)), Err(DiskError::Closed));
}

#[test]
fn the_size_of_a_file_is_durable_only_after_a_sync() {
    let mut sizes = BTreeSet::new();
    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        run_ok(&mut disk, DiskOp::Zero { file: FILE, at: PAGES * 4096, len: 4 * 4096 });
        disk.power_cut();
        sizes.insert(shard(&disk).len());
    }

    assert!(sizes.len() > 3, "{sizes:?}");
    assert_eq!(sizes.first(), Some(&(16 * 4096)));
    assert_eq!(sizes.last(), Some(&(20 * 4096)));

    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        run_ok(&mut disk, DiskOp::Zero { file: FILE, at: PAGES * 4096, len: 4 * 4096 });
        run_ok(&mut disk, DiskOp::Sync(FILE));
        disk.power_cut();
        assert_eq!(shard(&disk).len(), 20 * 4096);
    }
}

#[test]
fn a_durable_write_makes_the_size_durable_that_it_needs() {
    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        run_ok(&mut disk, dsync_write_io(PAGES * 4096, "tail"));
        fill(&mut disk, 30 * 4096, 1, 9);
        disk.power_cut();
        assert_eq!(shard(&disk).slice(16 * 4096..16 * 4096 + 4), "tail");
    }
}

#[test]
fn an_emptied_file_may_come_back_until_it_is_synced() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..100 {
        let mut disk = disk_with_file(seed);
        run_ok(&mut disk, DiskOp::Create(FILE));
        assert_eq!(shard(&disk).len(), 0);
        disk.power_cut();
        outcomes.insert(shard(&disk).len());

        let mut disk = disk_with_file(seed);
        run_ok(&mut disk, DiskOp::Create(FILE));
        run_ok(&mut disk, DiskOp::Sync(FILE));
        disk.power_cut();
        assert_eq!(shard(&disk).len(), 0);
    }

    assert_eq!(outcomes, [0, 16 * 4096].into());
}

#[test]
fn directory_entries_are_lost_without_a_directory_sync() {
    let mut lost = 0;
    let mut kept = 0;
    let mut back = 0;
    for seed in 0..200 {
        let mut disk = disk_with_file(seed);
        let fresh = FileId::Segment(2);
        run_ok(&mut disk, DiskOp::Create(fresh));
        run_ok(&mut disk, DiskOp::Sync(fresh));
        run_ok(&mut disk, DiskOp::Remove(FILE));
        let report = disk.power_cut();
        assert_eq!(report.names_kept + report.names_lost, 2);
        if !disk.files().contains(&fresh) {
            lost += 1;
        }
        if disk.files().contains(&fresh) {
            kept += 1;
        }
        if disk.files().contains(&FILE) {
            back += 1;
        }

        let mut disk = disk_with_file(seed);
        run_ok(&mut disk, DiskOp::Create(fresh));
        run_ok(&mut disk, DiskOp::Remove(FILE));
        run_ok(&mut disk, DiskOp::SyncDir(Dir::Log));
        disk.power_cut();
        assert_eq!(disk.files(), [fresh]);
    }

    assert!(lost > 30 && kept > 30 && back > 30, "{lost} {kept} {back}");
}

#[test]
fn a_name_may_survive_without_its_bytes() {
    let empty = (0..200).filter(|seed| {
        let mut disk = disk_with_file(*seed);
        let fresh = FileId::RewrittenSegment(1);
        run_ok(&mut disk, DiskOp::Create(fresh));
        run_ok(&mut disk, DiskOp::Zero { file: fresh, at: 0, len: 100 });
        run_ok(&mut disk, DiskOp::Rename(fresh, FILE));
        run_ok(&mut disk, DiskOp::SyncDir(Dir::Log));
        disk.power_cut();
        shard(&disk).is_empty()
    });
    assert!(empty.count() > 20);
}

#[test]
fn a_replaced_file_is_old_or_new_after_a_crash_at_any_step() {
    let file = FileId::Control(0);
    let mut outcomes = BTreeSet::new();
    for seed in 0..40 {
        for steps in 0..6 {
            let mut disk = SimDisk::new(SimDiskOptions::immediate(seed));
            disk.set_file(file, b"old");
            disk.crash_after(steps);

            let replaced = disk.blocking().replace(FileId::ControlNew, file, "new".into());
            assert_eq!(replaced.is_ok(), steps >= 5);
            assert_eq!(disk.is_crashed(), steps < 5);

            if seed % 2 == 0 {
                disk.kill();
            }

            disk.power_cut();
            let found = disk.reopen().blocking().read(file, 0, 9).unwrap();
            assert!(found == "old" || found == "new", "{found:?}");
            assert!(replaced.is_err() || found == "new");
            outcomes.insert((steps, found));
        }
    }

    assert!(outcomes.len() >= 8, "{outcomes:?}");
}

#[test]
fn the_operation_of_the_crash_point_may_take_effect_without_an_answer() {
    let effects = (0..100).filter(|seed| {
        let mut disk = disk_with_file(*seed);
        disk.crash_after(1);
        disk.submit(OpId(1), write_io(0, vec![2; 512]));
        disk.submit(OpId(2), write_io(4096, vec![3; 512]));
        disk.submit(OpId(3), write_io(8192, vec![4; 512]));

        let mut completions = Vec::new();
        disk.reap(None, &mut completions);
        completions.sort_by_key(|(op, _)| *op);

        let closed = [1, 2, 3].map(|op| (OpId(op), Err(DiskError::Closed)));
        assert_eq!(completions, closed);
        assert_eq!(disk.kill().in_flight, 2);
        assert_eq!(shard(&disk)[8192], 1);
        shard(&disk)[4096] == 3
    });
    assert!((20..90).contains(&effects.count()));
}

#[test]
fn a_duplicate_is_independent_of_its_original() {
    let mut disk = disk_with_file(1);
    fill(&mut disk, 0, PAGES * 4096, 2);
    let outcomes: BTreeSet<Vec<u8>> = (0..20)
        .map(|seed| {
            let duplicate = disk.duplicate(seed);
            duplicate.power_cut();
            sectors(&duplicate)
        })
        .collect();
    assert!(outcomes.len() > 5);
    assert!(sectors(&disk).iter().all(|value| *value == 2));
}

#[test]
fn surviving_pages_and_names_can_be_chosen_one_by_one() {
    let mut first = disk_with_file(1);
    fill(&mut first, 0, 2 * 4096, 2);
    // These pages are equal on the platter, so they cannot be lost.
    fill(&mut first, 5 * 4096, 4096, 1);
    // This write is in flight and may have reached the cache.
    first.submit(OpId(9), dsync_write_io(4096 * 3, vec![3; 4096]));
    let other = FileId::Segment(2);
    first.submit(OpId(10), DiskOp::Create(other));
    first.submit(
        OpId(11),
        DiskOp::Write { file: other, at: 0, parts: vec!["x".into()], dsync: true },
    );

    let report = first.duplicate(1).power_cut_to(|_| false, |_| 0);
    assert_eq!((report.names_kept, report.names_lost), (0, 1));
    assert_eq!((report.pages_kept, report.pages_lost), (0, 3), "a file without a name is lost");
    let report = first.duplicate(1).power_cut_to(|_| true, |_| 0);
    assert_eq!(
        (report.names_kept, report.pages_lost),
        (2, 4),
        "the name and the size of the new file"
    );

    let mut ends = BTreeSet::new();
    for choice in 0..64_u64 {
        let disk = first.duplicate(1);
        let page = |nth: u64| if choice & (1_u64 << nth) == 0 { 0 } else { 0xF0 };
        disk.power_cut_to(|nth| choice & (16_u64 << nth) != 0, page);

        let sectors = sectors(&disk);
        for (nth, number, value) in [(0_u64, 0, 2), (1, 1, 2), (2, 3, 3)] {
            let end = if choice & (1_u64 << nth) == 0 { 1 } else { value };
            assert_eq!(sectors[number * 8..number * 8 + 8], [1, 1, 1, 1, end, end, end, end]);
        }
        ends.insert((sectors, disk.file_bytes(other)));
    }
    // Eight selections of pages, times three states of the other file: missing, empty, or one zero
    // byte.
    assert_eq!(ends.len(), 8 * 3);
}

#[test]
fn choosing_the_size_decides_whether_an_emptied_file_comes_back() {
    for keeps in [false, true] {
        let mut disk = disk_with_file(1);
        run_ok(&mut disk, DiskOp::Create(FILE));
        fill(&mut disk, 0, 4096, 7);
        disk.power_cut_to(|_| keeps, |_| 0xFF);
        let expected = if keeps { vec![7; 4096] } else { vec![1; shard(&disk).len()] };
        assert_eq!(shard(&disk), expected);
        assert_eq!(shard(&disk).len() as u64, if keeps { 4096 } else { PAGES * 4096 });
    }
}
