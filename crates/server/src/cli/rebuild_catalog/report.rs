//! The printed output of `outrigger rebuild-catalog`: the plan, the result, and the facts that
//! could not be confirmed.

use outrigger_cluster::{CatalogRecoveryPlan, RecoveredShard, RecoveryCaveat};
use outrigger_wal::InstanceId;

use super::super::page::{Cell, Fact, Label, Page, Row};

const COLUMNS: &[Label] = &[
    ("Content", "content"),
    ("Primary", "primary"),
    ("In sync", "in_sync"),
    ("Epoch", "epoch"),
    ("Version", "version"),
    ("Reported", "reported"),
    ("Copies", "copies"),
];

pub(super) fn plan(plan: &CatalogRecoveryPlan) -> Page {
    let mut page = Page::default();
    let row = &plan.coordinator;
    let facts: Vec<Fact> = vec![
        (("Coordinator host", "host"), row.host.as_str().into()),
        (("Coordinator address", "address"), row.address().into()),
        (("Coordinator port", "port"), u64::from(row.port()).into()),
        (("Coordinator data directory", "datadir"), row.data_dir.as_str().into()),
    ];
    page.facts("coordinator", "New catalog", facts).rule();
    let rows = plan.shards.iter().map(|shard| shard_row(plan, shard));
    page.rows("contents", "Configurations that instances hold", COLUMNS, rows.collect());
    page.rule();
    for doubt in &plan.caveats {
        page.remark("not_proved", format!("not confirmed: {doubt}"));
    }
    page
}

/// Returns the result, and whether it needs attention. The text only repeats what was not in the
/// plan; JSON has everything.
pub(super) fn done(
    rebuilt: &CatalogRecoveryPlan,
    before: &[RecoveryCaveat],
    address: &str,
    json: bool,
) -> (Page, bool) {
    let wrong = rebuilt.caveats.iter().any(is_wrong);
    let mut page = if json { plan(rebuilt) } else { Page::default() };
    for doubt in rebuilt.caveats.iter().filter(|doubt| !json && !before.contains(doubt)) {
        page.remark("not_proved", format!("not confirmed: {doubt}"));
    }
    page.remark("done", format!("the catalog is rebuilt; the coordinator serves at {address}"));
    if wrong {
        page.remark(
            "warnings",
            "warning: check the facts that are not confirmed, and `outrigger \
             state -e`",
        );
    }
    (page, wrong)
}

/// Returns whether something is missing that other rebuilds have.
const fn is_wrong(doubt: &RecoveryCaveat) -> bool {
    !matches!(
        doubt,
        RecoveryCaveat::BackupAge { .. } | RecoveryCaveat::NoStandby | RecoveryCaveat::HistoryLost
    )
}

fn shard_row(plan: &CatalogRecoveryPlan, shard: &RecoveredShard) -> Row {
    let config = &shard.config;
    let name = |instance: InstanceId| {
        let row = plan.state.row_of(instance);
        row.map_or_else(|| instance.to_string(), |(dbid, _)| dbid.to_string())
    };
    let in_sync: Vec<_> = config.members().map(name).collect();
    let replicas = config.replicas.len();
    let count = |number: usize| Cell::Number(u64::try_from(number).unwrap_or(u64::MAX));
    Row::new([
        Cell::Signed(shard.shard.0.into()),
        name(config.primary).into(),
        in_sync.join(", ").into(),
        config.epoch.number.into(),
        config.version.0.into(),
        count(shard.reported),
        count(replicas),
    ])
    .bad_if(shard.reported < replicas)
}
