//! The cluster file, from which `outrigger init` creates a cluster.
//!
//! It has three kinds of keys: the hosts and directories, which become a request to the placement
//! planner; the archive; and any of the [settings], which go into the catalog.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use outrigger_archive::Location;
use outrigger_archive::internals::{ArchiveOptions, ArchiveUrl};
use outrigger_input::{
    Absolute, AddressList, Host, InvalidKey, Key, Table, join_address, split_address, table,
};
use outrigger_node::internals::settings::{
    Retention, Setting, archive_interval, archive_keep, archive_keep_snapshots, archive_options,
};
use outrigger_wal::internals::format::DEFAULT_SEGMENT_BYTES;
use serde::de::{self, MapAccess};

use super::settings::{self, ClusterSettings};
use crate::placement::{
    CATALOG, CoordinatorPlacement, Directories, HostSpec, LayoutRequest, Ports,
};

table! {
    /// The configuration of a cluster.
    #[derive(Clone, PartialEq, Debug)]
    #[non_exhaustive]
    pub struct ClusterConfig {
        /// The name of the cluster, which is also that of its context.
        pub name: String;
        /// The number of primaries on each host, each with its own content (shard). A host gets the
        /// same number of mirrors.
        pub(super) segments_per_host: u16, in 1..=128;
        /// The coordinator.
        pub(super) coordinator: CoordinatorSection;
        /// The standby.
        pub(super) standby: Option<StandbySection>;
        /// Directories for primaries: one for all, or one for each primary of a host. Each instance
        /// gets a subdirectory `gpseg<content>`, and `{host}` stands for the name of the host.
        pub(super) data_dirs: Vec<String> as Vec<Absolute<String>>;
        /// Directories for mirrors, in the same form as `data_dirs`. They are required unless
        /// `mirroring` is `"none"`.
        pub(super) mirror_data_dirs: Vec<String> as Vec<Absolute<String>> = Vec::new();
        /// The size of each file of the write-ahead log, a power of two from 1 MiB to 1 GiB.
        pub segment_bytes: u64 = DEFAULT_SEGMENT_BYTES;
        /// A list with the absolute path of your program for the primaries and mirrors, and no
        /// arguments. If it is empty, they run the key-value server.
        pub(super) program: Vec<String> = Vec::new();
        /// The directory or object store in which the log and snapshots are archived.
        archive: Option<String> as Option<ArchiveUrl>;
        /// The file with the key that encrypts the archive. Every host needs it.
        archive_key_file: Option<PathBuf> as Option<Absolute<PathBuf>>;
        /// The pause between two uploads of the log.
        pub(super) archive_interval: Duration = archive_interval();
        /// How far back any moment can be restored.
        archive_keep: Duration as Retention = archive_keep();
        /// How many snapshots are kept, however old they are.
        archive_keep_snapshots: usize = archive_keep_snapshots(), in 1..;
        /// The archive that this cluster follows as a second site.
        follow: Option<String> as Option<ArchiveUrl>;
        /// The file with the key of the followed archive. Every host needs it.
        follow_key_file: Option<PathBuf> as Option<Absolute<PathBuf>>;
        /// The hosts, in the order of placement.
        #[key = "host"]
        pub hosts: Vec<HostConfig>;
    }
    flatten {
        written_settings: WrittenSettings = WrittenSettings::defaults();
    }
}

table! {
    /// A `[[host]]` table.
    #[derive(Clone, PartialEq, Eq, Debug)]
    #[non_exhaustive]
    pub struct HostConfig in "host." {
        /// The name of the host, made of letters, digits, `.`, `_` and `-`. Instances are placed on
        /// the hosts in the order of the file.
        pub(super) name: String;
        /// One address per network, with the networks in the same order on each host. The primary
        /// and the mirror of a content use different networks.
        addresses: Vec<String> as Vec<Host>;
        /// The addresses of the host's agent, one per network. The first that answers is used.
        pub agent: Vec<String> as AddressList;
        /// The rack of the host. It is required if `mirroring` is `"rack"`.
        pub(super) rack: Option<String>;
        /// The storage system that the host shares with others. Two replicas of a content never
        /// share one.
        pub(super) storage: Option<String>;
        /// Whether the host carries primaries and mirrors. If not, it can still have the
        /// coordinator, the standby or a vote.
        segments: bool = true;
    }
}

table! {
    #[derive(Clone, PartialEq, Eq, Default, Debug)]
    pub(super) struct CoordinatorSection in "coordinator." {
        /// The name of the coordinator's host.
        pub(super) host: String;
        /// The port on which the coordinator and the standby listen.
        port: u16 = 7000, in 1..;
        /// The coordinator's data directory.
        data_dir: String as Absolute<String>;
    }
}

table! {
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(super) struct StandbySection in "standby." {
        /// The name of the standby's host. Without this key, the cluster has no standby.
        pub(super) host: String;
        /// The standby's data directory. It is required with `standby.host`.
        data_dir: String as Absolute<String>;
    }
}

/// The [settings] that the file has, as the catalog stores them.
#[derive(Clone, PartialEq, Debug)]
struct WrittenSettings(BTreeMap<&'static str, u64>);

impl Table for WrittenSettings {
    fn keys() -> Vec<Key> {
        settings::settings_table().into_iter().map(Key::from).collect()
    }

    fn defaults() -> Self {
        Self(BTreeMap::new())
    }

    fn read_key<'de, M: MapAccess<'de>>(&mut self, key: &str, map: &mut M) -> Result<(), M::Error> {
        let setting = Setting::find(settings::settings_table(), key).map_err(de::Error::custom)?;
        self.0.insert(setting.name, map.next_value_seed(&setting)?);
        Ok(())
    }

    fn check_values(&self) -> Result<(), InvalidKey> {
        // Only `read_key` adds values, and it checks them.
        Ok(())
    }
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
            agent_port: self.agent.first().and_then(|agent| Some(split_address(agent)?.1)),
            rack: self.rack.clone(),
            storage: self.storage.clone(),
            carries_segments: self.segments,
        }
    }
}

impl ClusterConfig {
    /// Returns the settings for the catalog: those of the file, and those that describe the layout.
    pub fn settings(&self) -> BTreeMap<String, u64> {
        let mut numbers = BTreeMap::new();
        for setting in settings::settings_table() {
            let number = match self.written_settings.0.get(setting.name) {
                Some(number) => Some(*number),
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

    pub(super) fn host(&self, name: &str) -> Option<&HostConfig> {
        self.hosts.iter().find(|host| host.name == name)
    }
}
