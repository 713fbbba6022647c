//! `outrigger-pg take-over`: makes a standby safe to promote.
//!
//! 1. Check all that can be checked while the primary still commits.
//! 2. Fence the primary. The group acknowledges nothing more to it, so its log stops growing.
//! 3. Let the standby replay that log to its end.
//! 4. Prove that the standby has the same log, and not only the same position.
//! 5. Confirm that the fence still holds and the target has not moved.
//!
//! A failure after step 2 leaves the primary fenced, because only the administrator knows whether
//! to try another standby or to give up the failover.
//!
//! The standby gets the group's tail by streaming, never as a file. It may be ahead of the group,
//! and a shorter file would replace its own.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use outrigger::wal::Lsn;
use tokio::time::{Instant, sleep};

use super::group::Group;
use super::standby::Standby;
use super::{say, unless_interrupted};
use crate::log::{Fence, Log, Refusal, State};
use crate::protocol::Endpoint;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

#[derive(clap::Args)]
pub(super) struct TakeOver {
    /// How to reach the standby as a superuser [default: the local socket]
    #[arg(long, value_name = "CONNINFO")]
    standby: Option<String>,
    /// Promote the standby if that is safe
    #[arg(long)]
    promote: bool,
    /// Confirm that it is the standby in synchronous_standby_names, and no copy of that
    #[arg(long)]
    synchronous_standby: bool,
    /// Give up when the standby makes no progress for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u16,
    /// Go on although PostgreSQL may have acknowledged commits without the group
    #[arg(long)]
    accept_data_loss: bool,
}

impl TakeOver {
    /// Returns the line that reports success. After an error the standby must not be promoted.
    pub(super) async fn run(self, group: &Group) -> Result<String> {
        let endpoint = self.endpoint()?;

        let (mut standby, state) = self
            .prepare(group, &endpoint)
            .await
            .with_context(|| format!("nothing was changed, and {endpoint} cannot take over"))?;

        let advice =
            || format!("do not promote {endpoint} (`outrigger-pg unfence` gives up the failover)");
        fence(group, &state).await.with_context(advice)?;
        self.catch_up(group, &endpoint, &mut standby).await.with_context(advice)?;

        if self.promote {
            standby.promote().await?;
            Ok(format!("{endpoint} has all of the group's log, and is the primary"))
        } else {
            Ok(format!("{endpoint} has all of the group's log, and can be promoted"))
        }
    }

