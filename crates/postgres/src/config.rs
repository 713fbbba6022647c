//! The file of a node. docs/postgresql.md explains its keys.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use outrigger::NodeConfig;
use serde::Deserialize;

use crate::rules::Rule;

/// The last two are the library's. Its log repeats what the segments hold, so little of it is
/// retained, and a mirror that has been away for long fetches the segments instead.
const DEFAULTS: &str = "name = 'outrigger'
    keep_bytes = 1_073_741_824
    min_free_bytes = 536_870_912
    retain_bytes = 0
    slot_max_bytes = 4_294_967_296";

#[derive(Deserialize)]
pub(crate) struct Config {
    pub(crate) postgresql: String,
    /// The group's name as a standby, and that of its slot.
    pub(crate) name: String,
    pub(crate) archive_command: String,
    pub(crate) keep_bytes: u64,
    pub(crate) min_free_bytes: u64,
    pub(crate) metrics: Option<String>,
    pub(crate) admin_tls: Option<PathBuf>,
    #[serde(flatten)]
    pub(crate) node: NodeConfig,
}

impl Config {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let read = || Self::parse(&std::fs::read_to_string(path)?);
        read().with_context(|| format!("cannot use {}", path.display()))
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut table: toml::Table = DEFAULTS.parse()?;
        table.extend(text.parse::<toml::Table>()?);
        let mut config: Self = table.try_into()?;
        let Self { name, archive_command, node, .. } = &mut config;
        let is_plain = name.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        ensure!(is_plain && (1..50).contains(&name.len()), "`name` is 1 to 49 of a-z, 0-9 and _");
        ensure!(!archive_command.trim().is_empty(), "`archive_command` is empty");
        // Unlike the library this holds on loopback too, because the log has every row.
        ensure!(node.tls.is_some() || node.plaintext, "set `tls`, or else `plaintext = true`");
        node.data_dir = std::path::absolute(&node.data_dir)?;
        // With a witness the library would go on with one copy, which may share a host with
        // PostgreSQL's primary.
        if node.replicas == Some(2) && Rule::TwoCopies.holds() {
            node.min_in_sync.get_or_insert(2);
        }
        Ok(config)
    }
}

/// Returns the host and port at which the node of this address speaks PostgreSQL's protocol.
pub(crate) fn client_address(node: &str) -> Result<(&str, u16)> {
    let (host, port) = node.rsplit_once(':').unwrap_or_default();
    let port = port.parse::<u16>().ok().and_then(|port| port.checked_add(1));
    Ok((host.trim_matches(['[', ']']), port.with_context(|| format!("{node} is no HOST:PORT"))?))
}
