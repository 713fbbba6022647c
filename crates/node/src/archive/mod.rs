//! The archive of a cluster, its restore, and a second site.
//!
//! The catalog holds the settings. The coordinator passes them to every instance, and gets its
//! status in return, so they change without a restart. An instance keeps them in a file, and
//! archives also while no coordinator runs. Requests and files are JSON. The files have a
//! checksum, because one changed digit could shorten the retention.
//!
//! # Layout
//! - `settings`: the settings, and the status that administrators see
//! - `instance`: the archiver and the follower of an instance
//! - `coordinator`: the coordinator's tasks; `survey`: one round of questions to the instances
//! - [`restore`]: the restore of a host's instances, before their cluster exists

mod coordinator;
mod instance;
pub mod restore;
mod settings;
mod survey;

use std::path::Path;

use bytes::Bytes;
use outrigger_replica::slot::SlotFormat;
use outrigger_wal::disk::plain;
use outrigger_wal::disk::private;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::coordinator::ClusterArchive;
pub(crate) use self::instance::{InstanceArchive, QUESTION};
pub use self::settings::{ArchiveReport, ArchiveSettings, FollowSettings, ShardReport};
use crate::error::Error;

const FILE_FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORJ\r\n\x1a\n", version: 1 };

/// Encodes a message behind the word that identifies it.
pub(crate) fn encode(word: &[u8], value: &impl Serialize) -> Bytes {
    [word, &serde_json::to_vec(value).unwrap_or_default()].concat().into()
}

pub(crate) fn decode<T: DeserializeOwned>(word: &[u8], bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes.strip_prefix(word)?).ok()
}

/// Reads a file that [`save`] wrote. Returns `None` if it is missing or corrupt.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let Ok((_, body)) = FILE_FORMAT.decode(&std::fs::read(path).ok()?.into()) else {
        tracing::warn!(path = %path.display(), "the file is corrupt; going on without it");
        return None;
    };
    decode(b"", &body)
}

/// Replaces a file atomically and durably.
pub(crate) fn save(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let new = path.with_extension("new");
    private::write(&new, FILE_FORMAT.encode(0, &encode(b"", value)))
        .and_then(|()| plain::replace(&new, path).map_err(std::io::Error::other))
        .map_err(|cause| Error::file("cannot be written", path, cause))
}

/// Calls the archive from an async task. The process can end while the call hangs.
///
/// # Errors
/// Those of `work`, or no thread starts.
pub async fn detached<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, outrigger_archive::ArchiveError> + Send + 'static,
) -> Result<T, outrigger_archive::ArchiveError> {
    let (sender, result) = tokio::sync::oneshot::channel();
    // Without the thread, the channel closes.
    drop(
        std::thread::Builder::new()
            .name("archive".to_owned())
            .spawn(move || drop(sender.send(work()))),
    );
    let cause = "a thread has ended, or cannot be started; check the process limit (ulimit -u)";
    result.await.map_err(|_| outrigger_archive::ArchiveError::Local(cause.to_owned()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_settings_with_any_flipped_bit_are_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings");
        save(&path, &ArchiveSettings::default()).unwrap();
        assert_eq!(load(&path), Some(ArchiveSettings::default()));
        let sound = std::fs::read(&path).unwrap();
        for at in 0..sound.len() {
            let mut flipped = sound.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            assert_eq!(load::<ArchiveSettings>(&path), None, "byte {at}");
        }
    }
}
