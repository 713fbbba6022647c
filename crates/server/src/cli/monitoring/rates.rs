//! The load of a cluster over the last minutes, from its consecutive states.
//!
//! Instances report totals since their start, so a rate is the difference of two states.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use outrigger_cluster::internals::Usage;
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_wal::InstanceId;
use serde::Serialize;

/// Five minutes, at one state a second.
const SAMPLES: usize = 300;

/// The load between two states.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Sample {
    seconds: f64,
    pub(super) commits_per_second: f64,
    /// The mean; `None` without commits.
    pub(super) latency_micros: Option<u64>,
    /// The lag of the mirror that is furthest behind.
    lag_bytes: u64,
}

#[derive(Default, Debug)]
pub(super) struct Rates {
    recorded_at: Option<Instant>,
    totals: BTreeMap<InstanceId, Usage>,
    /// The commits per second of each instance, in the latest sample.
    pub(super) of_instances: BTreeMap<InstanceId, f64>,
    /// The oldest first.
    pub(super) samples: VecDeque<Sample>,
}

impl Rates {
    /// Takes the state as of `at`. A state that is recorded again changes nothing.
    pub(super) fn record(&mut self, at: Instant, state: &ClusterState) {
        let replicas = state.shards.iter().flat_map(|shard| &shard.replicas);
        let totals = replicas
            .clone()
            .filter_map(|replica| Some((replica.instance, replica.usage?)))
            .collect();
        let before = std::mem::replace(&mut self.totals, totals);
        let Some(began) = self.recorded_at.replace(at) else { return };
        if began >= at {
            return;
        }

        let seconds = (at - began).as_secs_f64();
        let mut commits = 0_u64;
        let mut micros = 0_u64;
        self.of_instances.clear();

        for (instance, now) in &self.totals {
            let Some(old) = before.get(instance) else { continue };
            // An instance that was restarted counts from zero again.
            let Some(new) = now.commits.checked_sub(old.commits) else { continue };
            self.of_instances.insert(*instance, new as f64 / seconds);
            commits = commits.saturating_add(new);
            micros = micros.saturating_add(now.commit_micros.saturating_sub(old.commit_micros));
        }

        self.samples.push_back(Sample {
            seconds,
            commits_per_second: commits as f64 / seconds,
            latency_micros: micros.checked_div(commits),
            lag_bytes: replicas.map(|replica| replica.lag_bytes).max().unwrap_or(0),
        });

        if self.samples.len() > SAMPLES {
            self.samples.pop_front();
        }
    }
}
