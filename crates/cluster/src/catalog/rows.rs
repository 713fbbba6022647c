//! Encoding of the rows in [`super::tables`], singly and as lists.
//!
//! Decoding is total. Each row has one encoding.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_wal::ShardId;

use super::tables::{
    ClusterRunState, Dbid, DesiredState, HistoryEntry, Host, Instance, MAX_HISTORY, MAX_HOSTS,
    MAX_INSTANCES, MAX_ROW_TEXT_BYTES, PreferredRole, Rebuild,
};

const NAME: &str = "a name";
const TEXT: &str = "a text";
const PATH: &str = "a path";
const SETTING: &str = "the name of a setting";
const SETTINGS: &str = "the number of settings";
const HISTORY: &str = "the number of history rows";
const ARGUMENTS: &str = "the number of arguments";
const MAX_ARGUMENTS: usize = 64;
const MAX_SETTINGS: usize = 1024;
/// Names of the lists in errors.
pub(crate) const HOSTS: &str = "the number of hosts";
pub(crate) const INSTANCES: &str = "the number of instances";
/// Size of the smallest encoded row.
pub(crate) const HOST_BYTES: usize = 8;
pub(crate) const INSTANCE_BYTES: usize = 46;
const SETTING_BYTES: usize = 10;
const HISTORY_BYTES: usize = 12;

fn put_name(put: &mut FieldWriter, name: &str) {
    put.text(NAME, MAX_ROW_TEXT_BYTES, name);
}

fn take_name(take: &mut FieldReader<'_>) -> Result<String, CodecError> {
    take.text(NAME, MAX_ROW_TEXT_BYTES)
}

pub(crate) fn put_program(put: &mut FieldWriter, program: &[String]) {
    put.list(ARGUMENTS, MAX_ARGUMENTS, program, |put, word| put_name(put, word));
}

pub(crate) fn take_program(take: &mut FieldReader<'_>) -> Result<Vec<String>, CodecError> {
    take.list(ARGUMENTS, MAX_ARGUMENTS, 2, take_name)
}

pub(crate) fn put_host(put: &mut FieldWriter, host: &Host) {
    put_name(put, &host.name);
    put.addresses(&host.addresses);
    put.addresses(&host.agent_addresses);
    put.option(host.rack.as_deref(), put_name);
    put.option(host.storage.as_deref(), put_name);
    put_program(put, &host.program);
}

pub(crate) fn take_host(take: &mut FieldReader<'_>) -> Result<Host, CodecError> {
    Ok(Host {
        name: take_name(take)?,
        addresses: take.addresses()?,
        agent_addresses: take.addresses()?,
        rack: take.option(take_name)?,
        storage: take.option(take_name)?,
        program: take_program(take)?,
    })
}

pub(crate) fn put_hosts<'a>(put: &mut FieldWriter, hosts: impl IntoIterator<Item = &'a Host>) {
    let hosts: Vec<_> = hosts.into_iter().collect();
    put.list(HOSTS, MAX_HOSTS, &hosts, |put, host| put_host(put, host));
}

pub(crate) fn take_hosts(take: &mut FieldReader<'_>) -> Result<Vec<Host>, CodecError> {
    take.list(HOSTS, MAX_HOSTS, HOST_BYTES, take_host)
}

pub(crate) fn put_desired_state(put: &mut FieldWriter, wanted: DesiredState) {
    put.u8(match wanted {
        DesiredState::Down => 1,
        DesiredState::Up => 2,
        DesiredState::Rebuild(Rebuild::Differential) => 3,
        DesiredState::Rebuild(Rebuild::Full) => 4,
        DesiredState::Removed => 5,
        DesiredState::New => 6,
    });
}

pub(crate) fn take_desired_state(take: &mut FieldReader<'_>) -> Result<DesiredState, CodecError> {
    Ok(match take.u8()? {
        1 => DesiredState::Down,
        2 => DesiredState::Up,
        3 => DesiredState::Rebuild(Rebuild::Differential),
        4 => DesiredState::Rebuild(Rebuild::Full),
        5 => DesiredState::Removed,
        6 => DesiredState::New,
        _ => return Err(CodecError::Malformed { what: "unknown desired state of an instance" }),
    })
}

pub(crate) fn put_instance(put: &mut FieldWriter, row: &Instance) {
    put.i32(row.shard.0);
    put.u128(row.instance.0);
    put.u8(match row.preferred_role {
        PreferredRole::Primary => 1,
        PreferredRole::Mirror => 2,
    });
    put_name(put, &row.host);
    put.addresses(&row.addresses);
    put.text(PATH, MAX_ROW_TEXT_BYTES, &row.data_dir);
    put_desired_state(put, row.desired_state);
    put.u64(row.run);
    put.u64(row.max_rate_bytes);
}

