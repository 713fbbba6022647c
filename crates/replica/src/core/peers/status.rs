//! Replication status: the state of a primary's stream to each mirror, like PostgreSQL's
//! `pg_stat_replication`.

use std::time::Duration;

use outrigger_net::{SenderStage, ShardConfig};
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::{Peer, PeerConnection, Peers};
use crate::core::slots::SlotStatus;

/// State of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum StreamState {
    /// There is no connection.
    Down,
    /// The handshake is under way, or the mirror truncates its log.
    Startup,
    /// The mirror receives log, but is no member, lags, or has yet to regain log that it has lost.
    Catchup,
    /// The mirror is a member, and holds what was committed a moment ago.
    InSync,
    /// The mirror cannot continue from its log and needs a base backup.
    NeedsBaseBackup,
}

/// Status of the stream to one mirror.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamStatus {
    /// The mirror.
    pub replica: InstanceId,
    /// The phase that the stream has reached.
    pub state: StreamState,
    /// End of the log that was sent to it.
    pub sent: Lsn,
    /// End of the log that it has received.
    pub received: Lsn,
    /// End of the log that is durable there.
    pub durable: Lsn,
    /// End of the log that it has applied.
    pub applied: Lsn,
    /// Failed or lost connections since one of them made progress.
    pub attempts: u32,
    /// The log retained for it.
    pub slot: SlotStatus,
}

impl Peers {
    /// Returns the mirror with the most connections lost without progress, and their number.
    pub(in crate::core) fn flapping(&self) -> Option<(InstanceId, u32)> {
        let failed = self.by_instance.iter().map(|(replica, peer)| (*replica, peer.failed_streams));
        failed.filter(|(_, streams)| *streams > 0).max_by_key(|(_, streams)| *streams)
    }

    /// Returns the status of all streams. A member is in sync if it lags by at most `max_lag`.
    pub(in crate::core) fn streams(
        &self,
        config: &ShardConfig,
        now: Micros,
        max_lag: Duration,
        slot_of: impl Fn(InstanceId, &Peer) -> SlotStatus,
    ) -> Vec<StreamStatus> {
        let status = |(replica, peer): (&InstanceId, &Peer)| {
            let in_sync = is_in_sync(config, *replica, peer, now, max_lag);
            stream_status(*replica, peer, in_sync, slot_of(*replica, peer))
        };
        self.by_instance.iter().map(status).collect()
    }

    /// Returns how many streams are [`StreamState::InSync`].
    pub(in crate::core) fn count_in_sync(
        &self,
        config: &ShardConfig,
        now: Micros,
        max_lag: Duration,
    ) -> usize {
        let counts = |(replica, peer): &(&InstanceId, &Peer)| {
            let stage = peer.connection().map(|connection| connection.sender.stage());
            stage == Some(SenderStage::Streaming)
                && is_in_sync(config, **replica, peer, now, max_lag)
        };
        self.by_instance.iter().filter(counts).count()
    }
}

fn is_in_sync(
    config: &ShardConfig,
    replica: InstanceId,
    peer: &Peer,
    now: Micros,
    max_lag: Duration,
) -> bool {
    config.is_member(replica) && peer.is_intact() && peer.is_caught_up(now, max_lag)
}

fn stream_status(
    replica: InstanceId,
    peer: &Peer,
    in_sync: bool,
    slot: SlotStatus,
) -> StreamStatus {
    let attempts = peer.failed_attempts;
    let PeerConnection::Connected(connection) = &peer.connection else {
        return StreamStatus {
            replica,
            state: StreamState::Down,
            sent: Lsn::ZERO,
            received: Lsn::ZERO,
            durable: peer.observed_durable,
            applied: Lsn::ZERO,
            attempts,
            slot,
        };
    };

    StreamStatus {
        replica,
        state: match connection.sender.stage() {
            SenderStage::Probing | SenderStage::Starting => StreamState::Startup,
            SenderStage::Streaming if in_sync => StreamState::InSync,
            SenderStage::Streaming => StreamState::Catchup,
            SenderStage::NeedsBaseBackup => StreamState::NeedsBaseBackup,
        },
        sent: connection.sender.shipped_to(),
        received: connection.sender.received(),
        durable: connection.sender.durable(),
        applied: connection.sender.applied(),
        attempts,
        slot,
    }
}
