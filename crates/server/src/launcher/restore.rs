//! The creation of a cluster from an archive.
//!
//! All hosts restore and verify their instances at the same time. The cluster is created only
//! afterwards, with new ids. A repeated command continues with the plan that the agents remember,
//! while that still answers the request.

use std::time::Duration;

use anyhow::{Context, bail};
use outrigger_archive::internals::{Archive, FollowMode, FollowSource, Inventory, Plan, detached};
use outrigger_archive::{ArchiveError, Time};
use outrigger_cluster::internals::admin::Request;
use outrigger_cluster::internals::placement::{Layout, Role};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, ClusterConfig, FollowSettings, HostJob, PartitionMap,
    RESTORED_EPOCH, RESTORED_SHARDS, RestoreRequest, RestoreTarget, ask_agent, ask_restore,
};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_wal::ClusterId;
use tokio::time::{Instant, sleep};

use super::archive::POLL_INTERVAL;
use super::bootstrap::ClusterCreation;
use crate::Error;
use crate::output::{is_interactive, print_error};
use crate::wait_progress::WaitProgress;

/// The time between two lines of progress, without a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The epochs left to the source of a second site, whose moves of rows the site's own must outrank.
const SOURCE_EPOCHS: u64 = 1 << 16;
/// A second site adds a record to each batch. With these segments, that fits after any write.
const FOLLOWER_SEGMENT_BYTES: u64 = 8 << 20;

/// A restore that fits its cluster file.
#[derive(Debug)]
pub(crate) struct ClusterRestore<'a> {
    config: ClusterConfig,
    layout: &'a Layout,
    pub request: RestoreRequest,
    /// The state that it restores.
    pub plan: Plan,
    /// The later time that the request would reach, if it did not continue an interrupted restore.
    pub skipped_time: Option<Time>,
    map: PartitionMap,
    /// Whether an earlier attempt has restored all instances.
    is_staged: bool,
}

/// What the agents remember of an earlier attempt with the same request.
#[derive(Default, Debug)]
pub(crate) struct EarlierRestore {
    plan: Option<Plan>,
    is_staged: bool,
}

impl EarlierRestore {
    /// Asks all agents. Nothing changes.
    ///
    /// # Errors
    /// An agent does not answer within `max_wait`, or its host runs another cluster.
    pub(crate) async fn find(
        client: &RpcClient,
        config: &ClusterConfig,
        request: &RestoreRequest,
        max_wait: Duration,
    ) -> Result<Self, Error> {
        let mut earlier = Self::default();
        for host in &config.hosts {
            let agent = AgentTarget::at(&client.for_cluster(ClusterId::default()), &host.agent);
            let status =
                ask_agent(&agent, &AgentRequest::Watch { known_revision: None }, max_wait).await?;
            // An agent that does not tell must not pass for empty.
            let has_instances = match status {
                AgentResponse::Status { instances, .. } => !instances.is_empty(),
                _ => true,
            };

            let job = ask_restore(&agent, None, max_wait).await?.job;
            let job = job.filter(|job| job.request == *request);
            if has_instances && job.is_none() {
                let text = format!(
                    "host {} belongs to a cluster, and a restore creates a new one; use agents \
                     with empty directories, or delete that cluster with `outrigger wipe`",
                    host.name()
                );
                return Err(Error::refused(text));
            }

            earlier.plan = earlier.plan.or(job.map(|job| job.plan));
            // Instances are created only after every host has restored its data.
            earlier.is_staged |= has_instances;
        }

        Ok(earlier)
    }

    /// Keeps the plan of the earlier attempt if that still answers the request, and otherwise makes
    /// a new one. This blocks while it reads the archive.
    fn choose_plan(self, request: &RestoreRequest) -> Result<ChosenPlan, ArchiveError> {
        if self.is_staged
            && let Some(plan) = self.plan
        {
            return Ok(ChosenPlan { plan, skipped_time: None });
        }

        let archive = Archive::open(&request.from)?;
        let mut inventory = Inventory::for_restore(&archive, request.accepts_nearest)?;
        if !request.follows {
            inventory.reconcile_with(outrigger_kv::internals::reconcile);
        }
        if let Some(warning) = inventory.warning {
            print_error(format_args!("warning: {warning}"));
        }

        let fresh = inventory.plan(&request.to)?;
        match self.plan {
            Some(plan) if inventory.can_continue(&plan, &request.to, &fresh) => {
                // A second site gets the later commits anyway, by following the archive.
                let forgoes_commits = fresh.time > plan.time && !request.follows;
                Ok(ChosenPlan { plan, skipped_time: forgoes_commits.then_some(fresh.time) })
            }
            _ => Ok(ChosenPlan { plan: fresh, skipped_time: None }),
        }
    }
}

