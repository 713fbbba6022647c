//! The encodings of commands and replies: `postcard` by default, or CBOR.
//!
//! Every write encodes a command, and every replica decodes it. CBOR takes several times as long
//! as `postcard` for that, so a state machine has to ask for it.
//!
//! Neither encoding carries every value that serde accepts, and some values come back as others.
//! So whoever encodes a message also decodes it, and compares it with the original.

use std::fmt;
use std::mem::discriminant;

use postcard::{DecodeError, DeserializerError, SerializerError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::byte_runs::ByteSequences;
use super::encoding::{Complete, decode_cbor_message};
use super::fingerprint::{message_fingerprint, unordered_fingerprint};
use super::layout::{CommandLayout, Order, is_self_describing};
use super::strict::Pass;
use super::write::WriteError;

/// How the commands and replies of a state machine are encoded, in the log and between nodes.
///
/// A group keeps the encoding with which it was bootstrapped, and refuses nodes with another one.
///
/// ```
/// # use outrigger_node::{CommandEncoding, StateMachine};
/// use serde_json::Value;
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Document(Value);
///
/// impl StateMachine for Document {
///     type Command = Value;
///     type Reply = Value;
///
///     const ENCODING: CommandEncoding = CommandEncoding::Cbor;
///
///     fn apply(&mut self, new: Value) -> Value {
///         std::mem::replace(&mut self.0, new)
///     }
/// }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CommandEncoding {
    /// [postcard](https://docs.rs/postcard), which is smaller and faster, but stores no names. A
    /// command is refused if it has a `serde_json::Value`, or needs `untagged`, `tag`, `flatten` or
    /// `skip_serializing_if`.
    #[default]
    Postcard,
    /// CBOR ([RFC 8949](https://www.rfc-editor.org/rfc/rfc8949)), which describes itself, and
    /// supports all of those. A command is refused if it has `Some(None)`, `Some(())` or
    /// `Some(Value::Null)`, which look like `None` in CBOR, or more than 256 levels.
    Cbor,
}

impl CommandEncoding {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Checks that this program, whose encoding is `self`, can read what was encoded as `found`.
    pub(crate) fn check(self, found: Self) -> Result<(), OtherEncoding> {
        if found == self { Ok(()) } else { Err(OtherEncoding { own: self, found }) }
    }
}

impl fmt::Display for CommandEncoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Postcard => "postcard",
            Self::Cbor => "CBOR",
        })
    }
}

/// This program disagrees with its group, or with the group whose data it was given.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the group encodes its commands as {found}, but this program uses {own}; set the state \
     machine's `ENCODING` to `CommandEncoding::{found:?}`, or import the state into a new group"
)]
pub(crate) struct OtherEncoding {
    own: CommandEncoding,
    found: CommandEncoding,
}

/// Why a command or a reply cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("{0}")]
    Postcard(&'static str),
    #[error("{0}")]
    Cbor(String),
    /// It is too deep, or its own `Serialize` has failed. No other encoding would help.
    #[error("{0}")]
    Unserializable(String),
    #[error("it would be decoded as another value")]
    Altered,
    #[error("{0} bytes are left over, as if another release had added a field")]
    BytesLeftOver(usize),
}

// Postcard's own messages are only the names of its variants, such as "Pop".
impl<P, F> From<SerializerError<P, F>> for MessageError {
    fn from(error: SerializerError<P, F>) -> Self {
        Self::Postcard(match error {
            SerializerError::SeqLengthUnknown => "postcard needs the length of each list and map",
            _ => "its `Serialize` has failed",
        })
    }
}

impl<P, F> From<DeserializerError<P, F>> for MessageError {
    fn from(error: DeserializerError<P, F>) -> Self {
        Self::Postcard(match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => "the bytes end before the value does",
            DeserializerError::UnsupportedDeserAny
            | DeserializerError::UnsupportedDeserIdent
            | DeserializerError::UnsupportedDeserIgnoredAny => {
                "its `Deserialize` needs names or types, which postcard does not store"
            }
            _ => "the bytes are not a value of its type",
        })
    }
}

