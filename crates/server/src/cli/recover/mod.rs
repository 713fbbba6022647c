//! `outrigger recover`: recovers failed replicas, in place or elsewhere. With `-r` it restores
//! every instance's preferred role.
//!
//! The plan is shown before anything is changed. An interrupted command resumes when it is run
//! again. A replica that moves is in sync in its new place before the old one is removed.

mod file;
pub(super) mod follow;
mod plan;
pub(super) mod removal;
mod streamed_bytes;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outrigger_cluster::admin::{
    Answer, CaveatKind, ClusterState, InstanceState, RecoverMode, Request,
};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::catalog::tables::Dbid;
use outrigger_node::process;
use outrigger_wal::{InstanceId, ShardId};
use tokio::time::{Instant, sleep};

use self::follow::{ProgressMode, RecoveryResult, follow};
use self::plan::Plan;
use self::removal::wait_until_removed;
use super::admin_client::{AdminClient, Confirm};
use super::hosts::{check_data_dirs, check_file_is_of_cluster, claim_agents, hosts_from_file};
use super::page::{Cell, Label, Page, Row};
use super::rolling_restart::restart_coordinator;
use super::state::replicas::{CATALOG, Pair, ReplicaEntry, data_pairs, pairs};
use super::votes::wait_for_vote_moves;
use crate::output::{print_error, print_line};
use crate::{Error, Verdict, output_file};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than an order needs to reach an agent.
const STOP_WAIT: Duration = Duration::from_secs(3);
const RESULT_COLUMNS: &[Label] = &[
    ("Host", "host"),
    ("Port", "port"),
    ("Dbid", "dbid"),
    ("Content", "content"),
    ("Type", "type"),
    ("Moved bytes", "moved_bytes"),
    ("Why", "why"),
];

#[derive(Debug, Args)]
pub(super) struct Recover {
    /// Recover only this content
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: Option<i32>,
    /// Copy everything, even if data is there
    #[arg(short = 'F', long = "full", conflicts_with = "differential")]
    full: bool,
    /// Compare the existing data, and copy only what differs
    #[arg(long)]
    differential: bool,
    /// Restore the preferred role of every instance, one pair after the other
    #[arg(short = 'r', long = "rebalance", conflicts_with_all = ["full", "differential", "onto", "input", "output", "shard"])]
    rebalance: bool,
    /// Rebuild the failed instances on these hosts; failed hosts are assigned in the order of their
    /// names
    #[arg(short = 'p', long = "onto", value_name = "HOST[,HOST]", value_delimiter = ',', conflicts_with_all = ["full", "differential", "input"])]
    onto: Vec<String>,
    /// File with the instances to recover, one per line: `[I|D|F|][HOST|]ADDRESS|PORT|DATADIR`,
    /// optionally followed by the new place
    #[arg(short = 'i', long = "input", value_name = "FILE", conflicts_with_all = ["full", "differential", "shard"])]
    input: Option<PathBuf>,
    /// Write a file for -i and change nothing
    #[arg(short = 'o', long = "output", value_name = "FILE", conflicts_with = "input")]
    output: Option<PathBuf>,
    /// Limit per instance in bytes per second, 32k to 1024M (k: 1024, M: 1024 x 1024)
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    max_rate: Option<u64>,
    /// Show progress line by line
    #[arg(short = 's', long = "sequential", conflicts_with = "no_progress")]
    sequential: bool,
    /// Show no progress
    #[arg(long)]
    no_progress: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

/// Parses a rate: `64k`, `10M`, or a number of bytes.
fn parse_rate(text: &str) -> Result<u64, String> {
    let (digits, unit) = match text.strip_suffix(['k', 'K']) {
        Some(digits) => (digits, 1 << 10),
        None => text.strip_suffix('M').map_or((text, 1), |digits| (digits, 1 << 20)),
    };
    let rate = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    let rate = rate.filter(|rate| (32 << 10..=1 << 30).contains(rate));
    rate.ok_or_else(|| "give 32k to 1024M".to_owned())
}

impl Recover {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        process::runtime()?.block_on(self.recover())
    }

