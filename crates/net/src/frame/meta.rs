//! Meta part of a frame: the envelope, then the message's fields in the order of their declaration.
//!
//! Decoding is safe on untrusted input, and each message has exactly one encoding. Trailing bytes
//! are rejected, except in `Hello`, `Welcome` and `Refuse`: a newer peer sends those before it
//! knows this side's version, and may have added fields. The checksum is in [`super::head`], and
//! `docs/design/replication.md` lists the fields.

use outrigger_wal::Lsn;

use crate::codec::{CodecError, FieldReader, FieldWriter};
use crate::error::Error;
use crate::message::{
    Capabilities, Envelope, History, Message, RebuildRisk, RefusalReason, Role, SessionId,
};
use crate::service::Service;

/// Largest number of epochs that are sent; older ones are left out.
pub const MAX_EPOCHS: usize = 256;
/// Largest number of blocks in one `Data` frame.
pub(crate) const MAX_BLOCKS: usize = 65_536;

/// Longest text of a refusal in bytes; longer ones are truncated.
const MAX_TEXT_BYTES: usize = 4096;
const TEXT: &str = "a text";
const BODY: &str = "a request or response";
const BLOCKS: &str = "the number of blocks in a frame";
const EPOCHS: &str = "an epoch table";
const EPOCH_ENTRY_BYTES: usize = 48;

macro_rules! codes {
    ($name:ident: $type:ty { $($code:literal = $variant:ident,)* }) => {
        mod $name {
            use super::*;
            pub(super) const fn code(value: $type) -> Option<u8> {
                match value { $(<$type>::$variant => Some($code),)* _ => None }
            }
            pub(super) const fn value(code: u8) -> Option<$type> {
                match code { $($code => Some(<$type>::$variant),)* _ => None }
            }
        }
    };
}

codes!(reasons: RefusalReason {
    1 = WrongCluster, 2 = WrongShard, 3 = WrongInstance, 4 = WrongLog, 5 = NotInConfiguration,
    6 = NoCommonVersion, 7 = UnknownFeature, 8 = NoCommonFormat, 9 = BlocksTooLarge,
    10 = StaleEpoch, 11 = EpochConflict, 12 = StaleVersion, 13 = StaleCoordinator,
    14 = UnexpectedMessage, 15 = Corrupt, 16 = NotReady, 17 = Denied,
    18 = NoSuchService,
});

const fn role_code(role: Role) -> u8 {
    match role {
        Role::Primary => 1,
        Role::Instance => 2,
        Role::Client => 3,
        Role::Operator => 4,
    }
}

fn take_role(reader: &mut FieldReader<'_>) -> Result<Role, CodecError> {
    match reader.u8()? {
        1 => Ok(Role::Primary),
        2 => Ok(Role::Instance),
        3 => Ok(Role::Client),
        4 => Ok(Role::Operator),
        _ => Err(CodecError::Malformed { what: "the role is unknown" }),
    }
}

fn take_risk(reader: &mut FieldReader<'_>) -> Result<RebuildRisk, CodecError> {
    match reader.u8()? {
        0 => Ok(RebuildRisk::None),
        1 => Ok(RebuildRisk::LosesCommits),
        2 => Ok(RebuildRisk::Unproven),
        _ => Err(CodecError::Malformed { what: "the risk of a rebuild is unknown" }),
    }
}

/// Returns the code of a message's kind.
pub(crate) const fn kind(message: &Message) -> u8 {
    match message {
        Message::Hello { .. } => HELLO,
        Message::Welcome { .. } => WELCOME,
        Message::Refuse { .. } => REFUSE,
        Message::Start { .. } => 4,
        Message::Ready { .. } => 5,
        Message::NeedsBaseBackup { .. } => 6,
        Message::Fetch { .. } => 7,
        Message::Data { .. } => DATA,
        Message::Commit { .. } => 9,
        Message::Ack { .. } => 10,
        Message::Keepalive => 11,
        Message::ReadConfig { .. } => 12,
        Message::ConfigUpdate { .. } => 13,
        Message::CompareAndSwap { .. } => 14,
        Message::CompareAndSwapResult { .. } => 15,
        Message::Report { .. } => 16,
        Message::Request { .. } => 17,
        Message::Response { .. } => 18,
        Message::Join => 19,
        Message::Joined => 20,
        Message::Switchover { .. } => 21,
        Message::SteppedDown { .. } => 22,
        Message::StepDown { .. } => 23,
        Message::ReadIndex { .. } => 24,
        Message::ReadIndexAck { .. } => 25,
        Message::Lost => 26,
    }
}

