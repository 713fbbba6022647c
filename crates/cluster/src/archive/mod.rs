//! The archive of a cluster, its restore, and a second site.
//!
//! The catalog holds the settings. The coordinator passes them to every instance, and gets its
//! status in return, so they change without a restart. An instance keeps them in a file, and
//! keeps archiving while no coordinator runs. The files have a checksum, because one changed digit
//! could shorten the retention.

mod coordinator;
mod instance;
mod last_upload;
mod relay;
pub(crate) mod restore;
mod second_site;
mod settings;
mod survey;
mod verification;

use std::path::Path;

use outrigger_net::rpc;
use outrigger_node::Error;
use outrigger_replica::SlotFormat;
use outrigger_wal::disk::{replace, write_private};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::coordinator::ClusterArchive;
pub(crate) use self::instance::{InstanceArchive, Order};
pub use self::last_upload::unarchived;
pub use self::relay::Relay;
pub use self::settings::{
    ArchiveReport, ArchiveSettings, FollowSettings, ShardReport, VerificationReport,
};

const FILE_FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORJ\r\n\x1a\n", version: 1 };

/// Reads a file that [`save`] wrote. Returns `None` if it is missing, unreadable or corrupt.
pub(crate) fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        Err(error) => {
            outrigger_net::limited!(tracing::warn!(
                path = %path.display(), %error, "the file cannot be read; going on without it"
            ));
            return None;
        }
    };

    let Ok((_, body)) = FILE_FORMAT.decode(&bytes.into()) else {
        tracing::warn!(path = %path.display(), "the file is corrupt; going on without it");
        return None;
    };

    match rpc::decode(&body) {
        Ok(value) => Some(value),
        Err(error) => {
            outrigger_net::limited!(tracing::warn!(
                path = %path.display(), %error, "the file cannot be decoded; going on without it"
            ));
            None
        }
    }
}

/// Replaces a file atomically and durably.
pub(crate) fn save(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let failed = |cause| Error::file("cannot be written", path, cause);
    let body = rpc::encode(value).map_err(|error| failed(std::io::Error::other(error)))?;

    let new = path.with_extension("new");
    write_private(&new, FILE_FORMAT.encode(0, &body)).map_err(failed)?;
    replace(&new, path).map_err(|error| failed(std::io::Error::other(error)))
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
