//! The envelope of every object: a checksum, and optional authenticated encryption.
//!
//! | bytes | field |
//! |---|---|
//! | any | payload |
//! | 16, 32, 8 | only if encrypted: tag of AES-256-GCM, salt, id of the key |
//! | 1, 1 | whether it is encrypted; format version, 4, which covers the payload too |
//! | 4 | CRC-32 of the object's name and all bytes before, little-endian |
//!
//! The checksum needs no key, so a wrong key is told apart from corruption. Checksum and tag cover
//! the name, so objects cannot be swapped. HKDF derives a key for each object from its salt.

use std::path::Path;

use bytes::Bytes;
use outrigger_input::{FileError, read_text};
use outrigger_wal::Shortage;
use outrigger_wal::internals::disk::check_key;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;
use ring::{digest, error::Unspecified, hmac};

use crate::error::{ArchiveError, Result};

const VERSION: u8 = 4;
/// An envelope adds at most this to its payload.
pub(crate) const ENVELOPE_BYTES: u64 = 64;

/// The flag, the version and the checksum.
const TRAILER_BYTES: u64 = 1 + 1 + 4;
/// The tag, the salt and the id of the key.
const ENCRYPTION_BYTES: u64 = 16 + 32 + 8;

struct Key(Vec<u8>);

impl Key {
    /// Parses 64 hexadecimal digits.
    fn parse(line: &str) -> Option<Self> {
        if line.len() != 64 {
            return None;
        }

        let mut bytes = Vec::new();
        for at in (0..line.len()).step_by(2) {
            bytes.push(u8::from_str_radix(line.get(at..at + 2)?, 16).ok()?);
        }
        Some(Self(bytes))
    }

    fn id(&self) -> u64 {
        let hash = digest::digest(&digest::SHA256, &[b"outrigger key id", &*self.0].concat());
        hash.as_ref().first_chunk().map_or(0, |id| u64::from_be_bytes(*id))
    }

    /// Returns the key of one object. It is used once, so the nonce is constant.
    fn derive(&self, salt: &[u8]) -> std::result::Result<(LessSafeKey, Nonce), Unspecified> {
        let secret = Salt::new(HKDF_SHA256, salt).extract(&self.0);
        let key = secret.expand(&[b"outrigger archive object"], &AES_256_GCM)?;
        Ok((LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12])))
    }
}

/// The keys of a key file; none without encryption.
pub(crate) struct Keys(Vec<Key>);

impl Keys {
    pub(crate) fn read(file: Option<&Path>) -> Result<Self> {
        let Some(file) = file else { return Ok(Self(Vec::new())) };
        let invalid = |cause: &dyn std::fmt::Display| {
            ArchiveError::Config(format!("the key file {}: {cause}", file.display()))
        };
        check_key(file).map_err(|cause| invalid(&cause))?;
        let text = read_text(file).map_err(|error| match error {
            FileError::Unreadable { cause, .. } if Shortage::of(&cause).is_some() => {
                ArchiveError::file(file)(cause)
            }
            FileError::Unreadable { cause, .. } => invalid(&cause),
            FileError::Invalid { cause, .. } => invalid(&cause),
        })?;
        Self::parse(&text)
            .ok_or_else(|| invalid(&"each line needs 64 digits, as from `openssl rand -hex 32`"))
    }

