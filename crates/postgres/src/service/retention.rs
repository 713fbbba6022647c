//! Tells the group what its servers need, frees the space of trimmed log, and reports what the
//! budget, the disk or the archive put at risk. `log/trimming.rs` decides what stays.

use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use outrigger::wal::Lsn;
use outrigger::{ReadLevel, WriteOptions};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::archive_command::OVERDUE;
use super::survey::Survey;
use super::{ARCHIVE, Kind, Primary, Report, Service};
use crate::log::{
    Checkpoint, Command, CommitWait, Log, LogLocation, Mode, Policy, State, Uncovered, WhenFull,
    parse_position,
};
use crate::protocol::{Client, Endpoint, Purpose};
use crate::store::{Segments, Store};
use crate::version;

const VISIT_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CHECKPOINT: &str = "select checkpoint_lsn, redo_lsn from pg_control_checkpoint()";

/// Runs on every node, and keeps the group's record of this node's settings up to date.
pub(super) async fn declare_policy(service: &Service) {
    loop {
        // This fails while the group has no log or no primary, which the report says already.
        declare_if_changed(service).await.ok();
        sleep(POLL_INTERVAL).await;
    }
}

async fn declare_if_changed(service: &Service) -> Result<()> {
    let state = service.node.read(ReadLevel::Local, Store::state).await?;
    let retention = &state.log()?.retention;
    let node = service.config.node.address.clone();
    let policy = own_policy(service);
    let when_full = service.config.when_full;

    let lowest_version = service.node.status().borrow().command_version;
    let can_choose = lowest_version.is_none_or(|lowest| lowest >= version::DECLARE);
    let is_declared = retention.declared.get(&node) == Some(&policy)
        && (!can_choose || retention.waiting.choices.get(&node) == Some(&when_full));
    if is_declared && retention.policy.as_ref() == Some(&policy) && !is_overruled(service, &state) {
        return Ok(());
    }

    let members: Vec<String> =
        service.node.members().await.into_iter().map(|member| member.address).collect();
    let has_removed_node = retention.declared.keys().any(|other| !members.contains(other));
    if !members.contains(&node) || (is_declared && !has_removed_node) {
        return Ok(());
    }

    if can_choose {
        let command = Command::Declare { node, policy, when_full, members };
        let options = WriteOptions::new().require_version(version::DECLARE);
        service.node.write_with(command, options).await?.reply?;
    } else {
        service.node.write(Command::Retain { node, policy, members }).await??;
    }
    Ok(())
}

/// Returns whether this node would discard, but the group waits because another node would.
fn is_overruled(service: &Service, state: &State) -> bool {
    service.config.when_full == WhenFull::Discard
        && state.log().is_ok_and(|log| log.retention.when_full() == WhenFull::Wait)
}

/// On the group's primary: records the servers' needs.
pub(super) async fn run(service: &Service, _: &Primary) -> Result<()> {
    service.state().await?.log()?;

    // A server that cannot be queried keeps its recorded position, and the report lists it.
    join_all(service.servers.iter().map(|server| record_need(service, server))).await;
    sleep(VISIT_INTERVAL).await;
    Ok(())
}

/// Runs on every node while the group is full, so that commits resume soon after the standby has
/// advanced, even if the group's primary cannot reach it.
pub(super) async fn poll_blocking_standbys(service: &Service) {
    loop {
        sleep(POLL_INTERVAL).await;

        let Ok(state) = service.node.read(ReadLevel::Local, Store::state).await else { continue };
        let Some(log) = &state.log else { continue };
        let blocking = service.servers.iter().filter(|server| {
            let address = server.to_string();
            log.blocking_standbys().any(|standby| standby == address)
        });
        join_all(blocking.map(|server| record_need(service, server))).await;
    }
}

