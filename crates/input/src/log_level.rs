//! Log levels, and the directives of `tracing` that set them for single modules.

use serde::Deserializer;
use tracing_subscriber::filter::{LevelFilter, Targets};

use crate::error::ValueError;
use crate::format::{Format, read_string};
use crate::variable::variable;

const EXPECTED: &str = "use error, warn, info, debug, trace or off, or MODULE=LEVEL";

/// A level, or directives that are separated by commas, as in `info,outrigger_wal=debug`.
#[derive(Debug)]
pub struct LogLevel;

impl LogLevel {
    /// Returns the filter of a program: that of `RUST_LOG` if it is set, and otherwise `configured`.
    ///
    /// # Errors
    /// The chosen one is invalid.
    pub fn filter(configured: &str) -> Result<Targets, ValueError> {
        let Some(given) = variable("RUST_LOG") else { return parse(configured) };
        parse(&given.to_string_lossy())
            .map_err(|cause| ValueError::new(format_args!("RUST_LOG: {cause}")))
    }
}

fn parse(text: &str) -> Result<Targets, ValueError> {
    // Without a default, directives for other modules would silence our warnings and errors.
    let mut filter = Targets::new().with_default(LevelFilter::WARN);

    for directive in text.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let invalid = || ValueError::new(format_args!("{directive:?} is no level; {EXPECTED}"));
        filter = match directive.split_once('=') {
            Some((module, level)) => {
                filter.with_target(module.trim(), parse_level(level).ok_or_else(invalid)?)
            }
            // `tracing` takes every unknown word for a module, also a misspelled level.
            None if directive.contains(['_', ':']) || directive == "outrigger" => {
                filter.with_target(directive, LevelFilter::TRACE)
            }
            None => filter.with_default(parse_level(directive).ok_or_else(invalid)?),
        };
    }

    // On most machines, `lsm-tree` warns at every start that large filters may not fit its cache.
    // It pins those of level 0, and partitions those of the deep levels, where the rows are.
    if !text.contains("lsm_tree") && filter.default_level() > Some(LevelFilter::ERROR) {
        filter = filter.with_target("lsm_tree::tree", LevelFilter::ERROR);
    }
    Ok(filter)
}

fn parse_level(text: &str) -> Option<LevelFilter> {
    Some(text.trim()).filter(|text| !text.is_empty())?.parse().ok()
}

impl Format for LogLevel {
    type Value = String;

    fn unit() -> String {
        "level".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
        read_string(input, "a level, such as \"info\"")
    }

    fn check(text: &String) -> Result<(), ValueError> {
        parse(text).map(drop)
    }

    fn show(text: &String) -> String {
        format!("{text:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_level_silences_warnings() {
        for text in ["", "WARN", "my_app", "my_app=debug", " hyper = off ,"] {
            assert_eq!(parse(text).unwrap().default_level(), Some(LevelFilter::WARN), "{text}");
        }
        assert_eq!(parse("a=info, off").unwrap().default_level(), Some(LevelFilter::OFF));

        for wrong in ["warning", "verbose", "info debug", "a=loud", "a="] {
            assert!(parse(wrong).unwrap_err().to_string().contains("is no level"), "{wrong}");
        }
    }
}
