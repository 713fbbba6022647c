//! Encoding of an agent's requests, responses and persistent state.
//!
//! Layout, little-endian: version `u8` (2), then fields. Decoding accepts any input without a
//! panic, each value has one encoding, and texts that are too long are truncated.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter, truncated};
use outrigger_replica::config::{put_denial, take_denial};
use outrigger_replica::control::Identity;

use super::AgentState;
use super::certificate::CertificateEnd;
use super::message::{
    AgentRequest, AgentResponse, ControlState, DataDirState, ExitCause, InstanceInventory,
    InstanceSpec, InstanceStatus, ProcessState, StoredCatalogBackup,
};
use super::network_view::{NetworkView, put_names, take_names};
use crate::catalog::rows::{put_desired_state, put_program, take_desired_state, take_program};
use crate::catalog::tables::{Dbid, MAX_INSTANCES, MAX_ROW_TEXT_BYTES};

/// The version of the encoding.
pub const VERSION: u8 = 2;
const VOTERS: &str = "the number of voters";
const INSTANCES: &str = "the number of instances";
const SETTINGS: &str = "the number of settings";
const MAX_SETTINGS: usize = 64;
const NAME: &str = "a name";
const PATH: &str = "a path";
const BODY: &str = "a message within a message";
const MAX_BODY_BYTES: usize = 512 << 10;
const REASON: &str = "the reason of a failure";
/// The sizes of the smallest specification, setting, status and new directory.
const SPEC_BYTES: usize = 75;
const SETTING_BYTES: usize = 10;
const STATUS_BYTES: usize = 31;
const NEW_DIR_BYTES: usize = 18;

fn truncate_text(text: &str) -> &str {
    truncated(text, MAX_ROW_TEXT_BYTES)
}

fn put_text(put: &mut FieldWriter, what: &'static str, text: &str) {
    put.text(what, MAX_ROW_TEXT_BYTES, text);
}

fn take_text(take: &mut FieldReader<'_>, what: &'static str) -> Result<String, CodecError> {
    take.text(what, MAX_ROW_TEXT_BYTES)
}

fn put_body(put: &mut FieldWriter, body: &Bytes) {
    put.bytes(BODY, MAX_BODY_BYTES, body);
}

fn take_body(take: &mut FieldReader<'_>) -> Result<Bytes, CodecError> {
    take.bytes(BODY, MAX_BODY_BYTES)
}

fn put_spec(put: &mut FieldWriter, dbid: Dbid, spec: &InstanceSpec) {
    put.u16(dbid.0);
    put.i32(spec.shard.0);
    put.u128(spec.instance.0);
    put.u128(spec.log.0);
    put.u64(spec.segment_bytes);
    put.addresses(&spec.addresses);
    put_text(put, PATH, &spec.data_dir);
    put_desired_state(put, spec.desired_state);
    put.u64(spec.run);
    put.addresses(&spec.coordinators);
    put.list(VOTERS, MAX_INSTANCES, &spec.voters, |put, voter| put.addresses(voter));
    put.addresses(&spec.source);
    put.u64(spec.max_rate_bytes);
    put_program(put, &spec.program);
    put.list(SETTINGS, MAX_SETTINGS, &spec.settings, |put, (name, value)| {
        put_text(put, NAME, name);
        put.u64(*value);
    });
}

fn take_spec(take: &mut FieldReader<'_>) -> Result<(Dbid, InstanceSpec), CodecError> {
    let dbid = Dbid(take.u16()?);
    let spec = InstanceSpec {
        shard: take.shard()?,
        instance: take.instance()?,
        log: take.log()?,
        segment_bytes: take.u64()?,
        addresses: take.addresses()?,
        data_dir: take_text(take, PATH)?,
        desired_state: take_desired_state(take)?,
        run: take.u64()?,
        coordinators: take.addresses()?,
        voters: take.list(VOTERS, MAX_INSTANCES, 2, FieldReader::addresses)?,
        source: take.addresses()?,
        max_rate_bytes: take.u64()?,
        program: take_program(take)?,
        settings: take.list(SETTINGS, MAX_SETTINGS, SETTING_BYTES, |take| {
            Ok((take_text(take, NAME)?, take.u64()?))
        })?,
    };
    Ok((dbid, spec))
}

