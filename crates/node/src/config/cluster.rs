//! The file of a cluster, from which `outrigger init` creates it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_archive::{ArchiveError, ArchiveOptions, Location};
use outrigger_cluster::placement::{
    CoordinatorPlacement, Directories, HostSpec, LayoutRequest, Mirroring, PlacementError, Ports,
    plan,
};
use outrigger_net::frame::MAX_ADDRESSES;
use outrigger_wal::format::{DEFAULT_SEGMENT_BYTES, is_segment_bytes};
use serde::Deserialize;

use super::identity::one_or_more;
use super::instance::{check_addresses, check_range, retain_bytes};
use super::{ConfigFile, InvalidValue, Key, archive};

/// The configuration of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterConfig {
    /// The name of the cluster.
    pub name: String,
    /// The placement of mirrors.
    #[serde(default)]
    mirroring: MirroringName,
    /// The number of hosts in a block; for block mirroring only.
    #[serde(default = "block_hosts")]
    block_hosts: usize,
    /// The number of primaries on each host that carries segments.
    segments_per_host: u16,
    coordinator: CoordinatorSection,
    #[serde(default)]
    standby: Option<StandbySection>,
    /// The first port of primaries on each host.
    #[serde(default = "port_base")]
    port_base: u16,
    /// The first port of mirrors on each host.
    #[serde(default = "mirror_port_base")]
    mirror_port_base: u16,
    /// The directories for primaries.
    data_dirs: Vec<String>,
    /// The directories for mirrors.
    #[serde(default)]
    mirror_data_dirs: Vec<String>,
    /// The size of log segments, in bytes.
    #[serde(default = "segment_bytes")]
    pub segment_bytes: u64,
    /// How much unneeded log is retained, in bytes.
    #[serde(default = "retain_bytes")]
    retain_bytes: u64,
    /// When a failed replica may rejoin.
    #[serde(default)]
    pub auto_rejoin: AutoRejoin,
    /// The interval between heartbeat requests.
    #[serde(default = "fts_probe_interval_ms")]
    pub fts_probe_interval_ms: u64,
    /// How long an instance may be silent.
    #[serde(default = "fts_probe_timeout_ms")]
    pub fts_probe_timeout_ms: u64,
    /// How many further refused connections an instance may have before it counts as dead.
    #[serde(default = "fts_probe_retries")]
    pub fts_probe_retries: u32,
    /// How long a mirror may hear nothing from its primary before the state shows it as down.
    #[serde(default = "fts_mark_mirror_down_grace_period_ms")]
    pub fts_mark_mirror_down_grace_period_ms: u64,
    /// How long commits wait for a mirror whose connection is lost.
    #[serde(default = "replica_grace_ms")]
    pub replica_grace_ms: u64,
    #[serde(default)]
    coordinator_failover: CoordinatorFailover,
    /// How long the coordinator may be silent before an automatic failover.
    #[serde(default = "coordinator_takeover_ms")]
    coordinator_takeover_ms: u32,
    /// The program of the instances with data, as a list of one path; empty for our own.
    #[serde(default)]
    pub program: Vec<String>,
    /// How often a mirror may connect without catching up.
    #[serde(default = "fts_replication_attempt_count")]
    pub fts_replication_attempt_count: u32,
    /// How long a write with sync may take.
    #[serde(default = "disk_probe_timeout_ms")]
    pub disk_probe_timeout_ms: u64,
    archive: Option<String>,
    archive_key_file: Option<PathBuf>,
    #[serde(default = "archive::interval", deserialize_with = "archive::duration")]
    archive_interval: Duration,
    #[serde(default = "archive::keep", deserialize_with = "archive::retention")]
    archive_keep: Duration,
    #[serde(default = "archive::keep_snapshots")]
    archive_keep_snapshots: usize,
    follow: Option<String>,
    follow_key_file: Option<PathBuf>,
    /// The hosts, in the order of placement.
    #[serde(rename = "host")]
    pub hosts: Vec<HostConfig>,
}