pub(crate) const HELLO: u8 = 1;
pub(crate) const WELCOME: u8 = 2;
pub(crate) const REFUSE: u8 = 3;
pub(crate) const DATA: u8 = 8;
/// Highest known kind.
pub(crate) const LAST_KIND: u8 = 26;

pub(crate) fn put_envelope(out: &mut FieldWriter, envelope: &Envelope) {
    out.u128(envelope.cluster.0);
    out.i32(envelope.shard.0);
    out.epoch(envelope.epoch);
    out.u64(envelope.coordinator_epoch);
    out.u64(envelope.version.0);
    out.u64(envelope.session.0);
}

fn take_envelope(reader: &mut FieldReader<'_>) -> Result<Envelope, CodecError> {
    Ok(Envelope {
        cluster: reader.cluster()?,
        shard: reader.shard()?,
        epoch: reader.epoch()?,
        coordinator_epoch: reader.u64()?,
        version: reader.version()?,
        session: SessionId(reader.u64()?),
    })
}

pub(crate) fn put_message(out: &mut FieldWriter, message: &Message) {
    match message {
        Message::Hello { role, from, to, log, capabilities, history } => {
            out.u8(role_code(*role));
            out.u128(from.0);
            out.u128(to.0);
            out.u128(log.0);
            put_capabilities(out, capabilities);
            put_history(out, history);
        }
        Message::Welcome { from, protocol, capabilities, history } => {
            out.u128(from.0);
            out.u16(*protocol);
            put_capabilities(out, capabilities);
            put_history(out, history);
        }
        Message::Refuse { reason, text } => {
            out.u8(match reason {
                RefusalReason::Other(code) => *code,
                known => reasons::code(*known).unwrap_or(0),
            });
            out.truncated_text(TEXT, MAX_TEXT_BYTES, text);
        }
        Message::Start { from, hash, in_sync, is_store_corrupt } => {
            out.u64(from.0);
            out.u128(hash.0);
            out.flag(*in_sync);
            out.flag(*is_store_corrupt);
        }
        Message::Ready { at } => out.u64(at.0),
        Message::NeedsBaseBackup { text, risk } => {
            out.u8(match risk {
                RebuildRisk::None => 0,
                RebuildRisk::LosesCommits => 1,
                RebuildRisk::Unproven => 2,
            });
            out.truncated_text(TEXT, MAX_TEXT_BYTES, text);
        }
        Message::Fetch { from, to } => {
            out.u64(from.0);
            out.u64(to.0);
        }
        Message::Data { start, commit, retain_from, lens } => {
            put_data(out, *start, *commit, *retain_from, lens);
        }
        Message::Commit { commit, retain_from } => {
            out.u64(commit.0);
            out.u64(retain_from.0);
        }
        Message::Join | Message::Joined | Message::Lost => {}
        Message::Ack { received, durable, hash, applied } => {
            out.u64(received.0);
            out.u64(durable.0);
            out.u128(hash.0);
            out.u64(applied.0);
        }
        Message::Keepalive => {}
        Message::ReadConfig { op } => out.u64(*op),
        Message::ConfigUpdate { op, config } => {
            out.u64(*op);
            out.option(config.as_ref(), FieldWriter::config);
        }
        Message::CompareAndSwap { op, expected, new } => {
            out.u64(*op);
            out.u64(expected.0);
            out.config(new);
        }
        Message::CompareAndSwapResult { op, swapped, current } => {
            out.u64(*op);
            out.flag(*swapped);
            out.config(current);
        }
        Message::Report { log_epoch, durable, commit, applied, truncated_to } => {
            out.u64(*log_epoch);
            out.u64(durable.0);
            out.u64(commit.0);
            out.u64(applied.0);
            out.option(*truncated_to, |out, lsn| out.u64(lsn.0));
        }
        Message::Switchover { to, timeout_millis } | Message::StepDown { to, timeout_millis } => {
            out.u128(to.0);
            out.u64(*timeout_millis);
        }
        Message::SteppedDown { epoch, at } => {
            out.epoch(*epoch);
            out.u64(at.0);
        }
        Message::ReadIndex { last_read } | Message::ReadIndexAck { last_read } => {
            out.u64(*last_read)
        }
        Message::Request { op, service, body } => {
            put_before_request_body(out, *op, *service, body.len());
            out.slice(body);
        }
        Message::Response { op, body } => {
            put_before_body(out, *op, body.len());
            out.slice(body);
        }
    }
}

