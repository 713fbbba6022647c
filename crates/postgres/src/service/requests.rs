//! What a node answers to the commands of PostgreSQL's replication protocol, without I/O.

use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use outrigger::wal::Lsn;

use crate::log::{Branch, Log, Order, parse_position as parse};
use crate::rules::Rule;

const NULL: (&str, String) = ("unused", String::new());

/// What a command asks for. It travels as a query of JSON, and the answer is one value of JSON.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(crate) enum Request {
    Report,
    /// Answered with the state and the group's name.
    State,
    Init,
    Order(Order),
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

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    Send(Range<u64>),
    Wait,
    Switch(Branch),
}

/// Slots are accepted and ignored, because `keep_bytes` alone decides what stays.
pub(crate) fn answer(log: &Log, query: &str) -> Result<Answer> {
    let (source, text) = (&log.source, query.to_lowercase().replace([';', '"'], ""));
    let megabytes = source.system.segment_bytes >> 20;
    let start = |position, timeline| Ok(Answer::Stream(Cursor { timeline, position }));
    let row = match *Vec::from_iter(text.split_whitespace()) {
        ["identify_system"] => vec![
            ("systemid", source.system.id.to_string()),
            ("timeline", log.timeline().to_string()),
            ("xlogpos", Lsn(log.end()).to_string()),
            ("dbname", String::new()),
        ],
        ["show", "wal_segment_size"] => vec![("wal_segment_size", format!("{megabytes}MB"))],
        ["show", "data_directory_mode"] => vec![("data_directory_mode", "0700".into())],
        ["timeline_history", number] => {
            let number = number.parse()?;
            let file = source.history.file(number).filter(|_| number <= log.timeline());
            let file = file.with_context(|| format!("the group has no timeline {number}"))?;
            vec![("filename", format!("{number:08X}.history")), ("content", file.into())]
        }
        ["read_replication_slot", _] => vec![("slot_type", "physical".into()), NULL, NULL],
        ["create_replication_slot", name, ..] => vec![("slot_name", name.into()), NULL, NULL, NULL],
        ["start_replication", .., at, "timeline", id] => return start(parse(at)?, id.parse()?),
        ["start_replication", .., at] => return start(parse(at)?, log.timeline()),
        _ => bail!("outrigger-pg has only the log, so it serves standbys and pg_receivewal"),
    };
    Ok(Answer::Row(row))
}

impl Cursor {
    /// A timeline counts only once the group has a record of it, because until then another one can
    /// take its place.
    pub(crate) fn next(&self, log: &Log) -> Result<Next> {
        let (&Self { timeline, position }, end) = (self, log.end_by(Rule::ServeWholeRecords));
        let mut branches = log.source.history.before(end).iter();
        ensure!(branches.any(|it| it.timeline == timeline), "the group has no timeline {timeline}");
        ensure!(position >= log.start, "the log of the group begins at {}", Lsn(log.start));
        Ok(match branches.next() {
            Some(child) if position == child.begin => Next::Switch(*child),
            Some(child) if position < child.begin => Next::Send(position..child.begin),
            Some(child) => bail!("timeline {timeline} has ended at {}", Lsn(child.begin)),
            None if position < end => Next::Send(position..end),
            None => Next::Wait,
        })
    }
}
