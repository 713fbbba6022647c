//! `outrigger-pg state`: the verdict, what needs attention, and the nodes and servers.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use outrigger::NodeRole;
use outrigger::wal::Lsn;
use outrigger_input::parse_seconds;
use tokio::time::{Instant, sleep};

use super::group::Group;
use super::{Verdict, print_line};
use crate::log::{Mode, Refusal, Server};
use crate::service::{Kind, Report, Request};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub(super) struct Check {
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Wait up to this long until nothing needs attention
    #[arg(long, value_name = "SECONDS", default_value = "0", value_parser = parse_seconds)]
    wait: Duration,
}

impl Check {
    pub(super) async fn run(self, group: &Group) -> Result<Verdict> {
        let began = Instant::now();
        let report = loop {
            match collect(group).await {
                Ok(report) if report.findings.is_empty() => break report,
                outcome if began.elapsed() >= self.wait => break outcome?,
                _ => sleep(POLL_INTERVAL).await,
            }
        };

        if self.json {
            print_line(serde_json::to_string(&report)?);
        } else {
            print_line(describe(&report));
        }
        Ok(if report.findings.is_empty() { Verdict::Good } else { Verdict::Wrong })
    }
}

/// Merges the reports of all nodes. The group's state comes from the best-informed node, and the
/// others contribute only findings about their own logins, disks, certificates and observations.
pub(super) async fn collect(group: &Group) -> Result<Report> {
    let requests = group.peers.iter().map(|node| group.ask::<Report>(node, &Request::Report));
    let mut answers: Vec<_> = group.peers.iter().zip(join_all(requests).await).collect();

    answers.sort_by_key(|(_, answer)| answer.as_ref().ok().map(knowledge));
    let (_, best) = answers.pop().context("no node is named")?;
    let mut merged = best.context("no node answers")?;

    for (node, answer) in answers {
        match answer {
            Ok(Report { mut findings, is_watching, .. }) => {
                merged.is_watching |= is_watching;
                findings.retain(|finding| {
                    matches!(
                        finding.kind,
                        Kind::Login | Kind::Disk | Kind::Certificate | Kind::Watch
                    )
                });
                merged.findings.extend(findings);
            }
            Err(error) => merged.add(Kind::Node, node, format!("{error:#}")),
        }
    }

    if merged.guarantee.is_some() && !merged.is_watching {
        merged.guarantee = None;
        merged.add(Kind::NotProtected, "take-over", Refusal::Unwatched);
    }

    if let Some(unlisted) = merged.nodes.iter().find(|node| !group.peers.contains(&node.address)) {
        let address = unlisted.address.clone();
        merged.add(Kind::Node, address, "add this node to `peers` on the host of this command");
    }

    merged.check_certificate("this command", group.tls.as_deref());

    merged.findings.sort_by_key(|finding| (finding.kind, finding.subject.clone()));
    merged.findings.dedup_by_key(|finding| (finding.kind, finding.subject.clone()));
    Ok(merged)
}

/// Ranks a report by how much its node knows. One that is cut off from PostgreSQL's primary must
/// not declare it lost, even if it is the group's primary.
fn knowledge(report: &Report) -> impl Ord + use<> {
    let has_read_state = report.mode.is_some();
    let is_primary = report.role == NodeRole::Primary;
    let primaries_seen = report.servers.iter().filter(|server| !server.is_standby).count();
    (has_read_state, primaries_seen, is_primary, report.nodes.len())
}

/// Formats a report whose most urgent finding comes first, as after [`collect`].
pub(super) fn describe(report: &Report) -> String {
    let verdict = match report.findings.first().map(|finding| finding.kind) {
        Some(Kind::NotStreaming) => "not streaming",
        Some(Kind::NotProtected) => "not protected",
        Some(_) => "needs attention",
        None if report.mode == Some(Mode::Observe) => "observing",
        None => "protected",
    };
    let mut lines = vec![verdict.to_owned()];
    for finding in &report.findings {
        lines.push(format!("  - {}: {}", finding.subject, finding.message));
    }
    lines.push(String::new());

    match &report.guarantee {
        Some(guarantee) => lines.push(format!("guarantee  {guarantee}")),
        None => lines.push("guarantee  none".to_owned()),
    }

    for note in &report.notes {
        lines.push(format!("note     {}: {}", note.subject, note.message));
    }

    if let Some(log) = &report.log {
        let range = format!("{} to {}", Lsn(log.start), Lsn(log.end));
        let fence = if log.is_fenced { ", fenced" } else { "" };
        let directory = log.directory.display();
        lines.push(format!("log      {range}, timeline {}{fence}", log.timeline));
        lines.push(match log.archived {
            Some(archived) => format!("files    {directory}, archived to {}", Lsn(archived)),
            None => format!("files    {directory}, no archive"),
        });
        lines.push(format!("copies   {} before a commit is acknowledged", report.copies));
    }

    for node in &report.nodes {
        let role = match node.role {
            Some(role) => format!("{role:?}").to_lowercase(),
            None => "down".to_owned(),
        };
        lines.push(format!("node     {}  {role}", node.address));
    }

    for Server { address, is_standby, flushed, history, .. } in &report.servers {
        let role = if *is_standby { "standby" } else { "primary" };
        let timeline = history.timeline();
        lines.push(format!("server   {address}  {role} at {}, timeline {timeline}", Lsn(*flushed)));
    }

    lines.join("\n")
}
