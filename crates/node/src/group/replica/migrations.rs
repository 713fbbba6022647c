//! The jobs that change the schema of a node's store.

use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::StoreError;
use tokio::time::timeout;

use super::running::Running;
use crate::error::Error;
use crate::process::blocking_task;
use crate::state_machine::ReplicatedState;
use crate::state_machine::entry::{MigrationRecord, Stamp};

/// How long a job waits for commands to be applied. The core repeats a job that has done nothing.
const APPLY_LIMIT: Duration = Duration::from_secs(1);

impl<S: ReplicatedState> Running<S> {
    /// Tries the next migrations up to `limit`, and logs them if they succeed. The core holds new
    /// writes back meanwhile.
    pub(super) async fn log_migration(self: Arc<Self>, limit: u32) -> Result<(), Error> {
        let replica = self.member.replica();
        let Some(epoch) = replica.serving_epoch() else { return Ok(()) };

        // The trial has to see every command that the migration will, and any earlier record of it.
        let end = replica.status().end;
        if !timeout(APPLY_LIMIT, replica.applied(end)).await.is_ok_and(|it| it.is_ok()) {
            return Ok(());
        }

        let clock = &self.member.local.config.clock;
        let time = clock.now();
        let store = Arc::clone(&self.store);
        let trial = move || S::migrator(&store).map_or(Ok(None), |it| it.rehearse(limit, time));
        let Some(to) = blocking_task(trial).await? else { return Ok(()) };

        let record = MigrationRecord { stamp: Stamp::new(epoch.number, clock.now()), to };
        let record = record.encode().map_err(StoreError::other)?;
        if let Some(commit) = self.state.appender.append_migration(epoch, &record) {
            // A long migration goes on without this job.
            timeout(APPLY_LIMIT, commit.applied()).await.ok();
        }
        Ok(())
    }

    pub(super) async fn migrate_locally(self: Arc<Self>) -> Result<(), Error> {
        let time = self.member.local.config.clock.now();
        let store = Arc::clone(&self.store);
        blocking_task(move || S::migrator(&store).map_or(Ok(()), |it| it.migrate_locally(time)))
            .await?;
        Ok(())
    }
}
