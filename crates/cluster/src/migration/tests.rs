//! Tests of what the early values mean. The fixtures of early 0.1 only show that they can be read.

use std::num::NonZeroU64;

use ciborium::cbor;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::Encoding;

use super::*;
use crate::catalog::operation::Step;
use crate::catalog::record::CODEC;
use crate::catalog::tables::HistoryEntry;
use crate::catalog::{PartitionMap, image};

fn bytes(bytes: &[u8]) -> Value {
    Value::Bytes(bytes.to_vec())
}

fn change(early: Result<Value, ciborium::value::Error>) -> Result<Change, CodecError> {
    let ticket = cbor!({ "epoch" => 1, "number" => 2 }).unwrap();
    let record = cbor!({ "ticket" => ticket, "at" => 3, "change" => early.unwrap() }).unwrap();
    Ok(Record::decode(&CODEC.encode(&record)?)?.change)
}

fn host(name: &str, program: &[&str]) -> Value {
    cbor!({
        "name" => name, "addresses" => ["h"], "agent_addresses" => ["h:1"],
        "rack" => null, "storage" => null, "program" => program,
    })
    .unwrap()
}

fn instance(max_rate_bytes: u64) -> Value {
    cbor!({
        "shard" => 0, "instance" => 5, "preferred_role" => "Mirror", "host" => "h",
        "addresses" => ["h:2"], "data_dir" => "/d", "desired_state" => "Up", "run" => 1,
        "max_rate_bytes" => max_rate_bytes, "may_be_rebuilding" => false,
    })
    .unwrap()
}

/// Returns an empty catalog of early 0.1, with these fields replaced.
fn catalog(fields: &[(&str, Value)]) -> Value {
    let empty = CatalogState { archive_settings: Some(Bytes::new()), ..CatalogState::default() };
    let mut catalog = Value::serialized(&empty).unwrap();
    for (key, value) in catalog.as_map_mut().unwrap() {
        if let Some((_, new)) = fields.iter().find(|(name, _)| key.as_text() == Some(name)) {
            value.clone_from(new);
        }
    }
    catalog
}

fn checkpoint(catalog: &Value) -> CatalogState {
    image::decode(&CODEC.encode_compressed(&(catalog, 9)).unwrap()).unwrap().0
}

#[test]
fn a_zero_that_meant_none_is_none_and_other_numbers_stay() {
    let map = PartitionMap { version: 4, shards: [].into(), moves: None, value: Bytes::new() };
    for (number, meant) in [(0_u16, None), (3, Some(3_u16))] {
        let found = change(cbor!({ "SetPartitionMap" => { "expected" => number, "map" => map } }));
        let expected = meant.map(u64::from);
        assert_eq!(found, Ok(Change::SetPartitionMap { expected, map: map.clone().into() }));

        let found = change(cbor!({ "Note" => { "dbid" => number, "text" => "" } }));
        assert_eq!(found, Ok(Change::Note { dbid: meant.map(Dbid), text: String::new() }));

        let row = instance(number.into());
        let found = change(cbor!({ "PutInstance" => { "dbid" => 2, "row" => row } }));
        let Ok(Change::PutInstance { row, .. }) = found else { panic!("{found:?}") };
        assert_eq!(row.max_rate_bytes.map(NonZeroU64::get), expected);
    }

    let settings = cbor!({ "expected" => bytes(b""), "value" => bytes(b"new") }).unwrap();
    let found = change(cbor!({ "SetArchiveSettings" => settings }));
    assert_eq!(found, Ok(Change::SetArchiveSettings { expected: None, value: "new".into() }));
}

#[test]
fn a_catalog_without_hosts_is_converted_although_its_shape_is_the_current_one() {
    let history = cbor!([{ "at" => 1, "dbid" => 0, "description" => "" }]).unwrap();
    let row = HistoryEntry { at: 1, dbid: None, description: String::new() };
    let expected = CatalogState { history: [row].into(), ..CatalogState::default() };
    assert_eq!(checkpoint(&catalog(&[("history", history)])), expected);
}

#[test]
fn hosts_may_be_named_like_fields_also_in_a_compressed_catalog() {
    let names = ["program", "rows", "settings", "standing", "max_rate_bytes"];
    let hosts = Value::Map(names.map(|name| (name.into(), host(name, &["/p"]))).into());
    let found = checkpoint(&catalog(&[("hosts", hosts), ("name", "n".repeat(40 << 10).into())]));

    for name in names {
        assert_eq!(found.hosts[name].name, name);
        assert_eq!(found.hosts[name].program.as_deref(), Some("/p"));
    }
}

#[test]
fn an_unfinished_expansion_keeps_its_rows_and_settings() {
    let spec = cbor!({
        "name" => "", "hosts" => [host("h", &[])], "rows" => [[8, instance(0)], [7, instance(5)]],
        "segment_bytes" => 0, "settings" => [["a", 1]],
    });
    let found = change(cbor!({ "PutOperations" => [{
        "id" => 1, "kind" => "Expansion", "title" => "", "administrator" => "",
        "submitted_at" => 0, "progressed_at" => 0, "completed_steps" => 0,
        "steps" => [{ "AddShards" => spec.unwrap() }, "AwaitRows", { "StopHost" => "h" }],
        "replicas" => [], "failures" => [], "warnings" => [], "outcome" => null,
    }] }));

    let Ok(Change::PutOperations(operations)) = found else { panic!("{found:?}") };
    let Step::AddShards(spec) = &operations[0].steps[0] else { panic!("{operations:?}") };
    assert_eq!(spec.hosts[0].program, None);
    assert_eq!(spec.rows[&Dbid(7)].max_rate_bytes, NonZeroU64::new(5));
    assert_eq!(spec.rows[&Dbid(8)].max_rate_bytes, None);
    assert_eq!(spec.segment_bytes, None);
    assert_eq!(spec.settings, [("a".to_owned(), 1)].into());
    assert_eq!(operations[0].steps.len(), 3);
}

fn unclaimed_agent(fences: &str) -> Bytes {
    let state = cbor!({
        "standing" => { "generation" => 0, fences => [], "superseded_by" => null },
        "host" => "", "coordinator_epoch" => 0, "specs" => {}, "done" => {},
        "catalog_backup" => { "coordinator_epoch" => 0, "number" => 0, "body" => bytes(b"") },
    });
    CODEC.encode(&state.unwrap()).unwrap()
}

#[test]
fn an_unclaimed_agent_stays_unclaimed() {
    assert_eq!(AgentState::decode(&unclaimed_agent("fences")), Ok(AgentState::default()));
}

#[test]
fn the_shapes_of_other_builds_are_refused() {
    AgentState::decode(&unclaimed_agent("seals")).unwrap_err();
    change(cbor!({ "PutHost" => host("h", &["/p", "--argument"]) })).unwrap_err();
}
