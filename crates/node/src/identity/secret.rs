//! The secret that the nodes of a group share, and the rules that a secret must meet.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use outrigger_input::{check_not_public, read_text, variable};

use crate::error::{Error, ErrorKind};

/// The length of 128 bits in hexadecimal digits.
const MIN_CHARS: usize = 32;
/// A longer text is something else, such as a key.
const MAX_TEXT_BYTES: usize = 4096;

// A random secret of the shortest length misses one of the following bounds less than once in a
// million times.
const MIN_DISTINCT_CHARS: usize = 8;
const MIN_UNPREDICTABLE_CHARS: usize = 24;
const PLACEHOLDERS: [&str; 4] = ["secret", "password", "changeme", "example"];

/// How shells, Kubernetes and templates refer to a variable.
const VARIABLE_BRACKETS: [(&str, &str); 3] = [("${", "}"), ("$(", ")"), ("{{", "}}")];

const HOW_TO_GENERATE: &str = "generate one, for example with `openssl rand -hex 32`";

/// A secret from which the nodes of a group derive their certificates. Whoever knows it can read
/// and change the state, and administer the group.
///
/// ```
/// # use outrigger_node::{NodeConfig, Secret};
/// # let config = NodeConfig::new("/var/lib/jobs", "db1:7000", ["db1:7000"]);
/// // Once, for the whole group. Store `secret.expose()` where each node can read it.
/// let secret = Secret::generate()?;
///
/// let config = config.with_tls(secret);
/// assert!("hunter2".parse::<Secret>().is_err());
/// # Ok::<(), outrigger_node::Error>(())
/// ```
///
/// Anybody who can connect to a node can test guesses offline, so a secret must be random. It has
/// at least 32 printable ASCII characters. Repetitions, sequences, paths and common placeholders
/// are refused, but no check can tell whether a person has made a secret up.
///
/// During a rotation, the text has a second secret after a space or a line break. A node uses the
/// first, and accepts peers that use either.
///
/// `Debug` and errors never show a secret. It does not implement serde's traits, because parsers
/// quote the lines of a file in their errors.
#[derive(Clone)]
pub struct Secret(String);

impl Secret {
    /// Returns a new secret of 256 random bits, in 64 hexadecimal digits.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn generate() -> Result<Self, Error> {
        let mut bytes = [0; 32];
        getrandom::fill(&mut bytes).map_err(|error| {
            let advice = "check the system's random source";
            Error::system("no random numbers are available", error.to_string(), advice)
        })?;
        Ok(Self(bytes.iter().map(|byte| format!("{byte:02x}")).collect()))
    }

    /// Reads a secret from a file.
    ///
    /// # Errors
    /// The file cannot be read, or holds no valid secret. It is also refused if its mode lets every
    /// user read or write it, unless a directory above it keeps them out.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        check_is_no_secret(path)?;
        check_not_public(path)?;

        read_text(path)?.parse().map_err(|error: Error| Error::at(path, error))
    }

    /// Reads a secret from the environment variable `name`. Child processes inherit it from there,
    /// so prefer a file.
    ///
    /// # Errors
    /// The variable is not set, or holds no valid secret.
    pub fn from_env(name: &str) -> Result<Self, Error> {
        let Some(value) = variable(name) else {
            let shown = if name.parse::<Self>().is_ok() { "with the secret" } else { name };
            let message = format!("the environment variable {shown} is not set, or is empty");
            return Err(Error::new(ErrorKind::Config, message));
        };

        value.to_string_lossy().parse().map_err(|error: Error| Error::at(name, error))
    }

    /// Returns the text of the secret, to store it. [`str::parse`] reads it back.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl FromStr for Secret {
    type Err = Error;

    /// Reads one secret, or two during a rotation. White space around them is ignored.
    fn from_str(text: &str) -> Result<Self, Error> {
        let secrets: Vec<_> = text.split_ascii_whitespace().collect();
        let fault = match secrets[..] {
            _ if text.len() > MAX_TEXT_BYTES => Some("is too long"),
            [] => Some("is empty"),
            [only] => fault(only),
            [used, accepted] => fault(used).or_else(|| fault(accepted)),
            _ => Some("has more than two parts that are separated by white space"),
        };

        match fault {
            None => Ok(Self(secrets.join("\n"))),
            Some(fault) => Err(Error::new(ErrorKind::Config, format_args!("the secret {fault}"))
                .with_advice(HOW_TO_GENERATE)),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Returns why this text cannot be a secret, without quoting any of it.
fn fault(secret: &str) -> Option<&'static str> {
    if !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        Some("has characters that are not printable ASCII")
    } else if secret.len() < MIN_CHARS {
        Some("is shorter than 32 characters")
    } else if is_reference(secret) {
        Some("looks like a path, or like a variable that was not expanded")
    } else if is_predictable(secret) {
        Some("is evidently not random")
    } else {
        None
    }
}

