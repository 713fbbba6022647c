//! Follow marks: monotonic counters in the replicated state of a shard that follows an archive.
//!
//! A mark is a settlement under a reserved client id. It can end any batch without changing its
//! effect, so a batch and its position in the archive are committed together. The id depends on the
//! cluster, so a restored cluster ignores the marks of its source.
//!
//! One more mark holds the last `recheck_epoch` for which the shard's buckets were confirmed.

use bytes::Bytes;
use outrigger_archive::internals::{FollowMark, MarkCodec};
use outrigger_wal::ClusterId;

use super::{ClientId, Op, Rows, Write, WriteStatus};

/// How a key-value store keeps the marks of a follower.
pub const FOLLOW_MARKS: MarkCodec = MarkCodec { record };

/// A kind of mark that is distinct from every [`FollowMark`].
const CONFIRMATION: u128 = 3;

pub(crate) const fn client(mark: FollowMark, cluster: ClusterId) -> ClientId {
    reserved_client(mark as u128, cluster)
}

const fn reserved_client(kind: u128, cluster: ClusterId) -> ClientId {
    // The lower half of the id has 62 bits of the cluster's id, and two for the kind of the mark.
    let cluster_bits = (cluster.0 << 2) & u64::MAX as u128;
    ClientId(ClientId::RESERVED.start.0 | cluster_bits | kind)
}

fn record(mark: FollowMark, cluster: ClusterId, value: u64) -> Bytes {
    let write = Write { client: client(mark, cluster), sequence: value, op: Op::Settle };
    // Encoding fails only for a settlement without a client id.
    write.encode().unwrap_or_default()
}

/// Returns whether these rows follow an archive. Once this is false, it stays false.
pub(crate) fn is_following(cluster: ClusterId, rows: &dyn Rows) -> bool {
    let client = client(FollowMark::Stage, cluster);
    let has_reached = |stage| rows.write_status(client, stage) != WriteStatus::Unknown;
    has_reached(FollowMark::FOLLOWING) && !has_reached(FollowMark::PROMOTED)
}

/// Returns the record that confirms the bucket ownership in the shard's log.
pub(crate) const fn confirmation(cluster: ClusterId, recheck_epoch: u64) -> Write {
    Write {
        client: reserved_client(CONFIRMATION, cluster),
        sequence: recheck_epoch,
        op: Op::Settle,
    }
}

/// Returns whether these rows have the [`confirmation`] of this epoch or a later one.
pub(crate) fn is_confirmed(cluster: ClusterId, rows: &dyn Rows, recheck_epoch: u64) -> bool {
    rows.write_status(reserved_client(CONFIRMATION, cluster), recheck_epoch) != WriteStatus::Unknown
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Lsn;

    use super::super::{ClientSessions, SessionLimits};
    use super::*;
    use crate::store::client_sessions::WriteOutcome;

    /// Otherwise a follower would apply a repeated write that its source has refused.
    #[test]
    fn marks_neither_evict_clients_nor_are_evicted() {
        let mut sessions =
            ClientSessions::new(SessionLimits::default().with_writes_per_client(2).with_clients(2));
        let [lsn, time] =
            [FollowMark::Lsn, FollowMark::Time].map(|mark| client(mark, ClusterId(7)));
        for (at, client) in (1..).zip([lsn, ClientId(1), ClientId(2), ClientId(3)]) {
            sessions.record(client, 5, Lsn(at), Lsn(at + 1), WriteOutcome::Applied);
        }
        assert_eq!(sessions.status(time, 9), WriteStatus::Unknown);

        sessions.record(time, 9, Lsn(8), Lsn(9), WriteOutcome::Refused);
        assert_eq!([lsn, time].map(|mark| sessions.mark(mark)), [Some(5), Some(9)]);
        let has_ended =
            |id| matches!(sessions.status(ClientId(id), 5), WriteStatus::SessionEnded { .. });
        assert_eq!([1, 2, 3].map(has_ended), [true, false, false]);
    }
}
