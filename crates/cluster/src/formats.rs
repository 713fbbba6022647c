//! The formats of this crate, for their fixtures and fuzz targets.

use std::collections::BTreeSet;

use bytes::Bytes;
use outrigger_net::internals::rpc::{self, Call, Encoding};
use outrigger_replica::internals::format_check::{
    Format, Outcome, Version, numbered, sample, samples,
};
use outrigger_wal::{ClusterId, Lsn};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::admin::HeartbeatSecret;
use crate::agent::{AgentRequest, AgentResponse, AgentState};
use crate::archive::instance::{Order, Saved};
use crate::archive::restore::{HostJob, RestoreCall, Task};
use crate::archive::{ArchiveReport, ArchiveSettings};
use crate::catalog::{CatalogBackup, CatalogState, Record, image};
use crate::client::machine_rpc::MachineRequest;
use crate::client::routes::{RoutesUpdate, WatchRoutes};
use crate::daemon::agent::machine;
use crate::daemon::exit_report::ExitReport;
use crate::daemon::heartbeat_auth::{Direction, HeartbeatKey};
use crate::daemon::known_addresses::Names;
use crate::failover::detect::DiskVerdict;
use crate::failover::heartbeat::DATAGRAM_BYTES;
use crate::fingerprints::{FingerprintReport, FingerprintRequest};
use crate::stored::Stored;
use crate::{admin, small_file};

/// Returns the formats that come from another process.
#[inline]
pub fn requests() -> Vec<Format> {
    vec![
        Format::derived::<admin::Request>("admin_request"),
        Format::derived::<admin::Answer>("admin_response"),
        Format::derived::<AgentRequest>("agent_request"),
        Format::derived::<AgentResponse>("agent_response"),
        Format::derived::<MachineRequest>("machine_request"),
        Format::derived::<<MachineRequest as Call>::Response>("machine_response"),
        Format::derived::<Order>("archive_request"),
        Format::derived::<<Order as Call>::Response>("archive_response"),
        Format::derived::<RestoreCall>("restore_request"),
        Format::derived::<<RestoreCall as Call>::Response>("restore_response"),
        Format::derived::<DiskVerdict>("disk_verdict"),
        Format::derived::<FingerprintRequest>("fingerprint_request"),
        Format::derived::<FingerprintReport>("fingerprint_response"),
        Format::derived::<WatchRoutes>("routes_request"),
        Format::derived::<RoutesUpdate>("routes_response"),
        part_of_response::<ArchiveReport>("archive_report"),
        part_of_response::<Vec<Option<Bytes>>>("relayed_objects"),
        Format::by_contents("heartbeat_signature", sign, verify).version(Version::Elsewhere),
        json::<ExitReport>("exit_report"),
    ]
}

/// Returns the formats of small files and of records.
#[inline]
pub fn stored() -> Vec<Format> {
    vec![
        Format::derived::<Record>("catalog_record"),
        Format::derived::<AgentState>("agent"),
        Format::exact(
            "archive_settings",
            samples::<ArchiveSettings>,
            |settings| Ok(settings.encode()),
            read_archive_settings,
        ),
        file::<Saved>("instance_archive"),
        file::<machine::Record>("machine"),
        file::<BTreeSet<String>>("retired"),
        file::<ClusterId>("copied_from"),
        file::<HostJob>("restore_job"),
        file::<Task>("restore_task"),
        json::<Names>("addresses"),
    ]
}

/// Returns the formats in which a catalog outlives its log.
#[inline]
pub fn snapshots() -> Vec<Format> {
    vec![
        Format::exact(
            "catalog",
            samples,
            |(state, applied)| Ok(image::encode(state, *applied)?),
            |body| Ok(image::decode(body)?),
        ),
        Format::by_contents("compressed_catalog", large_catalog, |body| {
            Ok(image::decode(body)?.0.name.into())
        })
        .version(Version::Elsewhere),
        // The variants of its rows are those of the catalog.
        Format::exact(
            "catalog_backup",
            || numbered([sample::<CatalogBackup>("backup")]),
            |backup| Ok(backup.encode()?),
            |body| Ok(CatalogBackup::decode(body)?),
        ),
    ]
}

fn part_of_response<T: Serialize + DeserializeOwned + 'static>(name: &'static str) -> Format {
    Format::exact(name, samples::<T>, |part| Ok(rpc::encode(part)?), |part| Ok(rpc::decode(part)?))
}

fn file<T: Serialize + Stored + 'static>(name: &'static str) -> Format {
    Format::exact(
        name,
        samples::<T>,
        |value| Ok(small_file::encode(value)?),
        |file| Ok(small_file::decode(file)?),
    )
    .in_slot()
}

fn json<T: Serialize + DeserializeOwned + 'static>(name: &'static str) -> Format {
    Format::exact(
        name,
        samples::<T>,
        |value| Ok(serde_json::to_vec(value)?.into()),
        |text| Ok(serde_json::from_slice(text)?),
    )
    .version(Version::Elsewhere)
}

fn read_archive_settings(encoded: &Bytes) -> Outcome<ArchiveSettings> {
    let state = CatalogState { archive_settings: Some(encoded.clone()), ..CatalogState::default() };
    Ok(ArchiveSettings::of(&state)?)
}

fn large_catalog() -> Outcome<Bytes> {
    let state = CatalogState { name: "n".repeat(40 << 10), ..CatalogState::default() };
    Ok(image::encode(&state, Lsn::ZERO)?)
}

fn sign() -> Outcome<Bytes> {
    Ok(HeartbeatKey::new(HeartbeatSecret(7)).sign_request(&[b'h'; DATAGRAM_BYTES]).into())
}

fn verify(signed: &Bytes) -> Outcome<Bytes> {
    let verified = HeartbeatKey::new(HeartbeatSecret(7)).verify(Direction::Request, signed);
    let (datagram, number) = verified.ok_or("it is forged")?;
    Ok([datagram, &number.to_le_bytes()].concat().into())
}