/// The fields of [`ClusterRestore`] that come from the archive.
struct ChosenPlan {
    plan: Plan,
    skipped_time: Option<Time>,
}

/// A host whose agent has been given its part of the restore.
struct RestoringHost<'a> {
    name: &'a str,
    agent: AgentTarget,
    job: HostJob,
}

/// The progress of all instances together.
#[derive(Default)]
struct Progress {
    done_bytes: u64,
    total_bytes: u64,
    unfinished_instances: usize,
}

impl<'a> ClusterRestore<'a> {
    /// Plans a restore, or continues the one that was interrupted. Nothing changes.
    ///
    /// # Errors
    /// The archive lacks the state, or the hosts cannot take it.
    pub(crate) async fn prepare(
        config: &ClusterConfig,
        layout: &'a Layout,
        request: RestoreRequest,
        earlier: EarlierRestore,
    ) -> Result<Self, Error> {
        let wanted = request.clone();
        let is_staged = earlier.is_staged;
        let ChosenPlan { plan, skipped_time } =
            detached(move || earlier.choose_plan(&wanted)).await?;
        let map = check_fit(config, layout, &request, &plan).map_err(Error::refused)?;

        let mut config = config.clone();
        if request.follows {
            for shard in &plan.shards {
                let needed = shard.segment_bytes.saturating_mul(2).min(FOLLOWER_SEGMENT_BYTES);
                config.segment_bytes = config.segment_bytes.max(needed);
            }
        }
        Ok(Self { config, layout, request, plan, skipped_time, map, is_staged })
    }

    /// Restores and starts the cluster, and returns the address of its coordinator.
    ///
    /// # Errors
    /// The step that failed. Repeating the restore continues there.
    pub(crate) async fn run(
        &self,
        client: &RpcClient,
        show_progress: bool,
        timeout: Duration,
    ) -> Result<String, Error> {
        let creation =
            ClusterCreation::begin(client, &self.config, self.layout, show_progress, timeout)
                .await?;
        if !self.is_staged {
            self.stage(&creation).await?;
        }

        let epoch =
            self.plan.epoch.saturating_add(if self.request.follows { SOURCE_EPOCHS } else { 0 });
        let settings = [(RESTORED_SHARDS, self.plan.shards.len() as u64), (RESTORED_EPOCH, epoch)];
        let follow = self.request.follows.then(|| FollowSettings {
            location: self.request.from.clone(),
            source: FollowSource::new(&self.plan),
            mode: FollowMode::Follow,
        });

        let address = creation
            .start(settings.map(|(name, value)| (name.to_owned(), value)).into(), follow)
            .await?;

        // ORDER: the coordinator routes no client before this.
        creation.execute(&address, &Request::RestorePartitionMap(self.map.clone())).await?;
        Ok(address)
    }

    fn job(&self, cluster: ClusterId, host: &str) -> HostJob {
        let placed = self.layout.instances.iter().filter(|placed| {
            placed.location.host == host && self.map.shards.contains(&placed.shard)
        });

        HostJob {
            request: self.request.clone(),
            plan: self.plan.clone(),
            cluster,
            program: self.config.program().map(str::to_owned),
            instances: placed
                .map(|placed| RestoreTarget {
                    shard: placed.shard,
                    data_dir: placed.location.data_dir.clone().into(),
                })
                .collect(),
        }
    }

