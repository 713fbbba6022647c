//! `outrigger standby init` and `outrigger standby remove`.
//!
//! A standby on the coordinator's own host is refused.

use clap::Args;
use outrigger_cluster::internals::admin::{ClusterSpec, ClusterState, ReplicaPlan};
use outrigger_cluster::internals::placement::{InstanceLocation, Role};
use outrigger_cluster::internals::{DesiredState, Instance};

use super::admin_client::{AdminClient, Confirm};
use super::hosts::check_data_dirs;
use super::layout::{add_instances, existing_layout, new_row, place_of, with_dbids};
use super::operations::Follow;
use super::page::Page;
use super::state::replicas::{CATALOG, Pair, pairs};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct InitStandby {
    /// Host of the standby; it must not be the coordinator's
    #[arg(short = 's', long, value_name = "HOST")]
    host: String,
    /// Data directory of the standby [default: the coordinator's, with the host's name replaced]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Debug, Args)]
pub(super) struct RemoveStandby {
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

fn catalog_pair(state: &ClusterState) -> Option<Pair<'_>> {
    pairs(state).into_iter().find(|pair| pair.shard == CATALOG && !pair.replicas.is_empty())
}

impl InitStandby {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let state = client.state().await?;
        let row = self.row(&state)?;
        let mut plan = Page::default();
        let rows = with_dbids(&state, vec![row]);
        add_instances(plan.line("plan: create a standby coordinator"), &rows);
        check_data_dirs(client, &state, &[], &rows).await?;
        self.confirm.plan(&plan, client, "Create this standby?").await?;

        let added = ClusterSpec { rows: rows.into_iter().collect(), ..ClusterSpec::default() };
        let task = ReplicaPlan { added, ..ReplicaPlan::default() }.into();
        Follow::default().run(client, task).await?.print(client, "the standby is in sync")
    }

    /// Returns the catalog row of the new standby.
    ///
    /// # Errors
    /// The cluster cannot have this standby.
    fn row(&self, state: &ClusterState) -> Result<Instance, Error> {
        let incomplete = || Error::refused("the cluster is not created yet; run `outrigger init`");
        let pair = catalog_pair(state).ok_or_else(incomplete)?;
        let coordinator = pair.primary().ok_or_else(incomplete)?;
        if let Some(standby) = pair.mirrors().find(|replica| !replica.is_being_removed()) {
            return Err(Error::refused(format!(
                "there is a standby on host {}; remove it first with `outrigger standby remove`",
                standby.host()
            )));
        }

        if coordinator.host() == self.host {
            return Err(Error::refused(format!(
                "host {} has the coordinator, and a standby there would be lost with it; choose \
                 another host",
                self.host
            )));
        }

        let host = state.hosts.iter().find(|member| member.host.name == self.host);
        let host =
            host.ok_or_else(|| Error::refused(format!("there is no host {:?}", self.host)))?;

        let from = place_of(coordinator);
        let data_dir = self.data_dir.clone().unwrap_or_else(|| {
            let parts = from.data_dir.split('/');
            let parts = parts.map(|part| if part == from.host { self.host.as_str() } else { part });
            parts.collect::<Vec<_>>().join("/")
        });

        if !data_dir.starts_with('/') {
            return Err(Error::Option {
                option: "--data-dir",
                cause: format!("{data_dir:?} does not begin with '/'"),
            });
        }

        // The second network, if there is one.
        let address = host.host.addresses.get(1).or_else(|| host.host.addresses.first());
        let address = address.cloned().unwrap_or_default();
        let place =
            InstanceLocation { host: self.host.clone(), address, port: from.port, data_dir };

        let taken = pairs(state).into_iter().flat_map(|pair| pair.replicas).find(|replica| {
            replica.host() == place.host
                && (replica.port() == place.port || replica.data_dir() == place.data_dir)
        });
        if let Some(taken) = taken {
            return Err(Error::refused(format!(
                "{} on host {} already uses port {} or directory {}",
                taken.name(),
                taken.host(),
                taken.port(),
                taken.data_dir()
            )));
        }

        let row = new_row(CATALOG, Role::Mirror, &place, &existing_layout(state))?;
        // The standby starts empty and streams the whole log, because the catalog is small.
        Ok(Instance { desired_state: DesiredState::New, ..row })
    }
}

impl RemoveStandby {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let state = client.state().await?;
        let pair = catalog_pair(&state);
        let standby = pair
            .as_ref()
            .and_then(|pair| pair.mirrors().find(|replica| !replica.is_being_removed()));
        let standby =
            standby.ok_or_else(|| Error::refused("Standby coordinator instance not configured"))?;

        let mut plan = Page::default();
        plan.line(format!(
            "plan: stop the standby on host {} and remove its files in {}; without a standby \
             nothing fails over while the coordinator's host is down",
            standby.host(),
            standby.data_dir()
        ));

        self.confirm.plan(&plan, client, "Remove the standby?").await?;
        let task = ReplicaPlan { removed: vec![standby.id()], ..ReplicaPlan::default() }.into();
        Follow::default().run(client, task).await?.print(client, "the standby was removed")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::state::tests::sample_clusters;
    use super::*;

    #[derive(Debug, Parser)]
    struct Shell {
        #[command(flatten)]
        init: InitStandby,
        #[command(flatten)]
        cluster: crate::cli::context::ClusterOptions,
    }

    fn row(state: &ClusterState, arguments: &[&str]) -> Result<Instance, String> {
        let shell = Shell::try_parse_from([&["x"], arguments].concat()).unwrap();
        shell.init.row(state).map_err(|error| error.to_string())
    }

    #[test]
    fn a_standby_uses_the_coordinators_port() {
        let state = sample_clusters::without_standby();
        let made = row(&state, &["--host", "sdw2"]).unwrap();
        assert_eq!((made.port(), made.data_dir.as_str()), (7000, "/data/sdw2/coordinator"));
        assert_eq!((made.shard, made.preferred_role), (CATALOG, Role::Mirror));
        let own = row(&state, &["-s", "sdw2", "--data-dir", "/d/standby"]).unwrap();
        assert_eq!(own.data_dir, "/d/standby");
    }

    #[test]
    fn the_coordinators_host_is_refused() {
        let error = row(&sample_clusters::without_standby(), &["--host", "sdw1"]).unwrap_err();
        assert!(error.contains("has the coordinator"), "{error}");
    }

    #[test]
    fn only_one_standby_is_allowed_on_a_known_host() {
        let error = row(&sample_clusters::healthy(), &["--host", "sdw2"]).unwrap_err();
        assert!(error.contains("there is a standby on host sdw2"), "{error}");
        let error = row(&sample_clusters::without_standby(), &["--host", "sdw9"]).unwrap_err();
        assert!(error.contains("there is no host"), "{error}");
        let error = row(&sample_clusters::without_agents(), &["--host", "sdw2"]).unwrap_err();
        assert!(error.contains("not created yet"), "{error}");
    }
}
