//! Tells an export from a CSV file, or refuses to.
//!
//! An export has no header, and any line with one tab is a row of it. So a stray tab in a CSV file
//! would turn whole lines into keys, and a file counts as an export only if nothing suggests CSV.

use std::io::Read;
use std::path::Path;

use outrigger_input::csv;
use outrigger_kv::internals::parse_export_line;

/// The column with the key, unless another one is named.
const DEFAULT_KEY: &str = "key";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    /// The lines that `kv scan`, `backup export` and `store dump` print.
    Export,
    /// A file that begins like an export. A later line may still show that it could be a table.
    ApparentExport,
    /// A CSV file, whose column `key` holds the key.
    Csv { key: String },
}

impl Format {
    pub(crate) fn csv(key: &str) -> Self {
        Self::Csv { key: key.to_owned() }
    }

    /// Returns the format of a file with this name and first line, or `None` if both would fit.
    pub(super) fn recognize(name: &str, first_line: &str) -> Option<Self> {
        if parse_export_line(first_line).is_none() {
            return Some(Self::csv(DEFAULT_KEY));
        }

        // Without a tab, the line is in JSON, whose quotes no header can have.
        let Some((key, value)) = first_line.split_once('\t') else {
            return Some(Self::ApparentExport);
        };

        let extension = Path::new(name).extension().unwrap_or_default();
        let may_be_csv = if extension.eq_ignore_ascii_case("csv") {
            true
        } else if extension.eq_ignore_ascii_case("tsv") {
            false
        } else {
            let is_padding = key.trim().is_empty() || value.trim().is_empty();
            is_padding || has_several_columns(first_line.as_bytes())
        };
        (!may_be_csv).then_some(Self::ApparentExport)
    }
}

/// Returns whether a line with a tab has a field in quotes, as a spreadsheet writes it. In an export,
/// those quotes would be part of the key or the value.
pub(super) fn has_quoted_field(line: &[u8]) -> bool {
    let is_quoted = |field: &[u8]| {
        let [b'"', inner @ .., b'"'] = field else { return false };
        // Quotes within the field come in pairs.
        let mut runs = inner.chunk_by(u8::eq);
        runs.all(|run| !run.starts_with(b"\"") || run.len().is_multiple_of(2))
    };
    line.split(|byte| *byte == b'\t').any(is_quoted)
}

fn has_several_columns(header: impl Read) -> bool {
    csv::Reader::new(header).is_ok_and(|reader| reader.columns().len() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_line_that_fits_only_one_format_decides() {
        for name in ["rows", "rows.txt", "rows.tsv"] {
            for line in ["a\t1", "a\tone, two", "a\t{\"id\":\"a\",\"city\":\"York\"}"] {
                assert_eq!(
                    Format::recognize(name, line),
                    Some(Format::ApparentExport),
                    "{name} {line}"
                );
            }
        }

        for name in ["rows", "rows.csv", "rows.tsv"] {
            let json = r#"{"key":"a","value":""}"#;
            assert_eq!(Format::recognize(name, json), Some(Format::ApparentExport));
            assert_eq!(Format::recognize(name, "key,city"), Some(Format::csv("key")));
        }
    }

    #[test]
    fn a_line_that_fits_both_formats_is_an_export_only_in_a_tsv_file() {
        for line in ["id,city\t", "id;city\t ", "id\t", "\tid,city", "id,\tcity", "a\t1,2"] {
            for name in ["rows", "rows.txt", "rows.csv"] {
                assert_eq!(Format::recognize(name, line), None, "{name} {line:?}");
            }
            assert_eq!(Format::recognize("rows.tsv", line), Some(Format::ApparentExport));
        }
    }

    #[test]
    fn a_tab_never_makes_a_csv_file_an_export() {
        assert_eq!(Format::recognize("ROWS.CSV", "id\tcity"), None);
    }
}
