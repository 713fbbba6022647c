//! The timeouts of a node that have to grow with the distance to its peers.
//!
//! They cannot follow a measured round trip, because a node whose requests all time out measures
//! none. So they follow `takeover`, which an administrator raises for distant nodes anyway. The
//! longest exchange is a request on a new connection, with four round trips: TCP, TLS, the greeting
//! and the request itself.

use std::time::Duration;

use crate::voter_client::VOTE_TIMEOUT;

pub(crate) const DEFAULT_TAKEOVER: Duration = Duration::from_millis(700);
/// The limits grow by at most this factor. A still longer `takeover` is meant to put off failovers,
/// and must not make a node that starts wait as long for a dead peer.
const MAX_STRETCH: u32 = 3;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// For a node to describe itself, on a new connection.
    pub(crate) describe: Duration,
    /// For a connection to a voter to open.
    pub(crate) voter_connection: Duration,
    /// The silence after which a stream counts as lost, and the lag up to which a mirror is in
    /// sync.
    pub(super) stream_silence: Duration,
    /// For the successor in a switchover to record its epoch and to begin it.
    pub(super) incoming_switchover: Duration,
    /// For the mirrors of a new primary to connect and to catch up.
    pub(super) first_streams: Duration,
    /// After this a node is stale. An ordinary failover takes less, so it alarms nobody.
    pub(crate) stale: Duration,
}

impl Timeouts {
    pub(crate) fn new(takeover: Duration) -> Self {
        let factor = takeover.div_duration_f64(DEFAULT_TAKEOVER).clamp(1.0, MAX_STRETCH.into());
        Self {
            describe: Duration::from_secs(1).mul_f64(factor),
            voter_connection: VOTE_TIMEOUT.mul_f64(factor),
            stream_silence: Duration::from_millis(500).mul_f64(factor),
            incoming_switchover: Duration::from_secs(2).mul_f64(factor),
            first_streams: Duration::from_secs(2).mul_f64(factor),
            stale: Duration::from_secs(5).max(takeover.saturating_mul(4)),
        }
    }
}
