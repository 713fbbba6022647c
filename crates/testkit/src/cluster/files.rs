//! The configuration files of a cluster on one machine, whose hosts `h1`, `h2` and so on each have
//! a directory of that name.

use std::path::{Path, PathBuf};

use outrigger_wal::internals::disk::write_private;

use crate::{Error, error_at};

/// The port of each host's agent.
pub const AGENT_PORT: u16 = 7070;
/// The ports of a host with one primary: agent, coordinator or standby, primary, mirror. All but
/// the first are the defaults of a cluster file.
pub const PORTS: [u16; 4] = [AGENT_PORT, 7000, 6000, 8000];

pub(crate) fn host_name(index: usize) -> String {
    format!("h{}", index + 1)
}

/// Writes the file of a cluster on hosts with these addresses, and returns its path. The
/// coordinator is on `h1`. `keys` are the name, the number of segments, and whatever differs from
/// the defaults.
pub fn write_cluster_file(
    dir: &Path,
    hosts: &[Vec<String>],
    standby: Option<&str>,
    keys: &str,
) -> Result<PathBuf, Error> {
    let mut text = format!(
        "{keys}\ndata_dirs = [{:?}]\nmirror_data_dirs = [{:?}]\n\
         coordinator = {{ host = \"h1\", data_dir = {:?} }}\n",
        dir.join("{host}/primaries"),
        dir.join("{host}/mirrors"),
        dir.join("h1/coordinator"),
    );

    if let Some(host) = standby {
        let data_dir = dir.join(host).join("standby");
        text.push_str(&format!("standby = {{ host = {host:?}, data_dir = {data_dir:?} }}\n"));
    }

    for (index, addresses) in hosts.iter().enumerate() {
        let name = host_name(index);
        let agent: Vec<_> =
            addresses.iter().map(|address| format!("{address}:{AGENT_PORT}")).collect();
        text.push_str(&format!(
            "[[host]]\nname = {name:?}\naddresses = {addresses:?}\nagent = {agent:?}\n"
        ));
    }
    write(dir, "cluster.toml", text)
}

/// Writes the file of the agent of the host in `dir`, and returns its path. `tls` is the host's
/// certificate directory, and `program` that of its instances.
pub(crate) fn write_agent_file(
    dir: &Path,
    addresses: &[String],
    tls: Option<&Path>,
    program: Option<&Path>,
) -> Result<PathBuf, Error> {
    // Several addresses occur only in a network namespace, which the host has to itself.
    let address = if let [only] = addresses { only } else { "0.0.0.0" };
    let security = match tls {
        Some(tls) => format!("tls = {tls:?}"),
        None => "plaintext = true".to_owned(),
    };
    let data_dir = dir.join("agent");
    let mut text =
        format!("data_dir = {data_dir:?}\nlisten = \"{address}:{AGENT_PORT}\"\n{security}\n");
    if let Some(program) = program {
        text.push_str(&format!("program = [{program:?}]\n"));
    }
    write(dir, "agent.toml", text)
}

fn write(dir: &Path, name: &str, text: String) -> Result<PathBuf, Error> {
    let path = dir.join(name);
    std::fs::create_dir_all(dir).map_err(|cause| error_at(dir, cause))?;
    write_private(&path, text).map_err(|cause| error_at(&path, cause))?;
    Ok(path)
}
