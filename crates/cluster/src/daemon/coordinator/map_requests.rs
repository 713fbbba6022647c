//! Requests for a new partition map that wait for the catalog's decision.
//!
//! The coordinator's step function holds no channels. It gets an id with each request, and repeats
//! the id with its decision.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use outrigger_wal::Epoch;
use tokio::sync::oneshot;

use crate::coordinator::Input;
use crate::service::partition_map_writer::{MapRequest, PartitionMapError};

#[derive(Default)]
pub(super) struct MapRequests {
    /// The coordinator's epoch in which the waiting requests were made.
    epoch: Option<Epoch>,
    last_id: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<(), PartitionMapError>>>,
}

impl MapRequests {
    /// Accepts a request, and returns the coordinator's input for it.
    pub(super) fn insert(&mut self, request: MapRequest) -> Input {
        let MapRequest { expected, map, answer } = request;
        self.last_id = self.last_id.wrapping_add(1);
        self.waiting.insert(self.last_id, answer);
        Input::SetPartitionMap { id: self.last_id, expected, map: Arc::new(map) }
    }

    /// Passes the catalog's decision on to the service.
    pub(super) fn answer(&mut self, id: u64, decision: Result<(), impl Display>) {
        let Some(answer) = self.waiting.remove(&id) else { return };
        let result =
            decision.map_err(|refusal| PartitionMapError::Failed { reason: refusal.to_string() });

        // Sending fails if the service has stopped waiting.
        drop(answer.send(result));
    }

    /// Drops the requests of another epoch, because the coordinator will not answer them.
    pub(super) fn set_epoch(&mut self, epoch: Option<Epoch>) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.waiting.clear();
        }
    }
}
