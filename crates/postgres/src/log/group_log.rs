//! The part of PostgreSQL's log that the group holds, and how a server is compared with it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::catch_up::CatchUp;
use super::guarantee::CommitGuarantee;
use super::history::{Branch, History};
use super::refusal::Refusal;
use super::retention::Retention;
use super::scanner::{Digest, PageFlags, Scanner, System};
use crate::rules::Rule;

/// What a PostgreSQL server says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) version: String,
    pub(crate) system: System,
    pub(crate) history: History,
    pub(crate) flushed: u64,
    pub(crate) is_standby: bool,
    pub(crate) guarantee: CommitGuarantee,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Log {
    /// The server that was accepted last. Its history counts only as far as the log reaches.
    pub(crate) source: Arc<Server>,
    pub(crate) scanner: Scanner,
    /// The start of the oldest segment that has not been trimmed.
    pub(crate) start: u64,
    /// The start of the next segment to archive.
    pub(crate) archived: u64,
    /// The history files up to this timeline are in the archive.
    pub(crate) archived_timeline: u32,
    pub(crate) retention: Retention,
    pub(crate) fence: Fence,
    pub(crate) guarantee: CommitGuarantee,
    /// Commits before this position may have been acknowledged under other settings.
    pub(crate) guaranteed_from: u64,
    /// How often the guarantee has been recorded.
    pub(super) guarantees: u64,
    pub(crate) catch_up: CatchUp,
}

