//! Certificates for a benchmark with TLS. An authority of its own signs them, and the mirror's are
//! sent to the other side with its task.
//!
//! They are of no use elsewhere, because no cluster trusts this authority. The certificates of
//! clusters are in [`outrigger_node::identity`].

use std::io;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outrigger_net::Tls;
use outrigger_net::internals::{Credentials, Trust};
use outrigger_node::internals::{CertificateAuthority, credentials};
use outrigger_node::{ProcessKind, Subject};
use outrigger_testkit::Error;
use outrigger_wal::InstanceId;
use rustls::pki_types::PrivateKeyDer;
use serde::{Deserialize, Serialize};

use crate::suites::test_replica::{MIRROR, PRIMARY};

/// Longer than any measurement.
const VALID_DAYS: u32 = 2;

/// Certificates and a private key, as text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MirrorCredentials {
    chain: Vec<String>,
    key: String,
    authority: Vec<String>,
}

/// Creates the credentials of the primary, and those of the mirror.
pub(super) fn create(dir: &Path) -> Result<(Tls, MirrorCredentials), Error> {
    let party = Subject::Host("bench".to_owned());
    let host = CertificateAuthority::open(&dir.join("tls"))?.sign(&party, VALID_DAYS)?;
    let credentials_of = |instance: InstanceId| credentials(&host, ProcessKind::Instance(instance));
    let ours = Tls::new(credentials_of(PRIMARY)?)?;
    Ok((ours, MirrorCredentials::new(&credentials_of(MIRROR)?)))
}

impl MirrorCredentials {
    fn new(credentials: &Credentials) -> Self {
        let certificates = |chain: &[_]| chain.iter().map(|der| STANDARD.encode(der)).collect();
        Self {
            chain: certificates(&credentials.chain),
            key: STANDARD.encode(credentials.key.secret_der()),
            authority: certificates(&credentials.trusted_roots),
        }
    }

    /// Converts the credentials on the other side.
    pub(super) fn tls(&self) -> io::Result<Tls> {
        let bytes = |text: &String| STANDARD.decode(text).map_err(io::Error::other);
        let certificates = |chain: &[String]| {
            chain.iter().map(|text| bytes(text).map(Into::into)).collect::<io::Result<Vec<_>>>()
        };
        let credentials = Credentials {
            chain: certificates(&self.chain)?,
            key: PrivateKeyDer::Pkcs8(bytes(&self.key)?.into()),
            trusted_roots: certificates(&self.authority)?,
            revocation_lists: Vec::new(),
            trust: Trust::PartyUri,
        };
        Tls::new(credentials).map_err(io::Error::other)
    }
}
