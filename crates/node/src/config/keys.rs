//! The keys of a configuration file: their names and lines, and suggestions for unknown ones.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

/// The lowest similarity, from 0 to 1, for the suggestion of a key.
const SIMILAR: f64 = 0.7;

/// A known key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its name, with the table that has it: `host.addresses`.
    pub name: &'static str,
    /// The type or unit of its value.
    pub unit: &'static str,
    /// Its default; empty if the key is required, `none` if it is optional.
    pub default: &'static str,
    /// Its description.
    pub meaning: &'static str,
}

/// The certificate directory, for every kind of process.
pub(super) const TLS: Key = Key {
    name: "tls",
    unit: "path",
    default: "none",
    meaning: "the certificate directory of the host, from `outrigger cert`; connections use \
              mutual TLS 1.3, and heartbeats are authenticated",
};

/// The permission to listen without a certificate.
pub(super) const PLAINTEXT: Key = Key {
    name: "plaintext",
    unit: "true or false",
    default: "false",
    meaning: "allow listening without `tls` on addresses other than loopback; everybody who can \
              reach the port can then read data and send commands",
};

/// Where a process serves its metrics.
pub(super) const METRICS_PORT_OFFSET: Key = Key {
    name: "metrics_port_offset",
    unit: "number",
    default: "0",
    meaning: "serve `/metrics`, `/health` and the coordinator's status page on the port of \
              `listen` plus this number; 0 disables them",
};

/// The certificate of the HTTP pages.
pub(super) const METRICS_TLS: Key = Key {
    name: "metrics_tls",
    unit: "path",
    default: "none",
    meaning: "a PEM file with a web server's certificate chain and its key; the pages then use \
              HTTPS",
};

/// Permission for HTTP pages without a certificate.
pub(super) const METRICS_PLAINTEXT: Key = Key {
    name: "metrics_plaintext",
    unit: "true or false",
    default: "false",
    meaning: "allow the pages without `metrics_tls` on addresses other than loopback; \
              `plaintext` allows that too",
};

/// Further names of the HTTP pages.
pub(super) const METRICS_HOSTS: Key = Key {
    name: "metrics_hosts",
    unit: "list of text",
    default: "[]",
    meaning: "further names under which the pages are served, such as an alias or a proxy's name",
};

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
    collect(DeTable::parse(text)?.get_ref(), ("", ""), (text, known), &mut all);
    all.sort_by_key(|found| found.line);
    Ok(all)
}

fn collect(
    table: &DeTable<'_>,
    (names, places): (&str, &str),
    context: (&str, &[Key]),
    all: &mut Vec<FoundKey>,
) {
    for (key, value) in table {
        let name = format!("{names}{}", key.get_ref());
        let place = format!("{places}{}", key.get_ref());
        let (text, known) = context;
        let line = line_of(text, key.span().start);
        let below = format!("{name}.");
        if known.iter().any(|key| key.name.starts_with(&below)) {
            match value.get_ref() {
                DeValue::Table(table) => {
                    collect(table, (&below, &format!("{place}.")), context, all);
                }
                DeValue::Array(entries) => {
                    for (at, entry) in entries.iter().enumerate() {
                        if let DeValue::Table(table) = entry.get_ref() {
                            collect(table, (&below, &format!("{place}[{at}].")), context, all);
                        }
                    }
                }
                _ => {}
            }
        }
        all.push(FoundKey { name, path: place, line, value: value.span() });
    }
}

/// Returns the innermost key whose value contains the byte at `at`.
pub(super) fn innermost_at(found: &[FoundKey], at: usize) -> Option<&FoundKey> {
    let holding = found.iter().filter(|found| found.value.contains(&at));
    holding.min_by_key(|found| found.value.len())
}

/// Returns the line of the byte at `at`, counted from 1.
pub(super) fn line_of(text: &str, at: usize) -> usize {
    text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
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

/// Returns the most similar name, if one is similar enough.
pub fn closest<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let scored = names.into_iter().map(|known| (strsim::jaro_winkler(name, known), known));
    let best = scored.max_by(|(one, _), (other, _)| one.total_cmp(other));
    best.filter(|(similarity, _)| *similarity >= SIMILAR).map(|(_, known)| known)
}

/// Splits a name into its tables, with the last dot, and its last part.
fn split(name: &str) -> (&str, &str) {
    name.rfind('.').map_or(("", name), |dot| name.split_at(dot + 1))
}
