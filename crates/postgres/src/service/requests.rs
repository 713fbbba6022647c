//! What a node answers to the commands of PostgreSQL's replication protocol, without I/O.

use std::ops::Range;

use anyhow::{Result, bail, ensure};
use outrigger::wal::Lsn;

use crate::log::{Branch, Log, Order, TakeOverCheck, parse_position};
use crate::protocol::{SqlError, code};
use crate::rules::Rule;
use crate::version;

/// A column that clients expect, but for which the group has no value.
const NULL: (&str, String) = ("unused", String::new());

/// What a command asks for. It travels as the query `OUTRIGGER <version> <JSON>`, and the answer
/// is one value of JSON.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(crate) enum Request {
    Report,
    /// Answered with the state and the group's name.
    State,
    /// Answered with the position since which this node has seen the source wait, or a refusal.
    WatchedFrom,
    Init,
    Order(Order),
    /// Records the outcome of `take-over --check` for the server that was started at this time.
    TakeOverChecked {
        started_at: String,
        outcome: TakeOverCheck,
    },
}

impl Request {
    pub(crate) fn to_query(&self) -> Result<String> {
        Ok(format!("OUTRIGGER {} {}", version::REQUESTS, serde_json::to_string(self)?))
    }

    /// Returns `None` for any other query, such as that of a standby.
    pub(crate) fn from_query(query: &str) -> Result<Option<Self>> {
        let Some(rest) = query.strip_prefix("OUTRIGGER ") else { return Ok(None) };
        let (theirs, json) = rest.split_once(' ').unwrap_or((rest, ""));

        if theirs.parse() != Ok(version::REQUESTS) {
            let message = format!(
                "the command sends requests of version {theirs}, but this node understands \
                 version {}; use the outrigger-pg of the node's release",
                version::REQUESTS
            );
            bail!(SqlError::new(code::NOT_SUPPORTED, message));
        }
        Ok(Some(serde_json::from_str(json)?))
    }
}

pub(crate) enum Answer {
    Row(Vec<(&'static str, String)>),
    Stream(Cursor),
}

/// Where a standby is in its stream.
pub(crate) struct Cursor {
    timeline: u32,
    pub(crate) position: u64,
}

/// What the sender does next for a standby.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    Send(Range<u64>),
    /// The standby has every whole record.
    Wait,
    /// The standby has all of its timeline, and has to go on with this one.
    Switch(Branch),
}

pub(crate) fn answer(log: &Log, query: &str) -> Result<Answer> {
    let source = &log.source;
    let query = query.to_lowercase().replace([';', '"'], "");
    let words: Vec<&str> = query.split_whitespace().collect();

    let row = match words[..] {
        ["identify_system"] => vec![
            ("systemid", source.system.id.to_string()),
            ("timeline", log.timeline().to_string()),
            ("xlogpos", Lsn(log.end()).to_string()),
            ("dbname", String::new()),
        ],
        ["show", "wal_segment_size"] => {
            vec![("wal_segment_size", format!("{}MB", source.system.segment_bytes >> 20))]
        }
        ["show", "data_directory_mode"] => vec![("data_directory_mode", "0700".into())],
        ["timeline_history", number] => {
            let number = number.parse()?;
            let file = match source.history.file(number) {
                Some(file) if number <= log.timeline() => file,
                _ => bail!("the group has no timeline {number}"),
            };
            vec![("filename", format!("{number:08X}.history")), ("content", file.into())]
        }

        // Slots are accepted and ignored, because log stays only for the listed servers.
        ["read_replication_slot", _] => vec![("slot_type", "physical".into()), NULL, NULL],
        ["create_replication_slot", name, ..] => vec![("slot_name", name.into()), NULL, NULL, NULL],

        ["start_replication", .., position, "timeline", timeline] => {
            let position = parse_position(position)?;
            return Ok(Answer::Stream(Cursor { timeline: timeline.parse()?, position }));
        }
        ["start_replication", .., position] => {
            let position = parse_position(position)?;
            return Ok(Answer::Stream(Cursor { timeline: log.timeline(), position }));
        }
        _ => bail!("outrigger-pg has only the log, so it serves standbys and pg_receivewal"),
    };
    Ok(Answer::Row(row))
}

impl Cursor {
    pub(crate) fn next(&self, log: &Log) -> Result<Next> {
        let Self { timeline, position } = *self;
        let end = log.end_by(Rule::ServeWholeRecords);

        // A timeline counts only once the group has a record of it, because until then another one
        // can take its place.
        let branches = log.source.history.before(end);
        let Some(index) = branches.iter().position(|branch| branch.timeline == timeline) else {
            bail!("the group has no timeline {timeline}");
        };
        ensure!(position >= log.start, "the log of the group begins at {}", Lsn(log.start));

        Ok(match branches.get(index + 1) {
            Some(child) if position == child.begin => Next::Switch(*child),
            Some(child) if position < child.begin => Next::Send(position..child.begin),
            Some(child) => bail!("timeline {timeline} has ended at {}", Lsn(child.begin)),
            None if position < end => Next::Send(position..end),
            None => Next::Wait,
        })
    }
}
