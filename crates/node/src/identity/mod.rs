//! The identity of this process: one certificate for all of its connections.
//!
//! A directory has the certificate of the authority, a certificate with its key, and the list of
//! revoked certificates. The directory of a host serves its agent and all its instances. Each
//! process signs a certificate for itself that is valid for one day, keeps it in memory, and renews
//! it.
//!
//! # Guarantees
//! - Changed files are read again within one second. They apply to new connections; open
//!   ones continue.
//! - If the files are unusable, the error is logged once, the old certificate remains, and the next
//!   check tries again.
//! - Without a certificate a process listens on loopback addresses only, unless an administrator
//!   has allowed plaintext.
//!
//! `outrigger_net` verifies certificates, and `outrigger_cluster::authorization` says what each
//! principal may do.
//!
//! # Layout
//! - `folder`: the files
//! - `expiry`: the date on which they end
//! - `issue`: signing certificates
//! - [`dev_ca`]: a development authority, for `outrigger cert` and the demo

pub mod dev_ca;
mod expiry;
mod folder;
mod issue;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, SystemTime};

use outrigger_net::transport::Resolver;
use outrigger_net::transport::tls::{Credentials, Tls};
use outrigger_wal::InstanceId;
use parking_lot::Mutex;

pub use self::expiry::{EXPIRY_WARNING, Expiry};
use self::folder::{FileStamps, IdentityFolder};
use crate::error::Error;

/// The interval between checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The validity of a certificate that a process signs for itself. It is renewed after half of this
/// time.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 3600);

static PROCESS_TLS: OnceLock<Tls> = OnceLock::new();
static PROCESS_EXPIRY: Mutex<Option<Expiry>> = Mutex::new(None);

/// The kind of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessKind {
    /// The agent of a host.
    Agent,
    /// An instance, or the coordinator.
    Instance(InstanceId),
    /// A command of an administrator or client.
    Command,
}

/// Loads the identity of this process from a directory. Without a directory, connections are
/// plaintext. A second call has no effect.
///
/// # Errors
/// The directory has no usable identity.
pub fn init(folder: Option<&Path>, kind: ProcessKind) -> Result<(), Error> {
    let Some(path) = folder.filter(|_| PROCESS_TLS.get().is_none()) else { return Ok(()) };
    let folder = IdentityFolder::new(path);
    // ORDER: the stamps are taken before the files are read, so the next check notices a concurrent
    // change.
    let stamp = folder.stamp();
    let files = folder.read()?;
    *PROCESS_EXPIRY.lock() = files.expiry();
    let credentials = files.credentials(kind, CERTIFICATE_LIFETIME)?;
    let tls = Tls::new(credentials).map_err(|error| folder.unusable(&error))?;
    if kind != ProcessKind::Command {
        tracing::info!(identity = %tls.identity(), folder = %path.display(), "connections use TLS 1.3");
        warn_before_expiry();
        let renewer = CertificateRenewer::new(tls.clone(), folder, kind, stamp);
        thread::Builder::new().name("identity".to_owned()).spawn(|| renewer.run()).map_err(
            |cause| Error::System {
                what: "cannot start a thread",
                cause,
                advice: "check the process limits (ulimit -u)",
            },
        )?;
    }
    // The first identity stays if there is one already.
    PROCESS_TLS.set(tls).ok();
    Ok(())
}

/// Returns the credentials of a `kind` of process, for benchmarks that act as several processes.
///
/// # Errors
/// The directory has no usable identity.
pub fn credentials(folder: &Path, kind: ProcessKind) -> Result<Credentials, Error> {
    IdentityFolder::new(folder).read()?.credentials(kind, CERTIFICATE_LIFETIME)
}

/// Returns the TLS context of this process; `None` for plaintext.
pub fn process_tls() -> Option<Tls> {
    PROCESS_TLS.get().cloned()
}

/// Returns when the identity of this process ends; `None` for plaintext. It follows a renewal.
pub fn process_expiry() -> Option<Expiry> {
    PROCESS_EXPIRY.lock().clone()
}

/// Checks whether a process may listen without a certificate: on loopback addresses, or if an
/// administrator has allowed plaintext.
///
/// # Errors
/// [`Error::PlaintextExposed`].
pub fn check_exposure(
    listen: &[String],
    folder: Option<&PathBuf>,
    plaintext: bool,
) -> Result<(), Error> {
    if folder.is_some() {
        return Ok(());
    }
    let exposed = listen.iter().find(|address| !is_loopback(address));
    match exposed {
        Some(address) if !plaintext => Err(Error::PlaintextExposed { address: address.clone() }),
        None => Ok(()),
        Some(_) => {
            tracing::warn!(
                listen = %listen.join(", "),
                "connections are PLAINTEXT: everybody who can reach the port can read data and \
                 send commands; set `tls` to a certificate directory"
            );
            Ok(())
        }
    }
}

