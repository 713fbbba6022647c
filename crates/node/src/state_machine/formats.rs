//! The formats of state machines, for their fixtures and fuzz targets.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use outrigger_replica::internals::format_check::{
    Format, Outcome, Version, in_scratch, numbered, sample, samples,
};
use outrigger_wal::internals::disk::write_private;
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::codec::{CommandCodec, CommandEncoding};
use super::command_digest::ProgramId;
use super::context::ReplayEnd;
use super::entry::{self, Head, MigrationRecord};
use super::external::backlog::{read_frame, write_frame};
use super::external::snapshot::Manifest;
use super::history::History;
use super::in_memory::State;
use super::layout::{self, CommandLayout};
use super::on_disk::NodeEntries;
use super::on_disk::entries::{
    CONVERSION, MARK, SCHEMA, Schema, applied_mark, conversion_of, history_of, mark_of,
};
use super::snapshot_file::SnapshotFile;

/// Stands for the state of an embedder, and for a command.
#[derive(Clone, Serialize, Deserialize)]
struct Machine {
    name: String,
    #[serde(with = "super::large_map")]
    rows: BTreeMap<String, Result<Bytes, Vec<i64>>>,
}

/// Returns the formats in which a state outlives its log.
pub fn snapshots() -> Vec<Format> {
    vec![
        snapshot_file::<State<Machine>>("state_machine"),
        snapshot_file::<Manifest>("external_manifest"),
        Format::exact(
            "external_backlog",
            || numbered([record("a command".into())]),
            write_backlog,
            |frame| Ok(read_frame(&mut &frame[..])?),
        )
        .version(Version::Elsewhere),
        Format::exact(
            "command_layouts",
            samples::<Vec<CommandLayout>>,
            |layouts| Ok(layout::encode(layouts)?),
            |file| Ok(layout::decode(Path::new("layout"), file)?),
        )
        .in_slot(),
        // The mark is the first entry, and has the version after its text.
        Format::by_contents("node_entries", write_entries, read_entries).version(Version::At(23)),
        Format::by_contents("schema_entries", write_schema_entries, read_schema_entries)
            .version(Version::Elsewhere),
    ]
}

const POSTCARD: CommandCodec<Machine, ()> = CommandCodec::new(CommandEncoding::Postcard);
const CBOR: CommandCodec<Machine, ()> = CommandCodec::new(CommandEncoding::Cbor);

pub(crate) fn command_record() -> Format {
    Format::exact(
        "command",
        samples::<(Head, Machine)>,
        |record| write_command(&POSTCARD, record),
        |body| Ok(entry::decode(&POSTCARD, &record(body.clone()))?),
    )
}

pub(crate) fn cbor_command_record() -> Format {
    Format::exact(
        "cbor_command",
        samples::<(Head, Machine)>,
        |record| write_command(&CBOR, record),
        |body| Ok(entry::decode(&CBOR, &record(body.clone()))?),
    )
}

pub(crate) fn migration_record() -> Format {
    Format::exact(
        "migration",
        samples::<MigrationRecord>,
        |record| Ok(record.encode()?.into()),
        |body| Ok(MigrationRecord::decode(body).ok_or("it is no migration")?),
    )
    .version(Version::Elsewhere)
}

fn write_command(
    codec: &CommandCodec<Machine, ()>,
    (head, command): &(Head, Machine),
) -> Outcome<Bytes> {
    Ok(entry::encode(codec.encoding, head, &codec.command.encode(command)?)?.into())
}

pub(crate) const fn record(body: Bytes) -> Record {
    Record { lsn: Lsn(1), end: Lsn(2), flag: RecordFlag::Record, body }
}

fn write_backlog(record: &Record) -> Outcome<Bytes> {
    let mut frame = Vec::new();
    write_frame(&mut frame, record)?;
    Ok(frame.into())
}

fn snapshot_file<T: Clone + Serialize + DeserializeOwned + 'static>(name: &'static str) -> Format {
    Format::exact(name, samples, write_snapshot::<T>, read_snapshot)
        .version(Version::At(7))
        .checksum(with_checksum)
}

fn write_snapshot<T: Clone + Serialize + DeserializeOwned>(
    (at, state): &(Lsn, T),
) -> Outcome<Bytes> {
    in_scratch(|dir| {
        SnapshotFile::open(dir, 0)?.save(*at, state.clone())?;
        Ok(std::fs::read(dir.join("snapshot"))?.into())
    })
}

fn read_snapshot<T: Serialize + DeserializeOwned>(file: &Bytes) -> Outcome<(Lsn, T)> {
    in_scratch(|dir| {
        write_private(dir.join("snapshot"), file)?;
        let (checked, state) = SnapshotFile::open(dir, 0)?.load()?.ok_or("it is missing")?;
        Ok((checked.at, state))
    })
}

fn with_checksum(file: &[u8]) -> Option<Bytes> {
    let (checked, _) = file.split_last_chunk::<16>()?;
    Some([checked, &xxh3_128(checked).to_le_bytes()].concat().into())
}

/// Returns an entry of each kind. Postcard stands in for the embedder's database.
fn write_entries() -> Outcome<Bytes> {
    // The sample has an ended client session and a skipped record. Only a write makes an open one
    // due.
    let mut history: History = sample("history");
    history.program = Some(ProgramId(sample("program")));
    let named_write = entry::encode(CommandEncoding::Postcard, &sample("head"), &[])?;
    let codec = CommandCodec::new(CommandEncoding::Postcard);
    history.apply(&codec, &record(named_write.into()), &ReplayEnd::default(), |()| Ok(7_u8))?;

    let mut entries = NodeEntries::from([(MARK.to_vec(), applied_mark(sample("applied"), 0))]);
    for (key, value) in history.drain_changed() {
        entries.insert(key.into(), value.ok_or("an entry is removed")?.into());
    }
    Ok(postcard::to_vec(&entries)?.into())
}

fn read_entries(entries: &Bytes) -> Outcome<Bytes> {
    let entries: NodeEntries = postcard::from_bytes(entries)?;
    let mark = mark_of(&entries, Path::new("store"), 0)?.ok_or("it has no mark")?;
    Ok(postcard::to_vec(&(mark.applied, history_of(&entries)?))?.into())
}

fn write_schema_entries() -> Outcome<Bytes> {
    encode_schema_entries(Schema { version: 3, done: 2 }, Lsn(4096))
}

fn read_schema_entries(bytes: &Bytes) -> Outcome<Bytes> {
    let entries: NodeEntries = postcard::from_bytes(bytes)?;
    encode_schema_entries(Schema::of(&entries)?, conversion_of(&entries)?.unwrap_or_default())
}

fn encode_schema_entries(schema: Schema, converted_at: Lsn) -> Outcome<Bytes> {
    let entries = NodeEntries::from([
        (SCHEMA.to_vec(), schema.encode()),
        (CONVERSION.to_vec(), converted_at.0.to_be_bytes().to_vec()),
    ]);
    Ok(postcard::to_vec(&entries)?.into())
}
