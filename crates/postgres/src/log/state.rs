//! The replicated state: one history of PostgreSQL's log, and which server may extend it.
//!
//! A command can be delayed for any time, so each one names the state for which it was meant.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{Branch, History};
use super::promise::Promise;
use super::refusal::Refusal;
use super::scanner::{Digest, Scanner, System};
use crate::rules::Rule;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Mode {
    /// The group acknowledges nothing and uses no slot.
    Observe,
    Protect,
}

/// What a PostgreSQL server says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) version: String,
    pub(crate) system: System,
    pub(crate) history: History,
    pub(crate) flushed: u64,
    pub(crate) is_standby: bool,
    pub(crate) promise: Promise,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Opens a session, if the state is still `seen`. `tail` is the digest of the server's bytes in
    /// [`Scanner::tail`], unless it has removed them.
    Connect { seen: Receipt, server: Arc<Server>, tail: Option<Digest> },
    /// Adds the next bytes, which may end anywhere. A refusal closes the session.
    Append { session: u64, position: u64, bytes: Bytes },
    /// Records the settings that the source had when its log ended at `flushed`.
    Promise { session: u64, promise: Promise, flushed: u64 },
    /// Records what is in the archive, and trims all of that but the latest `keep_bytes`.
    Archived { generation: u32, end: u64, timeline: u32, keep_bytes: u64 },
    /// Obeys an administrator, and closes the session.
    Order(Order),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    SetMode(Mode),
    Fence { generation: u32, branch: Branch },
    Unfence { session: u64 },
    Reset { generation: u32 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) session: u64,
    /// The position up to which the group has whole records.
    pub(crate) end: u64,
    /// The same, or 0 until the source has shown that it continues the group's log.
    pub(crate) acknowledged: u64,
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    /// `None` until `init` has chosen one.
    pub(crate) mode: Option<Mode>,
    /// The number of resets. Each log has a directory of its own.
    pub(crate) generation: u32,
    /// Grows when a session opens or closes, so only the open one has this number.
    pub(crate) session: u64,
    /// The end of the log when the session opened, if the source had no tail to compare.
    uncompared: Option<u64>,
    pub(crate) log: Option<Log>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Log {
    /// The server that was accepted last. Its history counts only as far as the log reaches.
    pub(crate) source: Arc<Server>,
    pub(crate) scanner: Scanner,
    pub(crate) start: u64,
    pub(crate) archived: u64,
    pub(crate) archived_timeline: u32,
    pub(crate) fence: Fence,
    pub(crate) promise: Promise,
    /// Commits before this position may have been acknowledged under other settings.
    pub(crate) promised_from: u64,
}

/// Which servers are refused although they have all of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Fence {
    Nobody,
    EarlierTimelines,
    SourceToo,
}

impl State {
    pub(crate) fn apply(&mut self, command: &Command) -> Result<Receipt, Refusal> {
        match *command {
            Command::Connect { seen, ref server, tail } => {
                Rule::OneSession.require(seen == self.receipt(), Refusal::Stale)?;
                self.admit(server)?;
                let log = self.log.get_or_insert_with(|| Log::new(server));
                log.compare_tail(tail)?;
                self.uncompared = tail.is_none().then_some(log.end());
                log.scanner.rewind();
                if server.promise != Promise::Unknown || server.address != log.source.address {
                    log.set_promise(&server.promise, server.flushed);
                }
                (log.source, log.fence) = (Arc::clone(server), Fence::EarlierTimelines);
                self.session += 1;
            }
            Command::Append { session, position, ref bytes } => {
                Rule::OneSession.require(session == self.session, Refusal::Stale)?;
                self.log_mut()?.append(position, bytes).inspect_err(|_| self.session += 1)?;
            }
            Command::Promise { session, ref promise, flushed } if session == self.session => {
                self.log_mut()?.set_promise(promise, flushed);
                self.session += u64::from(*promise == Promise::Wildcard);
            }
            Command::Archived { generation, end, timeline, keep_bytes } => {
                Rule::KeepAcknowledged.require(generation == self.generation, Refusal::Stale)?;
                let log = self.log_mut()?;
                log.archived = log.archived.max(end.min(log.end()));
                log.archived_timeline = log.archived_timeline.max(timeline);
                log.start = log.trimmed_start(keep_bytes);
            }
            Command::Order(order) => self.obey(order).map(|()| self.session += 1)?,
            Command::Promise { .. } => return Err(Refusal::Stale),
        }
        Ok(self.receipt())
    }

    fn obey(&mut self, order: Order) -> Result<(), Refusal> {
        let is_named = self.log().is_ok_and(|log| log.promise.is_given());
        let unfence = Order::Unfence { session: self.session };
        match order {
            Order::SetMode(Mode::Observe) if is_named => return Err(Refusal::StillNamed),
            Order::SetMode(mode) => self.mode = Some(mode),
            Order::Reset { generation } if generation == self.generation => {
                (self.generation, self.log) = (generation + 1, None);
            }
            _ if order == unfence => self.log_mut()?.fence = Fence::Nobody,
            _ if order == self.fence()? => self.log_mut()?.fence = Fence::SourceToo,
            _ => return Err(Refusal::Stale),
        }
        Ok(())
    }

    /// Returns the order that fences the present source, and no later one.
    pub(crate) fn fence(&self) -> Result<Order, Refusal> {
        let branch = *self.log()?.source.history.branches.last().ok_or(Refusal::NoLog)?;
        Ok(Order::Fence { generation: self.generation, branch })
    }