pub(crate) fn take_instance(take: &mut FieldReader<'_>) -> Result<Instance, CodecError> {
    Ok(Instance {
        shard: ShardId(take.i32()?),
        instance: take.instance()?,
        preferred_role: match take.u8()? {
            1 => PreferredRole::Primary,
            2 => PreferredRole::Mirror,
            _ => return Err(CodecError::Malformed { what: "unknown preferred role" }),
        },
        host: take_name(take)?,
        addresses: take.addresses()?,
        data_dir: take.text(PATH, MAX_ROW_TEXT_BYTES)?,
        desired_state: take_desired_state(take)?,
        run: take.u64()?,
        max_rate_bytes: take.u64()?,
    })
}

pub(crate) fn put_instances<'a>(
    put: &mut FieldWriter,
    rows: impl IntoIterator<Item = (&'a Dbid, &'a Instance)>,
) {
    let rows: Vec<_> = rows.into_iter().collect();
    put.list(INSTANCES, MAX_INSTANCES, &rows, |put, (dbid, row)| {
        put.u16(dbid.0);
        put_instance(put, row);
    });
}

pub(crate) fn take_instances(
    take: &mut FieldReader<'_>,
) -> Result<Vec<(Dbid, Instance)>, CodecError> {
    take.list(INSTANCES, MAX_INSTANCES, INSTANCE_BYTES, |take| {
        Ok((Dbid(take.u16()?), take_instance(take)?))
    })
}

pub(crate) fn put_setting(put: &mut FieldWriter, key: &str, value: u64) {
    put.text(SETTING, MAX_ROW_TEXT_BYTES, key);
    put.u64(value);
}

pub(crate) fn take_setting(take: &mut FieldReader<'_>) -> Result<(String, u64), CodecError> {
    Ok((take.text(SETTING, MAX_ROW_TEXT_BYTES)?, take.u64()?))
}

pub(crate) fn put_settings<'a>(
    put: &mut FieldWriter,
    settings: impl IntoIterator<Item = (&'a String, &'a u64)>,
) {
    let settings: Vec<_> = settings.into_iter().collect();
    put.list(SETTINGS, MAX_SETTINGS, &settings, |put, (key, value)| {
        put_setting(put, key, **value);
    });
}

pub(crate) fn take_settings(take: &mut FieldReader<'_>) -> Result<Vec<(String, u64)>, CodecError> {
    take.list(SETTINGS, MAX_SETTINGS, SETTING_BYTES, take_setting)
}

pub(crate) fn put_run_state(put: &mut FieldWriter, run_state: &ClusterRunState) {
    match run_state {
        ClusterRunState::Creating => put.u8(1),
        ClusterRunState::Running => put.u8(2),
        ClusterRunState::Stopped => put.u8(3),
        ClusterRunState::ShutDown { reason } => {
            put.u8(4);
            put.text(TEXT, MAX_ROW_TEXT_BYTES, reason);
        }
    }
}

pub(crate) fn take_run_state(take: &mut FieldReader<'_>) -> Result<ClusterRunState, CodecError> {
    Ok(match take.u8()? {
        1 => ClusterRunState::Creating,
        2 => ClusterRunState::Running,
        3 => ClusterRunState::Stopped,
        4 => ClusterRunState::ShutDown { reason: take.text(TEXT, MAX_ROW_TEXT_BYTES)? },
        _ => return Err(CodecError::Malformed { what: "unknown state of the cluster" }),
    })
}

pub(crate) fn put_history(put: &mut FieldWriter, row: &HistoryEntry) {
    put.u64(row.at);
    put.u16(row.dbid.0);
    put.text(TEXT, MAX_ROW_TEXT_BYTES, &row.description);
}

pub(crate) fn take_history(take: &mut FieldReader<'_>) -> Result<HistoryEntry, CodecError> {
    Ok(HistoryEntry {
        at: take.u64()?,
        dbid: Dbid(take.u16()?),
        description: take.text(TEXT, MAX_ROW_TEXT_BYTES)?,
    })
}

pub(crate) fn put_histories<'a>(
    put: &mut FieldWriter,
    rows: impl IntoIterator<Item = &'a HistoryEntry>,
) {
    let rows: Vec<_> = rows.into_iter().collect();
    put.list(HISTORY, MAX_HISTORY, &rows, |put, row| put_history(put, row));
}

pub(crate) fn take_histories(take: &mut FieldReader<'_>) -> Result<Vec<HistoryEntry>, CodecError> {
    take.list(HISTORY, MAX_HISTORY, HISTORY_BYTES, take_history)
}

const ARCHIVE: &str = "the settings or the status of the archive";
const MAX_ARCHIVE_BYTES: usize = 512 << 10;

/// Writes a value of the archive as the last field. An empty one takes no bytes, so releases
/// without archives read everything until one is set.
pub(crate) fn put_archive(put: &mut FieldWriter, value: &[u8]) {
    if !value.is_empty() {
        put.bytes(ARCHIVE, MAX_ARCHIVE_BYTES, value);
    }
}

pub(crate) fn take_archive(take: &mut FieldReader<'_>) -> Result<Bytes, CodecError> {
    if take.expect_end().is_ok() {
        return Ok(Bytes::new());
    }
    let value = take.bytes(ARCHIVE, MAX_ARCHIVE_BYTES)?;
    if value.is_empty() { Err(CodecError::Trailing) } else { Ok(value) }
}
