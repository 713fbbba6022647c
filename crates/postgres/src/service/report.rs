//! A node's report on itself, its group and the servers, used by `state`, the metrics and
//! `/health`. Each node logs in to each server, so that a missing password or line of `pg_hba.conf`
//! shows before a failover needs it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use outrigger::{MemberStatus, NodeRole, ReadLevel};
use serde::{Deserialize, Serialize};

use super::survey::{Survey, TRIAL_NAME};
use super::{ARCHIVE, Service};
use crate::certificates::expiry_warning;
use crate::log::{
    CommitGuarantee, CommitWait, Fence, Log, Mode, PrimaryTask, Refusal, Server, StandbyNames,
    State, TakeOverCheck,
};
use crate::protocol::{Client, Endpoint, Purpose};
use crate::store::{Segments, Store};
use crate::version;

/// Log that waits for the group or in an idle slot is reported from this size on.
const BACKLOG_BYTES: u64 = 1 << 30;
/// A standby is reported when it is further behind the group than this.
const STANDBY_LAG_BYTES: u64 = BACKLOG_BYTES / 2;

/// Ordered by urgency. The first two mean that commits are already blocked or unprotected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    NotStreaming,
    NotProtected,
    Node,
    Login,
    Server,
    Disk,
    Archive,
    Certificate,
    Watch,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    pub(crate) subject: String,
    pub(crate) message: String,
}

/// Something worth knowing that may well be intended, so it does not change the verdict.
#[derive(Serialize, Deserialize)]
pub(crate) struct Note {
    pub(crate) subject: String,
    pub(crate) message: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) findings: Vec<Finding>,
    pub(crate) notes: Vec<Note>,
    pub(crate) role: NodeRole,
    pub(crate) mode: Option<Mode>,
    pub(crate) guarantee: Option<CommitGuarantee>,
    /// Whether the node has seen the source wait since it started. One such node is enough.
    pub(crate) is_watching: bool,
    /// The number of nodes on which the log is durable before it is acknowledged.
    pub(crate) copies: usize,
    pub(crate) log: Option<Extent>,
    pub(crate) nodes: Vec<MemberStatus>,
    pub(crate) servers: Vec<Server>,
    /// Present while commits wait because the group is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) commits_wait: Option<CommitWait>,
}

/// How much of the log a node has, and where.
#[derive(Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) timeline: u32,
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// `None` without an archive.
    pub(crate) archived: Option<u64>,
    pub(crate) is_fenced: bool,
    pub(crate) directory: PathBuf,
}

impl Report {
    pub(super) async fn of(service: &Service) -> Self {
        let status = service.node.status().borrow().clone();
        let mut report = Self { role: status.role, copies: status.min_in_sync, ..Self::default() };

        // ORDER: the servers are asked afterwards, so that a healthy one is never behind the state.
        let (state, nodes) = tokio::join!(service.state(), service.node.members());
        let node = &service.config.node;
        report.check_certificate(&node.address, node.tls.as_ref().and_then(|tls| tls.directory()));
        report.check_nodes(nodes);
        report.check_space(service).await;

        match state {
            Ok(state) if state.mode.is_some() => {
                report.mode = state.mode;
                report.check_servers(service, &state).await;
                if let Some(log) = &state.log {
                    report.check_needs(log);
                }
                report.check_commit_wait(&state);
                report.check_log(service).await;
                report.check_watch(service, &state);
                report.check_switchover_requests(&state);
            }
            Err(error) if status.group.is_some() => report.add(Kind::NotStreaming, "group", error),
            _ => report.add(Kind::NotStreaming, "group", "if it is new, run `outrigger-pg init`"),
        }
        report
    }

    /// Returns whether commits are neither blocked nor unprotected.
    pub(super) fn is_healthy(&self) -> bool {
        self.findings.iter().all(|finding| finding.kind > Kind::NotProtected)
    }

