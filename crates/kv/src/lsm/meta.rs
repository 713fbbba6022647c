//! Metadata of the store. It is an entry of the tree, so that one flush makes it durable together
//! with the rows.

use std::path::Path;

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};

use super::tree::Tree;
use crate::encoding::STORED;

/// Key of the metadata, which sorts before all others.
pub(super) const META_KEY: &[u8] = b"m";

const META_END: &[u8] = b"n";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Meta {
    /// The rows contain everything before this LSN.
    pub(super) applied: Lsn,
}

impl Meta {
    pub(crate) fn encode(self) -> Bytes {
        STORED.encode(&self)
    }

    /// Reads the metadata of an opened tree. An empty tree has the default.
    pub(super) fn read(tree: &Tree, path: &Path) -> Result<Self, StoreError> {
        match tree.newest_range(META_KEY, META_END).next().transpose()? {
            Some((key, value)) if key == META_KEY => Self::decode(&value, path),
            None if tree.is_empty() => Ok(Self::default()),
            _ => Err(corrupt(path, "it has rows but no applied LSN")),
        }
    }

    pub(crate) fn decode(value: &[u8], path: &Path) -> Result<Self, StoreError> {
        STORED.decode(value).map_err(|error| match error {
            CodecError::UnknownVersion { found, known } => {
                StoreError::other_version(path, found, known)
            }
            error => corrupt(path, &format!("its metadata cannot be read: {error}")),
        })
    }
}

fn corrupt(path: &Path, what: &str) -> StoreError {
    StoreError::Corrupt { place: path.display().to_string(), what: what.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_and_truncated_metadata_are_refused() {
        let meta = Meta { applied: Lsn(4711) };
        let bytes = meta.encode();
        let path = Path::new("store");
        assert_eq!(Meta::decode(&bytes, path), Ok(meta));

        for len in 0..bytes.len() {
            let truncated = Meta::decode(&bytes[..len], path);
            assert!(matches!(truncated, Err(StoreError::Corrupt { .. })), "{len} bytes");
        }

        let mut newer = bytes.to_vec();
        newer[0] = 99;
        let newer = Meta::decode(&newer, path);
        assert!(matches!(newer, Err(StoreError::NewerFormat { found: 99, .. })));
    }
}
