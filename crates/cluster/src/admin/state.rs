//! The state of a cluster, as its coordinator sees it, and its encoding.

use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_net::frame::MAX_REPLICAS;
use outrigger_net::shard_config::ConfigVersion;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, Lsn, ShardId};

use super::caveat::{Caveat, put_caveats, take_caveats};
use super::votes::{VoteState, put_votes, take_votes};
use super::{MAX_TEXT_BYTES, SHARDS, TEXT, pairs, put_text};
use crate::agent::{ProcessState, put_process, take_process};
use crate::catalog::rows::{self, HOST_BYTES, HOSTS, INSTANCE_BYTES, INSTANCES};
use crate::catalog::state::{MAX_SHARDS, SegmentStatus};
use crate::catalog::tables::{ClusterRunState, Dbid, Host, Instance, MAX_HOSTS, MAX_INSTANCES};

const REPLICAS: &str = "the number of replicas";
const STATUS_TEXT: &str = "a status text";
const SHARD_BYTES: usize = 81;
const REPLICA_BYTES: usize = 55;

/// The state of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterState {
    /// The cluster.
    pub cluster: ClusterId,
    /// The epoch of the coordinator.
    pub coordinator_epoch: u64,
    /// Whether the cluster should run.
    pub run_state: ClusterRunState,
    /// Its shards, by id. The catalog's own (-1) comes first.
    pub shards: Vec<ShardState>,
    /// Its hosts.
    pub hosts: Vec<HostState>,
    /// Its voters; empty for a coordinator without agents. [`Self::vote_count`] counts them.
    pub votes: Vec<VoteState>,
    /// What the coordinator cannot prove about its replicas.
    pub caveats: Vec<Caveat>,
    /// Its instances.
    pub instances: Vec<InstanceState>,
    /// The settings that were changed, by name.
    pub settings: Vec<(String, u64)>,
    /// The progress of an expansion: (moved buckets, planned buckets).
    pub expansion_progress: Option<(u32, u32)>,
}

/// The state of a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostState {
    /// Its row in the catalog.
    pub host: Host,
    /// Whether its agent is connected.
    pub agent_connected: bool,
    /// Why its agent refuses the orders of this coordinator, if it does.
    pub refusal: Option<String>,
}

/// The state of an instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstanceState {
    /// Its number.
    pub dbid: Dbid,
    /// Its row in the catalog.
    pub row: Instance,
    /// Its role, mode and status by the shard's configuration; `None` if the configuration does not
    /// contain it.
    pub segment_status: Option<SegmentStatus>,
    /// The state of its process; `None` if its agent has not reported yet.
    pub process: Option<ProcessState>,
    /// Its condition, for programs.
    pub condition: InstanceCondition,
    /// Its condition, for people.
    pub health_text: String,
    /// The addresses at which it does not answer, although it answers at others: a network failed.
    pub unreachable_addresses: Vec<String>,
}

impl InstanceState {
    /// Returns its name in messages, such as `dbid 3 (sdw2:6000)`.
    #[must_use]
    pub fn label(&self) -> String {
        self.row.label(self.dbid)
    }
}

/// The state of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardState {
    /// The shard.
    pub shard: ShardId,
    /// The identity of its log.
    pub log: LogId,
    /// The size of the log's segments, in bytes.
    pub segment_bytes: u64,
    /// The version of its configuration.
    pub version: ConfigVersion,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its primary.
    pub primary: InstanceId,
    /// Its replicas.
    pub replicas: Vec<ReplicaState>,
    /// Its condition, for programs.
    pub condition: ShardCondition,
    /// Its condition, for people; `ok` if nothing is wrong.
    pub note: String,
}

/// The condition of an instance, as failure detection sees it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum InstanceCondition {
    /// Failure detection has found no problem.
    #[default]
    Other,
    /// Its heartbeats are overdue.
    Suspect,
    /// It failed, or cannot be reached.
    Dead,
}

/// The condition of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum ShardCondition {
    /// The coordinator is not changing it.
    #[default]
    Steady,
    /// The coordinator is changing its primary, or waits until it can.
    Changing,
    /// Neither its primary nor an in-sync mirror can serve.
    DoubleFault,
}

/// The role of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ReplicaRole {
    /// The primary.
    Primary,
    /// A mirror.
    Mirror,
}

/// The state of a replica. Reachable replicas report their LSNs at least once a second.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaState {
    /// Its instance.
    pub instance: InstanceId,
    /// The addresses where it listens.
    pub addresses: Vec<String>,
    /// Its role.
    pub role: ReplicaRole,
    /// Whether commits wait for it.
    pub in_sync: bool,
    /// Whether it is excluded until an administrator readmits it.
    pub excluded: bool,
    /// Whether it is connected and was heard recently.
    pub is_reachable: bool,
    /// The durable LSN.
    pub durable: Lsn,
    /// The commit LSN; zero before the first report.
    pub commit: Lsn,
    /// The applied LSN; zero before the first report.
    pub applied: Lsn,
    /// The distance of its durable LSN from the primary's, in bytes of log space.
    pub lag_bytes: u64,
    /// How many milliseconds the primary will still retain the log that the replica needs, if the
    /// log grows as it did lately. `None`: no limit is in sight, or no log is retained for it
    /// alone.
    pub slot_left_ms: Option<u64>,
}

