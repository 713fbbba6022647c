//! `outrigger backup list`, `verify` and `snapshot`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar};
use outrigger_archive::internals::{Inventory, RestorePoint, ShardSummary};
use outrigger_archive::{ArchiveError, Target};
use outrigger_cluster::internals::admin::ArchiveChange;
use outrigger_node::internals::build_runtime;
use outrigger_wal::Lsn;

use super::{Source, settings};
use crate::cli::page::{Cell, Fact, Label, Page, Row};
use crate::output::print_error;
use crate::scratch::scratch_dir;
use crate::{Error, Verdict};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of lost objects for which a request to the coordinator has room.
const MAX_SUSPECTS: usize = 1000;
const MOMENTS: &[Label] = &[("From", "from"), ("To", "to")];
const POINTS: &[Label] =
    &[("Name", "name"), ("Time", "time"), ("Restorable", "restorable"), ("LSNs", "lsns")];
const FINDINGS: &[Label] = &[("Object", "object"), ("Finding", "finding")];
const SHARDS: &[Label] = &[
    ("Content", "content"),
    ("Restorable until", "restorable_until"),
    ("End of log", "end"),
    ("Log bytes", "log_bytes"),
    ("Snapshots", "snapshots"),
    ("State bytes", "state_bytes"),
];

pub(super) fn list(source: &Source) -> Result<(), Error> {
    let mut page = Page::default();
    describe(&mut page, &Inventory::read(&source.open()?)?);
    page.print(source.client.json)
}

fn describe(page: &mut Page, inventory: &Inventory) {
    if let Some(warning) = inventory.warning {
        print_error(format_args!("warning: {warning}"));
    }

    let moments: Vec<_> = inventory
        .restorable()
        .iter()
        .map(|span| Row::new([span.start().to_string().into(), span.end().to_string().into()]))
        .collect();

    let point = |RestorePoint { name, cut, .. }: &RestorePoint| {
        let is_sound = inventory.plan(&Target::Name(name.clone())).is_ok();
        let lsns: Vec<_> =
            cut.positions.values().map(|position| Lsn(position.lsn).to_string()).collect();
        Row::new([
            name.as_str().into(),
            cut.began.to_string().into(),
            is_sound.into(),
            lsns.join(" ").into(),
        ])
        .bad_if(!is_sound)
    };

    let shard = |summary: ShardSummary| {
        Row::new([
            Cell::Signed(summary.shard.into()),
            summary.restorable_until.map_or(Cell::Missing("none"), |time| time.to_string().into()),
            Cell::Lsn(Lsn(summary.end.lsn)),
            summary.log_bytes.into(),
            (summary.snapshots.len() as u64).into(),
            summary.snapshots.last().map_or(0, |(_, bytes)| *bytes).into(),
        ])
    };

    if moments.is_empty() {
        page.line("No moment can be restored for all contents");
    }

    page.rows("restorable", "Restorable moments", MOMENTS, moments);
    page.rows("points", "Restore points", POINTS, inventory.points().iter().map(point).collect());
    page.rows("contents", "Contents", SHARDS, inventory.shards().map(shard).collect());

    for name in inventory.unfinished_points() {
        page.line(format!(
            "the restore point {name} is unfinished, and retains log. Unless it is being created, \
             run `outrigger backup delete {name}`"
        ));
    }

    for shard in inventory.missing_shards() {
        page.line(missing_manifest(shard));
    }
}

fn missing_manifest(shard: i32) -> String {
    format!(
        "content {shard} has no manifest. Unless it is new, start another archive with `outrigger \
         backup configure --archive NEW_URL`; `backup export --content` still reads the others"
    )
}

