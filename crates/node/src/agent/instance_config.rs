//! The configuration files that an agent writes for its instances.
//!
//! Their contents follow from the coordinator's specification and the agent's own configuration.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use outrigger_cluster::agent::InstanceSpec;
use outrigger_cluster::catalog::tables::Dbid;
use outrigger_cluster::settings::is_process_setting;
use outrigger_net::transport::{join_address, split_address};
use outrigger_wal::disk::plain;
use outrigger_wal::disk::private;

use crate::config::{AgentConfig, TcpConfig};
use crate::error::Error;

/// Settings that each instance inherits from its agent.
#[derive(Clone, Default, Debug)]
pub(super) struct InheritedConfig {
    log: String,
    tls: Option<PathBuf>,
    plaintext: bool,
    metrics_port_offset: u16,
    metrics_tls: Option<PathBuf>,
    metrics_plaintext: bool,
    metrics_hosts: Vec<String>,
    tcp: TcpConfig,
}

impl InheritedConfig {
    pub(super) fn from_agent(config: &AgentConfig) -> Self {
        // The instances may have another working directory.
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let tls = config.tls.as_ref().map(absolute);
        Self {
            log: config.log.clone(),
            tls,
            plaintext: config.plaintext,
            metrics_port_offset: config.metrics_port_offset,
            metrics_tls: config.metrics_tls.as_ref().map(absolute),
            metrics_plaintext: config.metrics_plaintext,
            metrics_hosts: config.metrics_hosts.clone(),
            tcp: config.tcp,
        }
    }
}

/// Writes the configuration file of an instance and returns its path.
pub(super) fn write(
    folder: &Path,
    dbid: Dbid,
    cluster: outrigger_wal::ClusterId,
    spec: &InstanceSpec,
    inherited: &InheritedConfig,
) -> Result<PathBuf, Error> {
    let path = folder.join(format!("{dbid}.toml"));
    let failed = |cause| Error::file("cannot be written", &path, cause);
    let text = toml_text(cluster, spec, inherited);
    // A full disk has no room for a new file.
    if fs::read_to_string(&path).is_ok_and(|present| present == text) {
        return Ok(path);
    }
    crate::data_dir::create_dir(folder)?;
    // The file is replaced atomically, because a process that is starting may be reading it.
    let new = folder.join(format!("{dbid}.toml.new"));
    private::write(&new, text).map_err(failed)?;
    plain::replace(&new, &path)
        .map_err(|fault| failed(std::io::Error::other(fault.to_string())))?;
    Ok(path)
}

fn toml_text(
    cluster: outrigger_wal::ClusterId,
    spec: &InstanceSpec,
    inherited: &InheritedConfig,
) -> String {
    let mut text = String::from("# Written by the agent at each start: changes are lost.\n");
    let mut key = |name: &str, value: String| text.push_str(&format!("{name} = {value}\n"));
    key("data_dir", quoted(&spec.data_dir));
    key("listen", list(&listen_addresses(&spec.addresses, both_families())));
    key("advertise", list(&spec.addresses));
    let identity = format!(
        "{{ cluster = {}, content = {}, instance = {}, log = {} }}",
        quoted(&cluster.to_string()),
        spec.shard.0,
        quoted(&spec.instance.to_string()),
        quoted(&spec.log.to_string()),
    );
    key("identity", identity);
    if spec.shard.0 < 0 {
        key("coordinators", list(&spec.coordinators));
        let voters: Vec<_> = spec.voters.iter().map(|voter| list(voter)).collect();
        key("voters", format!("[{}]", voters.join(", ")));
    } else {
        key("coordinator", list(&spec.coordinators));
        key("segment_bytes", spec.segment_bytes.to_string());
    }
    // Names arrive over the network. Any other one could set a key that only the agent's file may.
    for (name, value) in spec.settings.iter().filter(|it| is_process_setting(spec.shard, &it.0)) {
        key(name, value.to_string());
    }
    if let Some(tls) = &inherited.tls {
        key("tls", quoted(&tls.display().to_string()));
    }
    if inherited.plaintext {
        key("plaintext", true.to_string());
    }
    // A program of an earlier release does not know the key.
    if inherited.metrics_port_offset > 0 {
        key("metrics_port_offset", inherited.metrics_port_offset.to_string());
    }
    if let Some(file) = &inherited.metrics_tls {
        key("metrics_tls", quoted(&file.to_string_lossy()));
    }
    if inherited.metrics_plaintext {
        key("metrics_plaintext", true.to_string());
    }
    if !inherited.metrics_hosts.is_empty() {
        key("metrics_hosts", list(&inherited.metrics_hosts));
    }
    key("log", quoted(&inherited.log));
    key("tcp", inherited.tcp.to_toml());
    text
}

