//! What the files of `recover -i` and `mirrors move -i` have in common: each line is one request,
//! a word that begins with `#` begins a comment, and an error names its line.
//!
//! A request consists of places, whose fields are separated by `|` and end with a data directory.
//! That may have spaces. If it could be misread, it is written in quotes, as a string of JSON.

use std::fmt::Display;
use std::path::Path;

use anyhow::{Context, ensure};
use outrigger_input::{parse_absolute, read_text};

use crate::Error;

/// Why a line of an input file is invalid.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line}: {cause}")]
pub(super) struct LineError {
    /// Counted from 1.
    pub(super) line: usize,
    pub(super) cause: String,
}

impl LineError {
    pub(super) fn new(line: usize, cause: impl Display) -> Self {
        Self { line, cause: cause.to_string() }
    }
}

/// Reads a file, and parses its text with `parse`.
pub(super) fn read<T>(path: &Path, parse: fn(&str) -> Result<T, LineError>) -> Result<T, Error> {
    parse(&read_text(path)?).map_err(|error| Error::config(path, error.line, error.cause))
}

/// Returns the lines that hold a request, with their numbers.
pub(super) fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// The fields of a place.
pub(super) struct Place<'a> {
    pub(super) fields: Vec<&'a str>,
    pub(super) data_dir: String,
}

/// Splits a line into its places. `form` describes one, for an error.
pub(super) fn places<'a>(mut line: &'a str, form: &str) -> anyhow::Result<Vec<Place<'a>>> {
    let mut places = Vec::new();
    while !line.is_empty() && !line.starts_with('#') {
        let mut fields = Vec::new();
        while !line.starts_with(['/', '"']) {
            let (field, rest) = line
                .split_once('|')
                .with_context(|| format!("give {form}, with a directory that begins with '/'"))?;
            fields.push(field.trim());
            line = rest.trim_start();
        }

        let (data_dir, rest) = split_path(line)?;
        places.push(Place { fields, data_dir: parse_absolute(&data_dir)? });
        line = rest.trim_start();
    }
    Ok(places)
}

/// Returns the path at the start of `text`, and what follows it.
fn split_path(text: &str) -> anyhow::Result<(String, &str)> {
    if text.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(text).into_iter();
        let path = strings.next().and_then(Result::ok).context("the quotes of a path are wrong")?;
        return Ok((path, &text[strings.byte_offset()..]));
    }

    // A path without quotes ends before a comment, or before the first word of the next place.
    let ends_path = |(offset, _): &(usize, &str)| {
        let word = text[*offset..].split_whitespace().next().unwrap_or_default();
        word.starts_with('#') || word.contains('|')
    };
    let end = text.match_indices(char::is_whitespace).find(ends_path);
    let (path, rest) = text.split_at(end.map_or(text.len(), |(offset, _)| offset));
    ensure!(!path.contains(['|', '\t']), "put a path with `|` or a tab in double quotes");
    Ok((path.to_owned(), rest))
}

/// Returns a data directory as these files have it.
pub(super) fn format_path(path: &str) -> String {
    if path.contains(|character: char| character.is_whitespace() || character == '|') {
        serde_json::Value::from(path).to_string()
    } else {
        path.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(line: &str) -> Vec<String> {
        places(line, "").unwrap().into_iter().map(|place| place.data_dir).collect()
    }

    #[test]
    fn every_data_directory_reads_back() {
        for path in ["/d", "/disk 1/a", "/disk#2", "/a #b", "/a|b", "/it's \"x\"", "/a\\b", "/a\nb"]
        {
            let written = format_path(path);
            assert_eq!(paths(&format!("h|1|{written} h|2|{written} # c|d")), [path, path]);
        }
    }

    #[test]
    fn a_path_with_spaces_needs_no_quotes() {
        assert_eq!(paths("h | 1 | /disk 1/a#b  h|2|/disk 2/c # d"), ["/disk 1/a#b", "/disk 2/c"]);
    }
}
