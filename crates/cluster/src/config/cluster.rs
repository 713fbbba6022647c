//! The file of a cluster, from which `outrigger init` creates it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_archive::internals::ArchiveOptions;
use outrigger_archive::{ArchiveError, Location};
use outrigger_net::internals::{MAX_ADDRESSES, join_address};
use outrigger_node::internals::settings::{Setting, archive_retention};
use outrigger_wal::internals::format::{DEFAULT_SEGMENT_BYTES, is_segment_bytes};
use serde::Deserialize;

use super::keys::key;
use super::settings::{self, ClusterSettings, CoordinatorFailover};
use super::values::{check_addresses, check_range, one_or_more};
use super::{ConfigFile, InvalidValue, Key};
use crate::placement::{
    CoordinatorPlacement, Directories, HostSpec, LayoutRequest, Mirroring, PlacementError, Ports,
    plan,
};

/// The configuration of a cluster.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The cluster's name, which is also that of its context.
    pub name: String,
    /// The number of primaries on each host that carries segments.
    segments_per_host: u16,
    coordinator: CoordinatorSection,
    #[serde(default)]
    standby: Option<StandbySection>,
    /// The directories for primaries.
    data_dirs: Vec<String>,
    /// The directories for mirrors.
    #[serde(default)]
    mirror_data_dirs: Vec<String>,
    /// The size of log segments, in bytes.
    #[serde(default = "segment_bytes")]
    pub segment_bytes: u64,
    /// The program of the instances with data, as a list of one path; empty for our own.
    #[serde(default)]
    pub program: Vec<String>,
    archive: Option<String>,
    archive_key_file: Option<PathBuf>,
    #[serde(
        default = "outrigger_node::internals::settings::archive_interval",
        with = "humantime_serde"
    )]
    archive_interval: Duration,
    #[serde(
        default = "outrigger_node::internals::settings::archive_keep",
        deserialize_with = "archive_retention"
    )]
    archive_keep: Duration,
    #[serde(default = "outrigger_node::internals::settings::archive_keep_snapshots")]
    archive_keep_snapshots: usize,
    follow: Option<String>,
    follow_key_file: Option<PathBuf>,
    /// The hosts, in the order of placement.
    #[serde(rename = "host")]
    pub hosts: Vec<HostConfig>,
    /// All other keys are [settings](super::settings).
    #[serde(flatten)]
    written_settings: BTreeMap<String, toml::Value>,
}

/// A `[[host]]` table.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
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

impl HostConfig {
    pub fn name(&self) -> &str {
        &self.name
    }
}

const fn coordinator_port() -> u16 {
    7000
}

const fn segment_bytes() -> u64 {
    DEFAULT_SEGMENT_BYTES
}

const fn segments() -> bool {
    true
}

impl ClusterConfig {
    /// Returns the settings for the catalog: those of the file, and those that describe the layout.
    pub fn settings(&self) -> BTreeMap<String, u64> {
        let mut numbers = BTreeMap::new();
        for setting in settings::settings_table() {
            let number = match self.written_settings.get(setting.name) {
                Some(value) => setting.parse(&text_of(value)).ok(),
                None if settings::LAYOUT.contains(&setting.name) => Some(setting.default),
                None => None,
            };
            if let Some(number) = number {
                numbers.insert(setting.name.to_owned(), number);
            }
        }
        numbers
    }

    /// Returns the settings that the first coordinator needs before there is a catalog.
    pub fn coordinator_settings(&self) -> BTreeMap<String, u64> {
        let mut values = self.settings();
        values.retain(|name, _| settings::is_process_setting(crate::placement::CATALOG, name));
        values
    }

    fn check_settings(&self) -> Result<(), InvalidValue> {
        for (name, value) in &self.written_settings {
            let setting = Setting::find(settings::settings_table(), name)
                .map_err(|cause| (name, cause.to_string()))?;
            setting.parse(&text_of(value)).map_err(|cause| (name, cause.to_string()))?;
        }

        let ClusterSettings { coordinator_failover, coordinator_takeover, .. } =
            settings::listed_settings(&self.settings());
        if coordinator_failover == CoordinatorFailover::Manual
            && coordinator_takeover != ClusterSettings::default().coordinator_takeover
        {
            let cause = r#"has no effect without coordinator_failover = "automatic""#;
            return Err(("coordinator_takeover", cause.to_owned()).into());
        }
        Ok(())
    }

