//! A lossless text format for rows, with one row per line.
//!
//! A line is the key, a tab and the value, or a JSON object if they do not fit into that. JSON has
//! no bare tab and there is no header, so exports can be filtered and joined with any tool.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde_json::Value;

/// Returns a row as JSON. A field that is not UTF-8 is named `key_base64` or `value_base64`.
#[must_use]
pub fn row_to_json(key: &[u8], value: &[u8]) -> Value {
    let field = |(name, bytes): (&str, &[u8])| match str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.to_owned()),
        Err(_) => (format!("{name}_base64"), BASE64_STANDARD.encode(bytes)),
    };
    [("key", key), ("value", value)].into_iter().map(field).collect()
}

/// Returns the line of a row, without its end.
#[must_use]
pub fn to_export_line(key: &[u8], value: &[u8]) -> String {
    // A byte order mark counts as special, because many programs drop it when they read text.
    let is_special = |character: char| character.is_control() || character == '\u{FEFF}';
    let plain = |bytes| str::from_utf8(bytes).ok().filter(|text| !text.contains(is_special));
    let line = plain(key).zip(plain(value)).map(|(key, value)| format!("{key}\t{value}"));

    // A spreadsheet writes a bare tab for an empty row.
    let is_ambiguous = |line: &str| line == "\t" || is_header_line(line) || is_padded_json(line);
    line.filter(|line| !is_ambiguous(line)).unwrap_or_else(|| row_to_json(key, value).to_string())
}

/// Returns whether a line could be the header of a table with tabs, rather than a row.
#[must_use]
pub fn is_header_line(line: &str) -> bool {
    line.split_once('\t').is_some_and(|(key, _)| key.trim_matches('"').eq_ignore_ascii_case("key"))
}

/// Returns the key and the value in a line of either form.
#[must_use]
pub fn parse_export_line(line: &str) -> Option<(Bytes, Bytes)> {
    if let Some((key, value)) = line.split_once('\t') {
        if value.contains('\t') || is_padded_json(line) {
            return None;
        }
        return Some((key.to_owned().into(), value.to_owned().into()));
    }

    parse_json_line(line)
}

/// Returns whether a line is a row in JSON, although it has a tab. That would otherwise make the
/// whole object a key or a value.
fn is_padded_json(line: &str) -> bool {
    line.trim_start().starts_with('{') && parse_json_line(line).is_some()
}

fn parse_json_line(line: &str) -> Option<(Bytes, Bytes)> {
    let object: Value = serde_json::from_str(line).ok()?;
    let field = |name: &str| match object.get(format!("{name}_base64")) {
        Some(encoded) => BASE64_STANDARD.decode(encoded.as_str()?).ok().map(Bytes::from),
        // Builds from before 0.1 marked base64 in this way, and it would be stored as text.
        None if object.get(format!("{name}_encoding")).is_some() => None,
        None => Some(object.get(name)?.as_str()?.to_owned().into()),
    };
    field("key").zip(field("value"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stray_tab_does_not_make_a_key_of_a_row_in_json() {
        let json = r#"{"key":"k","value":"v"}"#;
        assert_eq!(parse_export_line(&format!("{json}\t")), None);
        assert_eq!(parse_export_line(&format!("\t{json}")), None);

        let line = to_export_line(json.as_bytes(), b"");
        assert_eq!(parse_export_line(&line), Some((json.into(), Bytes::new())));
    }

    #[test]
    fn base64_under_a_plain_name_is_not_taken_for_text() {
        let line = r#"{"key":"k","value":"Yf9i","value_encoding":"base64"}"#;
        assert_eq!(parse_export_line(line), None);
    }
}
