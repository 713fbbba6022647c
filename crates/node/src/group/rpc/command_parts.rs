//! Splits and reassembles commands that are too large for one request.
//!
//! A node forwards one such command at a time, so the primary needs only one buffer for each
//! connection. The buffer is limited by the primary's `max_command_bytes`. If the sender gives up,
//! its next large command or the end of its connection frees the buffer.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use outrigger_net::internals::ConnectionId;
use outrigger_net::internals::rpc::ClientHandle;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::forwarded_write::Forwarding;
use super::protocol::{NodeRequest, NodeResponse};
use crate::state_machine::write::MAX_MESSAGE_BYTES;
use crate::state_machine::{CommandEncoding, WriteName};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CommandPart {
    name: Option<WriteName>,
    required_version: u32,
    forwarding: Option<Forwarding>,
    encoding: CommandEncoding,
    offset: usize,
    total: usize,
    bytes: Bytes,
}

/// Splits an oversized write into parts, or returns `None` if the request can be sent as it is. The
/// response to the last part is the response to the write.
pub(crate) fn split(request: &NodeRequest) -> Option<impl Iterator<Item = NodeRequest>> {
    let NodeRequest::Write { name, required_version, forwarding, encoding, command } = request
    else {
        return None;
    };
    let total = command.len();
    if total <= MAX_MESSAGE_BYTES {
        return None;
    }

    Some((0..total).step_by(MAX_MESSAGE_BYTES).map(move |offset| {
        let bytes = command.slice(offset..total.min(offset + MAX_MESSAGE_BYTES));
        NodeRequest::WritePart(CommandPart {
            name: *name,
            required_version: *required_version,
            forwarding: *forwarding,
            encoding: *encoding,
            offset,
            total,
            bytes,
        })
    }))
}

/// What becomes of a part on the primary.
pub(crate) enum Received {
    /// It completes this write.
    Complete(NodeRequest),
    /// It gets this response, because more parts have to follow or its command is refused.
    Answered(NodeResponse),
}

impl CommandPart {
    /// Adds this part to those that were `received`. A first part replaces them, and one that is
    /// out of order discards them.
    fn add_to(self, received: &mut BytesMut, limit: usize) -> Received {
        let Self { name, required_version, forwarding, encoding, offset, total, bytes } = self;
        let earlier = std::mem::take(received);
        let mut command = if offset == 0 { BytesMut::new() } else { earlier };

        // LIMIT: a peer cannot make the buffer grow beyond the largest command.
        if total > limit {
            return Received::Answered(NodeResponse::TooLarge { bytes: total, limit });
        }
        if offset != command.len() || offset + bytes.len() > total {
            return Received::Answered(NodeResponse::NotWritten("a part is missing".to_owned()));
        }

        command.extend_from_slice(&bytes);
        if command.len() < total {
            *received = command;
            return Received::Answered(NodeResponse::PartReceived);
        }

        let command = command.freeze();
        Received::Complete(NodeRequest::Write {
            name,
            required_version,
            forwarding,
            encoding,
            command,
        })
    }
}

/// The incomplete command of each connection.
#[derive(Default)]
pub(crate) struct PartialCommands(Arc<Mutex<BTreeMap<ConnectionId, BytesMut>>>);

impl PartialCommands {
    /// Adds a part of a command that may have `limit` bytes.
    pub(crate) fn add(
        &self,
        part: CommandPart,
        limit: usize,
        caller: &ClientHandle,
        tasks: &Handle,
    ) -> Received {
        let mut commands = self.0.lock();
        let received = commands.entry(caller.id()).or_insert_with(|| {
            self.discard_on_close(caller.clone(), tasks);
            BytesMut::new()
        });
        part.add_to(received, limit)
    }

    /// Frees the buffer of a connection when the connection closes.
    fn discard_on_close(&self, caller: ClientHandle, tasks: &Handle) {
        let commands = Arc::clone(&self.0);
        tasks.spawn(async move {
            caller.closed().await;
            commands.lock().remove(&caller.id());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 2 * MAX_MESSAGE_BYTES + 1;

    fn write(byte: u8) -> NodeRequest {
        NodeRequest::Write {
            name: None,
            required_version: 0,
            forwarding: None,
            encoding: CommandEncoding::Cbor,
            command: vec![byte; BYTES].into(),
        }
    }

    fn parts(write: &NodeRequest) -> [CommandPart; 3] {
        let parts = split(write).unwrap().map(|request| match request {
            NodeRequest::WritePart(part) => part,
            _ => panic!("it is no part"),
        });
        parts.collect::<Vec<_>>().try_into().ok().unwrap()
    }

    #[test]
    fn a_command_arrives_whole_after_one_whose_sender_gave_up() {
        let [abandoned, ..] = parts(&write(1));
        let [first, second, last] = parts(&write(2));

        let mut buffer = BytesMut::new();
        for part in [abandoned, first, second] {
            let received = part.add_to(&mut buffer, BYTES);
            assert!(matches!(received, Received::Answered(NodeResponse::PartReceived)));
        }

        assert!(
            matches!(last.add_to(&mut buffer, BYTES), Received::Complete(it) if it == write(2))
        );
        assert_eq!(buffer.capacity(), 0);
    }

    #[test]
    fn a_command_above_the_limit_or_with_a_gap_takes_no_memory() {
        let [first, _, last] = parts(&write(1));
        let mut buffer = BytesMut::new();

        let received = first.clone().add_to(&mut buffer, BYTES - 1);
        assert!(matches!(received, Received::Answered(NodeResponse::TooLarge { .. })));
        assert_eq!(buffer.capacity(), 0);

        first.add_to(&mut buffer, BYTES);
        let received = last.add_to(&mut buffer, BYTES);
        assert!(matches!(received, Received::Answered(NodeResponse::NotWritten(_))));
        assert_eq!(buffer.capacity(), 0);
    }
}