fn is_loopback(address: &str) -> bool {
    let found = Resolver::system().resolve_blocking(address).unwrap_or_default();
    !found.is_empty() && found.iter().all(|at| at.ip().is_loopback())
}

/// Logs a warning if the certificates expire soon.
fn warn_before_expiry() {
    if let Some(expiry) = process_expiry().filter(|expiry| expiry.is_near(SystemTime::now())) {
        tracing::warn!("{expiry}; {}", expiry.advice());
    }
}

/// Renews the certificate of a process while it runs.
struct CertificateRenewer {
    tls: Tls,
    folder: IdentityFolder,
    kind: ProcessKind,
    /// The stamps of the files from which the certificate was made.
    stamp: FileStamps,
    created: SystemTime,
    /// The last logged error, with the stamps of the files at that time.
    last_error: Option<(FileStamps, String)>,
}

impl CertificateRenewer {
    fn new(tls: Tls, folder: IdentityFolder, kind: ProcessKind, stamp: FileStamps) -> Self {
        Self { tls, folder, kind, stamp, created: SystemTime::now(), last_error: None }
    }

    fn run(mut self) {
        loop {
            thread::park_timeout(CHECK_INTERVAL);
            match self.renew_if_due() {
                Some(Ok(())) => {
                    tracing::info!("new connections use a new certificate");
                    warn_before_expiry();
                }
                Some(Err(error)) => {
                    tracing::error!(%error, "cannot renew the certificate; the old one remains \
                                             in use until this is fixed");
                }
                None => {}
            }
        }
    }

    /// Renews the certificate if it is old or the files have changed. Returns `None` if there is
    /// nothing to log.
    fn renew_if_due(&mut self) -> Option<Result<(), Error>> {
        let stamp = self.folder.stamp();
        // If the clock was set back, the age is unknown, and the certificate is renewed.
        let is_young = self.created.elapsed().is_ok_and(|age| age < CERTIFICATE_LIFETIME / 2);
        if stamp == self.stamp && is_young {
            return None;
        }
        let renewed = self.folder.read().and_then(|found| {
            let expiry = found.expiry();
            let credentials = found.credentials(self.kind, CERTIFICATE_LIFETIME)?;
            self.tls.renew(credentials).map_err(|error| self.folder.unusable(&error))?;
            *PROCESS_EXPIRY.lock() = expiry;
            Ok(())
        });
        match renewed {
            Ok(()) => {
                (self.stamp, self.created, self.last_error) = (stamp, SystemTime::now(), None);
                Some(Ok(()))
            }
            // The stamps stay outdated, so the next check tries again: a fix such as `chmod` may
            // not change them.
            Err(error) => {
                let error_state = Some((stamp, error.to_string()));
                let is_new = error_state != self.last_error;
                self.last_error = error_state;
                is_new.then_some(Err(error))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::dev_ca::{CertificateAuthority, Subject};
    use super::folder::IDENTITY_FILE;
    use super::*;

    #[test]
    fn a_certificate_is_renewed_after_half_of_its_life() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let host = Subject { kind: "host", name: "h1".to_owned() };
        let folder =
            IdentityFolder::new(&CertificateAuthority::open(dir.path())?.sign(&host, 365)?);
        let (kind, stamp) = (ProcessKind::Agent, folder.stamp());
        let tls = Tls::new(folder.read()?.credentials(kind, CERTIFICATE_LIFETIME)?).unwrap();
        let mut renewer = CertificateRenewer::new(tls, folder, kind, stamp);
        renewer.created -= CERTIFICATE_LIFETIME / 2;
        assert!(matches!(renewer.renew_if_due(), Some(Ok(()))));
        assert!(renewer.renew_if_due().is_none());
        Ok(())
    }

    #[test]
    fn unusable_files_are_reported_once_and_used_once_fixed() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path())?;
        let host = Subject { kind: "host", name: "h1".to_owned() };
        let path = authority.sign(&host, 365)?;
        let (folder, kind) = (IdentityFolder::new(&path), ProcessKind::Agent);
        let tls = Tls::new(folder.read()?.credentials(kind, CERTIFICATE_LIFETIME)?).unwrap();
        let stamp = folder.stamp();
        let mut renewer = CertificateRenewer::new(tls, folder, kind, stamp);
        assert!(renewer.renew_if_due().is_none(), "nothing has changed");

        authority.sign(&host, 365)?;
        let key = path.join(IDENTITY_FILE);
        set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(renewer.renew_if_due(), Some(Err(_))));
        assert!(renewer.renew_if_due().is_none(), "the error was logged already");
        set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        assert!(matches!(renewer.renew_if_due(), Some(Ok(()))));
        assert!(renewer.renew_if_due().is_none(), "the new certificate is in use");
        Ok(())
    }
}
