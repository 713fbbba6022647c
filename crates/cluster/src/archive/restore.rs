//! The restore of a host's instances, before their cluster exists.
//!
//! The agent runs the program of the instances once for each data directory. It keeps the job in a
//! file, so a repeated command continues with the same plan, even if the archive has grown.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use outrigger_archive::internals::restore::{OpenStore, stage};
use outrigger_archive::internals::{Archive, MarkCodec, Plan, ShardPlan};
use outrigger_archive::{Location, Target, Time};
use outrigger_net::derive_encoding;
use outrigger_net::internals::rpc::{Call, Service};
use outrigger_node::Error;
use outrigger_wal::{ClusterId, ShardId};
use serde::{Deserialize, Serialize};

/// The command of an instance's program, which `--config FILE` follows.
pub const RESTORE_COMMAND: &str = "restore-content";
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The restore that an administrator has asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The archive to restore from.
    pub from: Location,
    /// The moment or restore point to return to.
    pub to: Target,
    /// Whether an earlier state is accepted, if the archive lacks this one or is corrupt.
    pub accepts_nearest: bool,
    /// Whether the new cluster is a second site.
    pub follows: bool,
}

/// One host's part of a restore.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostJob {
    pub request: RestoreRequest,
    pub plan: Plan,
    /// The id of the new cluster.
    pub cluster: ClusterId,
    /// The `program` of the cluster file.
    pub program: Vec<String>,
    pub instances: Vec<RestoreTarget>,
}

/// An instance whose data directory is to be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreTarget {
    pub shard: ShardId,
    pub data_dir: PathBuf,
}

/// Asks an agent for its progress, after it has started the job if there is one.
#[derive(Serialize, Deserialize)]
pub(crate) struct RestoreCall(pub(crate) Option<HostJob>);

derive_encoding!(RestoreCall);

impl Call for RestoreCall {
    type Response = Result<HostProgress, String>;

    const SERVICES: &'static [Service] = &[Service::Restore];

    fn service(&self) -> Service {
        Service::Restore
    }
}

/// The progress of one instance.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// How many of [`ShardPlan::bytes`] are restored.
    pub done_bytes: u64,
    /// `None` while it runs. An error is a message.
    pub outcome: Option<Result<(), String>>,
}

/// The answer of an agent.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct HostProgress {
    pub job: Option<HostJob>,
    /// In the order of the job; empty if the agent has restarted since.
    pub instances: Vec<RestoreProgress>,
}

/// The file that tells a program what to restore.
#[derive(Serialize, Deserialize)]
pub(crate) struct Task {
    from: Location,
    plan: ShardPlan,
    data_dir: PathBuf,
    /// `None` unless the new cluster is a second site.
    follower: Option<Follower>,
}

/// A second site that is being restored.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Follower {
    cluster: ClusterId,
    /// The time of its plan, from which it follows its source.
    time: Time,
}

impl Task {
    fn load(path: &Path) -> Result<Self, Error> {
        let missing = || Error::file("cannot be read", path, std::io::ErrorKind::NotFound.into());
        crate::small_file::load(path)?.ok_or_else(missing)
    }

    /// Returns the data directory that the task in this file restores.
    pub(crate) fn data_dir(path: &Path) -> Result<PathBuf, Error> {
        Ok(Self::load(path)?.data_dir)
    }
}

impl HostJob {
    pub(crate) fn tasks(&self) -> impl Iterator<Item = Task> {
        let follower = Follower { cluster: self.cluster, time: self.plan.time };
        self.instances.iter().filter_map(move |RestoreTarget { shard, data_dir }| {
            Some(Task {
                from: self.request.from.clone(),
                plan: self.plan.shards.iter().find(|plan| plan.shard == shard.0)?.clone(),
                data_dir: data_dir.clone(),
                follower: self.request.follows.then_some(follower),
            })
        })
    }
}

/// Asks an agent for its progress. With a job, it first starts each instance's part that is not
/// running.
///
/// # Errors
/// The agent does not answer within `max_wait`, or refuses.
pub async fn ask_restore(
    agent: &crate::client::agent_rpc::AgentTarget,
    job: Option<&HostJob>,
    max_wait: Duration,
) -> Result<HostProgress, Error> {
    let progress =
        crate::client::agent_rpc::ask_agent(agent, &RestoreCall(job.cloned()), max_wait).await?;
    progress.map_err(|reason| agent.error(reason))
}

/// Runs [`RESTORE_COMMAND`]: restores one data directory, and prints the bytes that are done.
///
/// # Errors
/// The archive is corrupt or cannot be read, or the directory cannot be written.
pub fn run_restore(
    task: &Path,
    open: OpenStore<'_>,
    marks: Option<MarkCodec>,
) -> Result<(), Error> {
    let Task { from, plan, data_dir, follower } = Task::load(task)?;

    let mut first_records = Vec::new();
    if let Some(Follower { cluster, time }) = follower {
        let marks = super::instance::required(marks)?;
        first_records = marks.first_records(cluster, plan.end.lsn, time);
    }

    let mut printed = Instant::now();
    stage(&Archive::open(&from)?, &plan, &data_dir, open, &first_records, &mut |bytes| {
        if printed.elapsed() >= PROGRESS_INTERVAL {
            printed = Instant::now();
            // The line only shows progress, so the restore continues if nobody reads it.
            drop(writeln!(std::io::stdout(), "{bytes}"));
        }
    })?;
    Ok(())
}