/// Which servers are refused although they have all of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Fence {
    /// After `unfence`, even the source's predecessor may come back.
    Nobody,
    /// The normal state: a former primary that the source has replaced is refused.
    EarlierTimelines,
    /// During a failover, the source is refused as well.
    SourceToo,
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
            retention: Retention::new(start),
            fence: Fence::Nobody,
            guarantee: CommitGuarantee::Unknown,
            guaranteed_from: 0,
            guarantees: 0,
            catch_up: CatchUp::NOTHING,
        }
    }

    /// Returns the end of the last whole record.
    pub(crate) const fn end(&self) -> u64 {
        self.scanner.whole()
    }

    /// Returns whether the log has all that earlier generations of the group have acknowledged.
    pub(crate) const fn has_caught_up(&self) -> bool {
        self.catch_up.is_complete(self.end())
    }

    /// Returns whether this generation of the group has accepted the source, and not fenced it.
    pub(super) fn trusts_source(&self) -> bool {
        self.fence != Fence::SourceToo && matches!(self.catch_up, CatchUp::Until(_))
    }

    /// As [`Self::end`], but an unfinished record is excluded only while `rule` is enforced.
    pub(crate) fn end_by(&self, rule: Rule) -> u64 {
        if rule.holds() { self.end() } else { self.scanner.received() }
    }

    /// Returns the timeline of the last whole record. The source may be on a later one already.
    pub(crate) fn timeline(&self) -> u32 {
        self.source.history.timeline_before(self.end())
    }

    /// Returns the name of the file that has most of the segment with this position.
    pub(crate) fn file_name(&self, position: u64) -> String {
        let Server { system, history, .. } = &*self.source;
        let end = system.segment(position).end.min(self.end());
        system.file_name(history.timeline_before(end), position)
    }

    /// Checks that the server's timeline history matches the group's, at least up to `end`.
    pub(crate) fn compare_history(&self, server: &Server, end: u64) -> Result<(), Refusal> {
        let system = self.source.system;
        let other_system = Refusal::OtherSystem { ours: system.id, theirs: server.system.id };
        Rule::OnePrimaryOfOneSystem.require(server.system == system, other_system)?;

        let ours = self.source.history.before(end);
        let theirs = server.history.before(end);
        if let Some(at) = divergence(ours, theirs)
            && Rule::TimelineExtendsOurs.holds()
        {
            let timeline = server.history.timeline();
            if timeline < self.timeline() {
                return Err(Refusal::OldTimeline { ours: self.timeline(), theirs: timeline });
            }
            return Err(Refusal::PromotedEarly { timeline, at, end });
        }

        Rule::SameTail.require(server.flushed >= end, Refusal::Behind { at: server.flushed, end })
    }

    /// Checks the digest of a server's bytes in [`Scanner::tail`]; `None` if it has removed them.
    pub(crate) fn compare_tail(&self, tail: Option<Digest>) -> Result<(), Refusal> {
        let end = self.end();
        match tail {
            Some(digest) => {
                Rule::SameTail.require(digest == self.scanner.digest(), Refusal::OtherTail { end })
            }
            None => {
                // A slot does not retain a segment that was acknowledged to its end. In that case
                // the next record's link to its predecessor is checked instead.
                let is_at_border = end.is_multiple_of(self.source.system.segment_bytes);
                Rule::SameTail.require(is_at_border, Refusal::LogRemoved { end })
            }
        }
    }

    pub(super) fn check_fence(&self, server: &Server) -> Result<(), Refusal> {
        self.catch_up.admit(server.history.timeline())?;
        if self.fence == Fence::Nobody {
            return Ok(());
        }

        let ours = self.source.history.timeline();
        let theirs = server.history.timeline();
        Rule::OneSession.require(theirs >= ours, Refusal::OldTimeline { ours, theirs })?;

        if self.fence == Fence::SourceToo {
            // The source is recognised by its timelines, because its address can change.
            let is_source = server.history.branches == self.source.history.branches;
            Rule::OneSession.require(!is_source, Refusal::Fenced)?;
        } else if let CatchUp::Until(position) = self.catch_up
            && !self.has_caught_up()
        {
            // No administrator has given up the rest of the source's log, which may have commits.
            let has_all = self.compare_history(server, position).is_ok();
            Rule::NewGeneration.require(has_all, Refusal::MayLackForgotten)?;
        }
        Ok(())
    }

    /// Lets a server that has passed all checks continue after the last whole record.
    pub(super) fn set_source(&mut self, server: &Arc<Server>) {
        self.scanner.rewind();

        // If the same server reconnects and its settings could not be read, the known ones stay.
        let keeps_guarantee =
            server.guarantee == CommitGuarantee::Unknown && server.address == self.source.address;
        if !keeps_guarantee {
            self.set_guarantee(&server.guarantee, server.flushed);
        }

        if !self.has_caught_up() {
            self.catch_up = CatchUp::Until(server.flushed);
        }

        self.record_succession(&server.address);
        self.source = Arc::clone(server);
        self.fence = Fence::EarlierTimelines;
    }

    pub(super) fn append(
        &mut self,
        page_flags: PageFlags,
        position: u64,
        bytes: &[u8],
    ) -> Result<(), Refusal> {
        Rule::KeepAcknowledged.require(position == self.scanner.received(), Refusal::Stale)?;

        // A scanner is unusable after an error, so feed a copy.
        let mut scanner = self.scanner.clone();
        scanner.feed_with(page_flags, bytes, self.source.history.timeline())?;
        self.scanner = scanner;
        Ok(())
    }

    /// Records that the source gave `guarantee` when its log ended at `flushed`.
    pub(super) fn set_guarantee(&mut self, guarantee: &CommitGuarantee, flushed: u64) {
        self.guarantees += 1;

        if self.guarantee == *guarantee {
            self.guaranteed_from = self.guaranteed_from.min(flushed);
        } else {
            self.guarantee = guarantee.clone();
            self.guaranteed_from = flushed;
        }
    }
}

/// Returns the position at which two histories diverge, or `None` if they are equal.
fn divergence(ours: &[Branch], theirs: &[Branch]) -> Option<u64> {
    let common = ours.iter().zip(theirs).take_while(|(our, their)| our == their).count();
    match (ours.get(common), theirs.get(common)) {
        (Some(our), Some(their)) => Some(our.begin.min(their.begin)),
        (Some(branch), None) | (None, Some(branch)) => Some(branch.begin),
        (None, None) => None,
    }
}
