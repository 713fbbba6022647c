//! Splits and reassembles commands that are too large for one request.
//!
//! A node forwards the parts of a command back to back, so the primary needs only one buffer for
//! each connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use outrigger_net::ConnectionId;
use outrigger_net::rpc::ClientHandle;
use outrigger_wal::format::MAX_RECORD_BYTES;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::forwarded_write::Forwarding;
use super::protocol::NodeRequest;
use crate::state_machine::WriteName;
use crate::state_machine::write::MAX_MESSAGE_BYTES;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CommandPart {
    name: Option<WriteName>,
    required_version: u32,
    forwarding: Option<Forwarding>,
    offset: usize,
    total: usize,
    bytes: Bytes,
}

/// Splits an oversized write into parts, or returns `None` if the request can be sent as it is. The
/// response to the last part is the response to the write.
pub(crate) fn split(request: &NodeRequest) -> Option<impl Iterator<Item = NodeRequest>> {
    let NodeRequest::Write { name, required_version, forwarding, command } = request else {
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
            offset,
            total,
            bytes,
        })
    }))
}

/// The incomplete command of each connection.
#[derive(Default)]
pub(crate) struct PartialCommands(Arc<Mutex<BTreeMap<ConnectionId, BytesMut>>>);

impl PartialCommands {
    /// Adds a part, and returns the write if it is now complete. A part that arrives out of order
    /// discards its command.
    pub(crate) fn add(
        &self,
        CommandPart { name, required_version, forwarding, offset, total, bytes }: CommandPart,
        caller: &ClientHandle,
        tasks: &Handle,
    ) -> Option<NodeRequest> {
        let mut commands = self.0.lock();
        let received = commands.entry(caller.id()).or_insert_with(|| {
            self.discard_on_close(caller.clone(), tasks);
            BytesMut::new()
        });

        // LIMIT: a peer cannot keep growing the buffer beyond the largest record.
        if offset != received.len() || offset > MAX_RECORD_BYTES as usize {
            *received = BytesMut::new();
            return None;
        }

        received.extend_from_slice(&bytes);
        if received.len() != total {
            return None;
        }

        let command = std::mem::take(received).freeze();
        Some(NodeRequest::Write { name, required_version, forwarding, command })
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
