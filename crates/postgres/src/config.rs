//! The file of a node. docs/operating/postgresql.md explains its keys.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use outrigger::NodeConfig;
use serde::Deserialize;

use crate::rules::Rule;

/// `retain_bytes` and `slot_max_bytes` are settings of the library. Its log repeats what the
/// segments hold, so little of it is retained, and a mirror that has been away for long fetches the
/// segments instead.
const DEFAULTS: &str = "name = 'outrigger'
    keep_bytes = 1_073_741_824
    min_free_bytes = 536_870_912
    retain_bytes = 0
    slot_max_bytes = 4_294_967_296";

#[derive(Deserialize)]
pub(crate) struct Config {
    /// A connection string with every server that can be the primary.
    pub(crate) postgresql: String,
    /// The group's name as a standby, and that of its slot.
    pub(crate) name: String,
    pub(crate) archive_command: String,
    /// How much log stays for standbys although it is archived.
    pub(crate) keep_bytes: u64,
    /// The group stops receiving while its primary has less disk space than this.
    pub(crate) min_free_bytes: u64,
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
        let mut config: Self = table.try_into()?;
        config.validate()?;

        let node = &mut config.node;
        node.data_dir = std::path::absolute(&node.data_dir)?;

        // With a witness the library would go on with one copy, which may share a host with
        // PostgreSQL's primary.
        if node.replicas == Some(2) && Rule::TwoCopies.holds() {
            node.min_in_sync.get_or_insert(2);
        }
        Ok(config)
    }

    fn validate(&self) -> Result<()> {
        // The name goes into queries as it is, and PostgreSQL allows no others for a slot.
        let is_plain =
            self.name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        let has_valid_length = (1..50).contains(&self.name.len());
        ensure!(is_plain && has_valid_length, "`name` must be 1 to 49 of a-z, 0-9 and _");

        ensure!(!self.archive_command.trim().is_empty(), "`archive_command` is empty");

        // The library allows plaintext on loopback. We do not, because the log has every row.
        ensure!(
            self.node.tls.is_some() || self.node.plaintext,
            "set `tls`, or else `plaintext = true`"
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