pub(super) fn encode_request(request: &AgentRequest) -> Result<Bytes, CodecError> {
    let mut put = FieldWriter::versioned(VERSION);
    match request {
        AgentRequest::Claim { cluster, host } => {
            put.u8(1);
            put.u128(cluster.0);
            put_text(&mut put, NAME, host);
        }
        AgentRequest::SetDesiredStates {
            number,
            cluster,
            coordinator_epoch,
            specs,
            catalog_backup: backup,
        } => {
            put.u8(2);
            put.u64(*number);
            put.u128(cluster.0);
            put.u64(*coordinator_epoch);
            put.list(INSTANCES, MAX_INSTANCES, specs, |put, (dbid, spec)| {
                put_spec(put, *dbid, spec);
            });
            put_body(&mut put, backup);
        }
        AgentRequest::SetRunning { dbid, up } => {
            put.u8(3);
            put.u16(dbid.0);
            put.flag(*up);
        }
        AgentRequest::Watch { known_generation: seen } => {
            put.u8(4);
            put.u64(*seen);
        }
        AgentRequest::SurveyNetwork { names } => {
            put.u8(16);
            put_names(&mut put, names);
        }
        AgentRequest::CheckDataDirs => put.u8(5),
        AgentRequest::CheckNewDirs { dirs } => {
            put.u8(24);
            put.list(INSTANCES, MAX_INSTANCES, dirs, |put, (instance, dir)| {
                put.u128(instance.0);
                put_text(put, PATH, dir);
            });
        }
        AgentRequest::LogEvent { text } => {
            put.u8(40);
            put_text(&mut put, REASON, truncate_text(text));
        }
        AgentRequest::Certificate => put.u8(41),
        AgentRequest::CreateVoter { body } => {
            put.u8(6);
            put_body(&mut put, body);
        }
        AgentRequest::Vote { body } => {
            put.u8(7);
            put_body(&mut put, body);
        }
        AgentRequest::Inspect => put.u8(8),
        AgentRequest::ReadVoter => put.u8(20),
        AgentRequest::Forget { cluster, coordinator_epoch, dbid } => {
            put.u8(9);
            put.u128(cluster.0);
            put.u64(*coordinator_epoch);
            put.u16(dbid.0);
        }
    }
    put.finish()
}

pub(super) fn decode_request(bytes: &[u8]) -> Result<AgentRequest, CodecError> {
    let mut take = FieldReader::versioned(bytes, VERSION)?;
    let request = match take.u8()? {
        1 => AgentRequest::Claim { cluster: take.cluster()?, host: take_text(&mut take, NAME)? },
        2 => AgentRequest::SetDesiredStates {
            number: take.u64()?,
            cluster: take.cluster()?,
            coordinator_epoch: take.u64()?,
            specs: take.list(INSTANCES, MAX_INSTANCES, SPEC_BYTES, take_spec)?,
            catalog_backup: take_body(&mut take)?,
        },
        3 => AgentRequest::SetRunning { dbid: Dbid(take.u16()?), up: take.flag()? },
        4 => AgentRequest::Watch { known_generation: take.u64()? },
        16 => AgentRequest::SurveyNetwork { names: take_names(&mut take)? },
        5 => AgentRequest::CheckDataDirs,
        24 => AgentRequest::CheckNewDirs {
            dirs: take.list(INSTANCES, MAX_INSTANCES, NEW_DIR_BYTES, |take| {
                Ok((take.instance()?, take_text(take, PATH)?))
            })?,
        },
        40 => AgentRequest::LogEvent { text: take_text(&mut take, REASON)? },
        41 => AgentRequest::Certificate,
        6 => AgentRequest::CreateVoter { body: take_body(&mut take)? },
        7 => AgentRequest::Vote { body: take_body(&mut take)? },
        8 => AgentRequest::Inspect,
        20 => AgentRequest::ReadVoter,
        9 => AgentRequest::Forget {
            cluster: take.cluster()?,
            coordinator_epoch: take.u64()?,
            dbid: Dbid(take.u16()?),
        },
        found => return Err(CodecError::UnknownKind { found }),
    };
    take.expect_end()?;
    Ok(request)
}

pub(crate) fn put_process(put: &mut FieldWriter, process: &ProcessState) {
    match process {
        ProcessState::Stopped => put.u8(1),
        ProcessState::Starting => put.u8(2),
        ProcessState::Running { pid } => {
            put.u8(3);
            put.u32(*pid);
        }
        ProcessState::Rebuilding { done_bytes, total_bytes } => {
            put.u8(4);
            put.u64(*done_bytes);
            put.u64(*total_bytes);
        }
        ProcessState::Rebuilt => put.u8(5),
        ProcessState::Exited { cause, text: how } => {
            put.u8(6);
            put.u8(match cause {
                ExitCause::Completed => 1,
                ExitCause::Unobserved => 2,
                ExitCause::Interrupted => 3,
                ExitCause::SourceUnavailable => 4,
                ExitCause::Failed => 5,
            });
            put_text(put, REASON, truncate_text(how));
        }
        ProcessState::Removed => put.u8(7),
    }
}

