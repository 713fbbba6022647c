//! Which fields a column takes.
//!
//! SQLite stores any text in a number column, and then sums `1,250.50` as 1. So a load checks each
//! field itself, where the line is known.

use serde_json::{Value, json};

use crate::schema::words;

#[derive(Clone)]
pub(crate) struct Column {
    pub(crate) name: String,
    kind: Kind,
    /// Whether SQLite converts text that looks like a number, as it does in a `UUID` column.
    converts_text: bool,
    allows_null: bool,
}

/// What a declared type means. SQLite's affinity would not do, because it takes `DATE` and `POINT` for
/// numbers.
#[derive(Clone, Copy)]
enum Kind {
    Integer,
    Real,
    Boolean,
    Blob,
    Text,
}

/// Whether a table is declared `STRICT`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Typing {
    Flexible,
    Strict,
}

impl Column {
    pub(crate) fn new(name: String, declared: &str, typing: Typing, allows_null: bool) -> Self {
        let word = words(declared).find(|word| word != "unsigned" && word != "big");
        let kind = match word.unwrap_or_default().trim_end_matches(char::is_numeric) {
            "integer" | "serial" | "smallserial" | "bigserial" => Kind::Integer,
            word if word.ends_with("int") && !word.ends_with("point") => Kind::Integer,
            "real" | "double" | "float" | "num" | "numeric" | "number" | "dec" | "decimal"
            | "money" => Kind::Real,
            "bool" | "boolean" => Kind::Boolean,
            "blob" | "bytea" => Kind::Blob,
            _ => Kind::Text,
        };
        Self { name, kind, converts_text: converts_text(declared, typing), allows_null }
    }

    /// Returns the value of a field, which is `None` for NULL. A blob is an array that holds its
    /// hexadecimal digits. The error is the rest of a sentence about the column.
    pub(crate) fn value_of(&self, field: Option<&str>) -> Result<Value, String> {
        let Some(field) = field else {
            let fault = "is NULL, but the column is NOT NULL or part of the primary key";
            return if self.allows_null { Ok(Value::Null) } else { Err(fault.to_owned()) };
        };

        let text = field.trim_ascii();
        let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
        let number = || text.parse::<f64>().ok().filter(|number| !number.is_nan());
        let expected = match self.kind {
            Kind::Text => return self.text_of(field),
            Kind::Integer if is_integer(text) => return Ok(field.into()),
            Kind::Integer => "holds numbers, which must be whole and fit into 64 bits",
            Kind::Real => match number() {
                Some(_) if has_digit => return Ok(field.into()),
                // SQLite has no word for an infinity, but rounds these to one.
                Some(infinity) => return Ok(if infinity > 0.0 { "9e999" } else { "-9e999" }.into()),
                None => "holds numbers, written as in -1250.5",
            },
            Kind::Boolean => match text.to_ascii_lowercase().as_str() {
                "1" | "t" | "true" | "y" | "yes" | "on" => return Ok("1".into()),
                "0" | "f" | "false" | "n" | "no" | "off" => return Ok("0".into()),
                _ => "holds true or false",
            },
            Kind::Blob => match field.strip_prefix(r"\x") {
                None => return self.text_of(field),
                Some(digits) if is_hexadecimal(digits) => return Ok(json!([digits])),
                Some(_) => r"holds blobs, with pairs of hexadecimal digits after \x",
            },
        };
        Err(format!("{expected}, but has {:?}; --null names a marker for NULL", shorten(field)))
    }

    fn text_of(&self, field: &str) -> Result<Value, String> {
        if self.converts_text && changes_as_number(field) {
            let fault = "which SQLite would change into a number; declare the column as TEXT";
            return Err(format!("has {:?}, {fault}", shorten(field)));
        }
        Ok(field.into())
    }
}

/// Applies SQLite's rules of affinity. They know no `ANY`, which keeps its values only in a `STRICT`
/// table.
fn converts_text(declared: &str, typing: Typing) -> bool {
    let declared = declared.to_ascii_lowercase();
    if declared.is_empty() || (declared == "any" && typing == Typing::Strict) {
        return false;
    }
    declared.contains("int")
        || !["char", "clob", "text", "blob"].iter().any(|part| declared.contains(part))
}

/// Returns whether a text is a number that a query would print in another way.
fn changes_as_number(field: &str) -> bool {
    let text = field.trim_ascii();
    let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
    let Some(number) = text.parse::<f64>().ok().filter(|_| has_digit) else { return false };

    // SQLite stores a whole number as an integer, however it is written.
    let printed = match text.parse::<i64>() {
        Ok(integer) => integer.to_string(),
        Err(_) if number.fract() == 0.0 => return true,
        Err(_) => json!(number).to_string(),
    };
    number.abs() >= EXACT || printed != field
}

/// A floating-point number holds every integer below this.
const EXACT: f64 = 9_007_199_254_740_992.0;

/// Also accepts `7.0`, as pandas writes an integer in a column with missing values.
fn is_integer(text: &str) -> bool {
    let is_whole = |number: f64| number.fract() == 0.0 && number.abs() < EXACT;
    text.parse::<i64>().is_ok() || text.parse().is_ok_and(is_whole)
}

fn is_hexadecimal(digits: &str) -> bool {
    digits.len().is_multiple_of(2) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn shorten(field: &str) -> String {
    field.chars().take(40).collect()
}
