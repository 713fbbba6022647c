//! Frame decoder: turns a stream of bytes into frames.
//!
//! A frame can arrive in any number of pieces. A byte that cannot start a frame is rejected at
//! once. Memory is allocated only for lengths that are checksummed and capped, and a body is a
//! slice of the read buffer. [`crate::transport`] reads from the socket.

use bytes::{Buf, Bytes, BytesMut};
use tokio_util::codec::Decoder;

use super::head::{FRAME_HEAD_BYTES, FRAME_MAGIC, Head};
use super::page_aligned_body::{BodyBuffers, PageAlignedBody, page_aligned_bytes};
use super::{Frame, SEPARATE_BODY_BYTES, body_bytes, meta};
use crate::codec::FieldReader;
use crate::error::Error;
use crate::message::{Envelope, Message};

/// Largest meta part after the handshake, in bytes.
pub(crate) const MAX_META_BYTES: u32 = 1024 * 1024;
/// Largest body in bytes, in addition to one block of the largest size.
pub const MAX_BODY_BYTES: u32 = 8 * 1024 * 1024;
/// Largest head and meta part before the handshake, in bytes. With everything decoded from it, an
/// unidentified peer uses less than 64 KiB of memory.
pub const MAX_GREETING_BYTES: u32 = 32 * 1024;

#[expect(clippy::cast_possible_truncation, reason = "32 fits")]
const HEAD_LEN: u32 = FRAME_HEAD_BYTES as u32;

/// Limits on the frames that a peer may send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameLimits {
    greeting_only: bool,
    meta_bytes: u32,
    body_bytes: u32,
}

impl FrameLimits {
    /// Before the handshake: only `Hello`, `Welcome` and `Refuse`, without a body.
    pub const GREETING: Self =
        Self { greeting_only: true, meta_bytes: MAX_GREETING_BYTES - HEAD_LEN, body_bytes: 0 };

    /// After the handshake on a connection without replication: every message without a body.
    pub const REQUESTS: Self =
        Self { greeting_only: false, meta_bytes: MAX_META_BYTES, body_bytes: 0 };

    /// After the handshake on a replication stream: every message, and bodies of 8 MiB plus one
    /// block of the negotiated size.
    #[must_use]
    pub const fn open(max_block_bytes: u32) -> Self {
        Self {
            greeting_only: false,
            meta_bytes: MAX_META_BYTES,
            body_bytes: MAX_BODY_BYTES.saturating_add(max_block_bytes),
        }
    }

    /// Returns the largest accepted body in bytes.
    #[must_use]
    pub const fn body_bytes(&self) -> u32 {
        self.body_bytes
    }
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one per connection")]
enum State {
    Head,
    Meta(Head),
    Body {
        envelope: Envelope,
        message: Message,
        len: usize,
        /// The reader takes the rest of the body with [`FrameDecoder::take_body`].
        is_paged: bool,
    },
}

/// Decoder for the frames of one connection.
#[derive(Debug)]
pub struct FrameDecoder {
    limits: FrameLimits,
    state: State,
    defers_bodies: bool,
}

impl FrameDecoder {
    /// Creates a decoder with these limits.
    #[must_use]
    pub const fn new(limits: FrameLimits) -> Self {
        Self { limits, state: State::Head, defers_bodies: false }
    }

    /// Replaces the limits, from the next head on.
    pub const fn set_limits(&mut self, limits: FrameLimits) {
        self.limits = limits;
    }

    /// From now on, the reader takes each incomplete body with [`FrameDecoder::take_body`].
    pub(crate) const fn defer_bodies(&mut self) {
        self.defers_bodies = true;
    }

    /// Returns the incomplete body of the current frame, with the bytes of it that are in `src`.
    /// The reader then reads the rest directly to its destination. The next byte after the body
    /// starts a new frame.
    pub(crate) fn take_body(
        &mut self,
        src: &mut BytesMut,
        buffers: &mut BodyBuffers,
    ) -> Option<PageAlignedBody> {
        match std::mem::replace(&mut self.state, State::Head) {
            State::Body { envelope, message, is_paged: true, .. } => {
                let mut body = PageAlignedBody::new(envelope, message, buffers);
                body.fill_from(src);
                Some(body)
            }
            other => {
                self.state = other;
                None
            }
        }
    }

    /// Whether the next byte belongs to a head, so that the number of following bytes is unknown.
    #[must_use]
    pub const fn is_between_frames(&self) -> bool {
        matches!(self.state, State::Head)
    }

