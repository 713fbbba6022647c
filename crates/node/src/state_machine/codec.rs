//! The encodings of commands and replies: `postcard` by default, or CBOR.
//!
//! Every write encodes a command, and every replica decodes it. CBOR takes several times as long
//! as `postcard` for that, so a state machine has to ask for it.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::encoding::decode_cbor_message;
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
    /// [postcard](https://docs.rs/postcard), which is smaller and faster, but stores no names. It
    /// supports neither `serde_json::Value` nor `untagged`, `tag`, `flatten` or
    /// `skip_serializing_if`. A command with a skipped field is usually refused, but its bytes may
    /// also be decoded as another command.
    #[default]
    Postcard,
    /// CBOR ([RFC 8949](https://www.rfc-editor.org/rfc/rfc8949)), which describes itself, and
    /// supports all of those. As in JSON, `Some(None)`, `Some(())` and `Some(Value::Null)` become
    /// `None`. A value may have 256 levels.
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
    #[error(transparent)]
    Postcard(#[from] postcard::Error),
    #[error("{0}")]
    Cbor(String),
    #[error("{0} bytes are left over, as if another release had added a field")]
    BytesLeftOver(usize),
}

/// Encodes and decodes the commands `C` and the replies `R` of a state machine.
///
/// A constant of this type refers only to the functions of its own encoding, so a program does not
/// compile the other one for its types.
pub struct CommandCodec<C, R> {
    pub(crate) encoding: CommandEncoding,
    pub(crate) command: MessageCodec<C>,
    pub(crate) reply: MessageCodec<R>,
}

impl<C: Serialize + DeserializeOwned, R: Serialize + DeserializeOwned> CommandCodec<C, R> {
    pub(crate) const fn new(encoding: CommandEncoding) -> Self {
        Self { encoding, command: MessageCodec::new(encoding), reply: MessageCodec::new(encoding) }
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

    /// Says why a command is refused, and what its author can do.
    pub(crate) fn explain(&self, error: &MessageError) -> String {
        let advice = match self.encoding {
            CommandEncoding::Postcard => {
                "for `serde_json::Value`, `untagged`, `tag`, `flatten` or `skip_serializing_if`, \
                 give the state machine `const ENCODING: CommandEncoding = CommandEncoding::Cbor`"
            }
            CommandEncoding::Cbor => {
                "its `Deserialize` has to read all that its `Serialize` writes"
            }
        };
        format!("{error}; {advice}; if the command is new, upgrade the primary first")
    }
}

pub(crate) struct MessageCodec<T> {
    encode: fn(&T) -> Result<Vec<u8>, MessageError>,
    decode: fn(&[u8]) -> Result<T, MessageError>,
}

impl<T: Serialize + DeserializeOwned> MessageCodec<T> {
    const fn new(encoding: CommandEncoding) -> Self {
        match encoding {
            CommandEncoding::Postcard => Self { encode: encode_postcard, decode: decode_postcard },
            CommandEncoding::Cbor => Self { encode: encode_cbor, decode: decode_cbor },
        }
    }
}

impl<T> MessageCodec<T> {
    pub(crate) fn encode(&self, message: &T) -> Result<Vec<u8>, MessageError> {
        (self.encode)(message)
    }

    /// Decodes a message, which must use all bytes. A replica that ignored a field that it does not
    /// know would silently differ from those that apply it.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Result<T, MessageError> {
        (self.decode)(bytes)
    }
}

fn encode_postcard<T: Serialize>(message: &T) -> Result<Vec<u8>, MessageError> {
    Ok(postcard::to_stdvec(message)?)
}

fn decode_postcard<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MessageError> {
    let (message, rest) = postcard::take_from_bytes(bytes)?;
    check_used_up(rest)?;
    Ok(message)
}

fn encode_cbor<T: Serialize>(message: &T) -> Result<Vec<u8>, MessageError> {
    let mut bytes = Vec::new();
    ciborium::into_writer(message, &mut bytes)
        .map_err(|error| MessageError::Cbor(error.to_string()))?;
    Ok(bytes)
}

fn decode_cbor<T: DeserializeOwned>(mut bytes: &[u8]) -> Result<T, MessageError> {
    let message =
        decode_cbor_message(&mut bytes).map_err(|error| MessageError::Cbor(error.to_string()))?;
    check_used_up(bytes)?;
    Ok(message)
}

const fn check_used_up(rest: &[u8]) -> Result<(), MessageError> {
    if rest.is_empty() { Ok(()) } else { Err(MessageError::BytesLeftOver(rest.len())) }
}
