//! What a node finds when it looks at itself, its group and the servers, for `state`, the metrics
//! and `/health`. Each node logs in to each server, so that a missing password or line of
//! `pg_hba.conf` shows before a failover needs it.

use std::path::PathBuf;

use futures_util::future::join_all;
use outrigger::NodeRole::{Primary, Witness};
use outrigger::{MemberStatus, NodeRole, ReadLevel};
use serde::{Deserialize, Serialize};

use super::survey::Survey;
use super::{ARCHIVE, Service};
use crate::log::{Fence, Log, Mode, Promise, Server, State, parse_names};
use crate::protocol::{Client, Endpoint, Purpose};
use crate::store::{Segments, Store};

/// Log that waits for the group, for the archive or in an idle slot is reported from this size on.
const BACKLOG_BYTES: u64 = 1 << 30;
/// The disk is reported at this multiple of `min_free_bytes`.
const SPACE_FACTOR: u64 = 8;

/// In the order of urgency. With the first two, commits wait or are unprotected already.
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
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    pub(crate) subject: String,
    pub(crate) message: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) findings: Vec<Finding>,
    pub(crate) role: NodeRole,
    pub(crate) mode: Option<Mode>,
    pub(crate) promise: Option<Promise>,
    /// The number of nodes on which the log is durable before it is acknowledged.
    pub(crate) copies: usize,
    pub(crate) log: Option<Extent>,
    pub(crate) nodes: Vec<MemberStatus>,
    pub(crate) servers: Vec<Server>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) timeline: u32,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) archived: u64,
    pub(crate) is_fenced: bool,
    pub(crate) directory: PathBuf,
}

impl Report {
    pub(super) async fn of(service: &Service) -> Self {
        let status = service.node.status().borrow().clone();
        // ORDER: the servers are asked afterwards, so that a healthy one is never behind the state.
        let (state, nodes) = tokio::join!(service.state(), service.node.members());
        let mut report = Self { role: status.role, copies: status.min_in_sync, ..Self::default() };
        report.check_nodes(service, nodes);
        match state {
            Ok(state) if state.mode.is_some() => report.check_servers(service, &state).await,
            Err(error) if status.group.is_some() => report.add(Kind::NotStreaming, "group", error),
            _ => report.add(Kind::NotStreaming, "group", "if it is new, run `outrigger-pg init`"),
        }
        report
    }

    pub(crate) fn add(&mut self, kind: Kind, subject: impl ToString, message: impl ToString) {
        let (subject, message) = (subject.to_string(), message.to_string());
        self.findings.push(Finding { kind, subject, message });
    }

    fn check_nodes(&mut self, service: &Service, nodes: Vec<MemberStatus>) {
        for node in &nodes {
            let problem = match (node.role, &node.trouble) {
                (None, _) => "the node does not answer; start it, or replace it",
                (_, Some(trouble)) => trouble,
                (Some(role), _) if role == Witness || node.is_in_sync => continue,
                _ => "the node is not in sync; it catches up by itself",
            };
            self.add(Kind::Node, &node.address, problem);
        }
        if self.copies == 1 && nodes.len() > 1 {
            self.add(Kind::Node, "group", "commits are acknowledged with only one copy");
        }
        let (free, least) = (service.free_bytes() >> 20, service.config.min_free_bytes >> 20);
        if free / SPACE_FACTOR < least {
            let message = format!("its disk has {free} MiB left, and commits stop at {least} MiB");
            self.add(Kind::Disk, &service.config.node.address, message);
        }
        self.nodes = nodes;
    }

