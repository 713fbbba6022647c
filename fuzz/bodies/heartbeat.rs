//! Decodes arbitrary bytes as heartbeat datagrams. Nothing may panic, and a decoded datagram must
//! encode to the same bytes.

use outrigger_cluster::internals::{Heartbeat, HeartbeatRequest};

/// Runs the target once. Bit 0 of the first byte selects whether the checksum at the end is
/// corrected.
pub(crate) fn run(data: &[u8]) {
    let [mode, datagram @ ..] = data else {
        return;
    };

    let mut datagram = datagram.to_vec();
    if mode & 1 == 1
        && let Some((fields, crc)) = datagram.split_last_chunk_mut::<4>()
    {
        *crc = crc32fast::hash(fields).to_le_bytes();
    }

    if let Ok(request) = HeartbeatRequest::decode(&datagram) {
        assert_eq!(request.encode()[..], datagram, "one request has one encoding");
    }
    if let Ok(heartbeat) = Heartbeat::decode(&datagram) {
        assert_eq!(heartbeat.encode()[..], datagram, "one heartbeat has one encoding");
    }
}
