//! Recovery of the group's knowledge about PostgreSQL after a forced recovery.
//!
//! The survivors of a lost majority may lack any of the latest commands: acknowledged log, a
//! withdrawn guarantee, or a whole failover with its fence. In the last case the state still names
//! the old primary, which passes every comparison, and whose next record would shut out the true
//! one. So the servers are asked for their timelines before any of them is accepted.

use serde::{Deserialize, Serialize};

use super::history::History;
use super::refusal::Refusal;
use crate::rules::Rule;

/// The steps, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum CatchUp {
    /// No server is accepted until all have answered, or an administrator decides.
    PrimaryUnknown,
    /// The next source has to be on this timeline, unless an administrator has removed that
    /// restriction.
    NoSource { timeline: Option<u32> },
    /// Earlier generations have acknowledged nothing after this position of the source.
    Until(u64),
}

impl CatchUp {
    /// A log that began in the present generation has nothing to catch up with.
    pub(super) const NOTHING: Self = Self::Until(0);

    /// Returns the timeline to go on with, from the history of each primary, and the history and
    /// position of each standby.
    ///
    /// If there are two primaries, either may have the acknowledged commits, because the newer one
    /// may have been promoted by mistake. The same applies to a standby with log that the primary
    /// lacks. Only an administrator can decide.
    pub(crate) fn choose_timeline(
        primaries: &[&History],
        standbys: &[(&History, u64)],
    ) -> Option<u32> {
        let &[primary] = primaries else { return None };
        let is_undisputed = standbys.iter().all(|&(standby, replayed)| {
            standby.timeline() <= primary.timeline()
                && standby.before(replayed) == primary.before(replayed)
        });
        is_undisputed.then_some(primary.timeline())
    }

    /// Returns whether a log with this end has all that earlier generations have acknowledged.
    pub(super) const fn is_complete(self, end: u64) -> bool {
        matches!(self, Self::Until(position) if position <= end)
    }

    /// Checks that a server on the timeline `theirs` is the one that was chosen.
    pub(super) fn admit(self, theirs: u32) -> Result<(), Refusal> {
        let rule = Rule::NewGeneration;
        match self {
            Self::PrimaryUnknown => rule.require(false, Refusal::PrimaryUnknown),
            Self::NoSource { timeline: Some(ours) } => {
                rule.require(theirs >= ours, Refusal::OldTimeline { ours, theirs })?;
                rule.require(theirs == ours, Refusal::MayLackForgotten)
            }
            Self::NoSource { timeline: None } | Self::Until(_) => Ok(()),
        }
    }

    pub(super) fn learn_timeline(&mut self, timeline: u32) {
        if *self == Self::PrimaryUnknown {
            *self = Self::NoSource { timeline: Some(timeline) };
        }
    }

    /// Leaves the choice of the next source to the fence, which an administrator has just set.
    pub(super) const fn defer_to_fence(&mut self) {
        if !matches!(self, Self::Until(_)) {
            *self = Self::NoSource { timeline: None };
        }
    }
}