    /// Has all hosts restore their instances, and waits for them.
    async fn stage(&self, creation: &ClusterCreation<'_>) -> Result<(), Error> {
        let ClusterCreation { show_progress, timeout, .. } = *creation;
        let mut hosts = Vec::new();
        for host in &self.config.hosts {
            let agent = AgentTarget::of_host(&creation.client, host.name(), &host.agent);
            let job = self.job(creation.cluster, host.name());
            ask_restore(&agent, Some(&job), timeout).await?;
            hosts.push(RestoringHost { name: host.name(), agent, job });
        }

        let bar = WaitProgress::new("restoring", show_progress);
        let mut reported_at = Instant::now();
        loop {
            let mut progress = Progress::default();
            for host in &hosts {
                self.add_progress(host, timeout, &mut progress).await?;
            }

            let done = mebibytes(progress.done_bytes);
            let total = mebibytes(progress.total_bytes);
            if progress.unfinished_instances == 0 {
                drop(bar);
                return creation.report(&format!("{total} MiB are restored and verified"));
            }

            bar.set(done, total, "MiB are restored");
            if !is_interactive() && reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                creation.report(&format!("{done} of {total} MiB are restored"))?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks a host how far its instances are, and adds that to `sum`.
    ///
    /// # Errors
    /// The agent no longer has its job, or the restore of an instance has failed.
    async fn add_progress(
        &self,
        RestoringHost { name, agent, job }: &RestoringHost<'_>,
        timeout: Duration,
        sum: &mut Progress,
    ) -> Result<(), Error> {
        let found = ask_restore(agent, None, timeout).await?;
        if found.job.as_ref() != Some(job) || found.instances.len() != job.instances.len() {
            return Err(Error::Partial(format!(
                "the agent of {name} has restarted, or has another job; repeat the command"
            )));
        }

        for (RestoreTarget { shard, .. }, progress) in job.instances.iter().zip(found.instances) {
            let plan = self.plan.shards.iter().find(|plan| plan.shard == shard.0);
            let bytes = plan.map_or(0, |plan| plan.bytes());
            sum.total_bytes = sum.total_bytes.saturating_add(bytes);

            match progress.outcome {
                Some(Ok(())) => sum.done_bytes = sum.done_bytes.saturating_add(bytes),
                None => {
                    sum.done_bytes = sum.done_bytes.saturating_add(progress.done_bytes);
                    sum.unfinished_instances += 1;
                }
                Some(Err(cause)) => {
                    return Err(Error::refused(format!(
                        "content {shard} on {name} is not restored: {cause}. Repeat the command to \
                         continue; with a corrupt archive, add --nearest"
                    )));
                }
            }
        }
        Ok(())
    }
}

fn mebibytes(bytes: u64) -> usize {
    usize::try_from(bytes.div_ceil(1 << 20)).unwrap_or(usize::MAX)
}

/// Returns the partition map of the new cluster, or why that cannot take the state.
fn check_fit(
    config: &ClusterConfig,
    layout: &Layout,
    request: &RestoreRequest,
    plan: &Plan,
) -> anyhow::Result<PartitionMap> {
    let map = PartitionMap::of_layout(&plan.layout)
        .context("the archive is that of an embedded node; restore it with its own program")?;

    if config.archive().is_some_and(|own| own.url == request.from.url) {
        bail!(
            "the new cluster must not write to the archive of its source; change or remove \
             `archive` in the cluster file"
        );
    }
    if plan.layout.is_key_value != config.program().is_none() {
        bail!(
            "another program has written the archive; give the cluster file the `program` of the \
             source"
        );
    }
    if !plan.layout.shards.iter().zip(0..).all(|(shard, expected)| *shard == expected) {
        bail!("the contents of the archive are not numbered from 0; use `outrigger backup export`");
    }

    let archived = plan.shards.len();
    let planned = layout.segments(Role::Primary).len();
    let counts = format!("the archive has {archived} contents, and the cluster file has {planned}");
    if planned < archived {
        bail!("{counts}; contents cannot be merged, so raise segments_per_host");
    }

    // Further shards get their rows as in an expansion, which only moves those of the key-value
    // store, and not while a site follows another.
    if planned > archived && (request.follows || !plan.layout.is_key_value) {
        bail!("{counts}; a second site, or a cluster with a `program`, needs the same number");
    }
    if request.follows && map.moves.is_some() {
        bail!("the source is being expanded; create the second site afterwards");
    }
    Ok(map)
}
