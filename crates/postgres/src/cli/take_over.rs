//! `outrigger-pg take-over`: makes a standby safe to promote.
//!
//! 1. While the primary still commits, check the standby, let it replay the group's log as it is
//!    now, and prove that it has the same log, and not only the same position. `--check` ends here.
//! 2. Fence the primary. The group acknowledges nothing more to it, so its log stops growing.
//! 3. Read the final position, and repeat the replay and the proof.
//! 4. Let the standby replay any log that it has beyond that, because a promotion would stop a server
//!    whose limits are too low for that log.
//! 5. Confirm that the fence still holds and the target has not moved.
//!
//! A failure undoes what the command has changed, including a fence that nobody else relies on.
//!
//! The standby gets the group's tail by streaming, never as a file. It may be ahead of the group,
//! and a shorter file would replace its own.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use outrigger::wal::Lsn;
use outrigger_input::parse_seconds;
use tokio::time::{Instant, sleep};

use super::group::{Group, PATIENCE, View, with_retries};
use super::standby::{Progress, SavedSettings, Standby};
use super::{Interrupted, print_line, unless_interrupted};
use crate::log::{Fence, Log, Order, Refusal, State, TakeOverCheck};
use crate::protocol::Endpoint;
use crate::service::{RETRY_PAUSE, Request};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long the replay of log that no acknowledged commit needs may stand still before it is left to
/// the promotion.
const REST_PATIENCE: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(super) struct TakeOver {
    /// How to reach the standby as a superuser [default: the local socket]
    #[arg(long, value_name = "CONNINFO")]
    standby: Option<String>,
    /// Try all that comes before the fence, and undo it. The standby leaves its primary meanwhile
    #[arg(long, conflicts_with_all = ["promote", "accept_data_loss"])]
    check: bool,
    /// Promote the standby if that is safe
    #[arg(long)]
    promote: bool,
    /// Confirm that it is the standby in synchronous_standby_names, and no copy of that
    #[arg(long)]
    synchronous_standby: bool,
    /// Give up when the standby makes no progress for this long
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = parse_seconds)]
    timeout: Duration,
    /// Go on although PostgreSQL may have acknowledged commits without the group
    #[arg(long)]
    accept_data_loss: bool,
}

/// One run of the command, with what it has changed so far.
struct Attempt<'a> {
    options: &'a TakeOver,
    group: &'a Group,
    endpoint: &'a Endpoint,
    standby: Standby,
    /// Commits before this position were made while none of the running nodes was watching.
    watched_from: u64,
    settings: Option<SavedSettings>,
    created_slot: Option<String>,
    fence: OwnFence,
}

#[derive(Clone, Copy)]
enum OwnFence {
    NotSet,
    LiftedBy(Order),
    /// The fence must stay, because the order's outcome is unknown or someone else may rely on it.
    Stays,
}

impl TakeOver {
    /// Returns the line that reports success. After an error the standby must not be promoted.
    pub(super) async fn run(self, group: &Group) -> Result<String> {
        let endpoint = self.endpoint()?;
        let (standby, view) =
            self.connect(group, &endpoint).await.with_context(|| unchanged(&endpoint))?;

        let attempt = Attempt {
            options: &self,
            group,
            endpoint: &endpoint,
            standby,
            watched_from: 0,
            settings: None,
            created_slot: None,
            fence: OwnFence::NotSet,
        };
        if self.check { attempt.check(&view).await } else { attempt.take_over(&view).await }
    }

    fn endpoint(&self) -> Result<Endpoint> {
        let mut endpoints = Endpoint::parse(self.standby.as_deref().unwrap_or_default())
            .context("--standby takes a connection string, such as 'host=db2 port=5432'")?;
        ensure!(endpoints.len() == 1, "name one standby, not {}", endpoints.len());

        let mut endpoint = endpoints.remove(0);
        endpoint.timeout = self.timeout;
        Ok(endpoint)
    }

