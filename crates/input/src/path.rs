//! Paths, as they are read, and as they are written into commands.

use std::ffi::OsStr;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use crate::error::ValueError;
use crate::format::Format;

/// Parses the path in an option or a variable.
///
/// # Errors
/// The path is empty, or was meant to be expanded by a shell.
pub fn parse_path(text: &str) -> Result<PathBuf, ValueError> {
    check(Path::new(text))?;
    Ok(text.into())
}

/// Parses a path on another host.
///
/// # Errors
/// As [`parse_path`], or the path is relative.
pub fn parse_absolute(text: &str) -> Result<String, ValueError> {
    let path = text.to_owned();
    Absolute::check(&path)?;
    Ok(path)
}

/// Refuses the paths that would create a directory somewhere else than their writer thinks. No error
/// quotes more than the first character, because a secret may stand in place of a path by mistake.
fn check(path: &Path) -> Result<(), ValueError> {
    let text = path.to_string_lossy();
    match text.chars().next() {
        None => Err(ValueError::new("the path is empty")),
        Some(first @ ('~' | '$')) => Err(ValueError::new(format_args!(
            "the path begins with `{first}`, which only a shell expands; write it out, or put `./` \
             before a name that really begins so"
        ))),
        Some(first) if first.is_whitespace() || text.ends_with(char::is_whitespace) => {
            Err(ValueError::new("the path begins or ends with white space"))
        }
        Some(_) if text.contains('\0') => Err(ValueError::new("the path has a NUL character")),
        Some(_) => Ok(()),
    }
}

impl Format for PathBuf {
    type Value = Self;

    fn unit() -> String {
        "path".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::deserialize(input)
    }

    fn check(path: &Self) -> Result<(), ValueError> {
        check(path)
    }

    fn show(path: &Self) -> String {
        format!("{path:?}")
    }
}

/// A path that other processes use, which do not share the working directory of its reader.
#[derive(Debug)]
pub struct Absolute<T>(PhantomData<T>);

impl<T: AsRef<Path> + DeserializeOwned> Format for Absolute<T> {
    type Value = T;

    fn unit() -> String {
        "absolute path".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<T, D::Error> {
        T::deserialize(input)
    }

    fn check(path: &T) -> Result<(), ValueError> {
        let path = path.as_ref();
        if path.is_relative() {
            return Err(ValueError::new(format_args!("{path:?} is not an absolute path")));
        }
        check(path)
    }

    fn show(path: &T) -> String {
        format!("{:?}", path.as_ref())
    }
}

/// Returns a path or a name as one word of a shell command, in quotes if it needs them.
pub fn shell_word(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    // Only a NUL cannot be quoted, and no path or argument has one.
    shlex::try_quote(&word).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_needs_a_shell_is_refused() {
        for wrong in ["", "~", "~/state", "~ann/state", "$HOME/state", "${DIR}", " /a", "/a\r"] {
            assert!(parse_path(wrong).is_err(), "{wrong:?}");
        }
        for right in ["state", "./~", "/disk 1/a#b", "/a/~/$b"] {
            assert_eq!(parse_path(right), Ok(right.into()));
        }
    }

    #[test]
    fn a_shell_reads_a_word_back() {
        assert_eq!(shell_word("/data/gpseg0"), "/data/gpseg0");
        for word in ["/disk 1", "/x$(echo y)", "/it's", "/a\"b\\", "/a;b#c*"] {
            let script = format!("printf %s {}", shell_word(word));
            let printed = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(printed.stdout, word.as_bytes());
        }
    }
}