/// Encodes and decodes the commands `C` and the replies `R` of a state machine.
///
/// A constant of this type refers only to the functions of its own encoding, so a program does not
/// compile the other one for its types.
pub struct CommandCodec<C, R> {
    pub(crate) encoding: CommandEncoding,
    pub(crate) command: MessageCodec<C>,
    pub(crate) reply: MessageCodec<R>,
    /// Hashes a command for its [digest](super::command_digest).
    pub(super) hash_command: fn(&C) -> Option<u64>,
    trace: fn(Order) -> CommandLayout,
}

impl<C: Serialize + DeserializeOwned, R: Serialize + DeserializeOwned> CommandCodec<C, R> {
    pub(crate) const fn new(encoding: CommandEncoding) -> Self {
        Self {
            encoding,
            command: MessageCodec::new(encoding),
            reply: MessageCodec::new(encoding),
            hash_command: |command| unordered_fingerprint(command).ok(),
            trace: CommandLayout::of::<C, R>,
        }
    }
}

impl<C, R> CommandCodec<C, R> {
    /// Returns the command that replicas apply when `command` is written.
    ///
    /// # Errors
    /// [`WriteError::InvalidCommand`] if a node would refuse it.
    pub fn copy_through_log(&self, command: &C) -> Result<C, WriteError> {
        let copy = self.command.encode(command).and_then(|bytes| self.command.decode(&bytes));
        copy.map_err(|error| WriteError::InvalidCommand { reason: self.explain(&error) })
    }

    pub(crate) fn layout(&self) -> CommandLayout {
        (self.trace)(match self.encoding {
            CommandEncoding::Postcard => Order::Significant,
            CommandEncoding::Cbor => Order::Free,
        })
    }

    /// Says why a command is refused, and what its author can do.
    pub(crate) fn explain(&self, error: &MessageError) -> String {
        let advice = match (error, self.encoding) {
            (MessageError::Unserializable(_), _) => return error.to_string(),
            (_, CommandEncoding::Postcard) => {
                "put variants with `#[serde(skip)]` last, and for `serde_json::Value`, `untagged`, \
                 `tag`, `flatten` or `skip_serializing_if`, give the state machine `const \
                 ENCODING: CommandEncoding = CommandEncoding::Cbor`"
            }
            (_, CommandEncoding::Cbor) => {
                "its `Deserialize` has to read all that its `Serialize` writes, which rules out \
                 `Some(None)`, `Some(())`, `Some(Value::Null)` and untagged variants that look alike"
            }
        };
        format!("{error}; {advice}")
    }
}

pub(crate) struct MessageCodec<T> {
    encode: fn(&T) -> Result<Vec<u8>, MessageError>,
    decode: fn(&[u8]) -> Result<T, MessageError>,
    decode_logged: fn(&[u8]) -> Result<T, MessageError>,
}

impl<T: Serialize + DeserializeOwned> MessageCodec<T> {
    const fn new(encoding: CommandEncoding) -> Self {
        match encoding {
            CommandEncoding::Postcard => Self {
                encode: |message| encode_faithfully(message, through_postcard),
                decode: decode_postcard::<T, true>,
                decode_logged: decode_postcard::<T, false>,
            },
            CommandEncoding::Cbor => Self {
                encode: |message| encode_faithfully(message, through_cbor),
                decode: |bytes| Ok(decode_cbor::<T, true>(bytes)?.state),
                decode_logged: |bytes| Ok(decode_cbor::<T, false>(bytes)?.state),
            },
        }
    }
}

impl<T> MessageCodec<T> {
    /// Encodes a message, unless the bytes would be decoded as another one.
    pub(crate) fn encode(&self, message: &T) -> Result<Vec<u8>, MessageError> {
        (self.encode)(message)
    }

