//! Loads a TLS identity from the embedder's own certificate files.
//!
//! The files need not change together. A certificate that does not match its key is refused like
//! any other unusable file, so the old pair stays in use until the second file has followed.

use outrigger_input::{PemFile, check_not_public};
use outrigger_net::Names;
use outrigger_net::internals::{Credentials, NameLists, Trust};

use super::ProcessKind;
use super::config::CertificateFiles;
use super::directory::{FileStamps, file_stamp};
use super::expiry::Expiry;
use crate::error::Error;
use crate::process::absolute;

impl CertificateFiles {
    /// Resolves the paths, but not their links, which Kubernetes replaces at each renewal.
    pub(super) fn with_absolute_paths(&self) -> Result<Self, Error> {
        Ok(Self {
            authority: absolute(&self.authority)?,
            certificate: absolute(&self.certificate)?,
            key: absolute(&self.key)?,
            ..self.clone()
        })
    }

    pub(super) fn stamp(&self) -> FileStamps {
        [&self.authority, &self.certificate, &self.key].map(|path| file_stamp(path))
    }

    /// Reads the credentials of a node, or else those of a command.
    pub(super) fn read(&self, kind: ProcessKind) -> Result<Credentials, Error> {
        let is_node = matches!(kind, ProcessKind::Instance(_));
        let lists = NameLists {
            members: self.members.clone(),
            // A command accepts no connections, and only the nodes know whether it is an operator.
            operators: if is_node { self.operators.clone() } else { Names::AnyLeaf },
            clients: self.clients.clone(),
        };

        let trusted_roots = PemFile::read(&self.authority)?.certificates()?;
        let chain = PemFile::read(&self.certificate)?.certificates()?;
        check_not_public(&self.key)?;

        let credentials = Credentials {
            trusted_roots,
            chain,
            key: PemFile::read(&self.key)?.key()?,
            revocation_lists: Vec::new(),
            trust: Trust::Listed(lists),
        };
        if is_node {
            credentials.check_as_server().map_err(|error| self.unusable(&error))?;
        }
        Ok(credentials)
    }

    /// Returns the end of the first certificate in the chain to expire.
    pub(super) fn expiry(&self, credentials: &Credentials) -> Option<Expiry> {
        Expiry::of_chain(&credentials.chain, self.certificate.display().to_string())
    }

    /// Returns the error for an identity that peers would reject.
    pub(super) fn unusable(&self, error: &outrigger_net::Error) -> Error {
        Error::config(&self.certificate, Error::NO_LINE, error)
    }
}
