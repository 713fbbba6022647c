//! What the files of `recover -i` and `mirrors move -i` have in common: each line is one request,
//! `#` begins a comment, and an error names its line.

use std::fmt::Display;
use std::path::Path;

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
    let text = std::fs::read_to_string(path)
        .map_err(|cause| Error::file("cannot be read", path, cause))?;
    parse(&text).map_err(|error| Error::config(path, error.line, error.cause))
}

/// Returns the lines with their numbers, without comments and empty lines.
pub(super) fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines())
        .map(|(number, line)| (number, line.split('#').next().unwrap_or_default().trim()))
        .filter(|(_, line)| !line.is_empty())
}