/// Returns the addresses on which an instance listens.
///
/// With more than one address it listens on all that the host has. A network that comes up later is
/// then served without a restart, and a missing one does not keep the instance from starting. On
/// loopback other hosts may use the same port, so the instance listens only on its own addresses.
fn listen_addresses(addresses: &[String], both_families: &[&str]) -> Vec<String> {
    let mut ips = addresses.iter().map(|at| split_address(at)?.0.parse::<IpAddr>().ok());
    let is_shared = ips.clone().flatten().any(|ip| ip.is_loopback());
    match addresses.first().and_then(|first| split_address(first)) {
        Some((_, port)) if addresses.len() > 1 && !is_shared => {
            let is_ipv4 = ips.all(|ip| ip.is_some_and(|ip| ip.is_ipv4()));
            let wildcards = if is_ipv4 { &["0.0.0.0"] } else { both_families };
            wildcards.iter().map(|any| join_address(any, port)).collect()
        }
        _ => addresses.to_vec(),
    }
}

/// Returns the wildcard addresses that together cover IPv4 and IPv6, as far as this host has them.
fn both_families() -> &'static [&'static str] {
    match UdpSocket::bind("[::]:0").map(rustix::net::sockopt::ipv6_v6only) {
        Ok(Ok(false)) => &["::"],
        Ok(Ok(true)) => &["0.0.0.0", "::"],
        _ => &["0.0.0.0"],
    }
}

/// Returns a TOML string.
fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

