//! The formats of this crate, for their fixtures and fuzz targets.
#![expect(clippy::unwrap_used, reason = "a sample that is refused fails its test")]

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use outrigger_replica::StateStore;
use outrigger_replica::internals::format_check::{
    Format, Outcome, Samples, Version, in_scratch, numbered, sample, samples,
};
use outrigger_replica::internals::is_safe_name;
use outrigger_wal::internals::disk::{make_dir, write_private};
use outrigger_wal::{Lsn, Record, RecordFlag, ShardId};

use crate::buckets::{BucketAssignment, Buckets};
use crate::encoding::STORED;
use crate::export::{parse_export_line, to_export_line};
use crate::lsm::meta::Meta;
use crate::lsm::{LsmOptions, LsmStore};
use crate::migration::{MigrationReply, MigrationRequest};
use crate::protocol::{Answer, BucketOwners, Request};
use crate::store::codec::MigrationRecord;
use crate::store::{ClientId, MemoryStore, Op, Ownership, Rows, Write};

/// Returns the formats of the protocol, of the log's records, and of single entries.
pub fn messages() -> Vec<Format> {
    vec![
        Format::exact(
            "request",
            samples::<Request>,
            |request| Ok(request.encode()?),
            |body| Ok(Request::decode(body.clone())?),
        ),
        Format::exact(
            "answer",
            answers,
            |answer| Ok(answer.encode()?),
            |body| Ok(Answer::decode(body.clone())?),
        ),
        Format::exact(
            "migration_request",
            samples::<MigrationRequest>,
            |request| Ok(request.encode()),
            |body| Ok(MigrationRequest::decode(body)?),
        ),
        Format::exact(
            "migration_reply",
            samples::<MigrationReply>,
            |reply| Ok(reply.encode()),
            |body| Ok(MigrationReply::decode(body)?),
        ),
        Format::exact(
            "record",
            writes,
            |write| Ok(write.encode()?),
            |body| Ok(Write::decode(body)?),
        ),
        Format::exact(
            "bucket_map",
            || numbered([bucket_map()]),
            |map| Ok(map.to_partition_map(0).value),
            |value| Ok(Buckets::decode(value)?),
        ),
        // An entry of that map, in each state of a move.
        Format::exact(
            "bucket_assignment",
            samples::<BucketAssignment>,
            |assignment| Ok(STORED.encode(assignment)),
            |value| Ok(STORED.decode(value)?),
        ),
        Format::exact(
            "ownership",
            samples::<Ownership>,
            |ownership| Ok(STORED.encode(ownership)),
            |value| Ok(Ownership::decode(value)?),
        ),
        Format::exact(
            "metadata",
            samples::<Meta>,
            |meta| Ok(meta.encode()),
            |value| Ok(Meta::decode(value, Path::new("store"))?),
        ),
        Format::exact(
            "export",
            || numbered([sample("row"), (Bytes::from("a\tb"), Bytes::from_static(&[0xFF]))]),
            |(key, value)| Ok(to_export_line(key, value).into()),
            |line| Ok(parse_export_line(str::from_utf8(line)?).ok_or("it is no row")?),
        )
        .version(Version::Elsewhere),
    ]
}

/// Returns the formats of whole stores.
pub fn snapshots() -> Vec<Format> {
    vec![
        Format::by_contents(
            "memory_store",
            || Ok(files_after_writes(&MemoryStore::default())?.into_values().flatten().collect()),
            |file| contents(&MemoryStore::decode(file)?),
        ),
        Format::by_contents("lsm_store", write_tree, read_tree).version(Version::Elsewhere),
    ]
}

fn bucket_map() -> Buckets {
    Buckets::even(&[ShardId(0), ShardId(1)]).unwrap()
}

fn answers() -> Samples<Answer> {
    let mut answers = samples();
    for (_, answer) in &mut answers {
        if let Answer::BucketOwners(owners) = answer {
            *owners = Some(BucketOwners::new(&bucket_map()));
        }
    }
    answers
}

fn writes() -> Samples<Write> {
    let client = ClientId(sample("client"));
    let mut writes = numbered([
        Write { client, sequence: 1, op: Op::Put { key: sample("key"), value: sample("value") } },
        Write { client, sequence: 2, op: Op::Delete { key: sample("other") } },
        Write { client, sequence: 3, op: Op::Settle },
        Write { client: ClientId::RESERVED.start, sequence: 4, op: Op::Settle },
    ]);

    for (label, record) in samples::<MigrationRecord>() {
        writes.push((label, Write::decode(&STORED.encode(&record)).unwrap()));
    }
    writes
}

fn files_after_writes(store: &dyn StateStore) -> Outcome<BTreeMap<String, Bytes>> {
    for (_, write) in writes() {
        let lsn = store.applied();
        let end = Lsn(lsn.0 + 100);
        store.apply(&[Record { lsn, end, flag: RecordFlag::Record, body: write.encode()? }])?;
    }

    store.checkpoint()?;
    Ok(store.snapshot()?.into_memory()?)
}

fn contents(store: &(impl Rows + StateStore)) -> Outcome<Bytes> {
    let rows = store.scan(b"", usize::MAX)?;
    let ownership = store.bucket_ownership().export();
    let statuses: Vec<_> = writes()
        .iter()
        .map(|(_, write)| store.write_status(write.client, write.sequence))
        .collect();
    Ok(format!("{} {rows:?} {ownership:?} {statuses:?}", store.applied()).into())
}

/// Returns the files of a tree with their names. Postcard stands in for the directory.
fn write_tree() -> Outcome<Bytes> {
    let files = in_scratch(|dir| files_after_writes(&LsmStore::open(dir, LsmOptions::default())?))?;
    Ok(postcard::to_vec(&files)?.into())
}

fn read_tree(files: &Bytes) -> Outcome<Bytes> {
    let files: BTreeMap<String, Bytes> = postcard::from_bytes(files)?;
    if !files.contains_key("current") || !files.keys().all(|name| is_safe_name(name)) {
        return Err("these are not the files of a tree".into());
    }

    in_scratch(|dir| {
        make_dir(&dir.join("tables"))?;
        for (name, bytes) in &files {
            write_private(dir.join(name), bytes)?;
        }
        contents(&LsmStore::open(dir, LsmOptions::default())?)
    })
}