    async fn recover(self) -> Result<Verdict, Error> {
        let state = self.client.state().await?;
        check_file_is_of_cluster(&self.client, &state, self.client.address.file.as_deref()).await?;
        if self.rebalance {
            return self.rebalance(state).await;
        }
        self.check_names(&state)?;
        let plan = Plan::new(&self, &state)?;
        if let Some(path) = &self.output {
            let text = plan.to_file(&state);
            output_file::create(path, |first| text.lines().next() == Some(first))?
                .write_all(text.as_bytes())
                .map_err(|cause| Error::file("cannot be written", path, cause))?;
            self.client.print_done(&format!("{}: written; nothing was changed", path.display()))?;
            return Ok(Verdict::Good);
        }
        for warning in &plan.warnings {
            print_error(format_args!("warning: {warning}"));
        }
        let mut catalog =
            state.shards.iter().filter(|it| it.shard.0 < 0).flat_map(|it| &it.replicas);
        let is_for_all = self.shard.is_none() && self.input.is_none() && self.onto.is_empty();
        if plan.is_empty() && is_for_all && catalog.any(|replica| !replica.in_sync) {
            self.restart_hung_standby(&state).await?;
            let (shards, mode) = (Vec::new(), RecoverMode::Auto);
            self.client
                .execute(&Request::RecoverReplicas { shards, mode, max_rate_bytes: 0 })
                .await?;
            self.client
                .print_done("only the standby is started again; see `outrigger state -f`")?;
            return Ok(Verdict::Good);
        }
        if plan.is_empty() {
            self.client.print_done("No segments to recover")?;
            return Ok(Verdict::Good);
        }
        if plan.changes_something() {
            check_data_dirs(&self.client, &state, &plan.hosts, &plan.rows).await?;
            self.confirm.plan(&plan.page(&state), &self.client, "Recover these segments?").await?;
        }
        let verdict = self.execute(&state, plan).await?;
        if is_for_all && let Some(before) = hung_standby(&state) {
            // A standby that had just started has connected by now.
            if let Ok(state) = self.client.state().await
                && hung_standby(&state).is_some_and(|now| now.process == before.process)
                && let Err(error) = self.restart_hung_standby(&state).await
            {
                print_error(format_args!("warning: the standby was not restarted: {error}"));
            }
        }
        Ok(verdict)
    }

    /// Refuses a content or a host that does not exist, even if there is nothing to recover.
    fn check_names(&self, state: &ClusterState) -> Result<(), Error> {
        if let Some(shard) = self.shard.filter(|id| state.shards.iter().all(|at| at.shard.0 != *id))
        {
            let cause = format!("there is no content {shard}; `outrigger state` lists them");
            return Err(Error::Option { option: "--content", cause });
        }
        let mut known: Vec<_> = state.hosts.iter().map(|at| at.host.name.clone()).collect();
        if let Some(path) = &self.client.address.file {
            known.extend(hosts_from_file(path)?.1.into_iter().map(|(_, host)| host.name));
        }
        self.onto
            .iter()
            .find(|host| !known.contains(host))
            .map_or(Ok(()), |host| Err(plan::no_host(host)))
    }