    pub(crate) fn add(&mut self, kind: Kind, subject: impl ToString, message: impl ToString) {
        self.findings.push(Finding {
            kind,
            subject: subject.to_string(),
            message: message.to_string(),
        });
    }

    pub(super) fn note(&mut self, subject: impl ToString, message: impl ToString) {
        self.notes.push(Note { subject: subject.to_string(), message: message.to_string() });
    }

    pub(crate) fn check_certificate(&mut self, owner: &str, dir: Option<&Path>) {
        if let Some(warning) = dir.and_then(expiry_warning) {
            self.add(Kind::Certificate, owner, warning);
        }
    }

    /// The other nodes that have observed the source could be lost together with the primary.
    fn check_watch(&mut self, service: &Service, state: &State) {
        let Some(log) = &state.log else { return };
        let Ok(from) = service.observations.lock().watched_from(log) else { return };
        self.is_watching = true;

        if self.log.as_ref().is_some_and(|latest| latest.end < from) {
            let message = "the group lacks log from before this node began to watch the primary";
            self.add(Kind::Watch, &service.config.node.address, message);
        }
    }

    /// The archive may still be failing after a switchover, although the new primary does not know
    /// the cause.
    fn check_switchover_requests(&mut self, state: &State) {
        let is_reported = self.findings.iter().any(|finding| finding.kind == Kind::Archive);
        if state.switchover_requests.is_failing(PrimaryTask::Archive) && !is_reported {
            let message =
                "the archive has not caught up since it failed; the nodes have logged why";
            self.add(Kind::Archive, ARCHIVE, message);
        }
    }

    /// An open stream can keep working when a new login would fail, for lack of a password or a
    /// free walsender.
    fn add_missing_primary(&mut self, service: &Service, state: &State) {
        if self.role == NodeRole::Primary && service.is_streaming.load(Ordering::Relaxed) {
            let message = "the primary streams, but the group cannot log in to check it";
            self.guarantee = None;
            self.add(Kind::NotProtected, "PostgreSQL", message);
        } else {
            let advice = if state.log.is_some() {
                "no primary is found; use `take-over` only if it is really lost"
            } else {
                "the group has not yet logged in to a primary"
            };
            self.add(Kind::NotStreaming, "PostgreSQL", advice);
        }
    }

    fn check_nodes(&mut self, nodes: Vec<MemberStatus>) {
        for node in &nodes {
            if let Some(problem) = node_problem(node) {
                self.add(Kind::Node, &node.address, problem);
            }
        }

        if self.copies == 1 && nodes.len() > 1 {
            self.add(Kind::Node, "group", "commits are acknowledged with only one copy");
        }
        self.nodes = nodes;
    }

    async fn check_servers(&mut self, service: &Service, state: &State) {
        let surveys = join_all(
            service.servers.iter().map(|server| log_in_and_survey(service, server, state)),
        )
        .await;

        // Only the group's primary streams, so only its failures are current.
        let failures = if self.role == NodeRole::Primary {
            service.failures.lock().clone()
        } else {
            BTreeMap::new()
        };
        let name = service.stream_name(state);
        let problem_of = |survey: &Survey| stream_problem(survey, state, &name, &failures);

        // A primary without a stream is less urgent while another one has it.
        let source = surveys.iter().flatten().find(|survey| problem_of(survey).is_none());
        let urgency = if source.is_some() { Kind::Server } else { Kind::NotStreaming };

        if let Some(log) = &state.log
            && state.promotion_target(true).is_ok()
        {
            self.guarantee = Some(log.guarantee.clone());
        }

        if state.promotion_target(true) == Err(Refusal::NewGeneration) {
            self.add(Kind::NotProtected, "generation", Refusal::NewGeneration);
        }

        for (endpoint, survey) in service.servers.iter().zip(&surveys) {
            let survey = match survey {
                Ok(survey) => survey,
                Err(error) => {
                    let node = &service.config.node.address;
                    self.add(Kind::Login, endpoint, format!("from node {node}: {error:#}"));
                    continue;
                }
            };

            if survey.server.is_standby {
                if let Some(log) = &state.log
                    && let Some(problem) = standby_problem(survey, source, log)
                {
                    self.add(Kind::Server, endpoint, problem);
                }
                self.report_take_over_check(&survey.server.address, state);
            } else if let Some(problem) = problem_of(survey) {
                self.add(urgency, endpoint, problem);
            } else if let Some(problem) = protection_problem(survey, state, &name) {
                self.guarantee = None;
                self.add(Kind::NotProtected, endpoint, problem);
            }

            self.check_overrides(survey);
            self.check_slot(survey);
            self.servers.push(survey.server.clone());
        }

        if self.servers.iter().all(|server| server.is_standby) {
            self.add_missing_primary(service, state);
        }
        self.check_coverage(service, state, surveys.iter().flatten());
    }

