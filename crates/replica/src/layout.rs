//! The layout of a replica's data directory: the name of each entry, and what may take it away.
//!
//! **These names are a stored format.** A renamed file looks like a fact that was never recorded,
//! so a new name needs a migration from the old one.
//!
//! An entry is in the data directory itself, or in the [work directory](crate::data_part::DataPart)
//! of a volume if it has to be on the same disk as the log or the store. Nothing that is missing
//! from [`ENTRIES`] is ever deleted or moved. The files below `wal/` are named by the log, and those
//! below `store/` by the store.

use outrigger_wal::internals::disk::{
    CONTROL_NAMES, CONTROL_NEW_NAME, LOCK_NAME, PROBE_NAME, REBUILD_NAME, REBUILD_NEW_NAME,
};

use self::Cleanup::{NewGeneration, Removal, RepeatedCreation};

/// The log's segments.
pub const LOG: &str = "wal";
/// The store's files.
pub const STORE: &str = "store";
/// The two slots of the control file, which has the replica's identity.
pub const CONTROL: [&str; 2] = CONTROL_NAMES;
/// The identity and the progress of an unfinished rebuild.
pub const REBUILD: &str = REBUILD_NAME;
/// The files that a rebuild has fetched so far.
pub const REBUILDING: &str = "rebuilding";
/// The files that a rebuild has replaced.
pub const SET_ASIDE: &str = "set-aside";
/// The start of the names under which replaced files are kept until an administrator deletes them.
pub const KEPT_PREFIX: &str = "set-aside.";
/// The files that were in `wal/` before a rebuild, although the log had not created them.
pub const FOUND_IN_LOG: &str = "found-in-wal";
/// The replica that a restore from an archive assembles.
pub const RESTORE: &str = "restore";
/// An imported or restored state, until its group is bootstrapped. Until then the node counts as
/// empty, and may still join another group instead.
pub const BOOTSTRAP: &str = "bootstrap";
/// Holds the instance id while the replica is being created. It is durable before the id is sent to
/// anybody.
pub const INIT_MARKER: &str = "newborn";
/// Holds the instance id for as long as the directory has files of that instance.
pub const OWNER_MARKER: &str = "owned-by";
/// Written while an application's value is empty, or once it is imported. It is the only proof that
/// whatever the value holds can be had again from the log and the snapshots.
pub const VALUE_OWNED: &str = "value-owned";
/// Written before any log is recycled for a snapshot of such a value. From then on, an empty store
/// is damage.
pub const SNAPSHOT_TAKEN: &str = "snapshot-taken";
/// The archive to which an instance of a cluster was last told to write.
pub const ARCHIVE_SETTINGS: &str = "archive-settings";
/// The release that has last used the directory.
pub const RELEASE: &str = "release";
/// The next [`RELEASE`], before its rename.
pub const RELEASE_NEW: &str = "release-new";
/// What a node keeps apart from its replica.
pub const VOTE: &str = "vote";

/// The entries of `vote/`. No cleanup touches them, because a node that has forgotten its promises
/// or its fence could help a deposed primary to commit.
pub mod vote {
    /// The stem of the vote's two slots.
    pub const VOTER: &str = "voter";
    /// The stem of the two slots that exist while the node is fenced, or was left out of a forced
    /// recovery.
    pub const GENERATION_STATE: &str = "generation_state";
    /// The instance id and the address of a node that has no replica yet. The peers record this id
    /// during the bootstrap, so it must survive a restart.
    pub const INSTANCE: &str = "instance";
    /// The port of a node whose address has port 0.
    pub const PORT: &str = "port";
    /// The stem of the two slots that exist once a command has failed or was skipped.
    pub const SKIPS: &str = "skips";
    /// The hash of the restore or import with which the group has begun, if that is known.
    pub const ORIGIN: &str = "origin";
    /// Exists if the commands are CBOR.
    pub const CBOR_MARKER: &str = "cbor";
}

/// An occasion on which entries are taken away. Each needs proof that the directory is the
/// instance's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cleanup {
    /// A creation was interrupted and starts over. It deletes entries that exist before the control
    /// file does, which hold nothing that was acknowledged until then.
    RepeatedCreation,
    /// The replica belongs to an earlier generation, and is set aside under [`KEPT_PREFIX`].
    NewGeneration,
    /// The instance is removed from its cluster, and its files are deleted.
    Removal,
}