/// A `[[host]]` table.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostConfig {
    name: String,
    addresses: Vec<String>,
    /// The addresses of its agent, `host:port`, in order of preference.
    #[serde(deserialize_with = "one_or_more")]
    pub agent: Vec<String>,
    #[serde(default)]
    rack: Option<String>,
    #[serde(default)]
    storage: Option<String>,
    #[serde(default = "segments")]
    segments: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CoordinatorSection {
    host: String,
    #[serde(default = "coordinator_port")]
    port: u16,
    data_dir: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StandbySection {
    host: String,
    data_dir: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum MirroringName {
    #[default]
    Group,
    Spread,
    Block,
    Rack,
    None,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum CoordinatorFailover {
    #[default]
    Manual,
    Automatic,
}

impl HostConfig {
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// When a failed replica may rejoin by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub enum AutoRejoin {
    /// Never: an administrator runs `outrigger recover`.
    #[default]
    Manual,
    /// At once.
    Immediate,
    /// After this time.
    After(Duration),
}

impl TryFrom<String> for AutoRejoin {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parsed = match text.as_str() {
            "manual" => Some(Self::Manual),
            "immediate" => Some(Self::Immediate),
            other => other.strip_prefix("after ").and_then(duration).map(Self::After),
        };
        let advice = "use \"manual\", \"immediate\" or \"after 30s\" (ms, s, m or h, up to 24h)";
        parsed.ok_or_else(|| format!("{text:?} is not a rejoin policy; {advice}"))
    }
}

/// Parses a whole number with its unit, up to one day.
fn duration(text: &str) -> Option<Duration> {
    let digits = text.find(|c: char| !c.is_ascii_digit())?;
    let (number, unit) = text.split_at(digits);
    let millis = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    let found = number.parse::<u64>().ok()?.checked_mul(millis)?;
    (found <= 86_400_000).then(|| Duration::from_millis(found))
}

const fn block_hosts() -> usize {
    4
}

const fn port_base() -> u16 {
    6000
}

const fn mirror_port_base() -> u16 {
    8000
}

const fn coordinator_port() -> u16 {
    7000
}

const fn segment_bytes() -> u64 {
    DEFAULT_SEGMENT_BYTES
}

const fn fts_probe_interval_ms() -> u64 {
    100
}

const fn fts_probe_timeout_ms() -> u64 {
    500
}

const fn fts_probe_retries() -> u32 {
    1
}

const fn fts_mark_mirror_down_grace_period_ms() -> u64 {
    500
}

const fn coordinator_takeover_ms() -> u32 {
    2000
}

const fn replica_grace_ms() -> u64 {
    200
}

const fn fts_replication_attempt_count() -> u32 {
    10
}

const fn disk_probe_timeout_ms() -> u64 {
    2000
}

const fn segments() -> bool {
    true
}

impl ClusterConfig {
    /// Returns the settings for the catalog, by name.
    pub fn settings(&self) -> Vec<(String, u64)> {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let auto_rejoin = match self.auto_rejoin {
            AutoRejoin::Manual => outrigger_cluster::settings::MANUAL_REJOIN,
            AutoRejoin::Immediate => 0,
            AutoRejoin::After(time) => millis(time),
        };
        let takeover = match self.coordinator_failover {
            CoordinatorFailover::Manual => 0,
            CoordinatorFailover::Automatic => self.coordinator_takeover_ms,
        };
        // A silent mirror is not shown as down before any other silent instance.
        let down_after = self.fts_mark_mirror_down_grace_period_ms.max(self.fts_probe_timeout_ms);
        let mirroring = self.layout_request().mirroring;
        let block = matches!(mirroring, Mirroring::Block { .. });
        let block = block.then_some(("block_hosts", self.block_hosts as u64));
        [
            ("auto_rejoin_ms", auto_rejoin),
            ("replica_grace_ms", self.replica_grace_ms),
            ("coordinator_takeover_ms", u64::from(takeover)),
            ("disk_probe_timeout_ms", self.disk_probe_timeout_ms),
            ("fts_mark_mirror_down_grace_period_ms", down_after),
            ("fts_probe_interval_ms", self.fts_probe_interval_ms),
            ("fts_probe_retries", u64::from(self.fts_probe_retries)),
            ("fts_probe_timeout_ms", self.fts_probe_timeout_ms),
            ("fts_replication_attempt_count", u64::from(self.fts_replication_attempt_count)),
            ("mirror_port_base", u64::from(self.mirror_port_base)),
            ("mirroring", outrigger_cluster::settings::encode_mirroring(mirroring)),
            ("port_base", u64::from(self.port_base)),
            ("retain_bytes", self.retain_bytes),
        ]
        .into_iter()
        .chain(block)
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
    }

    /// Returns the archive that the cluster writes.
    pub fn archive(&self) -> Option<Location> {
        Some(Location { url: self.archive.clone()?, key_file: self.archive_key_file.clone() })
    }

    /// Returns the options for writing it.
    pub fn archive_options(&self) -> ArchiveOptions {
        archive::options(self.archive_interval, self.archive_keep, self.archive_keep_snapshots)
    }

    /// Returns the archive that the cluster follows as a second site.
    pub fn follow(&self) -> Option<Location> {
        Some(Location { url: self.follow.clone()?, key_file: self.follow_key_file.clone() })
    }

    fn check_archives(&self) -> Result<(), InvalidValue> {
        let of = |key: &'static str| move |error: ArchiveError| (key, error.to_string());
        self.archive().iter().try_for_each(Location::check).map_err(of("archive"))?;
        self.follow().iter().try_for_each(Location::check).map_err(of("follow"))?;
        archive::options(self.archive_interval, archive::keep(), 1)
            .check()
            .map_err(of("archive_interval"))?;
        self.archive_options().check().map_err(of("archive_keep"))?;
        if self.follow.is_some() && !self.program.is_empty() {
            return Err(
                ("follow", "only the key-value server can follow an archive".to_owned()).into()
            );
        }
        Ok(())
    }

    /// Returns the request for the planner.
    pub fn layout_request(&self) -> LayoutRequest {
        let host = |host: &HostConfig| HostSpec {
            name: host.name.clone(),
            addresses: host.addresses.clone(),
            // All addresses have the same port, as checked.
            agent_port: host.agent.first().and_then(|agent| port_of(agent)),
            rack: host.rack.clone(),
            storage: host.storage.clone(),
            carries_segments: host.segments,
        };
        let CoordinatorSection { host: name, port, data_dir } = self.coordinator.clone();
        LayoutRequest {
            hosts: self.hosts.iter().map(host).collect(),
            primaries_per_host: usize::from(self.segments_per_host),
            mirroring: match self.mirroring {
                MirroringName::Group => Mirroring::Group,
                MirroringName::Spread => Mirroring::Spread,
                MirroringName::Block => Mirroring::Block { hosts: self.block_hosts },
                MirroringName::Rack => Mirroring::Rack,
                MirroringName::None => Mirroring::None,
            },
            coordinator: CoordinatorPlacement { host: name, data_dir },
            standby: self
                .standby
                .clone()
                .map(|StandbySection { host, data_dir }| CoordinatorPlacement { host, data_dir }),
            coordinator_port: port,
            ports: Ports { primaries: self.port_base, mirrors: self.mirror_port_base },
            directories: Directories {
                primaries: self.data_dirs.clone(),
                mirrors: self.mirror_data_dirs.clone(),
            },
        }
    }

    fn check_hosts(&self) -> Result<(), InvalidValue> {
        let mut agents = BTreeMap::new();
        for (at, host) in self.hosts.iter().enumerate() {
            let wrong = |key: &str, cause| InvalidValue::from((format!("host[{at}].{key}"), cause));
            check_addresses("agent", &host.agent).map_err(|(key, cause)| wrong(key, cause))?;
            if host.agent.len() > MAX_ADDRESSES {
                let cause = format!("{} addresses; use {MAX_ADDRESSES} at most", host.agent.len());
                return Err(wrong("agent", cause));
            }
            for agent in &host.agent {
                if let Some(other) = agents.insert(agent, &host.name) {
                    let cause = format!("{agent} is already the agent of host {other}");
                    return Err(wrong("agent", cause));
                }
            }
            if host.agent.windows(2).any(|two| port_of(&two[0]) != port_of(&two[1])) {
                let cause = "all addresses of an agent must have the same port".to_owned();
                return Err(wrong("agent", cause));
            }
            for address in &host.addresses {
                check_name(address).map_err(|cause| wrong("addresses", cause))?;
            }
            for (key, label) in [("rack", &host.rack), ("storage", &host.storage)] {
                if label.as_ref().is_some_and(String::is_empty) {
                    return Err(wrong(
                        key,
                        "is empty; give it a name, or remove the key".to_owned(),
                    ));
                }
            }
        }
        let known = |name: &str| self.hosts.iter().any(|host| host.name == name);
        let unknown = |key: &str, name: &str| {
            InvalidValue::from((
                key,
                format!(
                    "{name:?} is not the name of a [[host]]; add the host, or correct the \
                         name"
                ),
            ))
        };
        if !known(&self.coordinator.host) {
            return Err(unknown("coordinator.host", &self.coordinator.host));
        }
        match &self.standby {
            Some(standby) if !known(&standby.host) => Err(unknown("standby.host", &standby.host)),
            _ => Ok(()),
        }
    }

    /// Returns the key of a host that caused a planning error. Most errors concern the whole
    /// layout, and have no key.
    fn blamed_key(&self, refusal: &PlacementError) -> Option<InvalidValue> {
        let (name, key) = match refusal {
            PlacementError::InvalidHostName { name } | PlacementError::DuplicateHost { name } => {
                (name, "name")
            }
            PlacementError::NoAddress { host } => (host, "addresses"),
            PlacementError::DuplicateAddress { second, .. } => (second, "addresses"),
            PlacementError::NoRack { host } => (host, "name"),
            _ => return None,
        };
        // If two hosts have the same name, the later one is reported.
        let at = self.hosts.iter().rposition(|host| host.name == *name)?;
        Some((format!("host[{at}].{key}"), refusal.to_string()).into())
    }

    fn check_data_dirs(&self) -> Result<(), InvalidValue> {
        let slots = usize::from(self.segments_per_host);
        let count = |key: &'static str, found: usize| {
            let cause = format!(
                "{found} directories; give one for all, or {slots}, one for each \
                                 primary"
            );
            if found == 1 || found == slots {
                Ok(())
            } else {
                Err(InvalidValue::from((key, cause)))
            }
        };
        count("data_dirs", self.data_dirs.len())?;
        match self.mirror_data_dirs.len() {
            0 if self.mirroring == MirroringName::None => Ok(()),
            found => count("mirror_data_dirs", found),
        }
    }
}

fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok())
}

