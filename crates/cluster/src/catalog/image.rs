//! The whole catalog as bytes: the body of a checkpoint, and the pairs of a snapshot.

use bytes::Bytes;
use outrigger_net::{CodecError, rpc};
use outrigger_replica::{Pair, StoreError};
use outrigger_wal::Lsn;

use super::record::MAX_RESTORED_BYTES;
use super::state::CatalogState;

/// A catalog is small, so its snapshot is simply its encoding, in numbered pieces of this size.
const PIECE_BYTES: usize = 64 << 10;

pub(super) fn encode(state: &CatalogState, applied: Lsn) -> Result<Bytes, CodecError> {
    rpc::encode_compressed(&(state, applied))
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

        let dropped = state.history.drain(..state.history.len().div_ceil(2)).len();
        state.dropped_history = state.dropped_history.saturating_add(dropped as u64);
    }
}

pub(crate) fn decode(body: &[u8]) -> Result<(CatalogState, Lsn), CodecError> {
    rpc::decode_compressed(body)
}

/// Returns the state as pairs, in key order. Equal states have equal pairs, and an empty one has
/// none.
pub(super) fn pairs(state: &CatalogState) -> Result<Vec<Pair>, CodecError> {
    if *state == CatalogState::default() {
        return Ok(Vec::new());
    }

    let bytes = rpc::encode(state)?;
    let pair = |(number, piece): (u32, &[u8])| (key(number), bytes.slice_ref(piece));
    Ok((0..).zip(bytes.chunks(PIECE_BYTES)).map(pair).collect())
}

/// Returns the state whose [`pairs`] these are.
pub(super) fn restore(
    pairs: &mut dyn Iterator<Item = Result<Pair, StoreError>>,
) -> Result<CatalogState, StoreError> {
    let mut bytes = Vec::new();
    for (number, pair) in (0..).zip(pairs) {
        let (found, piece) = pair?;
        if found != key(number) {
            return Err(StoreError::PairOrder);
        }
        bytes.extend_from_slice(&piece);
    }

    if bytes.is_empty() {
        return Ok(CatalogState::default());
    }

    rpc::decode(&bytes).map_err(|cause| StoreError::Corrupt {
        place: "a catalog that is being restored".to_owned(),
        what: cause.to_string(),
    })
}

fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
