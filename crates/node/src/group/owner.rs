//! Connects a [`StateHandle`](crate::StateHandle) to the replica of a node.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::{ReadLevel, ReadToken, Replica};
use outrigger_wal::{Epoch, Lsn};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::{NodeRole, Shared, WriteError, WriteOptions, Written};
use crate::feed::STALE_PAUSE;
use crate::handle::{OpenState, Owner, PATIENT_INTERVAL};
use crate::node_core::Timeouts;
use crate::overload::Limit;
use crate::process::BoxFuture;
use crate::state_machine::{CommandFilter, ReplicatedState};
use crate::{Error, ErrorKind};

impl<S: ReplicatedState> Owner<S> for Shared<S> {
    fn open_state(&self) -> Option<Arc<OpenState<S>>> {
        let is_open = self.local.routing_state.read().is_open;
        let running = self.running.load();
        running.as_ref().filter(|_| is_open).map(|running| Arc::clone(&running.state))
    }

    fn lend_for_local_read(&self, read: &mut dyn FnMut(&OpenState<S>)) {
        if self.local.allows_local_reads.load(Ordering::Acquire)
            && let Some(running) = &*self.running.load()
        {
            read(&running.state);
        }
    }

    fn waiting(&self) -> Option<String> {
        self.local.status.borrow().waiting.as_ref().map(ToString::to_string)
    }

    fn awaits_migration(&self) -> bool {
        self.local.awaits_migration.load(Ordering::Acquire)
    }

    fn check_can_read(&self, level: ReadLevel) -> Result<(), Error> {
        self.check_open()?;
        let status = self.local.status.borrow();
        let role = status.role;
        let state_mismatch = status.state_mismatch;
        drop(status);

        if role == NodeRole::Witness {
            return Err(Error::new(ErrorKind::NotPrimary, "this node votes, but holds no data"));
        }
        if self.local.routing_state.read().is_removed {
            return Err(Error::new(ErrorKind::Closed, "this node was removed from its group"));
        }

        // While the replica is closed for a rebuild, the read waits for the new state instead.
        if level == ReadLevel::Linearizable
            && let Some(state_mismatch) = state_mismatch
            && self.local.routing_state.read().is_open
        {
            let message = format!("this node answers no linearizable read: {state_mismatch}");
            return Err(
                Error::new(ErrorKind::CorruptState, message).with_advice("ask another node")
            );
        }
        Ok(())
    }

    fn check_open(&self) -> Result<(), Error> {
        let failed = self.local.status.borrow().failed.as_ref().map(ToString::to_string);
        let reason = match failed {
            Some(failure) => failure,
            None if self.is_closing() => "it was shut down".to_owned(),
            None => return Ok(()),
        };
        Err(Error::new(ErrorKind::Closed, format_args!("this node has stopped: {reason}")))
    }

    fn shows_primary(&self, epoch: Epoch) -> bool {
        let status = self.local.status.borrow();
        status.role == NodeRole::Primary && status.epoch == epoch.number
    }

    fn until<'a>(&'a self, is_done: &'a (dyn Fn() -> bool + Sync)) -> BoxFuture<'a, ()> {
        let mut status = self.local.status.subscribe();
        Box::pin(async move {
            while !is_done() && !self.is_closing() {
                self.unless_closed(status.changed()).await;
            }
        })
    }

