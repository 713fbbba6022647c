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

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use outrigger_node::Error;
use serde::de::DeserializeOwned;

use self::keys::FileKeys;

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

/// A value that has the right type, but is not allowed.
pub struct InvalidValue {
    /// The key. In a list of tables it includes the index of the entry: `host[2].addresses`.
    key: String,
    /// What is wrong, and what is expected.
    cause: String,
}

impl InvalidValue {
    fn new(key: impl Into<String>, cause: impl Display) -> Self {
        Self { key: key.into(), cause: cause.to_string() }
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
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text))
        .map_err(|cause| Error::file("cannot be read", path, cause))?;

    if text.len() as u64 > MAX_FILE_BYTES {
        let advice = "check that it is a configuration file";
        return Err(Error::path(path, "is larger than 1 MiB", advice));
    }
    Ok(text)
}

/// Checks the syntax, the keys, the types and the values in turn, and reports the first error.
fn parse<C: ConfigFile>(path: &Path, text: &str) -> Result<C, Error> {
    let known = C::keys();
    let found = FileKeys::find(text, &known)
        .map_err(|error| Error::config(path, line_of(text, &error), error.message()))?;

    if let Some(unknown) = found.first_unknown(&known) {
        let hint = keys::suggest(&unknown.name, &known);
        let cause = format!("unknown key {}; {hint}", unknown.name);
        return Err(Error::config(path, unknown.line, cause));
    }

    let config: C = toml::from_str(text).map_err(|error| {
        // The parser's message does not say which key has the wrong type.
        let enclosing = error.span().and_then(|span| found.innermost_at(span.start));
        let key = enclosing.map_or_else(String::new, |key| format!("{}: ", key.name));
        Error::config(path, line_of(text, &error), format!("{key}{}", error.message()))
    })?;

    config.check().map_err(|InvalidValue { key, cause }| match found.get(&key) {
        Some(found) => Error::config(path, found.line, format!("{}: {cause}", found.name)),
        // The file leaves the key out, and its default is not allowed here.
        None => Error::config(path, Error::NO_LINE, format!("{key}: {cause}")),
    })?;
    Ok(config)
}

fn line_of(text: &str, error: &toml::de::Error) -> usize {
    error.span().map_or(Error::NO_LINE, |span| keys::line_of(text, span.start))
}
