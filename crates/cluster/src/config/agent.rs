//! The configuration file of an agent, which an administrator writes for each host.

use std::path::PathBuf;
use std::time::Duration;

use outrigger_input::{Absolute, AddressList, ConfigFile, Host, LogLevel, table};
use outrigger_net::TcpOptions;
use serde::Serialize;

table! {
    /// The configuration of an agent.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize)]
    #[non_exhaustive]
    pub struct AgentConfig {
        /// The directory for the agent's state, its vote, and the configurations and logs of its
        /// instances.
        pub data_dir: PathBuf;
        /// Where to listen for the coordinator and administrators.
        pub listen: Vec<String> as AddressList;
        /// The agent creates, starts and removes instances only below these directories; if there
        /// are none, anywhere.
        pub data_roots: Vec<PathBuf> as Vec<Absolute<PathBuf>> = Vec::new();
        /// How long an instance may take to stop before it is killed.
        #[serde(with = "humantime_serde")]
        pub stop_timeout: Duration = Duration::from_secs(30), in Duration::from_millis(100)..;
        /// The certificate directory of the host, from `outrigger cert`. Connections then use mutual
        /// TLS 1.3, and heartbeats are authenticated.
        pub tls: Option<PathBuf>;
        /// Without `tls`, admit other local users and allow addresses other than loopback. Everybody
        /// who can reach the port can then read data and send commands.
        pub plaintext: bool = false;
        /// Serve `/metrics`, `/health` and the coordinator's status page on the port of `listen`
        /// plus this number; 0 disables them.
        pub metrics_port_offset: u16 = 0;
        /// A PEM file with a web server's certificate chain and its key. The pages then use HTTPS.
        pub metrics_tls: Option<PathBuf>;
        /// Allow serving the pages without `metrics_tls` on addresses other than loopback.
        /// `plaintext` allows that too.
        pub metrics_plaintext: bool = false;
        /// Further names under which the pages are served, such as an alias or a proxy's name.
        pub metrics_hosts: Vec<String> as Vec<Host> = Vec::new();
        /// The level of log lines on standard error: error, warn, info, debug or trace, and
        /// optionally MODULE=LEVEL after commas. The agent's instances use it too, unless they run
        /// your own `program`.
        pub log: String as LogLevel = "info".to_owned();
        /// The options of TCP sockets, also for its instances.
        pub tcp: TcpOptions = TcpOptions::default();
        /// A command that replaces the cluster file's `program` on this host, for example to use
        /// another path, a wrapper or extra arguments.
        pub program: Vec<String> = Vec::new();
    }
}

impl ConfigFile for AgentConfig {}
