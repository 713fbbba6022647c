//! The configuration of an agent.

use std::path::PathBuf;

use serde::Deserialize;

use super::identity::one_or_more;
use super::{ConfigFile, InvalidValue, Key, TcpConfig, instance, keys, tcp};

/// The configuration of an agent.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// The directory for the agent's state, its vote, and the files of its instances.
    pub data_dir: PathBuf,
    /// The addresses to listen on for coordinators and administrators, `host:port`.
    #[serde(deserialize_with = "one_or_more")]
    pub listen: Vec<String>,
    /// The directories below which instances may keep their data. Empty: anywhere.
    #[serde(default)]
    pub data_roots: Vec<PathBuf>,
    /// How long an instance may take to stop before it is killed, in milliseconds.
    #[serde(default = "stop_timeout_ms")]
    pub stop_timeout_ms: u64,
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
    /// The log level or directives, also for its instances.
    #[serde(default = "instance::log")]
    pub log: String,
    /// The options of TCP sockets, also for its instances.
    #[serde(default)]
    pub tcp: TcpConfig,
    /// The program that serves the shards with data, and its first arguments. Empty: this one.
    #[serde(default)]
    pub program: Vec<String>,
}

const fn stop_timeout_ms() -> u64 {
    30_000
}

impl ConfigFile for AgentConfig {
    const KEYS: &'static [Key] = &[
        Key {
            name: "data_dir",
            unit: "path",
            default: "",
            meaning: "the directory for the agent's state, its vote, and the configurations and \
                      logs of its instances",
        },
        Key {
            name: "listen",
            unit: "host:port, or a list",
            default: "",
            meaning: "where to listen for the coordinator and administrators",
        },
        Key {
            name: "data_roots",
            unit: "list of paths",
            default: "[]",
            meaning: "the agent creates, starts and removes instances only below these \
                      directories; if empty, anywhere",
        },
        Key {
            name: "stop_timeout_ms",
            unit: "milliseconds",
            default: "30000",
            meaning: "how long an instance may take to stop before it is killed",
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
                      or directives of tracing; its instances use the same, but not those of `program`",
        },
        tcp::KEY,
        Key {
            name: "program",
            unit: "list of text",
            default: "[]",
            meaning: "the program that serves the contents, with its first arguments; if empty, \
                      the key-value server. See `ClusterInstance` in the library",
        },
    ];

    fn check(&self) -> Result<(), InvalidValue> {
        instance::check_addresses("listen", &self.listen)?;
        if let Some(root) = self.data_roots.iter().find(|root| root.is_relative()) {
            return Err(("data_roots", format!("{root:?} is not an absolute path")).into());
        }
        self.tcp.check()?;
        Ok(instance::check_range("stop_timeout_ms", self.stop_timeout_ms, 100, 3_600_000)?)
    }
}
