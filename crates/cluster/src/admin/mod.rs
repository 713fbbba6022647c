//! Requests of administrators, clients and new instances to the coordinator, and its answers: the
//! bodies of [`Request`](outrigger_net::message::Message::Request) and
//! [`Response`](outrigger_net::message::Message::Response).
//!
//! A connection starts with `Hello`, with the role
//! [`Operator`](outrigger_net::message::Role::Operator) or `Client`, for shard -1. Both may leave
//! the cluster id nil, because the answer contains it.
//!
//! Layout, little-endian: version `u8` (1), kind `u8`, fields. Decoding accepts any input without a
//! panic, allocates nothing for an unverified length, and each value has one encoding.
//!
//! # Layout
//! - `state`: the state of a cluster
//! - `votes`: its voters
//! - `caveat`: what the coordinator cannot prove about its replicas
//! - `diagnostics`: since when something is wrong, and why; `journal` finds that out

mod caveat;
mod diagnostics;
mod journal;
mod state;
mod votes;

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_net::shard_config::{ConfigVersion, ShardConfig};
use outrigger_replica::config::{Denial, put_denial, take_denial};
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, ShardId};
use state::{put_state, take_state};

use crate::catalog::record::MAX_RESTORED_BYTES;
use crate::catalog::state::MAX_SHARDS;
use crate::catalog::tables::{
    Dbid, HistoryEntry, Host, Instance, MAX_INSTANCES, MAX_ROW_TEXT_BYTES,
};
use crate::catalog::{PartitionMap, rows};

pub use crate::agent::certificate::CertificateEnd;
pub use caveat::{Caveat, CaveatKind};
pub use diagnostics::{Diagnostics, Incident, Subject};
pub use journal::{Journal, Notice};
pub use state::{
    ClusterState, HostState, InstanceCondition, InstanceState, ReplicaRole, ReplicaState,
    ShardCondition, ShardState,
};
pub use votes::{VoteCount, VoteState, VoteStatus};

/// The version of the encoding.
pub const VERSION: u8 = 1;
/// The longest text of an answer, in bytes. Longer ones are truncated.
pub const MAX_TEXT_BYTES: usize = 4096;
const TEXT: &str = "a text";
const SHARDS: &str = "the number of shards";
const NAME: &str = "the name of a host";
const BODY: &str = "the body of a catalog";

/// A request to the coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Request {
    /// Promote another replica of a shard whose primary failed.
    Promote {
        /// The shard.
        shard: ShardId,
        /// Whether data loss is accepted (S10), and whether the old primary is fenced.
        loss: LossPolicy,
    },
    /// Return since when something is wrong, and why.
    Diagnostics,
    /// Return the state of all shards, hosts and instances.
    State,
    /// Return the primary of a shard and its addresses.
    LookUp {
        /// The shard.
        shard: ShardId,
    },
    /// Create the cluster: its hosts, instances and settings. Repeating the request changes
    /// nothing.
    CreateCluster(ClusterSpec),
    /// Readmit excluded replicas.
    RecoverReplicas {
        /// The shards; empty: all.
        shards: Vec<ShardId>,
        /// How to recover them.
        mode: RecoverMode,
        /// The limit of a rebuild in bytes per second; 0 is no limit.
        max_rate_bytes: u64,
    },
    /// Return every instance to its preferred role (S9), one shard after the other.
    Rebalance,
    /// Make an in-sync mirror the primary of its shard (S9).
    Switchover {
        /// The shard.
        shard: ShardId,
    },
    /// Stop a mirror of a shard with data, or a primary that counts as dead, until it is recovered.
    StopReplica {
        /// The instance.
        dbid: Dbid,
    },
    /// Start the cluster.
    Start,
    /// Stop the cluster in order, or all instances of one host after a switchover of its primaries.
    Stop {
        /// The host; `None`: the whole cluster.
        host: Option<String>,
    },
    /// Give hosts and their instances other addresses. The instances with data stop until the next
    /// [`Request::Start`].
    Readdress {
        /// Hosts of the catalog. Only their names and addresses count.
        hosts: Vec<Host>,
    },
    /// Add mirrors, or a standby. They are rebuilt from their primaries.
    AddReplicas {
        /// Hosts that the catalog may not know yet.
        hosts: Vec<Host>,
        /// The new instances.
        rows: Vec<(Dbid, Instance)>,
    },
    /// Remove replicas that are not primary, with their data, as soon as no commit waits for them.
    DropReplicas {
        /// The instances.
        dbids: Vec<Dbid>,
    },
    /// Remove a host that has no replicas, with its vote.
    RemoveHost {
        /// Its name.
        host: String,
    },
    /// Give a host a vote that stays there, or take its vote for good.
    SetVote {
        /// Its name.
        host: String,
        /// Whether it should vote.
        votes: bool,
    },
    /// Confirm that the votes have followed the connected hosts. It is denied as not ready before.
    CheckVotes,
    /// Return the history, newest entry last.
    History {
        /// The largest number of entries.
        limit: u32,
    },
    /// Change a setting.
    Set {
        /// Its name.
        key: String,
        /// The new value.
        value: u64,
    },
    /// Add shards on new hosts, and move rows to them.
    Expand(ClusterSpec),
    /// Activate a standby as coordinator (S8). Only the standby handles this.
    Activate {
        /// Activate it even if it cannot be shown to be in sync.
        force: bool,
    },
    /// Restore a catalog that was rebuilt from instances and agents. Only an empty catalog accepts
    /// it.
    Restore {
        /// The body of [`Change::Restore`](crate::catalog::Change::Restore).
        body: Bytes,
    },
    /// Replace the settings of the archive, in the encoding of the processes.
    SetArchiveSettings(Bytes),
    /// Name the present state in the archive. The answer comes when it can be restored.
    CreateRestorePoint(String),
    /// Set the first partition map of a restored cluster. Nothing changes if it has one.
    RestorePartitionMap(PartitionMap),
    /// Register the key for an instance's heartbeats, sent over TLS. The coordinator's process uses
    /// it from now on.
    HeartbeatKey {
        /// A random key, for this process of the coordinator only.
        key: u128,
    },
}

