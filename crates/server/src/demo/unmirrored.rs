//! The demo without mirrors: a primary is lost, so the cluster shuts down in order and says why. A
//! start is refused until the data is back, and then no row is missing.

use std::path::PathBuf;
use std::time::Duration;

use outrigger_cluster::internals::placement::CATALOG;
use outrigger_cluster::internals::{ClusterRunState, ProcessState};
use outrigger_testkit::{Error, Load, ensure, retry};
use outrigger_wal::internals::disk::move_to;

use super::MAX_WAIT;
use super::report::Summary;
use super::story::Story;
use crate::load::ack_log::AckLog;

/// Short, because nobody answers requests to the lost shard.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

impl Story<'_> {
    pub(super) async fn lose_only_replica(
        &mut self,
        log: AckLog,
        summary: &mut Summary,
    ) -> Result<(), Error> {
        let mut load = Load::start(REQUEST_TIMEOUT)?;
        self.start_load(&mut load).await?;

        let killed_at = self.kill(&load, summary).await?;
        let reason = retry(MAX_WAIT, async || self.shutdown_reason().await).await?;
        summary.detect_ms = self.detection_millis([None].into_iter(), killed_at).await?;
        self.say(format!("The cluster shuts down in order: {reason}"))?;
        // Rows of the input that were not written yet are not made up for.
        load.stop().await;
        self.show_state("-e").await?;

        let lost = self.victim.killed.first().ok_or("no instance was killed")?;
        let dir = PathBuf::from(&lost.location.data_dir);
        let moved_dir = dir.with_extension("away");
        move_to(&dir, &moved_dir)?;

        let Err(refusal) = self.cluster.run(&["start"]).await else {
            return Err("the start was not refused although a shard has no replica".into());
        };
        self.say(format!("\nWithout its data directory, the start is refused: {refusal}"))?;
        summary.start_refused = Some(refusal.to_string());

        move_to(&moved_dir, &dir)?;
        self.cluster.run(&["start"]).await?;
        self.cluster.recover(MAX_WAIT).await?;
        self.say("With the directory back, the cluster starts, and clients write again.")?;

        let failed_before = load.failures().requests;
        self.write_steadily(&mut load).await?;
        self.prove(&load, log, summary).await?;
        // No replica has missed anything.
        summary.divergences_compared = true;
        ensure(summary.requests_failed == failed_before, "a request failed after the start")
    }

    /// Returns why the cluster has shut down, once no instance with data is running.
    async fn shutdown_reason(&self) -> Result<String, Error> {
        let state = self.cluster.state().await?;
        let mut segments = state.instances.iter().filter(|instance| instance.row.shard != CATALOG);
        let is_running = segments.any(|instance| {
            matches!(instance.process, Some(ProcessState::Running { .. } | ProcessState::Starting))
        });

        match state.run_state {
            ClusterRunState::ShutDown { reason } if !is_running => Ok(reason),
            _ => Err("the cluster is still running".into()),
        }
    }
}
