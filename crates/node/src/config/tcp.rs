//! The table `tcp`: options of TCP sockets. `outrigger_net::transport::TcpOptions` describes their
//! effects.

use outrigger_net::transport::TcpOptions;
use serde::Deserialize;

use super::Key;
use super::instance::check_range;

/// [`TcpOptions`] in a configuration file. All keys are optional.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TcpConfig {
    send_buffer_bytes: u32,
    receive_buffer_bytes: u32,
    unsent_bytes: u32,
    user_timeout_ms: u32,
    keepalive_ms: u32,
    multipath: bool,
}

impl Default for TcpConfig {
    fn default() -> Self {
        let sockets = TcpOptions::default();
        Self {
            send_buffer_bytes: sockets.send_buffer_bytes,
            receive_buffer_bytes: sockets.receive_buffer_bytes,
            unsent_bytes: sockets.unsent_bytes,
            user_timeout_ms: sockets.user_timeout_millis,
            keepalive_ms: sockets.keepalive_millis,
            multipath: sockets.multipath,
        }
    }
}

impl From<TcpConfig> for TcpOptions {
    fn from(config: TcpConfig) -> Self {
        Self {
            send_buffer_bytes: config.send_buffer_bytes,
            receive_buffer_bytes: config.receive_buffer_bytes,
            unsent_bytes: config.unsent_bytes,
            user_timeout_millis: config.user_timeout_ms,
            keepalive_millis: config.keepalive_ms,
            multipath: config.multipath,
        }
    }
}

/// The key of the table.
pub(super) const KEY: Key = Key {
    name: "tcp",
    unit: "table",
    default: "none",
    meaning: "options of TCP sockets: see \"Sockets\"",
};

impl TcpConfig {
    /// Returns the table as TOML, for the configuration of an instance.
    pub fn to_toml(self) -> String {
        let Self { send_buffer_bytes, receive_buffer_bytes, unsent_bytes, .. } = self;
        let Self { user_timeout_ms, keepalive_ms, multipath, .. } = self;
        format!(
            "{{ send_buffer_bytes = {send_buffer_bytes}, receive_buffer_bytes = {receive_buffer_bytes}, \
             unsent_bytes = {unsent_bytes}, user_timeout_ms = {user_timeout_ms}, \
             keepalive_ms = {keepalive_ms}, multipath = {multipath} }}"
        )
    }

    /// Refuses values that would close healthy connections.
    pub(crate) fn check(&self) -> Result<(), (&'static str, String)> {
        if self.user_timeout_ms > 0 {
            check_range("tcp", u64::from(self.user_timeout_ms), 1_000, 3_600_000)?;
        }
        Ok(())
    }
}
