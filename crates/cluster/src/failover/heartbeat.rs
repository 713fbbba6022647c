//! Heartbeats: the coordinator sends a [`HeartbeatRequest`] in one UDP datagram, and the instance
//! answers with a [`Heartbeat`] in another. They avoid TCP, where one lost packet stalls a stream
//! for longer than the interval between heartbeats.
//!
//! Both datagrams have the same fixed length, so a forged request cannot amplify traffic. A
//! heartbeat reports the progress of an instance, not only that it is alive; values that the
//! instance does not know are marked as unknown. Neither datagram carries a command.
//!
//! A datagram is a header (magic, version, kind, flags), the fields in little-endian order, zero
//! padding, and a CRC-32. `docs/design/replication.md` has the layout.
//!
//! Decoding accepts any bytes and allocates nothing, and it distinguishes corrupt datagrams from
//! foreign ones. [`super::detect`] evaluates heartbeats.

use std::num::NonZeroU64;

use bytes::{BufMut, BytesMut};
use outrigger_net::internals::FieldReader;
use outrigger_net::{CodecError, ConfigVersion};
use outrigger_replica::internals::ServingBlocker;
use outrigger_replica::{Status, StoreCall, StoreFault};
use outrigger_wal::{ClusterId, Epoch, InstanceId, Lsn, ShardId};
use serde::{Deserialize, Serialize};

use super::readiness::{Readiness, WaitReason, store_position};
use crate::service::usage::Usage;

/// Length of every heartbeat datagram in bytes.
pub const DATAGRAM_BYTES: usize = 224;
/// First bytes of a heartbeat; the first one is not ASCII.
pub(crate) const MAGIC: [u8; 4] = [0x8A, b'O', b'G', b'B'];
/// Version of the layout of both datagrams. Raise [`outrigger_net::internals::rpc::VERSION`] with
/// it, because that is the one which a process reports.
pub const HEARTBEAT_VERSION: u16 = 1;

// The kinds of datagram.
const REQUEST: u8 = 1;
const RESPONSE: u8 = 2;

// The condition byte of a heartbeat says whether a replica's progress follows, and whether that
// replica is lost.
const NO_PROGRESS: u8 = 0;
const INTACT: u8 = 1;
const LOST: u8 = 2;
/// A flag in the condition byte.
const PROBE_FAILED: u8 = 0x40;

const CRC_BYTES: usize = 4;
/// Stands for `None` in a field of 64 bits.
const UNKNOWN: u64 = u64::MAX;

/// Request of a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatRequest {
    /// Cluster of the coordinator.
    pub cluster: ClusterId,
    /// Shard of the addressed instance.
    pub shard: ShardId,
    /// Instance of the coordinator.
    pub from: InstanceId,
    /// The addressed instance.
    pub to: InstanceId,
    /// Number of the request, increasing.
    pub counter: u64,
    /// Epoch number of the coordinator.
    pub coordinator_epoch: u64,
}

/// Activity of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum InstancePhase {
    /// It is recovering its log, and serves nothing yet.
    Recovering,
    /// It is open, and does not know its role yet.
    Waiting,
    /// It follows a primary.
    Mirror,
    /// It is being promoted to primary.
    Promoting,
    /// It acts as primary. Its [`Readiness`] tells whether it serves.
    Primary,
    /// It has failed, or is closing.
    Down,
}

/// Progress of an open replica.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ReplicaProgress {
    /// Highest accepted epoch.
    pub epoch: Epoch,
    /// Version of the configuration in use; 0 before the first one.
    pub version: ConfigVersion,
    pub durable: Lsn,
    /// Known commit LSN.
    pub commit: Lsn,
    /// LSN up to which the store has the committed log. It falls back when the store is reopened.
    pub applied: Lsn,
    /// Whether it may lack records that it has acknowledged, and has not caught up since.
    pub is_lost: bool,
}

impl ReplicaProgress {
    /// Returns the progress of a replica with this status.
    #[must_use]
    pub fn of(status: &Status) -> Self {
        Self {
            epoch: status.epoch,
            version: status.config.as_ref().map_or(ConfigVersion(0), |config| config.version),
            durable: status.durable,
            commit: status.commit,
            applied: store_position(status),
            is_lost: status.is_lost,
        }
    }
}