/// Whether a promotion may lose data.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum LossPolicy {
    /// It may not.
    #[default]
    None,
    /// It may, after the old primary has confirmed that it stepped down.
    Accepted,
    /// It may. An administrator guarantees that the old primary accepts no more writes.
    AcceptedAndFenced,
}

/// How to recover a replica.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum RecoverMode {
    /// Replay the missing log if possible, else copy what differs, else copy everything.
    #[default]
    Auto,
    /// Copy what differs, found by hashes of key ranges.
    Differential,
    /// Copy everything.
    Full,
}

/// The hosts, instances and settings of a new cluster, or of an expansion.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ClusterSpec {
    /// The hosts.
    pub hosts: Vec<Host>,
    /// The instances, with the coordinator's own.
    pub rows: Vec<(Dbid, Instance)>,
    /// The size of log segments in bytes; 0 is the default.
    pub segment_bytes: u64,
    /// The settings, by name.
    pub settings: Vec<(String, u64)>,
}

/// An answer of the coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Answer {
    /// The request was refused or failed, and has changed nothing.
    Denied(Denial),
    /// The promotion is recorded.
    Promoted {
        /// The shard.
        shard: ShardId,
        /// The new primary.
        primary: InstanceId,
        /// Its epoch.
        epoch: Epoch,
        /// The version of the configuration.
        version: ConfigVersion,
    },
    /// The state of the cluster.
    State(ClusterState),
    /// The background of that state.
    Diagnostics(Diagnostics),
    /// The location of a shard.
    Location(ShardLocation),
    /// The request was carried out or started; `outrigger state` shows the progress.
    Done {
        /// A description for people.
        text: String,
    },
    /// The history, newest entry last.
    History(Vec<HistoryEntry>),
}

/// The location of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardLocation {
    /// The cluster.
    pub cluster: ClusterId,
    /// The shard.
    pub shard: ShardId,
    /// The identity of its log.
    pub log: LogId,
    /// The size of the log's segments, in bytes.
    pub segment_bytes: u64,
    /// The epoch of the coordinator that answers.
    pub coordinator_epoch: u64,
    /// The configuration: primary, replicas and addresses.
    pub config: ShardConfig,
}

