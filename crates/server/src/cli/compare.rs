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
    /// Compare only this content (shard)
    #[arg(long = "content", value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    shard: Option<i32>,
    #[command(flatten)]
    client: AdminClient,
}

/// The outcome of comparing one mirror with its primary.
struct Compared {
    shard: ShardId,
    primary: String,
    mirror: String,
    report: Result<ComparisonReport, outrigger_node::Error>,
}

impl Compare {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let state = self.client.state().await?;
        let mut compared = Vec::new();
        for pair in self.chosen_pairs(&state)? {
            let Some(primary) = pair.primary() else { continue };
            for mirror in pair.remaining_mirrors() {
                compared.push(self.compare(&state, primary, mirror).await);
            }
        }

        let mut page = Page::default();
        if compared.is_empty() {
            page.remark("notes", "there is no mirror to compare");
        } else {
            page.rows("compared", UNTITLED, COMPARED, compared.iter().map(Compared::row).collect());
        }

        let problems: Vec<_> = compared.iter().filter_map(Compared::problem).collect();
        for problem in &problems {
            page.remark("differences", problem);
        }

        page.print(self.client.json)?;
        Ok(Verdict::good_if(problems.is_empty()))
    }

    fn chosen_pairs<'a>(&self, state: &'a ClusterState) -> Result<Vec<Pair<'a>>, Error> {
        let mut pairs = data_pairs(state);
        if let Some(shard) = self.shard {
            pairs.retain(|pair| pair.shard.0 == shard);
            if pairs.is_empty() {
                return Err(Error::refused(format!("there is no content {shard}")));
            }
        }
        Ok(pairs)
    }

    async fn compare(
        &self,
        state: &ClusterState,
        primary: &ReplicaEntry<'_>,
        mirror: &ReplicaEntry<'_>,
    ) -> Compared {
        let targets = [&target(state, primary), &target(state, mirror)];
        let time_limit = self.client.timeouts.response();
        let report =
            compare_replicas(&self.client.cluster, Comparison::new(), targets, time_limit).await;
        Compared { shard: primary.shard, primary: primary.name(), mirror: mirror.name(), report }
    }
}

impl Compared {
    /// Returns how the replicas differ, or why they could not be compared.
    fn problem(&self) -> Option<String> {
        match &self.report {
            Ok(report) => {
                let difference =
                    report.difference.as_ref()?.describe([&self.primary, &self.mirror]);
                Some(format!("content {}: {difference}", self.shard))
            }
            Err(error) => Some(format!("content {}: {error}", self.shard)),
        }
    }

    fn row(&self) -> Row {
        let result = match &self.report {
            Ok(ComparisonReport { difference: Some(_), .. }) => "different",
            Ok(ComparisonReport { state_at: Some(_), .. }) => "equal",
            // Not every store has a fingerprint by which states can be compared.
            Ok(_) => "logs equal",
            Err(_) => "not compared",
        };

        let report = self.report.as_ref().ok();
        let fingerprint = report.and_then(|report| report.fingerprint);
        Row::new([
            self.shard.into(),
            self.primary.as_str().into(),
            self.mirror.as_str().into(),
            Cell::or_dash(report.map(|report| report.from)),
            Cell::or_dash(report.map(|report| report.to)),
            Cell::or_dash(report.map(|report| report.hash.to_string())),
            Cell::or_dash(report.map(|report| report.stored_bytes)),
            Cell::or_dash(report.and_then(|report| report.state_at)),
            Cell::or_dash(fingerprint.map(|hash| format!("{hash:016x}"))),
            result.into(),
        ])
        .bad_if(self.problem().is_some())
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