pub(super) fn put_state(put: &mut FieldWriter, state: &ClusterState) {
    put.u128(state.cluster.0);
    put.u64(state.coordinator_epoch);
    rows::put_run_state(put, &state.run_state);
    put.list(SHARDS, MAX_SHARDS, &state.shards, put_shard);
    put.list(HOSTS, MAX_HOSTS, &state.hosts, |put, host| {
        rows::put_host(put, &host.host);
        put.flag(host.agent_connected);
        put.option(host.refusal.as_deref(), put_text);
    });
    put_votes(put, &state.votes);
    put_caveats(put, &state.caveats);
    put.list(INSTANCES, MAX_INSTANCES, &state.instances, put_instance);
    rows::put_settings(put, pairs(&state.settings));
    put.option(state.expansion_progress, |put, (moved, planned)| {
        put.u32(moved);
        put.u32(planned);
    });
}

pub(super) fn take_state(take: &mut FieldReader<'_>) -> Result<ClusterState, CodecError> {
    Ok(ClusterState {
        cluster: take.cluster()?,
        coordinator_epoch: take.u64()?,
        run_state: rows::take_run_state(take)?,
        shards: take.list(SHARDS, MAX_SHARDS, SHARD_BYTES, take_shard)?,
        hosts: take.list(HOSTS, MAX_HOSTS, HOST_BYTES, |take| {
            Ok(HostState {
                host: rows::take_host(take)?,
                agent_connected: take.flag()?,
                refusal: take.option(|take| take.text(TEXT, MAX_TEXT_BYTES))?,
            })
        })?,
        votes: take_votes(take)?,
        caveats: take_caveats(take)?,
        instances: take.list(INSTANCES, MAX_INSTANCES, INSTANCE_BYTES, take_instance)?,
        settings: rows::take_settings(take)?,
        expansion_progress: take.option(|take| Ok((take.u32()?, take.u32()?)))?,
    })
}

fn put_instance(put: &mut FieldWriter, instance: &InstanceState) {
    put.u16(instance.dbid.0);
    rows::put_instance(put, &instance.row);
    put.option(instance.segment_status, |put, segment_status| {
        put.flag(segment_status.role == 'p');
        put.flag(segment_status.mode == 's');
        put.flag(segment_status.status == 'u');
    });
    put.option(instance.process.as_ref(), put_process);
    put.u8(match instance.condition {
        InstanceCondition::Other => 1,
        InstanceCondition::Suspect => 2,
        InstanceCondition::Dead => 3,
    });
    put_status_text(put, &instance.health_text);
    put.addresses(&instance.unreachable_addresses);
}

fn take_instance(take: &mut FieldReader<'_>) -> Result<InstanceState, CodecError> {
    Ok(InstanceState {
        dbid: Dbid(take.u16()?),
        row: rows::take_instance(take)?,
        segment_status: take.option(|take| {
            Ok(SegmentStatus {
                role: if take.flag()? { 'p' } else { 'm' },
                mode: if take.flag()? { 's' } else { 'n' },
                status: if take.flag()? { 'u' } else { 'd' },
            })
        })?,
        process: take.option(take_process)?,
        condition: match take.u8()? {
            1 => InstanceCondition::Other,
            2 => InstanceCondition::Suspect,
            3 => InstanceCondition::Dead,
            _ => return Err(CodecError::Malformed { what: "an unknown condition" }),
        },
        health_text: take.text(STATUS_TEXT, MAX_TEXT_BYTES)?,
        unreachable_addresses: take.addresses()?,
    })
}

fn put_status_text(put: &mut FieldWriter, text: &str) {
    put_text(put, text);
}

pub(super) fn put_shard(put: &mut FieldWriter, shard: &ShardState) {
    put.i32(shard.shard.0);
    put.u128(shard.log.0);
    put.u64(shard.segment_bytes);
    put.u64(shard.version.0);
    put.epoch(shard.epoch);
    put.u128(shard.primary.0);
    put.list(REPLICAS, MAX_REPLICAS, &shard.replicas, |put, replica| {
        put.u128(replica.instance.0);
        put.u8(match replica.role {
            ReplicaRole::Primary => 1,
            ReplicaRole::Mirror => 2,
        });
        put.flag(replica.in_sync);
        put.flag(replica.excluded);
        put.flag(replica.is_reachable);
        put.u64(replica.durable.0);
        put.u64(replica.commit.0);
        put.u64(replica.applied.0);
        put.u64(replica.lag_bytes);
        put.option(replica.slot_left_ms, FieldWriter::u64);
        put.addresses(&replica.addresses);
    });
    put.u8(match shard.condition {
        ShardCondition::Steady => 1,
        ShardCondition::Changing => 2,
        ShardCondition::DoubleFault => 3,
    });
    put_status_text(put, &shard.note);
}

pub(super) fn take_shard(take: &mut FieldReader<'_>) -> Result<ShardState, CodecError> {
    Ok(ShardState {
        shard: take.shard()?,
        log: take.log()?,
        segment_bytes: take.u64()?,
        version: take.version()?,
        epoch: take.epoch()?,
        primary: take.instance()?,
        replicas: take.list(REPLICAS, MAX_REPLICAS, REPLICA_BYTES, |take| {
            Ok(ReplicaState {
                instance: take.instance()?,
                role: match take.u8()? {
                    1 => ReplicaRole::Primary,
                    2 => ReplicaRole::Mirror,
                    _ => return Err(CodecError::Malformed { what: "an unknown role" }),
                },
                in_sync: take.flag()?,
                excluded: take.flag()?,
                is_reachable: take.flag()?,
                durable: take.lsn()?,
                commit: take.lsn()?,
                applied: take.lsn()?,
                lag_bytes: take.u64()?,
                slot_left_ms: take.option(FieldReader::u64)?,
                addresses: take.addresses()?,
            })
        })?,
        condition: match take.u8()? {
            1 => ShardCondition::Steady,
            2 => ShardCondition::Changing,
            3 => ShardCondition::DoubleFault,
            _ => return Err(CodecError::Malformed { what: "an unknown condition" }),
        },
        note: take.text(STATUS_TEXT, MAX_TEXT_BYTES)?,
    })
}
