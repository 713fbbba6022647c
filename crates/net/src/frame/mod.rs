//! Frames: the unit of transmission on a connection.
//!
//! A frame consists of a 32-byte head, a meta part with the envelope and the message, and, for
//! `Data` messages only, a body of whole blocks exactly as they are on disk. The head contains its
//! own checksum, the lengths, and the checksum of the meta part. The body needs no checksum,
//! because each block has one. `docs/design/replication.md` describes the layout.
//!
//! Framing is zero-copy: the body is sent from the log's own buffers, and received blocks are
//! slices of the body. Decoding is safe on untrusted input, allocates only within fixed limits, and
//! detects a flipped bit anywhere in the head or the meta part. [`crate::handshake`],
//! [`crate::sender`] and [`crate::receiver`] decide which message is allowed when.

mod decoder;
mod head;
pub(crate) mod meta;
pub(crate) mod page_aligned_body;

use bytes::{Bytes, BytesMut};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{Block, LogId, Lsn};

pub(crate) use decoder::MAX_META_BYTES;
pub use decoder::{FrameDecoder, FrameLimits, MAX_BODY_BYTES, MAX_GREETING_BYTES};
pub use head::{FRAME_HEAD_BYTES, FRAME_MAGIC, FRAME_VERSION};
pub use meta::MAX_EPOCHS;

use crate::codec::FieldWriter;
use crate::error::Error;
use crate::message::{Envelope, Message};
use crate::service::Service;
pub use crate::shard_config::MAX_ADDRESSES;

/// Size from which the body of a request or response is not copied. A smaller one is copied: one
/// buffer is sent faster than two, and a small slice should not keep the read buffer alive.
const SEPARATE_BODY_BYTES: usize = 16 * 1024;

/// A received frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// Cluster, shard, epoch and stream session.
    pub envelope: Envelope,
    /// What the frame says, decoded and without its blocks.
    pub message: Message,
    /// The blocks after a `Data` message, for [`Receiver::blocks`](crate::Receiver::blocks). They
    /// are contiguous, or each one starts at a page boundary. Empty for all other messages.
    pub body: Bytes,
}

/// Encodes head and meta part into one buffer. After a `Data` message, the caller must send the
/// stored bytes of its blocks, with the total length that `lens` states.
///
/// Only the newest 256 epochs of a history are encoded, and a text is truncated to 4096 bytes.
///
/// # Errors
/// [`Error::TooLong`] if a part exceeds its cap; the message cannot be sent.
pub fn encode_frame(envelope: &Envelope, message: &Message) -> Result<Bytes, Error> {
    let mut out = start_frame(envelope);
    meta::put_message(&mut out, message);
    finish_frame(out, &[], message).map(BytesMut::freeze)
}

/// Like [`encode_frame`], for a request, whose body is not copied if it is large. Returns the head,
/// and the body if that must follow it.
///
/// # Errors
/// As for [`encode_frame`].
pub fn encode_request(
    envelope: &Envelope,
    op: u64,
    service: Service,
    body: Bytes,
) -> Result<(Bytes, Option<Bytes>), Error> {
    if body.len() < SEPARATE_BODY_BYTES {
        return Ok((encode_frame(envelope, &Message::Request { op, service, body })?, None));
    }

    let mut out = start_frame(envelope);
    meta::put_before_request_body(&mut out, op, service, body.len());
    let request = Message::Request { op, service, body: Bytes::new() };
    let head = finish_frame(out, std::slice::from_ref(&body), &request)?;
    Ok((head.freeze(), Some(body)))
}

/// Like [`encode_frame`], for a response whose body is in parts, which are not copied if it is large.
/// Returns the head and the buffers that must follow it.
///
/// # Errors
/// As for [`encode_frame`].
pub fn encode_response(
    envelope: &Envelope,
    op: u64,
    body: Vec<Bytes>,
) -> Result<(Bytes, Vec<Bytes>), Error> {
    let len = body.iter().map(Bytes::len).fold(0, usize::saturating_add);
    let mut out = start_frame(envelope);
    meta::put_before_body(&mut out, op, len);

    let head = finish_frame(out, &body, &Message::Response { op, body: Bytes::new() })?;
    if len >= SEPARATE_BODY_BYTES {
        return Ok((head.freeze(), body));
    }

    let mut whole = head;
    for part in &body {
        whole.extend_from_slice(part);
    }
    Ok((whole.freeze(), Vec::new()))
}

