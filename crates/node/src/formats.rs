//! The formats of this crate, for their fixtures and fuzz targets.

use bytes::Bytes;
use outrigger_replica::internals::format_check::{
    Format, Outcome, Version, in_scratch, numbered, sample,
};
use outrigger_replica::internals::layout::{OWNER_MARKER, RELEASE};
use outrigger_wal::Record;
use outrigger_wal::internals::disk::write_private;

use crate::group::replica::state_mismatch_file::Findings;
use crate::group::rpc::protocol::{NodeRequest, NodeResponse};
use crate::group::rpc::write_batch::{Answers, ForwardedWrites};
use crate::host::ownership::{read_marker, write_owner_marker};
use crate::node_core::SkipRecord;
use crate::parts::{ABORT_BATCH, Assembly, PART_BYTES, split};
use crate::release::{Release, ReleaseRequest, check_release};
pub use crate::state_machine::formats::snapshots;
use crate::state_machine::formats::{
    cbor_command_record, command_record, migration_record, record,
};

/// Returns the formats that come from a peer.
#[inline]
pub fn requests() -> Vec<Format> {
    vec![
        Format::derived::<NodeRequest>("node_request"),
        Format::derived::<NodeResponse>("node_response"),
        Format::derived::<ForwardedWrites>("forwarded_writes").version(Version::Elsewhere),
        Format::derived::<Answers>("write_answers").version(Version::Elsewhere),
        Format::derived::<ReleaseRequest>("release_request"),
        Format::derived::<Release>("release_response"),
    ]
}

/// Returns the formats of small files and of records.
pub fn stored() -> Vec<Format> {
    vec![
        command_record(),
        cbor_command_record(),
        migration_record(),
        Format::derived::<SkipRecord>("skip_record"),
        Format::by_contents("record_parts", write_parts, read_parts).version(Version::BeforeEnd(2)),
        Format::by_contents("release", || Ok("0.1.0\n".into()), read_release),
        Format::by_contents("owner", write_owner, read_owner).version(Version::Elsewhere),
        Format::exact(
            "state_mismatch",
            || numbered(["4096\n", "outvoted 4096\n"].map(Findings::parse)),
            |findings| Ok(findings.text().unwrap_or_default().into()),
            |text| Ok(Findings::parse(str::from_utf8(text)?)),
        )
        .version(Version::Elsewhere),
    ]
}

/// Returns the kinds of the parts of an aborted and of a complete record, each followed by one byte
/// in place of its payload.
fn write_parts() -> Outcome<Bytes> {
    let large = vec![b'x'; 3 * PART_BYTES];
    let batches = split(&large).take(1).chain([ABORT_BATCH]).chain(split(&large));
    Ok(batches.flat_map(|[kind, _]| [kind, &large[..1]].concat()).collect())
}

fn read_parts(parts: &Bytes) -> Outcome<Bytes> {
    let mut assembly = Assembly::default();
    for part in parts.chunks(2) {
        let batch: Vec<_> = part.chunks(1).map(|body| record(parts.slice_ref(body))).collect();
        if let Some(logged) = assembly.push(&batch)? {
            return Ok(Record::from(logged).body);
        }
    }
    Err("the last part is missing".into())
}

fn read_release(text: &Bytes) -> Outcome<Bytes> {
    in_scratch(|dir| {
        write_private(dir.join(RELEASE), text)?;
        check_release(dir)?;
        Ok(Bytes::new())
    })
}

fn write_owner() -> Outcome<Bytes> {
    in_scratch(|dir| {
        write_owner_marker(dir, OWNER_MARKER, sample("owner"))?;
        Ok(std::fs::read(dir.join(OWNER_MARKER))?.into())
    })
}

fn read_owner(text: &Bytes) -> Outcome<Bytes> {
    in_scratch(|dir| {
        write_private(dir.join(OWNER_MARKER), text)?;
        Ok(read_marker(dir, OWNER_MARKER).ok_or("it names no instance")?.to_string().into())
    })
}
