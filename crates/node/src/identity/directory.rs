//! Loads a TLS identity from a directory with these files:
//!
//! - `authority.pem`: the trusted authorities; two while one replaces the other
//! - `identity.pem`: a certificate with its key, in one file so that both change together
//! - `revoked.pem`: the revocation list of the authority; optional
//!
//! A key that other users of the machine can read is refused. [`super::dev_ca`] creates the files.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use outrigger_input::PemFile;
use outrigger_net::internals::{Credentials, Trust, certificate_uri};
use outrigger_wal::internals::disk::check_key;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::ProcessKind;
use super::expiry::{Expiry, Validity};
use super::issue::{CertificateUse, Signer, private_key};
use super::revocations::Revocations;
use crate::error::Error;

pub(super) const AUTHORITY_FILE: &str = "authority.pem";
pub(super) const IDENTITY_FILE: &str = "identity.pem";
pub(super) const REVOKED_FILE: &str = "revoked.pem";

/// The state of a file: time of the last change in seconds and nanoseconds, size, inode. A new
/// owner or mode counts as a change, because it may keep the next process from starting.
type FileStamp = Option<(i64, i64, u64, u64)>;

/// The state of the three files of an identity.
pub(super) type FileStamps = [FileStamp; 3];

/// A directory with an identity.
#[derive(Clone, Debug)]
pub(super) struct IdentityDirectory {
    path: PathBuf,
}

/// The contents of the files.
pub(super) struct IdentityFiles {
    path: PathBuf,
    authority: Vec<CertificateDer<'static>>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

impl IdentityDirectory {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn stamp(&self) -> FileStamps {
        [AUTHORITY_FILE, IDENTITY_FILE, REVOKED_FILE].map(|name| file_stamp(&self.path.join(name)))
    }

    /// Returns the error for an identity that peers would reject.
    pub(super) fn unusable(&self, error: &outrigger_net::Error) -> Error {
        unusable(&self.path, error.to_string())
    }

    pub(super) fn read(&self) -> Result<IdentityFiles, Error> {
        let path_of = |name: &str| self.path.join(name);
        let authority = PemFile::read(&path_of(AUTHORITY_FILE))?.certificates()?;

        let identity = read_key(&path_of(IDENTITY_FILE))?;
        let certificate = identity.certificate()?;
        let key = identity.key()?;

        let revoked = read_revocation_lists(&path_of(REVOKED_FILE))?;
        Ok(IdentityFiles { path: self.path.clone(), authority, revoked, certificate, key })
    }
}

impl IdentityFiles {
    /// Returns the end of the certificate, or of the authority that signed it if that is earlier.
    pub(super) fn expiry(&self) -> Option<Expiry> {
        let own = Validity::read(&self.certificate)?;
        let roots = self.authority.iter().filter_map(|root| Some((Validity::read(root)?, root)));
        let signers = roots.filter(|(root, _)| root.subject == own.issuer);
        let (first, certificate) = match signers.max_by_key(|(root, _)| root.not_after) {
            Some((signer, root)) if signer.not_after < own.not_after => (signer, root),
            _ => (own, &self.certificate),
        };
        Some(Expiry { at: first.not_after, name: certificate_uri(certificate).unwrap_or_default() })
    }

    pub(super) fn revocations(&self) -> Revocations {
        Revocations::of(&self.revoked)
    }

    /// Returns the credentials for this kind of process. The processes of a host sign their own
    /// certificates, valid for `lifetime`.
    pub(super) fn credentials(
        self,
        kind: ProcessKind,
        lifetime: Duration,
    ) -> Result<Credentials, Error> {
        let own = Validity::read(&self.certificate);
        if own.is_some_and(|own| own.not_after < SystemTime::now())
            && let Some(expiry) = self.expiry()
        {
            let cause = format!("{expiry}; replace its files with a new certificate");
            return Err(Error::config(self.path, Error::NO_LINE, cause));
        }

        let Self { path, authority, revoked, certificate, key } = self;
        let name =
            certificate_uri(&certificate).map_err(|cause| unusable(&path, cause.to_string()))?;
        let host = name.strip_prefix("outrigger:host:");
        let name = match (kind, host) {
            (ProcessKind::Command | ProcessKind::Gateway, None) => {
                return Ok(Credentials {
                    chain: vec![certificate],
                    key,
                    trusted_roots: authority,
                    revocation_lists: revoked,
                    trust: Trust::PartyUri,
                });
            }
            (ProcessKind::Agent, Some(_)) => name.clone(),
            (ProcessKind::Instance(id), Some(_)) => format!("outrigger:instance:{id}"),
            (ProcessKind::Command | ProcessKind::Gateway, Some(_)) => {
                return Err(Error::path(
                    path,
                    format!("is the identity of a host ({name})"),
                    "a command needs the identity of an operator or client",
                ));
            }
            (_, None) => {
                return Err(Error::path(
                    path,
                    format!("is the identity of {name}"),
                    "agents and instances need the identity of their host",
                ));
            }
        };

        let failed = |error: rcgen::Error| unusable(&path, error.to_string());
        let signer =
            Signer::read(&certificate, &key).map_err(|error| unusable(&path, error.to_string()))?;
        let leaf = signer.sign(&name, CertificateUse::Process, lifetime).map_err(failed)?;
        let chain = vec![leaf.certificate.der().clone(), certificate];
        Ok(Credentials {
            chain,
            key: private_key(&leaf.key),
            trusted_roots: authority,
            revocation_lists: revoked,
            trust: Trust::PartyUri,
        })
    }
}

/// Follows links, so that it notices a link that was pointed at another file.
pub(super) fn file_stamp(path: &Path) -> FileStamp {
    let meta = path.metadata().or_else(|_| path.symlink_metadata()).ok()?;
    Some((meta.ctime(), meta.ctime_nsec(), meta.len(), meta.ino()))
}

/// The file is optional. But a broken link, or a file without a list, is an error, because it would
/// otherwise readmit every revoked certificate.
fn read_revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(Vec::new());
    }

    let lists = PemFile::read(path).and_then(|file| file.revocation_lists());
    lists.map_err(|error| Error::from(error).with_advice("copy it from the authority again"))
}

/// Reads a file with a private key.
pub(super) fn read_key(path: &Path) -> Result<PemFile, Error> {
    check_key(path).map_err(|cause| Error::config(path, Error::NO_LINE, cause))?;
    Ok(PemFile::read(path)?)
}

fn unusable(path: &Path, cause: String) -> Error {
    Error::path(path, cause, "replace it with a new certificate")
}
