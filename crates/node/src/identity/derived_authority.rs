//! Derives a certificate authority from a shared secret, and issues certificates in memory.
//!
//! HKDF-SHA256 (RFC 5869) turns the secret into the authority's Ed25519 key and into its name.
//! Everybody who knows the secret thus has the same authority, and signs a fresh key with it. The
//! certificates have the same form as those of a cluster, and the same code verifies them.
//!
//! They are valid at all times. Whoever knows the secret can sign for any date, and a key never
//! leaves the process that holds the secret, so an expiry would protect nothing. It would only let
//! a wrong clock split the group.

use outrigger_net::internals::{Credentials, Trust};
use rcgen::KeyPair;
use ring::hkdf::{HKDF_SHA256, Salt};
use rustls::pki_types::PrivateKeyDer;

use super::ProcessKind;
use super::issue::{
    CertificateUse, IssuedCertificate, Lifetime, Signer, SignerError, authority_with_key,
    private_key,
};
use super::secret::Secret;

/// Separates these keys from those of any other program that is given the same secret.
const SALT: &[u8] = b"outrigger shared secret v1";
const KEY_LABEL: &[u8] = b"authority key";
const NAME_LABEL: &[u8] = b"authority name";

/// What precedes the seed in the PKCS#8 encoding of an Ed25519 key (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

const HOST: &str = "outrigger:host:shared-secret";
const OPERATOR: &str = "outrigger:operator:shared-secret";

/// Returns the credentials of a node, or else those of an administrator.
pub(super) fn credentials(secret: &Secret, kind: ProcessKind) -> Result<Credentials, SignerError> {
    let authorities = secret.expose().lines().map(authority).collect::<Result<Vec<_>, _>>()?;
    let own = signer(authorities.first().ok_or(rcgen::Error::CouldNotParseKeyPair)?)?;

    let (leaf, host) = match kind {
        ProcessKind::Instance(id) => {
            let host = own.sign(HOST, CertificateUse::Host, Lifetime::Unlimited)?;
            let name = format!("outrigger:instance:{id}");
            (signer(&host)?.sign(&name, CertificateUse::Process, Lifetime::Unlimited)?, Some(host))
        }
        _ => (own.sign(OPERATOR, CertificateUse::Client, Lifetime::Unlimited)?, None),
    };

    let der = |issued: &IssuedCertificate| issued.certificate.der().clone();
    Ok(Credentials {
        chain: std::iter::once(&leaf).chain(&host).map(der).collect(),
        key: private_key(&leaf.key),
        trusted_roots: authorities.iter().map(der).collect(),
        revocation_lists: Vec::new(),
        trust: Trust::SharedSecret,
    })
}

fn signer(issued: &IssuedCertificate) -> Result<Signer, SignerError> {
    Signer::read(issued.certificate.der(), &private_key(&issued.key))
}

/// Each secret gives another name, so that a verifier can tell a wrong secret from a forged
/// signature.
fn authority(secret: &str) -> Result<IssuedCertificate, rcgen::Error> {
    let encoded = [ED25519_PKCS8_PREFIX, &derive(secret, KEY_LABEL)?].concat();
    let key = KeyPair::try_from(&PrivateKeyDer::Pkcs8(encoded.into()))?;

    let id = derive(secret, NAME_LABEL)?;
    let digits: String = id.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    authority_with_key(&format!("outrigger:authority:{digits}"), key, Lifetime::Unlimited)
}

fn derive(secret: &str, label: &[u8]) -> Result<[u8; 32], rcgen::Error> {
    let mut derived = [0; 32];
    Salt::new(HKDF_SHA256, SALT)
        .extract(secret.as_bytes())
        .expand(&[label], HKDF_SHA256)
        .and_then(|output| output.fill(&mut derived))
        .map_err(|_| rcgen::Error::RingUnspecified)?;
    Ok(derived)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outrigger_net::internals::{PeerIdentity, certificate_uri};
    use outrigger_wal::InstanceId;

    use super::*;

    /// Nodes of two releases must derive the same authority. OpenSSL has computed these values.
    #[test]
    fn the_authority_is_derived_by_standard_hkdf() {
        let derived = authority("9f3c61d07be2a8455d1e90c7f6b3024a").unwrap();
        let public: String =
            derived.key.public_key_raw().iter().map(|byte| format!("{byte:02x}")).collect();

        assert_eq!(public, "d834dbd77f981083760e6cbd1e76a70d737a3256ff38cba77e53c810ee2b40d9");
        assert_eq!(
            certificate_uri(derived.certificate.der()).unwrap(),
            "outrigger:authority:4e2c5aec85b38deb3818ff6b43c8f521"
        );
    }

    #[test]
    fn no_clock_invalidates_the_certificates_of_a_secret() {
        let secret = Secret::generate().unwrap();
        let node = credentials(&secret, ProcessKind::Instance(InstanceId(7))).unwrap();

        let century = Duration::from_hours(100 * 365 * 24);
        assert!(matches!(
            node.check(century),
            Ok(PeerIdentity::Instance { id: InstanceId(7), .. })
        ));
        for certificate in &node.chain {
            assert!(
                certificate.windows(13).any(|time| time == b"700101000000Z"),
                "valid from 1970"
            );
        }
    }
}
