//! The TOML configuration files of clusters, agents, coordinators and instances.
//!
//! An unknown key is an error with its line and the closest known key. Names end with their unit:
//! `_ms`, `_bytes`. `docs/operations.md` shows the tables of keys, and a test compares them:
//! [`ClusterConfig::KEYS`], [`AgentConfig::KEYS`], [`InstanceConfig::KEYS`],
//! [`CoordinatorConfig::KEYS`].

mod agent;
pub(crate) mod archive;
mod cluster;
mod coordinator;
mod identity;
mod instance;
mod keys;
mod tcp;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::error::Error;

pub use agent::AgentConfig;
pub use archive::parse_retention;
pub use cluster::ClusterConfig;
pub use coordinator::CoordinatorConfig;
pub use identity::IdentityConfig;
pub use instance::{CompressKey, InstanceConfig};
pub use keys::{Key, closest, key_help};
pub use tcp::TcpConfig;

/// A configuration that is read from a file.
pub trait ConfigFile: DeserializeOwned {
    /// All its keys.
    const KEYS: &'static [Key];

    /// Validates what the types cannot express.
    fn check(&self) -> Result<(), InvalidValue>;
}

/// An invalid value.
pub struct InvalidValue {
    /// The key; in a list of tables with the index of the entry: `host[2].addresses`.
    key: String,
    /// The problem, with the expected value.
    cause: String,
}

impl<K: Into<String>> From<(K, String)> for InvalidValue {
    fn from((key, cause): (K, String)) -> Self {
        Self { key: key.into(), cause }
    }
}

/// The largest accepted file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a configuration.
///
/// # Errors
/// The file cannot be read, or is invalid.
pub fn read<C: ConfigFile>(path: &Path) -> Result<C, Error> {
    let unreadable = |cause| Error::file("cannot be read", path, cause);
    let mut text = String::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text).map_err(unreadable)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(Error::path(
            path,
            "is larger than 1 MiB",
            "check that it is a configuration file",
        ));
    }
    parse(path, &text)
}

fn parse<C: ConfigFile>(path: &Path, text: &str) -> Result<C, Error> {
    let wrong = |line, cause| Error::config(path, line, cause);
    let line_of =
        |error: &toml::de::Error| error.span().map_or(0, |span| keys::line_of(text, span.start));
    let found = keys::find_keys(text, C::KEYS)
        .map_err(|error| wrong(line_of(&error), error.message().to_owned()))?;
    keys::reject_unknown(&found, C::KEYS).map_err(|(line, cause)| wrong(line, cause))?;
    let config: C = toml::from_str(text).map_err(|error| {
        let holding = error.span().and_then(|span| keys::innermost_at(&found, span.start));
        let key = holding.map_or_else(String::new, |key| format!("{}: ", key.name));
        wrong(line_of(&error), format!("{key}{}", error.message()))
    })?;
    config.check().map_err(|InvalidValue { key, cause }| {
        let place = found.iter().find(|found| found.path == key);
        let (line, name) = place.map_or((0, &key), |found| (found.line, &found.name));
        wrong(line, format!("{name}: {cause}"))
    })?;
    Ok(config)
}