/// A replica that reconnects to its primary again and again without making progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlappingReplica {
    pub replica: InstanceId,
    /// Number of streams to it that started and ended since the last progress; above 0.
    pub attempts: u32,
}

/// Answer of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    pub cluster: ClusterId,
    pub shard: ShardId,
    pub instance: InstanceId,
    /// Counter of the [`HeartbeatRequest`] that this answers.
    pub counter: u64,
    /// Random number, new at each start of the process.
    pub incarnation: u64,
    pub phase: InstancePhase,
    /// Progress of its replica; `None` before it is open.
    pub progress: Option<ReplicaProgress>,
    /// Age of the oldest unfinished disk write in microseconds; 0 if there is none, `None` if
    /// unknown.
    pub oldest_write_micros: Option<u64>,
    /// On a mirror: microseconds since the last message from its primary. `None` if there is no
    /// stream, or if unknown.
    pub stream_age_micros: Option<u64>,
    /// Milliseconds since this process last heard its primary or its mirror, at most 2^32 - 2.
    /// `None` if it has neither followed a primary nor been one.
    pub replication_age_millis: Option<u32>,
    /// Microseconds for which the disk probe is overdue; `None` if there is no probe.
    pub probe_age_micros: Option<u64>,
    /// Whether the last disk probe ended with an error.
    pub has_probe_failed: bool,
    /// LSN that log recovery has reached; `None` if no recovery is running, or if unknown.
    pub recovering_at: Option<Lsn>,
    /// On a primary: the replica with the most failed attempts; `None` if there is none.
    pub flapping: Option<FlappingReplica>,
    /// Counter that increases at least ten times a second while the serving threads make progress,
    /// with or without load. 0 if it is not counted.
    pub liveness_counter: u64,
    /// Free space on the log's disk in MiB, at most 2^32 - 2; `None` if unknown.
    pub free_mib: Option<u32>,
    pub usage: Usage,
    pub store_fault: Option<StoreFaultSummary>,
    pub readiness: Readiness,
}

/// The part of a [`StoreFault`] that fits into a heartbeat. The instance's health endpoint has the
/// error itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoreFaultSummary {
    pub call: StoreCall,
    pub calls_for_switchover: bool,
}

impl From<&StoreFault> for StoreFaultSummary {
    fn from(fault: &StoreFault) -> Self {
        Self { call: fault.call, calls_for_switchover: fault.calls_for_switchover() }
    }
}

/// Reason why a datagram is not a valid heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HeartbeatError {
    /// The datagram does not start like a heartbeat.
    #[error("the datagram is not a heartbeat; another program may be using one of the two ports")]
    Foreign,
    /// The checksum is wrong, or the datagram was truncated.
    #[error("a heartbeat does not match its checksum: it was corrupted on the way")]
    Checksum,
    /// The layout has an unknown version.
    #[error(
        "the peer uses heartbeat version {found}, but this release supports only version \
         {known}; upgrade the older side"
    )]
    Version {
        found: u16,
        /// The version that this side supports.
        known: u16,
    },
    /// The checksum is right, but a field is invalid.
    #[error("a heartbeat is malformed: {what}; the peer has a defect")]
    Malformed {
        /// The invalid field.
        what: &'static str,
    },
}

impl HeartbeatRequest {
    /// Returns the datagram.
    #[must_use]
    pub fn encode(&self) -> [u8; DATAGRAM_BYTES] {
        encode_datagram(REQUEST, |out| {
            out.put_u128_le(self.cluster.0);
            out.put_i32_le(self.shard.0);
            out.put_u128_le(self.from.0);
            out.put_u128_le(self.to.0);
            out.put_u64_le(self.counter);
            out.put_u64_le(self.coordinator_epoch);
        })
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// [`HeartbeatError`] for anything that [`HeartbeatRequest::encode`] does not produce.
    pub fn decode(datagram: &[u8]) -> Result<Self, HeartbeatError> {
        let mut reader = decode_datagram(REQUEST, datagram)?;
        let request = Self {
            cluster: ClusterId(reader.u128()?),
            shard: ShardId(reader.i32()?),
            from: reader.instance()?,
            to: reader.instance()?,
            counter: reader.u64()?,
            coordinator_epoch: reader.u64()?,
        };
        expect_zero_padding(reader)?;
        Ok(request)
    }
}

impl InstancePhase {
    const fn code(self) -> u8 {
        match self {
            Self::Recovering => 1,
            Self::Waiting => 2,
            Self::Mirror => 3,
            Self::Promoting => 4,
            Self::Primary => 5,
            Self::Down => 6,
        }
    }

