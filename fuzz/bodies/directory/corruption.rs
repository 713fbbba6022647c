//! Corruption beyond that of a crash: flipped bits, and files that are shortened, lost or mixed up.
//!
//! It always happens to a duplicate of the disk, and the run continues with the original.

use outrigger_sim::internals::SimDisk;
use outrigger_wal::internals::{PAGE_BYTES, VerifyOptions, recover, verify};
use outrigger_wal::{Error, FileId};

use super::model::read_all;
use super::scenario::{LogScenario, retry_injected_faults};

impl LogScenario {
    /// Flips one bit: near the end of the log, or anywhere in its files.
    pub(super) fn flip(&self, choice: u8, position: u8) {
        let disk = self.killed_duplicate(choice);
        let files = disk.files();
        let file = files[usize::from(choice) % files.len()];
        let len = disk.file_bytes(file).map_or(0, |bytes| bytes.len() as u64);
        let used = self.end_in(file).min(len).max(1);
        let at = u64::from(position).wrapping_mul(0x9E37_79B9) ^ u64::from(choice) << 7;
        disk.flip_bit(file, at % used, position);
        self.check_recovery(&disk);
    }

    /// Shortens or removes a file, replaces it by another one, or copies one page over another.
    pub(super) fn mix_up_files(&self, choice: u8, position: u8) {
        let disk = self.killed_duplicate(choice);
        let files = disk.files();
        let pick = |byte: u8| files[usize::from(byte) % files.len()];
        let file = pick(choice >> 2);
        let other = pick(position);
        let bytes = disk.file_bytes(file).unwrap_or_default();

        match choice % 4 {
            0 => disk.set_file(file, &bytes[..bytes.len() * usize::from(position) / 256]),
            1 => disk.remove_file(file),
            2 => disk.set_file(other, &bytes),
            _ => {
                let mut mixed = bytes.to_vec();
                let pages = self.end_in(file).div_ceil(PAGE_BYTES).max(1);
                let page =
                    |byte: u8| usize::try_from(u64::from(byte) % pages * PAGE_BYTES).unwrap();
                let from = page(position);
                let to = page(position.rotate_left(4) ^ choice);

                if let Some(page) = bytes.get(from..from + 4096)
                    && let Some(into) = mixed.get_mut(to..to + 4096)
                {
                    into.copy_from_slice(page);
                }
                disk.set_file(file, &mixed);
            }
        }

        self.check_recovery(&disk);
    }

    /// Returns a duplicate of the disk after a kill, with unlimited capacity.
    fn killed_duplicate(&self, seed: u8) -> SimDisk {
        let disk = self.disk.duplicate(u64::from(seed));
        disk.kill();
        disk.set_capacity(None);
        disk
    }

    /// Returns the offset in this file at which the log ends.
    fn end_in(&self, file: FileId) -> u64 {
        match file {
            FileId::Segment(number) => {
                let start = number.saturating_mul(self.segment_bytes);
                self.log_end().0.saturating_sub(start).min(self.segment_bytes)
            }
            _ => u64::MAX,
        }
    }

    /// Checks the result of recovery: it fails and changes nothing, or it leaves a correct part of
    /// the log.
    fn check_recovery(&self, disk: &SimDisk) {
        // A read-only verification must not panic.
        drop(verify(&mut disk.duplicate(1).reopen(), &VerifyOptions::default()));
        let before = disk.files();
        let used = disk.used_bytes();

        match recover(&mut disk.reopen(), &self.recovery_options()) {
            Ok(Some(found)) => {
                let (read, end) =
                    retry_injected_faults(|| read_all(&mut disk.reopen(), found.start));
                assert_eq!(end, found.end);

                self.model.check(found.start, &read);
                let again =
                    retry_injected_faults(|| recover(&mut disk.reopen(), &self.recovery_options()));
                assert_eq!(
                    again.map(|again| (again.end, again.torn_tail)),
                    Some((found.end, None))
                );
            }
            Ok(None) => assert!(!before.iter().any(|file| matches!(file, FileId::Segment(_)))),
            Err(Error::Io(_)) => {}
            Err(_) => assert_eq!((disk.files(), disk.used_bytes()), (before, used)),
        }
    }
}
