//! The replacement for `certificates` in builds without the feature `tls`. It supports only
//! plaintext.

use std::path::Path;

use outrigger_net::Tls;

use super::ProcessKind;
use crate::error::Error;

/// Stands for plaintext.
#[derive(Clone, Default, Debug)]
pub struct Certificates(Option<Tls>);

impl Certificates {
    /// Accepts only the absence of a certificate directory.
    ///
    /// # Errors
    /// A directory is given, so the caller expects TLS.
    pub fn load(dir: Option<&Path>, _: ProcessKind) -> Result<Self, Error> {
        let Some(dir) = dir else { return Ok(Self(None)) };
        Err(Error::config(dir, Error::NO_LINE, "this program cannot use certificates")
            .with_advice("build it with the feature `tls` of `outrigger`"))
    }

    /// Returns `None`.
    #[must_use]
    pub const fn tls(&self) -> Option<&Tls> {
        self.0.as_ref()
    }
}
