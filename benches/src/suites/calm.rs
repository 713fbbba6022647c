//! `outrigger-bench calm`: full load on a healthy cluster. Nothing may fail over, and no replica
//! may leave its in-sync set.
//!
//! Configuration versions only grow, so comparing them before and after the load finds every change
//! in between.

use std::path::PathBuf;
use std::time::Duration;

use outrigger_cluster::admin::ClusterState;
use outrigger_node::process;
use outrigger_server::output::{print_json, print_line};
use outrigger_server::{Error, Verdict};
use outrigger_wal::ShardId;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, ClusterSpec, HostNetwork, run_dir};
use super::load::{BackgroundLoad, WriterOptions, direct, routed};
use super::{InterruptFlag, load_average};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct CalmOptions {
    /// Folder for files; `None` for the system's temporary folder.
    pub(crate) dir: Option<PathBuf>,
    pub(crate) time: Duration,
    /// Writers per shard and path: this many through the coordinator, and this many directly to the
    /// primary.
    pub(crate) writers: u32,
    pub(crate) json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    seconds: u64,
    writers: u32,
    acked: u64,
    requests_failed: u64,
    /// Configuration changes during the load, such as a failover.
    changes: u64,
    load_average: String,
}

pub(crate) fn calm(options: &CalmOptions) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let spec = ClusterSpec {
        dir: run_dir(options.dir.as_deref())?,
        hosts: 4,
        segments_per_host: 1,
        segment_bytes: 64 << 20,
        keep_files: false,
    };
    let runtime = process::runtime()?;
    let report = runtime.block_on(async {
        let cluster = Cluster::start(&spec, HostNetwork::Loopback).await?;
        let shards: Vec<ShardId> = (0..4).map(ShardId).collect();
        let mut writers = Vec::new();
        for shard in &shards {
            let placed = cluster.layout.instances.iter().filter(|placed| placed.shard == *shard);
            let addresses: Vec<String> = placed
                .map(|placed| format!("{}:{}", placed.location.address, placed.location.port))
                .collect();
            for _ in 0..options.writers {
                writers.push(routed(*shard, &cluster.coordinators, REQUEST_TIMEOUT));
                writers.push(direct(*shard, addresses.clone(), REQUEST_TIMEOUT));
            }
        }
        let before = versions(&cluster.state().await?);
        let writer_options = WriterOptions { pause: Duration::ZERO, value_bytes: 200 };
        let mut load = BackgroundLoad::start(writers, &shards, writer_options)?;
        let deadline = Instant::now() + options.time;
        let mut acked = 0;
        while Instant::now() < deadline {
            interrupts.check()?;
            sleep(POLL_INTERVAL).await;
            acked += load.take_acked().len() as u64;
        }
        let after = versions(&cluster.state().await?);
        load.stop();
        acked += load.take_acked().len() as u64;
        let (refused, in_doubt) = load.failed_requests();
        let changes =
            after.iter().zip(&before).map(|(after, before)| after.saturating_sub(*before));
        Ok::<_, Error>(Report {
            bench: "calm",
            seconds: options.time.as_secs(),
            writers: options.writers,
            acked,
            requests_failed: refused + in_doubt,
            changes: changes.sum(),
            load_average: load_average(),
        })
    })?;
    if options.json {
        print_json(&report)?;
    } else {
        print_line(format_args!(
            "{} s: {} rows acknowledged, {} requests failed, {} configurations changed",
            report.seconds, report.acked, report.requests_failed, report.changes
        ))?;
    }
    Ok(Verdict::good_if(report.changes == 0 && report.requests_failed == 0))
}

/// Returns the version of each shard's configuration, the catalog included.
fn versions(state: &ClusterState) -> Vec<u64> {
    state.shards.iter().map(|shard| shard.version.0).collect()
}
