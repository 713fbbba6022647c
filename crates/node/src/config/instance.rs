//! The configuration of an instance.

use std::path::PathBuf;

use outrigger_replica::control::Identity;
use outrigger_replica::runtime::{AtLimit, SlotBudget};
use outrigger_wal::format::{COMPRESS_LEVELS, DEFAULT_SEGMENT_BYTES, is_segment_bytes};
use outrigger_wal::{Compress, ShardId};
use serde::Deserialize;

use super::identity::one_or_more;
use super::{ConfigFile, IdentityConfig, InvalidValue, Key, TcpConfig, keys, tcp};

/// The configuration of an instance.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceConfig {
    /// The data directory, with `wal/`, `store/` and the control file.
    pub data_dir: PathBuf,
    /// The addresses to listen on for replicas and clients, `host:port`.
    #[serde(deserialize_with = "one_or_more")]
    pub listen: Vec<String>,
    /// The addresses that others use; empty: `listen`.
    #[serde(default)]
    pub advertise: Vec<String>,
    /// The addresses of the coordinator and the standby, `host:port`.
    #[serde(deserialize_with = "one_or_more")]
    pub coordinator: Vec<String>,
    /// The identity that the agent has assigned.
    pub identity: IdentityConfig,
    /// The number of shards that a restore has filled; for `--init` only.
    #[serde(default)]
    pub restored_contents: i32,
    /// The size of log segments in bytes; for `--init` of a shard's first instance only.
    #[serde(default = "segment_bytes")]
    pub segment_bytes: u64,
    /// How long a primary waits for a disconnected replica before it asks to remove it from the
    /// in-sync set, in milliseconds.
    #[serde(default = "replica_grace_ms")]
    pub replica_grace_ms: u64,
    /// The pause between two disk probes, in milliseconds.
    #[serde(default = "disk_probe_interval_ms")]
    pub disk_probe_interval_ms: u64,
    /// The limit of connected clients. Connections within the cluster do not count.
    #[serde(default = "max_connections")]
    pub max_connections: usize,
    /// How much unneeded log is retained, in bytes of log space.
    #[serde(default = "retain_bytes")]
    pub retain_bytes: u64,
    /// The limit for all base backups from this instance together, in bytes per second; 0 is no
    /// limit.
    #[serde(default)]
    pub backup_bytes_per_second: u64,
    /// The action of a primary when a slot reaches a limit: 0 drops the slot, 1 holds writes.
    #[serde(default)]
    pub slot_at_limit: u64,
    /// How long a primary retains log for an absent replica, in milliseconds; 0 is no limit.
    #[serde(default)]
    pub slot_max_age_ms: u64,
    /// How much log a primary retains for an absent replica, in bytes of log space.
    #[serde(default = "slot_max_bytes")]
    pub slot_max_bytes: u64,
    /// The free disk space below which a primary retains no log for an absent replica, in bytes.
    #[serde(default = "slot_min_free_bytes")]
    pub slot_min_free_bytes: u64,
    /// How fast old log is read again to find bit rot, in bytes per second; 0 disables it.
    #[serde(default = "scrub_bytes_per_second")]
    pub scrub_bytes_per_second: u64,
    /// Whether log blocks are compressed before they are written and sent.
    #[serde(default)]
    pub compress: CompressKey,
    /// The compression level of zstd, from 1 (fastest) to 9.
    #[serde(default = "compress_level")]
    pub compress_level: i32,
    /// The log space between two checkpoints of the store, in bytes.
    #[serde(default = "checkpoint_bytes")]
    pub checkpoint_bytes: u64,
    /// The size at which the store flushes its memtable, in bytes.
    #[serde(default = "memtable_bytes")]
    pub memtable_bytes: u64,
    /// The size of the store's cache, in bytes.
    #[serde(default = "cache_bytes")]
    pub cache_bytes: u64,
    /// The certificate directory of the host; `None` for plaintext.
    #[serde(default)]
    pub tls: Option<PathBuf>,
    /// Whether plaintext is allowed on all addresses.
    #[serde(default)]
    pub plaintext: bool,
    /// The distance from the port of a process to the port of its metrics; 0 for no metrics.
    #[serde(default)]
    pub metrics_port_offset: u16,
    /// The PEM file with the certificate and key of the HTTP pages; `None` for plaintext.
    #[serde(default)]
    pub metrics_tls: Option<PathBuf>,
    /// Whether the HTTP pages may use plaintext on all addresses.
    #[serde(default)]
    pub metrics_plaintext: bool,
    /// Further names under which the HTTP pages are served.
    #[serde(default)]
    pub metrics_hosts: Vec<String>,
    /// The log level or directives.
    #[serde(default = "log")]
    pub log: String,
    /// The options of TCP sockets.
    #[serde(default)]
    pub tcp: TcpConfig,
}

/// [`Compress`] in a configuration file.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompressKey {
    /// Never.
    #[default]
    Off,
    /// Always.
    On,
    /// When the disk or the network is slower than compression.
    Auto,
}

