//! `outrigger recover`: brings failed replicas back into sync, in place or elsewhere. With `-r` it
//! restores every instance's preferred role instead.
//!
//! The command copies no data itself. It chooses the replicas ([`selection`], or a [`mod@file`]),
//! shows its [`plan`], and submits that to the coordinator as one operation, which goes on if the
//! command is interrupted.
//!
//! The coordinator then readmits each replica and has its agent start it. What is copied depends on
//! the [`RecoverMode`]:
//!
//! - `Auto`, shown as "Incremental": the replica keeps its files. The primary compares their logs,
//!   the replica truncates its own where they diverge, and the primary streams the rest. So only
//!   the missed log is sent. If the replica cannot continue from its files, or the primary has
//!   recycled that log, the coordinator escalates to a repair or a rebuild.
//! - `Full`: the agent runs `outrigger rebuild`, which fetches a base backup: a snapshot of the
//!   primary's store, and the log from there on. Chunks that are unchanged in the replica's old
//!   store are not sent. A replica in a new place always begins this way.
//!
//! The coordinator's part is in `outrigger-cluster`: `coordinator/operations/recovery.rs` runs the
//! operation, and `coordinator/replica_recovery.rs` readmits and escalates.

mod file;
pub(super) mod lost_commits;
mod plan;
mod plan_output;
mod selection;

use std::io::Write;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::Args;
use outrigger_cluster::internals::admin::{ClusterState, RecoverMode, Task};
use outrigger_input::{parse_name, parse_path};

use self::plan::Plan;
use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::hosts::{check_data_dirs, check_file_is_of_cluster, claim_agents, hosts_from_file};
use super::operations::Follow;
use super::page::Page;
use super::state::replicas::data_pairs;
use crate::output::print_error;
use crate::{Error, Verdict, output_file};

/// The values of `--max-rate`, in bytes per second.
const RATES: RangeInclusive<u64> = 32 << 10..=1 << 30;

#[derive(Debug, Args)]
pub(super) struct Recover {
    /// Recover only this content (shard)
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: Option<i32>,
    /// Rebuild a failed instance from its primary, even if it could catch up from its own data
    #[arg(short = 'F', long = "full")]
    full: bool,
    /// Restore the preferred role of every instance, one content at a time
    #[arg(short = 'r', long = "rebalance")]
    #[arg(conflicts_with_all = ["full", "onto", "input", "output", "shard"])]
    rebalance: bool,
    /// Rebuild the failed instances on these hosts; failed hosts are assigned in the order of their
    /// names
    #[arg(short = 'p', long = "onto", value_name = "HOST[,HOST]", value_delimiter = ',')]
    #[arg(value_parser = parse_name::<String>)]
    #[arg(conflicts_with_all = ["full", "input"])]
    onto: Vec<String>,
    /// File with the instances to recover, one per line: `[I|F|][HOST|]ADDRESS|PORT|DATADIR`,
    /// optionally followed by the new place
    #[arg(short = 'i', long = "input", value_name = "FILE")]
    #[arg(conflicts_with_all = ["full", "shard"])]
    #[arg(value_parser = parse_path)]
    input: Option<PathBuf>,
    /// List the failed instances in a file for -i, and change nothing
    #[arg(short = 'o', long = "output", value_name = "FILE", conflicts_with = "input")]
    #[arg(value_parser = parse_path)]
    output: Option<PathBuf>,
    /// Limit each rebuild to this many bytes per second, 32k to 1024M (k: 1024, M: 1024 x 1024)
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    max_rate: Option<u64>,
    #[command(flatten)]
    follow: Follow,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

/// Parses a rate: `64k`, `10M`, or a number of bytes.
fn parse_rate(text: &str) -> anyhow::Result<u64> {
    let (digits, unit) = if let Some(digits) = text.strip_suffix(['k', 'K']) {
        (digits, 1 << 10)
    } else if let Some(digits) = text.strip_suffix('M') {
        (digits, 1 << 20)
    } else {
        (text, 1)
    };

    match digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit)) {
        Some(rate) if RATES.contains(&rate) => Ok(rate),
        _ => bail!("give 32k to 1024M"),
    }
}

impl Recover {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let state = self.client.state().await?;
        check_file_is_of_cluster(&self.client, &state, self.client.address.file.as_deref()).await?;
        if self.rebalance {
            return self.rebalance(state).await;
        }

        self.check_names(&state)?;
        let plan = Plan::new(&self, &state)?;
        if let Some(path) = &self.output {
            return self.write_input_file(path, &plan.to_file(&state));
        }

        for warning in &plan.warnings {
            print_error(format_args!("warning: {warning}"));
        }