    fn endpoint(&self) -> Result<Endpoint> {
        let mut endpoints = Endpoint::parse(self.standby.as_deref().unwrap_or_default())?;
        ensure!(endpoints.len() == 1, "name one standby, not {}", endpoints.len());

        let mut endpoint = endpoints.remove(0);
        endpoint.timeout = self.timeout();
        Ok(endpoint)
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    /// Returns the position up to which the standby has to replay, or why none is safe.
    fn target(&self, state: &State) -> Result<u64, Refusal> {
        if self.accept_data_loss {
            return Ok(state.log()?.end());
        }
        state.promotion_target(self.synchronous_standby)
    }

    /// Checks all that can be checked without stopping the primary's commits. Returns the standby,
    /// and the state of the group against which it was checked.
    async fn prepare(&self, group: &Group, endpoint: &Endpoint) -> Result<(Standby, State)> {
        let mut standby = Standby::connect(endpoint)
            .await
            .context("run this as postgres on the standby's host, or use --standby")?;
        standby.check_roles().await?;

        // The standby may lag, so for now its history has to match only as far as it has come.
        let state = group.view().await?.state;
        let log = state.log()?;
        let replayed = standby.progress().await?.replayed;
        let server = standby.identify().await?;
        log.compare_history(&server, replayed.min(log.end()))?;

        // The target moves until the fence is set. Here it only has to exist.
        self.target(&state)?;
        Ok((standby, state))
    }

    /// Brings the standby up to the log of the fenced group, and proves that it has all of it.
    async fn catch_up(
        &self,
        group: &Group,
        endpoint: &Endpoint,
        standby: &mut Standby,
    ) -> Result<()> {
        let fenced = group.view().await?;
        let log = fenced.state.log()?;
        let target = self.target(&fenced.state)?;

        // An interrupted query and a stream each leave a connection unusable. They get one of their
        // own, so that `standby` can still restore the settings and promote.
        let mut disposable = Standby::connect(endpoint).await?;

        if standby.progress().await?.replayed < target {
            let settings = standby.save_settings().await?;
            let replay = self.replay(&mut disposable, group, &fenced.node, target);
            let replayed = unless_interrupted(replay).await;

            // The settings are restored after a failed replay too, whose error then comes first.
            let restored = standby.restore_settings(settings).await;
            replayed?;
            restored?;
        }

        // The standby may be ahead, and must keep that log for the group through its promotion.
        standby.create_slot(&fenced.name).await?;

        self.verify_log(disposable, log).await?;
        self.verify_fence(group, &fenced.state, target).await
    }

    /// Waits until the standby has replayed up to `target`, and points it at the group whenever it
    /// stands still.
    async fn replay(
        &self,
        standby: &mut Standby,
        group: &Group,
        live_node: &str,
        target: u64,
    ) -> Result<()> {
        // A standby waits for a silent host, so the node that has just answered comes first.
        let mut nodes = group.peers.clone();
        nodes.sort_by_key(|node| node != live_node);

        standby.remove_delays().await?;
        let mut progress = standby.progress().await?;
        let mut last_advance = Instant::now();

        while progress.replayed < target {
            if last_advance.elapsed() >= self.timeout() {
                return Err(Refusal::Stuck { at: progress.replayed, end: target }.into());
            }
            // The pause grows, so that a slow standby can connect before it is redirected again.
            sleep(POLL_INTERVAL.max(last_advance.elapsed() / 4)).await;

            let latest = standby.progress().await?;
            if latest != progress {
                progress = latest;
                last_advance = Instant::now();
                continue;
            }

            // The first node may be unable to read its files, so give the next one a turn.
            if last_advance.elapsed() > self.timeout() / 10 {
                nodes.rotate_left(1);
            }
            standby.follow(&group.conninfo(&nodes)?).await?;
        }
        Ok(())
    }

    /// Checks that the standby has the group's timelines and its latest bytes. A position alone
    /// proves nothing, because the standby may have followed another primary.
    async fn verify_log(&self, mut standby: Standby, log: &Log) -> Result<()> {
        let server = standby.identify().await?;
        log.compare_history(&server, log.end())?;

        match standby.read_tail(server, log).await? {
            Some(digest) => Ok(log.compare_tail(Some(digest))?),
            None if self.accept_data_loss => Ok(()),
            None => Err(Refusal::LogRemoved { end: log.end() }.into()),
        }
    }

    /// Checks that nobody has lifted the fence or promoted another server since the state was
    /// `fenced`. Either would let the group acknowledge commits that this standby lacks.
    async fn verify_fence(&self, group: &Group, fenced: &State, target: u64) -> Result<()> {
        let latest = group.view().await?.state;

        let has_same_source = latest.fence_order() == fenced.fence_order();
        ensure!(has_same_source, Refusal::Stale);
        ensure!(self.target(&latest)? == target, Refusal::Stale);
        ensure!(latest.log()?.fence == Fence::SourceToo, Refusal::Stale);
        Ok(())
    }
}

/// Fences the primary of `checked`. The group refuses if it has accepted another one since then.
async fn fence(group: &Group, checked: &State) -> Result<()> {
    let receipt = group.order(|_latest| checked.fence_order()).await?;
    say(format!("fenced {} at {}", checked.log()?.source.address, Lsn(receipt.end)));
    Ok(())
}
