//! A development certificate authority in a directory.
//!
//! The subdirectory `authority/` holds the authority's key and the list of issued certificates.
//! Each subject gets another subdirectory, which can be copied to the subject's host. Files are
//! replaced atomically, and keys are readable only by their owner. Certificates are revoked by
//! subject name.
//!
//! An organization can use its own certificate authority instead. SECURITY.md lists the
//! requirements for the certificates.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_net::internals::is_valid_name;
use outrigger_wal::internals::disk::{make_dir, replace, write_private};
use rcgen::{
    CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber, date_time_ymd,
};

use super::directory::{AUTHORITY_FILE, IDENTITY_FILE, REVOKED_FILE, read_key};
use super::issue::{CertificateUse, Signer, create_authority};
use crate::error::Error;

const CA_DIR: &str = "authority";
/// The issued certificates, one a line: serial number, directory of the subject, and `revoked` if
/// it is.
const ISSUED_FILE: &str = "signed";
const DAY: Duration = Duration::from_hours(24);
const CA_DAYS: u32 = 3650;

/// The subject of a certificate, with its name.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Subject {
    /// The nodes or instances of one host.
    Host(String),
    /// An administrator.
    Operator(String),
    /// A client that reads and writes.
    Client(String),
    /// A client that only reads.
    Reader(String),
}

impl Subject {
    /// Returns the name of its directory.
    pub fn directory(&self) -> String {
        let (kind, name) = self.kind_and_name();
        format!("{kind}-{name}")
    }

    /// Checks its name.
    pub fn check(&self) -> Result<(), Error> {
        let (_, name) = self.kind_and_name();
        if !is_valid_name(name) {
            return Err(Error::path(
                name,
                "is not a valid certificate name",
                "use up to 64 letters, digits, dots, dashes and underscores",
            ));
        }
        Ok(())
    }

    fn kind_and_name(&self) -> (&'static str, &str) {
        match self {
            Self::Host(name) => ("host", name),
            Self::Operator(name) => ("operator", name),
            Self::Client(name) => ("client", name),
            Self::Reader(name) => ("reader", name),
        }
    }
}

/// A certificate authority.
pub struct CertificateAuthority {
    dir: PathBuf,
    signer: Signer,
}

impl CertificateAuthority {
    /// Opens the authority in this directory, and creates it if there is none.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let ca_dir = dir.join(CA_DIR);
        let key_path = ca_dir.join(IDENTITY_FILE);
        if !key_path.exists() {
            make_private_dir(&ca_dir)?;
            let id = crate::process::random()?;
            let authority =
                create_authority(&format!("outrigger:authority:{id:032x}"), DAY * CA_DAYS);
            let authority = authority.map_err(|error| ca_error(&ca_dir, error.to_string()))?;
            write_file(&ca_dir, AUTHORITY_FILE, &authority.certificate.pem())?;
            // ORDER: the key is written last, because the authority exists once it has a key.
            write_file(&ca_dir, IDENTITY_FILE, &authority.pem())?;
        }

