//! Demo without mirrors: a primary is lost, so the cluster shuts down in order and says why. A
//! start is refused until the data is back, and then no row is missing.

use std::path::Path;
use std::time::Duration;

use outrigger_cluster::admin::{Answer, Request};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::catalog::tables::{ClusterRunState, Dbid};
use outrigger_cluster::placement::CATALOG;
use outrigger_replica::config::Denial;
use outrigger_wal::disk::plain::move_to;

use super::cluster::{Cluster, cluster_error};
use super::mirrored::utc_micros;
use super::report::{Observations, Summary};
use super::writers::{WriteReport, WriterOptions, Writers};
use super::{ACK_LOG, DemoRun, LOAD_TIME, MAX_WAIT};
use crate::Error;
use crate::load::ack_log::AckLog;

/// Short, because nobody answers requests to the lost shard.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

impl DemoRun<'_> {
    pub(super) async fn run_unmirrored(&self, cluster: &mut Cluster) -> Result<Summary, Error> {
        let log = AckLog::create(&self.work_dir.path().join(ACK_LOG))?;
        let writers = self.start_writers(cluster, log, "")?;
        writers.wait_acked(self.rows_before(), LOAD_TIME, MAX_WAIT).await?;
        let mut observed =
            Observations { acked_before_kill: writers.acked(), ..Observations::default() };
        self.print(format!("{} rows are acknowledged", observed.acked_before_kill))?;

        let lost = self.victim.killed.first().ok_or_else(|| {
            cluster_error(
                "no instance was chosen to be \
            killed",
            )
        })?;
        let killed_at = utc_micros();
        cluster.kill_instance(lost.dbid).await?;
        self.print(format!("{} is killed (SIGKILL) under load", self.victim.title()))?;
        let why = self.wait_shutdown(cluster).await?;
        observed.detect_ms = self.shutdown_millis(cluster, killed_at).await?;
        self.print(format!("the cluster is down: {why}"))?;
        let before = writers.finish(MAX_WAIT).await?;
        self.show_state(cluster, "-e").await?;

        let dir = Path::new(&lost.location.data_dir);
        let moved_dir = dir.with_extension("away");
        move_folder(dir, &moved_dir)?;
        observed.start_refused = Some(self.start_refusal(cluster).await?);
        if let Some(why) = &observed.start_refused {
            self.print(format!(
                "its data directory was moved away, and the start is refused: {why}"
            ))?;
        }
        move_folder(&moved_dir, dir)?;
        cluster.start(MAX_WAIT).await?;
        cluster.wait_healthy(MAX_WAIT).await?;
        self.print("its data directory is back, and the cluster is running".to_owned())?;

        // Rows of `--input` that were not written before the shutdown are not made up for.
        let writers = self.start_writers(cluster, before.log, "again/")?;
        writers.wait_acked(1, LOAD_TIME, MAX_WAIT).await?;
        let after = writers.finish(MAX_WAIT).await?;
        if let Some(why) = &after.first_failure {
            return Err(cluster_error(&format!("a request failed after the start: {why}")));
        }
        self.show_state(cluster, "-c").await?;
        cluster.wait_applied(MAX_WAIT).await?;
        cluster.shut_down(MAX_WAIT).await?;
        let proof = self.verify(cluster, |_| None).await?;
        let WriteReport { in_doubt, failed, first_failure, .. } = before;
        let written = WriteReport { in_doubt, failed, first_failure, ..after };
        let scenario = (self.victim.kill, self.size);
        Ok(Summary::new(scenario, proof, observed, &written, cluster.peak_memory()))
    }

    fn start_writers(
        &self,
        cluster: &Cluster,
        log: AckLog,
        key_prefix: &'static str,
    ) -> Result<Writers, Error> {
        Writers::start(WriterOptions {
            coordinators: cluster.coordinators(),
            shards: cluster.shards(),
            input: self.input,
            rate: self.rate(),
            key_prefix,
            request_timeout: REQUEST_TIMEOUT,
            log,
        })
    }

    /// Waits until no data instance is running, and returns why.
    async fn wait_shutdown(&self, cluster: &Cluster) -> Result<String, Error> {
        cluster
            .wait("the cluster is still running", MAX_WAIT, async || {
                let catalog = cluster.replicas(CATALOG);
                let down =
                    matches!(cluster.state().await?.run_state, ClusterRunState::ShutDown { .. });
                let running = cluster.instances().await?.into_iter().any(|(dbid, process)| {
                    let data = !catalog.iter().any(|placed| placed.dbid == dbid);
                    data && matches!(process, ProcessState::Running { .. } | ProcessState::Starting)
                });
                Ok(down && !running)
            })
            .await?;
        match cluster.state().await?.run_state {
            ClusterRunState::ShutDown { reason: why } => Ok(why),
            _ => Err(cluster_error("the cluster does not say why it went down")),
        }
    }

    /// Returns when the history records the shutdown, in milliseconds after the kill.
    async fn shutdown_millis(
        &self,
        cluster: &Cluster,
        killed_at: u64,
    ) -> Result<Option<u64>, Error> {
        let rows = cluster.history().await?;
        let down = rows.iter().find(|row| row.at >= killed_at && row.dbid == Dbid(0));
        Ok(down.map(|row| row.at.saturating_sub(killed_at) / 1000))
    }

    async fn start_refusal(&self, cluster: &Cluster) -> Result<String, Error> {
        match cluster.ask(&Request::Start).await? {
            Answer::Denied(Denial { text, .. }) => Ok(text),
            _ => Err(cluster_error(
                "the start was not refused although a shard has no valid replica",
            )),
        }
    }
}

fn move_folder(from: &Path, to: &Path) -> Result<(), Error> {
    move_to(from, to)
        .map_err(|fault| Error::path(from, fault, "check its permissions and its owner"))
}
