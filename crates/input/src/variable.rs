//! Environment variables. An empty one counts as not set, because templates and container
//! definitions leave it so when they have no value.

use std::ffi::OsString;

/// Returns the value of a variable, unless it is empty.
#[must_use]
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns the name for clap's `env`, which would take an empty variable for an empty value.
#[must_use]
pub fn unless_empty(name: &'static str) -> Option<&'static str> {
    match std::env::var_os(name) {
        Some(value) if value.is_empty() => None,
        _ => Some(name),
    }
}
