//! Encoding of the whole catalog: the body of a checkpoint, and the key-value pairs of a snapshot.
//!
//! Decoding is total. Equal states have equal bytes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_net::frame::MAX_REPLICAS;
use outrigger_replica::config::register::Register;
use outrigger_replica::store::{Pair, StoreError};
use outrigger_wal::{ClusterId, Lsn, ShardId};

use super::partition_map::PartitionMap;
use super::rows;
use super::state::{CatalogState, MAX_SHARDS, ShardEntry};
use super::tables::{ClusterRunState, Dbid};

const VERSION: u8 = 1;
const SHARD_BYTES: usize = 32;
const HEARD_BYTES: usize = 32;
const HEARD: &str = "the number of durability reports";
const SHARDS: &str = "the number of shards";

const CLUSTER_KEY: &[u8] = b"a";
const ARCHIVE_KEY: &[u8] = b"b";
const SHARD_KEY: u8 = b'c';
const HOST_KEY: u8 = b'h';
const INSTANCE_KEY: u8 = b'i';
const SETTING_KEY: u8 = b's';
const MAP_KEY: &[u8] = b"m";
const UP_KEY: &[u8] = b"u";
const HISTORY_KEY: u8 = b'y';

fn put_shard(put: &mut FieldWriter, shard: &ShardEntry) {
    put.u128(shard.log.0);
    put.u64(shard.segment_bytes);
    let register = &shard.register;
    put.option(register.config(), FieldWriter::config);
    put.flag(register.manual_rejoin);
    let heard: Vec<_> = register.durable_floors().iter().collect();
    put.list(HEARD, MAX_REPLICAS, &heard, |put, (instance, heard)| {
        put.u128(instance.0);
        put.durable_mark(**heard);
    });
}

fn take_shard(take: &mut FieldReader<'_>) -> Result<ShardEntry, CodecError> {
    let log = take.log()?;
    let segment_bytes = take.u64()?;
    let config = take.option(FieldReader::config)?;
    let hold_out = take.flag()?;
    let heard = take.list(HEARD, MAX_REPLICAS, HEARD_BYTES, |take| {
        Ok((take.instance()?, take.durable_mark()?))
    })?;
    let mut register = Register::from_parts(config, ascending(heard)?);
    register.manual_rejoin = hold_out;
    Ok(ShardEntry { log, segment_bytes, register })
}

/// Builds a map from strictly ascending entries, so that each map has one encoding.
fn ascending<K: Ord, V>(items: Vec<(K, V)>) -> Result<BTreeMap<K, V>, CodecError> {
    if !items.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(CodecError::Malformed { what: "a list is not in ascending order" });
    }
    Ok(items.into_iter().collect())
}

/// Encodes the body of a checkpoint.
pub(crate) fn encode(state: &CatalogState, applied: Lsn) -> Result<Bytes, CodecError> {
    let mut put = FieldWriter::versioned(VERSION);
    put.u64(applied.0);
    put.option(state.cluster, |put, cluster| put.u128(cluster.0));
    let shards: Vec<_> = state.shards.iter().collect();
    put.list(SHARDS, MAX_SHARDS, &shards, |put, (id, shard)| {
        put.i32(id.0);
        put_shard(put, shard);
    });
    rows::put_hosts(&mut put, state.hosts.values());
    rows::put_instances(&mut put, &state.instances);
    rows::put_settings(&mut put, &state.settings);
    rows::put_run_state(&mut put, &state.run_state);
    put.u64(state.dropped_history);
    rows::put_histories(&mut put, &state.history);
    put.option(state.partition_map.as_ref(), |put, map| map.put(put));
    rows::put_archive(&mut put, &state.archive_settings);
    put.finish()
}

/// Decodes the body of a checkpoint.
pub(super) fn decode(body: &[u8]) -> Result<(CatalogState, Lsn), CodecError> {
    let mut take = FieldReader::versioned(body, VERSION)?;
    let applied = take.lsn()?;
    let cluster = take.option(FieldReader::cluster)?;
    let shards =
        take.list(SHARDS, MAX_SHARDS, SHARD_BYTES, |take| Ok((take.shard()?, take_shard(take)?)))?;
    let hosts = rows::take_hosts(&mut take)?;
    let hosts = hosts.into_iter().map(|host| (host.name.clone(), host)).collect();
    let instances = rows::take_instances(&mut take)?;
    let settings = rows::take_settings(&mut take)?;
    let up = rows::take_run_state(&mut take)?;
    let forgotten = take.u64()?;
    let history = rows::take_histories(&mut take)?;
    let partition_map = take.option(PartitionMap::take)?.map(Arc::new);
    let archive_settings = rows::take_archive(&mut take)?;
    take.expect_end()?;
    let state = CatalogState {
        cluster,
        shards: ascending(shards)?,
        hosts: ascending(hosts)?,
        instances: ascending(instances)?,
        settings: ascending(settings)?,
        run_state: up,
        dropped_history: forgotten,
        history: history.into(),
        partition_map,
        archive_settings,
    };
    Ok((state, applied))
}

fn key(table: u8, name: &[u8]) -> Bytes {
    let mut key = vec![table];
    key.extend_from_slice(name);
    Bytes::from(key)
}

