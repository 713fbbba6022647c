//! The targets whose formats the crates list themselves. Each input goes to every decoder of its
//! target, so that the fixtures are a corpus as they are.

use bytes::Bytes;
use outrigger_replica::format_check::Format;

/// Runs a target once.
pub(crate) fn run(formats: &[Format], input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    for format in formats {
        format.fuzz(&input);
    }
}

pub(crate) fn request() -> Vec<Format> {
    let mut formats = outrigger_replica::formats::requests();
    formats.extend(outrigger_node::formats::requests());
    formats.extend(outrigger_cluster::formats::requests());
    formats
}

pub(crate) fn stored() -> Vec<Format> {
    let mut formats = outrigger_replica::formats::stored();
    formats.extend(outrigger_node::formats::stored());
    formats.extend(outrigger_cluster::formats::stored());
    formats
}

pub(crate) fn snapshot() -> Vec<Format> {
    let mut formats = outrigger_node::formats::snapshots();
    formats.extend(outrigger_cluster::formats::snapshots());
    formats.extend(outrigger_kv::formats::snapshots());
    formats
}

pub(crate) fn archive() -> Vec<Format> {
    outrigger_archive::formats::objects()
}

pub(crate) fn kv() -> Vec<Format> {
    outrigger_kv::formats::messages()
}
