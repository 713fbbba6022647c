//! Checks the formats that the crates list against their fixtures, and runs their fuzz targets on
//! stable Rust. The tests are here because this crate is the first that can see all those lists.
//!
//! A fixture is the file `fuzz/corpus/TARGET/FORMAT.SAMPLE`. `docs/design/format.md` says how to
//! change a format.

#[path = "../../../fuzz/bodies/formats.rs"]
mod formats;
#[path = "../../../fuzz/inputs.rs"]
mod inputs;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_replica::internals::format_check::{Format, Version};

/// Returns each format with the directory of its fixtures.
fn all_formats() -> impl Iterator<Item = (Format, PathBuf)> {
    let targets = [
        ("request", formats::request()),
        ("stored", formats::stored()),
        ("snapshot", formats::snapshot()),
        ("archive", formats::archive()),
        ("kv", formats::kv()),
    ];
    targets.into_iter().flat_map(|(target, formats)| {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus").join(target);
        formats.into_iter().map(move |format| (format, dir.clone()))
    })
}

fn read(format: &Format, bytes: &Bytes, name: &str) -> Bytes {
    (format.read)(bytes).unwrap_or_else(|error| panic!("{name} cannot be read: {error}"))
}

#[test]
fn every_format_is_written_as_in_its_fixtures() {
    for (format, dir) in all_formats() {
        for (label, written) in (format.write)() {
            let name = format!("{}.{label}", format.name);
            let path = dir.join(&name);
            if !path.exists() {
                let may_write = std::env::var_os("OUTRIGGER_BLESS").is_some();
                assert!(may_write, "{name} has no fixture; set OUTRIGGER_BLESS=1 to write it");
                fs::write(&path, &written).unwrap();
            }

            let fixture = Bytes::from(fs::read(&path).unwrap());
            let contents = read(&format, &fixture, &name);
            if format.is_exact {
                assert_eq!(written, fixture, "{name} is written differently");
                assert_eq!(contents, fixture, "{name} is read differently");
            } else {
                assert_eq!(contents, read(&format, &written, &name), "{name} is read differently");
            }
        }
    }
}

/// This includes the fixtures of earlier releases, and of variants that have been removed.
#[test]
fn every_fixture_can_still_be_read() {
    let mut formats_by_dir = BTreeMap::<_, Vec<_>>::new();
    for (format, dir) in all_formats() {
        formats_by_dir.entry(dir).or_default().push(format);
    }

    for (dir, formats) in formats_by_dir {
        for entry in fs::read_dir(&dir).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();

            // The other files are only inputs for the fuzzer.
            let Some((format_name, _)) = name.split_once('.') else { continue };
            let format = formats.iter().find(|format| format.name == format_name);
            let format = format.unwrap_or_else(|| panic!("no format reads the fixture {name}"));
            read(format, &fs::read(dir.join(&name)).unwrap().into(), &name);
        }
    }
}

#[test]
fn every_format_refuses_a_newer_version_as_such() {
    for (format, _) in all_formats() {
        let mut bytes = (format.write)()[0].1.to_vec();
        let at = match format.version {
            Version::At(offset) => offset,
            Version::BeforeEnd(distance) => bytes.len() - distance,
            Version::Elsewhere => continue,
        };
        bytes[at] += 5;
        let newer = (format.with_checksum)(&bytes).unwrap_or_else(|| bytes.into());

        let error = (format.read)(&newer).expect_err(format.name).to_string();
        assert!(error.contains("newer") && !error.contains("corrupt"), "{}: {error}", format.name);
    }
}

#[test]
fn any_bytes_can_be_decoded_as_a_request() {
    inputs::run_inputs("request", 3_000, 6_000, |input| formats::run(&formats::request(), input));
}

#[test]
fn any_bytes_can_be_read_as_a_small_file_or_a_record() {
    inputs::run_inputs("stored", 1_000, 2_000, |input| formats::run(&formats::stored(), input));
}

#[test]
fn any_bytes_can_be_read_as_a_snapshot() {
    inputs::run_inputs("snapshot", 500, 4_000, |input| formats::run(&formats::snapshot(), input));
}

#[test]
fn any_bytes_can_be_read_as_an_object_of_an_archive() {
    inputs::run_inputs("archive", 2_000, 1_000, |input| formats::run(&formats::archive(), input));
}

#[test]
fn any_bytes_can_be_decoded_as_a_key_value_message() {
    inputs::run_inputs("kv", 5_000, 5_000, |input| formats::run(&formats::kv(), input));
}
