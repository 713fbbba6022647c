//! The URL of an archive.
//!
//! Everything after the scheme is taken literally, as the tools of the object stores take it.
//! Catalogs store URLs, so that meaning is a format. Whatever a reader could take differently is
//! refused where the URL is given.

use outrigger_input::{Format, ValueError, read_string};
use serde::Deserializer;

use crate::error::{ArchiveError, Result};
use crate::redact;

/// The format of an archive's URL in a file or an option.
#[derive(Debug)]
pub struct ArchiveUrl;

impl ArchiveUrl {
    /// Parses a URL.
    ///
    /// # Errors
    /// It cannot work, or might not mean what its writer thinks. No error repeats a password.
    pub fn parse(text: &str) -> std::result::Result<String, ValueError> {
        let url = text.trim().to_owned();
        Self::check(&url)?;
        Ok(url)
    }
}

impl Format for ArchiveUrl {
    type Value = String;

    fn unit() -> String {
        "URL".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> std::result::Result<String, D::Error> {
        Ok(read_string(input, "the URL of an archive")?.trim().to_owned())
    }

    fn check(url: &String) -> std::result::Result<(), ValueError> {
        // Whether this build can reach the store is for the program to say, which knows its advice.
        if let Err(error @ ArchiveError::Config(_)) = check(url) {
            return Err(ValueError::new(error));
        }

        let is_escape =
            |bytes: &[u8]| bytes[0] == b'%' && bytes[1..].iter().all(u8::is_ascii_hexdigit);
        if url.starts_with("file:") && url.as_bytes().windows(3).any(is_escape) {
            return Err(ValueError::new(format_args!(
                "{url:?} has percent-encoding, which is not decoded; write the path as it is, or \
                 make a symbolic link to a directory that really has this name"
            )));
        }
        Ok(())
    }

    fn show(url: &String) -> String {
        format!("{url:?}")
    }
}

/// Refuses a URL at which no archive can work.
pub(crate) fn check(url: &str) -> Result<()> {
    let invalid = |reason| Err(ArchiveError::Config(format!("{:?} {reason}", redact::url(url))));
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));

    match scheme {
        "file" if bucket.is_empty() && !path.is_empty() => {}
        "s3" | "gs" | "az" if !bucket.is_empty() => {
            // The URL is stored, logged and shown. Only Azure has a use for `@`, in
            // `CONTAINER@ACCOUNT`.
            let has_user = bucket.contains(':') || (bucket.contains('@') && scheme != "az");
            if has_user || rest.contains('?') {
                return invalid(
                    "must not contain a user, a password, a port or a query; give credentials and \
                     the endpoint in the environment",
                );
            }
        }
        _ => {
            return invalid(
                "is not the URL of an archive; use file:///DIRECTORY, s3://BUCKET/PREFIX, gs:// or \
                 az://",
            );
        }
    }

    // The client of the stores ignores one slash at each end.
    let path = path.strip_prefix('/').unwrap_or(path);
    if path.split_terminator('/').any(|name| matches!(name, "" | "." | "..")) {
        return invalid("has a doubled slash, `.` or `..` in its path; is a variable empty?");
    }
    if url.contains(char::is_control) {
        return invalid("has a control character");
    }
    if scheme != "file" && !cfg!(feature = "cloud") {
        return Err(ArchiveError::NeedsCloud { url: redact::url(url) });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_that_would_fail_later_or_name_another_directory_is_refused() {
        for (url, cause) in [
            ("file:///a//b", "doubled slash"),
            ("s3://bucket/a/../b", "doubled slash"),
            ("file:///backup%20disk", "percent-encoding"),
            ("file://backups/prod", "is not the URL"),
            ("file://~/prod", "is not the URL"),
            ("s3:///prod", "is not the URL"),
            ("file:///a\nb", "control character"),
        ] {
            assert!(ArchiveUrl::parse(url).unwrap_err().to_string().contains(cause), "{url}");
        }
        for url in ["file:///backup disk/100%/", "s3://bucket", "gs://bucket/a%20b"] {
            assert_eq!(ArchiveUrl::parse(&format!("{url}\r\n")).unwrap(), url);
        }
    }

    #[test]
    fn a_stored_url_keeps_its_meaning() {
        check("file:///backup%20disk").unwrap();
    }
}
