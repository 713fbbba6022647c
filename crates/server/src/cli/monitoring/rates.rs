//! How fast the log of each shard grows, from consecutive states of the cluster.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use outrigger_cluster::admin::ClusterState;
use outrigger_wal::{Lsn, ShardId};

/// Replicas report about once a second, so a rate between two samples alone would jump.
const SAMPLES: usize = 6;

/// The latest commit LSNs of each shard.
#[derive(Default, Debug)]
pub(super) struct Rates(BTreeMap<ShardId, VecDeque<(Instant, Lsn)>>);

impl Rates {
    pub(super) fn record(&mut self, now: Instant, state: &ClusterState) {
        for shard in &state.shards {
            let samples = self.0.entry(shard.shard).or_default();
            let primary = shard.replicas.iter().find(|it| it.instance == shard.primary);
            // A coordinator that has just started knows no LSN yet.
            match primary.filter(|it| it.is_reachable && it.commit != Lsn::ZERO) {
                Some(primary) => samples.push_back((now, primary.commit)),
                None => samples.clear(),
            }
            if samples.len() > SAMPLES {
                samples.pop_front();
            }
        }
    }

    /// Returns the committed log space; `None` before the second sample.
    pub(super) fn bytes_per_second(&self, shard: ShardId) -> Option<u64> {
        let samples = self.0.get(&shard)?;
        let ((began, from), (ended, to)) = (samples.front()?, samples.back()?);
        let bytes = u128::from(to.0.saturating_sub(from.0));
        (bytes * 1000).checked_div(ended.duration_since(*began).as_millis())?.try_into().ok()
    }
}