    /// Returns the standby, and the state of the group against which it is checked.
    async fn connect(&self, group: &Group, endpoint: &Endpoint) -> Result<(Standby, View)> {
        let mut standby = Standby::connect(endpoint)
            .await
            .context("run this as postgres on the standby's host, or use --standby")?;
        standby.check_in_recovery().await?;

        // During the set-up, the nodes may not have noticed yet that the primary waits for them.
        let deadline = Instant::now() + PATIENCE;
        loop {
            let view = group.view().await?;
            let is_early =
                matches!(view.state.promotion_target(true), Err(Refusal::NoGuarantee(_)));
            if !self.check || !is_early || Instant::now() >= deadline {
                return Ok((standby, view));
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Attempt<'_> {
    /// Returns the position up to which the standby has to replay, or why none is safe.
    fn target(&self, state: &State) -> Result<u64, Refusal> {
        if self.options.accept_data_loss {
            return Ok(state.log()?.end());
        }
        Ok(state.promotion_target(self.options.synchronous_standby)?.max(self.watched_from))
    }

    /// Checks all that can be checked without changing anything.
    async fn prepare(&mut self, view: &View) -> Result<()> {
        self.standby.check_superuser().await?;

        // The standby may lag, so for now its history has to match only as far as it has come.
        let log = view.state.log()?;
        let replayed = self.standby.progress().await?.replayed;
        let server = self.standby.identify().await?;
        log.compare_history(&server, replayed.min(log.end()))?;

        // The target moves until the fence is set. Here it only has to exist.
        self.target(&view.state)?;
        if !self.options.accept_data_loss {
            self.standby.check_names(&view.name).await?;
            self.watched_from = self.group.watched_from(log.end()).await?;
        }
        self.standby.check_obstacles(&view.name).await
    }

    /// Runs `take-over --check`, and reports the outcome to the group, so that `state` knows it.
    async fn check(mut self, view: &View) -> Result<String> {
        let Self { group, endpoint, .. } = self;
        let started_at = self.standby.started_at().await?;

        let checked = unless_interrupted(self.dry_run(view)).await;
        self.undo().await;
        let outcome = match checked {
            Ok(()) => TakeOverCheck::Passed,
            // These two errors do not show whether a failover would work, so the previous outcome
            // is kept.
            Err(error) if error.is::<Interrupted>() => {
                if self.settings.is_none() {
                    print_line(format!(
                        "the settings of {endpoint} are as they were before the check"
                    ));
                }
                return Err(error);
            }
            Err(error) if error.downcast_ref() == Some(&Refusal::HeldBack) => return Err(error),
            Err(ref error) => TakeOverCheck::Failed { reason: format!("{error:#}") },
        };

        let request = Request::TakeOverChecked { started_at, outcome };
        let recorded =
            with_retries(async || group.ask::<()>(&group.view().await?.node, &request).await).await;
        checked.with_context(|| format!("{endpoint} cannot take over"))?;
        recorded.context("the check is not recorded, and has to be repeated")?;
        Ok(format!("{endpoint} can take over"))
    }

    async fn dry_run(&mut self, view: &View) -> Result<()> {
        self.prepare(view).await?;
        self.standby.check_not_redirected().await?;
        self.standby.try_slot(&view.name).await?;
        let settings = self.standby.save_settings().await??;

        // A paused or delayed standby would connect only after replaying the log that it is meant
        // to hold back.
        ensure!(!self.standby.is_held_back().await?, Refusal::HeldBack);

        self.settings = Some(settings);
        self.replay(view).await?;
        self.verify_log(view.state.log()?).await?;
        self.restore_settings().await
    }

    async fn take_over(mut self, view: &View) -> Result<String> {
        let endpoint = self.endpoint;
        self.prepare(view).await.with_context(|| unchanged(endpoint))?;

        if let Err(error) = unless_interrupted(self.make_promotable(view)).await {
            self.undo().await;
            let fence = match self.fence {
                OwnFence::NotSet => "this command leaves no fence",
                _ => "`outrigger-pg unfence` gives up the failover",
            };
            return Err(error.context(format!("do not promote {endpoint} ({fence})")));
        }

        if self.options.promote {
            // The promotion may still happen after an error, so the fence stays.
            unless_interrupted(self.standby.promote()).await.with_context(|| {
                format!("the old primary stays fenced, and {endpoint} can be promoted")
            })?;
            Ok(format!("{endpoint} has all of the group's log, and is the primary"))
        } else {
            Ok(format!("{endpoint} has all of the group's log, and can be promoted"))
        }
    }

    async fn make_promotable(&mut self, checked: &View) -> Result<()> {
        // The standby may be ahead, and must keep that log for the group through its promotion.
        if self.standby.create_slot(&checked.name).await? {
            self.created_slot = Some(checked.name.clone());
        }
        self.catch_up(checked).await?;

        self.set_fence(&checked.state).await?;
        let fenced = self.group.view().await?;
        self.catch_up(&fenced).await?;
        self.replay_rest().await?;

        self.restore_settings().await?;
        self.verify_fence(&fenced.state).await
    }

    /// Brings the standby up to the log of `view`, and proves that it has all of it.
    async fn catch_up(&mut self, view: &View) -> Result<()> {
        if self.standby.progress().await?.replayed < self.target(&view.state)? {
            // A standby that cannot be reconfigured may still get the log from its own source.
            let obstacle = self.unblock_replay().await?;
            match obstacle {
                Some(obstacle) => self.replay(view).await.context(obstacle)?,
                None => self.replay(view).await?,
            }
        }
        self.verify_log(view.state.log()?).await
    }

    /// Lifts any pause or delay of the replay. Returns why no setting can be changed, if so.
    async fn unblock_replay(&mut self) -> Result<Option<Refusal>> {
        let mut obstacle = None;
        if self.settings.is_none() {
            match self.standby.save_settings().await? {
                Ok(settings) => {
                    self.settings = Some(settings);
                    self.standby.remove_delays().await?;
                }
                Err(refusal) => obstacle = Some(refusal),
            }
        }

        self.standby.resume_replay().await?;
        Ok(obstacle)
    }

    /// Waits until the standby has replayed the log that it has now, as its promotion would.
    async fn replay_rest(&mut self) -> Result<()> {
        let Progress { mut replayed, received } = self.standby.progress().await?;
        let mut last_advance = Instant::now();

        // A running primary keeps the standby busy, so its position at the beginning is enough.
        let is_ahead = received > replayed;
        while !self.standby.waits_for_log().await? && last_advance.elapsed() < REST_PATIENCE {
            self.unblock_replay().await?;
            sleep(POLL_INTERVAL).await;

            let latest = self.standby.progress().await?.replayed;
            if latest > replayed {
                replayed = latest;
                last_advance = Instant::now();
            }
            if replayed > received || (is_ahead && replayed == received) {
                break;
            }
        }
        self.standby.check_limits().await
    }

    /// Waits until the standby has replayed up to the target, and points it at the group whenever
    /// it stops making progress. With `--check`, also waits until it has connected, even if it
    /// needs no log.
    async fn replay(&mut self, view: &View) -> Result<()> {
        let log = view.state.log()?;
        let target = self.target(&view.state)?;
        let timeout = self.options.timeout;

        // A standby blocks on an unresponsive host, so the node that has just answered is listed
        // first.
        let mut nodes = self.group.peers.clone();
        nodes.sort_by_key(|node| *node != view.node);

        let mut progress = self.progress_towards(target).await?;
        let mut last_advance = Instant::now();

        while progress.replayed < target || self.options.check {
            ensure!(last_advance.elapsed() < timeout, why_stuck(progress.replayed, log, target));

            // The pause grows, so that a slow standby can connect before it is redirected again.
            sleep(POLL_INTERVAL.max(last_advance.elapsed() / 4)).await;

            let latest = self.progress_towards(target).await?;
            if latest != progress {
                progress = latest;
                last_advance = Instant::now();
                continue;
            }

            self.standby.check_limits().await?;
            if !self.options.check {
                self.standby.end_conflicting_sessions().await?;
            }
            if progress.replayed == target && self.standby.follows_group().await? {
                break;
            }

            // The standby can get log that the group has trimmed only from its own source.
            if self.settings.is_none() || progress.received < log.start {
                continue;
            }

            // The group may never receive the log beyond its current end, so try the standby's own
            // source first.
            let needs_more = target > log.end() && progress.received < target;
            if needs_more && last_advance.elapsed() < timeout / 3 {
                continue;
            }

            // The first node may be unable to read its files, so give the next one a turn.
            if last_advance.elapsed() > timeout / 10 {
                nodes.rotate_left(1);
            }
            self.standby.follow(&self.group.conninfo(&nodes)?).await?;
        }
        Ok(())
    }

    /// Ignores log after the target, because a running primary keeps sending more and would hide a
    /// stuck replay.
    async fn progress_towards(&mut self, target: u64) -> Result<Progress> {
        let Progress { replayed, received } = self.standby.progress().await?;
        Ok(Progress { replayed: replayed.min(target), received: received.min(target) })
    }

    /// Checks that the standby has the group's timelines and its latest bytes. A position alone
    /// proves nothing, because the standby may have followed another primary.
    async fn verify_log(&self, log: &Log) -> Result<()> {
        // A stream leaves its connection unusable, so it gets one of its own.
        let mut standby = Standby::connect(self.endpoint).await?;
        let server = standby.identify().await?;
        log.compare_history(&server, log.end())?;

        match standby.read_tail(server, log).await? {
            Some(digest) => Ok(log.compare_tail(Some(digest))?),
            None if self.options.accept_data_loss => Ok(()),
            None => Err(Refusal::LogRemoved { end: log.end() }.into()),
        }
    }

    /// Fences the primary of `checked`. The group refuses if it has accepted another one since.
    async fn set_fence(&mut self, checked: &State) -> Result<()> {
        let order = checked.fence_order()?;
        let before = self.group.view().await?.state;
        ensure!(before.fence_order()? == order, Refusal::Stale);
        self.target(&before)?;

        self.fence = OwnFence::Stays;
        let receipt = self.group.submit(order).await?;
        if let Some(order) = before.undo_fence(receipt) {
            self.fence = OwnFence::LiftedBy(order);
        }

        print_line(format!("fenced {} at {}", checked.log()?.source.address, Lsn(receipt.end)));
        Ok(())
    }

    /// Checks that nobody has lifted the fence or promoted another server since the state was
    /// `fenced`. Either would let the group acknowledge commits that this standby lacks.
    async fn verify_fence(&self, fenced: &State) -> Result<()> {
        let latest = self.group.view().await?.state;

        let has_same_source = latest.fence_order() == fenced.fence_order();
        ensure!(has_same_source, Refusal::Stale);
        ensure!(self.target(&latest)? == self.target(fenced)?, Refusal::Stale);
        ensure!(latest.log()?.fence == Fence::SourceToo, Refusal::Stale);
        Ok(())
    }

    async fn restore_settings(&mut self) -> Result<()> {
        if let Some(settings) = &self.settings {
            self.standby.restore_settings(settings).await?;
            self.settings = None;
        }
        Ok(())
    }

    /// Undoes as much as possible. Failures are only printed, so that they do not hide the original
    /// error.
    async fn undo(&mut self) {
        // ORDER: the fence is lifted first, because it blocks commits and the standby may no longer
        // answer.
        if let OwnFence::LiftedBy(order) = self.fence {
            match self.group.submit(order).await {
                Ok(_) => self.fence = OwnFence::NotSet,
                Err(error) => print_line(format!("cannot lift the fence: {error:#}")),
            }
        }

        if let Err(error) = self.undo_on_standby().await {
            print_line(format!(
                "cannot restore the standby, so check its postgresql.auto.conf and its slots: \
                 {error:#}"
            ));
        }
    }

    async fn undo_on_standby(&mut self) -> Result<()> {
        if self.settings.is_none() && self.created_slot.is_none() {
            return Ok(());
        }

        // An interrupted query leaves its connection unusable.
        self.standby = Standby::connect(self.endpoint).await?;
        self.restore_settings().await?;
        if let Some(slot) = self.created_slot.take() {
            self.standby.drop_slot(&slot).await?;
        }
        Ok(())
    }
}

fn unchanged(standby: &Endpoint) -> String {
    format!("nothing was changed, and {standby} cannot take over")
}

const fn why_stuck(replayed: u64, log: &Log, target: u64) -> Refusal {
    if replayed >= target {
        Refusal::NotConnecting
    } else if replayed >= log.end() {
        Refusal::GuaranteedLater { from: target, end: replayed }
    } else {
        Refusal::Stuck { at: replayed, end: target }
    }
}
