//! Decides what happens to a replica whose store is known to be corrupt (S13).
//!
//! Corruption is usually local, so two corrupt stores may each hold the only good copy of some
//! rows. A corrupt store therefore never replaces an existing one, whether that one is corrupt,
//! unreadable or merely behind. Only an empty replica may copy it, and the copy counts as corrupt
//! too.
//!
//! A mirror with a corrupt store asks for a base backup if its primary is sound. Otherwise it goes
//! on following, because its log is intact and commits may need it.

use serde::{Deserialize, Serialize};

use super::ReplicaCore;
use super::event::Action;
use crate::rules::{Rule, Rules};

/// The store that a base backup would replace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OldStore {
    /// It has no files, or has never been given a record.
    Empty,
    /// It may hold data, however old or damaged.
    Existing,
}

impl OldStore {
    /// Returns whether a copy of a corrupt store may take its place.
    #[must_use]
    pub fn may_copy_corrupt_source(self, rules: Rules) -> bool {
        self == Self::Empty || !rules.enforces(Rule::S13SoundSource)
    }
}

impl ReplicaCore {
    /// Marks the store as corrupt before the first step, so that no primary finds it sound.
    pub fn mark_store_corrupt(&mut self, reason: String) {
        self.store_corruption = Some(reason);
    }

    /// Returns whether the store is known to be corrupt.
    #[must_use]
    pub const fn is_store_corrupt(&self) -> bool {
        self.store_corruption.is_some()
    }

    /// Returns why a mirror has to be rebuilt from its primary, if its store is the reason.
    pub(super) fn reason_to_replace_store(&self, is_primary_corrupt: bool) -> Option<String> {
        let reason = self.store_corruption.as_ref()?;
        let may_copy =
            !is_primary_corrupt || OldStore::Existing.may_copy_corrupt_source(self.rules);
        may_copy.then(|| format!("the store is corrupt: {reason}"))
    }

    /// A mirror decides at the start of a stream whether it needs a base backup. So the streams
    /// start again whenever that decision may have become due.
    pub(super) fn on_store_corruption(&mut self, reason: Option<String>, out: &mut Vec<Action>) {
        let was_corrupt = self.is_store_corrupt();
        self.store_corruption = reason;

        match (was_corrupt, self.is_store_corrupt()) {
            (false, true) => self.dismiss_primary(out),
            (true, false) => {
                let links = self.phase.peers().map(|peers| peers.links()).unwrap_or_default();
                for link in links {
                    self.drop_connection(link, "the primary's store is sound again", out);
                }
            }
            _ => {}
        }
    }
}
