//! The replacement for `certificates` in builds without the feature `tls`. It supports only
//! plaintext.

use std::path::Path;

use outrigger_net::Tls;

use super::{ProcessKind, TlsConfig};
use crate::error::{Error, ErrorKind};

/// Stands for plaintext.
#[derive(Clone, Default, Debug)]
pub struct Certificates(Option<Tls>);

impl Certificates {
    /// Accepts only the absence of a certificate directory.
    ///
    /// # Errors
    /// A directory is given, so the caller expects TLS.
    pub fn load(dir: Option<&Path>, kind: ProcessKind) -> Result<Self, Error> {
        Self::from_config(dir.map(TlsConfig::from).as_ref(), kind)
    }

    /// Accepts only the absence of a configuration.
    ///
    /// # Errors
    /// One is given, so the caller expects TLS.
    #[doc(hidden)]
    pub fn from_config(config: Option<&TlsConfig>, _: ProcessKind) -> Result<Self, Error> {
        if config.is_none() {
            return Ok(Self(None));
        }

        Err(Error::new(ErrorKind::Config, "this program cannot use certificates or a secret")
            .with_advice("build it with the feature `tls` of `outrigger`"))
    }

    pub(crate) const fn trouble(&self) -> Option<String> {
        None
    }

    /// Returns `None`.
    #[must_use]
    pub const fn tls(&self) -> Option<&Tls> {
        self.0.as_ref()
    }
}
