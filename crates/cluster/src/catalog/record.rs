//! Records of the catalog's log.
//!
//! Decoding is total and allocates nothing for a length that it has not checked. Each record has
//! one encoding: version `u8` (1), kind `u8`, ticket, then the fields in little-endian order.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_net::frame::MAX_REPLICAS;
use outrigger_net::shard_config::{ConfigVersion, ShardConfig};
use outrigger_replica::config::register::{DurableReport, Initiator};
use outrigger_wal::{ClusterId, LogId, ShardId};

use super::partition_map::PartitionMap;
use super::rows;
use super::tables::{ClusterRunState, Dbid, Host, Instance, MAX_ROW_TEXT_BYTES};

/// Version of the record format.
pub const VERSION: u8 = 1;
/// Maximum number of reports in a [`Change::RecordReports`].
pub const MAX_REPORTS: usize = 1_000;
/// Encoded size of a report.
const REPORT_BYTES: usize = 32;
/// Maximum size of an encoded catalog, in bytes. It has to fit into one record of the log.
pub const MAX_RESTORED_BYTES: usize = 240 << 10;
const BODY: &str = "the encoded catalog";
const REPORTS: &str = "the number of durability reports";

/// Id of a record, by which its author finds the outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Ticket {
    /// Epoch number of the coordinator that appended the record.
    pub epoch: u64,
    /// Sequence number within that epoch.
    pub number: u64,
}

/// A record of the catalog's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The record's id.
    pub ticket: Ticket,
    /// Time of the append, in microseconds UTC. It is shown in the history and decides nothing.
    pub at: u64,
    /// The change.
    pub change: Change,
}

/// A change of the catalog.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Creates the cluster.
    CreateCluster {
        /// Identity of the cluster.
        cluster: ClusterId,
    },
    /// Gives a copy of a cluster its own id, and takes the archive of the original from it.
    AdoptCopy {
        /// The new id.
        cluster: ClusterId,
    },
    /// Creates a shard.
    CreateShard {
        /// The shard.
        shard: ShardId,
        /// Identity of its log.
        log: LogId,
        /// Segment size of the log, in bytes.
        segment_bytes: u64,
        /// The first configuration.
        config: ShardConfig,
    },
    /// Compare-and-swap of a shard's configuration, decided when the record is applied.
    SwapConfig {
        /// The shard.
        shard: ShardId,
        /// The version to replace.
        seen: ConfigVersion,
        /// The proposed configuration.
        new: ShardConfig,
        /// The proposer.
        proposer: Initiator,
        /// Durable LSNs that replicas have reported since the last such record (S6). They count
        /// even if the swap fails.
        reports: Vec<DurableReport>,
    },
    /// Records durable LSNs that replicas have reported (S6). Without any, it only shows that the
    /// catalog accepts changes.
    RecordReports {
        /// At most [`MAX_REPORTS`] reports, with their shards.
        reports: Vec<(ShardId, DurableReport)>,
    },
    /// Adds or replaces a host.
    PutHost(Host),
    /// Removes a host that has no instances.
    RemoveHost {
        /// Name of the host.
        name: String,
    },
    /// Adds an instance, or changes its desired state.
    PutInstance {
        /// The instance.
        dbid: Dbid,
        /// The complete row.
        row: Instance,
    },
    /// Removes an instance that no configuration names.
    RemoveInstance {
        /// The instance.
        dbid: Dbid,
    },
    /// Changes a setting.
    Set {
        /// Name of the setting.
        key: String,
        /// The new value.
        value: u64,
    },
    /// Starts or stops the cluster.
    SetRunState(ClusterRunState),
    /// Restores a recovered catalog as a whole, into an empty one.
    Restore {
        /// The catalog, encoded like the body of a checkpoint.
        body: Bytes,
    },
    /// Compare-and-swap of the partition map, decided when the record is applied.
    SetPartitionMap {
        /// The version to replace; 0 if there is no map.
        expected: u64,
        /// The new map.
        map: Arc<PartitionMap>,
    },
    /// Replaces the settings of the archive.
    SetArchiveSettings(Bytes),
    /// Adds a row to the history.
    Note {
        /// The instance; 0 for the cluster.
        dbid: Dbid,
        /// The text.
        text: String,
    },
}

const NAME: &str = "the name of a host";
const TEXT: &str = "the text of a history row";

