//! What is wrong with a cluster: a verdict, and one finding for each cause.
//!
//! `state`, `top`, the status page and the metrics all show an [`Assessment`], so they cannot
//! disagree. Whatever merely follows from a cause, as a failover does from a lost host, is an
//! effect within that finding.
//!
//! [`evidence`] puts the findings in order. They are worded in [`cluster`], [`expansion`],
//! [`hosts`], [`shards`] and [`instances`], and [`verdict`] sums them up in one line. Nothing here changes the cluster or
//! asks it anything.

mod cluster;
mod evidence;
mod expansion;
mod hosts;
mod instances;
mod shards;
mod verdict;
pub(super) mod wording;

use std::time::SystemTime;

use outrigger_cluster::internals::ArchiveReport;
use outrigger_cluster::internals::admin::{ClusterState, Diagnostics};
use serde::Serialize;

use self::evidence::Evidence;
use super::replicas::pairs;
use super::{archive, certificate_files};
use crate::cli::page::{Cell, Fact, Page};

/// How urgently something needs an administrator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::cli) enum Level {
    Ok,
    Warning,
    Critical,
}

/// A cause, and what to do about it.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct Finding {
    pub(in crate::cli) what: String,
    #[serde(rename = "where")]
    pub(super) place: String,
    pub(super) since: Option<String>,
    pub(super) why: String,
    /// What follows from it, the worst first.
    pub(super) effects: Vec<String>,
    /// What the administrator should do next.
    pub(super) next: String,
}

impl Finding {
    /// Returns a finding that has no known beginning and no effects.
    pub(super) fn new(
        what: impl Into<String>,
        place: impl Into<String>,
        why: impl Into<String>,
        next: impl Into<String>,
    ) -> Self {
        Self {
            what: what.into(),
            place: place.into(),
            since: None,
            why: why.into(),
            effects: Vec::new(),
            next: next.into(),
        }
    }

    pub(in crate::cli) fn facts(&self) -> Vec<Fact> {
        let mut facts = vec![
            Fact::new("What", "what", &self.what),
            Fact::new("Where", "where", &self.place),
            Fact::new("Since", "since", Cell::or_missing(self.since.as_ref(), "unknown")),
            Fact::new("Why", "why", &self.why),
        ];
        if !self.effects.is_empty() {
            facts.push(Fact::new("Means", "effects", Cell::Lines(self.effects.clone())));
        }

        facts.push(Fact::new("Next", "next", &self.next));
        facts
    }
}

/// The verdict on a cluster, with the findings behind it.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct Assessment {
    pub(in crate::cli) level: Level,
    /// One line with the name of the cluster and the worst fact about it.
    pub(in crate::cli) verdict: String,
    /// In the order in which an administrator should deal with them.
    pub(in crate::cli) findings: Vec<Finding>,
}

impl Assessment {
    /// `others` are findings that the coordinator cannot know of.
    pub(in crate::cli) fn new(
        state: &ClusterState,
        diagnostics: &Diagnostics,
        others: Vec<Finding>,
        now: SystemTime,
    ) -> Self {
        let (unused, used): (Vec<_>, _) = pairs(state).into_iter().partition(|pair| pair.is_unused);
        let evidence = Evidence { state, diagnostics, pairs: &used, unused_pairs: &unused, now };
        let report = ArchiveReport::of(diagnostics);

        let mut findings = evidence.findings();
        let archive_problems = report.iter().flat_map(archive::problems);
        findings.extend(archive_problems.map(|problem| problem.into_finding(now)));
        findings.extend(others);
        findings.extend(certificate_files::findings(state, diagnostics, now));
        findings.extend(certificate_files::expiring_on_hosts(diagnostics, now));

        let (level, condition) = evidence.verdict(&findings);
        let is_second_site = report.is_some_and(|report| report.settings.follow.is_some());
        let kind = if is_second_site { ", a read-only second site," } else { "" };
        Self { level, verdict: format!("Cluster {}{kind} {condition}", state.name), findings }
    }

    /// Returns whether the cluster needs an administrator, which calls for exit code 1.
    pub(in crate::cli) fn is_wrong(&self) -> bool {
        self.level != Level::Ok
    }

    pub(super) fn add_findings(&self, page: &mut Page) {
        if !self.findings.is_empty() {
            let blocks = self.findings.iter().map(Finding::facts).collect();
            page.rule().line("What to do, in this order").blocks("findings", blocks);
        }
    }
}

/// Adds the findings to the output of a command, and returns whether something is wrong.
pub(in crate::cli) fn add(
    page: &mut Page,
    state: &ClusterState,
    diagnostics: &Diagnostics,
) -> bool {
    let assessment = Assessment::new(state, diagnostics, Vec::new(), SystemTime::now());
    assessment.add_findings(page);
    assessment.is_wrong()
}