    async fn execute(&self, state: &ClusterState, plan: Plan) -> Result<Verdict, Error> {
        claim_agents(&self.client, state, &plan.hosts).await?;
        let abandoned = plan.abandoned();
        if !abandoned.is_empty() {
            // ORDER: a shard has room for only one replacement.
            self.client.execute(&Request::DropReplicas { dbids: abandoned.clone() }).await?;
            wait_until_removed(&self.client, &abandoned, &mut Page::default()).await?;
        }
        let lingering = self.stop_replicas(&plan.hung()).await?;
        if !plan.rows.is_empty() {
            let (hosts, rows) = (plan.hosts.clone(), plan.rows.clone());
            self.client.execute(&Request::AddReplicas { hosts, rows }).await?;
        }
        for (mode, shards) in plan.in_place() {
            let max_rate_bytes = self.max_rate.unwrap_or(0);
            let request = Request::RecoverReplicas { shards, mode, max_rate_bytes };
            self.client.execute(&request).await?;
        }
        let mut ends =
            follow(&self.client, &plan.instances_to_follow(), self.progress_mode()).await?;
        let ClusterState { caveats, instances, .. } = self.client.state().await?;
        let lingers = |it: &&InstanceState| {
            lingering.iter().any(|old| old.dbid == it.dbid && old.process == it.process)
        };
        for dbid in instances.iter().filter(lingers).map(|it| it.dbid.0) {
            for end in ends.iter_mut().filter(|end| end.dbid == Some(dbid)) {
                end.failed = Some("its old process has not exited yet; try again".to_owned());
            }
        }
        for caveat in caveats.iter().filter(|caveat| caveat.kind != CaveatKind::NotCompared) {
            for end in ends.iter_mut().filter(|end| end.dbid == Some(caveat.dbid.0)) {
                end.failed = Some(caveat.text.clone());
            }
        }
        // ORDER: the new replica is in sync before the old one is removed.
        let dbids = plan.replaced(&ends);
        if !dbids.is_empty() {
            self.client.execute(&Request::DropReplicas { dbids }).await?;
        }
        let (mut page, wrong) = result_page(&ends);
        for caveat in caveats {
            page.remark("caveats", format!("warning: {}; see `outrigger state -e`", caveat.text));
        }
        let removed = [plan.replaced(&ends), abandoned].concat();
        wait_until_removed(&self.client, &removed, &mut page).await?;
        wait_for_vote_moves(&self.client).await;
        page.print(self.client.json)?;
        Ok(Verdict::good_if(!wrong))
    }

    async fn restart_hung_standby(&self, state: &ClusterState) -> Result<(), Error> {
        let Some(standby) = hung_standby(state) else { return Ok(()) };
        print_error(format_args!("restarting the standby, which runs without a connection"));
        restart_coordinator(&self.client, state, standby).await
    }

    /// Has these replicas stopped. Returns those whose processes have not exited after a moment.
    async fn stop_replicas(&self, dbids: &[Dbid]) -> Result<Vec<InstanceState>, Error> {
        let mut stopping = Vec::new();
        for &dbid in dbids {
            let answer = self.client.ask_until_ready(&Request::StopReplica { dbid }).await?;
            stopping.extend(matches!(answer, Answer::Done { .. }).then_some(dbid));
        }
        // An agent that gets the order to start before it has acted would stop nothing.
        let until = Instant::now() + STOP_WAIT;
        while !stopping.is_empty() {
            sleep(POLL_INTERVAL).await;
            let mut running = self.client.state().await?.instances;
            running.retain(|it| {
                stopping.contains(&it.dbid)
                    && matches!(it.process, Some(ProcessState::Running { .. }))
            });
            if running.is_empty() || Instant::now() >= until {
                return Ok(running);
            }
        }
        Ok(Vec::new())
    }

    fn progress_mode(&self) -> ProgressMode {
        match (self.no_progress || self.client.json, self.sequential) {
            (true, _) => ProgressMode::Hidden,
            (false, true) => ProgressMode::Lines,
            (false, false) => ProgressMode::Bars,
        }
    }

    async fn rebalance(&self, state: ClusterState) -> Result<Verdict, Error> {
        let pairs = data_pairs(&state);
        let switched: Vec<_> = pairs.iter().filter(|pair| pair.roles_are_switched()).collect();
        if switched.is_empty() {
            self.client.print_done("every instance has its preferred role")?;
            return Ok(Verdict::Good);
        }
        let mut plan = Page::default();
        for pair in &switched {
            let way = if pair.is_synchronized() {
                "switches back to its preferred primary"
            } else {
                "stays as it is: not in sync"
            };
            plan.line(format!("content {}: {way}", pair.shard));
        }
        self.confirm.plan(&plan, &self.client, "Rebalance these segments?").await?;
        let wanted: Vec<_> =
            switched.iter().filter(|pair| pair.is_synchronized()).map(|pair| pair.shard).collect();
        let begun = self.client.history(1).await?.last().map_or(0, |entry| entry.at);
        if !wanted.is_empty() {
            let text = self.client.execute(&Request::Rebalance).await?;
            if !self.client.json {
                print_line(format_args!("{text}"))?;
            }
        }
        let left = self.wait_until_balanced(&wanted).await?;
        let wrong = !left.is_empty() || wanted.len() < switched.len();
        let mut page = Page::default();
        let history = if left.is_empty() {
            Vec::new()
        } else {
            self.client.history(1000).await.unwrap_or_default()
        };
        for pair in &switched {
            let reason = if left.contains(&pair.shard) {
                let is_member = |dbid| pair.replicas.iter().any(|at| at.dbid() == Some(dbid));
                let last = history.iter().rfind(|entry| entry.at > begun && is_member(entry.dbid));
                let reason =
                    last.map_or("no switchover within --timeout", |entry| &entry.description);
                format!("{reason}; see `outrigger state -e`")
            } else if wanted.contains(&pair.shard) {
                continue;
            } else {
                format!("{}; run `outrigger recover` first", pair.note())
            };
            page.remark("left", format!("not rebalanced: content {}: {reason}", pair.shard));
        }
        let done = wanted.len() - left.len();
        page.remark(
            "notes",
            format!("{done} of {} pairs have their preferred roles", switched.len()),
        );
        page.print(self.client.json)?;
        Ok(Verdict::good_if(!wrong))
    }

