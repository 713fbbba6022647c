//! The entries of a list in an option, such as `--lost 'sdw1, sdw2'`.

use std::fmt::Display;
use std::str::FromStr;

use crate::error::ValueError;

/// Parses a name or a number in a list, without the white space around it.
///
/// # Errors
/// It is empty, which may stand for a variable that was not set, or it is no `T`.
pub fn parse_name<T: FromStr<Err: Display>>(text: &str) -> Result<T, ValueError> {
    match text.trim() {
        "" => Err(ValueError::new("an entry is empty")),
        name => name.parse().map_err(ValueError::new),
    }
}
