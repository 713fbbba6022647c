//! `outrigger-bench calm`: full load on a healthy cluster. Nothing may fail over, and no replica
//! may leave its in-sync set.

use std::time::Duration;

use clap::{Args, value_parser};
use outrigger_node::internals::build_runtime;
use outrigger_testkit::{Error, Load, WritePath};
use serde::Serialize;
use tokio::time::sleep;

use super::{InterruptFlag, cluster, load_average};
use crate::arguments::Common;
use crate::output::{Verdict, print_json, print_line};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Duration in seconds
    #[arg(long, value_name = "S", default_value_t = 600)]
    #[arg(value_parser = value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Writers per content through the coordinator, and as many directly to the primary
    #[arg(long, value_name = "N", default_value_t = 8)]
    #[arg(value_parser = value_parser!(u8).range(1..=64))]
    writers: u8,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Serialize)]
struct Report {
    bench: &'static str,
    seconds: u64,
    writers: u8,
    acked: usize,
    requests_failed: u64,
    /// Configuration changes during the load, such as a failover.
    changes: u64,
    load_average: String,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let report = build_runtime()?.block_on(interrupts.run_until_interrupted(async {
        let cluster = cluster::start(cluster::spec(&options.common.dir, 4, 64 << 20)?).await?;
        let before = cluster::versions(&cluster.state().await?);
        let mut load = Load::start(REQUEST_TIMEOUT)?;
        let paths = [WritePath::Routed, WritePath::Direct].repeat(options.writers.into());
        load.add_to_each_shard(&cluster, &paths, Duration::ZERO, 200)?;

        let mut acked = 0;
        while load.elapsed().as_secs() < options.seconds {
            sleep(POLL_INTERVAL).await;
            acked += load.take_acks().len();
        }

        Ok(Report {
            bench: "calm",
            seconds: options.seconds,
            writers: options.writers,
            changes: cluster::versions(&cluster.state().await?).saturating_sub(before),
            requests_failed: cluster::stop_load(&load).await,
            acked: acked + load.acked(),
            load_average: load_average(),
        })
    }))?;

    if options.common.json {
        print_json(&report)?;
    } else {
        print_line(format_args!(
            "{} s: {} rows acknowledged, {} requests failed, {} configurations changed",
            report.seconds, report.acked, report.requests_failed, report.changes
        ))?;
    }
    Ok(Verdict::good_if(report.changes == 0 && report.requests_failed == 0))
}