/// Accepts an IP address or host name without a port.
fn check_name(address: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    let is_name = !address.is_empty() && address.chars().all(is_plain);
    if is_name || address.parse::<IpAddr>().is_ok() {
        Ok(())
    } else {
        Err(format!(
            "{address:?} is not an address; use a host name or an IP address, without a \
                     port"
        ))
    }
}

impl ConfigFile for ClusterConfig {
    const KEYS: &'static [Key] = &KEYS;

    fn check(&self) -> Result<(), InvalidValue> {
        check_name(&self.name)
            .map_err(|_| ("name", "use letters, digits, '.', '_' and '-'".to_owned()))?;
        check_range("segments_per_host", u64::from(self.segments_per_host), 1, 128)?;
        if self.mirroring == MirroringName::Block {
            check_range("block_hosts", self.block_hosts as u64, 2, 1000)?;
        }
        if !is_segment_bytes(self.segment_bytes) {
            let cause = format!("{} is not a power of two from 1 MiB to 1 GiB", self.segment_bytes);
            return Err(("segment_bytes", cause).into());
        }
        for (key, millis) in [
            ("fts_probe_interval_ms", self.fts_probe_interval_ms),
            ("fts_probe_timeout_ms", self.fts_probe_timeout_ms),
            ("fts_mark_mirror_down_grace_period_ms", self.fts_mark_mirror_down_grace_period_ms),
            ("replica_grace_ms", self.replica_grace_ms),
            ("disk_probe_timeout_ms", self.disk_probe_timeout_ms),
        ] {
            check_range(key, millis, 10, 3_600_000)?;
        }
        let millis = self.coordinator_takeover_ms;
        check_range("coordinator_takeover_ms", u64::from(millis), 200, 3_600_000)?;
        if self.coordinator_failover == CoordinatorFailover::Manual
            && millis != coordinator_takeover_ms()
        {
            let cause = r#"has no effect without coordinator_failover = "automatic""#;
            return Err(("coordinator_takeover_ms", cause.to_owned()).into());
        }

        if let Some(path) = self.program.first().filter(|it| Path::new(it).is_relative()) {
            return Err(("program", format!("{path:?} is not an absolute path")).into());
        }
        if self.program.len() > 1 {
            let cause = "agents accept no arguments from a cluster; give them in `program` of \
                         each agent's file";
            return Err(("program", cause.to_owned()).into());
        }
        check_range("fts_probe_retries", u64::from(self.fts_probe_retries), 0, 100)?;
        let attempts = u64::from(self.fts_replication_attempt_count);
        check_range("fts_replication_attempt_count", attempts, 0, 100)?;
        self.check_archives()?;
        self.check_data_dirs()?;
        self.check_hosts()?;
        match plan(&self.layout_request()) {
            Err(refusal) => self.blamed_key(&refusal).map_or(Ok(()), Err),
            Ok(_) => Ok(()),
        }
    }
}