        if !plan.is_empty() {
            return self.carry_out(plan, &state).await;
        }
        if state.hosts.iter().any(|host| host.has_returned) {
            return self.readmit_returned_hosts().await;
        }
        self.client.print_done("No segments to recover")?;
        Ok(Verdict::Good)
    }

    /// Writes the file of `-o`. An existing file is replaced only if it has the same header.
    fn write_input_file(&self, path: &Path, text: &str) -> Result<Verdict, Error> {
        output_file::create(path, |first| text.lines().next() == Some(first))?
            .write_all(text.as_bytes())
            .map_err(|cause| Error::file("cannot be written", path, cause))?;
        self.client.print_done(&format!(
            "wrote the plan to {}; the cluster was not changed",
            path.display()
        ))?;
        Ok(Verdict::Good)
    }

    /// Has the plan confirmed, submits it, and waits until its replicas are in sync.
    async fn carry_out(&self, plan: Plan, state: &ClusterState) -> Result<Verdict, Error> {
        let client = &self.client;

        // A plan that only follows recoveries which are under way, or starts a standby that does
        // not run, interrupts nothing and needs no confirmation.
        if plan.changes_something() || self.confirm.dry_run.is_set {
            check_data_dirs(client, state, &plan.hosts, &plan.rows).await?;
            self.confirm.plan(&plan.page(state), client, "Recover these segments?").await?;
        }

        claim_agents(client, state, &plan.hosts).await?;
        let report = self.follow.run(client, plan.into_task(self.max_rate_bytes())).await?;

        let done = if report.operation.replicas.is_empty() {
            "no segment needed a recovery; `outrigger state -f` shows the standby"
        } else {
            "Segments successfully recovered."
        };
        report.print(client, done)
    }

    /// Readmits the hosts that a forced recovery had named as lost. They wait for an administrator
    /// even if none of their replicas needs a recovery.
    async fn readmit_returned_hosts(&self) -> Result<Verdict, Error> {
        let client = &self.client;
        let plan = "let the hosts that have returned take part again".to_owned();
        self.confirm.dry_run.stop(client, [plan]).await?;

        let report = self.follow.run(client, Task::Recover(RecoverMode::Auto)).await?;
        report.print(client, "the hosts that have returned take part again")
    }

    fn max_rate_bytes(&self) -> Option<NonZeroU64> {
        self.max_rate.and_then(NonZeroU64::new)
    }

    /// Refuses a content or a host that does not exist, even if there is nothing to recover.
    fn check_names(&self, state: &ClusterState) -> Result<(), Error> {
        if let Some(shard) = self.shard
            && state.shards.iter().all(|known| known.shard.0 != shard)
        {
            let cause = format!("there is no content {shard}; `outrigger state` lists them");
            return Err(Error::option("--content", cause));
        }

        let mut known: Vec<_> = state.hosts.iter().map(|member| member.host.name.clone()).collect();
        if let Some(path) = &self.client.address.file {
            known.extend(hosts_from_file(path)?.1.into_iter().map(|(_, host)| host.name));
        }

        match self.onto.iter().find(|host| !known.contains(host)) {
            Some(unknown) => Err(plan::unknown_host(unknown)),
            None => Ok(()),
        }
    }

    /// Switches each shard back to its preferred primary, provided that this is in sync.
    async fn rebalance(&self, state: ClusterState) -> Result<Verdict, Error> {
        let pairs = data_pairs(&state);
        let switched: Vec<_> = pairs.iter().filter(|pair| pair.roles_are_switched()).collect();
        if switched.is_empty() {
            self.client.print_done("every instance has its preferred role")?;
            return Ok(Verdict::Good);
        }

        let mut plan = Page::default();
        for pair in &switched {
            let effect = if pair.is_synchronized() {
                "switches back to its preferred primary"
            } else {
                "keeps its roles, because its mirror is not in sync"
            };
            plan.line(format!("content {}: {effect}", pair.shard));
        }

        self.confirm.plan(&plan, &self.client, "Rebalance these segments?").await?;
        let report = self.follow.run(&self.client, Task::Rebalance).await?;
        report.print(&self.client, "every instance has its preferred role")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_a_unit_and_a_range() {
        assert_eq!(parse_rate("32k").unwrap(), 32 << 10);
        assert_eq!(parse_rate("10M").unwrap(), 10 << 20);
        assert_eq!(parse_rate("65536").unwrap(), 65_536);
        for wrong in ["31k", "1025M", "fast", "", "M", "99999999999999999999M"] {
            assert!(parse_rate(wrong).is_err(), "{wrong}");
        }
    }
}
