//! The group's record of which consumers need its log. `trimming.rs` uses it to decide what to
//! keep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The settings that decide which log is retained.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Policy {
    pub(crate) max_log_bytes: u64,
    pub(crate) has_archive: bool,
    /// The addresses of the listed servers.
    pub(crate) servers: BTreeSet<String>,
}

/// What a group without an archive does when the log that a standby lacks fills `max_log_bytes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WhenFull {
    /// The group receives no more log, so commits wait.
    Wait,
    /// The group discards the oldest log, so the standby cannot take over.
    Discard,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Retention {
    /// The settings of each node.
    pub(crate) declared: Arc<BTreeMap<String, Policy>>,
    /// The combined policy, which keeps everything that any node's settings would keep. Nothing is
    /// trimmed until it is known.
    pub(crate) policy: Option<Policy>,
    /// The start of the first segment that each listed server would ask for.
    pub(crate) needs: BTreeMap<String, u64>,
    /// The log from here on is in the group or in its archive.
    pub(super) kept_from: u64,
    /// Version 1 of the state has no such field, so the store encodes it separately.
    #[serde(skip)]
    pub(crate) waiting: Arc<Waiting>,
}

impl Retention {
    pub(super) fn new(start: u64) -> Self {
        Self {
            declared: Arc::default(),
            policy: None,
            needs: BTreeMap::new(),
            kept_from: start,
            waiting: Arc::default(),
        }
    }

    /// Returns the combined choice. The group discards only if all nodes agree, or while one of
    /// them runs a release that cannot do otherwise, because all nodes must trim alike.
    pub(crate) fn when_full(&self) -> WhenFull {
        let choices = &self.waiting.choices;
        let all_agree =
            self.declared.keys().all(|node| choices.get(node) == Some(&WhenFull::Discard));
        if choices.is_empty() || all_agree { WhenFull::Discard } else { WhenFull::Wait }
    }
}

/// What decides whether commits wait for a standby. It is empty until every node knows version 2 of
/// the commands.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Waiting {
    /// The setting of each node.
    pub(crate) choices: BTreeMap<String, WhenFull>,
    /// Each server that was the source and has not been seen as a standby since, with the start of
    /// the segment in which it was replaced. It has the log before that.
    pub(super) former_sources: BTreeMap<String, u64>,
}

/// Where the log from a given position onwards is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogLocation {
    InGroup,
    InArchive,
    Discarded,
}