/// Runs on every node, and logs when commits begin to wait at `max_log_bytes`, and when that ends.
pub(super) async fn log_commit_waits(service: &Service) {
    let mut logged = None;
    loop {
        sleep(POLL_INTERVAL).await;

        let Ok(state) = service.node.read(ReadLevel::Local, Store::state).await else { continue };
        let latest = CommitWait::of(&state);
        if latest == logged {
            continue;
        }

        match &latest {
            Some(wait) => tracing::warn!(
                cause = wait.cause.name(),
                standbys = ?wait.standbys,
                max_log_bytes = wait.max_log_bytes,
                remedies = ?wait.remedies,
                "{wait}"
            ),
            None => tracing::info!("commits no longer wait at `max_log_bytes`"),
        }
        logged = latest;
    }
}

fn own_policy(service: &Service) -> Policy {
    Policy {
        max_log_bytes: service.config.max_log_bytes,
        has_archive: service.config.archive_command.is_some(),
        servers: service.servers.iter().map(ToString::to_string).collect(),
    }
}

async fn record_need(service: &Service, endpoint: &Endpoint) -> Result<()> {
    let server = service.visit(endpoint).await?.server;
    let state = service.state().await?;
    let log = state.log()?;

    let need = if server.is_standby {
        log.need_of_standby(&server)
    } else {
        log.need_of_source(&server, latest_checkpoint(endpoint).await?)
    };

    if let Some(from) = need
        && !log.has_need(&server.address, from)
    {
        let command = Command::Need { resets: state.resets, server: server.address, from };
        service.node.write(command).await??;
    }
    Ok(())
}

async fn latest_checkpoint(server: &Endpoint) -> Result<Checkpoint> {
    let mut client = Client::connect(server, Purpose::Sql).await?;
    let [record, redo] = client.row(CHECKPOINT).await?;
    Ok(Checkpoint { record: parse_position(&record)?, redo: parse_position(&redo)? })
}

/// Takes a snapshot after each trim. Only a snapshot removes trimmed files, and none would come by
/// itself while no log arrives.
pub(super) async fn remove_trimmed(service: &Service) {
    let mut removed_before = None;
    loop {
        sleep(POLL_INTERVAL).await;

        let Ok(state) = service.node.read(ReadLevel::Local, Store::state).await else { continue };
        let start = state.log.map(|log| log.start);
        if start != removed_before && service.node.take_snapshot().await.is_ok() {
            removed_before = start;
        }
    }
}

impl Report {
    pub(super) fn check_commit_wait(&mut self, state: &State) {
        let Some(wait) = CommitWait::of(state) else { return };
        self.add(Kind::NotStreaming, "max_log_bytes", &wait);
        self.commits_wait = Some(wait);
    }

