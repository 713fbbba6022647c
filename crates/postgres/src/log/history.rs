//! The timelines of a server: each promotion begins a new one, which branches off its parent.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use outrigger::wal::Lsn;
use serde::{Deserialize, Serialize};

/// Parses a position, and leaves enough room above it that no arithmetic overflows.
pub(crate) fn parse_position(text: &str) -> Result<u64> {
    let position = text.parse::<Lsn>().ok().map(|lsn| lsn.0).filter(|at| *at < 1 << 63);
    position.with_context(|| format!("{text:?} is no position in the log"))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Branch {
    pub(crate) timeline: u32,
    pub(crate) begin: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct History {
    /// In ascending order. The first one begins at 0.
    pub(crate) branches: Vec<Branch>,
    /// The newest history file. That of each ancestor is a prefix of it.
    text: String,
    /// The files of timelines that are no ancestors, because a standby asks for every number.
    pub(crate) abandoned: BTreeMap<u32, String>,
}

impl History {
    pub(crate) fn parse(timeline: u32, text: String) -> Result<Self> {
        let (mut branches, mut begin) = (Vec::<Branch>::new(), 0);
        let lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
        for line in lines.chain([format!("{timeline} 0/0").as_str()]) {
            let mut fields = line.split_whitespace();
            let timeline = fields.next().and_then(|it| it.parse().ok()).unwrap_or(0);
            let parent = branches.last().map_or(0, |it| it.timeline);
            ensure!(timeline > parent, "the timeline history has the invalid line {line:?}");
            // A standby that is promoted before it reaches the timeline that it follows lists that
            // one all the same.
            branches.truncate(branches.partition_point(|it| it.begin < begin));
            branches.push(Branch { timeline, begin });
            begin = parse_position(fields.next().unwrap_or_default())?;
        }
        Ok(Self { branches, text, abandoned: BTreeMap::new() })
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.timeline_before(u64::MAX)
    }

    /// Returns the branches that have log before `position`.
    pub(crate) fn before(&self, position: u64) -> &[Branch] {
        &self.branches[..self.branches.partition_point(|it| it.begin < position.max(1))]
    }

    /// Returns the timeline of the last byte before `position`.
    pub(crate) fn timeline_before(&self, position: u64) -> u32 {
        self.before(position).last().map_or(0, |it| it.timeline)
    }

    /// Returns the content of a timeline's history file. The first timeline has none.
    pub(crate) fn file(&self, timeline: u32) -> Option<&str> {
        let (number, mut length) = (timeline.to_string(), 0);
        let is_ancestor = self.text.split_inclusive('\n').any(|line| {
            let is_own = line.split_whitespace().next() == Some(&number);
            length += if is_own { 0 } else { line.len() };
            is_own
        });
        let prefix = &self.text[..length];
        let file = match self.abandoned.get(&timeline) {
            _ if timeline == self.timeline() => prefix,
            // A child puts an empty line between its parent's file and its own line.
            _ if is_ancestor => prefix.strip_suffix('\n')?,
            abandoned => abandoned?,
        };
        (!file.is_empty()).then_some(file)
    }

    /// Returns the names and contents of the history files after one timeline and up to another.
    pub(crate) fn files(&self, after: u32, last: u32) -> impl Iterator<Item = (String, &str)> {
        let all = self.abandoned.keys().copied().chain(self.branches.iter().map(|it| it.timeline));
        all.filter(move |it| after < *it && *it <= last)
            .filter_map(|it| Some((format!("{it:08X}.history"), self.file(it)?)))
    }
}
