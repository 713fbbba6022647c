//! The digest by which a replica tells the retry of a named write from another command with the
//! same name.
//!
//! A retry must never be refused, so two commands differ only where that is certain:
//!
//! - The digest is taken from the decoded command, without the order of any collection. The bytes
//!   of a `HashMap` differ between attempts, and so do those of a node that runs another release.
//! - Digests are compared only if the same program has taken both. A release that adds or renames a
//!   field hashes the same command differently.
//!
//! A digest only chooses the answer to a write that has no effect either way. Replicas therefore
//! keep the same state even if they have different digests, or none.

use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU64;
use std::sync::LazyLock;

use super::fingerprint::fingerprint;
use super::layout::CommandLayout;

/// The [`ProgramId`] in the upper half, and the hash of a command in the lower one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CommandDigest(pub(super) NonZeroU64);

impl CommandDigest {
    pub(super) fn new(ProgramId(program): ProgramId, hash: u64) -> Self {
        const HIGHEST_BIT: NonZeroU64 = NonZeroU64::new(1 << 63).unwrap();
        Self(HIGHEST_BIT | (u64::from(program) << 32) | (hash >> 32))
    }

    pub(super) fn is_of_other_command(self, other: Self) -> bool {
        self.0.get() >> 32 == other.0.get() >> 32 && self != other
    }
}

/// Changes with the program's executable, and with the types of its commands, which may be in a
/// shared library.
///
/// The id of a build would not do. `apply` would have to wait while the whole executable is read,
/// and a build that has a name may keep it when its commands change.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgramId(pub(super) u32);

impl ProgramId {
    pub(super) fn of_this_process(layout: &CommandLayout) -> Self {
        static EXECUTABLE: LazyLock<u64> = LazyLock::new(|| {
            // An unknown program must not be mistaken for that of another process.
            executable_stamp().unwrap_or_else(|| RandomState::new().hash_one(std::process::id()))
        });

        let hash = fingerprint(&(*EXECUTABLE, layout)).unwrap_or(*EXECUTABLE);
        Self((hash >> 32) as u32)
    }
}

/// Hashes the size and the modification time of the executable. `/proc/self/exe` is preferred,
/// because it refers to the running program even after an upgrade has replaced the file.
fn executable_stamp() -> Option<u64> {
    let file = std::fs::metadata("/proc/self/exe").or_else(|_| std::env::current_exe()?.metadata());
    let file = file.ok()?;
    fingerprint(&(file.len(), file.modified().ok()?)).ok()
}
