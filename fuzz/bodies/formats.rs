//! The targets whose formats the crates list themselves. Each input goes to every decoder of its
//! target, so that the fixtures are a corpus as they are.

use bytes::Bytes;
use outrigger_replica::internals::format_check::Format;

/// Runs a target once.
pub(crate) fn run(formats: &[Format], input: &[u8]) {
    let input = Bytes::copy_from_slice(input);
    for format in formats {
        format.fuzz(&input);
    }
}

pub(crate) fn request() -> Vec<Format> {
    let mut formats = outrigger_replica::internals::formats::requests();
    formats.extend(outrigger_node::internals::formats::requests());
    formats.extend(outrigger_cluster::internals::formats::requests());
    formats
}

pub(crate) fn stored() -> Vec<Format> {
    let mut formats = outrigger_replica::internals::formats::stored();
    formats.extend(outrigger_node::internals::formats::stored());
    formats.extend(outrigger_cluster::internals::formats::stored());
    formats
}

pub(crate) fn snapshot() -> Vec<Format> {
    let mut formats = outrigger_node::internals::formats::snapshots();
    formats.extend(outrigger_cluster::internals::formats::snapshots());
    formats.extend(outrigger_kv::internals::formats::snapshots());
    formats
}

pub(crate) fn archive() -> Vec<Format> {
    outrigger_archive::internals::formats::objects()
}

pub(crate) fn kv() -> Vec<Format> {
    outrigger_kv::internals::formats::messages()
}
