//! The cluster file, from which `outrigger init` creates a cluster.
//!
//! It has three kinds of keys: the hosts and directories, which become a request to the placement
//! planner; the archive; and any of the [settings], which go into the catalog. [`ConfigFile::check`]
//! validates them all before anything is created, so that an error can name its line.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_archive::internals::ArchiveOptions;
use outrigger_archive::{ArchiveError, Location};
use outrigger_net::internals::{MAX_ADDRESSES, join_address};
use outrigger_node::internals::settings::{
    Setting, archive_interval, archive_keep, archive_keep_snapshots, archive_options,
    archive_retention,
};
use outrigger_wal::internals::format::{DEFAULT_SEGMENT_BYTES, is_segment_bytes};
use serde::Deserialize;

use super::keys::key;
use super::settings::{self, ClusterSettings, CoordinatorFailover};
use super::values::{check_addresses, one_or_more, port_of};
use super::{ConfigFile, InvalidValue, Key};
use crate::placement::{
    CATALOG, CoordinatorPlacement, Directories, HostSpec, LayoutRequest, Mirroring, PlacementError,
    Ports, plan,
};

const MAX_SEGMENTS_PER_HOST: u16 = 128;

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
    #[serde(default = "default_segment_bytes")]
    pub segment_bytes: u64,
    /// A list with at most one path: see [`Self::program`].
    #[serde(default)]
    program: Vec<String>,
    archive: Option<String>,
    archive_key_file: Option<PathBuf>,
    #[serde(default = "archive_interval", with = "humantime_serde")]
    archive_interval: Duration,
    #[serde(default = "archive_keep", deserialize_with = "archive_retention")]
    archive_keep: Duration,
    #[serde(default = "archive_keep_snapshots")]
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
    #[serde(default = "default_segments")]
    segments: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CoordinatorSection {
    host: String,
    #[serde(default = "default_coordinator_port")]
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

    fn to_spec(&self) -> HostSpec {
        HostSpec {
            name: self.name.clone(),
            addresses: self.addresses.clone(),
            // All addresses have the same port, as checked.
            agent_port: self.agent.first().and_then(|agent| port_of(agent)),
            rack: self.rack.clone(),
            storage: self.storage.clone(),
            carries_segments: self.segments,
        }
    }
}

const fn default_coordinator_port() -> u16 {
    7000
}

const fn default_segment_bytes() -> u64 {
    DEFAULT_SEGMENT_BYTES
}

const fn default_segments() -> bool {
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
        values.retain(|name, _| settings::is_process_setting(CATALOG, name));
        values
    }

    /// Returns the path of the embedder's program, or `None` for the key-value server.
    pub fn program(&self) -> Option<&str> {
        self.program.first().map(String::as_str)
    }

    /// Returns the archive that the cluster writes.
    pub fn archive(&self) -> Option<Location> {
        Some(Location { url: self.archive.clone()?, key_file: self.archive_key_file.clone() })
    }

    /// Returns the options for writing that archive.
    pub fn archive_options(&self) -> ArchiveOptions {
        archive_options(self.archive_interval, self.archive_keep, self.archive_keep_snapshots)
    }

    /// Returns the archive that the cluster follows as a second site.
    pub fn follow(&self) -> Option<Location> {
        Some(Location { url: self.follow.clone()?, key_file: self.follow_key_file.clone() })
    }

    /// Returns the addresses of the coordinator, and then those of the standby if there is one.
    pub fn catalog_addresses(&self) -> impl Iterator<Item = Vec<String>> {
        let standby_host = self.standby.as_ref().map(|standby| &standby.host);
        let names = [&self.coordinator.host].into_iter().chain(standby_host);
        let port = self.coordinator.port;
        names.filter_map(|name| self.host(name)).map(move |host| {
            host.addresses.iter().map(|address| join_address(address, port)).collect()
        })
    }

    /// Returns the request for the planner.
    pub fn layout_request(&self) -> LayoutRequest {
        let CoordinatorSection { host, port, data_dir } = self.coordinator.clone();
        let standby = self.standby.clone();
        let settings: ClusterSettings = settings::listed_settings(&self.settings());

        LayoutRequest {
            hosts: self.hosts.iter().map(HostConfig::to_spec).collect(),
            primaries_per_host: usize::from(self.segments_per_host),
            mirroring: settings.placement(),
            coordinator: CoordinatorPlacement { host, data_dir },
            standby: standby
                .map(|StandbySection { host, data_dir }| CoordinatorPlacement { host, data_dir }),
            coordinator_port: port,
            ports: Ports { primaries: settings.port_base, mirrors: settings.mirror_port_base },
            directories: Directories {
                primaries: self.data_dirs.clone(),
                mirrors: self.mirror_data_dirs.clone(),
            },
        }
    }

    fn host(&self, name: &str) -> Option<&HostConfig> {
        self.hosts.iter().find(|host| host.name == name)
    }
}

