//! The file in which a node remembers the restore or import with which its group has begun.
//!
//! Only a bootstrap reads the first state. On a directory that has other data, `restore` or `import`
//! would have no effect, and its administrator would take that data for what they have asked for. So
//! a member accepts the setting only if this file shows that it has made the group.
//!
//! The file belongs to the vote. It is missing if the group has begun empty, or before 0.3. Either
//! way nothing proves that a setting has taken effect, so any is refused.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};

use outrigger_replica::internals::layout::{VOTE, vote};

use super::directory::replace_text;
use crate::error::Error;
use crate::group::config::NodeConfig;
use crate::host::data_dir::remove_entry;

fn file(dir: &Path) -> PathBuf {
    dir.join(VOTE).join(vote::ORIGIN)
}

/// Returns the [first state](NodeConfig::first_state) of the group of a node that has a vote.
///
/// # Errors
/// The configuration asks for another one.
pub(crate) fn check(config: &NodeConfig) -> Result<Option<u64>, Error> {
    let path = file(&config.data_dir);
    let recorded = match std::fs::read(&path) {
        Ok(text) => u64::from_str_radix(String::from_utf8_lossy(&text).trim_end(), 16).ok(),
        Err(cause) if cause.kind() == NotFound => None,
        Err(cause) => return Err(Error::file("cannot be read", &path, cause)),
    };
    if config.first_state().is_none_or(|wanted| recorded == Some(wanted)) {
        return Ok(recorded);
    }

    let cause = match recorded {
        Some(_) => "it belongs to a group that has begun with another `restore` or `import`",
        None => {
            "it belongs to a group that has no record of beginning with this `restore` or `import`"
        }
    };
    Err(Error::config(&config.data_dir, Error::NO_LINE, cause).with_advice(
        "to keep its data, remove that setting; to restore or import, start all nodes with empty \
         directories",
    ))
}

/// Records the first state of the group that a node enters.
///
/// # Durability
/// The record is durable when this returns.
pub(crate) fn save(dir: &Path, origin: Option<u64>) -> Result<(), Error> {
    match origin {
        Some(hash) => replace_text(&file(dir), format!("{hash:016x}\n")),
        // An interrupted attempt to enter another group may have left one.
        None => remove_entry(&file(dir)),
    }
}
