//! The release version of a program, which each process reports by RPC and records in its
//! directory.
//!
//! The format of the request and its response never changes, so any two releases can query each
//! other. A process refuses a directory that a newer release has used. The patch number is ignored,
//! because patch releases share their formats.
//!
//! Marker files and other small text files have no format version of their own. The file `release`
//! serves as their version, so a process checks it first.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use outrigger_net::derive_encoding;
use outrigger_net::internals::rpc::{Call, Service, Services};
use outrigger_replica::internals::layout::{RELEASE, RELEASE_NEW};
use outrigger_wal::internals::disk::{create_private, replace};
use serde::{Deserialize, Serialize};

use crate::build_id::BuildId;
use crate::error::{Error, ErrorKind};

/// The request for the release, which every process answers.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ReleaseRequest;

// Never raise this version: the call is how an administrator finds out that the others differ.
derive_encoding!(version 1 => ReleaseRequest, Release);

impl Call for ReleaseRequest {
    type Response = Release;

    const SERVICES: &'static [Service] = &[Service::Release];

    fn service(&self) -> Service {
        Service::Release
    }
}

/// The version, in a form that `grep` finds in the executable.
const STAMP: &str = concat!("outrigger release ", env!("CARGO_PKG_VERSION"));

/// The release of a process.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    /// `MAJOR.MINOR.PATCH`.
    pub version: String,
    /// The version of each protocol that it speaks, by name.
    pub protocols: BTreeMap<String, u16>,
}

impl Release {
    /// Returns the release of this program.
    #[must_use]
    pub fn own() -> Self {
        let protocols = [
            ("frames", outrigger_net::internals::FRAME_VERSION),
            ("requests", outrigger_net::internals::rpc::VERSION.into()),
        ];
        let version = std::hint::black_box(STAMP).rsplit(' ').next().unwrap_or_default().to_owned();
        Self {
            version,
            protocols: protocols.map(|(name, version)| (name.to_owned(), version)).into(),
        }
    }

    /// Returns the hash of this program's executable, which tells the builds of a release apart. The
    /// first call in a process blocks while it reads that file.
    ///
    /// # Errors
    /// The process lacks a file descriptor or memory for the moment.
    pub fn own_build() -> Result<u64, Error> {
        Ok(BuildId::new(None)?.value())
    }
}

/// Adds the service that every process offers.
#[must_use]
pub fn serve_release(services: Services) -> Services {
    services.serve(|ReleaseRequest, reply| reply.send(&Release::own()))
}

/// Refuses a directory that a newer release has used.
pub fn check_release(dir: &Path) -> Result<(), Error> {
    let own = Release::own().version;
    let last = last_version(dir)
        .map_err(|cause| Error::file("cannot be read", &dir.join(RELEASE), cause))?;
    let Some(last) = last else { return Ok(()) };

    // No release writes another form, so this is damage. It must not prevent the rebuild of a
    // damaged replica, and every file with data has a version of its own.
    if series(&last).len() < 2 {
        tracing::warn!(dir = %dir.display(), "the file `release` is corrupt, and is written again");
        return Ok(());
    }
    if series(&last) <= series(&own) {
        return Ok(());
    }

    Err(Error::path(
        dir,
        format!("was used by release {last}, and this program is the older release {own}"),
        "install the newer release again; nothing was changed",
    )
    .with_kind(ErrorKind::NewerFormat))
}

/// Records that this release uses a locked directory, so that older ones refuse it. On a full disk,
/// the next start does that.
///
/// Call this only once the directory's files have been understood. If this release refuses them,
/// the one that wrote them must still be able to open them.
pub fn record_release(dir: &Path) {
    if let Err(error) = require_release(dir) {
        tracing::warn!(%error, "the release cannot be recorded, so a downgrade may not be refused");
    }
}

/// As [`record_release`], before a migration whose result an older release would misread.
///
/// # Durability
/// The record is durable when this returns.
pub(crate) fn require_release(dir: &Path) -> Result<(), Error> {
    let own = Release::own().version;
    if last_version(dir).ok().flatten().as_ref() == Some(&own) {
        return Ok(());
    }

    let new = dir.join(RELEASE_NEW);
    let write = || {
        let mut file = create_private(&new)?;
        writeln!(file, "{own}")?;
        file.sync_all()?;
        replace(&new, &dir.join(RELEASE)).map_err(io::Error::other)
    };
    write().map_err(|cause| Error::file("cannot be written", &dir.join(RELEASE), cause))
}

/// Returns the release that last used the directory, if any has.
fn last_version(dir: &Path) -> io::Result<Option<String>> {
    use io::ErrorKind::{NotADirectory, NotFound};

    match std::fs::read(dir.join(RELEASE)) {
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).trim().to_owned())),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the major and the minor number.
fn series(version: &str) -> Vec<u64> {
    version.split('.').take(2).map_while(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_number_and_patches_do_not_count() {
        assert!(series("0.9.7") < series("0.10.0"));
        assert!(series("") < series("0.1.0"));
        assert_eq!(series("1.2.3"), series("1.2.0"));
    }
}