    /// Checks everything about a would-be source that needs none of its log.
    pub(crate) fn admit(&self, server: &Server) -> Result<(), Refusal> {
        Rule::OnePrimaryOfOneSystem.require(!server.is_standby, Refusal::InRecovery)?;
        if self.mode == Some(Mode::Protect) && server.promise == Promise::Wildcard {
            return Err(Refusal::Wildcard);
        }
        let Some(log) = &self.log else { return Ok(()) };
        log.compare_history(server, log.end())?;
        let (ours, theirs) = (log.source.history.timeline(), server.history.timeline());
        let is_current = theirs >= ours || log.fence == Fence::Nobody;
        Rule::OneSession.require(is_current, Refusal::OldTimeline { ours, theirs })?;
        let is_source = server.history.branches == log.source.history.branches;
        Rule::OneSession.require(!is_source || log.fence != Fence::SourceToo, Refusal::Fenced)
    }

    /// Returns how far a standby has to replay to have every acknowledged commit.
    pub(crate) fn promotion_target(&self, is_synchronous: bool) -> Result<u64, Refusal> {
        let log = self.log()?;
        match &log.promise {
            _ if self.mode != Some(Mode::Protect) => Err(Refusal::OnlyObserving),
            Promise::InGroupOrOnStandby if !is_synchronous => Err(Refusal::NeedsStandby),
            promise if promise.is_given() => Ok(log.end().max(log.promised_from)),
            promise => Err(Refusal::NoPromise(promise.clone())),
        }
    }

    pub(crate) fn receipt(&self) -> Receipt {
        let end = self.log.as_ref().map_or(0, |log| log.end_by(Rule::AcknowledgeWholeRecords));
        let acknowledged = if self.uncompared == Some(end) { 0 } else { end };
        Receipt { session: self.session, end, acknowledged }
    }

    pub(crate) fn log(&self) -> Result<&Log, Refusal> {
        self.log.as_ref().ok_or(Refusal::NoLog)
    }

    fn log_mut(&mut self) -> Result<&mut Log, Refusal> {
        self.log.as_mut().ok_or(Refusal::NoLog)
    }
}

impl Log {
    /// Returns an empty log that begins with the server's current segment.
    pub(crate) fn new(server: &Arc<Server>) -> Self {
        let start = server.system.segment(server.flushed).start;
        Self {
            source: Arc::clone(server),
            scanner: Scanner::new(server.system, start),
            start,
            archived: start,
            archived_timeline: 0,
            fence: Fence::Nobody,
            promise: Promise::Unknown,
            promised_from: 0,
        }
    }

    pub(crate) const fn end(&self) -> u64 {
        self.scanner.whole()
    }

    /// As [`Self::end`], where `rule` is what keeps an unfinished record out.
    pub(crate) fn end_by(&self, rule: Rule) -> u64 {
        if rule.holds() { self.end() } else { self.scanner.received() }
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.source.history.timeline_before(self.end())
    }

    /// Returns where the log begins once everything is trimmed that may be.
    pub(crate) fn trimmed_start(&self, keep_bytes: u64) -> u64 {
        let limit = if Rule::KeepAcknowledged.holds() { self.archived } else { u64::MAX };
        let kept = self.end().saturating_sub(keep_bytes).min(limit);
        self.start.max(self.source.system.segment(kept).start)
    }

    /// Returns the name of the file that has most of the segment with this position.
    pub(crate) fn file_name(&self, position: u64) -> String {
        let Server { system, history, .. } = &*self.source;
        let end = system.segment(position).end.min(self.end());
        system.file_name(history.timeline_before(end), position)
    }

    /// Checks that the server has come the same way as the group, at least as far as `end`.
    pub(crate) fn compare_history(&self, server: &Server, end: u64) -> Result<(), Refusal> {
        let (system, timeline) = (self.source.system, server.history.timeline());
        let refusal = Refusal::OtherSystem { ours: system.id, theirs: server.system.id };
        Rule::OnePrimaryOfOneSystem.require(server.system == system, refusal)?;
        let (ours, theirs) = (self.source.history.before(end), server.history.before(end));
        let common = ours.iter().zip(theirs).take_while(|(our, their)| our == their).count();
        let first_apart = ours.get(common).into_iter().chain(theirs.get(common));
        let refusal = match first_apart.map(|it| it.begin).min() {
            Some(at) if timeline >= self.timeline() => Refusal::PromotedEarly { timeline, at, end },
            _ => Refusal::OldTimeline { ours: self.timeline(), theirs: timeline },
        };
        Rule::TimelineExtendsOurs.require(ours == theirs, refusal)?;
        Rule::SameTail.require(server.flushed >= end, Refusal::Behind { at: server.flushed, end })
    }

    /// A slot does not retain a segment that was acknowledged to its end. Then the link of the next
    /// record has to stand in for the comparison.
    pub(crate) fn compare_tail(&self, tail: Option<Digest>) -> Result<(), Refusal> {
        let end = self.end();
        let is_at_border = end.is_multiple_of(self.source.system.segment_bytes);
        Rule::SameTail.require(tail.is_some() || is_at_border, Refusal::LogRemoved { end })?;
        let is_same = tail.is_none_or(|digest| digest == self.scanner.digest());
        Rule::SameTail.require(is_same, Refusal::OtherTail { end })
    }

    fn append(&mut self, position: u64, bytes: &[u8]) -> Result<(), Refusal> {
        Rule::KeepAcknowledged.require(position == self.scanner.received(), Refusal::Stale)?;
        let mut scanner = self.scanner.clone();
        scanner.feed(bytes, self.source.history.timeline()).map(|()| self.scanner = scanner)
    }

    fn set_promise(&mut self, promise: &Promise, flushed: u64) {
        let is_same = self.promise == *promise;
        self.promised_from = if is_same { self.promised_from.min(flushed) } else { flushed };
        self.promise = promise.clone();
    }
}
