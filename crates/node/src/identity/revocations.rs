//! What a revocation list revokes, in a form that hosts can compare.

use std::collections::BTreeSet;

use rustls::pki_types::CertificateRevocationListDer;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::expiry::der_parts;

/// The first byte of a sequence in DER.
const SEQUENCE: u8 = 0x30;

/// A summary of the certificates that a process refuses as revoked.
///
/// Lists that revoke the same certificates have the same summary, whenever they were signed. So do
/// an empty list and a missing one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Revocations {
    /// The number of revoked certificates.
    pub count: u64,
    /// A hash of their issuers and serial numbers. It reveals mistakes, not attacks.
    pub digest: u64,
}

impl Revocations {
    /// A malformed list counts as empty here, because the TLS context refuses it anyway.
    pub(super) fn of(lists: &[CertificateRevocationListDer<'_>]) -> Self {
        let revoked: BTreeSet<_> = lists.iter().filter_map(entries).flatten().collect();
        let mut digest = Xxh3::new();
        for entry in &revoked {
            digest.update(entry);
        }
        Self { count: revoked.len() as u64, digest: digest.digest() }
    }
}

/// Returns the issuer and the serial number of each revoked certificate (RFC 5280, 5.1).
fn entries(list: &CertificateRevocationListDer<'_>) -> Option<Vec<Vec<u8>>> {
    let signed = der_parts(der_parts(list)?.first()?)?;
    let [_version, _algorithm, issuer, _this_update, optional @ ..] = &signed[..] else {
        return None;
    };

    let revoked = optional.iter().find(|part| part.first() == Some(&SEQUENCE))?;
    let name = |entry: &Vec<u8>| Some([&issuer[..], der_parts(entry)?.first()?].concat());
    der_parts(revoked)?.iter().map(name).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::dev_ca::{CertificateAuthority, Subject};
    use super::super::directory::{IdentityDirectory, REVOKED_FILE};
    use super::*;

    fn revocations(dir: &Path) -> Revocations {
        IdentityDirectory::new(dir).read().unwrap().revocations()
    }

    #[test]
    fn lists_are_equal_if_they_revoke_the_same_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let authority = CertificateAuthority::open(dir.path()).unwrap();
        let sign = |name: &str| authority.sign(&Subject::Host(name.into()), 365).unwrap();
        let first = sign("h1");
        let empty = revocations(&first);
        assert_eq!(empty.count, 0);

        sign("lost");
        authority.revoke("host-lost").unwrap();
        assert_eq!(revocations(&first).count, 1);
        assert_eq!(revocations(&sign("h2")), revocations(&first), "the list was signed again");

        let other_dir = tempfile::tempdir().unwrap();
        let other = CertificateAuthority::open(other_dir.path()).unwrap();
        let other_host = other.sign(&Subject::Host("lost".into()), 365).unwrap();
        other.revoke("host-lost").unwrap();
        assert_eq!(revocations(&other_host).count, 1);
        assert_ne!(revocations(&other_host), revocations(&first));

        std::fs::remove_file(first.join(REVOKED_FILE)).unwrap();
        assert_eq!(revocations(&first), empty);
    }
}