impl From<CompressKey> for Compress {
    fn from(key: CompressKey) -> Self {
        match key {
            CompressKey::Off => Self::Off,
            CompressKey::On => Self::On,
            CompressKey::Auto => Self::Auto,
        }
    }
}

/// At a lower rate, a response would take longer than its time limit.
const MIN_BACKUP_BYTES_PER_SECOND: u64 = 65_536;

const fn compress_level() -> i32 {
    *COMPRESS_LEVELS.start()
}

const fn segment_bytes() -> u64 {
    DEFAULT_SEGMENT_BYTES
}

const fn replica_grace_ms() -> u64 {
    200
}

const fn disk_probe_interval_ms() -> u64 {
    500
}

const fn max_connections() -> usize {
    32
}

pub(super) const fn retain_bytes() -> u64 {
    1 << 30
}

const fn slot_max_bytes() -> u64 {
    64 << 30
}

const fn slot_min_free_bytes() -> u64 {
    1 << 30
}

const fn scrub_bytes_per_second() -> u64 {
    8 << 20
}

const fn checkpoint_bytes() -> u64 {
    64 << 20
}

const fn memtable_bytes() -> u64 {
    12 << 20
}

const fn cache_bytes() -> u64 {
    8 << 20
}

pub(super) fn log() -> String {
    "info".to_owned()
}

impl InstanceConfig {
    /// Returns the identity that the agent has assigned to the replica.
    #[must_use]
    pub const fn replica_identity(&self) -> Identity {
        let IdentityConfig { cluster, shard, instance, log } = self.identity;
        Identity {
            cluster,
            shard: ShardId(shard),
            instance,
            log,
            segment_bytes: self.segment_bytes,
        }
    }

    /// Returns how much log a primary retains for absent replicas.
    pub const fn slot_budget(&self) -> SlotBudget {
        SlotBudget {
            max_bytes: self.slot_max_bytes,
            max_age_millis: if self.slot_max_age_ms == 0 { u64::MAX } else { self.slot_max_age_ms },
            min_free_bytes: self.slot_min_free_bytes,
            at_limit: if self.slot_at_limit == 0 { AtLimit::Drop } else { AtLimit::PauseWrites },
        }
    }
}

