//! `outrigger version`: the release of this program, and of every process of a cluster.
//!
//! Each process is asked itself, so a program that is installed and not started yet does not show.

use clap::Args;
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_net::Role;
use outrigger_net::internals::agent_id;
use outrigger_net::internals::rpc::{RpcError, RpcTarget};
use outrigger_node::internals::{Release, ReleaseRequest};
use outrigger_wal::{InstanceId, ShardId};
use tokio::task::JoinHandle;

use super::admin_client::AdminClient;
use super::page::{Cell, Label, Page, Row, UNTITLED};
use super::state::replicas::CATALOG;
use crate::{Error, Verdict};

const COLUMNS: &[Label] =
    &[("Host", "host"), ("Process", "process"), ("Release", "release"), ("Speaks", "speaks")];

#[derive(Debug, Args)]
pub(super) struct Version {
    #[command(flatten)]
    client: AdminClient,
}

impl Version {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let mut page = Page::default();
        let mut rows = vec![row("-", "this command", Ok(Release::own()))];

        // The release of this command is shown even if no coordinator answers.
        let asked = self.ask_processes(&mut rows).await;
        let is_complete = rows.iter().all(|row| !row.bad);
        page.rows("processes", UNTITLED, COLUMNS, rows).print(self.client.json)?;
        asked.map_err(Error::partial)?;
        Ok(Verdict::good_if(is_complete))
    }

    async fn ask_processes(&self, rows: &mut Vec<Row>) -> Result<(), Error> {
        let state = self.client.state().await?;

        // All are asked before any is awaited, so that silent ones cost a single time limit.
        let mut asked = Vec::new();
        for host in state.hosts.iter().map(|member| &member.host) {
            let answer = self.ask(&state, &host.agent_addresses, CATALOG, agent_id(&host.name));
            asked.push((&host.name, "agent".to_owned(), answer));

            for instance in state.instances.iter().filter(|instance| instance.row.host == host.name)
            {
                let row = &instance.row;
                let name = format!("dbid {}, content {}", instance.dbid, row.shard);
                let answer = self.ask(&state, &row.addresses, row.shard, row.instance);
                asked.push((&host.name, name, answer));
            }
        }

        for (host, name, answer) in asked {
            let release = answer.await.unwrap_or(Err(RpcError::Cancelled { reason: "no answer" }));
            rows.push(row(host, &name, release));
        }
        Ok(())
    }

    fn ask(
        &self,
        state: &ClusterState,
        addresses: &[String],
        shard: ShardId,
        instance: InstanceId,
    ) -> JoinHandle<Result<Release, RpcError>> {
        let addresses = addresses.to_vec();
        let cluster = state.cluster;
        let target = RpcTarget { addresses, cluster, shard, instance, role: Role::Operator };
        let client = self.client.cluster.for_cluster(cluster);
        let limit = self.client.timeouts.response();
        tokio::spawn(async move { client.call(&target, &ReleaseRequest, limit).await })
    }
}

fn row(host: &str, process: &str, release: Result<Release, RpcError>) -> Row {
    let is_unknown = release.is_err();
    let (version, speaks) = match release {
        Ok(Release { version, protocols }) => {
            let speaks = protocols.iter().map(|(name, version)| format!("{name} {version}"));
            (version.into(), speaks.collect::<Vec<_>>().join(", "))
        }
        Err(error) => (Cell::Missing("unknown"), error.to_string()),
    };
    Row::new([host.into(), process.into(), version, speaks.into()]).bad_if(is_unknown)
}