impl Record {
    /// Encodes the record.
    ///
    /// # Errors
    /// Fails if a list or text in it exceeds its limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(VERSION);
        put.u8(match self.change {
            Change::CreateCluster { .. } => 1,
            Change::CreateShard { .. } => 2,
            Change::SwapConfig { .. } => 3,
            Change::PutHost(_) => 4,
            Change::RemoveHost { .. } => 5,
            Change::PutInstance { .. } => 6,
            Change::RemoveInstance { .. } => 7,
            Change::Set { .. } => 8,
            Change::SetRunState(_) => 9,
            Change::Note { .. } => 10,
            Change::SetPartitionMap { .. } => 11,
            Change::Restore { .. } => 12,
            Change::RecordReports { .. } => 13,
            Change::SetArchiveSettings(_) => 14,
            Change::AdoptCopy { .. } => 15,
        });
        put.u64(self.ticket.epoch);
        put.u64(self.ticket.number);
        put.u64(self.at);
        match &self.change {
            Change::CreateCluster { cluster } | Change::AdoptCopy { cluster } => {
                put.u128(cluster.0)
            }
            Change::CreateShard { shard, log, segment_bytes, config } => {
                put.i32(shard.0);
                put.u128(log.0);
                put.u64(*segment_bytes);
                put.config(config);
            }
            Change::SwapConfig { shard, seen, new, proposer, reports } => {
                put.i32(shard.0);
                put.u64(seen.0);
                put.config(new);
                match proposer {
                    Initiator::Instance(instance) => {
                        put.u8(1);
                        put.u128(instance.0);
                    }
                    Initiator::Coordinator => put.u8(2),
                    Initiator::Operator => put.u8(3),
                }
                put.list(REPORTS, MAX_REPLICAS, reports, put_report);
            }
            Change::RecordReports { reports } => {
                put.list(REPORTS, MAX_REPORTS, reports, |put, (shard, report)| {
                    put.i32(shard.0);
                    put_report(put, report);
                });
            }
            Change::PutHost(host) => rows::put_host(&mut put, host),
            Change::RemoveHost { name } => put.text(NAME, MAX_ROW_TEXT_BYTES, name),
            Change::PutInstance { dbid, row } => {
                put.u16(dbid.0);
                rows::put_instance(&mut put, row);
            }
            Change::RemoveInstance { dbid } => put.u16(dbid.0),
            Change::Set { key, value } => rows::put_setting(&mut put, key, *value),
            Change::SetArchiveSettings(value) => rows::put_archive(&mut put, value),
            Change::SetRunState(up) => rows::put_run_state(&mut put, up),
            Change::SetPartitionMap { expected, map } => {
                put.u64(*expected);
                map.put(&mut put);
            }
            Change::Restore { body } => {
                put.bytes(BODY, MAX_RESTORED_BYTES, body);
            }
            Change::Note { dbid, text } => {
                put.u16(dbid.0);
                put.text(TEXT, MAX_ROW_TEXT_BYTES, text);
            }
        }
        put.finish()
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// Fails on malformed bytes and on another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, VERSION)?;
        let kind = take.u8()?;
        let ticket = Ticket { epoch: take.u64()?, number: take.u64()? };
        let at = take.u64()?;
        let change = match kind {
            1 => Change::CreateCluster { cluster: take.cluster()? },
            2 => Change::CreateShard {
                shard: take.shard()?,
                log: take.log()?,
                segment_bytes: take.u64()?,
                config: take.config()?,
            },
            3 => Change::SwapConfig {
                shard: take.shard()?,
                seen: take.version()?,
                new: take.config()?,
                proposer: match take.u8()? {
                    1 => Initiator::Instance(take.instance()?),
                    2 => Initiator::Coordinator,
                    3 => Initiator::Operator,
                    _ => return Err(CodecError::Malformed { what: "unknown kind of proposer" }),
                },
                reports: take.list(REPORTS, MAX_REPLICAS, REPORT_BYTES, take_report)?,
            },
            4 => Change::PutHost(rows::take_host(&mut take)?),
            5 => Change::RemoveHost { name: take.text(NAME, MAX_ROW_TEXT_BYTES)? },
            6 => Change::PutInstance {
                dbid: Dbid(take.u16()?),
                row: rows::take_instance(&mut take)?,
            },
            7 => Change::RemoveInstance { dbid: Dbid(take.u16()?) },
            8 => {
                let (key, value) = rows::take_setting(&mut take)?;
                Change::Set { key, value }
            }
            9 => Change::SetRunState(rows::take_run_state(&mut take)?),
            10 => {
                Change::Note { dbid: Dbid(take.u16()?), text: take.text(TEXT, MAX_ROW_TEXT_BYTES)? }
            }
            11 => Change::SetPartitionMap {
                expected: take.u64()?,
                map: Arc::new(PartitionMap::take(&mut take)?),
            },
            12 => Change::Restore { body: take.bytes(BODY, MAX_RESTORED_BYTES)? },
            13 => Change::RecordReports {
                reports: take.list(REPORTS, MAX_REPORTS, REPORT_BYTES + 4, |take| {
                    Ok((take.shard()?, take_report(take)?))
                })?,
            },
            14 => Change::SetArchiveSettings(rows::take_archive(&mut take)?),
            15 => Change::AdoptCopy { cluster: take.cluster()? },
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(Self { ticket, at, change })
    }
}

fn put_report(put: &mut FieldWriter, report: &DurableReport) {
    put.u128(report.instance.0);
    put.u64(report.epoch);
    put.u64(report.durable.0);
}

fn take_report(take: &mut FieldReader<'_>) -> Result<DurableReport, CodecError> {
    Ok(DurableReport { instance: take.instance()?, epoch: take.u64()?, durable: take.lsn()? })
}