    fn report_take_over_check(&mut self, standby: &str, state: &State) {
        match state.take_over_checks.get(standby) {
            _ if state.mode == Some(Mode::Observe) => {}
            Some(TakeOverCheck::Passed) => {}
            Some(TakeOverCheck::Failed { reason }) => {
                let message =
                    format!("`take-over --check` has failed and must be repeated: {reason}");
                self.add(Kind::Server, standby, message);
            }
            None => {
                let message = "a failover is untried; run `outrigger-pg take-over --check` there";
                self.add(Kind::Server, standby, message);
            }
        }
    }

    /// Any role may waive the guarantee for its own commits, which does not affect other roles.
    fn check_overrides(&mut self, survey: &Survey) {
        let Survey { server, overrides, .. } = survey;
        if !server.is_standby && !overrides.is_empty() {
            self.note(&server.address, format!("synchronous_commit is not on for {overrides}"));
        }
    }

    fn check_slot(&mut self, survey: &Survey) {
        let server = &survey.server;
        let is_unused = server.is_standby || self.mode == Some(Mode::Observe);
        let is_old = survey.idle_slot.is_some_and(|start| start + BACKLOG_BYTES < server.flushed);

        if is_unused && is_old {
            let message = "the group's unused slot fills the server's disk; drop the slot";
            self.add(Kind::Disk, &server.address, message);
        }

        if !survey.keeps_log {
            let message = "wal_keep_size is 0, so pg_rewind may not find its log after a failover";
            self.note(&server.address, message);
        }

        for limit in &survey.slot_limits {
            let message = format!(
                "{limit}; if the group's slot exceeds that, commits stop until you restore the log \
                 or reset"
            );
            self.note(&server.address, message);
        }
    }

    /// Records the extent of this node's log, and checks that the archive keeps up with it.
    async fn check_log(&mut self, service: &Service) {
        let segments = service.node.read(ReadLevel::Local, Store::segments).await;
        let Ok(Ok(segments)) = segments else { return };
        self.check_archive(service, &segments).await;

        let Segments { dir, log, .. } = segments;
        self.log = Some(Extent {
            timeline: log.timeline(),
            start: log.start,
            end: log.end(),
            archived: log.has_archive().then_some(log.archived),
            is_fenced: log.fence == Fence::SourceToo,
            directory: dir,
        });
    }
}

/// Tries both logins that the receiver needs, because `pg_hba.conf` has separate lines for them.
async fn log_in_and_survey(
    service: &Service,
    server: &Endpoint,
    state: &State,
) -> anyhow::Result<Survey> {
    let as_standby = Purpose::Standby { name: TRIAL_NAME, timeout: server.timeout };
    Client::connect(server, as_standby).await?;

    let survey = service.visit(server).await?;
    if let Some(log) = &state.log {
        service.record_observation(&survey, log);
    }
    Ok(survey)
}

