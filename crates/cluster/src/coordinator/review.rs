//! When the coordinator reviews all instances: their recovery, removal, orders and configurations.
//!
//! A review takes time in proportion to the size of the cluster. The number of heartbeats, reports
//! and keepalives grows in the same way, so a review after each would take quadratic time. These
//! routine events therefore cause at most one review per [`INTERVAL`], and any other event causes
//! one at once.

use std::time::Duration;

use outrigger_net::Message;
use outrigger_wal::Micros;

use super::event::Input;
use super::served_catalog::Revision;
use crate::agent::AgentResponse;

const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct ReviewSchedule {
    /// The revision of the catalog at the last review, and its time. `None` if one is requested.
    last: Option<(Revision, Micros)>,
    /// When something that the last review has begun needs the next one.
    deadline: Option<Micros>,
}

impl ReviewSchedule {
    pub(super) const fn request(&mut self) {
        self.last = None;
    }

    pub(super) const fn observe(&mut self, input: &Input) {
        if !is_routine(input) {
            self.request();
        }
    }

    pub(super) fn is_due(&self, revision: Revision, now: Micros) -> bool {
        self.last.is_none_or(|(reviewed, at)| reviewed != revision || now.since(at) >= INTERVAL)
            || self.deadline.is_some_and(|deadline| deadline <= now)
    }

    pub(super) const fn done(&mut self, revision: Revision, now: Micros, next: Option<Micros>) {
        self.last = Some((revision, now));
        self.deadline = next;
    }

    pub(super) const fn deadline(&self) -> Option<Micros> {
        self.deadline
    }
}

/// Returns whether an event also happens all the time while nothing changes.
const fn is_routine(input: &Input) -> bool {
    matches!(
        input,
        Input::Tick
            | Input::Heartbeat { .. }
            | Input::ConnectionRefused { .. }
            | Input::CatalogReplicaProgress { .. }
            | Input::AgentResponse {
                response: AgentResponse::Status { .. } | AgentResponse::Voted { .. },
                ..
            }
            | Input::Frame {
                message: Message::Keepalive | Message::Report { .. } | Message::Response { .. },
                ..
            }
    )
}
