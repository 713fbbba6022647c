//! Crashes of the simulated disk: what happens to operations in flight, the page cache and file
//! names.
//!
//! Only completed durable writes, syncs and directory syncs are certain to survive.
//! [`super::survival`] selects the pages that survive.

use outrigger_wal::internals::disk::DiskOp;

use super::state::{DiskState, PendingOp};
use super::survival::CrashReport;

impl DiskState {
    /// Kills the process. The operating system and its page cache survive.
    pub(super) fn kill(&mut self) -> CrashReport {
        let report = self.crash_process();
        self.trace.add(0x6B69_6C6C);
        report
    }

    /// Cuts the power of the machine.
    pub(super) fn power_cut(&mut self) -> CrashReport {
        let mut report = self.crash_process();
        let (kept, lost) = self.names.power_cut(self.options.ordered_names, &mut self.rng);
        report.names_kept = kept;
        report.names_lost = lost;
        self.remove_unnamed_files();

        for file in self.files.values_mut() {
            file.power_cut(&mut self.rng, &mut report);
        }

        for n in [report.pages_kept, report.pages_lost, report.pages_torn, kept, lost] {
            self.trace.add(n);
        }
        report
    }

    /// Cuts the power of the machine. The caller selects, by number, which changes of names and
    /// sizes survive, and which sectors of which pages.
    pub(super) fn power_cut_to(
        &mut self,
        names: &dyn Fn(u64) -> bool,
        pages: &dyn Fn(u64) -> u8,
    ) -> CrashReport {
        let in_flight = std::mem::take(&mut self.in_flight);
        let mut report =
            CrashReport { in_flight: in_flight.len() as u64, ..CrashReport::default() };
        for mut pending in in_flight {
            match &mut pending.io {
                // An interrupted sync makes nothing durable, so the caller also selects what it
                // covers.
                DiskOp::Sync(_) | DiskOp::SyncDir(_) => continue,
                DiskOp::Write { dsync, .. } => *dsync = false,
                _ => {}
            }
            // The process has crashed, so nobody gets the result.
            drop(self.execute(pending));
        }

        self.start_generation();
        (report.names_kept, report.names_lost) = self.names.power_cut_to(names);
        self.remove_unnamed_files();

        for file in self.files.values_mut() {
            file.power_cut_to(names, pages, &mut report);
        }
        report
    }

    fn crash_process(&mut self) -> CrashReport {
        let mut in_flight = std::mem::take(&mut self.in_flight);
        let report = CrashReport { in_flight: in_flight.len() as u64, ..CrashReport::default() };
        self.rng.shuffle(&mut in_flight);

        for pending in in_flight {
            self.apply_interrupted(pending);
        }

        self.start_generation();
        report
    }

    fn start_generation(&mut self) {
        self.completed.clear();
        self.crashed = false;
        self.crash_at = None;
        self.generation += 1;
    }

    /// Applies an interrupted operation completely, partly, or not at all. Nobody gets its result.
    fn apply_interrupted(&mut self, pending: PendingOp) {
        match self.rng.below(3) {
            0 => {}
            1 => self.execute_partly(pending),
            _ if pending.fails => drop(self.execute_failing(pending)),
            _ => drop(self.execute(pending)),
        }
    }
}
