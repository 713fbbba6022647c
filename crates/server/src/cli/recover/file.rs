//! The file format of `outrigger recover -i`: which instances to recover, how, and where.
//!
//! A line is `[I|F|][HOST|]ADDRESS|PORT|DATADIR`, optionally followed by a blank and the new
//! place in the same form, without the letter. The letter selects the mode: I incremental, F full;
//! without one it is chosen automatically. Naming the same place twice means full, in place. Empty
//! lines and `#` comments are skipped.
//!
//! An error names its line. A duplicate instance or place is refused with both line numbers.

use anyhow::{anyhow, bail};
use outrigger_cluster::internals::admin::RecoverMode;
use outrigger_cluster::internals::placement::InstanceLocation;
use outrigger_input::Host;

use crate::cli::input_file::{self, LineError, Place};

const FORM: &str = "[HOST|]ADDRESS|PORT|DATADIR";

/// A line of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    /// The line number, from 1.
    pub(super) line: usize,
    pub(super) mode: RecoverMode,
    /// Where the failed instance is now.
    pub(super) failed: Location,
    /// Where it is rebuilt; `None` if it is recovered in place.
    pub(super) target: Option<Location>,
}

impl Entry {
    /// Returns whether this line would put its instance in a place that `other` names.
    fn moves_to_place_of(&self, other: &Self) -> bool {
        self.target
            .as_ref()
            .is_some_and(|target| other.target.as_ref() == Some(target) || other.failed == *target)
    }
}

/// A place as written in the file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Location {
    pub(super) host: Option<String>,
    pub(super) address: String,
    pub(super) port: u16,
    pub(super) data_dir: String,
}

impl Location {
    /// Returns whether this is the given place. The address may also be the name of the host.
    pub(super) fn matches(&self, place: &InstanceLocation) -> bool {
        let host_matches = self.host.as_ref().is_none_or(|host| *host == place.host);
        let address_matches = self.address == place.address || self.address == place.host;
        host_matches
            && address_matches
            && self.port == place.port
            && self.data_dir == place.data_dir
    }
}

pub(super) fn parse(text: &str) -> Result<Vec<Entry>, LineError> {
    let mut entries: Vec<Entry> = Vec::new();
    for (number, line) in input_file::lines(text) {
        let entry = parse_entry(number, line).map_err(|cause| LineError::new(number, cause))?;
        check_unique(&entry, &entries).map_err(|cause| LineError::new(number, cause))?;
        entries.push(entry);
    }
    Ok(entries)
}

fn check_unique(entry: &Entry, earlier: &[Entry]) -> anyhow::Result<()> {
    for other in earlier {
        if other.failed == entry.failed {
            bail!("names the same instance as line {}", other.line);
        }
        if entry.moves_to_place_of(other) || other.moves_to_place_of(entry) {
            bail!("names the same place as line {}", other.line);
        }
    }
    Ok(())
}

fn parse_entry(line: usize, text: &str) -> anyhow::Result<Entry> {
    let mut places = input_file::places(text, FORM)?.into_iter();
    let (Some(mut first), second, None) = (places.next(), places.next(), places.next()) else {
        bail!("has more than two places");
    };

    let letter = match first.fields[..] {
        [letter @ ("I" | "i" | "F" | "f" | "D" | "d"), _, _, ..] => {
            first.fields.remove(0);
            letter
        }
        _ => "I",
    };
    let mode = match letter {
        "F" | "f" => RecoverMode::Full,
        // Files from WarehousePG may have this letter, which would otherwise pass for a host.
        "D" | "d" => bail!(
            "the mode D is not supported; use F, which skips the data that the instance already has"
        ),
        _ => RecoverMode::Auto,
    };

    let failed = parse_location(first)?;
    let target = second.map(parse_location).transpose()?;
    match target {
        // As in WarehousePG, naming the same place twice means full, in place.
        Some(target) if target == failed => {
            Ok(Entry { line, mode: RecoverMode::Full, failed, target: None })
        }
        target => Ok(Entry { line, mode, failed, target }),
    }
}

fn parse_location(Place { fields, data_dir }: Place<'_>) -> anyhow::Result<Location> {
    let (host, address, port) = match fields[..] {
        [address, port] => (None, address, port),
        [host, address, port] => (Some(host.to_owned()), address, port),
        _ => bail!("give {FORM}"),
    };

    let port = port.parse().map_err(|_| anyhow!("{port:?} is not a port"))?;
    Ok(Location { host, address: Host::parse(address)?, port, data_dir })
}

/// Formats a place as it is written in the file.
pub(super) fn format_place(place: &InstanceLocation) -> String {
    let data_dir = input_file::format_path(&place.data_dir);
    format!("{}|{}|{}|{data_dir}", place.host, place.address, place.port)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(line: &str) -> Entry {
        parse(line).unwrap().remove(0)
    }

    #[test]
    fn a_line_names_instance_mode_and_target() {
        let plain = one("sdw1|6000|/d/gpseg0");
        assert_eq!((plain.mode, &plain.target), (RecoverMode::Auto, &None));
        assert_eq!(one("i|sdw1|6000|/d/gpseg0").failed, plain.failed);
        let moved = one("F|h|10.0.0.1|6000|/d/gpseg0 h2|10.0.0.2|6001|/e/gpseg0 # away");
        assert_eq!(moved.mode, RecoverMode::Full);
        assert_eq!(moved.target.unwrap().host.as_deref(), Some("h2"));
    }

    #[test]
    fn naming_the_same_place_twice_means_full_in_place() {
        let entry = one("sdw1|6000|/d/gpseg0 sdw1|6000|/d/gpseg0");
        assert_eq!((entry.mode, entry.target), (RecoverMode::Full, None));
    }

    #[test]
    fn duplicates_are_refused_with_both_line_numbers() {
        let twice = parse("a|1|/x\n\n# two\na|1|/x\n").unwrap_err();
        assert_eq!(twice, LineError::new(4, "names the same instance as line 1"));
        let target = parse("a|1|/x c|1|/x\nb|1|/x c|1|/x\n").unwrap_err();
        assert_eq!(target, LineError::new(2, "names the same place as line 1"));
        let reused = parse("a|1|/x b|1|/x\nb|1|/x\n").unwrap_err();
        assert_eq!(reused, LineError::new(2, "names the same place as line 1"));
    }

    #[test]
    fn a_parse_error_names_the_line() {
        for wrong in ["a|b", "a|x|/d", "a|1|d", "|1|/d", "a|1|/d b|1|/d c|1|/d", "D|a|1|/d"] {
            assert_eq!(parse(&format!("\n{wrong}")).unwrap_err().line, 2, "{wrong}");
        }
    }

    #[test]
    fn an_empty_file_names_nothing() {
        assert_eq!(parse("# nothing\n\n"), Ok(Vec::new()));
    }
}
