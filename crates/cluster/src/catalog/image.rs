//! The whole catalog as bytes: the body of a checkpoint or a snapshot.

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_wal::Lsn;

use super::record::{CODEC, MAX_RESTORED_BYTES};
use super::state::CatalogState;

/// Encodes a state together with the LSN up to which it has applied the log.
pub(crate) fn encode(state: &CatalogState, applied: Lsn) -> Result<Bytes, CodecError> {
    CODEC.encode_compressed(&(state, applied))
}

/// Encodes a state so that it fits into one record, without its older history if need be.
pub(crate) fn encode_within(mut state: CatalogState) -> Result<Bytes, CodecError> {
    loop {
        let body = encode(&state, Lsn::ZERO)?;
        let found = body.len();
        if found <= MAX_RESTORED_BYTES {
            return Ok(body);
        }
        if state.history.is_empty() {
            return Err(CodecError::TooLong {
                what: "the catalog",
                found,
                cap: MAX_RESTORED_BYTES,
            });
        }

        // The size after compression cannot be predicted, so drop the older half and try again.
        let dropped = state.history.drain(..state.history.len().div_ceil(2)).len();
        state.dropped_history = state.dropped_history.saturating_add(dropped as u64);
    }
}

/// Returns the state in a body, and the LSN up to which it has applied the log.
pub(crate) fn decode(body: &[u8]) -> Result<(CatalogState, Lsn), CodecError> {
    crate::stored::decode_compressed(CODEC, body)
}
