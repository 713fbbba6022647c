//! CBOR for an embedder's types: always for the state, and for commands and replies
//! [on request](super::codec).
//!
//! A snapshot outlives the release that wrote it, so it describes itself: fields and variants are
//! stored by name.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use outrigger_replica::StoreError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use super::byte_runs::ByteSequences;
use super::fingerprint::unordered_fingerprint;
use super::large_map::abridged;
use super::lost_fields;
use super::strict::{Pass, UnknownFields};

/// The least size of the decoder's buffer. It reads a string of indefinite length in pieces, and
/// makes no progress if a character does not fit.
const MIN_BUFFER_BYTES: usize = 64;

/// Why a state or a message cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum StateError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The fault is in the state or its types.
    #[error("{0}")]
    Invalid(String),
}

/// What a state was before it was encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Original {
    /// The fingerprint of the [`abridged`] state.
    fingerprint: u64,
    /// That of the entries which it lacks.
    left_out: u64,
}

impl Original {
    /// Decodes the state, as [`decode_state`], and checks that it is the one that was encoded, and
    /// that `is_right` accepts it.
    ///
    /// Returns how its bytes must be written so that older releases can read it too.
    pub(super) fn read_back<T: Serialize + DeserializeOwned>(
        self,
        encoded: impl Read,
        max_string_bytes: u64,
        is_right: &dyn Fn(&T) -> bool,
    ) -> Result<ByteSequences, StateError> {
        let (copy, left_out) = abridged(|| decode::<Complete<T>>(encoded, max_string_bytes));
        let Complete { state, has_buffered_run, .. } = copy?;
        let decoded =
            Self { fingerprint: unordered_fingerprint(&state).map_err(invalid)?, left_out };
        if decoded == self && is_right(&state) {
            return Ok(if has_buffered_run { ByteSequences::Plain } else { ByteSequences::Runs });
        }

        Err(invalid(
            "it decodes to another state, as happens with `Some(None)`, `Some(())`, \
             `Some(Value::Null)` and with untagged variants that look alike",
        ))
    }
}

/// Encodes a state. Nothing may depend on the bytes before they have passed
/// [`Original::read_back`].
pub(super) fn encode_state(
    state: &impl Serialize,
    sequences: ByteSequences,
    to: impl Write,
) -> Result<Original, StateError> {
    // ORDER: the fingerprint refuses a state that is deep enough to overflow the encoder's stack.
    let (fingerprint, left_out) = abridged(|| unordered_fingerprint(state));
    let original = Original { fingerprint: fingerprint.map_err(invalid)?, left_out };

    sequences.encode(state, to).map_err(|error| match error {
        ciborium::ser::Error::Io(cause) => StateError::Io(cause),
        ciborium::ser::Error::Value(reason) => StateError::Invalid(reason),
    })?;
    Ok(original)
}

/// Decodes a state in which no string is longer than `max_string_bytes`. It is an error if `T` does
/// not know a field that has a value.
pub(super) fn decode_state<T: DeserializeOwned>(
    encoded: impl Read,
    max_string_bytes: u64,
) -> Result<T, StateError> {
    decode(encoded, max_string_bytes).map(|Complete { state, .. }| state)
}

/// As [`decode_state`], for bytes that another release may have written. `reopen` yields them again.
pub(super) fn decode_stored_state<T: Serialize + DeserializeOwned, R: Read>(
    encoded: impl Read,
    max_string_bytes: u64,
    reopen: impl Fn() -> io::Result<R>,
) -> Result<T, StateError> {
    let Complete { state, has_buffered, .. } = decode(encoded, max_string_bytes)?;
    if has_buffered && let Some(name) = lost_fields::find(&state, reopen)? {
        return Err(invalid(format_args!(
            "the state has no field `{name}`, whose value would be lost"
        )));
    }
    Ok(state)
}

/// As [`decode_state`], for an earlier version of the state. A program raises its version in order
/// to drop a field, so unknown fields are skipped.
pub(super) fn decode_earlier_state<T: DeserializeOwned>(
    encoded: impl Read,
    max_string_bytes: u64,
) -> Result<T, StateError> {
    decode(encoded, max_string_bytes).map(|Partial(state)| state)
}

/// Decodes a command or a reply from the start of `bytes`, and leaves the rest there. Whatever
/// lengths the bytes claim, the memory that this takes is proportional to their number.
pub(super) fn decode_cbor_message<T: DeserializeOwned, const LIMITS_DEPTH: bool>(
    bytes: &mut &[u8],
) -> Result<Complete<T>, StateError> {
    // A collection may reserve memory for as many elements as it is told to expect.
    let Extents { longest_string, declared_items } = extents(*bytes)?;
    if declared_items > bytes.len() as u64 {
        return Err(invalid("it declares more elements than it has bytes"));
    }
    decode(bytes, longest_string).map(|Exact::<T, LIMITS_DEPTH>(message)| message)
}

/// The decoder takes only a type, so these stand for the values of [`UnknownFields`].
pub(super) struct Complete<T> {
    pub(super) state: T,
    /// As [`Pass::has_buffered`].
    has_buffered: bool,
    /// As [`Pass::has_buffered_run`].
    pub(super) has_buffered_run: bool,
}