impl ConfigFile for ClusterConfig {
    fn keys() -> Vec<Key> {
        let mut keys = layout_keys();
        keys.extend(settings::settings_table().into_iter().map(Key::from));
        keys
    }

    fn check(&self) -> Result<(), InvalidValue> {
        if !is_name_or_ip(&self.name) {
            return Err(InvalidValue::new("name", "use letters, digits, '.', '_' and '-'"));
        }

        self.check_segments_per_host()?;
        self.check_settings()?;
        self.check_segment_bytes()?;
        self.check_program()?;
        self.check_archives()?;
        self.check_data_dirs()?;
        self.check_hosts()?;
        self.check_catalog_hosts()?;
        self.check_placement()
    }
}

/// The stages of [`ConfigFile::check`].
impl ClusterConfig {
    fn check_segments_per_host(&self) -> Result<(), InvalidValue> {
        let count = self.segments_per_host;
        if !(1..=MAX_SEGMENTS_PER_HOST).contains(&count) {
            let cause = format!("{count} is not between 1 and {MAX_SEGMENTS_PER_HOST}");
            return Err(InvalidValue::new("segments_per_host", cause));
        }
        Ok(())
    }

    fn check_settings(&self) -> Result<(), InvalidValue> {
        for (name, value) in &self.written_settings {
            Setting::find(settings::settings_table(), name)
                .and_then(|setting| setting.parse(&text_of(value)))
                .map_err(|cause| InvalidValue::new(name, cause))?;
        }

        // Whoever sets this time expects an automatic failover, and would not get one.
        let ClusterSettings { coordinator_failover, coordinator_takeover, .. } =
            settings::listed_settings(&self.settings());
        if coordinator_failover == CoordinatorFailover::Manual
            && coordinator_takeover != ClusterSettings::default().coordinator_takeover
        {
            let cause = r#"has no effect without coordinator_failover = "automatic""#;
            return Err(InvalidValue::new("coordinator_takeover", cause));
        }
        Ok(())
    }

    fn check_segment_bytes(&self) -> Result<(), InvalidValue> {
        if !is_segment_bytes(self.segment_bytes) {
            let cause = format!("{} is not a power of two from 1 MiB to 1 GiB", self.segment_bytes);
            return Err(InvalidValue::new("segment_bytes", cause));
        }
        Ok(())
    }

    fn check_program(&self) -> Result<(), InvalidValue> {
        let Some((path, arguments)) = self.program.split_first() else { return Ok(()) };

        if Path::new(path).is_relative() {
            return Err(InvalidValue::new("program", format!("{path:?} is not an absolute path")));
        }
        if !arguments.is_empty() {
            let cause = "cannot have arguments here; give them in `program` of each agent's file";
            return Err(InvalidValue::new("program", cause));
        }
        Ok(())
    }

    fn check_archives(&self) -> Result<(), InvalidValue> {
        if let Some(location) = self.archive() {
            location.check().map_err(|error| invalid_archive("archive", &error))?;
        }
        if let Some(location) = self.follow() {
            location.check().map_err(|error| invalid_archive("follow", &error))?;
        }

        // The interval is first checked with a valid retention, so that an error names its own key.
        let only_interval = archive_options(self.archive_interval, archive_keep(), 1);
        only_interval.check().map_err(|error| invalid_archive("archive_interval", &error))?;
        self.archive_options().check().map_err(|error| invalid_archive("archive_keep", &error))?;

        if self.follow.is_some() && self.program().is_some() {
            let cause = "only the key-value server can follow an archive";
            return Err(InvalidValue::new("follow", cause));
        }
        Ok(())
    }

