//! `outrigger-pg state`: the verdict, what needs attention, and the nodes and servers.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use outrigger::NodeRole;
use outrigger::wal::Lsn;
use tokio::time::{Instant, sleep};

use super::group::Group;
use super::say;
use crate::log::{Mode, Server};
use crate::service::{Kind, Report, Request};

#[derive(clap::Args)]
pub(super) struct Check {
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Wait up to this long until nothing needs attention
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u32,
}

impl Check {
    pub(super) async fn run(self, group: &Group) -> Result<bool> {
        let deadline = Instant::now() + Duration::from_secs(self.wait.into());
        let mut report = collect(group).await;
        while Instant::now() < deadline && !report.as_ref().is_ok_and(|it| it.findings.is_empty()) {
            sleep(Duration::from_millis(250)).await;
            report = collect(group).await;
        }
        let report = report?;
        say(if self.json { serde_json::to_string(&report)? } else { describe(&report) });
        Ok(report.findings.is_empty())
    }
}

/// The best informed node speaks for the group, and the others only for themselves.
pub(super) async fn collect(group: &Group) -> Result<Report> {
    let asked = group.peers.iter().map(|node| group.ask::<Report>(node, &Request::Report));
    let mut answers = Vec::from_iter(group.peers.iter().zip(join_all(asked).await));
    let rank = |it: &Report| (it.mode.is_some(), it.role == NodeRole::Primary, it.nodes.len());
    answers.sort_by_key(|(_, answer)| answer.as_ref().ok().map(rank));
    let mut best = answers.pop().context("no node is named")?.1.context("no node answers")?;
    for (node, answer) in answers {
        let answer = answer.map_err(|error| best.add(Kind::Node, node, format!("{error:#}")));
        let findings = answer.into_iter().flat_map(|report| report.findings);
        best.findings.extend(findings.filter(|it| matches!(it.kind, Kind::Login | Kind::Disk)));
    }
    let unknown = best.nodes.iter().find(|it| !group.peers.contains(&it.address)).cloned();
    unknown.inspect(|it| best.add(Kind::Node, &it.address, "this node is missing in `peers`"));
    best.findings.sort_by_key(|it| (it.kind, it.subject.clone()));
    best.findings.dedup_by_key(|it| (it.kind, it.subject.clone()));
    Ok(best)
}

pub(super) fn describe(report: &Report) -> String {
    let Report { findings, mode, promise, copies, log, nodes, servers, .. } = report;
    let mut text = String::from(match findings.first().map(|finding| finding.kind) {
        Some(Kind::NotStreaming) => "not streaming",
        Some(Kind::NotProtected) => "not protected",
        Some(_) => "needs attention",
        None if *mode == Some(Mode::Observe) => "observing",
        None => "protected",
    });
    text.extend(findings.iter().map(|it| format!("\n  - {}: {}", it.subject, it.message)));
    text += &promise.as_ref().map_or("\n\npromise  none".into(), |it| format!("\n\npromise  {it}"));
    if let Some(log) = log {
        let [start, end, archived] = [log.start, log.end, log.archived].map(Lsn);
        let (timeline, fence) = (log.timeline, if log.is_fenced { ", fenced" } else { "" });
        text += &format!("\nlog      {start} to {end}, timeline {timeline}{fence}");
        text += &format!("\nfiles    {}, archived to {archived}", log.directory.display());
        text += &format!("\ncopies   {copies} before a commit is acknowledged");
    }
    for node in nodes {
        let role = node.role.map_or("down".into(), |role| format!("{role:?}").to_lowercase());
        text += &format!("\nnode     {}  {role}", node.address);
    }
    for Server { address, is_standby, flushed, history, .. } in servers {
        let (role, at) = (if *is_standby { "standby" } else { "primary" }, Lsn(*flushed));
        text += &format!("\nserver   {address}  {role} at {at}, timeline {}", history.timeline());
    }
    text
}