/// Returns whether the text says where a secret is. Every node would have the same text, so the
/// group would work, and nobody would notice that its secret is public.
fn is_reference(text: &str) -> bool {
    // A secret in Base64 can begin with a slash, but has capital letters.
    let is_path = text.starts_with('/') && !text.bytes().any(|byte| byte.is_ascii_uppercase());
    let is_variable = VARIABLE_BRACKETS
        .iter()
        .any(|(open, close)| text.starts_with(open) && text.ends_with(close));
    is_path || is_variable
}

fn is_predictable(secret: &str) -> bool {
    let lowercase = secret.to_ascii_lowercase();
    let bytes = secret.as_bytes();
    let distinct = (0..=u8::MAX).filter(|byte| bytes.contains(byte)).count();
    let unpredictable = (1..=bytes.len()).filter(|end| !ends_predictably(&bytes[..*end])).count();

    distinct < MIN_DISTINCT_CHARS
        || unpredictable < MIN_UNPREDICTABLE_CHARS
        || PLACEHOLDERS.iter().any(|word| lowercase.contains(word))
}

/// Returns whether the last character continues a sequence such as `aaa` or `321`, or ends four
/// characters that have occurred before.
fn ends_predictably(text: &[u8]) -> bool {
    let is_sequence = text.last_chunk().is_some_and(|&[first, second, third]| {
        first.abs_diff(second) <= 1 && second.wrapping_sub(first) == third.wrapping_sub(second)
    });
    let is_repetition = text
        .last_chunk::<4>()
        .is_some_and(|end| text.windows(4).rev().skip(1).any(|earlier| earlier == end));
    is_sequence || is_repetition
}

/// Refuses a secret that was given in place of a path, because errors show paths.
pub(super) fn check_is_no_secret(path: &Path) -> Result<(), Error> {
    // In Base64, a secret may contain slashes, but it names nothing in an existing directory.
    let is_in_a_directory =
        path.ancestors().any(|part| part.file_name().is_some() && part.exists());
    if is_in_a_directory || path.to_string_lossy().parse::<Secret>().is_err() {
        return Ok(());
    }

    let message = "a path for TLS does not exist, and is not shown because it looks like a secret";
    Err(Error::new(ErrorKind::Config, message).with_advice("put the secret into a file"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANDOM: &str = "9f3c61d07be2a8455d1e90c7f6b3024a";

    #[test]
    fn short_and_evidently_chosen_secrets_are_refused_without_being_quoted() {
        let cases = [
            ("\n".to_owned(), "empty"),
            (RANDOM[1..].to_owned(), "shorter than 32"),
            (format!("{RANDOM} hunter2"), "shorter than 32"),
            (format!("{RANDOM}ä"), "printable"),
            ("correct horse battery staple and more words".to_owned(), "more than two"),
            ("abbabaabbbaaabababbbbaabbaaaabab".to_owned(), "not random"),
            ("abcdefghijklmnopqrstuvwxyz012345".to_owned(), "not random"),
            ("Tr0ub4dor&3".repeat(6), "not random"),
            ("my-very-long-Secret-for-production".to_owned(), "not random"),
            ("/run/credentials/jobs.service/group-token".to_owned(), "looks like a path"),
            ("${JOBS_CLUSTER_TOKEN_FROM_THE_VAULT}".to_owned(), "not expanded"),
            ("$(JOBS_CLUSTER_TOKEN_FROM_THE_VAULT)".to_owned(), "not expanded"),
            ("{{.Values.replication.sharedToken}}".to_owned(), "not expanded"),
        ];

        for (text, reason) in cases {
            let error = text.parse::<Secret>().unwrap_err();
            assert!(error.to_string().contains(reason), "{text}: {error}");
            assert!(!format!("{error} {error:?}").contains(&text), "{error}");
        }
    }

    #[test]
    fn random_secrets_are_accepted_and_never_shown() {
        let generated = Secret::generate().unwrap();
        assert_ne!(generated.expose(), Secret::generate().unwrap().expose());

        let base64 = "/0Zk/8uXw3+Jm1VfT7cR5aYhN2eLs9BdG4oPiK6xWUE=";
        let uuid = "3f2b8c1e-7a4d-4e96-b05c-d81f6a92e743";
        for text in [generated.expose(), RANDOM, base64, uuid] {
            let secret: Secret = format!(" {text}\r\n").parse().unwrap();
            assert_eq!(secret.expose(), text);
            assert_eq!(format!("{secret:?}"), "Secret(..)");

            for mistake in [Secret::from_file(text), Secret::from_env(text)] {
                assert!(!mistake.unwrap_err().to_string().contains(text));
            }
        }
    }

    #[test]
    fn a_file_without_an_end_is_refused() {
        assert!(Secret::from_file("/dev/zero").unwrap_err().to_string().contains("larger than"));
    }
}
