//! The encodings of an embedder's types: CBOR for the state, `postcard` for commands and replies.
//!
//! A snapshot outlives the release that wrote it, so it describes itself: fields and variants are
//! stored by name. Commands and replies are encoded for every write, where CBOR would cost more
//! than 5 % of the write rate (docs/design/performance.md).

use outrigger_replica::StoreError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fingerprint::fingerprint;

/// Encodes a command or a reply.
pub(crate) fn encode_message(message: &impl Serialize) -> postcard::Result<Vec<u8>> {
    postcard::to_stdvec(message)
}

/// Why bytes are not a command or a reply of this program.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error(transparent)]
    Malformed(#[from] postcard::Error),
    #[error("{0} bytes are left over, as if another release had added a field")]
    BytesLeftOver(usize),
}

/// Decodes a command or a reply, which must use all bytes. A replica that ignored a field that it
/// does not know would silently diverge from those that apply it.
pub(crate) fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MessageError> {
    let (message, rest) = postcard::take_from_bytes(bytes)?;
    if !rest.is_empty() {
        return Err(MessageError::BytesLeftOver(rest.len()));
    }
    Ok(message)
}

/// What a state was before it was encoded.
#[derive(Clone, Copy)]
pub(super) struct Original {
    fingerprint: u64,
}

impl Original {
    /// Decodes the state, and checks that it is the one that was encoded.
    pub(super) fn read_back<T: Serialize + DeserializeOwned>(
        self,
        encoded: &[u8],
    ) -> Result<T, StoreError> {
        let state = decode_state(encoded).map_err(unreadable)?;
        if fingerprint(&state).map_err(unreadable)? == self.fingerprint {
            return Ok(state);
        }

        Err(unreadable(
            "it decodes to another state, as happens with `Some(None)`, `Some(())`, \
             `Some(Value::Null)` and with untagged variants that look alike",
        ))
    }
}

/// Encodes a state. Nothing may depend on the bytes before they have passed
/// [`Original::read_back`].
pub(super) fn encode_state(state: &impl Serialize) -> Result<(Vec<u8>, Original), StoreError> {
    let mut encoded = Vec::new();
    ciborium::into_writer(state, &mut encoded).map_err(unreadable)?;
    Ok((encoded, Original { fingerprint: fingerprint(state).map_err(unreadable)? }))
}

/// Decodes a state, or returns the reason why this program cannot.
pub(super) fn decode_state<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, String> {
    // The decoder refuses a borrowed string that does not fit into its buffer. Pages of the buffer
    // that no string reaches take no memory.
    let mut buffer = vec![0; encoded.len()];
    ciborium::de::from_reader_with_buffer(encoded, &mut buffer).map_err(|error| match error {
        ciborium::de::Error::Semantic(_, reason) => reason,
        ciborium::de::Error::RecursionLimitExceeded => "it has more than 256 levels".to_owned(),
        other => other.to_string(),
    })
}

/// Returns the state that a replica would have after a restart from a snapshot of `state`.
///
/// # Errors
/// [`StoreError::UnreadableSnapshot`] if a node would refuse that snapshot.
pub fn copy_through_snapshot<S: Serialize + DeserializeOwned>(state: &S) -> Result<S, StoreError> {
    let (encoded, original) = encode_state(state)?;
    original.read_back(&encoded)
}

fn unreadable(reason: impl ToString) -> StoreError {
    StoreError::UnreadableSnapshot { reason: reason.to_string() }
}
