//! Scripted runs in which a slot of the control file is corrupt.

use std::time::Duration;

use outrigger_replica::ControlError;
use outrigger_replica::internals::ControlFile;
use outrigger_sim::internals::{ShardSim, SimDisk};
use outrigger_wal::internals::disk::DiskExt;
use outrigger_wal::{DiskError, FileId};

use crate::scripted::{WaitUntil, append_records, assert_converges, in_sync_pair};

/// Returns what a power cut leaves on a node's disk.
fn disk_after_power_cut(shard: &ShardSim, node: usize, seed: u64) -> SimDisk {
    let disk = shard.disk(node).duplicate(seed);
    disk.power_cut();
    let disk = disk.reopen();
    disk.set_immediate(true);
    disk
}

fn read_control(disk: &mut SimDisk) -> Result<ControlFile, ControlError> {
    ControlFile::read(&mut disk.blocking()).map(|(_, control)| control)
}

/// The mirror is back in sync: it has recorded a durable mark, and the configuration store relies
/// on it. At this moment it loses power, and either slot of its control file is corrupt. It must
/// still know that commits wait for it (S4), and in which epoch it answered (S0).
#[test]
fn durable_marks_survive_the_loss_of_either_slot() {
    for seed in 0..20 {
        let mut shard = in_sync_pair(seed);
        shard.kill(1);
        shard.wait_until(Duration::from_secs(5), |shard| !shard.is_member(1));
        shard.kill(0);
        shard.restart(0);
        shard.restart(1);
        shard.wait_until(Duration::from_secs(9), |shard| shard.is_member(1));

        for slot in [0, 1] {
            let mut disk = disk_after_power_cut(&shard, 1, seed);
            assert!(disk.flip_bit(FileId::Control(slot), 40 + seed, 3));
            let control = read_control(&mut disk).unwrap();
            assert!(
                control.has_joined,
                "seed {seed}, slot {slot}: the replica no longer knows that it is in sync"
            );
            assert_eq!(control.epoch, shard.config().epoch, "seed {seed}, slot {slot}");
        }
    }
}

/// Each replica loses a slot while it is down and continues where it stopped, also across a
/// failover.
#[test]
fn a_replica_continues_with_either_slot() {
    for (seed, slot) in [(1, 0), (2, 1), (3, 0), (4, 1)] {
        let mut shard = in_sync_pair(seed);
        append_records(&mut shard, 0, 3);
        shard.kill(1);
        shard.run_for(Duration::from_millis(50));
        assert!(shard.flip_control_bit(1, slot));
        assert!(!shard.flip_control_bit(1, 1 - slot), "the last good slot was corrupted");

        shard.restart(1);
        shard.wait_until(Duration::from_secs(9), |shard| shard.is_member(1));
        shard.run_for(Duration::from_millis(300));
        shard.cut_power(0);
        assert!(shard.flip_control_bit(0, slot));

        shard.promote_to(1);
        shard.wait_until(Duration::from_secs(9), |shard| shard.is_serving(1));
        shard.restart(0);
        assert_converges(shard);
    }
}

/// After a kill, the next process may read data that only the page cache holds. It rewrites both
/// slots before it uses them. A power cut at any moment leaves a complete slot.
#[test]
fn after_a_kill_both_slots_are_rewritten_before_the_file_is_used() {
    for seed in 0..200 {
        let mut shard = in_sync_pair(seed);
        assert!(shard.append(0, 3_000));
        shard.promote_to(1);
        shard.run_for(Duration::from_millis(seed % 13));
        shard.kill(1);

        let mut disk = shard.disk(1).duplicate(seed).reopen();
        disk.set_immediate(true);
        let before = read_control(&mut disk).unwrap();
        disk.crash_after(seed % 4);

        let opened = ControlFile::open(&mut disk.blocking());
        disk.power_cut();
        let mut disk = disk.reopen();
        let after = read_control(&mut disk).unwrap();

        if opened.is_ok() {
            assert_eq!(after, before, "seed {seed}");
            for slot in [0, 1] {
                let disk = disk.duplicate(seed);
                assert!(disk.flip_bit(FileId::Control(slot), 30, 1));
                assert_eq!(read_control(&mut disk.reopen()).unwrap(), before, "seed {seed}");
            }
        }
    }
}

/// With both slots corrupt a replica cannot know its durable marks. The error names both files.
#[test]
fn an_error_names_both_corrupt_slots() {
    let mut shard = in_sync_pair(1);
    shard.kill(1);
    let mut disk = disk_after_power_cut(&shard, 1, 1);
    for slot in [0, 1] {
        assert!(disk.flip_bit(FileId::Control(slot), 50, 1));
    }

    let text = read_control(&mut disk).unwrap_err().to_string();
    assert!(text.contains("control-0") && text.contains("control-1"), "{text}");
    let mut disk = disk_after_power_cut(&shard, 1, 1);
    assert!(disk.break_sector(FileId::Control(0), 0));
    assert!(disk.break_sector(FileId::Control(1), 0));

    let error = read_control(&mut disk).unwrap_err();
    assert!(
        matches!(&error, ControlError::Io(DiskError::Failed { file, .. }) if file.contains("control-"))
    );
}

/// A slot that cannot be opened for the moment may be the only intact one, or the newer one.
#[test]
fn a_slot_that_cannot_be_opened_is_not_skipped() {
    let mut shard = in_sync_pair(1);
    shard.kill(1);
    for seed in 0..20 {
        let mut disk = disk_after_power_cut(&shard, 1, seed);
        disk.set_refusals(500);
        let read = read_control(&mut disk);
        assert_eq!(read.is_err(), disk.refusals() > 0, "seed {seed}");
    }
}

/// With any flipped bit the slot is ignored, and the other slot is used.
#[test]
fn any_single_bit_flip_in_a_slot_is_tolerated() {
    let mut shard = in_sync_pair(2);
    shard.kill(1);
    let mut whole = disk_after_power_cut(&shard, 1, 2);
    let before = read_control(&mut whole).unwrap();
    let bytes = whole.file_bytes(FileId::Control(0)).unwrap();

    for at in 0..before.encode(1).len() as u64 {
        for bit in 0..8 {
            assert!(whole.flip_bit(FileId::Control(0), at, bit));
            assert_eq!(read_control(&mut whole).unwrap(), before, "byte {at}, bit {bit}");
            assert!(whole.flip_bit(FileId::Control(0), at, bit));
        }
    }
    assert_eq!(whole.file_bytes(FileId::Control(0)).unwrap(), bytes);
}

/// A slot that is missing or unreadable is rewritten at the next opening.
#[test]
fn a_missing_or_unreadable_slot_is_rewritten() {
    for slot in [0, 1] {
        let mut shard = in_sync_pair(3);
        shard.kill(1);
        let mut disk = disk_after_power_cut(&shard, 1, 3);
        let before = read_control(&mut disk).unwrap();

        if slot == 0 {
            disk.remove_file(FileId::Control(slot));
        } else {
            assert!(disk.break_sector(FileId::Control(slot), 0));
        }

        assert_eq!(ControlFile::open(&mut disk.blocking()).unwrap().1, before);
        assert!(disk.flip_bit(FileId::Control(1 - slot), 60, 2));
        assert_eq!(read_control(&mut disk).unwrap(), before);
    }
}
