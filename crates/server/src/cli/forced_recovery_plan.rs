//! The plan of `outrigger standby activate --lost`: what each content loses, and how to refill one
//! that begins empty.

use std::collections::BTreeMap;

use outrigger_archive::Time;
use outrigger_cluster::internals::{
    ArchiveLead, ContentRisk, ForcedRecoveryPlan, Instance, Survivor,
};
use outrigger_wal::ShardId;

use super::backup::archive_options;
use super::page::{Cell, Label, Page, Row};
use super::time::utc;
use crate::advice;

const AT_RISK: &[Label] = &[
    ("Content", "content"),
    ("Surviving replica", "survivor"),
    ("Out of sync since", "out_of_sync_since"),
    ("Archive", "archive"),
    ("Archived up to", "archive_point"),
    ("Missing replicas", "reasons"),
];

pub(super) fn plan_page(plan: &ForcedRecoveryPlan) -> Page {
    let Instance { host, data_dir, .. } = &plan.coordinator;
    let mut page = Page::default();
    page.line(format!(
        "plan: restart {} of the cluster's hosts as generation {}, with the coordinator on {host} \
         in {data_dir}",
        plan.survivors.len(),
        plan.generation
    ));
    page.line("in each content (shard), the most up-to-date replica becomes the primary");
    add_risks(&mut page, plan, "Contents that may lose commits");
    add_refill(&mut page, plan);
    page
}

/// Adds a table of the shards that have lost a replica, with what that may cost.
pub(super) fn add_risks(page: &mut Page, plan: &ForcedRecoveryPlan, title: &str) {
    if plan.at_risk.is_empty() {
        page.line("no commit is lost");
        return;
    }

    let rows = plan.at_risk.iter().map(|(shard, risk)| risk_row(*shard, risk));
    page.rule().rows("at_risk", title, AT_RISK, rows.collect());
    page.line("any content that is not listed has all its replicas, and loses nothing");
    if plan.at_risk.values().any(|risk| risk.survivor == Survivor::InSync) {
        page.line(
            "a replica that was in sync has every commit, unless the lost hosts later committed \
             without it",
        );
    }

    if plan.has_stale_content() {
        page.remark(
            "warnings",
            "warning: the commits that an out-of-sync replica has missed are LOST",
        );
    }
    for (shard, _) in plan.at_risk.iter().filter(|(_, risk)| risk.differs) {
        let warning = format!(
            "warning: content {shard} continues from a mirror whose state DIFFERS from its primary's"
        );
        page.remark("warnings", warning);
    }
    if let Some(reason) = &plan.archive_failure {
        page.remark("warnings", format!("warning: the archive cannot be read from here: {reason}"));
    }
}

fn risk_row(shard: ShardId, risk: &ContentRisk) -> Row {
    let (survivor, since) = match risk.survivor {
        Survivor::InSync => ("in sync at the last record", Cell::DASH),
        Survivor::OutOfSync { since: Some(since) } => ("out of sync", utc(since).into()),
        Survivor::OutOfSync { since: None } => ("out of sync", Cell::Missing("unknown")),
        Survivor::Unknown => ("unknown", Cell::DASH),
        Survivor::None => ("none", Cell::DASH),
    };
    let (archive, point) = match risk.archive {
        ArchiveLead::NotArchived => ("none", Cell::DASH),
        ArchiveLead::Unknown => ("unknown", Cell::DASH),
        ArchiveLead::NoMore => ("has no more", Cell::DASH),
        ArchiveLead::More { point } => ("has more", point.to_string().into()),
    };

    let reasons = risk.absent.iter().map(ToString::to_string);
    let reasons = reasons.collect::<Vec<_>>().join("; ");
    let content = Cell::Signed(shard.0.into());
    Row::new([content, survivor.into(), since, archive.into(), point, reasons.into()])
        .bad_if(risk.is_stale() || risk.differs || risk.survivor == Survivor::None)
}

/// Names the shards that begin empty, and says how to get their rows back.
pub(super) fn add_refill(page: &mut Page, plan: &ForcedRecoveryPlan) {
    if plan.empty_replicas.is_empty() {
        return;
    }

    page.rule();
    for row @ Instance { shard, host, data_dir, .. } in &plan.empty_replicas {
        let text = format!("content {shard} begins EMPTY on {host}:{} in {data_dir}", row.port());
        page.remark("warnings", text);
    }
    page.line("the old replicas can never serve again, and no archive is loaded automatically");
    page.line("stop all writers until the rows are reloaded, because that overwrites newer rows");

    let Some(location) = &plan.archive.location else {
        page.line("the cluster has no archive from which to reload the rows");
        return;
    };

    let retention = plan.archive.options.retention();
    page.line(format!("archived rows stay restorable; the archive keeps {retention}"));
    if plan.is_key_value {
        add_refill_commands(page, plan, &archive_options(location));
    } else {
        page.line("`outrigger backup restore` gives your program a cluster to read them from");
    }
}

fn add_refill_commands(page: &mut Page, plan: &ForcedRecoveryPlan, source: &str) {
    let points = refill_points(plan);
    let Some(&earliest) = points.values().min() else { return };

    if earliest.is_none() {
        page.line(format!(
            "TIME is the last moment before the loss that `outrigger backup list {source}` shows"
        ));
    }

    // The buckets that have moved last are archived under their previous owners.
    if plan.may_have_moved_rows {
        page.line(
            "rows may have moved since that point, so refill all missing keys; deleted ones \
             return too:",
        );
        let export = export_command(source, earliest);
        page.remark("refill", format!("{export} --nearest --json > archived.json"));
        page.remark("refill", load_missing());
        return;
    }

    page.line("to refill:");
    for (shard, point) in points {
        let export = export_command(source, point);
        page.remark("refill", format!("{export} --content {shard} > content-{shard}.tsv"));
        page.remark("refill", advice::command(&format!("outrigger kv load content-{shard}.tsv")));
    }
}

/// Returns the shards that begin empty and may have rows in the archive, each with the latest time
/// that can be restored, if that is known.
fn refill_points(plan: &ForcedRecoveryPlan) -> BTreeMap<ShardId, Option<Time>> {
    let mut points = BTreeMap::new();
    for (&shard, risk) in plan.at_risk.iter().filter(|(_, risk)| risk.survivor == Survivor::None) {
        let point = match risk.archive {
            ArchiveLead::More { point } => Some(point),
            ArchiveLead::NotArchived if !plan.may_have_moved_rows => continue,
            _ => None,
        };
        points.insert(shard, point);
    }
    points
}

/// Returns the commands that load the rows of `archived.json` whose keys the cluster lacks, unless
/// the scan fails.
fn load_missing() -> String {
    const SELECT: &str = "awk -F ',\"value' 'FILENAME == \"present.json\" { has[$1]; next } \
        !($1 in has)' present.json archived.json";

    let scan = advice::command("outrigger kv scan --json");
    let load = advice::command("outrigger kv load missing.json");
    format!("{scan} > present.json && {SELECT} > missing.json && {load}")
}

fn export_command(source: &str, point: Option<Time>) -> String {
    let point = point.map_or("TIME".to_owned(), |point| point.to_string());
    format!("outrigger backup export {source} --to {point}")
}
