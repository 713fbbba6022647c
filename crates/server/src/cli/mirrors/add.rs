//! `outrigger mirrors add`: gives each content of a cluster without mirrors its first one.

use std::collections::BTreeMap;

use clap::Args;
use outrigger_cluster::internals::admin::{ClusterSpec, ClusterState, ReplicaPlan};
use outrigger_cluster::internals::placement::{
    Layout, Mirroring, PlacementError, Role, add_mirrors,
};
use outrigger_cluster::internals::{Dbid, Host, Instance, MirroringPolicy};
use outrigger_node::internals::settings::SettingValue;

use crate::cli::admin_client::AdminClient;
use crate::cli::confirm::Confirm;
use crate::cli::hosts::{
    check_data_dirs, check_file_is_of_cluster, claim_agents, hosts_from_file, new_hosts,
};
use crate::cli::layout::{add_instances, existing_layout, new_row, with_dbids};
use crate::cli::operations::Follow;
use crate::cli::page::Page;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(in crate::cli) struct AddMirrors {
    /// Put the mirrors of each host's primaries on different hosts; without this they all go to the
    /// next host
    #[arg(long)]
    spread: bool,
    #[command(flatten)]
    follow: Follow,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

impl AddMirrors {
    pub(in crate::cli) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let state = client.state().await?;
        check_file_is_of_cluster(client, &state, self.client.address.file.as_deref()).await?;

        let MirrorRequest { before, mirroring, hosts } = self.request(&state)?;
        let after = add_mirrors(&before, mirroring).map_err(|refusal| match refusal {
            PlacementError::HasMirrors { .. } => Error::refused(format!(
                "{refusal}; to wait for mirrors that are being created, run \
                 `outrigger operations`"
            )),
            other => Error::refused(other),
        })?;

        let rows = mirror_rows(&state, &after)?;
        check_data_dirs(client, &state, &hosts, &rows).await?;
        let mut plan = Page::default();
        plan.line(format!("mirroring {mirroring}"));
        add_instances(&mut plan, &rows);
        self.confirm.plan(&plan, client, "Add these mirrors?").await?;
        claim_agents(client, &state, &hosts).await?;

        let settings = mirroring_settings(mirroring);
        let rows = rows.into_iter().collect();
        let added = ClusterSpec { hosts, rows, settings, ..ClusterSpec::default() };
        let task = ReplicaPlan { added, ..ReplicaPlan::default() }.into();
        self.follow.run(client, task).await?.print(client, "every content has a mirror")
    }

    /// Combines the cluster as it runs with its file, if one was named. The file may add hosts, and
    /// chooses the ports and directories of the mirrors. `--spread` overrides its `mirroring`.
    fn request(&self, state: &ClusterState) -> Result<MirrorRequest, Error> {
        let mut before = existing_layout(state);
        let mut mirroring = if self.spread { Mirroring::Spread } else { Mirroring::Group };
        let Some(path) = &self.client.address.file else {
            return Ok(MirrorRequest { before, mirroring, hosts: Vec::new() });
        };

        let (config, listed) = hosts_from_file(path)?;
        let requested = config.layout_request();
        if !self.spread && requested.mirroring != Mirroring::None {
            mirroring = requested.mirroring;
        }

        before.hosts = requested.hosts;
        before.ports.mirrors = requested.ports.mirrors;
        before.directories = requested.directories;
        let hosts = new_hosts(state, listed.into_iter().map(|(_, row)| row).collect());
        Ok(MirrorRequest { before, mirroring, hosts })
    }
}

/// The input for placing the new mirrors.
struct MirrorRequest {
    /// The layout without them.
    before: Layout,
    mirroring: Mirroring,
    /// Hosts that are not in the catalog yet.
    hosts: Vec<Host>,
}

/// Returns the settings with which the catalog records how its mirrors are placed.
fn mirroring_settings(mirroring: Mirroring) -> BTreeMap<String, u64> {
    let policy = MirroringPolicy::from(mirroring).to_number();
    let mut settings = BTreeMap::from([("mirroring".to_owned(), policy)]);
    if let Mirroring::Block { hosts } = mirroring {
        settings.insert("block_hosts".to_owned(), hosts as u64);
    }
    settings
}

/// Returns rows for the mirrors that the new layout has and the cluster lacks.
fn mirror_rows(state: &ClusterState, after: &Layout) -> Result<Vec<(Dbid, Instance)>, Error> {
    let rows = after
        .segments(Role::Mirror)
        .into_iter()
        .map(|placed| new_row(placed.shard, Role::Mirror, &placed.location, after));
    Ok(with_dbids(state, rows.collect::<Result<_, Error>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::state::tests::sample_clusters;

    #[test]
    fn mirrors_are_planned_from_the_existing_layout() {
        let state = sample_clusters::without_mirrors();
        let after = add_mirrors(&existing_layout(&state), Mirroring::Group).unwrap();
        let rows = mirror_rows(&state, &after).unwrap();
        let places: Vec<_> = rows
            .iter()
            .map(|(dbid, row)| {
                (dbid.0, row.shard.0, row.host.as_str(), row.port(), row.data_dir.as_str())
            })
            .collect();

        assert_eq!(
            places,
            [
                (7, 0, "sdw2", 6002, "/data/sdw2/mirror/gpseg0"),
                (8, 1, "sdw1", 6002, "/data/sdw1/mirror/gpseg1"),
            ]
        );
        assert_ne!(rows[0].1.instance, rows[1].1.instance);
        assert!(matches!(
            add_mirrors(&existing_layout(&sample_clusters::healthy()), Mirroring::Group),
            Err(PlacementError::HasMirrors { .. })
        ));
    }

    #[test]
    fn the_mirror_port_base_setting_is_used() {
        let mut state = sample_clusters::without_mirrors();
        state.settings.insert("mirror_port_base".to_owned(), 9000);
        let after = add_mirrors(&existing_layout(&state), Mirroring::Group).unwrap();
        assert_eq!(mirror_rows(&state, &after).unwrap()[0].1.port(), 9000);
    }
}
