//! The TLS certificate of a running process, and the thread that renews it.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrigger_net::Tls;
use outrigger_net::internals::Credentials;
use outrigger_net::internals::rpc::RpcClient;
use parking_lot::Mutex;

use super::config::{CertificateFiles, Mode, TlsConfig};
use super::directory::{FileStamps, IdentityDirectory};
use super::expiry::Expiry;
use super::revocations::Revocations;
use super::secret::{Secret, check_is_no_secret};
use super::{ProcessKind, derived_authority};
use crate::error::{Error, ErrorKind};

/// The interval between checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The validity of a certificate that a process signs for itself. It is renewed after half of this
/// time.
const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24);

/// The certificate of one party, renewed for as long as a clone of this exists. The default has
/// none, and stands for plaintext.
#[derive(Clone, Default, Debug)]
pub struct Certificates(Option<Arc<Loaded>>);

#[derive(Debug)]
struct Loaded {
    tls: Tls,
    expiry: Mutex<Option<Expiry>>,
    revocations: Mutex<Option<Revocations>>,
    reload_failure: Mutex<Option<ReloadFailure>>,
}

/// Why a process cannot load its certificate files again. It goes on with what it loaded last, so a
/// renewal or a revocation has not taken effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReloadFailure {
    /// When the first attempt failed.
    pub since: SystemTime,
    /// The error of the last attempt.
    pub reason: String,
}

impl Certificates {
    /// Loads the certificate from a directory, if one is given.
    ///
    /// # Errors
    /// The directory has no usable certificate for this kind of process.
    pub fn load(dir: Option<&Path>, kind: ProcessKind) -> Result<Self, Error> {
        let Some(dir) = dir else { return Ok(Self::default()) };
        Self::from_files(Source::directory(dir)?, kind)
    }

    /// Loads or derives the certificate of a node or of a command, if there is a configuration.
    ///
    /// # Errors
    /// The configuration is invalid, or has no usable certificate for this kind of process.
    #[doc(hidden)]
    pub fn from_config(config: Option<&TlsConfig>, kind: ProcessKind) -> Result<Self, Error> {
        let Some(config) = config else { return Ok(Self::default()) };
        match config.mode()? {
            Mode::Directory(dir) => {
                check_is_no_secret(dir)?;
                Self::load(Some(dir), kind)
            }
            Mode::Secret(secret) => Self::from_secret(secret, kind),
            Mode::SecretFile(path) => Self::from_secret(&Secret::from_file(path)?, kind),
            Mode::SecretVariable(name) => Self::from_secret(&Secret::from_env(name)?, kind),
            Mode::Files(files) => {
                Self::from_files(Source::Ordinary(Box::new(files.with_absolute_paths()?)), kind)
            }
        }
    }

    fn from_files(source: Source, kind: ProcessKind) -> Result<Self, Error> {
        let (loaded, renewer) = CertificateRenewer::load(source, kind)?;
        if kind != ProcessKind::Command {
            let identity = loaded.tls.identity();
            let path = renewer.source.path().display();
            tracing::info!(%identity, %path, "connections use TLS 1.3");
            loaded.warn_before_expiry();
            crate::process::spawn_thread("identity", || renewer.run())?;
        }
        Ok(Self(Some(loaded)))
    }

    fn from_secret(secret: &Secret, kind: ProcessKind) -> Result<Self, Error> {
        let credentials = derived_authority::credentials(secret, kind)
            .map_err(|error| Error::caused_by(ErrorKind::System, error))?;
        let tls =
            Tls::new(credentials).map_err(|error| Error::caused_by(ErrorKind::System, error))?;
        if kind != ProcessKind::Command {
            tracing::info!("connections use TLS 1.3 with a shared secret");
        }

        Ok(Self(Some(Arc::new(Loaded {
            tls,
            expiry: Mutex::default(),
            revocations: Mutex::default(),
            reload_failure: Mutex::default(),
        }))))
    }

    /// Returns the TLS context; `None` for plaintext.
    #[must_use]
    pub fn tls(&self) -> Option<&Tls> {
        self.0.as_ref().map(|loaded| &loaded.tls)
    }

    /// Returns a client that presents this certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn client(&self) -> RpcClient {
        RpcClient::new(self.tls().cloned())
    }

    /// Returns when the certificate expires, as of its last renewal.
    #[doc(hidden)]
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        self.0.as_ref()?.expiry.lock().clone()
    }

    /// Returns what the revocation list in use revokes; `None` without an identity directory.
    #[doc(hidden)]
    #[must_use]
    pub fn revocations(&self) -> Option<Revocations> {
        *self.0.as_ref()?.revocations.lock()
    }

    /// Returns why the files cannot be loaded again, for as long as that lasts.
    #[doc(hidden)]
    #[must_use]
    pub fn reload_failure(&self) -> Option<ReloadFailure> {
        self.0.as_ref()?.reload_failure.lock().clone()
    }

    /// Returns what an administrator has to know of this certificate.
    pub(crate) fn trouble(&self) -> Option<String> {
        let reason = self.reload_failure()?.reason;
        Some(format!("it cannot reload its certificate files: {reason}"))
    }
}