impl ConfigFile for InstanceConfig {
    const KEYS: &'static [Key] = &[
        Key {
            name: "data_dir",
            unit: "path",
            default: "",
            meaning: "the directory with `wal/`, `store/` and the control file; only one process \
                      can use it",
        },
        Key {
            name: "listen",
            unit: "host:port, or a list",
            default: "",
            meaning: "where to listen for replicas and clients; port 0 takes a free port",
        },
        Key {
            name: "advertise",
            unit: "list of host:port",
            default: "[]",
            meaning: "the addresses that others use, in order of preference; if empty, `listen`",
        },
        Key {
            name: "coordinator",
            unit: "host:port, or a list",
            default: "",
            meaning: "the addresses of the coordinator and its standby; the instance uses the \
                      one that serves",
        },
        Key {
            name: "identity",
            unit: "table",
            default: "none",
            meaning: "cluster, content, instance and log, set by the agent; without it `--init` \
                      registers with the coordinator",
        },
        Key {
            name: "restored_contents",
            unit: "number",
            default: "0",
            meaning: "set by the agent: `--init` of a lower content needs restored data",
        },
        Key {
            name: "segment_bytes",
            unit: "bytes",
            default: "67108864",
            meaning: "the size of a log segment, a power of two from 1 MiB to 1 GiB; used by \
                      `--init` of a content's first instance only, because the others use the \
                      size of the log",
        },
        Key {
            name: "replica_grace_ms",
            unit: "milliseconds",
            default: "200",
            meaning: "how long a primary waits for a disconnected replica before it asks to \
                      remove it from the in-sync set; a replica that has not connected since the \
                      primary started has until 3 s after that start",
        },
        Key {
            name: "disk_probe_interval_ms",
            unit: "milliseconds",
            default: "500",
            meaning: "the pause between two disk probes; a probe writes and syncs 4 KiB past the \
                      page cache, in the data directory and in its `wal/`, and heartbeats report \
                      the age of the last success",
        },
        Key {
            name: "max_connections",
            unit: "number",
            default: "32",
            meaning: "the limit of connected clients; each may use some 3 MiB of memory. 64 more \
                      connections are reserved for replicas, agents and administrators, and \
                      under TLS for the coordinator",
        },
        Key {
            name: "retain_bytes",
            unit: "bytes",
            default: "1073741824",
            meaning: "how far behind the end of the log unneeded log is retained, in bytes of \
                      log space",
        },
        Key {
            name: "backup_bytes_per_second",
            unit: "bytes",
            default: "0",
            meaning: "the limit for all base backups from this instance together, in bytes per \
                      second; at least 65536, or 0 for no limit",
        },
        Key {
            name: "slot_at_limit",
            unit: "0 or 1",
            default: "0",
            meaning: "what a primary does when an absent replica reaches one of the next three \
                      limits: 0, it retains no more log for it; 1, writes wait (see \"Slots\")",
        },
        Key {
            name: "slot_max_age_ms",
            unit: "milliseconds",
            default: "0",
            meaning: "how long a primary retains log for an absent replica; 0: no limit",
        },
        Key {
            name: "slot_max_bytes",
            unit: "bytes",
            default: "68719476736",
            meaning: "how much log a primary retains for an absent replica, in bytes of log space",
        },
        Key {
            name: "slot_min_free_bytes",
            unit: "bytes",
            default: "1073741824",
            meaning: "the free space that must remain on the log's disk while a primary retains \
                      log for an absent replica",
        },
        Key {
            name: "scrub_bytes_per_second",
            unit: "bytes",
            default: "8388608",
            meaning: "how fast old log is read again, to find bit rot while another replica can \
                      still repair it; 0: never",
        },
        Key {
            name: "compress",
            unit: "word",
            default: "\"off\"",
            meaning: "whether a primary compresses log blocks before it writes and sends them: \
                      `off`, `on`, or `auto` (see \"Compression\"); mirrors need no setting",
        },
        Key {
            name: "compress_level",
            unit: "number",
            default: "1",
            meaning: "the compression level of zstd, from 1 (fastest) to 9",
        },
        Key {
            name: "checkpoint_bytes",
            unit: "bytes",
            default: "67108864",
            meaning: "the log space between two checkpoints of the store; a restart replays up \
                      to twice as much, and log is retained for that",
        },
        Key {
            name: "memtable_bytes",
            unit: "bytes",
            default: "12582912",
            meaning: "the size at which the store flushes its memtable; up to three of them are \
                      in memory",
        },
        Key {
            name: "cache_bytes",
            unit: "bytes",
            default: "8388608",
            meaning: "how much of the store's tables is cached in memory",
        },
        keys::TLS,
        keys::PLAINTEXT,
        keys::METRICS_PORT_OFFSET,
        keys::METRICS_TLS,
        keys::METRICS_PLAINTEXT,
        keys::METRICS_HOSTS,
        Key {
            name: "log",
            unit: "level",
            default: "\"info\"",
            meaning: "the level of log lines on standard error: error, warn, info, debug, trace, \
                      or directives of tracing",
        },
        tcp::KEY,
    ];

    fn check(&self) -> Result<(), InvalidValue> {
        check_addresses("listen", &self.listen)?;
        self.tcp.check()?;
        check_addresses("coordinator", &self.coordinator)?;
        self.advertise.iter().try_for_each(|address| check_address("advertise", address))?;
        if !is_segment_bytes(self.segment_bytes) {
            let cause = format!("{} is not a power of two from 1 MiB to 1 GiB", self.segment_bytes);
            return Err(("segment_bytes", cause).into());
        }
        check_range("replica_grace_ms", self.replica_grace_ms, 10, 3_600_000)?;
        check_range("disk_probe_interval_ms", self.disk_probe_interval_ms, 10, 60_000)?;
        check_range("max_connections", self.max_connections as u64, 2, 65_536)?;
        if (1..MIN_BACKUP_BYTES_PER_SECOND).contains(&self.backup_bytes_per_second) {
            let cause =
                format!("{} is below {MIN_BACKUP_BYTES_PER_SECOND}", self.backup_bytes_per_second);
            return Err(("backup_bytes_per_second", cause).into());
        }
        if !COMPRESS_LEVELS.contains(&self.compress_level) {
            let cause = format!("{} is not between 1 and 9", self.compress_level);
            return Err(("compress_level", cause).into());
        }
        check_range("slot_at_limit", self.slot_at_limit, 0, 1)?;
        check_range("checkpoint_bytes", self.checkpoint_bytes, 1 << 20, 64 << 30)?;
        check_range("memtable_bytes", self.memtable_bytes, 1 << 20, 256 << 20)?;
        Ok(check_range("cache_bytes", self.cache_bytes, 1 << 20, 64 << 30)?)
    }
}

/// Accepts `host:port`.
pub(super) fn check_address(
    key: &'static str,
    address: &str,
) -> Result<(), (&'static str, String)> {
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(_)) => Ok(()),
        _ => Err((key, format!("{address:?} is not host:port, as in \"127.0.0.1:7001\""))),
    }
}

/// Accepts a list of `host:port` that is not empty.
pub(super) fn check_addresses(
    key: &'static str,
    addresses: &[String],
) -> Result<(), (&'static str, String)> {
    if addresses.is_empty() {
        return Err((key, "no address is given".to_owned()));
    }
    addresses.iter().try_for_each(|address| check_address(key, address))
}

/// Accepts a value between `least` and `most`.
pub(super) fn check_range(
    key: &'static str,
    found: u64,
    least: u64,
    most: u64,
) -> Result<(), (&'static str, String)> {
    if (least..=most).contains(&found) {
        Ok(())
    } else {
        Err((key, format!("{found} is not between {least} and {most}")))
    }
}
