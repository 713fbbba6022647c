//! The formats of this crate, for their fixtures and fuzz targets.
//!
//! The envelope, the compression and the documents are listed as separate formats, so that the
//! fuzzer reaches each layer and a zstd upgrade changes no fixture.

use bytes::Bytes;
use outrigger_replica::internals::format_check::{
    Format, Outcome, Samples, Version, numbered, sample, samples,
};
use outrigger_wal::{Block, BlockBuilder, LogId, Lsn, RecordFlag, Seal};
use serde::Serialize;

use crate::cluster_manifest::ClusterManifest;
use crate::document::{MAX_INDEX_BYTES, compress, decode_index, decode_manifest, encode};
use crate::envelope::{Keys, checksum};
use crate::health::HealthRecord;
use crate::log_reader::{covers_exactly, for_each_block, records};
use crate::manifest::Manifest;
use crate::restore::new_replica::{decode_end, encode_end};
use crate::skipped::SkippedCommands;
use crate::snapshot::{self, Chunk};
use crate::timeline::{Extent, Tip};

const NAME: &str = "shards/0/manifest";
const KEY_FILE: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f\n";
const LOG: LogId = LogId(7);

/// Returns the formats of an archive's objects, and of the file that completes a restore.
pub fn objects() -> Vec<Format> {
    let envelopes = [
        Format::exact(
            "envelope",
            samples::<Bytes>,
            |payload| Ok(Keys::read(None)?.seal(NAME, payload.to_vec())?),
            |object| Ok(Keys::read(None)?.open(NAME, object.clone())?),
        ),
        Format::by_contents(
            "encrypted_envelope",
            || Ok(keys()?.seal(NAME, b"payload".to_vec())?),
            |object| Ok(keys()?.open(NAME, object.clone())?),
        ),
    ];
    let payloads = [
        // These zeros compress so well that they need padding.
        Format::by_contents(
            "compression",
            || Ok(encode(&vec![0_u8; 1000], MAX_INDEX_BYTES)?.into()),
            |payload| Ok(decode_index::<Vec<u8>>(NAME, payload)?.into()),
        ),
        Format::exact("shard_manifest", shard_manifests, plain, read_shard_manifest),
        Format::exact("cluster_manifest", samples, plain, |plain| {
            Ok(decode_manifest::<ClusterManifest>(NAME, &compress(plain)?)?)
        }),
        Format::exact("health", samples, plain, |plain| {
            Ok(decode_manifest::<HealthRecord>(NAME, &compress(plain)?)?)
        }),
        Format::exact("skipped_commands", samples, plain, |plain| {
            Ok(decode_manifest::<SkippedCommands>(NAME, &compress(plain)?)?)
        }),
        Format::exact("log_index", samples, plain, read_log_index),
        Format::exact("chunk_index", chunk_indexes, plain, read_chunk_index),
        Format::exact("log", || numbered([blocks()]), |blocks| Ok(join(blocks)), read_log),
    ];
    let complete = Format::exact(
        "restore_complete",
        samples,
        |end| Ok(encode_end(end)?),
        |file| Ok(decode_end(file)?),
    );

    let mut formats = vec![complete.in_slot()];
    for format in envelopes {
        formats.push(format.version(Version::BeforeEnd(5)).checksum(with_checksum));
    }
    formats.extend(payloads.map(|format| format.version(Version::Elsewhere)));
    formats
}

fn keys() -> Outcome<Keys> {
    Ok(Keys::parse(KEY_FILE).ok_or("the key file is refused")?)
}

fn with_checksum(object: &[u8]) -> Option<Bytes> {
    let (checked, _) = object.split_last_chunk::<4>()?;
    Some([checked, &checksum(NAME, checked)].concat().into())
}

/// Returns a document as it is before its compression.
fn plain(document: &impl Serialize) -> Outcome<Bytes> {
    Ok(zstd::decode_all(&*encode(document, MAX_INDEX_BYTES)?)?.into())
}

fn shard_manifests() -> Samples<(u64, Manifest)> {
    let mut manifests = samples::<(u64, Manifest)>();
    for (_, (_, manifest)) in &mut manifests {
        for timeline in manifest.timelines_mut() {
            timeline.extents[0].from = 1;
            timeline.snapshots[0].from = 2;
            timeline.snapshots[0].at = 3;
        }
    }
    manifests
}

fn read_shard_manifest(plain: &Bytes) -> Outcome<(u64, Manifest)> {
    let (revision, manifest) = decode_manifest::<Manifest>(NAME, &compress(plain)?)?;

    // A restore computes with the numbers of any manifest that has passed its check.
    for window in manifest.windows() {
        window.restorable();
        window.contains(window.timeline.end());
    }
    Ok((revision, manifest))
}

fn read_log_index(plain: &Bytes) -> Outcome<Vec<Extent>> {
    let extents: Vec<Extent> = decode_index(NAME, &compress(plain)?)?;
    if let Some(first) = extents.first() {
        covers_exactly(&extents, first);
    }
    Ok(extents)
}

fn chunk_indexes() -> Samples<Vec<Chunk>> {
    let first = Chunk { offset: 0, ..sample("chunk") };
    let second = Chunk { offset: first.object.bytes, ..first.clone() };
    numbered([vec![first, second]])
}

fn read_chunk_index(plain: &Bytes) -> Outcome<Vec<Chunk>> {
    let chunks: Vec<Chunk> = decode_index(NAME, &compress(plain)?)?;
    snapshot::check(&chunks)?;
    Ok(chunks)
}

fn blocks() -> Vec<Block> {
    let seal = Seal {
        log: LOG,
        lsn: Lsn::ZERO,
        epoch: 1,
        hash_before: sample("hash"),
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 2,
    };
    let mut builder = BlockBuilder::new();
    builder.push(b"record", RecordFlag::Record);

    let data = builder.seal(&seal);
    let next = Seal { lsn: data.end(), hash_before: data.hash_after(), ..seal };
    vec![data, Block::watermark(&next)]
}

fn join(blocks: &[Block]) -> Bytes {
    blocks.iter().flat_map(|block| block.stored().clone()).collect()
}

fn read_log(payload: &Bytes) -> Outcome<Vec<Block>> {
    let mut blocks = Vec::new();
    for_each_block(NAME, payload.clone(), LOG, &mut Tip::default(), |block| {
        records(&block, 0, u64::MAX)?;
        blocks.push(block);
        Ok(())
    })?;
    Ok(blocks)
}
