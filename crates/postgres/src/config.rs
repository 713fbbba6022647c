//! The file of a node. The reference of its keys in docs/operating/settings.md is generated from
//! here.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use outrigger::NodeConfig;
use outrigger_input::{
    Address, ConfigFile, Format, InvalidKey, Table, check_not_public, parse_config, read_text,
    split_address, table,
};
use serde::{Deserialize, Deserializer};

use crate::log::WhenFull;
use crate::protocol::{Endpoint, Environment};
use crate::version;

/// Commands that are commonly used to switch an archive off. The group would treat the log as
/// archived, and would not report standbys that can no longer get it.
const DUMMY_COMMANDS: [&str; 7] = ["", ":", "true", "/bin/true", "/usr/bin/true", "exit 0", "cd ."];

table! {
    pub(crate) struct Config {
        /// A connection string or URI that lists every server that can become the primary. Spell the
        /// servers identically on all nodes.
        pub(crate) postgresql: String;
        /// The group's standby name, and the name of its replication slot.
        pub(crate) name: String = "outrigger".to_owned();
        /// The shell command that archives a finished file.
        pub(crate) archive_command: Option<String>;
        /// The most WAL that a node keeps, in bytes. It keeps at least two segments.
        pub(crate) max_log_bytes: u64 = 8 << 30;
        /// What a group without an archive does when the WAL that a standby lacks reaches
        /// `max_log_bytes`: commits wait, or that WAL is discarded.
        pub(crate) when_full: WhenFull = WhenFull::Wait;
        /// How many bytes of the internal log are retained for an absent node; by default a quarter
        /// of `max_log_bytes`, but at least `max_apply_lag_bytes`.
        slot_max_bytes: Option<u64>;
        /// The plain HTTP address for `/metrics`, `/health`, `/ready` and `/primary`.
        pub(crate) metrics: Option<String> as Option<Address>;
        /// The directory with the certificate that commands such as `state` use.
        pub(crate) admin_tls: Option<PathBuf>;
    }
    flatten {
        pub(crate) node: NodeConfig = node_defaults();
    }
}

fn node_defaults() -> NodeConfig {
    let mut node = NodeConfig::defaults();
    // The library's log only repeats what the segments hold.
    node.settings.retain_bytes = 0;
    node
}

impl Format for WhenFull {
    type Value = Self;

    fn unit() -> String {
        "one of `wait` `discard`".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::deserialize(input)
    }

    fn show(choice: &Self) -> String {
        format!("\"{choice:?}\"").to_lowercase()
    }
}

impl Config {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let config = parse_config::<Self>(path, &read_text(path)?)?;

        let servers = Endpoint::parse_in(&config.postgresql, Environment::new())?;
        if servers.iter().any(|server| server.setting("password").is_some()) {
            check_not_public(path)
                .context("`postgresql` has a password; move it to a `passfile`")?;
        }
        config.complete()
    }

    #[cfg(test)]
    pub(crate) fn parse(text: &str) -> Result<Self> {
        parse_config::<Self>(Path::new("node.toml"), text)?.complete()
    }

    /// Fills in the settings of the library that follow from ours.
    fn complete(mut self) -> Result<Self> {
        let node = &mut self.node;
        node.data_dir = std::path::absolute(&node.data_dir)?;
        node.command_version = version::COMMANDS;

        // A mirror that has been away for longer fetches the segments instead of the library's log.
        // A mirror that merely lags never has to, however small the budget is.
        let slot_max_bytes = (self.max_log_bytes / 4).max(node.max_apply_lag_bytes);
        node.settings.slot_max_bytes = self.slot_max_bytes.unwrap_or(slot_max_bytes);
        Ok(self)
    }

    /// Returns the space that a node may take beyond `max_log_bytes`.
    pub(crate) const fn overhead_bytes(&self) -> u64 {
        let NodeConfig { settings, segment_bytes, max_apply_lag_bytes, .. } = &self.node;

        // The library retains log back to the second-newest snapshot, and keeps spare files for a
        // third interval. Trimmed segments also stay for up to two intervals.
        let between_snapshots = settings.checkpoint_bytes.saturating_add(*segment_bytes);
        between_snapshots
            .saturating_mul(5)
            .saturating_add(*max_apply_lag_bytes)
            .saturating_add(settings.slot_max_bytes)
            .saturating_add(settings.retain_bytes)
    }
}

impl ConfigFile for Config {
    fn check(&self) -> Result<(), InvalidKey> {
        let Self { name, node, .. } = self;
        let require = |holds: bool, key, cause| {
            if holds { Ok(()) } else { Err(InvalidKey::new(key, cause)) }
        };

        // Commands read this file too, and their environment is not the node's.
        Endpoint::parse_in(&self.postgresql, Environment::new())
            .map_err(|error| InvalidKey::new("postgresql", format_args!("{error:#}")))?;

        // The name goes into queries as it is, and PostgreSQL allows no others for a replication
        // slot.
        let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        let is_valid = is_plain && (1..50).contains(&name.len());
        require(is_valid, "name", "must be 1 to 49 of a-z, 0-9 and _")?;

        require(
            self.archive_command.as_ref().is_none_or(|it| !DUMMY_COMMANDS.contains(&it.trim())),
            "archive_command",
            "this command archives nothing, so log that a standby needs could be lost unnoticed; \
             remove the key if you have no archive",
        )?;

        let is_filled_in = !node.address.starts_with("HOST:");
        require(is_filled_in, "address", "replace HOST by this host's name in `peers`")?;
        for peer in &node.peers {
            client_address(peer).map_err(|error| InvalidKey::new("peers", error))?;
        }

        // The library allows plaintext on loopback. We do not, because the log contains every row.
        require(node.tls.is_some() || node.plaintext, "tls", "set it, or else `plaintext = true`")?;

        // The commands and PostgreSQL's standbys present certificates of such a directory.
        let is_directory = node.tls.as_ref().is_none_or(|tls| tls.directory().is_some());
        require(is_directory, "tls", "must be the directory with this host's certificate")
    }
}

/// Returns the host and port at which the node of this address speaks PostgreSQL's protocol.
/// That port is the one after the node's own.
pub(crate) fn client_address(node: &str) -> Result<(&str, u16)> {
    split_address(node)
        .and_then(|(host, port)| Some((host, port.checked_add(1)?)))
        .with_context(|| format!("{node} is not host:port with room for the next port"))
}