/// Writes the fields in front of a request's or response's body.
pub(crate) fn put_before_body(out: &mut FieldWriter, op: u64, len: usize) {
    out.u64(op);
    out.length(BODY, usize::MAX, len);
}

/// Writes the fields of a request that precede its body.
pub(crate) fn put_before_request_body(
    out: &mut FieldWriter,
    op: u64,
    service: Service,
    len: usize,
) {
    out.u8(service.number());
    put_before_body(out, op, len);
}

/// Decodes a meta part whose checksum was verified.
pub(crate) fn take_meta(
    kind: u8,
    mut reader: FieldReader<'_>,
) -> Result<(Envelope, Message), Error> {
    let envelope = take_envelope(&mut reader)?;
    let message = take_message(kind, &mut reader)?;
    if kind > REFUSE {
        reader.expect_end()?;
    }
    Ok((envelope, message))
}

fn take_message(kind: u8, reader: &mut FieldReader<'_>) -> Result<Message, Error> {
    Ok(match kind {
        HELLO => Message::Hello {
            role: take_role(reader)?,
            from: reader.instance()?,
            to: reader.instance()?,
            log: reader.log()?,
            capabilities: take_capabilities(reader)?,
            history: take_history(reader)?,
        },
        WELCOME => Message::Welcome {
            from: reader.instance()?,
            protocol: reader.u16()?,
            capabilities: take_capabilities(reader)?,
            history: take_history(reader)?,
        },
        REFUSE => {
            let code = reader.u8()?;
            Message::Refuse {
                reason: reasons::value(code).unwrap_or(RefusalReason::Other(code)),
                text: reader.text(TEXT, MAX_TEXT_BYTES)?,
            }
        }
        4 => Message::Start {
            from: reader.lsn()?,
            hash: reader.hash()?,
            in_sync: reader.flag()?,
            is_store_corrupt: reader.flag()?,
        },
        5 => Message::Ready { at: reader.lsn()? },
        6 => Message::NeedsBaseBackup {
            risk: take_risk(reader)?,
            text: reader.text(TEXT, MAX_TEXT_BYTES)?,
        },
        7 => Message::Fetch { from: reader.lsn()?, to: reader.lsn()? },
        DATA => take_data(reader)?,
        9 => Message::Commit { commit: reader.lsn()?, retain_from: reader.lsn()? },
        10 => Message::Ack {
            received: reader.lsn()?,
            durable: reader.lsn()?,
            hash: reader.hash()?,
            applied: reader.lsn()?,
        },
        11 => Message::Keepalive,
        12 => Message::ReadConfig { op: reader.u64()? },
        13 => {
            Message::ConfigUpdate { op: reader.u64()?, config: reader.option(FieldReader::config)? }
        }
        14 => Message::CompareAndSwap {
            op: reader.u64()?,
            expected: reader.version()?,
            new: reader.config()?,
        },
        15 => Message::CompareAndSwapResult {
            op: reader.u64()?,
            swapped: reader.flag()?,
            current: reader.config()?,
        },
        16 => Message::Report {
            log_epoch: reader.u64()?,
            durable: reader.lsn()?,
            commit: reader.lsn()?,
            applied: reader.lsn()?,
            truncated_to: reader.option(FieldReader::lsn)?,
        },
        17 => Message::Request {
            service: Service::from_number(reader.u8()?),
            op: reader.u64()?,
            body: reader.bytes(BODY, usize::MAX)?,
        },
        18 => Message::Response { op: reader.u64()?, body: reader.bytes(BODY, usize::MAX)? },
        19 => Message::Join,
        20 => Message::Joined,
        21 => Message::Switchover { to: reader.instance()?, timeout_millis: reader.u64()? },
        22 => Message::SteppedDown { epoch: reader.epoch()?, at: reader.lsn()? },
        23 => Message::StepDown { to: reader.instance()?, timeout_millis: reader.u64()? },
        24 => Message::ReadIndex { last_read: reader.u64()? },
        25 => Message::ReadIndexAck { last_read: reader.u64()? },
        26 => Message::Lost,
        kind => return Err(Error::UnknownKind { kind }),
    })
}