impl<T> Complete<T> {
    fn decode<'de, D: Deserializer<'de>>(pass: &Pass, deserializer: D) -> Result<Self, D::Error>
    where
        T: Deserialize<'de>,
    {
        let state = pass.deserialize(deserializer)?;
        let has_buffered_run = pass.has_buffered_run();
        Ok(Self { state, has_buffered: pass.has_buffered(), has_buffered_run })
    }
}

struct Partial<T>(T);
struct Exact<T, const LIMITS_DEPTH: bool>(Complete<T>);

impl<'de, T: Deserialize<'de>, const LIMITS_DEPTH: bool> Deserialize<'de>
    for Exact<T, LIMITS_DEPTH>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pass = Pass::new(Some(UnknownFields::RefuseUnlessNull));
        let pass = if LIMITS_DEPTH { pass.with_depth_limit() } else { pass };
        Complete::decode(&pass, deserializer).map(Self)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Complete<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(&Pass::new(Some(UnknownFields::Refuse)), deserializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Partial<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Pass::new(Some(UnknownFields::Skip)).deserialize(deserializer).map(Self)
    }
}

fn decode<T: DeserializeOwned>(encoded: impl Read, max_string_bytes: u64) -> Result<T, StateError> {
    use ciborium::de::Error;

    // The decoder refuses a borrowed string that does not fit into its buffer.
    let max_string_bytes = usize::try_from(max_string_bytes).map_err(invalid)?;
    let mut buffer = vec![0; max_string_bytes.max(MIN_BUFFER_BYTES)];
    ciborium::de::from_reader_with_buffer(encoded, &mut buffer).map_err(|error| match error {
        Error::Io(cause) if cause.kind() != ErrorKind::UnexpectedEof => StateError::Io(cause),
        Error::Semantic(_, reason) => StateError::Invalid(reason),
        Error::RecursionLimitExceeded => {
            invalid("it is nested too deeply, with more than 256 levels")
        }
        other => invalid(other),
    })
}

/// Returns the length of the longest text or byte string in a stream of CBOR. Whatever the bytes
/// are, that is no more than their number.
pub(super) fn longest_string(encoded: impl BufRead) -> io::Result<u64> {
    Ok(extents(encoded)?.longest_string)
}

struct Extents {
    longest_string: u64,
    /// The sum of the lengths that all arrays and maps declare.
    declared_items: u64,
}

/// Measures a stream of CBOR (RFC 8949, section 3) without decoding it.
fn extents(mut encoded: impl BufRead) -> io::Result<Extents> {
    let mut longest = 0;
    let mut declared_items = 0_u64;
    while let Some(&initial) = encoded.fill_buf()?.first() {
        encoded.consume(1);
        let (mut argument, argument_bytes) = match initial & 0x1F {
            small @ ..24 => (u64::from(small), 0),
            width @ 24..28 => (0, 1 << (width - 24)),
            _ => (0, 0),
        };
        for byte in encoded.by_ref().bytes().take(argument_bytes) {
            argument = (argument << 8) | u64::from(byte?);
        }

        let is_collection = matches!(initial >> 5, 4 | 5);
        if is_collection {
            declared_items = declared_items.saturating_add(argument);
        }

        // The parts of all other items are items themselves.
        let is_string = matches!(initial >> 5, 2 | 3);
        if is_string {
            let mut string = encoded.by_ref().take(argument);
            while let bytes @ 1.. = string.fill_buf()?.len() {
                string.consume(bytes);
            }
            longest = longest.max(argument - string.limit());
        }
    }
    Ok(Extents { longest_string: longest, declared_items })
}

/// Returns the state that a replica would have after a restart from a snapshot of `state`.
///
/// # Errors
/// [`StoreError::UnreadableSnapshot`] if a node would refuse that snapshot.
pub fn copy_through_snapshot<S: Serialize + DeserializeOwned>(state: &S) -> Result<S, StoreError> {
    let copy = || {
        let mut encoded = Vec::new();
        let original = encode_state(state, ByteSequences::Runs, &mut encoded)?;
        original.read_back::<S>(&*encoded, encoded.len() as u64, &|_| true)?;
        decode_state(&*encoded, encoded.len() as u64)
    };
    copy().map_err(|error| StoreError::UnreadableSnapshot { reason: error.to_string() })
}

fn invalid(reason: impl ToString) -> StateError {
    StateError::Invalid(reason.to_string())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_longest_string_is_found_between_values_that_look_like_strings() {
        for length in [1, 23, 24, 256, 70_000] {
            let state =
                (0x7B7B_7B7B_7B7B_u64, 0.1, "{", Bytes::from(vec![0x7B; length]), [0x77; 9]);
            let mut encoded = Vec::new();
            ciborium::into_writer(&state, &mut encoded).unwrap();
            assert_eq!(longest_string(&*encoded).unwrap(), length as u64);
        }

        assert_eq!(longest_string(&[0x7B; 12][..]).unwrap(), 3);
    }
}