    fn catch_up<'a>(
        &'a self,
        mirror: &'a Replica,
        _: ReadLevel,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let latest = ReadLevel::Token(self.ask_read_index(deadline).await?);
            mirror.readable(latest, deadline.saturating_duration_since(Instant::now())).await?;
            Ok(())
        })
    }

    fn write_in(
        &self,
        epoch: Epoch,
        command: S::Command,
        options: WriteOptions,
    ) -> BoxFuture<'_, Result<Written<S::Reply>, WriteError>> {
        Box::pin(async move { self.write(command, &options, Some(&epoch)).await })
    }

    fn committed(&self, deadline: Instant) -> BoxFuture<'_, Result<Lsn, Error>> {
        Box::pin(async move {
            loop {
                self.check_open()?;
                let asked = match <dyn Owner<S>>::applied(self, deadline).await {
                    // A witness has no log.
                    Err(error) if error.kind() == ErrorKind::NotPrimary => {
                        self.ask_read_index(deadline).await
                    }
                    applied => return applied,
                };

                match asked {
                    Err(_) if Instant::now() < deadline => sleep(PATIENT_INTERVAL).await,
                    asked => return asked.map(|token| token.end),
                }
            }
        })
    }

    fn read_index(&self) -> BoxFuture<'_, Result<Lsn, Error>> {
        Box::pin(async move {
            self.check_open()?;
            let limit = self.local.config.write_timeout;
            let replica = self.running().map(|running| running.member.replica().clone());

            // The kind of error says that another attempt may succeed, even if this replica is closed.
            match replica.filter(|replica| replica.serving_epoch().is_some()) {
                Some(primary) => (primary.read_index(limit).await)
                    .map_err(|error| Error::caused_by(ErrorKind::Unreachable, error)),
                None => Ok(self.ask_read_index(Instant::now() + limit).await?.end),
            }
        })
    }

    /// A node also counts as stale if it has not been ready for longer than a failover takes.
    fn until_stale(&self) -> BoxFuture<'_, String> {
        let limit = Timeouts::new(self.local.config.takeover).stale;
        let mut status = self.local.status.subscribe();
        Box::pin(async move {
            loop {
                // The sender lives as long as the node.
                status.wait_for(|status| !status.readiness.is_ready()).await.ok();
                let since = Instant::now();

                while timeout(STALE_PAUSE, status.wait_for(|status| status.readiness.is_ready()))
                    .await
                    .is_err()
                {
                    let status = status.borrow();
                    return match (status.stale, &status.waiting) {
                        (Some(staleness), _) => staleness.to_string(),
                        _ if since.elapsed() < limit => continue,
                        (None, Some(waiting)) => waiting.to_string(),
                        (None, None) => status.readiness.to_string(),
                    };
                }
            }
        })
    }

    fn command_filter(&self) -> Option<Arc<CommandFilter>> {
        Some(Arc::clone(&self.local.command_filter))
    }

    fn reads(&self) -> &Arc<Limit> {
        &self.local.reads
    }

    fn feeds(&self) -> &Arc<Limit> {
        &self.local.feeds
    }

    fn timeout(&self) -> Duration {
        self.local.config.write_timeout
    }

    fn runtime(&self) -> &Handle {
        self.control.handle()
    }
}

impl<S: ReplicatedState> Shared<S> {
    /// Waits until this node has applied a write that is committed.
    pub(super) async fn wait_for_local_apply(
        &self,
        token: ReadToken,
        deadline: Instant,
    ) -> Result<(), WriteError> {
        let owner: &dyn Owner<S> = self;
        match owner.readable(ReadLevel::Token(token), deadline).await {
            Ok(_) => Ok(()),
            Err(error) => {
                Err(WriteError::NotAppliedLocally { token, reason: error.cause().to_owned() })
            }
        }
    }
}

/// Catches up with the primary in the background, so that the first local read works even if the
/// primary is down by then.
pub(super) async fn catch_up<S: ReplicatedState>(weak: Weak<Shared<S>>) {
    while let Some(shared) = weak.upgrade() {
        let mut status = shared.local.status.subscribe();
        let is_starting = status.borrow().role == NodeRole::Starting;
        let must_retry = !is_starting && {
            let deadline = Instant::now() + shared.local.config.write_timeout;
            let owner: &dyn Owner<S> = &*shared;
            let attempt = owner.try_readable(ReadLevel::Local, deadline);
            matches!(owner.while_readable(ReadLevel::Local, attempt).await, Ok(Err(_)))
        };

        // This task must not keep the node open while it waits.
        drop(shared);
        if must_retry {
            sleep(PATIENT_INTERVAL).await;
        } else {
            status.changed().await.ok();
        }
    }
}