    /// Reports that a failover could promote a server for which the group keeps no log.
    pub(super) fn check_coverage<'a>(
        &mut self,
        service: &Service,
        state: &State,
        surveys: impl Iterator<Item = &'a Survey>,
    ) {
        // An observer promises nothing about a failover.
        if state.mode != Some(Mode::Protect) {
            return;
        }

        let own = own_policy(service);
        let in_force = state.log.as_ref().and_then(|log| log.retention.policy.as_ref());
        let receivers = surveys.flat_map(|survey| &survey.receivers);
        let Some(uncovered) = Uncovered::find(in_force.unwrap_or(&own), receivers) else { return };

        let kind = match uncovered {
            Uncovered::NoStandby => Kind::NotProtected,
            // A listed standby can still take over with every commit.
            Uncovered::UnlistedStandby { .. } => Kind::Server,
        };
        self.add(kind, "postgresql", uncovered);
    }

    /// Reports each listed server whose log is trimmed or fills much of the budget, also if it is
    /// away. The servers must have been surveyed after `log` was read.
    pub(super) fn check_needs(&mut self, log: &Log) {
        let Some(budget) = log.budget() else { return };
        let at_budget =
            if log.waits_for_standbys(self.mode) { "makes commits wait" } else { "trims them" };

        for (address, &recorded) in &log.retention.needs {
            if *address == log.source.address {
                continue;
            }
            let surveyed = self.servers.iter().find(|server| server.address == *address);
            let need = surveyed.and_then(|server| log.need_of_standby(server)).unwrap_or(recorded);

            let gap = format!(
                "the server needs the log from {}, but the group's starts at {}",
                Lsn(need),
                Lsn(log.start)
            );
            let lag = log.end().saturating_sub(need);

            match log.location_of(need) {
                LogLocation::Discarded => {
                    let is_protecting = self.mode == Some(Mode::Protect);
                    let kind = if is_protecting { Kind::NotProtected } else { Kind::Server };
                    let message = format!(
                        "{gap}, and the rest was not archived, so it cannot take over. Let it \
                         catch up with the primary, rebuild it, or remove it from `postgresql`"
                    );
                    self.guarantee = None;
                    self.add(kind, address, message);
                }
                LogLocation::InArchive => {
                    let message = format!("{gap}; it needs the archive to catch up");
                    self.add(Kind::Server, address, message);
                }
                LogLocation::InGroup if lag > budget / 2 => {
                    let message = format!(
                        "the group holds {} MiB for this server, and {at_budget} at {} MiB \
                         (`max_log_bytes`)",
                        lag >> 20,
                        budget >> 20
                    );
                    self.add(Kind::Server, address, message);
                }
                LogLocation::InGroup if surveyed.is_none() => {
                    let message = format!("the group keeps the {} MiB that it needs", lag >> 20);
                    self.note(address, message);
                }
                LogLocation::InGroup => {}
            }
        }
    }

    /// Checks that this node has the group's settings, and the space that they may take.
    pub(super) async fn check_space(&mut self, service: &Service) {
        let state = service.node.read(ReadLevel::Local, Store::state).await.unwrap_or_default();
        let log = state.log.as_ref();
        let config = &service.config;
        let node = &config.node.address;

        let budget = log.and_then(Log::budget).unwrap_or(config.max_log_bytes);
        let held = log.map_or(0, |log| log.end() - log.start);
        let growth = budget.saturating_sub(held).saturating_add(config.overhead_bytes());
        let free = service.free_bytes();
        if free < growth {
            let message = format!(
                "the disk has {} MiB left, but the node may take {} MiB more; make room, or \
                 lower `max_log_bytes`",
                free >> 20,
                growth >> 20
            );
            self.add(Kind::Disk, node, message);
        }

        let in_force = log.and_then(|log| log.retention.policy.as_ref());
        if in_force.is_some_and(|policy| *policy != own_policy(service))
            || is_overruled(service, &state)
        {
            let message = "this node would keep less log than another one; give all \
                nodes the same `max_log_bytes`, `when_full`, `archive_command` and `postgresql`";
            self.add(Kind::Disk, node, message);
        }
    }

    /// Reports an archive that fails or falls behind. The age is that of a file, so every node
    /// knows it, and it outlasts a switchover.
    pub(super) async fn check_archive(&mut self, service: &Service, segments: &Segments) {
        let log = &segments.log;
        let age = unarchived_age(segments).await.unwrap_or_default();

        let reason = match service.failures.lock().get(ARCHIVE) {
            Some(reason) => reason.clone(),
            None if age > OVERDUE => "archive_command hangs or is too slow".to_owned(),
            None => return,
        };
        let message = format!(
            "{} MiB wait, the oldest segment for {} s; {reason}",
            (log.end() - log.archived) >> 20,
            age.as_secs()
        );
        self.add(Kind::Archive, ARCHIVE, message);
    }
}

/// Returns for how long the next segment to archive has been finished on this node.
async fn unarchived_age(segments: &Segments) -> Option<Duration> {
    let log = &segments.log;
    let segment = log.source.system.segment(log.archived);
    if !log.has_archive() || segment.end > log.end() {
        return None;
    }

    let path = segments.path(segment.start);
    let modified = spawn_blocking(move || path.metadata()?.modified()).await.ok()?;
    modified.ok()?.elapsed().ok()
}