    /// Parses a key file, which has at least one key.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let keys: Vec<_> = text.split_whitespace().map(Key::parse).collect::<Option<_>>()?;
        if keys.is_empty() { None } else { Some(Self(keys)) }
    }

    /// Returns the name for a payload with this hash, in hexadecimal digits.
    ///
    /// Names are not encrypted. With a key the name is therefore an HMAC of the hash, so that
    /// someone who lists the archive cannot confirm a guess of its contents.
    pub(crate) fn name(&self, hash: &[u8; 32]) -> Result<String> {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let Some(key) = self.0.first() else { return Ok(hex(hash)) };
        let secret = Salt::new(HKDF_SHA256, &[]).extract(&key.0);
        let key = secret.expand(&[b"outrigger archive name"], hmac::HMAC_SHA256);
        let key = key.map_err(|Unspecified| ArchiveError::local("no key can be derived"))?;
        Ok(hex(hmac::sign(&key.into(), hash).as_ref()))
    }

    /// Returns how many bytes [`Self::seal`] adds to a payload.
    pub(crate) const fn envelope_bytes(&self) -> u64 {
        if self.0.is_empty() { TRAILER_BYTES } else { ENCRYPTION_BYTES + TRAILER_BYTES }
    }

    pub(crate) fn seal(&self, name: &str, mut bytes: Vec<u8>) -> Result<Bytes> {
        bytes.reserve_exact(64);
        if let Some(key) = self.0.first() {
            let failed = |Unspecified| {
                ArchiveError::local("encryption failed; check the system's random source")
            };
            let salt: [u8; 32] =
                ring::rand::generate(&SystemRandom::new()).map_err(failed)?.expose();
            let (cipher, nonce) = key.derive(&salt).map_err(failed)?;
            cipher.seal_in_place_append_tag(nonce, Aad::from(name), &mut bytes).map_err(failed)?;
            bytes.extend(salt.into_iter().chain(key.id().to_be_bytes()));
        }

        let is_encrypted = !self.0.is_empty();
        bytes.extend([u8::from(is_encrypted), VERSION]);
        bytes.extend(checksum(name, &bytes));
        Ok(bytes.into())
    }

    pub(crate) fn open(&self, name: &str, mut stored: Bytes) -> Result<Bytes> {
        let corrupt = |cause| ArchiveError::corrupt(name, cause);
        let checked = stored.split_last_chunk().filter(|(rest, sum)| checksum(name, rest) == **sum);
        let Some(([body @ .., is_encrypted, version], _)) = checked else {
            return Err(corrupt("fails its checksum: it was changed, truncated or swapped"));
        };
        if *version != VERSION {
            let release = if *version > VERSION { "a newer" } else { "an older" };
            let cause = format!("has format {version}, which is that of {release} release");
            return Err(ArchiveError::UnknownFormat { object: name.to_owned(), cause });
        }
        if *is_encrypted == 0 {
            // A reader with a key rejects unencrypted objects, because otherwise anyone could forge
            // them.
            if !self.0.is_empty() {
                let cause = "the archive is not encrypted; give no key file, or use another URL";
                return Err(ArchiveError::WrongKey(cause.to_owned()));
            }
            return Ok(stored.slice(..body.len()));
        }

        let (body, id) = body
            .split_last_chunk()
            .ok_or_else(|| corrupt("is too short to name its key and its salt"))?;
        let (body, salt) = body
            .split_last_chunk::<32>()
            .ok_or_else(|| corrupt("is too short to name its key and its salt"))?;
        let id = u64::from_be_bytes(*id);
        let key = self.0.iter().find(|key| key.id() == id).ok_or_else(|| {
            ArchiveError::WrongKey(format!(
                "{name} is encrypted with the key whose id is {id:016x}; give a key file that \
                 has it (--key-file)"
            ))
        })?;

        let forged = |Unspecified| corrupt("fails its authentication");
        let (cipher, nonce) = key.derive(salt).map_err(forged)?;
        stored.truncate(body.len());

        let mut bytes = Vec::from(stored);
        let len = cipher.open_in_place(nonce, Aad::from(name), &mut bytes).map_err(forged)?.len();
        bytes.truncate(len);
        Ok(bytes.into())
    }
}

pub(crate) fn checksum(name: &str, bytes: &[u8]) -> [u8; 4] {
    let mut sum = crc32fast::Hasher::new();
    sum.update(name.as_bytes());
    sum.update(bytes);
    sum.finalize().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(bytes: &[u8]) -> Keys {
        Keys(bytes.iter().map(|byte| Key(vec![*byte; 32])).collect())
    }

    #[test]
    fn every_change_is_corruption_and_never_a_wrong_key() {
        for keys in [keys(&[]), keys(&[1])] {
            let sealed = keys.seal("a", b"rows".to_vec()).unwrap();
            let is_corrupt =
                |name, bytes| matches!(keys.open(name, bytes), Err(ArchiveError::Corrupt { .. }));
            assert_eq!(keys.open("a", sealed.clone()).unwrap(), "rows");
            assert!(is_corrupt("b", sealed.clone()));

            for at in 0..sealed.len() {
                let mut flipped = sealed.to_vec();
                flipped[at] ^= 1;
                assert!(is_corrupt("a", flipped.into()));
                assert!(is_corrupt("a", sealed.slice(..at)));
            }
        }
    }

    #[test]
    fn the_stored_size_follows_from_the_size_of_the_payload() {
        for keys in [keys(&[]), keys(&[1])] {
            let sealed = keys.seal("a", vec![7; 100]).unwrap();
            assert_eq!(sealed.len() as u64, 100 + keys.envelope_bytes());
        }
    }

    #[test]
    fn only_the_key_of_an_object_opens_it() {
        let seal = |with| keys(with).seal("a", b"secret".to_vec()).unwrap();
        assert_eq!(keys(&[2, 1]).open("a", seal(&[1])).unwrap(), "secret");
        assert!(!seal(&[1]).starts_with(b"secret"));

        for (sealed, with) in
            [(seal(&[1]), keys(&[2])), (seal(&[1]), keys(&[])), (seal(&[]), keys(&[1]))]
        {
            assert!(matches!(with.open("a", sealed), Err(ArchiveError::WrongKey(_))));
        }

        let mut forged = seal(&[1]).to_vec();
        forged.truncate(forged.len() - 4);
        forged[0] ^= 1;
        forged.extend(checksum("a", &forged));
        assert!(matches!(keys(&[1]).open("a", forged.into()), Err(ArchiveError::Corrupt { .. })));
    }
}
