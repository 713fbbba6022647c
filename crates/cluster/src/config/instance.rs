//! The file that an agent writes for an instance or a coordinator at each start.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_input::{ConfigFile, FileError, read_config};
use outrigger_node::{Error, ReplicaSettings};
use outrigger_replica::Identity;
use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::AgentConfig;
use super::settings::StoreSettings;

/// The configuration of a process with a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct InstanceConfig {
    /// The data directory, with `wal/`, `store/` and the control file.
    pub data_dir: PathBuf,
    /// The addresses to listen on, `host:port`.
    pub listen: Vec<String>,
    /// The addresses that others use.
    pub advertise: Vec<String>,
    /// The addresses of the coordinator and the standby.
    pub coordinators: Vec<String>,
    /// For a coordinator, the addresses of each voter's agent.
    pub voters: Vec<Vec<String>>,
    /// The addresses of the acting primary. A replica asks it before it starts, if it is of an
    /// earlier generation or its rebuild was interrupted.
    pub primary: Vec<String>,
    /// For a standby, the silence of the coordinator after which it takes over by itself.
    #[serde(default, with = "humantime_serde", skip_serializing_if = "Option::is_none")]
    pub coordinator_takeover: Option<Duration>,
    /// For a coordinator, how long the cluster tolerates a silent instance.
    #[serde(default, with = "humantime_serde", skip_serializing_if = "Option::is_none")]
    pub fts_probe_timeout: Option<Duration>,
    /// The number of shards that a restore has filled, which never start empty.
    pub restored_contents: u32,
    /// Whether the cluster file names a `program` for the shards.
    #[serde(default)]
    pub has_embedders_program: bool,
    /// The identity that the coordinator has assigned.
    #[serde(with = "IdentityKeys")]
    pub identity: Identity,
    /// The settings of the replica, from the catalog.
    #[serde(with = "outrigger_node::internals::settings")]
    pub settings: ReplicaSettings,
    /// The settings of its store, from the catalog.
    #[serde(with = "outrigger_node::internals::settings")]
    pub store: StoreSettings,
    /// The agent's own file, whose certificates, pages, log level and sockets apply here too.
    pub agent: AgentConfig,
}

impl ConfigFile for InstanceConfig {}

impl InstanceConfig {
    /// Reads the file.
    ///
    /// # Errors
    /// It cannot be read, or no agent of this release has written it.
    pub fn read(path: &Path) -> Result<Self, Error> {
        read_config(path).map_err(|error| match error {
            FileError::Unreadable { .. } => error.into(),
            FileError::Invalid { .. } => Error::from(error)
                .with_advice("an agent writes this file when it starts the instance"),
        })
    }
}

/// TOML has no integers of 128 bits, so ids are written as people read them.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Identity")]
struct IdentityKeys {
    #[serde(serialize_with = "write_id", deserialize_with = "read_id")]
    cluster: ClusterId,
    #[serde(rename = "content")]
    shard: ShardId,
    #[serde(serialize_with = "write_id", deserialize_with = "read_id")]
    instance: InstanceId,
    #[serde(serialize_with = "write_id", deserialize_with = "read_id")]
    log: LogId,
    segment_bytes: u64,
}

fn write_id<S: Serializer>(id: &impl std::fmt::Display, output: S) -> Result<S::Ok, S::Error> {
    output.collect_str(id)
}

fn read_id<'de, T, D>(input: D) -> Result<T, D::Error>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
    D: Deserializer<'de>,
{
    String::deserialize(input)?.parse().map_err(serde::de::Error::custom)
}
