//! `outrigger expand`: adds hosts with their primaries and mirrors.
//!
//! The plan is shown before anything is changed, and existing hosts stay as they are. The
//! coordinator then moves rows to the new shards, whether the command waits or not. With an
//! embedder's program the new shards stay empty, because only that program can move its data.

use std::path::PathBuf;

use clap::Args;
use outrigger_cluster::internals::admin::{ClusterSpec, ClusterState, Outcome, Task};
use outrigger_cluster::internals::placement::{HostSpec, Layout, Mirroring, Role, expand};
use outrigger_cluster::internals::{Dbid, DesiredState, Instance};
use outrigger_input::parse_path;

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::hosts::{
    check_data_dirs, check_file_is_of_cluster, claim_agents, hosts_from_file, new_hosts,
};
use super::layout::{add_instances, existing_layout, new_row, with_dbids};
use super::operations::{Follow, Report};
use super::page::Page;
use super::state::replicas::CATALOG;
use crate::launcher::archive::wait_settled;
use crate::{Error, Verdict};

const NO_DATA_MOVES: &str =
    "the new contents begin empty; moving data to them is the job of your program";

#[derive(Debug, Args)]
pub(super) struct Expand {
    /// Cluster file that also lists the new hosts
    #[arg(value_name = "FILE.toml")]
    #[arg(value_parser = parse_path)]
    file: PathBuf,
    /// Spread the mirrors of each new host over the other new hosts; without this they are placed
    /// as `mirroring` in the file says
    #[arg(long)]
    spread: bool,
    #[command(flatten)]
    follow: Follow,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl Expand {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let (config, listed) = hosts_from_file(&self.file)?;
        let state = client.state().await?;
        check_file_is_of_cluster(client, &state, Some(&self.file)).await?;

        let mut before = existing_layout(&state);
        let requested = config.layout_request();
        before.directories = requested.directories;
        let (planned, hosts): (Vec<HostSpec>, Vec<_>) = listed.into_iter().unzip();
        let hosts = new_hosts(&state, hosts);
        let added_hosts: Vec<_> =
            planned.into_iter().filter(|host| before.host(&host.name).is_none()).collect();
        if added_hosts.is_empty() {
            return self.await_earlier_expansion().await;
        }

        let mirroring = self.mirroring(&before, requested.mirroring);
        let after = expand(&before, &added_hosts, mirroring).map_err(Error::refused)?;
        let rows = added_rows(&state, &before, &after)?;
        check_data_dirs(client, &state, &hosts, &rows).await?;

        let mut plan = Page::default();
        plan.line(format!("{} new hosts, mirroring {mirroring}", added_hosts.len()));
        add_instances(&mut plan, &rows);
        if state.has_embedders_program() {
            plan.remark("notes", NO_DATA_MOVES);
        }
        self.confirm.plan(&plan, client, "Expand the cluster?").await?;
        claim_agents(client, &state, &hosts).await?;

        let rows = rows.into_iter().collect();
        let segment_bytes = Some(config.segment_bytes);
        let spec = ClusterSpec { hosts, rows, segment_bytes, ..ClusterSpec::default() };
        let report = self.submit(spec).await?;
        if state.has_embedders_program() {
            return report.print(client, NO_DATA_MOVES);
        }
        report.print(client, "the rows are distributed over all contents")
    }

    /// Without a new host, the command was repeated, and only waits for the rows that still move.
    async fn await_earlier_expansion(&self) -> Result<Verdict, Error> {
        let file = self.file.display();
        let plan = format!("wait for rows that still move; {file} has no new host");
        self.confirm.dry_run.stop(&self.client, [plan]).await?;

        let report = self.submit(ClusterSpec::default()).await?;
        report.print(&self.client, &format!("{file} has no new host, and no rows are left to move"))
    }

    /// Without `--spread`, the new shards get mirrors exactly if the existing ones have them.
    fn mirroring(&self, before: &Layout, in_file: Mirroring) -> Mirroring {
        if self.spread {
            Mirroring::Spread
        } else if before.segments(Role::Mirror).is_empty() {
            Mirroring::None
        } else if in_file == Mirroring::None {
            // The mirrors were added after the file was written.
            Mirroring::Group
        } else {
            in_file
        }
    }

    /// Runs the expansion, which is complete once a restore would have its result.
    async fn submit(&self, spec: ClusterSpec) -> Result<Report, Error> {
        let client = &self.client;
        let report = self.follow.run(client, Task::Expand(spec)).await?;
        if report.operation.outcome == Some(Outcome::Done) {
            let address = &client.address.coordinator;
            wait_settled(&client.cluster, address, client.timeouts.stall()).await?;
        }
        Ok(report)
    }
}

/// Returns rows for the instances that the new layout adds.
fn added_rows(
    state: &ClusterState,
    before: &Layout,
    after: &Layout,
) -> Result<Vec<(Dbid, Instance)>, Error> {
    let added = after
        .instances
        .iter()
        .filter(|placed| placed.shard != CATALOG && before.instance(placed.dbid).is_none());
    let rows = added.map(|placed| {
        let row = new_row(placed.shard, placed.role, &placed.location, after)?;
        // There is nothing to copy: each replica starts with an empty log.
        Ok(Instance { desired_state: DesiredState::New, ..row })
    });
    Ok(with_dbids(state, rows.collect::<Result<_, Error>>()?))
}