    /// Returns the archive that the cluster writes.
    pub fn archive(&self) -> Option<Location> {
        Some(Location { url: self.archive.clone()?, key_file: self.archive_key_file.clone() })
    }

    /// Returns the options for writing that archive.
    pub fn archive_options(&self) -> ArchiveOptions {
        outrigger_node::internals::settings::archive_options(
            self.archive_interval,
            self.archive_keep,
            self.archive_keep_snapshots,
        )
    }

    /// Returns the archive that the cluster follows as a second site.
    pub fn follow(&self) -> Option<Location> {
        Some(Location { url: self.follow.clone()?, key_file: self.follow_key_file.clone() })
    }

    fn check_archives(&self) -> Result<(), InvalidValue> {
        let blame =
            |key: &'static str| move |error: ArchiveError| (key, describe_archive_error(&error));
        if let Some(location) = self.archive() {
            location.check().map_err(blame("archive"))?;
        }
        if let Some(location) = self.follow() {
            location.check().map_err(blame("follow"))?;
        }

        outrigger_node::internals::settings::archive_options(
            self.archive_interval,
            outrigger_node::internals::settings::archive_keep(),
            1,
        )
        .check()
        .map_err(blame("archive_interval"))?;
        self.archive_options().check().map_err(blame("archive_keep"))?;

        if self.follow.is_some() && !self.program.is_empty() {
            return Err(
                ("follow", "only the key-value server can follow an archive".to_owned()).into()
            );
        }
        Ok(())
    }

    /// Returns the addresses of the coordinator, and then those of the standby if there is one.
    pub fn catalog_addresses(&self) -> impl Iterator<Item = Vec<String>> {
        let names = [&self.coordinator.host]
            .into_iter()
            .chain(self.standby.iter().map(|standby| &standby.host));
        let hosts = names.filter_map(|name| self.hosts.iter().find(|host| host.name == *name));
        hosts.map(|host| {
            host.addresses
                .iter()
                .map(|address| join_address(address, self.coordinator.port))
                .collect()
        })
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
        let settings: ClusterSettings = settings::listed_settings(&self.settings());
        LayoutRequest {
            hosts: self.hosts.iter().map(host).collect(),
            primaries_per_host: usize::from(self.segments_per_host),
            mirroring: settings.placement(),
            coordinator: CoordinatorPlacement { host: name, data_dir },
            standby: self
                .standby
                .clone()
                .map(|StandbySection { host, data_dir }| CoordinatorPlacement { host, data_dir }),
            coordinator_port: port,
            ports: Ports { primaries: settings.port_base, mirrors: settings.mirror_port_base },
            directories: Directories {
                primaries: self.data_dirs.clone(),
                mirrors: self.mirror_data_dirs.clone(),
            },
        }
    }

    fn check_hosts(&self) -> Result<(), InvalidValue> {
        let mut agents = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            let invalid =
                |key: &str, cause| InvalidValue::from((format!("host[{index}].{key}"), cause));
            check_addresses("agent", &host.agent).map_err(|(key, cause)| invalid(key, cause))?;
            if host.agent.len() > MAX_ADDRESSES {
                let cause = format!("{} addresses; use {MAX_ADDRESSES} at most", host.agent.len());
                return Err(invalid("agent", cause));
            }

            for agent in &host.agent {
                if let Some(other) = agents.insert(agent, &host.name) {
                    let cause = format!("{agent} is already the agent of host {other}");
                    return Err(invalid("agent", cause));
                }
            }

            if host.agent.windows(2).any(|pair| port_of(&pair[0]) != port_of(&pair[1])) {
                let cause = "all addresses of an agent must have the same port".to_owned();
                return Err(invalid("agent", cause));
            }

            for address in &host.addresses {
                check_name(address).map_err(|cause| invalid("addresses", cause))?;
            }

            for (key, label) in [("rack", &host.rack), ("storage", &host.storage)] {
                if label.as_ref().is_some_and(String::is_empty) {
                    return Err(invalid(
                        key,
                        "is empty; give it a name, or remove the key".to_owned(),
                    ));
                }
            }
        }

