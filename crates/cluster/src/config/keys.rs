//! The keys of a configuration file: their names and lines, and suggestions for unknown ones.

use std::ops::Range;

use outrigger_node::internals::settings::{Setting, closest};
use toml::de::{DeTable, DeValue};

/// A known key.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its name, with the table that has it: `host.addresses`.
    pub name: &'static str,
    /// The type or unit of its value.
    pub unit: &'static str,
    /// Its default; empty if the key is required, `none` if it is optional.
    pub default: String,
    pub meaning: &'static str,
}

pub(super) fn key(
    name: &'static str,
    unit: &'static str,
    default: &str,
    meaning: &'static str,
) -> Key {
    Key { name, unit, default: default.to_owned(), meaning }
}

impl From<Setting> for Key {
    fn from(setting: Setting) -> Self {
        let text = setting.text(setting.default);
        let default = if text.parse::<u64>().is_ok() { text } else { format!("{text:?}") };
        Self { name: setting.name, unit: setting.unit, default, meaning: setting.meaning }
    }
}

/// Returns the description of the keys for a command's help.
pub fn key_help(keys: &[Key]) -> String {
    let lines = keys.iter().map(|Key { name, unit, default, meaning }| {
        let default = if default.is_empty() {
            "must be given".to_owned()
        } else {
            format!("default {default}")
        };
        format!("  {name} ({unit}; {default})\n      {meaning}\n")
    });
    format!("Keys of the configuration, in TOML:\n{}", lines.collect::<String>())
}

/// A key in a file.
pub(super) struct FoundKey {
    /// Its name, with the tables that have it: `host.addresses`.
    pub(super) name: String,
    /// The same, with the index of the entry in each list of tables: `host[2].addresses`.
    pub(super) path: String,
    /// The line, counted from 1.
    pub(super) line: usize,
    /// The byte range of its value.
    value: Range<usize>,
}

/// Returns the keys of a file, by line. Keys in unknown tables are left out.
pub(super) fn find_keys(text: &str, known: &[Key]) -> Result<Vec<FoundKey>, toml::de::Error> {
    let mut all = Vec::new();
    collect(DeTable::parse(text)?.get_ref(), "", "", text, known, &mut all);
    all.sort_by_key(|found| found.line);
    Ok(all)
}

fn collect(
    table: &DeTable<'_>,
    name_prefix: &str,
    path_prefix: &str,
    text: &str,
    known: &[Key],
    all: &mut Vec<FoundKey>,
) {
    for (key, value) in table {
        let name = format!("{name_prefix}{}", key.get_ref());
        let path = format!("{path_prefix}{}", key.get_ref());
        let line = line_of(text, key.span().start);
        let below = format!("{name}.");

        if known.iter().any(|key| key.name.starts_with(&below)) {
            match value.get_ref() {
                DeValue::Table(table) => {
                    collect(table, &below, &format!("{path}."), text, known, all);
                }
                DeValue::Array(entries) => {
                    for (index, entry) in entries.iter().enumerate() {
                        if let DeValue::Table(table) = entry.get_ref() {
                            collect(table, &below, &format!("{path}[{index}]."), text, known, all);
                        }
                    }
                }
                _ => {}
            }
        }

        all.push(FoundKey { name, path, line, value: value.span() });
    }
}

/// Returns the innermost key whose value contains the byte at `offset`.
pub(super) fn innermost_at(found: &[FoundKey], offset: usize) -> Option<&FoundKey> {
    let enclosing = found.iter().filter(|found| found.value.contains(&offset));
    enclosing.min_by_key(|found| found.value.len())
}

/// Returns the line of the byte at `offset`, counted from 1.
pub(super) fn line_of(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Fails on the first unknown key.
pub(super) fn reject_unknown(found: &[FoundKey], known: &[Key]) -> Result<(), (usize, String)> {
    let is_known = |name: &str| {
        let rest = |key: &Key| key.name.strip_prefix(name);
        known.iter().filter_map(rest).any(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    let Some(unknown) = found.iter().find(|found| !is_known(&found.name)) else { return Ok(()) };

    let (table, name) = split(&unknown.name);
    // The names that are valid there: keys, and the first part of tables.
    let mut names: Vec<&str> = known
        .iter()
        .filter_map(|key| key.name.strip_prefix(table))
        .map(|rest| rest.split_once('.').map_or(rest, |(first, _)| first))
        .collect();
    names.dedup();

    let hint = match closest(name, names.iter().copied()) {
        Some(closest) => format!("did you mean {table}{closest}?"),
        None => format!("the keys are {}", names.join(", ")),
    };
    Err((unknown.line, format!("unknown key {}; {hint}", unknown.name)))
}

/// Splits a name into its tables, with the last dot, and its last part.
fn split(name: &str) -> (&str, &str) {
    name.rfind('.').map_or(("", name), |dot| name.split_at(dot + 1))
}