    fn check_data_dirs(&self) -> Result<(), InvalidValue> {
        self.check_dir_count("data_dirs", &self.data_dirs)?;

        if self.mirror_data_dirs.is_empty() && self.layout_request().mirroring == Mirroring::None {
            return Ok(());
        }
        self.check_dir_count("mirror_data_dirs", &self.mirror_data_dirs)
    }

    /// Accepts one directory for all of a host's primaries or mirrors, or one for each.
    fn check_dir_count(&self, key: &str, dirs: &[String]) -> Result<(), InvalidValue> {
        let found = dirs.len();
        let primaries = usize::from(self.segments_per_host);
        if found != 1 && found != primaries {
            let cause = format!(
                "{found} directories; give one for all, or one for each of the {primaries} \
                 primaries of a host"
            );
            return Err(InvalidValue::new(key, cause));
        }
        Ok(())
    }

    fn check_hosts(&self) -> Result<(), InvalidValue> {
        let mut host_of_agent = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            host.check_agent(&mut host_of_agent)
                .and_then(|()| host.check_addresses_and_labels())
                .map_err(|InvalidValue { key, cause }| invalid_host(index, &key, cause))?;
        }
        Ok(())
    }

    /// Checks that the coordinator and the standby are on hosts that the file lists.
    fn check_catalog_hosts(&self) -> Result<(), InvalidValue> {
        self.check_is_host("coordinator.host", &self.coordinator.host)?;
        if let Some(standby) = &self.standby {
            self.check_is_host("standby.host", &standby.host)?;
        }
        Ok(())
    }

    fn check_is_host(&self, key: &str, name: &str) -> Result<(), InvalidValue> {
        if self.host(name).is_none() {
            let cause = format!(
                "{name:?} is not the name of a [[host]]; add the host, or correct the name"
            );
            return Err(InvalidValue::new(key, cause));
        }
        Ok(())
    }

    /// Reports the planner's errors that one host causes, so that they get a line. The other errors
    /// concern the whole layout, and are left to the command that plans it.
    fn check_placement(&self) -> Result<(), InvalidValue> {
        let Err(error) = plan(&self.layout_request()) else { return Ok(()) };
        let (name, key) = match &error {
            PlacementError::InvalidHostName { name } | PlacementError::DuplicateHost { name } => {
                (name, "name")
            }
            PlacementError::NoAddress { host } => (host, "addresses"),
            PlacementError::DuplicateAddress { second, .. } => (second, "addresses"),
            PlacementError::NoRack { host } => (host, "name"),
            _ => return Ok(()),
        };

        // If two hosts have the same name, the later one is reported.
        match self.hosts.iter().rposition(|host| host.name == *name) {
            Some(index) => Err(invalid_host(index, key, &error)),
            None => Ok(()),
        }
    }
}

impl HostConfig {
    /// Checks the agent's addresses, and adds them to those of the earlier hosts.
    fn check_agent<'a>(
        &'a self,
        host_of_agent: &mut BTreeMap<&'a str, &'a str>,
    ) -> Result<(), InvalidValue> {
        check_addresses("agent", &self.agent)?;
        if self.agent.len() > MAX_ADDRESSES {
            let cause = format!("{} addresses; use {MAX_ADDRESSES} at most", self.agent.len());
            return Err(InvalidValue::new("agent", cause));
        }

        for address in &self.agent {
            if let Some(other) = host_of_agent.insert(address, &self.name) {
                let cause = format!("{address} is already the agent of host {other}");
                return Err(InvalidValue::new("agent", cause));
            }
        }

        if self.agent.windows(2).any(|pair| port_of(&pair[0]) != port_of(&pair[1])) {
            let cause = "all addresses of an agent must have the same port";
            return Err(InvalidValue::new("agent", cause));
        }
        Ok(())
    }

    fn check_addresses_and_labels(&self) -> Result<(), InvalidValue> {
        if let Some(address) = self.addresses.iter().find(|address| !is_name_or_ip(address)) {
            let cause = format!(
                "{address:?} is not an address; use a host name or an IP address, without a port"
            );
            return Err(InvalidValue::new("addresses", cause));
        }

        for (key, label) in [("rack", &self.rack), ("storage", &self.storage)] {
            if label.as_ref().is_some_and(String::is_empty) {
                return Err(InvalidValue::new(key, "is empty; give it a name, or remove the key"));
            }
        }
        Ok(())
    }
}