    /// Waits until these shards are in sync and have their preferred roles. Returns those that make
    /// no progress.
    async fn wait_until_balanced(&self, wanted: &[ShardId]) -> Result<Vec<ShardId>, Error> {
        let still = self.client.timeouts.stall();
        let mut changed = Instant::now();
        let mut before = Vec::new();
        loop {
            // During a change of the coordinator nobody answers for a while.
            if let Ok(state) = self.client.state().await {
                let done = |pair: &Pair<'_>| !pair.roles_are_switched() && pair.is_synchronized();
                let pairs = data_pairs(&state);
                let left: Vec<_> = pairs
                    .iter()
                    .filter(|pair| wanted.contains(&pair.shard) && !done(pair))
                    .map(|pair| pair.shard)
                    .collect();
                if left != before {
                    changed = Instant::now();
                    before.clone_from(&left);
                }
                if left.is_empty() || changed.elapsed() >= still {
                    return Ok(left);
                }
            } else if changed.elapsed() >= still {
                return Ok(before);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the standby if it runs without a connection to the coordinator.
fn hung_standby(state: &ClusterState) -> Option<&InstanceState> {
    let catalog = pairs(state).into_iter().find(|pair| pair.shard == CATALOG)?;
    let is_hung = |it: &&ReplicaEntry<'_>| {
        !it.is_alive() && matches!(it.process(), Some(ProcessState::Running { .. }))
    };
    catalog.mirrors().find(is_hung)?.instance
}

/// Returns a page with the results, and whether any recovery failed.
pub(super) fn result_page(ends: &[RecoveryResult]) -> (Page, bool) {
    let row = |end: &RecoveryResult| {
        Row::new([
            end.host.as_str().into(),
            u64::from(end.port).into(),
            end.dbid.map_or(Cell::Missing("-"), |dbid| u64::from(dbid).into()),
            Cell::Signed(i64::from(end.shard)),
            end.method.into(),
            end.moved_bytes.map_or(Cell::Missing("-"), Cell::from),
            end.failed.as_deref().map_or(Cell::Missing("-"), Cell::from),
        ])
    };
    let (failed, good): (Vec<_>, Vec<_>) = ends.iter().partition(|end| end.failed.is_some());
    let rows = |ends: &[&RecoveryResult]| ends.iter().map(|end| row(end)).collect();
    let mut page = Page::default();
    if !good.is_empty() {
        page.rows("recovered", "Segments successfully recovered.", RESULT_COLUMNS, rows(&good));
    }
    if !failed.is_empty() {
        page.rows("failed", "Segments that could not be recovered:", RESULT_COLUMNS, rows(&failed));
    }
    (page, !failed.is_empty())
}

/// Returns the ids of these replicas.
fn ids<'a>(replicas: impl IntoIterator<Item = &'a ReplicaEntry<'a>>) -> Vec<InstanceId> {
    replicas.into_iter().map(ReplicaEntry::id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_a_unit_and_a_range() {
        assert_eq!(parse_rate("32k"), Ok(32 << 10));
        assert_eq!(parse_rate("10M"), Ok(10 << 20));
        assert_eq!(parse_rate("65536"), Ok(65_536));
        for wrong in ["31k", "1025M", "fast", "", "M", "99999999999999999999M"] {
            assert!(parse_rate(wrong).is_err(), "{wrong}");
        }
    }
}
