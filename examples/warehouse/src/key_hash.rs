//! The hashes that distribute rows. They are a stored format, because nothing moves a row once it
//! has been loaded.

/// How a warehouse hashes the keys of all its tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyHash {
    /// Fields that SQLite may take for equal are in the same content, whatever the type and the
    /// collation of their columns: `7`, `7.0` and `007`, or `a` and `A `.
    Folded,
    /// The text of the field as it is. Only a [migrated](crate::migration) warehouse has this one.
    Exact,
}

impl KeyHash {
    pub(crate) fn of(self, field: &str) -> usize {
        let hashed = match self {
            Self::Folded => &fold(field),
            Self::Exact => field,
        };
        crc32fast::hash(hashed.as_bytes()) as usize
    }
}

fn fold(field: &str) -> String {
    let field = field.trim();
    match field.parse::<f64>() {
        // The addition turns -0 into 0.
        Ok(number) => (number + 0.0).to_string(),
        Err(_) => field.to_ascii_lowercase(),
    }
}
