//! Phrases that several findings share: advice, lists and times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;

use crate::cli::state::replicas::Pair;
use crate::cli::time::rough_duration;

/// A list in a finding is cut off after this many entries, the contents of two large hosts.
const MAX_LISTED: usize = 32;

pub(super) const WAIT: &str = "wait, then `outrigger state -e`";
pub(super) const REPEAT_FORCED_RECOVERY: &str =
    "repeat `outrigger standby activate --lost`, with the same hosts";
pub(super) const ONE_DISK: &str =
    "to accept writes with a single copy: `outrigger config --set min_in_sync=1`";

/// Says which of these shards have only one copy left; `None` if there is no such shard.
pub(super) fn single_copies<'a>(pairs: impl Iterator<Item = &'a Pair<'a>>) -> Option<String> {
    let shards: Vec<_> = pairs.filter(|pair| pair.has_single_copy_left()).collect();
    let verb = if shards.len() == 1 { "has" } else { "have" };
    Some(format!("{} {verb} only one copy", contents(shards.into_iter())?))
}

/// Returns `content 1` or `contents 1, 2 and 3`; `None` for no pairs.
pub(super) fn contents<'a>(pairs: impl Iterator<Item = &'a Pair<'a>>) -> Option<String> {
    match &pairs.map(|pair| pair.shard).collect::<Vec<_>>()[..] {
        [] => None,
        [shard] => Some(format!("content {shard}")),
        [others @ .., last] if others.len() <= MAX_LISTED => {
            Some(format!("contents {} and {last}", list(others.iter())))
        }
        // This list ends with "and N more".
        shards => Some(format!("contents {}", list(shards.iter()))),
    }
}

/// Joins the items with commas, and only counts those beyond [`MAX_LISTED`].
pub(in crate::cli::state) fn list(items: impl Iterator<Item = impl ToString>) -> String {
    let items: Vec<_> = items.map(|item| item.to_string()).collect();
    match items.split_at_checked(MAX_LISTED) {
        Some((shown, rest)) if rest.len() > 1 => {
            format!("{} and {} more", shown.join(", "), rest.len())
        }
        _ => items.join(", "),
    }
}

/// Formats a time in the past as the logs do, with its age.
pub(in crate::cli::state) fn moment(at: SystemTime, now: SystemTime) -> String {
    let age = rough_duration(now.duration_since(at).unwrap_or_default());
    format!("{} ({age} ago)", format_rfc3339_seconds(at.min(now)))
}

/// Like [`moment`], for a time that is counted from 1970.
pub(in crate::cli::state) fn unix_moment(since_1970: Duration, now: SystemTime) -> String {
    moment(UNIX_EPOCH + since_1970, now)
}