    const fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Recovering,
            2 => Self::Waiting,
            3 => Self::Mirror,
            4 => Self::Promoting,
            5 => Self::Primary,
            6 => Self::Down,
            _ => return None,
        })
    }
}

impl Heartbeat {
    /// Returns the datagram.
    #[must_use]
    pub fn encode(&self) -> [u8; DATAGRAM_BYTES] {
        encode_datagram(RESPONSE, |out| {
            out.put_u128_le(self.cluster.0);
            out.put_i32_le(self.shard.0);
            out.put_u128_le(self.instance.0);
            out.put_u64_le(self.counter);
            out.put_u64_le(self.incarnation);
            out.put_u8(self.phase.code());
            out.put_u8(self.condition_byte());
            put_progress(out, self.progress.unwrap_or_default());

            put_optional(out, self.oldest_write_micros);
            put_optional(out, self.stream_age_micros);
            put_optional(out, self.probe_age_micros);
            put_optional(out, self.recovering_at.map(|lsn| lsn.0));
            put_flapping(out, self.flapping);
            put_optional_u32(out, self.replication_age_millis);
            out.put_u64_le(self.liveness_counter);
            put_optional_u32(out, self.free_mib);

            out.put_u64_le(self.usage.commits);
            out.put_u64_le(self.usage.commit_micros);
            out.put_u64_le(self.usage.disk_bytes.map_or(0, NonZeroU64::get));
            put_store_fault(out, self.store_fault);
            put_readiness(out, self.readiness);
        })
    }

    const fn condition_byte(&self) -> u8 {
        let condition = match self.progress {
            None => NO_PROGRESS,
            Some(ReplicaProgress { is_lost: false, .. }) => INTACT,
            Some(ReplicaProgress { is_lost: true, .. }) => LOST,
        };
        if self.has_probe_failed { condition | PROBE_FAILED } else { condition }
    }

    /// Decodes a heartbeat.
    ///
    /// # Errors
    /// [`HeartbeatError`] for anything that [`Heartbeat::encode`] does not produce.
    pub fn decode(datagram: &[u8]) -> Result<Self, HeartbeatError> {
        let mut reader = decode_datagram(RESPONSE, datagram)?;
        let cluster = ClusterId(reader.u128()?);
        let shard = ShardId(reader.i32()?);
        let instance = reader.instance()?;
        let counter = reader.u64()?;
        let incarnation = reader.u64()?;
        let unknown = HeartbeatError::Malformed { what: "it has an unknown phase" };
        let phase = InstancePhase::from_code(reader.u8()?).ok_or(unknown)?;

        let condition = reader.u8()?;

        // The fields are read in the order in which they are written here.
        let heartbeat = Self {
            cluster,
            shard,
            instance,
            counter,
            incarnation,
            phase,
            progress: take_progress(&mut reader, condition & !PROBE_FAILED)?,
            oldest_write_micros: take_optional(&mut reader)?,
            stream_age_micros: take_optional(&mut reader)?,
            probe_age_micros: take_optional(&mut reader)?,
            has_probe_failed: condition & PROBE_FAILED != 0,
            recovering_at: take_optional(&mut reader)?.map(Lsn),
            flapping: take_flapping(&mut reader)?,
            replication_age_millis: take_optional_u32(&mut reader)?,
            liveness_counter: reader.u64()?,
            free_mib: take_optional_u32(&mut reader)?,
            usage: Usage {
                commits: reader.u64()?,
                commit_micros: reader.u64()?,
                disk_bytes: NonZeroU64::new(reader.u64()?),
            },
            store_fault: take_store_fault(&mut reader)?,
            readiness: take_readiness(&mut reader)?,
        };
        expect_zero_padding(reader)?;
        Ok(heartbeat)
    }
}

impl From<CodecError> for HeartbeatError {
    fn from(error: CodecError) -> Self {
        match error {
            CodecError::Malformed { what } => Self::Malformed { what },
            _ => Self::Malformed { what: "a field cannot be read" },
        }
    }
}

