//! `outrigger compare`: checks that the replicas of a shard are equal, while the cluster runs.
//!
//! The command compares the logs itself, as [`outrigger_replica::compare`] describes. It leaves the
//! states to the coordinator, which records a mismatch. The exit code is 1 if a difference was found
//! or a replica could not be compared.

use std::time::Duration;

use clap::Args;
use outrigger_cluster::internals::admin::{Answer, ClusterState, Request, StateComparison};
use outrigger_cluster::internals::compare_replicas;
use outrigger_net::Role;
use outrigger_net::internals::rpc::RpcTarget;
use outrigger_replica::internals::{Comparison, ComparisonReport};
use outrigger_wal::{InstanceId, ShardId};

use super::admin_client::{AdminClient, answer_error};
use super::page::{Cell, Label, Page, Row, UNTITLED};
use super::state::replicas::{Pair, ReplicaEntry, data_pairs};
use crate::{Error, Verdict};

/// Time between two requests for the outcome of a comparison of states.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    report: Result<Report, Error>,
}

struct Report {
    logs: ComparisonReport,
    /// `None` if the logs differ.
    states: Option<StateComparison>,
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
        let report = self.report([&target(state, primary), &target(state, mirror)]).await;
        Compared { shard: primary.shard, primary: primary.name(), mirror: mirror.name(), report }
    }

    async fn report(&self, targets: [&RpcTarget; 2]) -> Result<Report, Error> {
        let time_limit = self.client.timeouts.response();
        let logs =
            compare_replicas(&self.client.cluster, Comparison::new(), targets, time_limit).await?;
        let states = match logs.difference {
            Some(_) => None,
            None => Some(self.compare_states(targets[1].instance).await?),
        };
        Ok(Report { logs, states })
    }

    /// Waits without a limit, because the coordinator ends a comparison that makes no progress.
    async fn compare_states(&self, mirror: InstanceId) -> Result<StateComparison, Error> {
        let mut request = Request::CompareStates { mirror, since: None };
        loop {
            match self.client.ask(&request).await? {
                Answer::Compared(outcome) => return Ok(outcome),
                Answer::Comparing { since } => {
                    request = Request::CompareStates { mirror, since: Some(since) };
                }
                answer => return Err(answer_error(answer)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Compared {
    /// Returns how the replicas differ, or why they could not be compared.
    fn problem(&self) -> Option<String> {
        let Self { shard, primary, mirror, report } = self;
        let problem = match report {
            Err(error) => error.to_string(),
            Ok(Report { logs, states: None }) => {
                logs.difference.as_ref()?.describe([primary, mirror])
            }
            Ok(Report { states: Some(states), .. }) => match states {
                StateComparison::Equal { .. } | StateComparison::NoFingerprint => return None,
                StateComparison::Different { at, fingerprints: [first, second] } => format!(
                    "the logs are equal, but the states at LSN {at} differ: the fingerprint is \
                     {first:016x} on {primary}, {second:016x} on {mirror}; the mirror is not \
                     promoted until `outrigger recover` has rebuilt it"
                ),
                StateComparison::NotCompared(reason) => {
                    format!("the logs are equal, but the states were not compared: {reason}")
                }
            },
        };
        Some(format!("content {shard}: {problem}"))
    }

    fn row(&self) -> Row {
        let (result, state_at, fingerprint) = match self.report.as_ref().map(|it| &it.states) {
            Ok(None) => ("different", None, None),
            Ok(Some(StateComparison::Different { at, .. })) => ("different", Some(*at), None),
            Ok(Some(StateComparison::Equal { at, fingerprint })) => {
                ("equal", Some(*at), Some(*fingerprint))
            }
            Ok(Some(StateComparison::NoFingerprint)) => ("logs equal", None, None),
            Ok(Some(StateComparison::NotCompared(_))) | Err(_) => ("not compared", None, None),
        };

        let report = self.report.as_ref().ok().map(|report| &report.logs);
        Row::new([
            self.shard.into(),
            self.primary.as_str().into(),
            self.mirror.as_str().into(),
            Cell::or_dash(report.map(|report| report.from)),
            Cell::or_dash(report.map(|report| report.to)),
            Cell::or_dash(report.map(|report| report.hash.to_string())),
            Cell::or_dash(report.map(|report| report.stored_bytes)),
            Cell::or_dash(state_at),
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
