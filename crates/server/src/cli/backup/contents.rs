//! `outrigger backup list`, `verify` and `snapshot`: what an archive holds, whether that is
//! intact, and how to make later moments restorable again if it is not.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar};
use outrigger_archive::internals::{Archive, Inventory, RestorePoint, ShardSummary, Verification};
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

/// Adds what can be restored: the moments, the restore points, and the state of each shard.
fn describe(page: &mut Page, inventory: &Inventory) {
    if let Some(warning) = inventory.warning {
        print_error(format_args!("warning: {warning}"));
    }

    let moments: Vec<_> = inventory
        .restorable()
        .iter()
        .map(|span| Row::new([span.start().to_string().into(), span.end().to_string().into()]))
        .collect();

    if moments.is_empty() {
        page.line("No moment can be restored for all contents");
    }

    let points = inventory.points().iter().map(|point| point_row(inventory, point));
    page.rows("restorable", "Restorable moments", MOMENTS, moments);
    page.rows("points", "Restore points", POINTS, points.collect());
    page.rows("contents", "Contents", SHARDS, inventory.shards().map(shard_row).collect());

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

fn point_row(inventory: &Inventory, point: &RestorePoint) -> Row {
    let RestorePoint { name, cut, .. } = point;
    let is_restorable = inventory.plan(&Target::Name(name.clone())).is_ok();
    let lsns: Vec<_> =
        cut.positions.values().map(|position| Lsn(position.lsn).to_string()).collect();

    Row::new([
        name.as_str().into(),
        cut.began.to_string().into(),
        is_restorable.into(),
        lsns.join(" ").into(),
    ])
    .bad_if(!is_restorable)
}

fn shard_row(summary: ShardSummary) -> Row {
    let state_bytes = summary.snapshots.last().map_or(0, |(_, bytes)| *bytes);
    Row::new([
        Cell::Signed(summary.shard.into()),
        Cell::or_missing(summary.restorable_until.map(|time| time.to_string()), "none"),
        Lsn(summary.end.lsn).into(),
        summary.log_bytes.into(),
        summary.snapshots.len().into(),
        state_bytes.into(),
    ])
}

fn missing_manifest(shard: i32) -> String {
    format!(
        "content {shard} has no manifest. Unless it is new, start another archive with `outrigger \
         backup configure --archive NEW_URL`; `backup export --content` still reads the others"
    )
}

/// How much a verification has read.
#[derive(Default)]
struct Counts {
    objects: u64,
    bytes: u64,
    restores: u64,
}

/// Reads every object of the archive, and with `is_deep` also restores every snapshot.
pub(super) fn verify(source: &Source, is_deep: bool) -> Result<Verdict, Error> {
    let archive = source.open()?;
    let is_opaque = is_deep && !Inventory::read(&archive)?.is_key_value();

    // ORDER: the cluster is asked first, so that the archive is no older than what is expected of
    // it.
    let expected = expected_shards(source)?;
    let (mut verification, counts) = read_all(&archive, is_deep, is_opaque)?;

    let lost: Vec<_> = verification.lost().take(MAX_SUSPECTS).collect();
    let missing = unarchived_shards(&verification.sound, &expected);
    verification.findings.extend(missing.iter().map(|shard| ArchiveError::Corrupt {
        object: format!("content {shard}"),
        cause: "is in the cluster, but not in the archive".to_owned(),
    }));

    let Verification { findings, sound, .. } = &verification;
    let mut page = counts.page(findings.len());
    if source.client.json || !findings.is_empty() {
        let rows = findings.iter().map(finding_row).collect();
        page.rows("findings", "Corrupt or missing", FINDINGS, rows);
    }
    describe(&mut page, sound);
    if is_opaque {
        page.remark(
            "notes",
            "the snapshots were assembled and the log was decoded; only the program that wrote \
             them can open them, with `outrigger::archive::open`",
        );
    }

    // A new snapshot makes up for lost objects, but not for a shard that the archive lacks.
    let is_repairable = missing.is_empty() && sound.missing_shards().next().is_none();
    if !findings.is_empty() && is_repairable {
        add_repair_advice(&mut page);
    }
    page.print(source.client.json)?;

    // `state` must not stay green, so the coordinator checks the archive at once.
    let has_losses = !lost.is_empty() || !missing.is_empty();
    if source.from.is_none() && has_losses {
        source.change(ArchiveChange::Suspect(lost))?;
    }
    Ok(Verdict::good_if(findings.is_empty() && !sound.restorable().is_empty()))
}

/// Returns the shards that the cluster has; none for an archive that was given by its URL.
fn expected_shards(source: &Source) -> Result<BTreeSet<i32>, Error> {
    if source.from.is_some() {
        return Ok(BTreeSet::new());
    }

    let report = build_runtime()?.block_on(settings::report(&source.client))?;
    Ok(report.layout_shards.iter().map(|shard| shard.0).collect())
}

fn read_all(
    archive: &Archive,
    is_deep: bool,
    is_opaque: bool,
) -> Result<(Verification, Counts), Error> {
    let bar = ProgressBar::new_spinner();
    let mut counts = Counts::default();
    let mut verification = outrigger_archive::internals::verify(archive, &mut |bytes| {
        counts.objects += 1;
        counts.bytes = counts.bytes.saturating_add(bytes);
        bar.set_message(format!("{} are verified", HumanBytes(counts.bytes)));
    })?;

    if is_deep {
        bar.set_message("restoring the snapshots");
        let scratch = scratch_dir()?;
        let open = (!is_opaque).then_some(&outrigger_kv::internals::open_store as _);
        counts.restores = verification.replay_all(scratch.path(), open)?;
    }

    bar.finish_and_clear();
    Ok((verification, counts))
}

fn unarchived_shards(inventory: &Inventory, expected: &BTreeSet<i32>) -> BTreeSet<i32> {
    let archived: BTreeSet<_> = inventory.shards().map(|summary| summary.shard).collect();
    expected.difference(&archived).copied().chain(inventory.unlisted_shards()).collect()
}

impl Counts {
    fn page(&self, findings: usize) -> Page {
        let facts = vec![
            Fact::new("Objects", "objects", self.objects),
            Fact::new("Bytes", "bytes", self.bytes),
            Fact::new("Restores", "restores", self.restores),
            Fact::new("Findings", "findings", findings),
        ];

        let mut page = Page::default();
        page.facts("verified", "Verified", facts);
        page
    }
}

fn finding_row(finding: &ArchiveError) -> Row {
    let cells = match finding {
        ArchiveError::Corrupt { object, cause } => [object.as_str().into(), cause.as_str().into()],
        other => [Cell::DASH, other.to_string().into()],
    };
    Row::new(cells).bad_if(true)
}

fn add_repair_advice(page: &mut Page) {
    page.line(
        "If the cluster runs, `outrigger backup snapshot` makes later moments restorable again.",
    );
    page.line("With --accept-losses, `outrigger state` then stops reporting these findings.");
    page.line("`outrigger restore --nearest` uses only the sound objects.");
}

/// Asks every shard for a snapshot, and waits until the archive has them all.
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
            let text = "the snapshots were requested, but are not complete yet; `outrigger backup \
                        list` shows how many each content has";
            return Err(Error::Partial(text.to_owned()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    // ORDER: losses are accepted only once the new snapshots have made up for them.
    if accepts_losses {
        source.change(ArchiveChange::AcceptLosses)?;
    }
    source.client.print_done("every content has a new snapshot")
}
