//! Errors for unknown settings and invalid values.

/// Why the name or the value of a setting is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SettingError {
    /// No setting has this name, or a similar one.
    #[error("there is no setting {name:?}")]
    UnknownName {
        /// The name as it was written.
        name: String,
    },
    /// No setting has this name, but one has a similar name.
    #[error("there is no setting {name:?}; did you mean {closest}?")]
    MisspelledName {
        /// The name as it was written.
        name: String,
        /// The most similar name that exists.
        closest: &'static str,
    },
    /// The text is no value of the setting's type.
    #[error("{text:?} is not {expected}")]
    Malformed {
        /// The value as it was written.
        text: String,
        /// What a valid text looks like.
        expected: String,
    },
    /// The number, as a catalog stores it, stands for no value of the setting's type.
    #[error("{number} is not {expected}")]
    UnknownNumber {
        /// The stored number.
        number: u64,
        /// What a valid value looks like.
        expected: &'static str,
    },
    /// The value is outside the setting's range. All fields are texts as people write them.
    #[error("{value} is not between {least} and {most}")]
    OutOfRange {
        /// The refused value.
        value: String,
        /// The start of the range.
        least: String,
        /// The end of the range, which is included.
        most: String,
    },
    /// A retention has the unit `m`, which may mean minutes or months.
    #[error("{text:?} is ambiguous; write `min` for minutes, or `months`")]
    AmbiguousRetention {
        /// The retention as it was written.
        text: String,
    },
    /// The parser that all values of this type share has refused the text.
    #[error(transparent)]
    Value(#[from] outrigger_input::ValueError),
}

impl SettingError {
    /// Returns [`Self::Malformed`], for implementations of [`super::SettingValue::parse`].
    pub fn malformed(text: &str, expected: impl Into<String>) -> Self {
        Self::Malformed { text: text.to_owned(), expected: expected.into() }
    }
}