    /// Decodes a message, which must use all bytes. A replica that ignored a field that it does not
    /// know would silently differ from those that apply it.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Result<T, MessageError> {
        (self.decode)(bytes)
    }

    /// As [`Self::decode`], without the limit on depth. That limit depends on the build, and a
    /// replica has to apply whatever its primary has accepted.
    pub(super) fn decode_logged(&self, bytes: &[u8]) -> Result<T, MessageError> {
        (self.decode_logged)(bytes)
    }
}

/// The bytes of a message, and what they are decoded as.
type RoundTrip<T> = Result<(Vec<u8>, T), MessageError>;

fn encode_faithfully<T: Serialize + DeserializeOwned>(
    message: &T,
    round_trip: fn(&T) -> RoundTrip<T>,
) -> Result<Vec<u8>, MessageError> {
    // ORDER: the fingerprint refuses a value that is deep enough to overflow the encoder's stack.
    let written = message_fingerprint(message)
        .map_err(|error| MessageError::Unserializable(error.to_string()))?;
    let (bytes, copy) = round_trip(message)?;

    // Serde does not say which variant of an untagged enum it writes. Other enums, such as `Cow`,
    // may come back as another variant with the same meaning.
    let is_other_variant =
        discriminant(&copy) != discriminant(message) && is_self_describing::<T>();
    if is_other_variant || message_fingerprint(&copy).ok() != Some(written) {
        return Err(MessageError::Altered);
    }
    Ok(bytes)
}

fn through_postcard<T: Serialize + DeserializeOwned>(message: &T) -> RoundTrip<T> {
    // Counting first costs less than growing the buffer, and nothing for a `Vec<u8>`.
    let mut bytes = vec![0; postcard::serialized_size(message)?];
    let written = postcard::to_slice(message, &mut bytes)?.len();
    bytes.truncate(written);

    let copy = decode_postcard::<T, true>(&bytes)?;
    Ok((bytes, copy))
}

fn decode_postcard<T: DeserializeOwned, const LIMITS_DEPTH: bool>(
    bytes: &[u8],
) -> Result<T, MessageError> {
    let pass = Pass::new(None);
    let pass = if LIMITS_DEPTH { pass.with_depth_limit() } else { pass };

    let mut deserializer = postcard::Deserializer::from_bytes(bytes);
    let message = pass.deserialize(&mut deserializer)?;
    check_used_up(deserializer.finalize()?)?;
    Ok(message)
}

fn through_cbor<T: Serialize + DeserializeOwned>(message: &T) -> RoundTrip<T> {
    let bytes = encode_cbor(message, ByteSequences::Runs)?;
    let copy = decode_cbor::<T, true>(&bytes)?;
    if !copy.has_buffered_run {
        return Ok((bytes, copy.state));
    }

    let bytes = encode_cbor(message, ByteSequences::Plain)?;
    let copy = decode_cbor::<T, true>(&bytes)?;
    Ok((bytes, copy.state))
}

fn encode_cbor<T: Serialize>(
    message: &T,
    sequences: ByteSequences,
) -> Result<Vec<u8>, MessageError> {
    let mut bytes = Vec::new();
    sequences.encode(message, &mut bytes).map_err(|error| MessageError::Cbor(error.to_string()))?;
    Ok(bytes)
}

fn decode_cbor<T: DeserializeOwned, const LIMITS_DEPTH: bool>(
    mut bytes: &[u8],
) -> Result<Complete<T>, MessageError> {
    let message = decode_cbor_message::<T, LIMITS_DEPTH>(&mut bytes)
        .map_err(|error| MessageError::Cbor(error.to_string()))?;
    check_used_up(bytes)?;
    Ok(message)
}

const fn check_used_up(rest: &[u8]) -> Result<(), MessageError> {
    if rest.is_empty() { Ok(()) } else { Err(MessageError::BytesLeftOver(rest.len())) }
}