/// Returns the credentials of a `kind` of process, for benchmarks that act as several processes.
///
/// # Errors
/// The directory has no usable identity.
pub fn credentials(directory: &Path, kind: ProcessKind) -> Result<Credentials, Error> {
    IdentityDirectory::new(directory).read()?.credentials(kind, CERTIFICATE_LIFETIME)
}

impl Loaded {
    fn warn_before_expiry(&self) {
        if let Some(expiry) = &*self.expiry.lock()
            && expiry.is_near(SystemTime::now())
        {
            tracing::warn!("{expiry}; replace its files with a new certificate");
        }
    }

    fn record_metrics(&self) {
        let has_failed = self.reload_failure.lock().is_some();
        metrics::gauge!("outrigger_certificate_reload_failed").set(u8::from(has_failed));

        if let Some(expiry) = &*self.expiry.lock()
            && let Ok(timestamp) = expiry.at.duration_since(UNIX_EPOCH)
        {
            metrics::gauge!("outrigger_certificate_expiry_timestamp_seconds").set(timestamp);
        }
    }
}

/// The files from which a certificate is loaded.
enum Source {
    Directory(IdentityDirectory),
    Ordinary(Box<CertificateFiles>),
}

/// What the files held when they were read.
struct Contents {
    credentials: Credentials,
    expiry: Option<Expiry>,
    revocations: Option<Revocations>,
}

impl Source {
    fn directory(dir: &Path) -> Result<Self, Error> {
        Ok(Self::Directory(IdentityDirectory::new(&crate::process::absolute(dir)?)))
    }

    fn path(&self) -> &Path {
        match self {
            Self::Directory(directory) => directory.path(),
            Self::Ordinary(files) => &files.certificate,
        }
    }

    fn stamp(&self) -> FileStamps {
        match self {
            Self::Directory(directory) => directory.stamp(),
            Self::Ordinary(files) => files.stamp(),
        }
    }

    fn read(&self, kind: ProcessKind) -> Result<Contents, Error> {
        match self {
            Self::Directory(directory) => {
                let files = directory.read()?;
                Ok(Contents {
                    expiry: files.expiry(),
                    revocations: Some(files.revocations()),
                    credentials: files.credentials(kind, CERTIFICATE_LIFETIME)?,
                })
            }
            Self::Ordinary(files) => {
                let credentials = files.read(kind)?;
                Ok(Contents { expiry: files.expiry(&credentials), revocations: None, credentials })
            }
        }
    }

    fn unusable(&self, error: &outrigger_net::Error) -> Error {
        match self {
            Self::Directory(directory) => directory.unusable(error),
            Self::Ordinary(files) => files.unusable(error),
        }
    }
}

/// Renews the certificate of a process while it runs.
struct CertificateRenewer {
    loaded: Weak<Loaded>,
    source: Source,
    kind: ProcessKind,
    /// The stamps of the files from which the certificate was made.
    stamp: FileStamps,
    created: SystemTime,
}

impl CertificateRenewer {
    fn load(source: Source, kind: ProcessKind) -> Result<(Arc<Loaded>, Self), Error> {
        // ORDER: the stamps are taken before the files are read, so that the next check notices a
        // concurrent change.
        let stamp = source.stamp();
        let contents = source.read(kind)?;

        let owner = Arc::new(Loaded {
            tls: Tls::new(contents.credentials).map_err(|error| source.unusable(&error))?,
            expiry: Mutex::new(contents.expiry),
            revocations: Mutex::new(contents.revocations),
            reload_failure: Mutex::default(),
        });
        let loaded = Arc::downgrade(&owner);
        let created = SystemTime::now();
        Ok((owner, Self { loaded, source, kind, stamp, created }))
    }

    fn run(mut self) {
        while let Some(loaded) = self.loaded.upgrade() {
            loaded.record_metrics();
            thread::park_timeout(CHECK_INTERVAL);
            match self.renew_if_due(&loaded) {
                Some(Ok(())) => {
                    tracing::info!("new connections use a new certificate");
                    loaded.warn_before_expiry();
                }
                Some(Err(error)) => {
                    tracing::error!(
                        %error,
                        "cannot reload the certificate files; the old certificate and revocation \
                         list remain in use until this is fixed"
                    );
                }
                None => {}
            }
        }
    }