    async fn check_servers(&mut self, service: &Service, state: &State) {
        let visit = async |server: &Endpoint| {
            Client::connect(server, Purpose::Standby("outrigger-pg", server.timeout)).await?;
            service.visit(server).await
        };
        let surveys = join_all(service.servers.iter().map(visit)).await;
        let (name, own) = (&service.stream_name(state), &service.config.node.address);
        let (failures, is_primary) = (service.failures.lock().clone(), self.role == Primary);
        let failure = |Survey { server, standbys, .. }: &Survey| {
            let is_source = state.log().is_ok_and(|log| log.source.address == server.address);
            let refusal = state.admit(server).err().map(|refusal| refusal.to_string());
            let reason = refusal.or(failures.get(&server.address).filter(|_| is_primary).cloned());
            reason.or((!is_source || !standbys.contains(name)).then(|| "it has no stream".into()))
        };
        let has_source = surveys.iter().flatten().any(|survey| failure(survey).is_none());
        let urgency = if has_source { Kind::Server } else { Kind::NotStreaming };
        self.mode = state.mode;
        let promise = state.log.as_ref().map(|log| log.promise.clone());
        self.promise = promise.filter(|_| state.promotion_target(true).is_ok());
        for (at, survey) in service.servers.iter().zip(surveys) {
            let cannot = |it| self.add(Kind::Login, at, format!("from node {own}: {it:#}"));
            let Ok(survey) = survey.map_err(cannot) else { continue };
            match (failure(&survey), state.log()) {
                (Some(reason), _) if !survey.server.is_standby => self.add(urgency, at, reason),
                (None, Ok(log)) => self.check_source(&survey, log, name),
                (_, Ok(log)) => self.check_standby(&survey, log),
                _ => {}
            }
            let is_unused = survey.server.is_standby || self.mode == Some(Mode::Observe);
            let is_old = |start| start + BACKLOG_BYTES < survey.server.flushed;
            if is_unused && survey.idle_slot.is_some_and(is_old) {
                self.add(Kind::Disk, at, "the group's unused slot fills its disk; drop the slot");
            }
            self.servers.push(survey.server);
        }
        if self.servers.iter().all(|server| server.is_standby) {
            let advice = "no primary is found; use `take-over` only if it is really lost";
            self.add(Kind::NotStreaming, "PostgreSQL", advice);
        }
        if let Ok(Ok(segments)) = service.node.read(ReadLevel::Local, Store::segments).await {
            self.check_archive(service, segments);
        }
    }

    fn check_source(&mut self, survey: &Survey, log: &Log, name: &str) {
        let Survey { server: server @ Server { promise, .. }, overrides, .. } = survey;
        let streams = survey.standbys.iter().filter(|it| *it == name).count();
        let (needed, listed) = parse_names(&survey.listed);
        let connected = survey.standbys.iter().filter(|it| listed.contains(it)).count();
        let is_near = log.end() >= log.promised_from && log.end() + BACKLOG_BYTES > server.flushed;
        let message = match (self.mode == Some(Mode::Observe), promise.is_given()) {
            (true, false) => return,
            (true, true) => "it waits for the group, which only observes; run `protect`".into(),
            (false, false) => format!("it does not wait for {name}: {promise}"),
            _ if connected < needed => "its commits wait: too few standbys are connected".into(),
            _ if streams > 1 => format!("another receiver is called {name}, too; rename it"),
            _ if !overrides.is_empty() => format!("synchronous_commit is not on for {overrides}"),
            _ if is_near && log.promise == *promise => return,
            _ => "the group is still catching up with it".into(),
        };
        self.promise = None;
        self.add(Kind::NotProtected, &server.address, message);
    }

    fn check_standby(&mut self, Survey { server, is_following, .. }: &Survey, log: &Log) {
        let message = match log.compare_history(server, server.flushed.min(log.end())) {
            Err(refusal) => refusal.to_string(),
            _ if server.flushed < log.start => "it lags so far that it needs the archive".into(),
            _ if !is_following => "the standby does not stream; its own log says why".into(),
            _ if server.flushed + BACKLOG_BYTES / 2 < log.end() => "it lags by over 512 MiB".into(),
            _ if server.promise.is_given() || !log.promise.is_given() => return,
            _ => format!("it would be unprotected as the primary: {}", server.promise),
        };
        self.add(Kind::Server, &server.address, message);
    }

    fn check_archive(&mut self, service: &Service, Segments { dir: directory, log, .. }: Segments) {
        let (Log { start, archived, .. }, end, timeline) = (log.clone(), log.end(), log.timeline());
        let (backlog, is_fenced) = (end - archived, log.fence == Fence::SourceToo);
        let slow = (backlog > BACKLOG_BYTES).then(|| "it is falling behind".to_owned());
        if let Some(reason) = service.failures.lock().get(ARCHIVE).cloned().or(slow) {
            self.add(Kind::Archive, ARCHIVE, format!("{} MiB wait; {reason}", backlog >> 20));
        }
        self.log = Some(Extent { timeline, start, end, archived, is_fenced, directory });
    }
}