fn list(texts: &[String]) -> String {
    let quoted: Vec<_> = texts.iter().map(|text| quoted(text)).collect();
    format!("[{}]", quoted.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_cluster::catalog::tables::DesiredState;
    use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

    fn inherited() -> InheritedConfig {
        InheritedConfig {
            log: "warn".to_owned(),
            tls: Some("/etc/outrigger".into()),
            plaintext: false,
            metrics_port_offset: 10_000,
            metrics_tls: Some("/etc/pages.pem".into()),
            metrics_plaintext: true,
            metrics_hosts: vec!["status.example".to_owned()],
            tcp: TcpConfig::default(),
        }
    }

    fn spec(shard: i32) -> InstanceSpec {
        InstanceSpec {
            shard: ShardId(shard),
            instance: InstanceId(0xA),
            log: LogId(0xB),
            segment_bytes: 1 << 20,
            addresses: vec!["127.0.0.2:7001".to_owned(), "127.0.1.2:7001".to_owned()],
            data_dir: "/data/with \"quotes\"".to_owned(),
            desired_state: DesiredState::Up,
            run: 1,
            coordinators: vec!["127.0.0.1:7000".to_owned(), "127.0.0.2:7000".to_owned()],
            voters: vec![vec!["127.0.0.1:6900".to_owned(), "127.0.1.1:6900".to_owned()]],
            source: Vec::new(),
            max_rate_bytes: 0,
            settings: vec![("replica_grace_ms".to_owned(), 300)],
            program: Vec::new(),
        }
    }

    #[test]
    fn a_generated_instance_configuration_is_valid() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        let path = write(folder.path(), Dbid(2), ClusterId(0xC), &spec(3), &inherited())?;
        let config: crate::config::InstanceConfig = crate::config::read(&path)?;
        assert_eq!(config.data_dir, PathBuf::from("/data/with \"quotes\""));
        assert_eq!(config.coordinator.len(), 2);
        assert_eq!((config.replica_grace_ms, config.tcp), (300, TcpConfig::default()));
        assert_eq!(config.metrics_port_offset, 10_000);
        assert_eq!(config.metrics_tls, Some("/etc/pages.pem".into()));
        assert!(config.metrics_plaintext);
        assert_eq!(config.advertise.len(), 2);
        assert_eq!(config.listen, config.advertise);
        assert_eq!(config.tls, Some("/etc/outrigger".into()));
        let identity = config.identity;
        assert_eq!(identity.instance, InstanceId(0xA));
        assert_eq!(identity.shard, 3);
        Ok(())
    }

    #[test]
    fn only_known_settings_enter_a_configuration() {
        let text = |spec: &InstanceSpec| toml_text(ClusterId(0xC), spec, &inherited());
        for shard in [-1, 3] {
            let mut forged = spec(shard);
            for name in ["plaintext = true\nretain_bytes", "metrics_port_offset"] {
                forged.settings.push((name.to_owned(), 1));
            }
            assert_eq!(text(&forged), text(&spec(shard)));
        }
    }

    /// If the file were missing for a moment, a process that was just started would find none and
    /// end.
    #[test]
    fn a_configuration_can_be_read_while_it_is_rewritten() -> Result<(), Box<dyn std::error::Error>>
    {
        let folder = tempfile::tempdir()?;
        let again =
            |shard| write(folder.path(), Dbid(2), ClusterId(0xC), &spec(shard), &inherited());
        let path = again(3)?;
        let read = std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..500).try_for_each(|shard| again(shard).map(drop)));
            let mut read = Vec::new();
            while !writer.is_finished() {
                read.push(crate::config::read::<crate::config::InstanceConfig>(&path).map(drop));
            }
            writer.join().map(|written| (written, read))
        });
        let (written, read) = read.map_err(|_| "the writer panicked")?;
        written?;
        assert!(!read.is_empty());
        read.into_iter().collect::<Result<(), _>>()?;
        Ok(())
    }

    #[test]
    fn an_instance_on_two_networks_listens_on_both() {
        let at = |addresses: &[&str]| {
            listen_addresses(
                &addresses.iter().map(|at| (*at).to_owned()).collect::<Vec<_>>(),
                &["::"],
            )
        };
        assert_eq!(at(&["10.0.0.1:6000", "10.0.1.1:6000"]), ["0.0.0.0:6000"]);
        assert_eq!(at(&["a:6000", "b:6000"]), ["[::]:6000"], "a name may be of either family");
        assert_eq!(at(&["fd00:1::1:6000", "fd00:2::1:6000"]), ["[::]:6000"]);
        assert_eq!(at(&["[fd00::1]:6000", "10.0.1.1:6000"]), ["[::]:6000"]);
        // A single address is used as configured. On loopback other hosts may use the same port.
        assert_eq!(at(&["10.0.0.1:6000"]), ["10.0.0.1:6000"]);
        let both = ["127.0.0.1:6000", "127.0.1.1:6000"];
        assert_eq!(at(&both), both);
    }

    #[test]
    fn a_generated_coordinator_configuration_is_valid() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        let spec = InstanceSpec { settings: Vec::new(), ..spec(-1) };
        let path = write(folder.path(), Dbid(1), ClusterId(0xC), &spec, &inherited())?;
        let config: crate::config::CoordinatorConfig = crate::config::read(&path)?;
        assert_eq!(config.voters, [["127.0.0.1:6900", "127.0.1.1:6900"]]);
        assert_eq!(config.identity.log, LogId(0xB));
        Ok(())
    }
}