impl Request {
    /// Encodes the request.
    ///
    /// # Errors
    /// A list or a text is too long.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(VERSION);
        match self {
            Self::Promote { shard, loss } => {
                put.u8(1);
                put.i32(shard.0);
                put.u8(match loss {
                    LossPolicy::None => 1,
                    LossPolicy::Accepted => 2,
                    LossPolicy::AcceptedAndFenced => 3,
                });
            }
            Self::Diagnostics => put.u8(40),
            Self::SetArchiveSettings(value) => {
                put.u8(41);
                rows::put_archive(&mut put, value);
            }
            Self::CreateRestorePoint(name) => {
                put.u8(42);
                put.text(TEXT, MAX_ROW_TEXT_BYTES, name);
            }
            Self::RestorePartitionMap(map) => {
                put.u8(43);
                map.put(&mut put);
            }
            Self::State => put.u8(3),
            Self::LookUp { shard } => {
                put.u8(4);
                put.i32(shard.0);
            }
            Self::CreateCluster(spec) => {
                put.u8(6);
                put_cluster_spec(&mut put, spec);
            }
            Self::RecoverReplicas { shards, mode, max_rate_bytes } => {
                put.u8(7);
                put.list(SHARDS, MAX_SHARDS, shards, |put, shard| put.i32(shard.0));
                put.u8(match mode {
                    RecoverMode::Auto => 1,
                    RecoverMode::Differential => 2,
                    RecoverMode::Full => 3,
                });
                put.u64(*max_rate_bytes);
            }
            Self::Rebalance => put.u8(8),
            Self::Switchover { shard } => {
                put.u8(32);
                put.i32(shard.0);
            }
            Self::StopReplica { dbid } => {
                put.u8(33);
                put.u16(dbid.0);
            }
            Self::Start => put.u8(9),
            Self::Stop { host } => {
                put.u8(10);
                put.option(host.as_ref(), |put, host| put.text(NAME, MAX_ROW_TEXT_BYTES, host));
            }
            Self::Readdress { hosts } => {
                put.u8(28);
                rows::put_hosts(&mut put, hosts);
            }
            Self::AddReplicas { hosts, rows } => {
                put.u8(11);
                rows::put_hosts(&mut put, hosts);
                rows::put_instances(&mut put, pairs(rows));
            }
            Self::DropReplicas { dbids } => {
                put.u8(12);
                put.list(rows::INSTANCES, MAX_INSTANCES, dbids, |put, dbid| put.u16(dbid.0));
            }
            Self::RemoveHost { host } => {
                put.u8(30);
                put.text(NAME, MAX_ROW_TEXT_BYTES, host);
            }
            Self::SetVote { host, votes } => {
                put.u8(31);
                put.text(NAME, MAX_ROW_TEXT_BYTES, host);
                put.flag(*votes);
            }
            Self::CheckVotes => put.u8(44),
            Self::History { limit } => {
                put.u8(13);
                put.u32(*limit);
            }
            Self::Set { key, value } => {
                put.u8(14);
                rows::put_setting(&mut put, key, *value);
            }
            Self::Expand(spec) => {
                put.u8(15);
                put_cluster_spec(&mut put, spec);
            }
            Self::Activate { force } => {
                put.u8(16);
                put.flag(*force);
            }
            Self::Restore { body } => {
                put.u8(17);
                put.bytes(BODY, MAX_RESTORED_BYTES, body);
            }
            Self::HeartbeatKey { key } => {
                put.u8(18);
                put.u128(*key);
            }
        }
        put.finish()
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// The bytes are malformed, or have another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, VERSION)?;
        let request = match take.u8()? {
            1 => Self::Promote {
                shard: take.shard()?,
                loss: match take.u8()? {
                    1 => LossPolicy::None,
                    2 => LossPolicy::Accepted,
                    3 => LossPolicy::AcceptedAndFenced,
                    _ => {
                        return Err(CodecError::Malformed {
                            what: "an unknown policy for data \
                        loss",
                        });
                    }
                },
            },
            3 => Self::State,
            4 => Self::LookUp { shard: take.shard()? },
            6 => Self::CreateCluster(take_cluster_spec(&mut take)?),
            7 => Self::RecoverReplicas {
                shards: take.list(SHARDS, MAX_SHARDS, 4, FieldReader::shard)?,
                mode: match take.u8()? {
                    1 => RecoverMode::Auto,
                    2 => RecoverMode::Differential,
                    3 => RecoverMode::Full,
                    _ => return Err(CodecError::Malformed { what: "an unknown recovery mode" }),
                },
                max_rate_bytes: take.u64()?,
            },
            8 => Self::Rebalance,
            32 => Self::Switchover { shard: take.shard()? },
            33 => Self::StopReplica { dbid: Dbid(take.u16()?) },
            9 => Self::Start,
            10 => Self::Stop { host: take.option(|take| take.text(NAME, MAX_ROW_TEXT_BYTES))? },
            28 => Self::Readdress { hosts: rows::take_hosts(&mut take)? },
            11 => Self::AddReplicas {
                hosts: rows::take_hosts(&mut take)?,
                rows: rows::take_instances(&mut take)?,
            },
            12 => Self::DropReplicas {
                dbids: take.list(rows::INSTANCES, MAX_INSTANCES, 2, |take| take.u16().map(Dbid))?,
            },
            30 => Self::RemoveHost { host: take.text(NAME, MAX_ROW_TEXT_BYTES)? },
            31 => Self::SetVote { host: take.text(NAME, MAX_ROW_TEXT_BYTES)?, votes: take.flag()? },
            44 => Self::CheckVotes,
            13 => Self::History { limit: take.u32()? },
            14 => {
                let (key, value) = rows::take_setting(&mut take)?;
                Self::Set { key, value }
            }
            15 => Self::Expand(take_cluster_spec(&mut take)?),
            16 => Self::Activate { force: take.flag()? },
            17 => Self::Restore { body: take.bytes(BODY, MAX_RESTORED_BYTES)? },
            18 => Self::HeartbeatKey { key: take.u128()? },
            40 => Self::Diagnostics,
            41 => Self::SetArchiveSettings(rows::take_archive(&mut take)?),
            42 => Self::CreateRestorePoint(take.text(TEXT, MAX_ROW_TEXT_BYTES)?),
            43 => Self::RestorePartitionMap(PartitionMap::take(&mut take)?),
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(request)
    }
}

