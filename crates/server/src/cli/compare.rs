//! `outrigger compare`: checks that the replicas of a shard are equal, while the cluster runs.
//!
//! No data is changed. The exit code is 1 if a difference was found or a replica could not be
//! compared. [`outrigger_replica::compare`] describes how replicas are compared.

use clap::Args;
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::compare_replicas;
use outrigger_net::Role;
use outrigger_net::internals::rpc::RpcTarget;
use outrigger_replica::internals::{Comparison, ComparisonReport};
use outrigger_wal::ShardId;

use super::admin_client::AdminClient;
use super::page::{Cell, Label, Page, Row, UNTITLED};
use super::state::replicas::{Pair, ReplicaEntry, data_pairs};
use crate::{Error, Verdict};

const COMPARED: &[Label] = &[
    ("Content", "content"),
    ("Primary", "primary"),
    ("Mirror", "mirror"),
    ("Log from", "from_lsn"),
    ("to", "to_lsn"),
    ("Running hash", "running_hash"),
    ("Bytes", "log_bytes"),
    ("State at", "state_lsn"),
    ("Fingerprint", "fingerprint"),
    ("Result", "result"),
];

#[derive(Debug, Args)]
pub(super) struct Compare {
    /// Compare only this content
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: Option<i32>,
    #[command(flatten)]
    client: AdminClient,
}

impl Compare {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let state = self.client.state().await?;
        let pairs = data_pairs(&state);
        let named = |pair: &&Pair<'_>| self.shard.is_none_or(|wanted| wanted == pair.shard.0);
        let pairs: Vec<_> = pairs.iter().filter(named).collect();
        if let Some(shard) = self.shard
            && pairs.is_empty()
        {
            return Err(Error::refused(format!("there is no content {shard}")));
        }

        let mut rows = Vec::new();
        let mut remarks = Vec::new();
        for pair in pairs {
            let Some(primary) = pair.primary() else { continue };
            for mirror in pair.mirrors().filter(|replica| !replica.is_being_removed()) {
                let names = [primary.name(), mirror.name()];
                let targets = [&target(&state, primary), &target(&state, mirror)];
                let patience = self.client.timeouts.response();
                let report =
                    compare_replicas(&self.client.cluster, Comparison::new(), targets, patience)
                        .await;

                let result = match &report {
                    Ok(ComparisonReport { difference: None, state_at: None, .. }) => "logs equal",
                    Ok(ComparisonReport { difference: None, .. }) => "equal",
                    Ok(ComparisonReport { difference: Some(difference), .. }) => {
                        let difference = difference.describe([&names[0], &names[1]]);
                        remarks.push(format!("content {}: {difference}", pair.shard));
                        "different"
                    }
                    Err(error) => {
                        remarks.push(format!("content {}: {error}", pair.shard));
                        "not compared"
                    }
                };
                rows.push(row(pair.shard, &names, report.as_ref().ok(), result));
            }
        }

        let mut page = Page::default();
        if rows.is_empty() {
            page.remark("notes", "there is no mirror to compare");
        } else {
            page.rows("compared", UNTITLED, COMPARED, rows);
        }

        for remark in &remarks {
            page.remark("differences", remark);
        }

        page.print(self.client.json)?;
        Ok(Verdict::good_if(remarks.is_empty()))
    }
}

fn target(state: &ClusterState, replica: &ReplicaEntry<'_>) -> RpcTarget {
    RpcTarget {
        addresses: replica.status.map(|replica| replica.addresses.clone()).unwrap_or_default(),
        cluster: state.cluster,
        shard: replica.shard,
        instance: replica.id(),
        role: Role::Operator,
    }
}

fn row(
    shard: ShardId,
    names: &[String; 2],
    report: Option<&ComparisonReport>,
    result: &str,
) -> Row {
    let [primary, mirror] = names;
    let cell = |value_of: &dyn Fn(&ComparisonReport) -> Option<Cell>| {
        report.and_then(value_of).unwrap_or(Cell::Missing("-"))
    };
    Row::new([
        Cell::Signed(i64::from(shard.0)),
        primary.as_str().into(),
        mirror.as_str().into(),
        cell(&|report| Some(Cell::Lsn(report.from))),
        cell(&|report| Some(Cell::Lsn(report.to))),
        cell(&|report| Some(report.hash.to_string().into())),
        cell(&|report| Some(report.stored_bytes.into())),
        cell(&|report| report.state_at.map(Cell::Lsn)),
        cell(&|report| report.fingerprint.map(|hash| format!("{hash:016x}").into())),
        result.into(),
    ])
    .bad_if(report.is_none_or(|report| report.difference.is_some()))
}
