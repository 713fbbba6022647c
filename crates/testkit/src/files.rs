//! Hosts of a cluster on one machine: `h1`, `h2` and so on, each with its own folder and addresses.

use std::path::{Path, PathBuf};

use outrigger_wal::disk::private;

use crate::Error;

/// Port of a host's agent.
pub const AGENT_PORT: u16 = 6900;
/// Port of the coordinator and of the standby.
pub const COORDINATOR_PORT: u16 = 5432;
/// Port of a host's first primary.
pub const PRIMARY_PORTS: u16 = 6000;
/// Port of a host's first mirror.
pub const MIRROR_PORTS: u16 = 7000;

/// Returns the addresses of the agent on a host with these addresses.
#[must_use]
pub fn agent_addresses(host: &[String]) -> Vec<String> {
    host.iter().map(|address| format!("{address}:{AGENT_PORT}")).collect()
}

/// Writes the file of a cluster on hosts with these addresses, and returns its path. `keys` are
/// the name, the number of segments, and whatever differs from the defaults.
///
/// # Errors
/// The file cannot be written.
pub fn write_cluster_file(
    dir: &Path,
    hosts: &[Vec<String>],
    standby: Option<&str>,
    keys: &str,
) -> Result<PathBuf, Error> {
    let path = |below: &str| dir.join(below).display().to_string();
    let mut text = format!(
        "{keys}\ndata_dirs = [{:?}]\nmirror_data_dirs = [{:?}]\nport_base = {PRIMARY_PORTS}\n\
         mirror_port_base = {MIRROR_PORTS}\n\
         coordinator = {{ host = \"h1\", port = {COORDINATOR_PORT}, data_dir = {:?} }}\n",
        path("{host}/primaries"),
        path("{host}/mirrors"),
        path("h1/coordinator"),
    );
    if let Some(host) = standby {
        let data_dir = path(&format!("{host}/standby"));
        text.push_str(&format!("standby = {{ host = {host:?}, data_dir = {data_dir:?} }}\n"));
    }
    for (number, addresses) in (1..).zip(hosts) {
        let agent = agent_addresses(addresses);
        text.push_str(&format!(
            "[[host]]\nname = \"h{number}\"\naddresses = {addresses:?}\nagent = {agent:?}\n"
        ));
    }
    let file = dir.join("cluster.toml");
    private::write(&file, text).map_err(|cause| Error::file("cannot be written", &file, cause))?;
    Ok(file)
}
