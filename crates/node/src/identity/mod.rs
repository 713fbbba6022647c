//! The TLS identity that a node or a process uses for all of its connections.
//!
//! It has one of three sources ([`TlsConfig`]):
//!
//! - An identity directory contains the authority's certificate, a certificate with its private
//!   key, and a revocation list. The agent and all instances on a host share that host's directory.
//!   Each of these processes uses the host's key to issue itself a one-day certificate, which it
//!   keeps in memory and renews.
//! - From a shared secret, a node derives an authority, and issues itself the same certificates.
//! - Ordinary certificates are used as they are.
//!
//! # Guarantees
//! - Changed files are read again within one second. They apply to new connections; open
//!   ones continue.
//! - If the files are unusable, the old certificate and revocation list remain, and the next check
//!   tries again. The error is logged once, and reported until the files are usable.
//! - Without a certificate a process listens on loopback addresses only, unless an administrator
//!   has allowed plaintext.
//!
//! `outrigger_net` verifies certificates, and its table of services says what each principal may
//! do.

#[cfg(feature = "clap")]
mod arguments;
#[cfg_attr(not(feature = "tls"), path = "plaintext.rs")]
mod certificates;
#[cfg(feature = "tls")]
mod client_tls;
mod config;
#[cfg(feature = "tls")]
mod derived_authority;
#[cfg(feature = "tls")]
pub(crate) mod dev_ca;
#[cfg(feature = "tls")]
mod directory;
#[cfg(feature = "tls")]
mod expiry;
#[cfg(feature = "tls")]
mod issue;
#[cfg(feature = "tls")]
mod ordinary;
#[cfg(feature = "tls")]
mod revocations;
mod secret;

use std::path::PathBuf;

use outrigger_net::internals::Resolver;
use outrigger_wal::InstanceId;

use crate::error::{Error, ErrorKind};

#[cfg(feature = "clap")]
pub use self::arguments::TlsArguments;
pub use self::certificates::Certificates;
#[cfg(feature = "tls")]
pub use self::certificates::{ReloadFailure, credentials};
#[cfg(feature = "tls")]
pub use self::client_tls::accept_client;
pub use self::config::{CertificateFiles, TlsConfig};
#[cfg(feature = "tls")]
pub use self::expiry::{EXPIRY_WARNING, Expiry};
#[cfg(feature = "tls")]
pub use self::revocations::Revocations;
pub use self::secret::Secret;

/// The kind of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ProcessKind {
    /// The agent of a host.
    #[doc(hidden)]
    Agent,
    /// An instance, or the coordinator.
    #[doc(hidden)]
    Instance(InstanceId),
    /// A command of an administrator or client.
    Command,
    /// A client that keeps running, and so reads its certificate again when the files change.
    Gateway,
}

/// Checks the settings with which an embedder secures the port at `listen`.
pub(crate) fn check_tls(
    listen: &str,
    tls: Option<&TlsConfig>,
    plaintext: bool,
) -> Result<(), Error> {
    match tls {
        Some(_) if plaintext => {
            Err(Error::new(ErrorKind::Config, "set `tls` or `plaintext`, not both"))
        }
        Some(tls) => tls.mode().map(drop),
        None => check_exposure(&[listen.to_owned()], None, plaintext)
            .map_err(|error| error.with_advice("`tls` can also be a shared secret")),
    }
}

/// Checks whether a process may listen without a certificate: on loopback addresses, or if an
/// administrator has allowed plaintext. The latter gets a warning.
///
/// # Errors
/// It would accept plaintext connections from other hosts.
pub fn check_exposure(
    listen: &[String],
    directory: Option<&PathBuf>,
    plaintext: bool,
) -> Result<(), Error> {
    if directory.is_some() {
        return Ok(());
    }

    let exposed = listen.iter().find(|address| !is_loopback(address));
    match exposed {
        Some(address) if !plaintext => Err(Error::new(
            ErrorKind::Config,
            format_args!(
                "{address} is not a loopback address, and there is no certificate; set `tls` to \
                 a directory with one, or set `plaintext = true`"
            ),
        )),
        None if !plaintext => {
            tracing::info!(
                listen = %listen.join(", "),
                "connections are plaintext, and only this user and root are admitted"
            );
            Ok(())
        }
        _ => {
            tracing::warn!(
                listen = %listen.join(", "),
                "connections are PLAINTEXT: without TLS, every user of this machine and everybody \
                 else who can reach the port is an administrator; set `tls` to a certificate \
                 directory"
            );
            Ok(())
        }
    }
}

/// An address that cannot be resolved may be anywhere, so it does not count as loopback.
fn is_loopback(address: &str) -> bool {
    let resolved = Resolver::system().resolve_blocking(address).unwrap_or_default();
    !resolved.is_empty() && resolved.iter().all(|socket| socket.ip().is_loopback())
}
