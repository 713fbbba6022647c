//! A disk error at every operation of a log's life, once or from then on: a device error, a full
//! disk, or half a write.
//!
//! Every waiter gets a correct answer, and the first error stays until the log is opened again.
//! Then every acknowledged record is there.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use outrigger_sim::internals::{OpKind, SimDisk, SimDiskOptions};
use outrigger_wal::internals::disk::{Disk, DiskOp, DiskOutput, OpId};
use outrigger_wal::{DiskError, Error};

use crate::scripted_run::{DiskHook, WatchedDisk, run};
use crate::sweep::Sweep;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// The device reports an error. Any part of a write or sync may have been carried out.
    Error,
    /// The disk is full, for operations that need space.
    NoSpace,
    /// The first half is written, and then an error follows.
    Short,
}

impl Fault {
    /// Returns whether an operation can fail in this way.
    const fn applies_to(self, io: &DiskOp) -> bool {
        match self {
            Self::Error => true,
            Self::NoSpace => {
                matches!(
                    io,
                    DiskOp::Write { .. }
                        | DiskOp::Zero { .. }
                        | DiskOp::Allocate { .. }
                        | DiskOp::Create(_)
                        | DiskOp::Sync(_)
                )
            }
            Self::Short => matches!(io, DiskOp::Write { .. }),
        }
    }

    fn answer(self) -> DiskError {
        let file = "a file".to_owned();
        match self {
            Self::NoSpace => DiskError::NoSpace { file, operation: "write" },
            _ => DiskError::Failed { file, operation: "write", cause: format!("{self:?}") },
        }
    }
}

/// Fails one operation, and all later ones if the fault is permanent.
struct FaultInjector {
    fault: Fault,
    at: u64,
    is_permanent: bool,
    /// Number of failures that the log received.
    reported: u64,
    answers: BTreeMap<OpId, DiskError>,
    /// Whether the latest operation read what the device has.
    is_comparing: bool,
    /// Whether recovery may handle the failure itself: by reading less, or by rewriting a segment
    /// that it cannot compare.
    can_recover: bool,
}

impl DiskHook for FaultInjector {
    fn submit(
        &mut self,
        nth: u64,
        op: OpId,
        io: DiskOp,
        disk: &mut SimDisk,
    ) -> Result<(), DiskError> {
        let is_asking = matches!(io, DiskOp::ReadDevice { .. });
        let was_comparing = std::mem::replace(&mut self.is_comparing, is_asking);
        let is_due = nth == self.at || self.is_permanent && nth > self.at;
        if !is_due || !self.fault.applies_to(&io) {
            disk.submit(op, io);
            return Ok(());
        }

        self.can_recover |= is_asking
            || matches!(io, DiskOp::Read { .. })
            || was_comparing && matches!(io, DiskOp::Sync(_));

        match io {
            DiskOp::Write { file, at, parts, .. } if self.fault == Fault::Short => {
                let whole = parts.concat();
                let half = whole[..whole.len() / 2].to_vec().into();
                disk.submit(op, DiskOp::Write { file, at, parts: vec![half], dsync: false });
            }
            io => {
                let Some(kind) = OpKind::of(&io) else {
                    self.reported += 1;
                    return Err(self.fault.answer());
                };
                disk.fail_nth(kind, 1);
                disk.submit(op, io);
            }
        }

        self.answers.insert(op, self.fault.answer());
        Ok(())
    }

    fn answer(
        &mut self,
        op: OpId,
        result: Result<DiskOutput, DiskError>,
    ) -> Result<DiskOutput, DiskError> {
        let Some(fault) = self.answers.remove(&op) else { return result };
        self.reported += 1;
        Err(fault)
    }

    fn ended(&mut self) {
        self.answers.clear();
    }

    fn make_room(&mut self) {
        assert_eq!(self.fault, Fault::NoSpace, "the log waits only for a full disk");
        self.is_permanent = false;
    }
}

/// Runs the script with this fault. Returns `false` if the script ended before the fault.
fn run_with_fault(fault: Fault, at: u64, is_permanent: bool) -> bool {
    let mut options = SimDiskOptions::new(at);
    options.writeback_per_mille = 0;
    let faulty = FaultInjector {
        fault,
        at,
        is_permanent,
        reported: 0,
        answers: BTreeMap::new(),
        is_comparing: false,
        can_recover: false,
    };

    let mut disk = WatchedDisk::new(SimDisk::new(options), faulty);
    let ended = run(&mut disk);
    let WatchedDisk { disk, hook, expected, operations, .. } = disk;
    if hook.reported == 0 {
        assert_eq!(ended, Ok(()));
        return operations > at;
    }

    let at = format!("{fault:?} at operation {at}{}", if is_permanent { " and later" } else { "" });
    match &ended {
        Ok(()) => {
            let is_recovered = fault == Fault::NoSpace || hook.can_recover && !is_permanent;
            assert!(is_recovered, "{at}: the error was not reported");
        }
        Err(Error::Io(found) | Error::Poisoned { cause: found }) => {
            assert_eq!(*found, fault.answer(), "{at}");
        }
        Err(other) => panic!("{at}: {other}"),
    }

    // The next process finds a working disk, with and without a power cut before it.
    for seed in 0..2 {
        let killed = disk.duplicate(seed);
        killed.kill();
        expected.check(&killed, &format!("{at}, then a kill"));
    }

    for survive in [0, 0xFF] {
        for names in [false, true] {
            let cut = disk.duplicate(0);
            cut.power_cut_to(|_| names, |_| survive);
            expected
                .check(&cut, &format!("{at}, then a power cut that leaves {names}, {survive:X}"));
        }
    }
    operations > hook.at
}

#[test]
fn acked_records_survive_a_disk_error_at_every_operation() {
    inject_faults(Sweep::OneIn(7));
}

#[test]
#[ignore = "slow"]
fn acked_records_survive_a_disk_error_at_every_operation_in_full() {
    inject_faults(Sweep::Full);
}

fn inject_faults(sweep: Sweep) {
    for fault in [Fault::Error, Fault::NoSpace, Fault::Short] {
        for is_permanent in [false, true] {
            let next = AtomicU64::new(0);
            let take_next = || next.fetch_add(sweep.step() as u64, Ordering::Relaxed);
            thread::scope(|scope| {
                for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
                    scope.spawn(|| while run_with_fault(fault, take_next(), is_permanent) {});
                }
            });

            let operations = next.into_inner();
            assert!(operations > 100, "the script has only {operations} operations");
        }
    }
}
