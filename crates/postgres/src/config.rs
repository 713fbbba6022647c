//! The file of a node. docs/operating/postgresql.md explains its keys.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use outrigger::NodeConfig;
use serde::Deserialize;

use crate::log::WhenFull;
use crate::rules::Rule;
use crate::version;

/// `retain_bytes` is a setting of the library, whose log only repeats what the segments hold.
const DEFAULTS: &str = "name = 'outrigger'
    max_log_bytes = 8_589_934_592
    when_full = 'wait'
    retain_bytes = 0";

/// Commands that are commonly used to switch an archive off. The group would treat the log as
/// archived, and would not report standbys that can no longer get it.
const DUMMY_COMMANDS: [&str; 7] = ["", ":", "true", "/bin/true", "/usr/bin/true", "exit 0", "cd ."];

#[derive(Deserialize)]
pub(crate) struct Config {
    /// A connection string with every server that can be the primary.
    pub(crate) postgresql: String,
    /// The group's name as a standby, and that of its replication slot.
    pub(crate) name: String,
    pub(crate) archive_command: Option<String>,
    /// The budget for PostgreSQL's segments on each node.
    pub(crate) max_log_bytes: u64,
    pub(crate) when_full: WhenFull,
    /// The address of `/metrics` and `/health`.
    pub(crate) metrics: Option<String>,
    /// The directory with the certificate that commands use.
    pub(crate) admin_tls: Option<PathBuf>,
    #[serde(flatten)]
    pub(crate) node: NodeConfig,
}

impl Config {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let context = || format!("cannot use {}", path.display());
        let text = std::fs::read_to_string(path).with_context(context)?;
        Self::parse(&text).with_context(context)
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut table: toml::Table = DEFAULTS.parse()?;
        table.extend(text.parse::<toml::Table>()?);
        let has_slot_limit = table.contains_key("slot_max_bytes");
        for (key, value) in table.iter().filter(|(key, _)| key.ends_with("_bytes")) {
            ensure!(value.is_integer(), "`{key}` must be a number of bytes, without a unit");
        }

        let mut config: Self = table.try_into()?;
        config.validate()?;

        let node = &mut config.node;
        node.data_dir = std::path::absolute(&node.data_dir)?;
        node.command_version = version::COMMANDS;

        // A mirror that has been away for longer fetches the segments instead of the library's log.
        // A mirror that merely lags never has to, however small the budget is.
        if !has_slot_limit {
            node.settings.slot_max_bytes = (config.max_log_bytes / 4).max(node.max_apply_lag_bytes);
        }

        // With a witness the library would go on with one copy, which may share a host with
        // PostgreSQL's primary. Any group can be given a witness later.
        if Rule::TwoCopies.holds() {
            node.min_in_sync.get_or_insert(2);
        }
        Ok(config)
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

    fn validate(&self) -> Result<()> {
        // The name goes into queries as it is, and PostgreSQL allows no others for a replication
        // slot.
        let is_plain =
            self.name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        let has_valid_length = (1..50).contains(&self.name.len());
        ensure!(is_plain && has_valid_length, "`name` must be 1 to 49 of a-z, 0-9 and _");

        if let Some(command) = &self.archive_command {
            ensure!(
                !DUMMY_COMMANDS.contains(&command.trim()),
                "`archive_command = {command:?}` archives nothing, so log that a standby needs \
                 could be lost unnoticed; remove the key if you have no archive"
            );
        }

        ensure!(
            !self.node.address.starts_with("HOST:"),
            "replace HOST in `address` by this host's name in `peers`"
        );

        // The library allows plaintext on loopback. We do not, because the log contains every row.
        ensure!(
            self.node.tls.is_some() || self.node.plaintext,
            "set `tls`, or else `plaintext = true`"
        );

        // The commands and PostgreSQL's standbys present certificates of such a directory.
        ensure!(
            self.node.tls.as_ref().is_none_or(|tls| tls.directory().is_some()),
            "`tls` must be the directory with this host's certificate"
        );
        Ok(())
    }
}

/// Returns the host and port at which the node of this address speaks PostgreSQL's protocol.
/// That port is the one after the node's own.
pub(crate) fn client_address(node: &str) -> Result<(&str, u16)> {
    let invalid = || format!("{node} is not of the form HOST:PORT");
    let (host, port) = node.rsplit_once(':').with_context(invalid)?;
    let node_port: u16 = port.parse().ok().with_context(invalid)?;
    let client_port = node_port.checked_add(1).with_context(invalid)?;

    Ok((host.trim_matches(['[', ']']), client_port))
}
