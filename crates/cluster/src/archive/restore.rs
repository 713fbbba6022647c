//! The restore of a host's instances, before their cluster exists.
//!
//! The agent runs the program of the instances once for each data directory. It keeps the job in a
//! file, so a repeated command continues with the same plan, even if the archive has grown.

use std::io::{ErrorKind, Write};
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

use super::instance::require_marks;
use crate::client::agent_rpc::{AgentFailure, AgentTarget, ask_agent};

/// The command with which an agent has the instances' program restore a data directory.
pub const RESTORE_COMMAND: &str = "restore-content";
/// Time between two lines of progress.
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
    /// The path of the embedder's program, if the cluster file names one.
    pub program: Option<String>,
    pub instances: Vec<RestoreTarget>,
}

/// An instance whose data directory is to be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreTarget {
    pub shard: ShardId,
    pub data_dir: PathBuf,
}

/// Asks an agent for the progress of its restore. If there is a job, the agent starts it first.
#[derive(Serialize, Deserialize)]
pub(crate) struct RestoreCall(pub(crate) Option<HostJob>);

derive_encoding!(RestoreCall);

impl Call for RestoreCall {
    type Response = Result<HostProgress, AgentFailure>;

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
    /// `None` while the restore runs.
    pub outcome: Option<Result<(), AgentFailure>>,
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
        crate::small_file::load(path)?
            .ok_or_else(|| Error::file("cannot be read", path, ErrorKind::NotFound.into()))
    }

    /// Returns the data directory that the task in this file restores.
    pub(crate) fn data_dir(path: &Path) -> Result<PathBuf, Error> {
        Ok(Self::load(path)?.data_dir)
    }
}

impl HostJob {
    /// Returns one task for each instance whose shard is in the plan.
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

/// Asks an agent for its progress. Given a job, the agent first starts the restore of each instance
/// for which none is running.
///
/// # Errors
/// The agent does not answer within `max_wait`, or refuses.
pub async fn ask_restore(
    agent: &AgentTarget,
    job: Option<&HostJob>,
    max_wait: Duration,
) -> Result<HostProgress, Error> {
    let progress = ask_agent(agent, &RestoreCall(job.cloned()), max_wait).await?;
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

    // The log of a second site begins with the position from which it follows its source.
    let mut first_records = Vec::new();
    if let Some(Follower { cluster, time }) = follower {
        let marks = require_marks(marks)?;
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