fn start_frame(envelope: &Envelope) -> FieldWriter {
    let mut head = BytesMut::with_capacity(256);
    head.resize(FRAME_HEAD_BYTES, 0);
    let mut out = FieldWriter::new(head);
    meta::put_envelope(&mut out, envelope);
    out
}

/// Completes a frame: writes the head in front of the meta part, which ends with `rest`.
fn finish_frame(out: FieldWriter, rest: &[Bytes], message: &Message) -> Result<BytesMut, Error> {
    let mut out = out.finish_mut()?;
    let (head, meta) = out.split_at_mut(FRAME_HEAD_BYTES);
    let too_long = |what, len, cap: u32| Error::TooLong { what, len, cap: u64::from(cap) };
    let found = rest.iter().map(Bytes::len).fold(meta.len(), usize::saturating_add);
    let meta_len = match u32::try_from(found) {
        Ok(len) if len <= MAX_META_BYTES => len,
        _ => return Err(too_long("a message", found as u64, MAX_META_BYTES)),
    };

    let body = body_bytes(message);
    let body_len = u32::try_from(body).map_err(|_| too_long("a frame's body", body, u32::MAX))?;
    let mut meta_crc = crc32fast::Hasher::new();
    meta_crc.update(meta);
    for part in rest {
        meta_crc.update(part);
    }

    let meta_crc = meta_crc.finalize();
    head.copy_from_slice(
        &head::Head { kind: meta::kind(message), meta_len, body_len, meta_crc }.encode(),
    );
    Ok(out)
}

/// Returns the number of bytes in the blocks that follow `message`.
#[must_use]
pub fn body_bytes(message: &Message) -> u64 {
    match message {
        // At most `MAX_BLOCKS` times `u32::MAX`, so this cannot overflow.
        Message::Data { lens, .. } => {
            lens.iter().fold(0, |sum: u64, (_, stored)| sum.saturating_add(u64::from(*stored)))
        }
        _ => 0,
    }
}

/// Splits the body of a `Data` message into verified blocks, starting at `start` and with the
/// lengths from the message. The blocks are slices of `body`, which is laid out as [`Frame`]
/// describes.
///
/// # Errors
/// - [`Error::Block`]: a block is invalid, or belongs to another LSN or log.
/// - [`Error::BlockLengths`]: the lengths in a block's header differ from those in the frame.
/// - [`Error::BodyLength`]: the lengths do not add up to the body.
pub fn split_blocks(
    start: Lsn,
    lens: &[(u32, u32)],
    mut body: Bytes,
    log: LogId,
) -> Result<Vec<Block>, Error> {
    let expected =
        lens.iter().fold(0, |sum: u64, (_, stored)| sum.saturating_add((*stored).into()));
    let found = body.len() as u64;
    let in_pages = |len: u32| u64::from(len).next_multiple_of(PAGE_BYTES);
    let is_paged = expected != found
        && lens.iter().fold(0, |sum: u64, (_, len)| sum.saturating_add(in_pages(*len))) == found;
    if expected != found && !is_paged {
        return Err(Error::BodyLength { expected, found });
    }

    let mut at = start;
    let mut blocks = Vec::with_capacity(lens.len());
    for (true_len, stored_len) in lens {
        let occupied = if is_paged { in_pages(*stored_len) } else { u64::from(*stored_len) };
        let len = match usize::try_from(occupied) {
            Ok(len) if len <= body.len() => len,
            _ => return Err(Error::BodyLength { expected, found }),
        };

        let stored = body.split_to(len);
        let block = if is_paged {
            Block::open_pages(stored, at, log)
        } else {
            Block::open(stored, at, log)
        };

        let block = block.map_err(|cause| Error::Block { at, cause })?;
        let header = block.header();
        if (header.true_len, header.stored_len) != (*true_len, *stored_len) {
            return Err(Error::BlockLengths { at });
        }

        at = block.end();
        blocks.push(block);
    }

    Ok(blocks)
}
