//! A power cut at every operation of a log's life, with every possible remainder of the bytes that
//! were not durable.
//!
//! The remainder may be nothing, everything, torn pages, later pages without earlier ones, or names
//! without their files. The next opening finds every acknowledged record and nothing that was never
//! written. After another power cut it finds the same again.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use outrigger_sim::internals::{SimDisk, SimDiskOptions};
use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::{Disk, DiskOp, OpId};

use crate::scripted_run::{DiskHook, ExpectedLog, WatchedDisk, run};
use crate::sweep::Sweep;

/// Up to this number of open pages or names, each subset is tried. With more, only those that occur
/// in real systems.
const FEW_PAGES: u32 = 4;
const FEW_NAMES: u32 = 3;

/// Clones the disk at every operation that changes it.
#[derive(Default)]
struct Snapshots {
    is_change: bool,
    taken: Vec<(SimDisk, ExpectedLog, String)>,
    current_op: String,
}

impl DiskHook for Snapshots {
    fn submit(
        &mut self,
        nth: u64,
        op: OpId,
        io: DiskOp,
        disk: &mut SimDisk,
    ) -> Result<(), DiskError> {
        let is_read = matches!(
            io,
            DiskOp::Read { .. } | DiskOp::ReadDevice { .. } | DiskOp::Len(_) | DiskOp::List(_)
        );
        self.is_change = !is_read;
        self.current_op = match &io {
            DiskOp::Write { file, at, .. } => format!("operation {nth}, a write to {file} at {at}"),
            other => format!("operation {nth}, {other:?}"),
        };
        disk.submit(op, io);
        Ok(())
    }

    fn look(&mut self, disk: &SimDisk, expected: &ExpectedLog) {
        if self.is_change {
            self.taken.push((disk.duplicate(0), expected.clone(), self.current_op.clone()));
        }
    }
}

/// Returns the subsets of this number of names to try.
fn name_subsets(count: u32) -> Vec<Vec<bool>> {
    if count <= FEW_NAMES {
        return (0..1_u32 << count).map(|set| bits(set, count)).collect();
    }

    let all = 0..count;
    let beginnings =
        all.clone().chain([count]).map(|end| all.clone().map(|index| index < end).collect());
    let but_one = all.clone().map(|lost| all.clone().map(|index| index != lost).collect());
    let one = all.clone().map(|kept| all.clone().map(|index| index == kept).collect());
    beginnings.chain(but_one).chain(one).collect()
}

/// Returns the subsets of this number of pages to try: for each page, the sectors that survive.
fn page_subsets(count: u32) -> Vec<Vec<u8>> {
    let all = 0..count;
    let whole = |kept: &dyn Fn(u32) -> bool| -> Vec<u8> {
        all.clone().map(|index| if kept(index) { 0xFF } else { 0 }).collect()
    };
    let mut tried: Vec<Vec<u8>> = if count <= FEW_PAGES {
        (0..1_u32 << count).map(|set| whole(&|index| set & 1 << index != 0)).collect()
    } else {
        let half = count / 2;
        vec![
            whole(&|_| false),
            whole(&|_| true),
            whole(&|index| index < half),
            whole(&|index| index >= half),
            whole(&|index| index > 0),
            whole(&|index| index + 1 < count),
            whole(&|index| index == 0),
            whole(&|index| index + 1 == count),
            whole(&|index| index % 2 == 1),
        ]
    };

    // One page is torn: only its beginning survives, only its end, or all but its first sector.
    let torn = if count <= FEW_PAGES { all.collect() } else { vec![0, count / 2, count - 1] };
    for page in torn {
        for sectors in [0x0F, 0xF0, 0xFE] {
            for others in [0, 0xFF] {
                let mut kept = vec![others; count as usize];
                kept[page as usize] = sectors;
                tried.push(kept);
            }
        }
    }
    tried
}

fn bits(set: u32, count: u32) -> Vec<bool> {
    (0..count).map(|index| set & 1 << index != 0).collect()
}

fn nth<T: Copy + Default>(chosen: &[T], nth: u64) -> T {
    usize::try_from(nth).ok().and_then(|nth| chosen.get(nth)).copied().unwrap_or_default()
}

/// Cuts the power at this moment in every way, and returns the number of ways.
fn cut_power_in_every_way(disk: &SimDisk, expected: &ExpectedLog, doing: &str) -> usize {
    let mut cuts = 0;
    let report = disk.duplicate(0).power_cut_to(|_| true, |_| 0);
    for names in name_subsets(u32::try_from(report.names_kept).unwrap()) {
        let report = disk.duplicate(0).power_cut_to(|index| nth(&names, index), |_| 0);
        for pages in page_subsets(u32::try_from(report.pages_lost).unwrap()) {
            let disk = disk.duplicate(0);
            disk.power_cut_to(|index| nth(&names, index), |index| nth(&pages, index));
            expected.check(&disk, &format!("{doing}; names {names:?}, pages {pages:02X?}"));
            cuts += 1;
        }
    }

    // A kill is tried too. Recovery then finds bytes that exist only in the page cache, and must
    // make them durable.
    for seed in 0..3 {
        let disk = disk.duplicate(seed);
        disk.kill();
        expected.check(&disk, &format!("{doing}; killed, seed {seed}"));
        cuts += 1;
    }
    cuts
}

#[test]
fn acknowledged_records_survive_a_power_cut_at_every_operation() {
    cut_power_during_the_script(Sweep::OneIn(7));
}

#[test]
#[ignore = "slow"]
fn acknowledged_records_survive_a_power_cut_at_every_operation_in_full() {
    cut_power_during_the_script(Sweep::Full);
}

// R40
#[test]
fn a_lost_last_segment_is_refused_after_a_power_cut_at_every_operation() {
    let mut moments = moments_of_the_script();
    moments.retain(|(_, expected, _)| expected.has_written);
    assert!(moments.len() > 30, "{} moments", moments.len());

    for (disk, expected, doing) in moments {
        for survives in [false, true] {
            let disk = disk.duplicate(0);
            disk.power_cut_to(|_| survives, |_| if survives { 0xFF } else { 0 });
            expected.check_loss_is_refused(&disk, &format!("{doing}; survives: {survives}"));
        }
    }
}

/// Runs the script, and returns the disk at each change, with what was acknowledged by then.
fn moments_of_the_script() -> Vec<(SimDisk, ExpectedLog, String)> {
    let mut options = SimDiskOptions::new(1);
    options.writeback_per_mille = 0;
    let mut disk = WatchedDisk::new(SimDisk::new(options), Snapshots::default());
    run(&mut disk).unwrap();
    let WatchedDisk { disk, hook, expected, operations, unsynced, .. } = disk;
    assert!(unsynced > 1, "no backlog");
    let mut moments = hook.taken;
    moments.push((disk, expected, "at the end".to_owned()));
    assert!(moments.len() > 100, "{} of {operations} operations", moments.len());
    moments
}

fn cut_power_during_the_script(sweep: Sweep) {
    let moments = moments_of_the_script();
    let next = AtomicUsize::new(0);
    let cuts = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((disk, expected, doing)) =
                    moments.get(next.fetch_add(sweep.step(), Ordering::Relaxed))
                {
                    cuts.fetch_add(
                        cut_power_in_every_way(disk, expected, doing),
                        Ordering::Relaxed,
                    );
                }
            });
        }
    });
    let cuts = cuts.into_inner();
    assert!(cuts as u64 > sweep.share_of(2000), "{cuts}");
}
