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
    let entries: String = keys.iter().map(help_entry).collect();
    format!("Keys of the configuration, in TOML:\n{entries}")
}

fn help_entry(key: &Key) -> String {
    let Key { name, unit, default, meaning } = key;
    let default =
        if default.is_empty() { "must be given".to_owned() } else { format!("default {default}") };
    format!("  {name} ({unit}; {default})\n      {meaning}\n")
}

/// A key in a file.
pub(super) struct FoundKey {
    /// Its name, with the tables that have it: `host.addresses`.
    pub(super) name: String,
    /// The same, with the index of the entry in each list of tables: `host[2].addresses`.
    path: String,
    /// The line, counted from 1.
    pub(super) line: usize,
    /// The byte range of its value.
    value: Range<usize>,
}

/// The keys that a file has, in the order of their lines. They let an error name its key and line.
pub(super) struct FileKeys(Vec<FoundKey>);

impl FileKeys {
    /// Finds the keys in a text. Those inside unknown tables are left out.
    pub(super) fn find(text: &str, known: &[Key]) -> Result<Self, toml::de::Error> {
        let mut collector = KeyCollector { text, known, found: Vec::new() };
        collector.add_table(DeTable::parse(text)?.get_ref(), "", "");
        collector.found.sort_by_key(|found| found.line);
        Ok(Self(collector.found))
    }

    /// Returns the key with a path such as `host[2].addresses`.
    pub(super) fn get(&self, path: &str) -> Option<&FoundKey> {
        self.0.iter().find(|found| found.path == path)
    }

    /// Returns the innermost key whose value contains the byte at `offset`.
    pub(super) fn innermost_at(&self, offset: usize) -> Option<&FoundKey> {
        let enclosing = self.0.iter().filter(|found| found.value.contains(&offset));
        enclosing.min_by_key(|found| found.value.len())
    }

    pub(super) fn first_unknown(&self, known: &[Key]) -> Option<&FoundKey> {
        self.0.iter().find(|found| !is_key(&found.name, known) && !is_table(&found.name, known))
    }
}

/// Walks the tables of a file.
struct KeyCollector<'a> {
    text: &'a str,
    known: &'a [Key],
    found: Vec<FoundKey>,
}

impl KeyCollector<'_> {
    fn add_table(&mut self, table: &DeTable<'_>, name_prefix: &str, path_prefix: &str) {
        for (key, value) in table {
            let name = format!("{name_prefix}{}", key.get_ref());
            let path = format!("{path_prefix}{}", key.get_ref());
            if is_table(&name, self.known) {
                self.add_nested(value.get_ref(), &name, &path);
            }

            let line = line_of(self.text, key.span().start);
            self.found.push(FoundKey { name, path, line, value: value.span() });
        }
    }

    /// Adds the keys inside a value, if it is a table or a list of tables.
    fn add_nested(&mut self, value: &DeValue<'_>, name: &str, path: &str) {
        let name_prefix = format!("{name}.");
        match value {
            DeValue::Table(table) => self.add_table(table, &name_prefix, &format!("{path}.")),
            DeValue::Array(entries) => {
                for (index, entry) in entries.iter().enumerate() {
                    if let DeValue::Table(table) = entry.get_ref() {
                        self.add_table(table, &name_prefix, &format!("{path}[{index}]."));
                    }
                }
            }
            _ => {}
        }
    }
}

fn is_key(name: &str, known: &[Key]) -> bool {
    known.iter().any(|key| key.name == name)
}

/// Returns whether a table of this name has known keys.
fn is_table(name: &str, known: &[Key]) -> bool {
    let prefix = format!("{name}.");
    known.iter().any(|key| key.name.starts_with(&prefix))
}

/// Returns the line of the byte at `offset`, counted from 1.
pub(super) fn line_of(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Suggests the known key that is closest to an unknown one, or else lists the keys of its table.
pub(super) fn suggest(unknown: &str, known: &[Key]) -> String {
    let (table_prefix, name) =
        unknown.rfind('.').map_or(("", unknown), |dot| unknown.split_at(dot + 1));

    // The valid names in that table are its keys, and the tables inside it.
    let mut names: Vec<&str> = known
        .iter()
        .filter_map(|key| key.name.strip_prefix(table_prefix))
        .map(|rest| rest.split_once('.').map_or(rest, |(first, _)| first))
        .collect();
    names.dedup();

    match closest(name, names.iter().copied()) {
        Some(closest) => format!("did you mean {table_prefix}{closest}?"),
        None => format!("the keys are {}", names.join(", ")),
    }
}
