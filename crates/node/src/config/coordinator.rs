//! The configuration of a coordinator.

use std::path::PathBuf;

use serde::Deserialize;

use super::identity::{each_one_or_more, one_or_more};
use super::{ConfigFile, IdentityConfig, InvalidValue, Key, TcpConfig, instance, keys, tcp};

/// The configuration of a coordinator.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CoordinatorConfig {
    /// The directory of the catalog.
    pub data_dir: PathBuf,
    /// The addresses to listen on, `host:port`.
    #[serde(deserialize_with = "one_or_more")]
    pub listen: Vec<String>,
    /// The addresses that others use; empty: `listen`.
    #[serde(default)]
    pub advertise: Vec<String>,
    /// The identity that the agent has assigned.
    pub identity: IdentityConfig,
    /// The addresses of each voter's agent; empty for a coordinator without voters.
    #[serde(default, deserialize_with = "each_one_or_more")]
    pub voters: Vec<Vec<String>>,
    /// The addresses of all coordinators: its own and the standby's.
    #[serde(default)]
    pub coordinators: Vec<String>,
    /// Silence of the coordinator after which the standby takes over, in milliseconds; 0: it never
    /// does so by itself.
    #[serde(default)]
    pub coordinator_takeover_ms: u32,
    /// The certificate directory of the host; `None` for plaintext.
    #[serde(default)]
    pub tls: Option<PathBuf>,
    /// Whether plaintext is allowed on all addresses.
    #[serde(default)]
    pub plaintext: bool,
    /// The distance from the port of a process to the port of its metrics; 0 for no metrics.
    #[serde(default)]
    pub metrics_port_offset: u16,
    /// The PEM file with the certificate and key of the HTTP pages; `None` for plaintext.
    #[serde(default)]
    pub metrics_tls: Option<PathBuf>,
    /// Whether the HTTP pages may use plaintext on all addresses.
    #[serde(default)]
    pub metrics_plaintext: bool,
    /// Further names under which the HTTP pages are served.
    #[serde(default)]
    pub metrics_hosts: Vec<String>,
    /// The log level or directives.
    #[serde(default = "instance::log")]
    pub log: String,
    /// The options of TCP sockets.
    #[serde(default)]
    pub tcp: TcpConfig,
}

impl ConfigFile for CoordinatorConfig {
    const KEYS: &'static [Key] = &[
        Key {
            name: "data_dir",
            unit: "path",
            default: "",
            meaning: "the directory of the catalog; only one process can use it",
        },
        Key {
            name: "listen",
            unit: "host:port, or a list",
            default: "",
            meaning: "where to listen for instances, clients and administrators; port 0 takes a \
                      free port",
        },
        Key {
            name: "advertise",
            unit: "list of host:port",
            default: "[]",
            meaning: "the addresses that others use, in order of preference; if empty, `listen`",
        },
        Key {
            name: "identity",
            unit: "table",
            default: "none",
            meaning: "cluster, content, instance and log, set by the agent; without it `--init` \
                      creates a cluster of its own, without agents",
        },
        Key {
            name: "voters",
            unit: "list, each host:port or a list",
            default: "[]",
            meaning: "the agents of the voters, in their fixed order, each with one address or \
                      several; if empty, the coordinator runs without voters",
        },
        Key {
            name: "coordinators",
            unit: "list of host:port",
            default: "[]",
            meaning: "the addresses of all coordinators: its own and its standby's",
        },
        Key {
            name: "coordinator_takeover_ms",
            unit: "ms",
            default: "0",
            meaning: "how long the coordinator may be silent before the standby takes over; 0: only \
                      an administrator activates it",
        },
        keys::TLS,
        keys::PLAINTEXT,
        keys::METRICS_PORT_OFFSET,
        keys::METRICS_TLS,
        keys::METRICS_PLAINTEXT,
        keys::METRICS_HOSTS,
        Key {
            name: "log",
            unit: "level",
            default: "\"info\"",
            meaning: "the level of log lines on standard error: error, warn, info, debug, trace, \
                      or directives of tracing",
        },
        tcp::KEY,
    ];

    fn check(&self) -> Result<(), InvalidValue> {
        instance::check_addresses("listen", &self.listen)?;
        self.tcp.check()?;
        for voter in &self.voters {
            instance::check_addresses("voters", voter)?;
        }
        let lists = [("advertise", &self.advertise), ("coordinators", &self.coordinators)];
        for (key, list) in lists {
            list.iter().try_for_each(|address| instance::check_address(key, address))?;
        }
        Ok(())
    }
}