pub(crate) fn take_process(take: &mut FieldReader<'_>) -> Result<ProcessState, CodecError> {
    Ok(match take.u8()? {
        1 => ProcessState::Stopped,
        2 => ProcessState::Starting,
        3 => ProcessState::Running { pid: take.u32()? },
        4 => ProcessState::Rebuilding { done_bytes: take.u64()?, total_bytes: take.u64()? },
        5 => ProcessState::Rebuilt,
        6 => ProcessState::Exited {
            cause: match take.u8()? {
                1 => ExitCause::Completed,
                2 => ExitCause::Unobserved,
                3 => ExitCause::Interrupted,
                4 => ExitCause::SourceUnavailable,
                5 => ExitCause::Failed,
                _ => return Err(CodecError::Malformed { what: "an unknown cause of an exit" }),
            },
            text: take_text(take, REASON)?,
        },
        7 => ProcessState::Removed,
        _ => return Err(CodecError::Malformed { what: "an unknown state of a process" }),
    })
}

fn put_catalog_backup(put: &mut FieldWriter, backup: &StoredCatalogBackup) {
    put.u64(backup.coordinator_epoch);
    put.u64(backup.number);
    put_body(put, &backup.body);
}

fn take_catalog_backup(take: &mut FieldReader<'_>) -> Result<StoredCatalogBackup, CodecError> {
    Ok(StoredCatalogBackup {
        coordinator_epoch: take.u64()?,
        number: take.u64()?,
        body: take_body(take)?,
    })
}

fn put_inventory(put: &mut FieldWriter, inventory: &InstanceInventory) {
    put_spec(put, inventory.dbid, &inventory.spec);
    put_process(put, &inventory.process);
    match &inventory.data {
        DataDirState::Empty => put.u8(1),
        DataDirState::Unreadable { reason: why } => {
            put.u8(2);
            put_text(put, REASON, truncate_text(why));
        }
        DataDirState::Replica(accepted) => {
            put.u8(3);
            accepted.identity.put(put);
            put.epoch(accepted.epoch);
            put.u64(accepted.version.0);
            put.u64(accepted.coordinator_epoch);
            put.durable_mark(accepted.durable);
            put.durable_mark(accepted.commit);
            put.option(accepted.config.as_ref(), FieldWriter::config);
        }
    }
}

fn take_inventory(take: &mut FieldReader<'_>) -> Result<InstanceInventory, CodecError> {
    let (dbid, spec) = take_spec(take)?;
    let process = take_process(take)?;
    let data = match take.u8()? {
        1 => DataDirState::Empty,
        2 => DataDirState::Unreadable { reason: take_text(take, REASON)? },
        3 => DataDirState::Replica(Box::new(ControlState {
            identity: Identity::take(take)?,
            epoch: take.epoch()?,
            version: take.version()?,
            coordinator_epoch: take.u64()?,
            durable: take.durable_mark()?,
            commit: take.durable_mark()?,
            config: take.option(FieldReader::config)?,
        })),
        _ => return Err(CodecError::Malformed { what: "an unknown state of a data directory" }),
    };
    Ok(InstanceInventory { dbid, spec, process, data })
}

pub(super) fn encode_response(response: &AgentResponse) -> Result<Bytes, CodecError> {
    let mut put = FieldWriter::versioned(VERSION);
    match response {
        AgentResponse::Denied(denial) => {
            put.u8(1);
            put_denial(&mut put, denial);
        }
        AgentResponse::Accepted { number } => {
            put.u8(2);
            put.u64(*number);
        }
        AgentResponse::Status { generation, cluster, host, coordinator_epoch, instances } => {
            put.u8(3);
            put.u64(*generation);
            put.u128(cluster.0);
            put_text(&mut put, NAME, host);
            put.u64(*coordinator_epoch);
            put.list(INSTANCES, MAX_INSTANCES, instances, |put, seen| {
                put.u16(seen.dbid.0);
                put.i32(seen.shard.0);
                put.u128(seen.instance.0);
                put.u64(seen.run);
                put_process(put, &seen.process);
            });
        }
        AgentResponse::Network(view) => {
            put.u8(16);
            view.put(&mut put);
        }
        AgentResponse::Certificate(end) => {
            put.u8(41);
            put.option(end.as_ref(), |put, end| end.put(put));
        }
        AgentResponse::Voted { body } => {
            put.u8(5);
            put_body(&mut put, body);
        }
        AgentResponse::DataDirsChecked { unusable: bad } => {
            put.u8(4);
            put.list(INSTANCES, MAX_INSTANCES, bad, |put, (dbid, why)| {
                put.u16(dbid.0);
                put_text(put, REASON, truncate_text(why));
            });
        }
        AgentResponse::Inventory {
            cluster,
            host,
            coordinator_epoch,
            catalog_backup: backup,
            instances,
        } => {
            put.u8(6);
            put.u128(cluster.0);
            put_text(&mut put, NAME, host);
            put.u64(*coordinator_epoch);
            put_catalog_backup(&mut put, backup);
            put.list(INSTANCES, MAX_INSTANCES, instances, put_inventory);
        }
    }
    put.finish()
}

