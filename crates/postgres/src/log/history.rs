//! The timelines of a server: each promotion begins a new one, which branches off its parent.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use outrigger::wal::Lsn;
use serde::{Deserialize, Serialize};

/// Parses a position, and leaves enough room above it that no arithmetic overflows.
pub(crate) fn parse_position(text: &str) -> Result<u64> {
    match text.parse() {
        Ok(Lsn(position)) if position < 1 << 63 => Ok(position),
        _ => bail!("{text:?} is not a position in the log"),
    }
}

/// A timeline, and the position at which it leaves its parent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Branch {
    pub(crate) timeline: u32,
    pub(crate) begin: u64,
}

/// The timelines through which a server has reached its present one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct History {
    /// In ascending order. The first one begins at 0.
    pub(crate) branches: Vec<Branch>,
    /// The newest history file. That of each ancestor is a prefix of it.
    text: String,
    /// The history files of timelines that are not ancestors. They are kept because a standby
    /// requests every timeline number.
    pub(crate) abandoned: BTreeMap<u32, String>,
}

impl History {
    /// Parses the history file of `timeline`, in which each line names an ancestor and its end.
    pub(crate) fn parse(timeline: u32, text: String) -> Result<Self> {
        let ancestors =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        // The file has no line for its own timeline, which has not ended yet.
        let own_line = format!("{timeline} 0/0");

        let mut branches: Vec<Branch> = Vec::new();
        let mut begin = 0;
        for line in ancestors.chain([own_line.as_str()]) {
            let mut fields = line.split_whitespace();
            let timeline = fields.next().and_then(|number| number.parse().ok()).unwrap_or(0);
            let parent = branches.last().map_or(0, |branch| branch.timeline);
            ensure!(timeline > parent, "the timeline history has the invalid line {line:?}");

            // A standby that is promoted before it reaches the timeline that it follows lists that
            // one all the same. It holds none of this server's log, so it is dropped.
            branches.truncate(branches.partition_point(|branch| branch.begin < begin));
            branches.push(Branch { timeline, begin });
            begin = parse_position(fields.next().unwrap_or_default())?;
        }

        Ok(Self { branches, text, abandoned: BTreeMap::new() })
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.timeline_before(u64::MAX)
    }

    /// Returns the branches that have log before `position`, and at least the first one.
    pub(crate) fn before(&self, position: u64) -> &[Branch] {
        let count = self.branches.partition_point(|branch| branch.begin < position.max(1));
        &self.branches[..count]
    }

    /// Returns the timeline of the last byte before `position`.
    pub(crate) fn timeline_before(&self, position: u64) -> u32 {
        self.before(position).last().map_or(0, |branch| branch.timeline)
    }

    /// Returns the content of a timeline's history file. The first timeline has none.
    pub(crate) fn file(&self, timeline: u32) -> Option<&str> {
        let file = if timeline == self.timeline() {
            &self.text
        } else if let Some(prefix) = self.text_before_line_of(timeline) {
            // A child puts an empty line between its parent's file and its own line.
            prefix.strip_suffix('\n')?
        } else {
            self.abandoned.get(&timeline)?
        };

        if file.is_empty() { None } else { Some(file) }
    }

    /// Returns the newest file up to the line of `timeline`, or `None` if that is no ancestor.
    fn text_before_line_of(&self, timeline: u32) -> Option<&str> {
        let number = timeline.to_string();
        let mut length = 0;
        for line in self.text.split_inclusive('\n') {
            if line.split_whitespace().next() == Some(&number) {
                return Some(&self.text[..length]);
            }
            length += line.len();
        }
        None
    }

    /// Returns the names and contents of the history files after one timeline and up to another.
    pub(crate) fn files(&self, after: u32, last: u32) -> impl Iterator<Item = (String, &str)> {
        let abandoned = self.abandoned.keys().copied();
        let followed = self.branches.iter().map(|branch| branch.timeline);

        abandoned
            .chain(followed)
            .filter(move |&timeline| after < timeline && timeline <= last)
            .filter_map(|timeline| Some((format!("{timeline:08X}.history"), self.file(timeline)?)))
    }
}
