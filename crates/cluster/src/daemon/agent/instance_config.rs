//! The configuration files that an agent writes for its instances.
//!
//! Their contents follow from the coordinator's specification and the agent's own configuration.

use std::fs;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use outrigger_input::{join_address, split_address};
use outrigger_node::Error;
use outrigger_replica::Identity;
use outrigger_wal::internals::disk::{replace, write_private};
use outrigger_wal::{ClusterId, MIN_SEGMENT_BYTES};

use crate::agent::InstanceSpec;
use crate::catalog::tables::Dbid;
use crate::config::settings::{
    ClusterSettings, CoordinatorFailover, RESTORED_SHARDS, listed_settings,
};
use crate::config::{AgentConfig, InstanceConfig};
use crate::placement::CATALOG;

/// Returns the agent's configuration as its instances inherit it. The paths of certificates are made
/// absolute, because an instance may have another working directory.
pub(super) fn inherited(config: &AgentConfig) -> AgentConfig {
    AgentConfig {
        tls: config.tls.as_deref().map(absolute),
        metrics_tls: config.metrics_tls.as_deref().map(absolute),
        ..config.clone()
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Writes the configuration file of an instance and returns its path.
pub(super) fn write(
    directory: &Path,
    dbid: Dbid,
    cluster: ClusterId,
    spec: &InstanceSpec,
    inherited: &AgentConfig,
) -> Result<PathBuf, Error> {
    let path = directory.join(format!("{dbid}.toml"));
    let keys = toml::to_string(&instance_config(cluster, spec, inherited))
        .map_err(|error| write_error(&path, io::Error::other(error)))?;
    let text = format!("# Written by the agent at each start: changes are lost.\n{keys}");

    // An unchanged file is not rewritten, so that an instance can start on a full disk.
    if fs::read_to_string(&path).is_ok_and(|present| present == text) {
        return Ok(path);
    }

    outrigger_node::internals::create_dir(directory)?;
    replace_atomically(&path, text).map_err(|cause| write_error(&path, cause))?;
    Ok(path)
}

/// Replaces a file in one step, because a process that is starting may be reading it.
fn replace_atomically(path: &Path, text: String) -> io::Result<()> {
    let new = path.with_extension("toml.new");
    write_private(&new, text)?;
    replace(&new, path).map_err(|fault| io::Error::other(fault.to_string()))
}

fn write_error(path: &Path, cause: io::Error) -> Error {
    Error::file("cannot be written", path, cause)
}

fn instance_config(cluster: ClusterId, spec: &InstanceSpec, agent: &AgentConfig) -> InstanceConfig {
    let ClusterSettings { coordinator_failover, coordinator_takeover, fts_probe_timeout, .. } =
        listed_settings(&spec.settings);
    let restored = spec.settings.get(RESTORED_SHARDS).copied().unwrap_or(0);
    let InstanceSpec { shard, instance, log, .. } = *spec;
    let segment_bytes = if shard == CATALOG { MIN_SEGMENT_BYTES } else { spec.segment_bytes };

    InstanceConfig {
        data_dir: spec.data_dir.clone().into(),
        listen: listen_addresses(&spec.addresses, both_families()),
        advertise: spec.addresses.clone(),
        coordinators: spec.coordinators.clone(),
        voters: spec.voters.clone(),
        primary: spec.source.clone(),
        coordinator_takeover: match coordinator_failover {
            CoordinatorFailover::Automatic => Some(coordinator_takeover),
            CoordinatorFailover::Manual => None,
        },
        fts_probe_timeout: (shard == CATALOG).then_some(fts_probe_timeout),
        restored_contents: u32::try_from(restored).unwrap_or(u32::MAX),
        has_embedders_program: spec.program.is_some(),
        identity: Identity { cluster, shard, instance, log, segment_bytes },
        settings: listed_settings(&spec.settings),
        store: listed_settings(&spec.settings),
        agent: agent.clone(),
    }
}

/// Returns the addresses on which an instance listens.
///
/// With more than one address it listens on all that the host has. A network that comes up later is
/// then served without a restart, and a missing one does not keep the instance from starting. On
/// loopback other hosts may use the same port, so the instance listens only on its own addresses.
fn listen_addresses(addresses: &[String], both_families: &[&str]) -> Vec<String> {
    let Some((_, port)) = addresses.first().and_then(|first| split_address(first)) else {
        return addresses.to_vec();
    };
    let ips: Vec<_> = addresses.iter().filter_map(|address| literal_ip(address)).collect();
    if addresses.len() == 1 || ips.iter().any(IpAddr::is_loopback) {
        return addresses.to_vec();
    }

    // A name may resolve to an address of either family.
    let is_only_ipv4 = ips.len() == addresses.len() && ips.iter().all(IpAddr::is_ipv4);
    let wildcards = if is_only_ipv4 { &["0.0.0.0"] } else { both_families };
    wildcards.iter().map(|wildcard| join_address(wildcard, port)).collect()
}

/// Returns the host of `host:port` if it is an IP address, and not a name.
fn literal_ip(address: &str) -> Option<IpAddr> {
    let (host, _) = split_address(address)?;
    host.parse().ok()
}

/// Returns the wildcard addresses that together cover IPv4 and IPv6, as far as this host has them.
fn both_families() -> &'static [&'static str] {
    match UdpSocket::bind("[::]:0").map(rustix::net::sockopt::ipv6_v6only) {
        Ok(Ok(false)) => &["::"],
        Ok(Ok(true)) => &["0.0.0.0", "::"],
        _ => &["0.0.0.0"],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use outrigger_wal::{InstanceId, LogId, ShardId};

    use super::*;
    use crate::catalog::tables::DesiredState;

    fn inherited() -> AgentConfig {
        toml::from_str("data_dir = '/a'\nlisten = 'h:1'\ntls = '/etc/outrigger'").unwrap()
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
            max_rate_bytes: None,
            settings: BTreeMap::from([("replica_grace".to_owned(), 300)]),
            program: None,
        }
    }

    #[test]
    fn a_generated_instance_configuration_is_valid() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let path = write(directory.path(), Dbid(2), ClusterId(0xC), &spec(3), &inherited())?;
        let config = InstanceConfig::read(&path)?;
        assert_eq!(config.data_dir, PathBuf::from("/data/with \"quotes\""));
        assert_eq!(config, instance_config(ClusterId(0xC), &spec(3), &inherited()));
        assert_eq!(config.settings.replica_grace.as_millis(), 300);
        assert_eq!(config.advertise.len(), 2);
        assert_eq!(config.listen, config.advertise);
        assert_eq!(config.agent.tls, Some("/etc/outrigger".into()));

        let identity = config.identity;
        assert_eq!(identity.instance, InstanceId(0xA));
        assert_eq!(identity.shard, ShardId(3));
        Ok(())
    }

    #[test]
    fn only_known_settings_enter_a_configuration() {
        let text = |spec: &InstanceSpec| instance_config(ClusterId(0xC), spec, &inherited());
        for shard in [-1, 3] {
            let mut forged = spec(shard);
            for name in ["plaintext = true\nretain_bytes", "metrics_port_offset"] {
                forged.settings.insert(name.to_owned(), 1);
            }
            assert_eq!(text(&forged), text(&spec(shard)));
        }
    }

    /// If the file were missing for a moment, a process that was just started would find none and
    /// exit.
    #[test]
    fn a_configuration_can_be_read_while_it_is_rewritten() -> Result<(), Box<dyn std::error::Error>>
    {
        let directory = tempfile::tempdir()?;
        let rewrite =
            |shard| write(directory.path(), Dbid(2), ClusterId(0xC), &spec(shard), &inherited());
        let path = rewrite(3)?;

        let mut reads = 0;
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for shard in 0..500 {
                    rewrite(shard).unwrap();
                }
            });
            while !writer.is_finished() {
                InstanceConfig::read(&path).unwrap();
                reads += 1;
            }
        });

        assert!(reads > 0);
        Ok(())
    }

    #[test]
    fn an_instance_on_two_networks_listens_on_both() {
        let listens_on = |addresses: &[&str]| {
            listen_addresses(
                &addresses.iter().map(|address| (*address).to_owned()).collect::<Vec<_>>(),
                &["::"],
            )
        };
        assert_eq!(listens_on(&["10.0.0.1:6000", "10.0.1.1:6000"]), ["0.0.0.0:6000"]);
        assert_eq!(
            listens_on(&["a:6000", "b:6000"]),
            ["[::]:6000"],
            "a name may be of either family"
        );
        assert_eq!(listens_on(&["fd00:1::1:6000", "fd00:2::1:6000"]), ["[::]:6000"]);
        assert_eq!(listens_on(&["[fd00::1]:6000", "10.0.1.1:6000"]), ["[::]:6000"]);

        // A single address is used as configured. On loopback other hosts may use the same port.
        assert_eq!(listens_on(&["10.0.0.1:6000"]), ["10.0.0.1:6000"]);
        let both = ["127.0.0.1:6000", "127.0.1.1:6000"];
        assert_eq!(listens_on(&both), both);
    }

    #[test]
    fn a_generated_coordinator_configuration_is_valid() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let spec = InstanceSpec { settings: BTreeMap::new(), ..spec(-1) };
        let path = write(directory.path(), Dbid(1), ClusterId(0xC), &spec, &inherited())?;
        let config = InstanceConfig::read(&path)?;
        assert_eq!(config.voters, [["127.0.0.1:6900", "127.0.1.1:6900"]]);
        assert_eq!(config.identity.log, LogId(0xB));
        Ok(())
    }
}