fn pair(key: Bytes, put: impl FnOnce(&mut FieldWriter)) -> Result<Pair, CodecError> {
    let mut value = FieldWriter::versioned(VERSION);
    put(&mut value);
    Ok((key, value.finish()?))
}

/// Returns a key that sorts like the shard ids, with the catalog's own shard first.
fn shard_key(shard: ShardId) -> Bytes {
    let ordered = shard.0.cast_unsigned() ^ (1 << 31);
    let mut key = vec![SHARD_KEY];
    key.extend_from_slice(&ordered.to_be_bytes());
    Bytes::from(key)
}

/// Returns the state as pairs, in key order.
pub(super) fn pairs(state: &CatalogState) -> Result<Vec<Pair>, CodecError> {
    let mut pairs = Vec::new();
    if let Some(cluster) = state.cluster {
        let mut put = FieldWriter::versioned(VERSION);
        put.u128(cluster.0);
        pairs.push((Bytes::from_static(CLUSTER_KEY), put.finish()?));
    }
    if !state.archive_settings.is_empty() {
        let key = Bytes::from_static(ARCHIVE_KEY);
        pairs.push(pair(key, |put| rows::put_archive(put, &state.archive_settings))?);
    }
    for (id, shard) in &state.shards {
        let mut put = FieldWriter::versioned(VERSION);
        put_shard(&mut put, shard);
        pairs.push((shard_key(*id), put.finish()?));
    }
    for (name, host) in &state.hosts {
        pairs.push(pair(key(HOST_KEY, name.as_bytes()), |put| rows::put_host(put, host))?);
    }
    for (dbid, row) in &state.instances {
        let key = key(INSTANCE_KEY, &dbid.0.to_be_bytes());
        pairs.push(pair(key, |put| rows::put_instance(put, row))?);
    }
    if let Some(map) = &state.partition_map {
        pairs.push(pair(Bytes::from_static(MAP_KEY), |put| map.put(put))?);
    }
    for (name, value) in &state.settings {
        pairs.push(pair(key(SETTING_KEY, name.as_bytes()), |put| put.u64(*value))?);
    }
    if state.run_state != ClusterRunState::default() {
        pairs.push(pair(Bytes::from_static(UP_KEY), |put| {
            rows::put_run_state(put, &state.run_state)
        })?);
    }
    for (row, number) in state.history.iter().zip(state.dropped_history..) {
        let key = key(HISTORY_KEY, &number.to_be_bytes());
        pairs.push(pair(key, |put| rows::put_history(put, row))?);
    }
    Ok(pairs)
}

/// Adds one pair of a snapshot to a state.
pub(super) fn restore(state: &mut CatalogState, (key, value): &Pair) -> Result<(), StoreError> {
    let corrupt = |cause: CodecError| StoreError::Corrupt {
        place: "a catalog that is being restored".to_owned(),
        what: cause.to_string(),
    };
    let mut take = FieldReader::versioned(value, VERSION).map_err(corrupt)?;
    match (key.as_ref().split_first(), key.as_ref()) {
        (_, CLUSTER_KEY) => {
            state.cluster = Some(ClusterId(take.u128().map_err(corrupt)?));
        }
        (Some((&SHARD_KEY, id)), _) if id.len() == 4 => {
            let ordered = id.iter().fold(0_u32, |id, byte| (id << 8) | u32::from(*byte));
            let id = ShardId((ordered ^ (1 << 31)).cast_signed());
            state.shards.insert(id, take_shard(&mut take).map_err(corrupt)?);
        }
        (_, MAP_KEY) => {
            state.partition_map = Some(Arc::new(PartitionMap::take(&mut take).map_err(corrupt)?));
        }
        (_, ARCHIVE_KEY) => {
            state.archive_settings = rows::take_archive(&mut take).map_err(corrupt)?
        }
        (_, UP_KEY) => state.run_state = rows::take_run_state(&mut take).map_err(corrupt)?,
        (Some((&HOST_KEY, name)), _) => {
            let host = rows::take_host(&mut take).map_err(corrupt)?;
            if host.name.as_bytes() != name {
                return Err(corrupt(CodecError::Malformed {
                    what: "a host is stored under another \
                    name",
                }));
            }
            state.hosts.insert(host.name.clone(), host);
        }
        (Some((&INSTANCE_KEY, [high, low])), _) => {
            let row = rows::take_instance(&mut take).map_err(corrupt)?;
            state.instances.insert(Dbid(u16::from_be_bytes([*high, *low])), row);
        }
        (Some((&SETTING_KEY, name)), _) => {
            let name = std::str::from_utf8(name);
            let malformed = CodecError::Malformed { what: "the name of a setting is not UTF-8" };
            let name = name.map_err(|_| corrupt(malformed))?.to_owned();
            state.settings.insert(name, take.u64().map_err(corrupt)?);
        }
        (Some((&HISTORY_KEY, number)), _) if number.len() == 8 => {
            let number = number.iter().fold(0_u64, |all, byte| (all << 8) | u64::from(*byte));
            if state.history.is_empty() {
                state.dropped_history = number;
            }
            state.history.push_back(rows::take_history(&mut take).map_err(corrupt)?);
        }
        _ => return Err(StoreError::ForeignPair { first: key.first().copied() }),
    }
    take.expect_end().map_err(corrupt)
}
