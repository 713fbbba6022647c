//! Fingerprint marks: log entries that make all replicas hash their state at the same LSN, or that
//! announce the primary's hash.
//!
//! A mark is stored as a void record. Log readers skip void records and users cannot append them,
//! so no user record can be mistaken for a mark, whatever it contains.
//!
//! The text prefix of a mark serves as its version. A change to the layout or to the fingerprint
//! algorithm needs a new prefix, so that older releases skip the mark instead of reporting a false
//! state mismatch.

use outrigger_wal::Lsn;

use crate::runtime::AnnouncedFingerprint;

const REQUEST: &[u8] = b"fingerprint?";
const RESULT: &[u8] = b"fingerprint:";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mark {
    /// Every replica takes a fingerprint of its state at the end of this mark.
    Request,
    /// The primary's fingerprint for the request that ends at `at`.
    Result { at: Lsn, fingerprint: AnnouncedFingerprint },
}

impl Mark {
    /// Returns `None` for a void record with any other body, which the format allows.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        if body == REQUEST {
            return Some(Self::Request);
        }

        let (at, rest) = body.strip_prefix(RESULT)?.split_first_chunk()?;
        let (value, build) = rest.split_first_chunk()?;
        Some(Self::Result {
            at: Lsn(u64::from_le_bytes(*at)),
            fingerprint: AnnouncedFingerprint {
                value: u64::from_le_bytes(*value),
                build: u64::from_le_bytes(build.try_into().ok()?),
            },
        })
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        match self {
            Self::Request => REQUEST.to_vec(),
            Self::Result { at, fingerprint: AnnouncedFingerprint { value, build } } => {
                [RESULT, &at.0.to_le_bytes(), &value.to_le_bytes(), &build.to_le_bytes()].concat()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_bytes_of_a_mark_are_one() {
        let fingerprint = AnnouncedFingerprint { value: u64::MAX - 1, build: 3 };
        for mark in [Mark::Request, Mark::Result { at: Lsn(4096), fingerprint }] {
            let mut body = mark.encode();
            assert_eq!(Mark::decode(&body), Some(mark));
            assert!((0..body.len()).all(|len| Mark::decode(&body[..len]).is_none()));

            body.push(0);
            assert_eq!(Mark::decode(&body), None);
        }
    }
}