        let identity = read_key(&key_path)?;
        let signer = Signer::read(&identity.certificate()?, &identity.key()?)
            .map_err(|error| ca_error(&key_path, error.to_string()))?;
        Ok(Self { dir: dir.to_owned(), signer })
    }

    /// Returns whether an authority in `dir` has issued a certificate to the subject that has this
    /// directory. It creates no authority.
    pub fn has_issued(dir: &Path, directory: &str) -> Result<bool, Error> {
        Ok(issued(dir)?.iter().any(|line| line.split(' ').nth(1) == Some(directory)))
    }

    /// Issues a certificate, and returns the directory that has it. Earlier certificates of the
    /// subject remain valid until they expire or are revoked.
    ///
    /// # Errors
    /// The name is invalid, or a file cannot be written.
    pub fn sign(&self, subject: &Subject, days: u32) -> Result<PathBuf, Error> {
        let (kind, name) = subject.kind_and_name();
        subject.check()?;

        let directory = self.dir.join(subject.directory());
        let usage = if kind == "host" { CertificateUse::Host } else { CertificateUse::Client };
        let name = format!("outrigger:{kind}:{name}");
        let signed = self.signer.sign(&name, usage, DAY * days);
        let signed = signed.map_err(|error| ca_error(&directory, error.to_string()))?;

        // ORDER: the list is written before the certificate. A certificate that is not in the list
        // could not be revoked.
        let mut lines = issued(&self.dir)?;
        lines.push(format!("{} {}", signed.serial, subject.directory()));
        self.write_issued(&lines)?;
        make_private_dir(&directory)?;

        let authority_path = self.dir.join(CA_DIR).join(AUTHORITY_FILE);
        let authority = outrigger_input::read_text(&authority_path)?;
        write_file(&directory, AUTHORITY_FILE, &authority)?;
        write_file(&directory, REVOKED_FILE, &self.revocation_list(&lines)?)?;
        write_file(&directory, IDENTITY_FILE, &signed.pem())?;
        Ok(directory)
    }

    /// Revokes all certificates of a subject, and updates the revocation list in every directory.
    /// Returns false if there were none.
    pub fn revoke(&self, directory: &str) -> Result<bool, Error> {
        let mut lines = issued(&self.dir)?;
        let mut found = false;
        for line in &mut lines {
            if line.split(' ').nth(1) == Some(directory) {
                found = true;
                if !line.ends_with(" revoked") {
                    line.push_str(" revoked");
                }
            }
        }

        self.write_issued(&lines)?;
        let list = self.revocation_list(&lines)?;
        let mut directories: Vec<_> =
            lines.iter().filter_map(|line| line.split(' ').nth(1)).collect();
        directories.sort_unstable();
        directories.dedup();

        for directory in directories.into_iter().chain([CA_DIR]) {
            let directory = self.dir.join(directory);
            // A directory that was moved elsewhere must be updated there.
            if directory.is_dir() {
                write_file(&directory, REVOKED_FILE, &list)?;
            }
        }
        Ok(found)
    }

    fn write_issued(&self, lines: &[String]) -> Result<(), Error> {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        write_file(&self.dir.join(CA_DIR), ISSUED_FILE, &text)
    }

    /// Returns the revocation list. It never expires, because an old list is better than none.
    fn revocation_list(&self, lines: &[String]) -> Result<String, Error> {
        let revoked = lines.iter().filter(|line| line.ends_with(" revoked")).map(|line| {
            let digits = line.split(' ').next().unwrap_or_default();
            let number = u128::from_str_radix(digits, 16).unwrap_or_default();
            RevokedCertParams {
                serial_number: SerialNumber::from_slice(&number.to_be_bytes()),
                revocation_time: date_time_ymd(2026, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }
        });

        let params = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(u64::try_from(lines.len()).unwrap_or(u64::MAX)),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.signer.issuer).and_then(|list| list.pem());
        list.map_err(|error| ca_error(&self.dir, error.to_string()))
    }
}

fn issued(dir: &Path) -> Result<Vec<String>, Error> {
    let path = dir.join(CA_DIR).join(ISSUED_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text.lines().map(str::to_owned).collect()),
        Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(cause) => Err(Error::file("cannot be read", &path, cause)),
    }
}

/// Creates a directory that only its owner can use.
fn make_private_dir(dir: &Path) -> Result<(), Error> {
    make_dir(dir).map_err(|error| ca_error(dir, error.to_string()))
}

/// Writes or replaces a file. Only its owner can read it, except for the two files that hold no
/// secret: they must stay readable for a service when another user copies them to its host.
fn write_file(dir: &Path, name: &str, text: &str) -> Result<(), Error> {
    let new = dir.join(format!("{name}.new"));
    let path = dir.join(name);
    let failed = |cause| Error::file("cannot be written", &path, cause);
    write_private(&new, text).map_err(failed)?;
    if [AUTHORITY_FILE, REVOKED_FILE].contains(&name) {
        fs::set_permissions(&new, Permissions::from_mode(0o644)).map_err(failed)?;
    }

    replace(&new, &path).map_err(|error| failed(std::io::Error::other(error.to_string())))
}

fn ca_error(path: &Path, cause: String) -> Error {
    Error::path(path, cause, "check the files of the certificate authority")
}