    /// Renews the certificate if it is old or the files have changed. Returns `None` if there is
    /// nothing to log.
    fn renew_if_due(&mut self, loaded: &Loaded) -> Option<Result<(), Error>> {
        let stamp = self.source.stamp();

        // If the clock was set back, the age is unknown, and the certificate is renewed.
        let is_young = self.created.elapsed().is_ok_and(|age| age < CERTIFICATE_LIFETIME / 2);
        // After a failure every check tries again, because its fix may not change the stamps.
        let has_failed = loaded.reload_failure.lock().is_some();
        if stamp == self.stamp && is_young && !has_failed {
            return None;
        }

        let renewed = self.source.read(self.kind).and_then(|contents| {
            loaded.tls.renew(contents.credentials).map_err(|error| self.source.unusable(&error))?;
            *loaded.expiry.lock() = contents.expiry;
            *loaded.revocations.lock() = contents.revocations;
            Ok(())
        });

        let mut failure = loaded.reload_failure.lock();
        match renewed {
            Ok(()) => {
                self.stamp = stamp;
                self.created = SystemTime::now();
                *failure = None;
                Some(Ok(()))
            }
            Err(error) => {
                let reason = error.to_string();
                if failure.as_ref().is_some_and(|known| known.reason == reason) {
                    return None;
                }

                let since = failure.as_ref().map_or_else(SystemTime::now, |known| known.since);
                *failure = Some(ReloadFailure { since, reason });
                Some(Err(error))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::identity::dev_ca::{CertificateAuthority, Subject};
    use crate::identity::directory::{IDENTITY_FILE, REVOKED_FILE};

    #[test]
    fn a_certificate_is_renewed_after_half_of_its_life() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let host = Subject::Host("h1".to_owned());
        let path = CertificateAuthority::open(dir.path())?.sign(&host, 365)?;
        let (loaded, mut renewer) =
            CertificateRenewer::load(Source::directory(&path)?, ProcessKind::Agent)?;
        renewer.created -= CERTIFICATE_LIFETIME / 2;
        assert!(matches!(renewer.renew_if_due(&loaded), Some(Ok(()))));
        assert!(renewer.renew_if_due(&loaded).is_none());
        Ok(())
    }

    #[test]
    fn unusable_files_are_reported_once_and_used_once_fixed() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path())?;
        let host = Subject::Host("h1".to_owned());
        let path = authority.sign(&host, 365)?;
        let (loaded, mut renewer) =
            CertificateRenewer::load(Source::directory(&path)?, ProcessKind::Agent)?;
        assert!(renewer.renew_if_due(&loaded).is_none(), "nothing has changed");

        authority.sign(&host, 365)?;
        let key = path.join(IDENTITY_FILE);
        set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(renewer.renew_if_due(&loaded), Some(Err(_))));
        assert!(renewer.renew_if_due(&loaded).is_none(), "the error was logged already");
        set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        assert!(matches!(renewer.renew_if_due(&loaded), Some(Ok(()))));
        assert!(renewer.renew_if_due(&loaded).is_none(), "the new certificate is in use");
        Ok(())
    }

    #[test]
    fn an_unusable_revocation_list_readmits_nobody_and_is_reported() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path())?;
        let path = authority.sign(&Subject::Host("h1".to_owned()), 365)?;
        authority.sign(&Subject::Client("app".to_owned()), 365)?;
        authority.revoke("client-app")?;
        let (loaded, mut renewer) =
            CertificateRenewer::load(Source::directory(&path)?, ProcessKind::Agent)?;
        let certificates = Certificates(Some(Arc::clone(&loaded)));

        let list = path.join(REVOKED_FILE);
        let spoilers: [fn(&Path) -> std::io::Result<()>; 2] =
            [|list| std::fs::write(list, ""), |list| std::os::unix::fs::symlink("missing", list)];
        for spoil in spoilers {
            std::fs::remove_file(&list).unwrap();
            spoil(&list).unwrap();
            renewer.renew_if_due(&loaded);
            assert!(certificates.reload_failure().unwrap().reason.contains(REVOKED_FILE));
            assert_eq!(certificates.revocations().unwrap().count, 1);

            authority.revoke("client-app")?;
            renewer.renew_if_due(&loaded);
            assert_eq!(certificates.reload_failure(), None);
        }
        Ok(())
    }

    #[test]
    fn a_failure_ends_when_the_same_files_are_back() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let host = Subject::Host("h1".to_owned());
        let path = CertificateAuthority::open(dir.path())?.sign(&host, 365)?;
        let (loaded, mut renewer) =
            CertificateRenewer::load(Source::directory(&path)?, ProcessKind::Agent)?;

        let aside = dir.path().join("aside");
        std::fs::rename(&path, &aside).unwrap();
        assert!(matches!(renewer.renew_if_due(&loaded), Some(Err(_))));
        std::fs::rename(&aside, &path).unwrap();
        renewer.renew_if_due(&loaded);
        assert_eq!(*loaded.reload_failure.lock(), None);
        Ok(())
    }
}
