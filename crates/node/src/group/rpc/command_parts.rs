//! Commands that are too large for one request. A node forwards their parts back to back, and the
//! primary joins them for each connection.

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

/// Returns the requests that replace a write which is too large. The last one gets its answer.
pub(crate) fn split(request: &NodeRequest) -> Option<impl Iterator<Item = NodeRequest>> {
    let NodeRequest::Write { name, required_version, forwarding, command } = request else {
        return None;
    };
    let total = command.len();
    let part = move |offset| {
        let bytes = command.slice(offset..total.min(offset + MAX_MESSAGE_BYTES));
        NodeRequest::WritePart(CommandPart {
            name: *name,
            required_version: *required_version,
            forwarding: *forwarding,
            offset,
            total,
            bytes,
        })
    };
    (total > MAX_MESSAGE_BYTES).then(|| (0..total).step_by(MAX_MESSAGE_BYTES).map(part))
}

#[derive(Default)]
pub(crate) struct PartialCommands(Arc<Mutex<BTreeMap<ConnectionId, BytesMut>>>);

impl PartialCommands {
    /// Returns the write that this part completes. A part out of order discards its command.
    pub(crate) fn add(
        &self,
        CommandPart { name, required_version, forwarding, offset, total, bytes }: CommandPart,
        caller: &ClientHandle,
        tasks: &Handle,
    ) -> Option<NodeRequest> {
        let mut commands = self.0.lock();
        let received = commands.entry(caller.id()).or_insert_with(|| {
            let (commands, caller) = (Arc::clone(&self.0), caller.clone());
            tasks.spawn(async move {
                caller.closed().await;
                commands.lock().remove(&caller.id());
            });
            BytesMut::new()
        });
        if offset != received.len() || offset > MAX_RECORD_BYTES as usize {
            *received = BytesMut::new();
            return None;
        }
        received.extend_from_slice(&bytes);
        let command = (received.len() == total).then(|| std::mem::take(received).freeze())?;
        Some(NodeRequest::Write { name, required_version, forwarding, command })
    }
}