fn node_problem(node: &MemberStatus) -> Option<String> {
    let Some(readiness) = node.readiness else {
        return Some("the node does not answer; start it, or replace it".into());
    };

    let is_mirror = node.role == Some(NodeRole::Mirror);
    if let Some(trouble) = &node.trouble {
        Some(trouble.clone())
    } else if !readiness.is_ready() {
        Some(format!("the node is not ready: {readiness}"))
    } else if is_mirror && node.is_in_sync.is_none() {
        Some("it is unknown whether the node is in sync, because no primary answers".into())
    } else if is_mirror && node.is_in_sync == Some(false) {
        Some("the node is not in sync; it catches up by itself".into())
    } else if node.command_version.is_some_and(|theirs| theirs != version::COMMANDS) {
        Some(
            "the node has another version of the group's commands; run one release on all nodes"
                .into(),
        )
    } else {
        None
    }
}

/// Returns why the group, which streams as `name`, receives no log from this server.
fn stream_problem(
    survey: &Survey,
    state: &State,
    name: &str,
    failures: &BTreeMap<String, String>,
) -> Option<String> {
    let server = &survey.server;
    if let Err(refusal) = state.admit(server) {
        return Some(refusal.to_string());
    }
    if let Some(reason) = failures.get(&server.address) {
        return Some(reason.clone());
    }

    let is_source = state.log().is_ok_and(|log| log.source.address == server.address);
    let is_connected = survey.standbys.iter().any(|standby| standby == name);
    if !is_source || !is_connected {
        return Some("the server has no stream to the group".into());
    }
    None
}

/// Returns why the commits of the source wait or are unprotected, although it streams.
fn protection_problem(survey: &Survey, state: &State, name: &str) -> Option<String> {
    let Survey { server, standbys, listed, .. } = survey;
    let log = state.log.as_ref()?;

    if state.mode == Some(Mode::Observe) {
        if server.guarantee.is_given() {
            return Some("commits wait for the group, which only observes; run `protect`".into());
        }
        return None;
    }
    if !server.guarantee.is_given() {
        let mut problem = format!("the primary does not wait for {name}: {}", server.guarantee);
        if survey.has_patroni && listed.is_empty() {
            problem += "; Patroni removes that setting before its version 3.3.2, and with \
                        synchronous_mode";
        }
        return Some(problem);
    }

    let StandbyNames { needed, names } = StandbyNames::parse(listed);
    let connected = standbys.iter().filter(|standby| names.contains(standby)).count();
    if connected < needed {
        return Some(format!(
            "commits wait: too few standbys are connected ({connected} of {needed})"
        ));
    }
    if standbys.iter().filter(|standby| *standby == name).count() > 1 {
        return Some(format!("another receiver is called {name}, too; rename it"));
    }

    let has_caught_up = log.guarantee == server.guarantee
        && log.end() >= log.guaranteed_from
        && log.end() + BACKLOG_BYTES > server.flushed;
    if !has_caught_up {
        return Some("the group is still catching up with the primary".into());
    }
    None
}

/// Returns what would hinder a failover to this standby.
fn standby_problem(survey: &Survey, source: Option<&Survey>, log: &Log) -> Option<String> {
    let server = &survey.server;
    if let Err(refusal) = log.compare_history(server, server.flushed.min(log.end())) {
        return Some(refusal.to_string());
    }
    if let Some(obstacle) = survey.inspection.obstacle(source.map(|source| &source.inspection)) {
        return Some(obstacle.to_string());
    }
    if !survey.is_following {
        return Some(match survey.primary_slot.as_str() {
            "" => "the standby does not stream; its own log says why".into(),
            slot => format!(
                "the standby does not stream; if its primary has the slot {slot}, see its own log"
            ),
        });
    }

    let lag = log.end().saturating_sub(server.flushed);
    if lag > STANDBY_LAG_BYTES {
        return Some(format!("the standby lags by {} MiB", lag >> 20));
    }
    if log.guarantee.is_given() && !server.guarantee.is_given() {
        return Some(format!(
            "the standby would be unprotected as the primary: {}",
            server.guarantee
        ));
    }
    None
}
