//! Configuration files in TOML. An error names its key and its line.

use std::path::Path;

use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};

use crate::error::{FileError, InvalidKey};
use crate::text::{line_at, read_text};

/// A [`Table`](crate::Table) that is a whole file.
pub trait ConfigFile: DeserializeOwned {
    /// Checks what concerns more than one value.
    ///
    /// # Errors
    /// The key that is to blame.
    fn check(&self) -> Result<(), InvalidKey> {
        Ok(())
    }
}

/// Reads a configuration.
///
/// # Errors
/// The file cannot be read, or is invalid.
pub fn read_config<C: ConfigFile>(path: &Path) -> Result<C, FileError> {
    parse_config(path, &read_text(path)?)
}

/// Parses the text of the file at `path`.
///
/// # Errors
/// The first fault of its syntax, its keys or its values.
pub fn parse_config<C: ConfigFile>(path: &Path, text: &str) -> Result<C, FileError> {
    let line_of = |offset| line_at(text.as_bytes(), offset);

    // The parser's own report would quote the line, which may hold a password.
    let document = DeTable::parse(text).map_err(|error| {
        let line = error.span().map(|span| line_of(span.start));
        let hint = line.and_then(|line| lookalike(text.lines().nth(line - 1)?)).unwrap_or_default();
        FileError::invalid(path, line, format_args!("{}{hint}", error.message()))
    })?;

    let config =
        C::deserialize(toml::de::Deserializer::from(document.clone())).map_err(|error| {
            // A missing key has the position of the whole file.
            let span = error.span().filter(|span| *span != document.span());
            FileError::invalid(path, span.map(|span| line_of(span.start)), error.message())
        })?;

    config.check().map_err(|InvalidKey { key, cause }| {
        // There is no line if the file leaves the key out, and its default is not allowed here.
        let line = position_of(document.get_ref(), &key).map(line_of);
        let name: Vec<_> = key.split('.').map(|part| split_index(part).0).collect();
        FileError::invalid(path, line, format_args!("{}: {cause}", name.join(".")))
    })?;
    Ok(config)
}

/// Points out a character that word processors and web pages put in place of a quote or a space.
fn lookalike(line: &str) -> Option<String> {
    let found =
        line.chars().find(|character| "“”„‘’\u{A0}\u{200B}\u{FEFF}".contains(*character))?;
    Some(format!(
        "; the line has the character {found:?} (U+{:04X}), where TOML needs plain quotes and spaces",
        u32::from(found)
    ))
}

/// Returns the offset of a key with a path such as `host[2].addresses`.
fn position_of(table: &DeTable<'_>, path: &str) -> Option<usize> {
    let Some((first, rest)) = path.split_once('.') else {
        return Some(table.get_key_value(path)?.0.span().start);
    };

    let (name, index) = split_index(first);
    let value = match (table.get(name)?.get_ref(), index) {
        (DeValue::Array(entries), Some(index)) => entries.get(index)?.get_ref(),
        (value, _) => value,
    };
    position_of(value.as_table()?, rest)
}

/// Splits `host[2]` into the name and the index.
fn split_index(part: &str) -> (&str, Option<usize>) {
    match part.strip_suffix(']').and_then(|part| part.split_once('[')) {
        Some((name, index)) => (name, index.parse().ok()),
        None => (part, None),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;
    use crate::{AddressList, Table};

    crate::table! {
        #[derive(Debug)]
        struct Inner {
            /// A time.
            wait: Duration = Duration::from_secs(1), in Duration::from_millis(1)..=Duration::from_secs(9);
            /// A path.
            dir: Option<PathBuf>;
        }
    }

    crate::table! {
        #[derive(Debug)]
        struct Outer {
            /// Addresses.
            peers: Vec<String> as AddressList;
        }
        flatten {
            inner: Inner = Inner::defaults();
        }
    }

    impl ConfigFile for Outer {}

    fn parse(text: &str) -> Result<Outer, String> {
        parse_config(Path::new("f"), text).map_err(|error| error.to_string())
    }

    #[test]
    fn an_error_names_its_key_and_line_also_in_a_flattened_table() {
        for (line, expected) in [
            ("wait = 3", "wait: invalid type: integer `3`, expected a duration with its unit"),
            ("wait = '0s'", "wait: 0s is not between 1ms and 9s"),
            ("dir = '~/a'", "dir: the path begins with `~`"),
            ("wiat = '1s'", "unknown key wiat; did you mean wait?"),
        ] {
            let error = parse(&format!("peers = 'a:1'\r\n\r\n{line}\r\n")).unwrap_err();
            assert!(error.starts_with(&format!("f: line 3: {expected}")), "{error}");
        }
        assert_eq!(parse("wait = '1s'").unwrap_err(), "f: missing field `peers`");
        assert!(parse("peers = “a:1”").unwrap_err().contains("U+201C"));
    }

    #[test]
    fn values_that_a_program_sets_get_the_same_checks() {
        let mut config = parse("peers = 'a:1, b:2'").unwrap();
        assert_eq!(config.peers, ["a:1", "b:2"]);
        assert_eq!(config.check_values(), Ok(()));

        config.inner.wait = Duration::ZERO;
        assert_eq!(config.check_values().unwrap_err().key, "wait");
    }
}
