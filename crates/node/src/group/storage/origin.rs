//! The file in which a node remembers the restore or import with which its group has begun.
//!
//! Only a bootstrap reads the first state. On a directory that has other data, `restore` or `import`
//! would have no effect, and its administrator would take that data for what they have asked for. So
//! a member accepts the setting only if this file shows that it has made the group.
//!
//! The file belongs to the vote. Releases before 0.3 wrote none, and let the setting stay. The first
//! start after an upgrade therefore records the setting that it finds, unless the log shows that the
//! group has begun empty.

use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};

use outrigger_replica::Replica;
use outrigger_replica::internals::layout::{VOTE, vote};
use outrigger_replica::internals::seeded_log_start;
use outrigger_wal::Lsn;

use super::directory::replace_text;
use crate::error::Error;
use crate::group::config::NodeConfig;

/// The contents of the file if the group has begun with the empty state.
const EMPTY: &str = "empty";

fn file(dir: &Path) -> PathBuf {
    dir.join(VOTE).join(vote::ORIGIN)
}

/// Returns the [first state](NodeConfig::first_state) of the group of a node that has a vote or a
/// replica.
///
/// # Errors
/// The configuration asks for another one.
pub(crate) fn check(config: &NodeConfig) -> Result<Option<u64>, Error> {
    let path = file(&config.data_dir);
    let recorded = match std::fs::read(&path) {
        Ok(text) => u64::from_str_radix(String::from_utf8_lossy(&text).trim_end(), 16).ok(),
        Err(cause) if cause.kind() == NotFound => match first_primary_start(&config.data_dir) {
            Some(start) => record_setting(config, start),
            // A node without a log has no data that could be mistaken, and proves nothing to others.
            None => return Ok(None),
        },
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

/// Records the first state of a node that has no file yet, and returns it. The oldest primary that it
/// remembers has begun at `start`.
fn record_setting(config: &NodeConfig, start: Lsn) -> Option<u64> {
    let has_begun_empty = start < seeded_log_start(Lsn::ZERO);
    let origin = config.first_state().filter(|_| !has_begun_empty);
    if origin.is_some() {
        tracing::warn!(
            "this node has data already, so its `restore` or `import` has no effect; the group is \
             taken to have begun with it"
        );
    }

    // A node has to start on a full disk too.
    if let Err(error) = save(&config.data_dir, origin) {
        tracing::warn!(%error, "the group's first state is not recorded; the next start retries");
    }
    origin
}

fn first_primary_start(dir: &Path) -> Option<Lsn> {
    // A replica that cannot be read is reported when it is opened.
    let epochs = Replica::read_control(dir).ok()?.epochs;
    epochs.iter().find(|entry| entry.epoch.number > 0).map(|entry| entry.start)
}

/// Records the first state of the group that a node enters.
///
/// # Durability
/// The record is durable when this returns.
pub(crate) fn save(dir: &Path, origin: Option<u64>) -> Result<(), Error> {
    let text = origin.map_or_else(|| EMPTY.to_owned(), |hash| format!("{hash:016x}"));
    replace_text(&file(dir), format!("{text}\n"))
}