fn put_data(out: &mut FieldWriter, start: Lsn, commit: Lsn, retain_from: Lsn, lens: &[(u32, u32)]) {
    out.u64(start.0);
    out.u64(commit.0);
    out.u64(retain_from.0);
    out.length(BLOCKS, MAX_BLOCKS, lens.len());

    for (true_len, stored_len) in lens {
        out.u32(*true_len);
        out.u32(*stored_len);
    }
}

fn take_data(reader: &mut FieldReader<'_>) -> Result<Message, CodecError> {
    let start = reader.lsn()?;
    let commit = reader.lsn()?;
    let retain_from = reader.lsn()?;
    let count = reader.length(BLOCKS, MAX_BLOCKS)?;
    let lens = reader.items(count, 8, |reader| Ok((reader.u32()?, reader.u32()?)))?;
    Ok(Message::Data { start, commit, retain_from, lens })
}

fn put_capabilities(out: &mut FieldWriter, capabilities: &Capabilities) {
    out.u16(capabilities.protocols.0);
    out.u16(capabilities.protocols.1);
    out.u64(capabilities.required_features);
    out.u64(capabilities.optional_features);
    out.u16(capabilities.block_formats.0);
    out.u16(capabilities.block_formats.1);
    out.u32(capabilities.max_block_bytes);
}

fn take_capabilities(reader: &mut FieldReader<'_>) -> Result<Capabilities, CodecError> {
    Ok(Capabilities {
        protocols: (reader.u16()?, reader.u16()?),
        required_features: reader.u64()?,
        optional_features: reader.u64()?,
        block_formats: (reader.u16()?, reader.u16()?),
        max_block_bytes: reader.u32()?,
    })
}

fn put_history(out: &mut FieldWriter, history: &History) {
    out.u64(history.start.0);
    out.u64(history.end.0);
    out.u128(history.hash.0);
    out.u64(history.commit.0);
    out.u64(history.followed_epoch);
    out.flag(history.is_lost);

    let newest = history.epochs.len().saturating_sub(MAX_EPOCHS);
    let epochs = history.epochs.get(newest..).unwrap_or_default();
    out.list(EPOCHS, MAX_EPOCHS, epochs, FieldWriter::epoch_entry);
}

fn take_history(reader: &mut FieldReader<'_>) -> Result<History, CodecError> {
    Ok(History {
        start: reader.lsn()?,
        end: reader.lsn()?,
        hash: reader.hash()?,
        commit: reader.lsn()?,
        followed_epoch: reader.u64()?,
        is_lost: reader.flag()?,
        epochs: reader.list(EPOCHS, MAX_EPOCHS, EPOCH_ENTRY_BYTES, FieldReader::epoch_entry)?,
    })
}
