//! The TOML files of clusters and agents, and those that agents write for their instances.
//!
//! An unknown key is an error with its line and the closest known key. The tables of keys in
//! `docs/operating/settings.md` are compared with [`ConfigFile::keys`] by a test.

mod agent;
mod cluster;
mod instance;
mod keys;
pub(crate) mod settings;
#[cfg(test)]
mod tests;
mod values;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use outrigger_node::Error;
use serde::de::DeserializeOwned;

pub use agent::AgentConfig;
pub use cluster::{ClusterConfig, describe_archive_error};
pub use instance::InstanceConfig;
pub(crate) use keys::Key;
pub use keys::key_help;

/// A configuration that is read from a file.
pub trait ConfigFile: DeserializeOwned {
    /// Describes the keys that the file may have.
    fn keys() -> Vec<Key>;

    /// Validates what the types cannot express.
    fn check(&self) -> Result<(), InvalidValue>;
}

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
pub fn read_config<C: ConfigFile>(path: &Path) -> Result<C, Error> {
    parse(path, &read_text(path)?)
}

fn read_text(path: &Path) -> Result<String, Error> {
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
    Ok(text)
}

fn line_of(text: &str, error: &toml::de::Error) -> usize {
    error.span().map_or(0, |span| keys::line_of(text, span.start))
}

fn parse<C: ConfigFile>(path: &Path, text: &str) -> Result<C, Error> {
    let error_at = |line, cause| Error::config(path, line, cause);
    let known = C::keys();
    let found = keys::find_keys(text, &known)
        .map_err(|error| error_at(line_of(text, &error), error.message().to_owned()))?;
    keys::reject_unknown(&found, &known).map_err(|(line, cause)| error_at(line, cause))?;

    let config: C = toml::from_str(text).map_err(|error| {
        let enclosing = error.span().and_then(|span| keys::innermost_at(&found, span.start));
        let key = enclosing.map_or_else(String::new, |key| format!("{}: ", key.name));
        error_at(line_of(text, &error), format!("{key}{}", error.message()))
    })?;

    config.check().map_err(|InvalidValue { key, cause }| {
        let place = found.iter().find(|found| found.path == key);
        let (line, name) = place.map_or((0, &key), |found| (found.line, &found.name));
        error_at(line, format!("{name}: {cause}"))
    })?;
    Ok(config)
}
