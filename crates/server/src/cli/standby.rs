//! `outrigger standby init` and `outrigger standby remove`.
//!
//! The standby is the mirror of the catalog, so the coordinator adds and removes it like any other
//! replica. A cluster has at most one, and not on the coordinator's own host.
//! [`super::activation`] makes it the coordinator.

use clap::Args;
use outrigger_cluster::internals::admin::{ClusterSpec, ClusterState, ReplicaPlan};
use outrigger_cluster::internals::placement::{InstanceLocation, Role};
use outrigger_cluster::internals::{DesiredState, Instance};
use outrigger_input::parse_absolute;

use super::admin_client::AdminClient;
use super::confirm::Confirm;
use super::hosts::check_data_dirs;
use super::layout::{add_instances, existing_layout, new_row, place_of, with_dbids};
use super::operations::Follow;
use super::page::Page;
use super::state::replicas::{CATALOG, Pair, ReplicaEntry, pairs};
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct InitStandby {
    /// Host of the standby; it must not be the coordinator's
    #[arg(short = 's', long, value_name = "HOST")]
    host: String,
    /// Data directory of the standby [default: the coordinator's, with the host's name replaced]
    #[arg(long, value_name = "DIR", value_parser = parse_absolute)]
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

/// Returns the standby, unless it is being removed.
fn standby_of<'a, 'state>(catalog: &'a Pair<'state>) -> Option<&'a ReplicaEntry<'state>> {
    catalog.remaining_mirrors().next()
}

impl InitStandby {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let state = client.state().await?;
        let rows = with_dbids(&state, vec![self.row(&state)?]);

        let mut plan = Page::default();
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
        let catalog = catalog_pair(state);
        let Some(coordinator) = catalog.as_ref().and_then(Pair::primary) else {
            return Err(Error::refused("the cluster is not created yet; run `outrigger init`"));
        };

        if let Some(standby) = catalog.as_ref().and_then(standby_of) {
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

        let place = self.place(state, &place_of(coordinator))?;
        check_place_is_free(state, &place)?;

        let row = new_row(CATALOG, Role::Mirror, &place, &existing_layout(state))?;
        // The standby starts empty and streams the whole log, because the catalog is small.
        Ok(Instance { desired_state: DesiredState::New, ..row })
    }

    /// Returns the place of the standby, which has the port of the coordinator.
    fn place(
        &self,
        state: &ClusterState,
        coordinator: &InstanceLocation,
    ) -> Result<InstanceLocation, Error> {
        let Some(member) = state.hosts.iter().find(|member| member.host.name == self.host) else {
            return Err(Error::refused(format!("there is no host {:?}", self.host)));
        };

        let data_dir = self.data_dir.clone().unwrap_or_else(|| self.default_data_dir(coordinator));
        if !data_dir.starts_with('/') {
            let cause = format!("{data_dir:?} does not begin with '/'");
            return Err(Error::option("--data-dir", cause));
        }

        // Like other mirrors, the standby prefers the second network of a host that has two.
        let addresses = &member.host.addresses;
        let address = addresses.get(1).or(addresses.first()).cloned().unwrap_or_default();
        Ok(InstanceLocation { host: self.host.clone(), address, port: coordinator.port, data_dir })
    }

    /// Returns the coordinator's directory, with the name of its host replaced by the standby's.
    fn default_data_dir(&self, coordinator: &InstanceLocation) -> String {
        let parts = coordinator.data_dir.split('/');
        let parts =
            parts.map(|part| if part == coordinator.host { self.host.as_str() } else { part });
        parts.collect::<Vec<_>>().join("/")
    }
}

fn check_place_is_free(state: &ClusterState, place: &InstanceLocation) -> Result<(), Error> {
    let occupant = pairs(state).into_iter().flat_map(|pair| pair.replicas).find(|replica| {
        replica.host() == place.host
            && (replica.port() == place.port || replica.data_dir() == place.data_dir)
    });
    let Some(occupant) = occupant else { return Ok(()) };

    Err(Error::refused(format!(
        "{} on host {} already uses port {} or directory {}",
        occupant.name(),
        occupant.host(),
        occupant.port(),
        occupant.data_dir()
    )))
}

impl RemoveStandby {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let state = client.state().await?;
        let catalog = catalog_pair(&state);
        let Some(standby) = catalog.as_ref().and_then(standby_of) else {
            return Err(Error::refused("Standby coordinator instance not configured"));
        };

        let mut plan = Page::default();
        plan.line(format!(
            "plan: stop the standby on host {} and remove its files in {}; without a standby, \
             no content can fail over while the coordinator's host is down",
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

    fn row(state: &ClusterState, arguments: &[&str]) -> Result<Instance, Error> {
        let shell = Shell::try_parse_from([&["x"], arguments].concat()).unwrap();
        shell.init.row(state)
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
        let error =
            row(&sample_clusters::without_standby(), &["--host", "sdw1"]).unwrap_err().to_string();
        assert!(error.contains("has the coordinator"), "{error}");
    }

    #[test]
    fn only_one_standby_is_allowed_on_a_known_host() {
        let error = row(&sample_clusters::healthy(), &["--host", "sdw2"]).unwrap_err().to_string();
        assert!(error.contains("there is a standby on host sdw2"), "{error}");
        let error =
            row(&sample_clusters::without_standby(), &["--host", "sdw9"]).unwrap_err().to_string();
        assert!(error.contains("there is no host"), "{error}");
        let error =
            row(&sample_clusters::without_agents(), &["--host", "sdw2"]).unwrap_err().to_string();
        assert!(error.contains("not created yet"), "{error}");
    }
}