fn put_progress(out: &mut BytesMut, progress: ReplicaProgress) {
    out.put_u64_le(progress.epoch.number);
    out.put_u128_le(progress.epoch.nonce);
    out.put_u64_le(progress.version.0);
    out.put_u64_le(progress.durable.0);
    out.put_u64_le(progress.commit.0);
    out.put_u64_le(progress.applied.0);
}

/// Reads the progress of a replica in this `condition`. Its fields are present even if there is no
/// progress, and must then be zero.
fn take_progress(
    reader: &mut FieldReader<'_>,
    condition: u8,
) -> Result<Option<ReplicaProgress>, HeartbeatError> {
    if condition > LOST {
        return Err(HeartbeatError::Malformed { what: "it has an unknown replica condition" });
    }

    let progress = ReplicaProgress {
        epoch: reader.epoch()?,
        version: ConfigVersion(reader.u64()?),
        durable: reader.lsn()?,
        commit: reader.lsn()?,
        applied: reader.lsn()?,
        is_lost: condition == LOST,
    };

    match condition {
        NO_PROGRESS if progress == ReplicaProgress::default() => Ok(None),
        NO_PROGRESS => Err(HeartbeatError::Malformed {
            what: "it has progress values although it says that it has none",
        }),
        _ => Ok(Some(progress)),
    }
}

fn put_store_fault(out: &mut BytesMut, fault: Option<StoreFaultSummary>) {
    out.put_u8(match fault.map(|fault| fault.call) {
        None => 0,
        Some(StoreCall::Apply) => 1,
        Some(StoreCall::Checkpoint) => 2,
        Some(StoreCall::Snapshot) => 3,
        Some(StoreCall::Verify) => 4,
        Some(StoreCall::Fingerprint) => 5,
    });
    out.put_u8(fault.is_some_and(|fault| fault.calls_for_switchover).into());
}

fn take_store_fault(
    reader: &mut FieldReader<'_>,
) -> Result<Option<StoreFaultSummary>, HeartbeatError> {
    let code = reader.u8()?;
    let switchover = reader.u8()?;
    let call = match (code, switchover) {
        (0, 0) => return Ok(None),
        (1, 0 | 1) => StoreCall::Apply,
        (2, 0 | 1) => StoreCall::Checkpoint,
        (3, 0 | 1) => StoreCall::Snapshot,
        (4, 0 | 1) => StoreCall::Verify,
        (5, 0 | 1) => StoreCall::Fingerprint,
        _ => return Err(HeartbeatError::Malformed { what: "it has an unknown store fault" }),
    };
    Ok(Some(StoreFaultSummary { call, calls_for_switchover: switchover == 1 }))
}

fn put_readiness(out: &mut BytesMut, readiness: Readiness) {
    out.put_u8(readiness.is_serving.into());
    out.put_u8(match readiness.waits_for {
        None => 0,
        Some(WaitReason::ServingBlocker(ServingBlocker::StoreInUse)) => 1,
        Some(WaitReason::ServingBlocker(ServingBlocker::StoreOpening)) => 2,
        Some(WaitReason::ServingBlocker(ServingBlocker::Replay)) => 3,
        Some(WaitReason::ServingBlocker(ServingBlocker::Log)) => 4,
        Some(WaitReason::Shortage) => 5,
        Some(WaitReason::Mirror) => 6,
        Some(WaitReason::Apply) => 7,
        Some(WaitReason::Disk) => 8,
        Some(WaitReason::Repair) => 9,
    });
}

fn take_readiness(reader: &mut FieldReader<'_>) -> Result<Readiness, HeartbeatError> {
    let unknown = HeartbeatError::Malformed { what: "it has an unknown readiness" };
    let is_serving = match reader.u8()? {
        0 => false,
        1 => true,
        _ => return Err(unknown),
    };
    let waits_for = match reader.u8()? {
        0 => None,
        1 => Some(WaitReason::ServingBlocker(ServingBlocker::StoreInUse)),
        2 => Some(WaitReason::ServingBlocker(ServingBlocker::StoreOpening)),
        3 => Some(WaitReason::ServingBlocker(ServingBlocker::Replay)),
        4 => Some(WaitReason::ServingBlocker(ServingBlocker::Log)),
        5 => Some(WaitReason::Shortage),
        6 => Some(WaitReason::Mirror),
        7 => Some(WaitReason::Apply),
        8 => Some(WaitReason::Disk),
        9 => Some(WaitReason::Repair),
        _ => return Err(unknown),
    };
    Ok(Readiness { is_serving, waits_for })
}