pub(super) fn decode_response(bytes: &[u8]) -> Result<AgentResponse, CodecError> {
    let mut take = FieldReader::versioned(bytes, VERSION)?;
    let response = match take.u8()? {
        1 => AgentResponse::Denied(take_denial(&mut take)?),
        2 => AgentResponse::Accepted { number: take.u64()? },
        3 => AgentResponse::Status {
            generation: take.u64()?,
            cluster: take.cluster()?,
            host: take_text(&mut take, NAME)?,
            coordinator_epoch: take.u64()?,
            instances: take.list(INSTANCES, MAX_INSTANCES, STATUS_BYTES, |take| {
                Ok(InstanceStatus {
                    dbid: Dbid(take.u16()?),
                    shard: take.shard()?,
                    instance: take.instance()?,
                    run: take.u64()?,
                    process: take_process(take)?,
                })
            })?,
        },
        16 => AgentResponse::Network(NetworkView::take(&mut take)?),
        41 => AgentResponse::Certificate(take.option(CertificateEnd::take)?),
        5 => AgentResponse::Voted { body: take_body(&mut take)? },
        4 => AgentResponse::DataDirsChecked {
            unusable: take.list(INSTANCES, MAX_INSTANCES, 4, |take| {
                Ok((Dbid(take.u16()?), take_text(take, REASON)?))
            })?,
        },
        6 => AgentResponse::Inventory {
            cluster: take.cluster()?,
            host: take_text(&mut take, NAME)?,
            coordinator_epoch: take.u64()?,
            catalog_backup: take_catalog_backup(&mut take)?,
            instances: take.list(INSTANCES, MAX_INSTANCES, SPEC_BYTES, take_inventory)?,
        },
        found => return Err(CodecError::UnknownKind { found }),
    };
    take.expect_end()?;
    Ok(response)
}

pub(super) fn encode_state(state: &AgentState) -> Result<Bytes, CodecError> {
    let mut put = FieldWriter::versioned(VERSION);
    put.u128(state.cluster.0);
    put_text(&mut put, NAME, &state.host);
    put.u64(state.coordinator_epoch);
    let specs: Vec<_> = state.specs.iter().collect();
    put.list(INSTANCES, MAX_INSTANCES, &specs, |put, (dbid, spec)| put_spec(put, **dbid, spec));
    let done: Vec<_> = state.done.iter().collect();
    put.list(INSTANCES, MAX_INSTANCES, &done, |put, (dbid, run)| {
        put.u16(dbid.0);
        put.u64(**run);
    });
    put_catalog_backup(&mut put, &state.catalog_backup);
    put.finish()
}

pub(super) fn decode_state(bytes: &[u8]) -> Result<AgentState, CodecError> {
    let mut take = FieldReader::versioned(bytes, VERSION)?;
    let cluster = take.cluster()?;
    let host = take_text(&mut take, NAME)?;
    let coordinator_epoch = take.u64()?;
    let specs = take.list(INSTANCES, MAX_INSTANCES, SPEC_BYTES, take_spec)?;
    let done = take.list(INSTANCES, MAX_INSTANCES, SETTING_BYTES, |take| {
        Ok((Dbid(take.u16()?), take.u64()?))
    })?;
    let catalog_backup = take_catalog_backup(&mut take)?;
    take.expect_end()?;
    let (specs, done): (BTreeMap<_, _>, BTreeMap<_, _>) =
        (specs.into_iter().collect(), done.into_iter().collect());
    Ok(AgentState { cluster, host, coordinator_epoch, specs, done, catalog_backup })
}

#[cfg(test)]
mod tests {
    use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

    use super::*;
    use crate::catalog::tables::DesiredState;

    #[test]
    fn voters_round_trip_with_all_their_addresses() {
        let voters = [&["a:2", "b:2"][..], &["c:2"], &[]]
            .map(|voter| voter.iter().map(|address| (*address).to_owned()).collect());
        let spec = InstanceSpec {
            shard: ShardId(-1),
            instance: InstanceId(7),
            log: LogId(8),
            segment_bytes: 1 << 20,
            addresses: vec!["a:1".to_owned(), "b:1".to_owned()],
            data_dir: "/d".to_owned(),
            desired_state: DesiredState::Up,
            run: 3,
            coordinators: vec!["a:1".to_owned()],
            voters: voters.into(),
            source: Vec::new(),
            max_rate_bytes: 0,
            settings: Vec::new(),
            program: Vec::new(),
        };
        let specs = BTreeMap::from([(Dbid(1), spec)]);
        let state = AgentState {
            cluster: ClusterId(9),
            host: "h1".to_owned(),
            specs,
            ..AgentState::default()
        };
        assert_eq!(decode_state(&encode_state(&state).unwrap()).unwrap(), state);
    }
}
