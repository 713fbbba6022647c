//! The configuration file of an agent, which an administrator writes for each host.

use std::path::PathBuf;
use std::time::Duration;

use outrigger_net::TcpOptions;
use serde::{Deserialize, Serialize};

use super::keys::key;
use super::values::{check_addresses, one_or_more};
use super::{ConfigFile, InvalidValue, Key};

/// The configuration of an agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AgentConfig {
    /// The directory for the agent's state, its vote, and the files of its instances.
    pub data_dir: PathBuf,
    /// The addresses to listen on for coordinators and administrators, `host:port`.
    #[serde(deserialize_with = "one_or_more")]
    pub listen: Vec<String>,
    /// The directories below which instances may keep their data. Empty: anywhere.
    #[serde(default)]
    pub data_roots: Vec<PathBuf>,
    /// How long an instance may take to stop before it is killed.
    #[serde(default = "default_stop_timeout", with = "humantime_serde")]
    pub stop_timeout: Duration,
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
    #[serde(default = "default_log")]
    pub log: String,
    /// The options of TCP sockets, also for its instances.
    #[serde(default)]
    pub tcp: TcpOptions,
    /// The command that runs the segments, as a path and its first arguments. If there is none, the
    /// cluster file decides.
    #[serde(default)]
    pub program: Vec<String>,
}

const fn default_stop_timeout() -> Duration {
    Duration::from_secs(30)
}

fn default_log() -> String {
    "info".to_owned()
}

impl ConfigFile for AgentConfig {
    fn keys() -> Vec<Key> {
        vec![
            key(
                "data_dir",
                "path",
                "",
                "the directory for the agent's state, its vote, and the configurations and \
                 logs of its instances",
            ),
            key(
                "listen",
                "host:port, or a list",
                "",
                "where to listen for the coordinator and administrators",
            ),
            key(
                "data_roots",
                "list of paths",
                "[]",
                "the agent creates, starts and removes instances only below these \
                 directories; if empty, anywhere",
            ),
            key(
                "stop_timeout",
                "duration",
                "\"30s\"",
                "how long an instance may take to stop before it is killed",
            ),
            key(
                "tls",
                "path",
                "none",
                "the certificate directory of the host, from `outrigger cert`; connections use \
                 mutual TLS 1.3, and heartbeats are authenticated",
            ),
            key(
                "plaintext",
                "true or false",
                "false",
                "without `tls`, admit other local users and allow addresses other than loopback; \
                 everybody who can reach the port can then read data and send commands",
            ),
            key(
                "metrics_port_offset",
                "number",
                "0",
                "serve `/metrics`, `/health` and the coordinator's status page on the port of \
                 `listen` plus this number; 0 disables them",
            ),
            key(
                "metrics_tls",
                "path",
                "none",
                "a PEM file with a web server's certificate chain and its key; the pages then use \
                 HTTPS",
            ),
            key(
                "metrics_plaintext",
                "true or false",
                "false",
                "allow serving the pages without `metrics_tls` on addresses other than loopback; \
                 `plaintext` allows that too",
            ),
            key(
                "metrics_hosts",
                "list of text",
                "[]",
                "further names under which the pages are served, such as an alias or a proxy's name",
            ),
            key(
                "log",
                "level",
                "\"info\"",
                "the level of log lines on standard error: error, warn, info, debug, trace, or \
                 `tracing` directives; the agent's instances use it too, unless they run your own \
                 `program`",
            ),
            key("tcp", "table", "none", "options of TCP sockets: see \"Sockets\""),
            key(
                "program",
                "list of text",
                "[]",
                "a command that replaces the cluster file's `program` on this host, for example \
                 to use another path, a wrapper or extra arguments",
            ),
        ]
    }

    fn check(&self) -> Result<(), InvalidValue> {
        check_addresses("listen", &self.listen)?;
        if let Some(root) = self.data_roots.iter().find(|root| root.is_relative()) {
            return Err(InvalidValue::new(
                "data_roots",
                format!("{root:?} is not an absolute path"),
            ));
        }

        if self.stop_timeout < Duration::from_millis(100) {
            return Err(InvalidValue::new("stop_timeout", "is shorter than 100ms"));
        }
        Ok(())
    }
}