        let known = |name: &str| self.hosts.iter().any(|host| host.name == name);
        let unknown = |key: &str, name: &str| {
            let cause = format!(
                "{name:?} is not the name of a [[host]]; add the host, or correct the name"
            );
            InvalidValue::from((key, cause))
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
    fn offending_key(&self, refusal: &PlacementError) -> Option<InvalidValue> {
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
        let index = self.hosts.iter().rposition(|host| host.name == *name)?;
        Some((format!("host[{index}].{key}"), refusal.to_string()).into())
    }

    fn check_data_dirs(&self) -> Result<(), InvalidValue> {
        let slots = usize::from(self.segments_per_host);
        let check_count = |key: &'static str, found: usize| {
            if found == 1 || found == slots {
                return Ok(());
            }
            let cause =
                format!("{found} directories; give one for all, or {slots}, one for each primary");
            Err(InvalidValue::from((key, cause)))
        };
        check_count("data_dirs", self.data_dirs.len())?;

        match self.mirror_data_dirs.len() {
            0 if self.layout_request().mirroring == Mirroring::None => Ok(()),
            found => check_count("mirror_data_dirs", found),
        }
    }
}

fn text_of(value: &toml::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok())
}

/// Accepts an IP address or host name without a port.
fn check_name(address: &str) -> Result<(), String> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || ".-_".contains(character);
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
    fn keys() -> Vec<Key> {
        layout_keys()
            .into_iter()
            .chain(settings::settings_table().into_iter().map(Key::from))
            .collect()
    }

    fn check(&self) -> Result<(), InvalidValue> {
        check_name(&self.name)
            .map_err(|_| ("name", "use letters, digits, '.', '_' and '-'".to_owned()))?;
        check_range("segments_per_host", u64::from(self.segments_per_host), 1, 128)?;
        self.check_settings()?;

        if !is_segment_bytes(self.segment_bytes) {
            let cause = format!("{} is not a power of two from 1 MiB to 1 GiB", self.segment_bytes);
            return Err(("segment_bytes", cause).into());
        }
        if let Some(path) = self.program.first()
            && Path::new(path).is_relative()
        {
            return Err(("program", format!("{path:?} is not an absolute path")).into());
        }
        if self.program.len() > 1 {
            let cause = "agents accept no arguments from a cluster; give them in `program` of \
                         each agent's file";
            return Err(("program", cause.to_owned()).into());
        }

        self.check_archives()?;
        self.check_data_dirs()?;
        self.check_hosts()?;

        if let Err(refusal) = plan(&self.layout_request())
            && let Some(invalid) = self.offending_key(&refusal)
        {
            return Err(invalid);
        }
        Ok(())
    }
}

fn layout_keys() -> Vec<Key> {
    vec![
        key("name", "name", "", "the name of the cluster"),
        key(
            "segments_per_host",
            "number",
            "",
            "primaries on each host; each host gets as many mirrors",
        ),
        key("coordinator.host", "host's name", "", "the host of the coordinator"),
        key(
            "coordinator.port",
            "port",
            "7000",
            "the port of the coordinator and the standby, each on its host's address",
        ),
        key("coordinator.data_dir", "path", "", "the coordinator's data directory"),
        key(
            "standby.host",
            "host's name",
            "none",
            "the host of the standby; without it there is none",
        ),
        key(
            "standby.data_dir",
            "path",
            "none",
            "the standby's data directory; required with `standby.host`",
        ),
        key(
            "data_dirs",
            "list of paths",
            "",
            "directories for primaries: one for all, or one for each primary of a host; each \
             instance gets a subdirectory `gpseg<content>`, and `{host}` stands for the name of \
             the host",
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
            "program",
            "list of words",
            "[]",
            "the path of your program for the contents, without arguments; if empty, the key-value server",
        ),
        key(
            "archive",
            "URL",
            "none",
            "the directory or object store that gets the log and the state",
        ),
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
    ]
}

/// Describes an error to an administrator. The library cannot know how its program is built, so
/// that advice is added here.
#[must_use]
pub fn describe_archive_error(error: &ArchiveError) -> String {
    match error {
        ArchiveError::NeedsCloud { .. } => {
            format!("{error}; build it with `cargo build --release -p outrigger-server -F cloud`")
        }
        _ => error.to_string(),
    }
}
