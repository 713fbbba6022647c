//! The parser of options that name an archive.

use std::ffi::OsStr;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Command};
use outrigger_archive::internals::ArchiveUrl;

/// Parses an archive's URL. Clap's own error would repeat the value, which may hold a password.
#[derive(Clone)]
pub(in crate::cli) struct UrlOption;

impl TypedValueParser for UrlOption {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        option: Option<&Arg>,
        value: &OsStr,
    ) -> Result<String, clap::Error> {
        let text = StringValueParser::new().parse_ref(command, option, value)?;
        ArchiveUrl::parse(&text).map_err(|cause| {
            let option = option.map(ToString::to_string).unwrap_or_default();
            let message = format!("invalid value for '{option}': {cause}\n");
            clap::Error::raw(ErrorKind::ValueValidation, message)
        })
    }
}