const fn key(
    name: &'static str,
    unit: &'static str,
    default: &'static str,
    meaning: &'static str,
) -> Key {
    Key { name, unit, default, meaning }
}

const KEYS: [Key; 39] = [
    key("name", "name", "", "the name of the cluster"),
    key(
        "mirroring",
        "`\"group\"`, `\"spread\"`, `\"block\"`, `\"rack\"` or `\"none\"`",
        "\"group\"",
        "the placement of mirrors",
    ),
    key("block_hosts", "number", "4", "hosts in a block; used by `\"block\"` only"),
    key(
        "segments_per_host",
        "number",
        "",
        "primaries on each host; each host gets as many \
                                            mirrors",
    ),
    key("coordinator.host", "host's name", "", "the host of the coordinator"),
    key(
        "coordinator.port",
        "port",
        "7000",
        "the port of the coordinator and the standby, each on its host's address",
    ),
    key("coordinator.data_dir", "path", "", "the coordinator's data directory"),
    key("standby.host", "host's name", "none", "the host of the standby; without it there is none"),
    key(
        "standby.data_dir",
        "path",
        "none",
        "the standby's data directory; required with `standby.host`",
    ),
    key(
        "port_base",
        "port",
        "6000",
        "the first port of primaries on each host; further ones \
                                      count up",
    ),
    key(
        "mirror_port_base",
        "port",
        "8000",
        "the first port of mirrors on each host; further \
                                             ones count up",
    ),
    key(
        "data_dirs",
        "list of paths",
        "",
        "directories for primaries: one for all, or one for each primary of a host; each \
         instance gets a subdirectory `gpseg<content>`, and `{host}` stands for the name of the \
         host",
    ),
    key(
        "mirror_data_dirs",
        "list of paths",
        "[]",
        "the same for mirrors; required unless `mirroring` is `\"none\"`",
    ),
    key(
        "segment_bytes",
        "bytes",
        "67108864",
        "the size of a log segment, a power of two from 1 MiB to 1 GiB",
    ),
    key(
        "retain_bytes",
        "bytes",
        "1073741824",
        "how far behind the end of the log unneeded log \
                                                is retained, in bytes of log space",
    ),
    key(
        "auto_rejoin",
        "`\"manual\"`, `\"immediate\"` or `\"after 30s\"`",
        "\"manual\"",
        "when a failed replica rejoins: at `outrigger recover`, automatically, or automatically \
         after that time (ms, s, m, h)",
    ),
    key("fts_probe_interval_ms", "milliseconds", "100", "how often each instance is probed"),
    key(
        "fts_probe_timeout_ms",
        "milliseconds",
        "500",
        "how long an instance may be silent before it counts as \
         failed",
    ),
    key(
        "fts_probe_retries",
        "number",
        "1",
        "how many further refused probes, each sent at once, it takes after the first before a \
         process counts as dead",
    ),
    key(
        "fts_mark_mirror_down_grace_period_ms",
        "milliseconds",
        "500",
        "how long a mirror may hear nothing from its primary before `state` shows it as down; at \
         least `fts_probe_timeout_ms`",
    ),
    key(
        "replica_grace_ms",
        "milliseconds",
        "200",
        "how long commits wait for a mirror whose connection is lost",
    ),
    key(
        "coordinator_failover",
        "`\"manual\"` or `\"automatic\"`",
        "\"manual\"",
        "whether the standby waits for `outrigger activate-standby`, or takes over by itself",
    ),
    key(
        "coordinator_takeover_ms",
        "milliseconds",
        "2000",
        "how long the coordinator may be silent before an automatic failover",
    ),
    key(
        "program",
        "list of words",
        "[]",
        "the path of your program for the contents, without arguments; if empty, the key-value server",
    ),
    key(
        "fts_replication_attempt_count",
        "number",
        "10",
        "how often a mirror may connect without catching up before it is excluded",
    ),
    key(
        "disk_probe_timeout_ms",
        "milliseconds",
        "2000",
        "how long a disk probe may take to write and sync before the disk counts as failed",
    ),
    key("archive", "URL", "none", "the folder or object store that gets the log and the state"),
    key("archive_key_file", "path", "none", "the key that encrypts the archive, on every host"),
    key("archive_interval", "duration", "\"5s\"", "the pause between two uploads of log"),
    key("archive_keep", "duration", "\"14d\"", "how far back any moment can be restored"),
    key("archive_keep_snapshots", "number", "2", "snapshots that stay, however old they are"),
    key("follow", "URL", "none", "the archive that this cluster follows as a second site"),
    key("follow_key_file", "path", "none", "the key of that archive, on every host"),
    key(
        "host.name",
        "name",
        "",
        "letters, digits, `.`, `_`, `-`; instances are placed on the hosts in the order of the \
         file",
    ),
    key(
        "host.addresses",
        "list of addresses",
        "",
        "one address per network, with the networks in the same order on each host; primary and \
         mirror of a content use different networks",
    ),
    key(
        "host.agent",
        "host:port, or a list",
        "",
        "the addresses of the host's agent, one per network; the first that answers is used",
    ),
    key("host.rack", "name", "none", "the rack of the host; required by `\"rack\"`"),
    key(
        "host.storage",
        "name",
        "none",
        "the storage system that the host shares with others; two replicas of a content never \
         share one",
    ),
    key(
        "host.segments",
        "boolean",
        "true",
        "whether the host carries primaries and mirrors; if not, it is for the coordinator, the \
         standby or a vote",
    ),
];
