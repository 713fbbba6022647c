//! Identifies the build of the embedder's program, so that only comparable states are compared.
//!
//! A new field or a renamed type changes the fingerprint of a correct state, and nobody would raise
//! a version for that. So the default is a hash of the whole executable.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader};
use std::sync::OnceLock;
use std::time::Duration;

use outrigger_wal::Shortage;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::error::Error;

/// `/proc/self/exe` is preferred, because it refers to the running program even after an upgrade
/// has replaced the file.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
const HASH_LIMIT: Duration = Duration::from_millis(300);
/// Rises whenever the fingerprint of a state in memory changes. It was 0 up to release 0.2.
const FINGERPRINT_VERSION: u64 = 1;

#[derive(Clone, Copy)]
pub(crate) enum BuildId {
    Named(u64),
    /// The file is opened early, before it can be replaced. It is read only for the first
    /// comparison, so that its size does not delay the start.
    Executable(&'static io::Result<File>),
}

impl BuildId {
    /// Fails after a shortage, which must not be remembered for the life of the process.
    pub(crate) fn new(name: Option<&str>) -> Result<Self, Error> {
        static EXECUTABLE: OnceLock<io::Result<File>> = OnceLock::new();

        if let Some(name) = name {
            // A program may keep its name across an upgrade of Outrigger that changes fingerprints.
            return Ok(Self::Named(xxh3_64_with_seed(name.as_bytes(), FINGERPRINT_VERSION)));
        }

        match File::open(OWN_EXECUTABLE).or_else(|_| File::open(std::env::current_exe()?)) {
            Err(cause) if Shortage::of(&cause).is_some() => {
                Err(Error::system("this program's executable cannot be opened", cause, ""))
            }
            opened => Ok(Self::Executable(EXECUTABLE.get_or_init(|| opened))),
        }
    }

    /// Returns the hash of the executable for people, unless reading it takes too long for a report.
    pub(crate) async fn short_hash(self) -> Option<String> {
        let hashing = tokio::task::spawn_blocking(move || self.value());
        let hash = tokio::time::timeout(HASH_LIMIT, hashing).await.ok()?.ok()?;
        Some(format!("{:08x}", hash >> 32))
    }

    /// The first call in a process may block while it reads the executable.
    pub(crate) fn value(self) -> u64 {
        static HASH: OnceLock<u64> = OnceLock::new();

        match self {
            Self::Named(hash) => hash,
            Self::Executable(opened) => *HASH.get_or_init(|| match opened {
                Ok(file) => hash_file(file).unwrap_or_else(|error| unique_id(&error)),
                Err(error) => unique_id(error),
            }),
        }
    }
}

fn hash_file(file: &File) -> io::Result<u64> {
    let mut reader = BufReader::with_capacity(256 << 10, file);
    let mut hasher = Xxh3::new();
    while let bytes @ 1.. = reader.fill_buf()?.len() {
        hasher.update(reader.buffer());
        reader.consume(bytes);
    }
    Ok(hasher.digest())
}

/// Returns a random id, so that an unknown build is not mistaken for that of another process.
fn unique_id(error: &io::Error) -> u64 {
    tracing::warn!(
        %error,
        "cannot read this program's executable, so its state is not compared; set `build` in the \
         node's configuration"
    );
    RandomState::new().hash_one(std::process::id())
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn a_named_build_differs_from_the_same_name_in_0_2_which_hashes_sequences_without_order() {
        assert_ne!(BuildId::new(Some("v1")).unwrap().value(), xxh3_64(b"v1"));
    }
}