#[cfg(test)]
mod tests {
    use super::super::ProcessKind;
    use super::super::directory::IdentityDirectory;
    use super::*;
    use outrigger_net::Tls;
    use outrigger_net::internals::PeerIdentity;
    use outrigger_wal::InstanceId;

    fn subject(kind: fn(String) -> Subject, name: &str) -> Subject {
        kind(name.to_owned())
    }

    fn identity_in(directory: &Path, kind: ProcessKind) -> Result<PeerIdentity, Error> {
        let directory = IdentityDirectory::new(directory);
        let credentials = directory.read()?.credentials(kind, DAY)?;
        Ok(Tls::new(credentials).map_err(|error| directory.unusable(&error))?.identity())
    }

    #[test]
    fn certificates_identify_their_subjects_and_hosts_sign_for_their_processes() -> Result<(), Error>
    {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path())?;
        let host = authority.sign(&subject(Subject::Host, "h1"), 365)?;
        let ann = authority.sign(&subject(Subject::Operator, "ann"), 365)?;

        // The existing authority is opened again.
        let app =
            CertificateAuthority::open(dir.path())?.sign(&subject(Subject::Client, "app"), 365)?;
        let id = InstanceId(0xA);
        assert_eq!(identity_in(&host, ProcessKind::Agent)?, PeerIdentity::Host("h1".into()));
        assert_eq!(
            identity_in(&host, ProcessKind::Instance(id))?,
            PeerIdentity::Instance { id, host: "h1".into() }
        );
        assert_eq!(identity_in(&ann, ProcessKind::Command)?, PeerIdentity::Operator("ann".into()));
        assert_eq!(identity_in(&app, ProcessKind::Command)?, PeerIdentity::Client("app".into()));

        for (directory, kind) in
            [(&host, ProcessKind::Command), (&ann, ProcessKind::Agent), (&app, ProcessKind::Agent)]
        {
            assert!(identity_in(directory, kind).is_err(), "{directory:?} as {kind:?}");
        }

        assert!(authority.sign(&subject(Subject::Host, "../h1"), 365).is_err());
        Ok(())
    }

    #[test]
    fn revoked_certificates_are_rejected_and_replacements_accepted() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path())?;
        let host = authority.sign(&subject(Subject::Host, "h1"), 365)?;
        let ann = authority.sign(&subject(Subject::Operator, "ann"), 365)?;
        assert!(authority.revoke("host-h1")?);
        assert!(!authority.revoke("host-h2")?);

        let error = identity_in(&host, ProcessKind::Agent).unwrap_err();
        assert!(error.to_string().contains("was revoked"), "{error:?}");
        assert_eq!(identity_in(&ann, ProcessKind::Command)?, PeerIdentity::Operator("ann".into()));

        authority.sign(&subject(Subject::Host, "h1"), 365)?;
        assert_eq!(identity_in(&host, ProcessKind::Agent)?, PeerIdentity::Host("h1".into()));
        Ok(())
    }

    #[test]
    fn only_the_authority_and_the_revocation_list_are_public() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path())?;
        let ann = authority.sign(&subject(Subject::Operator, "ann"), 365)?;
        let modes = |dir: &Path| {
            let mode = |name| fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777;
            [AUTHORITY_FILE, REVOKED_FILE, IDENTITY_FILE, "."].map(mode)
        };
        assert_eq!(modes(&ann), [0o644, 0o644, 0o600, 0o700]);

        authority.revoke("operator-ann")?;
        for dir in [ann, dir.path().join(CA_DIR)] {
            assert_eq!(modes(&dir), [0o644, 0o644, 0o600, 0o700]);
        }
        Ok(())
    }

    #[test]
    fn a_key_that_everybody_can_read_is_refused() -> Result<(), Error> {
        let dir = tempfile::tempdir().unwrap();
        let ann = CertificateAuthority::open(dir.path())?
            .sign(&subject(Subject::Operator, "ann"), 365)?;
        let key = ann.join(IDENTITY_FILE);
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);

        fs::set_permissions(&key, Permissions::from_mode(0o644)).unwrap();
        assert!(identity_in(&ann, ProcessKind::Command).is_err());
        Ok(())
    }
}
