//! Decodes the CBOR that a cluster has stored, whichever release wrote it.
//!
//! The module `migration` implements [`Stored`] for each type, so that what earlier releases wrote
//! is described apart from the current types.

use ciborium::Value;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::Codec;
use serde::de::DeserializeOwned;

/// A stored value that may have an early shape.
pub(crate) trait Stored: DeserializeOwned {
    /// Gives an early value the current shape. Returns `None` if it is not an early value.
    fn reshape(_value: &mut Value) -> Option<()> {
        None
    }

    /// Replaces the zeros that meant "none".
    fn clear_zeros(&mut self) {}
}

/// Decodes a value of any release.
pub(crate) fn decode<T: Stored>(codec: Codec, bytes: &[u8]) -> Result<T, CodecError> {
    decode_with(codec, codec.decode(bytes), || codec.decode(bytes))
}

/// As [`decode`], for a value that may be compressed.
pub(crate) fn decode_compressed<T: Stored>(codec: Codec, bytes: &[u8]) -> Result<T, CodecError> {
    decode_with(codec, codec.decode_compressed(bytes), || codec.decode_compressed(bytes))
}

fn decode_with<T: Stored>(
    codec: Codec,
    current: Result<T, CodecError>,
    untyped: impl FnOnce() -> Result<Value, CodecError>,
) -> Result<T, CodecError> {
    let mut decoded = current.or_else(|error| {
        let mut value = untyped()?;
        T::reshape(&mut value).ok_or(error)?;
        codec.decode(&codec.encode(&value)?)
    })?;

    decoded.clear_zeros();
    Ok(decoded)
}