impl Answer {
    /// Encodes the answer.
    ///
    /// # Errors
    /// A list or a text is too long.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(VERSION);
        match self {
            Self::Denied(denial) => {
                put.u8(1);
                put_denial(&mut put, denial);
            }
            Self::Promoted { shard, primary, epoch, version } => {
                put.u8(2);
                put.i32(shard.0);
                put.u128(primary.0);
                put.epoch(*epoch);
                put.u64(version.0);
            }
            Self::State(state) => {
                put.u8(4);
                put_state(&mut put, state);
            }
            Self::Diagnostics(diagnostics) => {
                put.u8(40);
                diagnostics.put(&mut put);
            }
            Self::Location(location) => {
                put.u8(5);
                put_location(&mut put, location);
            }
            Self::Done { text } => {
                put.u8(7);
                put_text(&mut put, text);
            }
            Self::History(rows) => {
                put.u8(8);
                rows::put_histories(&mut put, rows);
            }
        }
        put.finish()
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// The bytes are malformed, or have another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, VERSION)?;
        let answer = match take.u8()? {
            1 => Self::Denied(take_denial(&mut take)?),
            2 => Self::Promoted {
                shard: take.shard()?,
                primary: take.instance()?,
                epoch: take.epoch()?,
                version: take.version()?,
            },
            4 => Self::State(take_state(&mut take)?),
            5 => Self::Location(take_location(&mut take)?),
            7 => Self::Done { text: take.text(TEXT, MAX_TEXT_BYTES)? },
            8 => Self::History(rows::take_histories(&mut take)?),
            40 => Self::Diagnostics(Diagnostics::take(&mut take)?),
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(answer)
    }
}

fn put_text(put: &mut FieldWriter, text: &str) {
    put.truncated_text(TEXT, MAX_TEXT_BYTES, text);
}

fn put_location(put: &mut FieldWriter, location: &ShardLocation) {
    put.u128(location.cluster.0);
    put.i32(location.shard.0);
    put.u128(location.log.0);
    put.u64(location.segment_bytes);
    put.u64(location.coordinator_epoch);
    put.config(&location.config);
}

fn take_location(take: &mut FieldReader<'_>) -> Result<ShardLocation, CodecError> {
    Ok(ShardLocation {
        cluster: take.cluster()?,
        shard: take.shard()?,
        log: take.log()?,
        segment_bytes: take.u64()?,
        coordinator_epoch: take.u64()?,
        config: take.config()?,
    })
}

fn pairs<A, B>(list: &[(A, B)]) -> impl Iterator<Item = (&A, &B)> {
    list.iter().map(|(a, b)| (a, b))
}

fn put_cluster_spec(put: &mut FieldWriter, spec: &ClusterSpec) {
    rows::put_hosts(put, &spec.hosts);
    rows::put_instances(put, pairs(&spec.rows));
    put.u64(spec.segment_bytes);
    rows::put_settings(put, pairs(&spec.settings));
}

fn take_cluster_spec(take: &mut FieldReader<'_>) -> Result<ClusterSpec, CodecError> {
    Ok(ClusterSpec {
        hosts: rows::take_hosts(take)?,
        rows: rows::take_instances(take)?,
        segment_bytes: take.u64()?,
        settings: rows::take_settings(take)?,
    })
}
