//! The results of fingerprint comparisons, and the file that preserves a state mismatch across a
//! restart.

use std::path::{Path, PathBuf};

use outrigger_replica::internals::FingerprintRound;
use outrigger_wal::internals::disk::{remove_all, write_private};
use outrigger_wal::{Lsn, Shortage};
use parking_lot::Mutex;

use crate::error::Error;
use crate::state_machine::STATE_MISMATCH_FILE;

/// Precedes the LSN in the file if a majority has a different state.
const OUTVOTED: &str = "outvoted ";

pub(crate) struct StateMismatchFile {
    /// `None` once the directory may belong to another state. This lock also orders the changes of
    /// `findings`, whose readers must not wait for the disk.
    file: Mutex<Option<SavedFile>>,
    findings: Mutex<Findings>,
}

struct SavedFile {
    path: PathBuf,
    /// What was last saved. After an error it differs from the findings, so the next update saves.
    text: Option<String>,
}

impl StateMismatchFile {
    /// Fails only if the operating system refuses to open the file for the moment.
    pub(crate) fn open(store_dir: &Path) -> Result<Self, Error> {
        let path = store_dir.join(STATE_MISMATCH_FILE);

        let findings = match std::fs::read_to_string(&path) {
            Ok(text) => Findings::parse(&text),
            Err(cause) if Shortage::of(&cause).is_some() => {
                return Err(Error::file("cannot be read", &path, cause));
            }
            // Any other error counts as no mismatch, because the next comparison would find it.
            Err(_) => Findings::default(),
        };

        let file = SavedFile { path, text: findings.text() };
        Ok(Self { file: Mutex::new(Some(file)), findings: Mutex::new(findings) })
    }

    pub(crate) fn findings(&self) -> Findings {
        self.findings.lock().clone()
    }

    /// Changes the findings and saves them. This may block on the disk.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Findings)) {
        let mut file = self.file.lock();
        let Some(SavedFile { path, text: recorded }) = &mut *file else { return };

        let mut findings = self.findings();
        change(&mut findings);

        let saved = match findings.text() {
            text if text == *recorded => Ok(()),
            Some(text) => write_private(path, &text).map_err(|error| error.to_string()),
            None => remove_all(path).map_err(|error| error.to_string()),
        };
        match saved {
            Ok(()) => *recorded = findings.text(),
            Err(error) => tracing::warn!(
                %error,
                "the result of a comparison cannot be recorded, so after a restart the node \
                 reports an earlier one until the next comparison"
            ),
        }
        *self.findings.lock() = findings;
    }

    /// Waits for a change that is being saved, and ignores all later ones.
    pub(crate) fn close(&self) {
        *self.file.lock() = None;
    }
}

#[derive(Clone, Default)]
pub(crate) struct Findings {
    pub(crate) round: FingerprintRound,
    /// The build of this program, once it has taken part in a round.
    pub(crate) build: u64,
    /// The LSN at which the last complete round found a mismatch with the primary's state.
    pub(crate) differs_at: Option<Lsn>,
    /// Whether a majority has a different state at `differs_at`. No later round clears this.
    is_outvoted: bool,
    /// The latest round in which a majority agreed with this state, even if the primary did not.
    confirmed_at: Option<Lsn>,
}

impl Findings {
    pub(crate) fn parse(text: &str) -> Self {
        let at = text.trim_start_matches(OUTVOTED).trim().parse().unwrap_or(0);
        let is_outvoted = text.starts_with(OUTVOTED);
        Self { differs_at: Some(Lsn(at)), is_outvoted, ..Self::default() }
    }

    pub(crate) fn on_round(&mut self, round: FingerprintRound, build: u64) {
        self.round = round;
        self.build = build;
        self.judge();
    }

    /// Records that a majority had this state at this LSN.
    pub(crate) fn confirm(&mut self, at: Lsn) {
        self.confirmed_at = Some(at);
        self.judge();
    }

    /// Records that a majority had another state at this LSN.
    pub(crate) const fn mark_outvoted(&mut self, at: Lsn) {
        self.differs_at = Some(at);
        self.is_outvoted = true;
    }

    /// Updates `differs_at` from the latest round and the latest verdict of a majority.
    fn judge(&mut self) {
        if self.is_outvoted {
            return;
        }

        if let Some(matches) = self.matches_primary() {
            self.differs_at = (!matches).then_some(self.round.at);
        }

        // Agreement with a majority clears an earlier mismatch, even if the primary runs another
        // build.
        self.differs_at.take_if(|at| Some(*at) <= self.confirmed_at);
    }

    /// Returns whether this state was the primary's in the latest round, if that is known.
    pub(crate) fn matches_primary(&self) -> Option<bool> {
        // Different builds may compute different fingerprints for the same state.
        let announced = self.round.announced.filter(|announced| announced.build == self.build)?;
        Some(self.round.own.value()? == announced.value)
    }

    /// Returns the LSN at which a majority outvoted this state. Such a state must not be used
    /// again.
    pub(crate) fn outvoted_at(&self) -> Option<Lsn> {
        self.differs_at.filter(|_| self.is_outvoted)
    }

    /// Returns the contents of the file, or `None` if there is no mismatch to record.
    pub(crate) fn text(&self) -> Option<String> {
        let prefix = if self.is_outvoted { OUTVOTED } else { "" };
        self.differs_at.map(|at| format!("{prefix}{}\n", at.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_settles_an_earlier_difference_without_the_primary() {
        let after_upholding = |text, at| {
            let mut findings = Findings::parse(text);
            findings.confirm(Lsn(at));
            findings.differs_at
        };

        assert_eq!(after_upholding("4096", 8192), None);
        assert_eq!(after_upholding("4096", 2048), Some(Lsn(4096)));
        assert_eq!(after_upholding("outvoted 4096", 8192), Some(Lsn(4096)));
    }
}
