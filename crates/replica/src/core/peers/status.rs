//! Replication status: the state of a primary's stream to each mirror, like PostgreSQL's
//! `pg_stat_replication`.

use outrigger_net::SenderStage;
use outrigger_wal::{InstanceId, Lsn};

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
    /// The mirror receives log that it missed. Commits do not wait for it.
    Catchup,
    /// Commits wait for the mirror.
    InSync,
    /// The mirror cannot continue from its log and needs a base backup.
    NeedsBaseBackup,
}

/// Status of the stream to one mirror.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamStatus {
    /// The mirror.
    pub replica: InstanceId,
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

    /// Returns the status of all streams. `describe` tells whether a replica is in sync, and the
    /// status of its slot.
    pub(in crate::core) fn streams(
        &self,
        describe: impl Fn(InstanceId, &Peer) -> (bool, SlotStatus),
    ) -> Vec<StreamStatus> {
        let status = |(replica, peer): (&InstanceId, &Peer)| {
            let (in_sync, slot) = describe(*replica, peer);
            stream_status(*replica, peer, in_sync, slot)
        };
        self.by_instance.iter().map(status).collect()
    }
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
