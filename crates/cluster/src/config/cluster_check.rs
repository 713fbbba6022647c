//! The checks of a cluster file that concern more than one value. They run before anything is
//! created, so that an error can name its line.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use outrigger_archive::ArchiveError;
use outrigger_input::{Address, ConfigFile, InvalidKey, split_address};
use outrigger_net::internals::MAX_ADDRESSES;
use outrigger_node::internals::settings::{archive_keep, archive_options};
use outrigger_wal::internals::format::is_segment_bytes;

use super::cluster::{ClusterConfig, HostConfig};
use super::settings::{self, ClusterSettings, CoordinatorFailover};
use crate::placement::{Mirroring, PlacementError, plan};

impl ConfigFile for ClusterConfig {
    fn check(&self) -> Result<(), InvalidKey> {
        if self.name.is_empty() || !self.name.chars().all(is_name_character) {
            return Err(InvalidKey::new("name", "use letters, digits, '.', '_' and '-'"));
        }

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
    fn check_settings(&self) -> Result<(), InvalidKey> {
        // Whoever sets this time expects an automatic failover, and would not get one.
        let ClusterSettings { coordinator_failover, coordinator_takeover, .. } =
            settings::listed_settings(&self.settings());
        if coordinator_failover == CoordinatorFailover::Manual
            && coordinator_takeover != ClusterSettings::default().coordinator_takeover
        {
            let cause = r#"has no effect without coordinator_failover = "automatic""#;
            return Err(InvalidKey::new("coordinator_takeover", cause));
        }
        Ok(())
    }

    fn check_segment_bytes(&self) -> Result<(), InvalidKey> {
        if !is_segment_bytes(self.segment_bytes) {
            let cause = format!("{} is not a power of two from 1 MiB to 1 GiB", self.segment_bytes);
            return Err(InvalidKey::new("segment_bytes", cause));
        }
        Ok(())
    }

    fn check_program(&self) -> Result<(), InvalidKey> {
        let Some((path, arguments)) = self.program.split_first() else { return Ok(()) };

        if Path::new(path).is_relative() {
            return Err(InvalidKey::new("program", format!("{path:?} is not an absolute path")));
        }
        if !arguments.is_empty() {
            let cause = "cannot have arguments here; give them in `program` of each agent's file";
            return Err(InvalidKey::new("program", cause));
        }
        Ok(())
    }

    fn check_archives(&self) -> Result<(), InvalidKey> {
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

        if self.follow().is_some() && self.program().is_some() {
            let cause = "only the key-value server can follow an archive";
            return Err(InvalidKey::new("follow", cause));
        }
        Ok(())
    }

    fn check_data_dirs(&self) -> Result<(), InvalidKey> {
        self.check_dir_count("data_dirs", &self.data_dirs)?;

        if self.mirror_data_dirs.is_empty() && self.layout_request().mirroring == Mirroring::None {
            return Ok(());
        }
        self.check_dir_count("mirror_data_dirs", &self.mirror_data_dirs)
    }

    /// Accepts one directory for all of a host's primaries or mirrors, or one for each.
    fn check_dir_count(&self, key: &str, dirs: &[String]) -> Result<(), InvalidKey> {
        let found = dirs.len();
        let primaries = usize::from(self.segments_per_host);
        if found != 1 && found != primaries {
            let cause = format!(
                "{found} directories; give one for all, or one for each of the {primaries} \
                 primaries of a host"
            );
            return Err(InvalidKey::new(key, cause));
        }
        Ok(())
    }

    fn check_hosts(&self) -> Result<(), InvalidKey> {
        let mut host_of_agent = BTreeMap::new();
        for (index, host) in self.hosts.iter().enumerate() {
            host.check_agent(&mut host_of_agent)
                .and_then(|()| host.check_labels())
                .map_err(|InvalidKey { key, cause }| invalid_host(index, &key, cause))?;
        }
        Ok(())
    }

    /// Checks that the coordinator and the standby are on hosts that the file lists.
    fn check_catalog_hosts(&self) -> Result<(), InvalidKey> {
        self.check_is_host("coordinator.host", &self.coordinator.host)?;
        if let Some(standby) = &self.standby {
            self.check_is_host("standby.host", &standby.host)?;
        }
        Ok(())
    }

    fn check_is_host(&self, key: &str, name: &str) -> Result<(), InvalidKey> {
        if self.host(name).is_none() {
            let cause = format!(
                "{name:?} is not the name of a [[host]]; add the host, or correct the name"
            );
            return Err(InvalidKey::new(key, cause));
        }
        Ok(())
    }

    /// Reports the planner's errors that one host causes, so that they get a line. The other errors
    /// concern the whole layout, and are left to the command that plans it.
    fn check_placement(&self) -> Result<(), InvalidKey> {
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
    ) -> Result<(), InvalidKey> {
        if self.agent.len() > MAX_ADDRESSES {
            let cause = format!("{} addresses; use {MAX_ADDRESSES} at most", self.agent.len());
            return Err(InvalidKey::new("agent", cause));
        }

        for address in &self.agent {
            Address::parse_remote(address).map_err(|cause| InvalidKey::new("agent", cause))?;
            if let Some(other) = host_of_agent.insert(address, &self.name) {
                let cause = format!("{address} is already the agent of host {other}");
                return Err(InvalidKey::new("agent", cause));
            }
        }

        let port_of = |address| Some(split_address(address)?.1);
        if self.agent.windows(2).any(|pair| port_of(&pair[0]) != port_of(&pair[1])) {
            let cause = "all addresses of an agent must have the same port";
            return Err(InvalidKey::new("agent", cause));
        }
        Ok(())
    }

    fn check_labels(&self) -> Result<(), InvalidKey> {
        for (key, label) in [("rack", &self.rack), ("storage", &self.storage)] {
            if label.as_ref().is_some_and(String::is_empty) {
                return Err(InvalidKey::new(key, "is empty; give it a name, or remove the key"));
            }
        }
        Ok(())
    }
}

fn invalid_host(index: usize, key: &str, cause: impl Display) -> InvalidKey {
    InvalidKey::new(format!("host[{index}].{key}"), cause)
}

fn invalid_archive(key: &str, error: &ArchiveError) -> InvalidKey {
    InvalidKey::new(key, describe_archive_error(error))
}

fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || ".-_".contains(character)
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