pub(super) fn verify(source: &Source, is_deep: bool) -> Result<Verdict, Error> {
    let archive = source.open()?;
    if is_deep && !Inventory::read(&archive)?.is_key_value() {
        return Err(super::not_key_value());
    }

    // ORDER: the archive that is read is no older than what is expected of it.
    let expected = match source.from {
        Some(_) => BTreeSet::new(),
        None => build_runtime()?.block_on(settings::report(&source.client))?.layout_shards,
    };

    let bar = ProgressBar::new_spinner();
    let mut objects = 0_u64;
    let mut bytes = 0_u64;
    let mut found = outrigger_archive::internals::verify(&archive, &mut |more| {
        objects += 1;
        bytes = bytes.saturating_add(more);
        bar.set_message(format!("{} are verified", HumanBytes(bytes)));
    })?;

    bar.set_message("restoring the snapshots");
    let restores = if is_deep {
        found.replay_all(scratch_dir()?.path(), &outrigger_kv::internals::open_store)?
    } else {
        0
    };
    bar.finish_and_clear();

    let lost: Vec<_> = found.lost().take(MAX_SUSPECTS).collect();
    let archived: BTreeSet<_> = found.sound.shards().map(|summary| summary.shard).collect();
    let expected: BTreeSet<_> = expected.iter().map(|shard| shard.0).collect();
    let mut missing = &expected - &archived;
    missing.extend(found.sound.unlisted_shards());
    let is_repairable = missing.is_empty() && found.sound.missing_shards().next().is_none();
    found.findings.extend(missing.iter().map(|shard| ArchiveError::Corrupt {
        object: format!("content {shard}"),
        cause: "is in the cluster, and not in the archive".to_owned(),
    }));

    let row = |finding: &ArchiveError| match finding {
        ArchiveError::Corrupt { object, cause } => {
            Row::new([object.as_str().into(), cause.as_str().into()]).bad_if(true)
        }
        other => Row::new([Cell::Missing("-"), other.to_string().into()]).bad_if(true),
    };

    let mut page = Page::default();
    let counts = vec![
        Fact::new("Objects", "objects", objects),
        Fact::new("Bytes", "bytes", bytes),
        Fact::new("Restores", "restores", restores),
        Fact::new("Findings", "findings", found.findings.len() as u64),
    ];
    page.facts("verified", "Verified", counts);

    if source.client.json || !found.findings.is_empty() {
        page.rows(
            "findings",
            "Corrupt or missing",
            FINDINGS,
            found.findings.iter().map(row).collect(),
        );
    }

    describe(&mut page, &found.sound);
    if !found.findings.is_empty() && is_repairable {
        page.line(
            "If the cluster runs, `outrigger backup snapshot` makes later moments restorable \
             again.",
        );
        page.line("With --accept-losses, `outrigger state` then stops reporting these findings.");
        page.line("`outrigger restore --nearest` uses only the sound objects.");
    }

    page.print(source.client.json)?;
    if source.from.is_none() && !(lost.is_empty() && missing.is_empty()) {
        // `state` must not stay green, so the coordinator checks the archive at once.
        source.change(ArchiveChange::Suspect(lost))?;
    }
    Ok(Verdict::good_if(found.findings.is_empty() && !found.sound.restorable().is_empty()))
}

pub(super) fn snapshot(source: &Source, accepts_losses: bool) -> Result<(), Error> {
    let archive = source.open()?;
    let began = Instant::now();
    let inventory = Inventory::read(&archive)?;
    if let Some(shard) = inventory.missing_shards().next() {
        return Err(Error::refused(missing_manifest(shard)));
    }

    source.change(ArchiveChange::RequestSnapshots)?;
    while Inventory::read(&archive)?.shards().any(|shard| shard.wants_snapshot) {
        if began.elapsed() >= source.client.timeouts.stall() {
            let text = "the snapshots are requested, and not complete yet; \
                        `outrigger backup list` counts them";
            return Err(Error::Partial(text.to_owned()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    if accepts_losses {
        source.change(ArchiveChange::AcceptLosses)?;
    }
    source.client.print_done("every content has a new snapshot")
}
