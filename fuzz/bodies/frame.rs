//! Decodes arbitrary bytes as a stream of frames.
//!
//! Nothing may panic, and the result must not depend on how the stream is split. A decoded frame
//! must survive its encoding. Buffers must not grow beyond the limits.

use bytes::{Buf, BytesMut};
use outrigger_net::internals::{
    FRAME_HEAD_BYTES, FRAME_MAGIC, FrameDecoder, body_bytes, split_blocks,
};
use outrigger_net::{Frame, FrameLimits, Message, encode_frame};
use outrigger_wal::LogId;
use tokio_util::codec::Decoder;

/// Runs the target once. In the first byte, bit 0 selects the limits after the handshake. Bit 1
/// means that the rest is a kind and a meta part, which get a valid header. The second byte is the
/// size of the pieces in which the stream arrives; 0 means one piece.
pub(crate) fn run(data: &[u8]) {
    let [mode, piece, rest @ ..] = data else {
        return;
    };

    let limits = if mode & 1 == 1 { FrameLimits::open(1024 * 1024) } else { FrameLimits::GREETING };
    if mode & 2 == 2 {
        check_stream(&with_head(rest), limits, *piece);
    } else {
        check_stream(rest, limits, *piece);
        check_stream(&with_checksums(rest.to_vec()), limits, *piece);
    }
}

fn check_stream(stream: &[u8], limits: FrameLimits, piece: u8) {
    let whole = decode_all(stream, limits, usize::MAX);
    if piece > 0 {
        let pieces = decode_all(stream, limits, usize::from(piece));
        assert_eq!(whole, pieces, "the result depends on how the stream is split");
    }

    for frame in &whole {
        assert_survives_encoding(frame);
    }
}

fn decode_all(stream: &[u8], limits: FrameLimits, piece: usize) -> Vec<Frame> {
    let mut decoder = FrameDecoder::new(limits);
    let mut buffer = BytesMut::new();
    let mut frames = Vec::new();
    let mut limit = stream.len();

    for part in stream.chunks(piece.min(stream.len()).max(1)) {
        buffer.extend_from_slice(part);
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return frames,
            }
        }

        // At most one meta part and one body, doubled for a growing buffer.
        limit = limit.max(1024 * 1024).max(limits.body_bytes() as usize);
        assert!(buffer.capacity() <= 2 * limit + 64 * 1024, "{} bytes", buffer.capacity());
    }

    frames
}

fn assert_survives_encoding(frame: &Frame) {
    assert_eq!(body_bytes(&frame.message), frame.body.len() as u64);
    let mut bytes = BytesMut::from(&encode_frame(&frame.envelope, &frame.message).unwrap()[..]);
    bytes.extend_from_slice(&frame.body);

    let again = FrameDecoder::new(FrameLimits::open(u32::MAX)).decode(&mut bytes).unwrap().unwrap();
    assert_eq!(&again, frame, "a decoded frame does not survive its encoding");
    assert!(bytes.is_empty());

    if let Message::Data { start, lens, .. } = &frame.message
        && let Ok(blocks) = split_blocks(*start, lens, frame.body.clone(), LogId(1))
    {
        assert_eq!(blocks.len(), lens.len());
    }
}

/// Corrects the checksums of each frame, so that mutations of valid frames reach their fields.
fn with_checksums(mut stream: Vec<u8>) -> Vec<u8> {
    let mut rest = &mut stream[..];
    while let Some((head, parts)) = rest.split_first_chunk_mut::<FRAME_HEAD_BYTES>() {
        let meta_len = (&head[8..]).get_u32_le() as usize;
        let body_len = (&head[12..]).get_u32_le() as usize;

        let meta_crc = crc32fast::hash(parts.get(..meta_len).unwrap_or_default());
        head[16..20].copy_from_slice(&meta_crc.to_le_bytes());
        let head_crc = crc32fast::hash(&head[..28]);
        head[28..].copy_from_slice(&head_crc.to_le_bytes());

        rest = parts.get_mut(meta_len + body_len..).unwrap_or_default();
    }
    stream
}

/// Adds a valid header to a kind byte and a meta part. The body of a `Data` message consists of
/// zeros.
fn with_head(rest: &[u8]) -> Vec<u8> {
    let [kind, meta @ ..] = rest else {
        return Vec::new();
    };

    let mut head = [0; FRAME_HEAD_BYTES];
    head[..4].copy_from_slice(&FRAME_MAGIC);
    head[4] = 1;
    head[6] = *kind;
    head[8..12].copy_from_slice(&u32::try_from(meta.len()).unwrap().to_le_bytes());

    let body = stated_body_bytes(*kind, meta);
    head[12..16].copy_from_slice(&body.to_le_bytes());
    let mut out = with_checksums([&head[..], meta].concat());

    // Frames with a large stated length get no body. The decoder must then wait without allocating
    // it.
    if body <= 64 * 1024 {
        out.resize(out.len() + body as usize, 0);
    }
    out
}

/// Returns the sum of the stored lengths in a `Data` message, as far as they are present.
fn stated_body_bytes(kind: u8, meta: &[u8]) -> u32 {
    if kind != 8 {
        return 0;
    }

    // The lengths follow the envelope, three LSNs and their own count.
    let pairs = meta.get(68 + 28..).unwrap_or_default();
    pairs
        .as_chunks::<8>()
        .0
        .iter()
        .map(|pair| u32::from_le_bytes([pair[4], pair[5], pair[6], pair[7]]))
        .fold(0, u32::wrapping_add)
}