/// A name that Outrigger uses in a data directory.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The name of the file or directory.
    pub name: &'static str,
    cleanups: &'static [Cleanup],
}

/// All entries, in the order in which a cleanup takes them away.
// ORDER: an interrupted cleanup must be repeatable, so what proves the replica's identity or its
// owner comes last. `VALUE_OWNED` goes before `SNAPSHOT_TAKEN`, because a value that is owned but
// has no snapshot would be reset.
pub const ENTRIES: &[Entry] = &[
    Entry::new(STORE, &[RepeatedCreation, NewGeneration, Removal]),
    Entry::new(LOG, &[RepeatedCreation, NewGeneration, Removal]),
    Entry::new(VALUE_OWNED, &[Removal]),
    Entry::new(SNAPSHOT_TAKEN, &[NewGeneration, Removal]),
    Entry::new(REBUILDING, &[NewGeneration, Removal]),
    Entry::new(SET_ASIDE, &[Removal]),
    Entry::new(RESTORE, &[Removal]),
    Entry::new("archive-settings.new", &[Removal]),
    Entry::new(ARCHIVE_SETTINGS, &[Removal]),
    Entry::new(RELEASE_NEW, &[Removal]),
    Entry::new(RELEASE, &[Removal]),
    Entry::new(PROBE_NAME, &[Removal]),
    Entry::new(REBUILD_NEW_NAME, &[NewGeneration, Removal]),
    Entry::new(CONTROL_NEW_NAME, &[RepeatedCreation, NewGeneration, Removal]),
    Entry::new(REBUILD, &[NewGeneration, Removal]),
    Entry::new(CONTROL[0], &[NewGeneration, Removal]),
    Entry::new(CONTROL[1], &[NewGeneration, Removal]),
    Entry::new(LOCK_NAME, &[Removal]),
    Entry::new(INIT_MARKER, &[Removal]),
    Entry::new(OWNER_MARKER, &[Removal]),
    // Only nodes have these, and nothing removes a node's directory.
    Entry::new(VOTE, &[]),
    Entry::new(BOOTSTRAP, &[]),
    // These files are somebody else's.
    Entry::new(FOUND_IN_LOG, &[]),
];

impl Entry {
    const fn new(name: &'static str, cleanups: &'static [Cleanup]) -> Self {
        Self { name, cleanups }
    }
}

impl Cleanup {
    /// Returns whether it takes the entry with this name away.
    #[must_use]
    pub fn covers(self, name: &str) -> bool {
        ENTRIES.iter().any(|entry| entry.name == name && entry.cleanups.contains(&self))
    }

    /// Returns the names that it takes away after the log and the store, in order. Those two may be
    /// volumes, so the caller goes through their [`DataPart`](crate::data_part::DataPart) first.
    pub fn after_parts(self) -> impl Iterator<Item = &'static str> {
        let names = ENTRIES.iter().map(|entry| entry.name);
        names.filter(move |name| ![LOG, STORE].contains(name) && self.covers(name))
    }
}

/// Returns the name of the file that records the id of the volume on which a part is.
pub(crate) fn volume_record(part: &str) -> String {
    format!("{part}.volume")
}

/// Returns the name of the next [`volume_record`], before its rename. The part removes both when it
/// releases its volume.
pub(crate) fn new_volume_record(part: &str) -> String {
    format!("{part}.volume-new")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_is_listed_once() {
        let names = std::collections::BTreeSet::from_iter(ENTRIES.iter().map(|entry| entry.name));
        assert_eq!(names.len(), ENTRIES.len());
    }

    #[test]
    fn the_proofs_outlast_what_they_prove() {
        let set_aside = Vec::from_iter(NewGeneration.after_parts());
        assert!(set_aside.ends_with(&[REBUILD, CONTROL[0], CONTROL[1]]), "{set_aside:?}");

        let removed = Vec::from_iter(Removal.after_parts());
        let proofs = [CONTROL[0], CONTROL[1], LOCK_NAME, INIT_MARKER, OWNER_MARKER];
        assert!(removed.ends_with(&proofs), "{removed:?}");
        assert!(!RepeatedCreation.covers(INIT_MARKER));
    }
}