fn invalid_host(index: usize, key: &str, cause: impl Display) -> InvalidValue {
    InvalidValue::new(format!("host[{index}].{key}"), cause)
}

fn invalid_archive(key: &str, error: &ArchiveError) -> InvalidValue {
    InvalidValue::new(key, describe_archive_error(error))
}

/// Returns a value as a setting's parser expects it: a string without its quotes.
fn text_of(value: &toml::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns whether a text is a host name or an IP address, without a port.
fn is_name_or_ip(text: &str) -> bool {
    let is_name = !text.is_empty() && text.chars().all(is_name_character);
    is_name || text.parse::<IpAddr>().is_ok()
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || ".-_".contains(character)
}

/// Describes the keys that are not settings.
fn layout_keys() -> Vec<Key> {
    vec![
        key("name", "name", "", "the name of the cluster"),
        key(
            "segments_per_host",
            "number",
            "",
            "the number of primaries on each host, each with its own content (shard); a host gets \
             the same number of mirrors",
        ),
        key("coordinator.host", "host's name", "", "the host of the coordinator"),
        key(
            "coordinator.port",
            "port",
            "7000",
            "the port on which the coordinator and the standby listen",
        ),
        key("coordinator.data_dir", "path", "", "the coordinator's data directory"),
        key(
            "standby.host",
            "host's name",
            "none",
            "the host of the standby; without this key, the cluster has no standby",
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
            "directories for mirrors, in the same form as `data_dirs`; required unless \
             `mirroring` is `\"none\"`",
        ),
        key(
            "segment_bytes",
            "bytes",
            "67108864",
            "the size of each file of the write-ahead log, a power of two from 1 MiB to 1 GiB",
        ),
        key(
            "program",
            "list of words",
            "[]",
            "a list with the absolute path of your program for the primaries and mirrors, and no \
             arguments; if it is empty, they run the key-value server",
        ),
        key(
            "archive",
            "URL",
            "none",
            "the directory or object store in which the log and snapshots are archived",
        ),
        key(
            "archive_key_file",
            "path",
            "none",
            "the file with the key that encrypts the archive; every host needs it",
        ),
        key("archive_interval", "duration", "\"5s\"", "the pause between two uploads of the log"),
        key("archive_keep", "duration", "\"14d\"", "how far back any moment can be restored"),
        key(
            "archive_keep_snapshots",
            "number",
            "2",
            "how many snapshots are kept, however old they are",
        ),
        key("follow", "URL", "none", "the archive that this cluster follows as a second site"),
        key(
            "follow_key_file",
            "path",
            "none",
            "the file with the key of the followed archive; every host needs it",
        ),
        key(
            "host.name",
            "name",
            "",
            "the name of the host, made of letters, digits, `.`, `_` and `-`; instances are \
             placed on the hosts in the order of the file",
        ),
        key(
            "host.addresses",
            "list of addresses",
            "",
            "one address per network, with the networks in the same order on each host; the \
             primary and the mirror of a content use different networks",
        ),
        key(
            "host.agent",
            "host:port, or a list",
            "",
            "the addresses of the host's agent, one per network; the first that answers is used",
        ),
        key(
            "host.rack",
            "name",
            "none",
            "the rack of the host; required if `mirroring` is `\"rack\"`",
        ),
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
            "whether the host carries primaries and mirrors; if not, it can still have the \
             coordinator, the standby or a vote",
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
