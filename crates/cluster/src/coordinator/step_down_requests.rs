//! Forced promotions that wait for the old primary to step down (S10).
//!
//! [`super::forced_promotion`] sends the request, and continues when it is finished: when the
//! primary has answered, the time is over, or the shard has begun another epoch.

use std::collections::BTreeMap;

use outrigger_wal::{Epoch, InstanceId, Lsn, Micros, ShardId};

use super::connections::Requester;
use super::served_catalog::ServedCatalog;

/// The old primaries that were asked to step down.
#[derive(Debug, Default)]
pub(super) struct StepDownRequests(BTreeMap<ShardId, StepDownRequest>);

/// A request to an old primary, before its shard is promoted with data loss.
#[derive(Debug)]
pub(super) struct StepDownRequest {
    pub(super) requester: Requester,
    pub(super) primary: InstanceId,
    pub(super) epoch: Epoch,
    pub(super) deadline: Micros,
    /// The LSN up to which data may have been committed, set when the primary has durably ended
    /// this epoch.
    pub(super) stepped_down_at: Option<Lsn>,
}

impl StepDownRequests {
    pub(super) fn insert(&mut self, shard: ShardId, request: StepDownRequest) {
        self.0.insert(shard, request);
    }

    pub(super) fn contains(&self, shard: ShardId) -> bool {
        self.0.contains_key(&shard)
    }

    /// Records that an instance has durably ended an epoch.
    pub(super) fn confirm(&mut self, shard: ShardId, instance: InstanceId, epoch: Epoch, at: Lsn) {
        if let Some(request) = self.0.get_mut(&shard)
            && (request.primary, request.epoch) == (instance, epoch)
        {
            request.stepped_down_at = Some(at);
        }
    }

    /// Removes and returns the requests that are answered, late or outdated.
    pub(super) fn take_finished(
        &mut self,
        catalog: &ServedCatalog,
        now: Micros,
    ) -> BTreeMap<ShardId, StepDownRequest> {
        let (waiting, finished) =
            std::mem::take(&mut self.0).into_iter().partition(|(shard, request)| {
                let epoch = catalog.config(*shard).map(|config| config.epoch);
                epoch == Some(request.epoch)
                    && request.stepped_down_at.is_none()
                    && now < request.deadline
            });
        self.0 = waiting;
        finished
    }

    /// Returns when the next request times out.
    pub(super) fn deadline(&self) -> Option<Micros> {
        self.0.values().map(|request| request.deadline).min()
    }
}
