//! PEM files, which are read completely or refused.
//!
//! PEM parsers skip whatever they do not recognize, because a file may have comments. A damaged
//! section would vanish in the same way, and with it an authority or a revocation.

use std::path::{Path, PathBuf};

use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::error::FileError;
use crate::text::read_text;

/// The sections of a PEM file.
pub struct PemFile {
    path: PathBuf,
    certificates: Vec<CertificateDer<'static>>,
    keys: Vec<PrivateKeyDer<'static>>,
    revocation_lists: Vec<CertificateRevocationListDer<'static>>,
}

impl PemFile {
    /// Reads a file.
    ///
    /// # Errors
    /// It cannot be read, or has a section that is damaged or of an unknown kind. No error quotes the
    /// file, because it may hold a key.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        Self::parse(path, &read_text(path)?)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, FileError> {
        let mut file = Self {
            path: path.to_owned(),
            certificates: Vec::new(),
            keys: Vec::new(),
            revocation_lists: Vec::new(),
        };

        // Base64 has no spaces, so these words count the markers even if their dashes are damaged.
        let begins = text.matches("BEGIN ").count();
        let ends = text.matches("END ").count();
        let sections = pem::parse_many(text)
            .ok()
            .filter(|sections| sections.len() == begins && sections.len() == ends)
            .ok_or_else(|| file.invalid("has a PEM section that is damaged or incomplete"))?;

        for section in sections {
            file.add(&section)?;
        }
        Ok(file)
    }

    fn add(&mut self, section: &pem::Pem) -> Result<(), FileError> {
        if section.tag().starts_with("ENCRYPTED") || section.headers().get("DEK-Info").is_some() {
            return Err(self.invalid("has an encrypted key; decrypt it with `openssl pkey`"));
        }

        let der = section.contents().to_vec();
        match section.tag() {
            "CERTIFICATE" => self.certificates.push(der.into()),
            "X509 CRL" => self.revocation_lists.push(der.into()),
            "PRIVATE KEY" => self.keys.push(PrivateKeyDer::Pkcs8(der.into())),
            "RSA PRIVATE KEY" => self.keys.push(PrivateKeyDer::Pkcs1(der.into())),
            "EC PRIVATE KEY" => self.keys.push(PrivateKeyDer::Sec1(der.into())),
            // OpenSSL writes these beside keys and certificates, and they change nobody's trust.
            "EC PARAMETERS" | "DH PARAMETERS" | "PUBLIC KEY" => {}
            other => {
                return Err(
                    self.invalid(format!("has a PEM section {other:?}, which cannot be used"))
                );
            }
        }
        Ok(())
    }

    /// Returns the certificates, in the order of the file.
    ///
    /// # Errors
    /// There is none, or the file has a revocation list, which would have no effect here.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, FileError> {
        if self.certificates.is_empty() {
            return Err(self.invalid("holds no certificates in PEM format"));
        }
        if !self.revocation_lists.is_empty() {
            return Err(
                self.invalid("has a revocation list, which would have no effect in this file")
            );
        }
        Ok(self.certificates.clone())
    }

    /// Returns the only certificate.
    ///
    /// # Errors
    /// As [`Self::certificates`], or there are several.
    pub fn certificate(&self) -> Result<CertificateDer<'static>, FileError> {
        match &self.certificates()?[..] {
            [only] => Ok(only.clone()),
            _ => Err(self.invalid("has several certificates, but only one can be used")),
        }
    }

    /// Returns the private key.
    ///
    /// # Errors
    /// There is none, or there are several.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, FileError> {
        match &self.keys[..] {
            [only] => Ok(only.clone_key()),
            [] => Err(self.invalid("holds no unencrypted key in PEM format")),
            _ => Err(self.invalid("has several keys, but only one can be used")),
        }
    }

    /// Returns the revocation lists.
    ///
    /// # Errors
    /// There is none, which would readmit every revoked certificate, or the file has other sections.
    pub fn revocation_lists(
        &self,
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, FileError> {
        if self.revocation_lists.is_empty() {
            return Err(self.invalid("holds no revocation list in PEM format"));
        }
        if !self.certificates.is_empty() || !self.keys.is_empty() {
            return Err(
                self.invalid("has a certificate or a key, but may have only revocation lists")
            );
        }
        Ok(self.revocation_lists.clone())
    }

    fn invalid(&self, cause: impl std::fmt::Display) -> FileError {
        FileError::invalid(&self.path, None, cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "-----BEGIN X509 CRL-----\nAAEC\n-----END X509 CRL-----\n";

    fn lists(text: &str) -> Result<usize, String> {
        let lists = PemFile::parse(Path::new("f"), text).and_then(|file| file.revocation_lists());
        lists.map(|lists| lists.len()).map_err(|error| error.to_string())
    }

    #[test]
    fn every_section_of_joined_files_is_read() {
        for text in [
            format!("{LIST}\u{FEFF}{LIST}"),
            format!("{}{LIST}", LIST.trim_end()),
            format!("# old\n{LIST}\n  {}", LIST.replace('\n', " \r\n  ")),
        ] {
            assert_eq!(lists(&text), Ok(2), "{text}");
        }
    }

    #[test]
    fn a_section_that_would_be_skipped_is_refused() {
        for (other, cause) in [
            (LIST[1..].to_owned(), "damaged"),
            (LIST[..30].to_owned(), "damaged"),
            (LIST[25..].to_owned(), "damaged"),
            (LIST.replace("-----", "\u{2014}"), "damaged"),
            (LIST.replace("AAEC", "AA?C"), "damaged"),
            (LIST.replace("X509 CRL", "PKCS7"), "\"PKCS7\""),
            (LIST.replace("X509 CRL", "CERTIFICATE"), "only revocation lists"),
            (LIST.replace("X509 CRL", "ENCRYPTED PRIVATE KEY"), "encrypted"),
        ] {
            for text in [format!("{LIST}{other}"), format!("{other}\n{LIST}")] {
                assert!(lists(&text).unwrap_err().contains(cause), "{text}");
            }
        }
    }
}
