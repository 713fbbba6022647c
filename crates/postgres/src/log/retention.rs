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
}

impl Retention {
    pub(super) fn new(start: u64) -> Self {
        Self { declared: Arc::default(), policy: None, needs: BTreeMap::new(), kept_from: start }
    }
}

/// Where the log from a given position onwards is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogLocation {
    InGroup,
    InArchive,
    Discarded,
}