/// Builds a datagram around `fields`, which must be shorter than it.
fn encode_datagram(kind: u8, fields: impl FnOnce(&mut BytesMut)) -> [u8; DATAGRAM_BYTES] {
    let mut out = BytesMut::with_capacity(DATAGRAM_BYTES);
    out.put_slice(&MAGIC);
    out.put_u16_le(HEARTBEAT_VERSION);
    out.put_u8(kind);
    out.put_u8(0);
    fields(&mut out);
    out.resize(DATAGRAM_BYTES.saturating_sub(CRC_BYTES), 0);
    out.put_u32_le(crc32fast::hash(&out));

    let mut datagram = [0; DATAGRAM_BYTES];
    datagram.copy_from_slice(&out);
    datagram
}

/// Verifies a datagram of this kind, and returns a reader for its fields.
fn decode_datagram(kind: u8, datagram: &[u8]) -> Result<FieldReader<'_>, HeartbeatError> {
    let (fields, crc) = datagram.split_last_chunk::<CRC_BYTES>().ok_or(HeartbeatError::Foreign)?;
    let rest = fields.strip_prefix(&MAGIC).ok_or(HeartbeatError::Foreign)?;

    // The checksum can be verified before the version is known, because every version ends with it.
    if crc32fast::hash(fields) != u32::from_le_bytes(*crc) {
        return Err(HeartbeatError::Checksum);
    }

    let mut reader = FieldReader::new(rest);
    let found = reader.u16()?;
    if found != HEARTBEAT_VERSION {
        return Err(HeartbeatError::Version { found, known: HEARTBEAT_VERSION });
    }
    if datagram.len() != DATAGRAM_BYTES {
        return Err(HeartbeatError::Malformed { what: "its length does not fit its version" });
    }
    if reader.u8()? != kind {
        return Err(HeartbeatError::Malformed {
            what: "it is a request instead of an answer, or the reverse",
        });
    }

    if reader.u8()? != 0 {
        return Err(HeartbeatError::Malformed { what: "it has unknown flags" });
    }
    Ok(reader)
}

fn put_flapping(out: &mut BytesMut, flapping: Option<FlappingReplica>) {
    out.put_u128_le(flapping.map_or(0, |flapping| flapping.replica.0));
    out.put_u32_le(flapping.map_or(0, |flapping| flapping.attempts));
}

fn take_flapping(reader: &mut FieldReader<'_>) -> Result<Option<FlappingReplica>, HeartbeatError> {
    let malformed = HeartbeatError::Malformed { what: "a flapping replica has no failed attempts" };
    let replica = reader.instance()?;
    match reader.u32()? {
        0 if replica == InstanceId(0) => Ok(None),
        0 => Err(malformed),
        attempts => Ok(Some(FlappingReplica { replica, attempts })),
    }
}

fn expect_zero_padding(mut reader: FieldReader<'_>) -> Result<(), HeartbeatError> {
    while let Ok(byte) = reader.u8() {
        if byte != 0 {
            return Err(HeartbeatError::Malformed { what: "there are bytes after its last field" });
        }
    }
    Ok(())
}

fn put_optional(out: &mut BytesMut, value: Option<u64>) {
    out.put_u64_le(value.map_or(UNKNOWN, |value| value.min(UNKNOWN.saturating_sub(1))));
}

fn take_optional(reader: &mut FieldReader<'_>) -> Result<Option<u64>, HeartbeatError> {
    let value = reader.u64()?;
    Ok((value != UNKNOWN).then_some(value))
}

/// Writes the value plus one, so that zero stands for `None`.
fn put_optional_u32(out: &mut BytesMut, value: Option<u32>) {
    out.put_u32_le(value.map_or(0, |value| value.saturating_add(1)));
}

fn take_optional_u32(reader: &mut FieldReader<'_>) -> Result<Option<u32>, HeartbeatError> {
    Ok(reader.u32()?.checked_sub(1))
}