    fn head(&self, src: &mut BytesMut) -> Result<Option<Head>, Error> {
        // Reject another protocol at its first byte, not at the deadline.
        let begin = src.get(..src.len().min(FRAME_MAGIC.len())).unwrap_or_default();
        if !FRAME_MAGIC.starts_with(begin) {
            return Err(Error::NotAFrame { found: begin.to_vec() });
        }
        let Some(bytes) = src.first_chunk::<FRAME_HEAD_BYTES>() else {
            return Ok(None);
        };

        let head = Head::decode(bytes)?;
        if head.kind == 0 || head.kind > meta::LAST_KIND {
            return Err(Error::UnknownKind { kind: head.kind });
        }
        if self.limits.greeting_only && head.kind > meta::REFUSE {
            return Err(Error::UnexpectedMessage {
                kind: head.kind,
                place: "before the handshake",
            });
        }

        check_cap("a frame's metadata", head.meta_len, self.limits.meta_bytes)?;
        check_cap("a frame's body", head.body_len, self.limits.body_bytes)?;
        if head.body_len > 0 && head.kind != meta::DATA {
            return Err(Error::BodyLength { expected: 0, found: u64::from(head.body_len) });
        }

        src.advance(FRAME_HEAD_BYTES);
        Ok(Some(head))
    }

    fn meta(&self, head: Head, src: &mut BytesMut) -> Result<Option<State>, Error> {
        let meta_len = usize::try_from(head.meta_len).unwrap_or(usize::MAX);
        let is_large = meta_len >= SEPARATE_BODY_BYTES;
        let Some(bytes) = src.get(..meta_len) else {
            if is_large && src.capacity() < meta_len {
                // A buffer of exactly this size takes no byte of the next frame, so it can leave
                // with the message. A connection that grew its read buffer would keep that memory.
                let mut exact = BytesMut::with_capacity(meta_len);
                exact.extend_from_slice(src);
                *src = exact;
            }
            src.reserve(meta_len.saturating_sub(src.len()));
            return Ok(None);
        };
        if crc32fast::hash(bytes) != head.meta_crc {
            return Err(Error::MetaChecksum);
        }

        let (envelope, message) = if is_large {
            let whole = src.split_to(meta_len).freeze();
            if src.is_empty() {
                // Even an empty rest would keep the large buffer alive.
                *src = BytesMut::new();
            }
            meta::take_meta(head.kind, FieldReader::from_bytes(&whole))?
        } else {
            let taken = meta::take_meta(head.kind, FieldReader::new(bytes))?;
            src.advance(meta_len);
            taken
        };

        let expected = body_bytes(&message);
        if expected != u64::from(head.body_len) {
            return Err(Error::BodyLength { expected, found: u64::from(head.body_len) });
        }

        let len = usize::try_from(head.body_len).unwrap_or(usize::MAX);
        let is_paged = self.defers_bodies && page_aligned_bytes(&message).is_some();
        Ok(Some(State::Body { envelope, message, len, is_paged }))
    }
}

fn check_cap(what: &'static str, len: u32, cap: u32) -> Result<(), Error> {
    if len > cap {
        return Err(Error::TooLong { what, len: u64::from(len), cap: u64::from(cap) });
    }
    Ok(())
}

impl Decoder for FrameDecoder {
    type Item = Frame;
    type Error = Error;

    /// Returns the next frame in `src`, if it is complete.
    ///
    /// # Errors
    /// The frame is invalid. The stream is out of step then, and the connection must be closed.
    fn decode(&mut self, src: &mut BytesMut) -> Result<Option<Frame>, Error> {
        loop {
            match std::mem::replace(&mut self.state, State::Head) {
                State::Head => match self.head(src)? {
                    Some(head) => self.state = State::Meta(head),
                    None => return Ok(None),
                },
                State::Meta(head) => match self.meta(head, src)? {
                    Some(body) => self.state = body,
                    None => {
                        self.state = State::Meta(head);
                        return Ok(None);
                    }
                },
                State::Body { envelope, message, len, is_paged } => {
                    if src.len() < len {
                        if !is_paged {
                            src.reserve(len.saturating_sub(src.len()));
                        }
                        self.state = State::Body { envelope, message, len, is_paged };
                        return Ok(None);
                    }

                    // An empty slice would keep the read buffer alive for nothing.
                    let body = if len == 0 { Bytes::new() } else { src.split_to(len).freeze() };
                    return Ok(Some(Frame { envelope, message, body }));
                }
            }
        }
    }

    fn decode_eof(&mut self, src: &mut BytesMut) -> Result<Option<Frame>, Error> {
        match self.decode(src)? {
            Some(frame) => Ok(Some(frame)),
            None if src.is_empty() && self.is_between_frames() => Ok(None),
            None => Err(Error::UnexpectedEnd),
        }
    }
}

impl Frame {
    /// Returns the approximate memory of the frame in bytes, as counted against the receive window.
    #[doc(hidden)]
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let fields = match &self.message {
            Message::Data { lens, .. } => lens.len().saturating_mul(8),
            Message::Request { body, .. } | Message::Response { body, .. } => body.len(),
            _ => 0,
        };
        (self.body.len() as u64).saturating_add(fields as u64).saturating_add(256)
    }
}
