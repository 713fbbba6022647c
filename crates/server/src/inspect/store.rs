//! `store dump`: prints the rows of a stopped instance, as of its latest checkpoint.
//!
//! All rows belong to one LSN, which is printed first. Later records are only in the log. A running
//! instance is refused.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrigger_kv::{LsmOptions, LsmStore};
use outrigger_replica::StateStore;
use outrigger_wal::disk::DirLock;
use serde::Serialize;

use crate::output::Lines;
use crate::{Error, Verdict};

#[derive(Serialize)]
struct Head {
    applied_lsn: u64,
}

#[derive(Serialize)]
struct Row {
    key: String,
    value: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_encoding: Option<&'static str>,
}

/// Prints the rows of the store in the data directory `dir`.
///
/// # Errors
/// There is no store, it is in use, or it cannot be read.
pub(crate) fn dump(dir: &Path, json: bool) -> Result<Verdict, Error> {
    let directory = dir.join("store");
    if !directory.is_dir() {
        return Err(Error::path(
            dir,
            "is not a data directory: it has no store/",
            "give the data directory of an instance",
        ));
    }

    let _lock = DirLock::acquire(dir)?;
    let failed = |error| Error::at(&directory, error);
    let store = LsmStore::open(&directory, LsmOptions::default()).map_err(failed)?;
    let applied = store.applied();
    let mut lines = Lines::new();
    let head = Head { applied_lsn: applied.0 };

    if json {
        lines.json(&head)?;
    } else {
        lines.text(format_args!("applied LSN {applied} ({})", head.applied_lsn))?;
    }

    for pair in store.rows() {
        let (key, value) = pair.map_err(failed)?;
        if json {
            let (key, key_encoding) = readable(&key);
            let (value, value_encoding) = readable(&value);
            lines.json(&Row { key, value, key_encoding, value_encoding })?;
        } else {
            lines.text(format_args!("{}\t{}", key.escape_ascii(), value.escape_ascii()))?;
        }
    }

    lines.finish()?;
    Ok(Verdict::Good)
}

/// Returns bytes as a JSON string, and the encoding if they are not UTF-8.
fn readable(bytes: &[u8]) -> (String, Option<&'static str>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), None),
        Err(_) => (BASE64_STANDARD.encode(bytes), Some("base64")),
    }
}
