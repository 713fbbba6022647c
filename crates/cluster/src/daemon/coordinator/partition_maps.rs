//! Requests for a new partition map that wait for the catalog's decision.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrigger_wal::Epoch;
use tokio::sync::oneshot;

use crate::coordinator::Input;
use crate::service::partition_map_writer::MapRequest;

#[derive(Default)]
pub(super) struct MapRequests {
    epoch: Option<Epoch>,
    last_id: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<(), String>>>,
}

impl MapRequests {
    /// Accepts a request, and returns the coordinator's input for it.
    pub(super) fn insert(&mut self, request: MapRequest) -> Input {
        let MapRequest { expected, map, answer } = request;
        self.last_id = self.last_id.wrapping_add(1);
        self.waiting.insert(self.last_id, answer);
        Input::SetPartitionMap { id: self.last_id, expected, map: Arc::new(map) }
    }

    pub(super) fn decided(&mut self, id: u64, result: Result<(), String>) {
        if let Some(answer) = self.waiting.remove(&id) {
            // Nobody waits any more if the service gave up.
            drop(answer.send(result));
        }
    }

    /// Drops the requests of another epoch: the coordinator will not answer them.
    pub(super) fn set_epoch(&mut self, epoch: Option<Epoch>) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.waiting.clear();
        }
    }
}
