//! Messages between a candidate and a voter.
//!
//! They are bodies of [`Request`](outrigger_net::message::Message::Request) and
//! [`Response`](outrigger_net::message::Message::Response) between a coordinator or standby and an
//! agent.
//!
//! Decoding is total and allocates nothing for a length that it has not checked. Each value has one
//! encoding: version `u8` (3), kind `u8`, then the fields in little-endian order.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_net::shard_config::ConfigVersion;
use outrigger_wal::recover::DurableMark;
use outrigger_wal::{ClusterId, Epoch, InstanceId};

use super::list::VoterId;
use super::value::RegisterValue;

/// Version of the message format.
pub const MESSAGE_VERSION: u8 = 3;
/// Maximum length of a reply's text, in bytes; longer texts are truncated.
pub const MAX_TEXT_BYTES: usize = 1024;
const TEXT: &str = "a text";
/// Bit in the kind of a reply: a missed epoch follows. A release that does not know the bit cannot
/// read the reply, and so does not count the vote.
const HAS_MISSED_EPOCH: u8 = 0x80;

/// A request from a candidate to one voter.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct VoterRequest {
    /// The candidate's cluster.
    pub cluster: ClusterId,
    /// The voter that the request is for.
    pub voter: VoterId,
    /// The candidate.
    pub from: InstanceId,
    /// Request id, echoed in the reply. A resent request keeps its id.
    pub op: u64,
    /// The operation.
    pub request: PaxosRequest,
}

/// Operation of a [`VoterRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum PaxosRequest {
    /// Returns the accepted value and changes nothing.
    Read,
    /// A read by the primary, which shows that it is alive.
    Watch {
        /// Its commit LSN and epoch; [`DurableMark::NONE`] while it does not serve.
        commit: DurableMark,
    },
    /// Phase 1: promises to reject every epoch below this one.
    Prepare {
        /// Higher than every epoch number that the candidate has seen.
        epoch: Epoch,
    },
    /// Phase 2: accepts a value, which its epoch and version identify.
    Accept {
        /// The proposed value.
        value: RegisterValue,
    },
}

/// Reply of a voter.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct VoterReply {
    /// The voter's cluster.
    pub cluster: ClusterId,
    /// The voter that replies.
    pub voter: VoterId,
    /// The id of the request.
    pub op: u64,
    /// How long the voter has not heard the primary of its newest value, in milliseconds. A
    /// candidate that holds its promise counts like the primary, until that candidate gives up.
    pub primary_silence_millis: u32,
    /// The epoch of a coordinator that the voter's host has worked under, if the voter holds only
    /// older values. It was away meanwhile, or was put back from an image.
    pub missed_epoch: Option<u64>,
    /// The highest commit LSN that a primary has sent to the voter, with its epoch (S6).
    pub commit: DurableMark,
    /// The result.
    pub reply: PaxosReply,
}

/// Result of a [`PaxosRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum PaxosReply {
    /// Result of [`PaxosRequest::Read`] and [`PaxosRequest::Watch`].
    Current {
        /// The highest epoch that the voter has promised.
        promised: Epoch,
        /// The newest value that the voter has accepted.
        newest: RegisterValue,
    },
    /// The voter rejects every lower epoch from now on.
    Promised {
        /// The promised epoch.
        epoch: Epoch,
        /// The newest value that the voter has accepted.
        newest: RegisterValue,
    },
    /// The voter holds the proposed value durably.
    Accepted {
        /// Epoch of the accepted value.
        epoch: Epoch,
        /// Version of the accepted value.
        version: ConfigVersion,
    },
    /// The voter rejected the request and changed nothing.
    Rejected {
        /// The reason.
        reason: RejectReason,
        /// The highest epoch that the voter has promised.
        promised: Epoch,
        /// The newest value that the voter has accepted.
        newest: RegisterValue,
    },
    /// The request was for another cluster or voter; nothing changed.
    Misdirected {
        /// The mismatch, as text for people.
        text: String,
        /// The newest value of the voter that has replaced the other one.
        newest: Option<RegisterValue>,
    },
}

/// Reason why a voter rejects a request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum RejectReason {
    /// The voter has promised a higher epoch.
    #[error("the voter has promised a higher epoch")]
    LowerEpoch,
    /// The voter has promised the same epoch number with another nonce.
    #[error("the voter has promised this epoch number with another nonce")]
    ForeignNonce,
    /// The voter holds a later version of the same epoch.
    #[error("the voter holds a later version of this epoch")]
    LowerVersion,
    /// The voter holds another value with the same epoch and version, which identify one value
    /// forever.
    #[error("the voter holds another value with this epoch and version")]
    ConflictingValue,
}

impl RejectReason {
    const ALL: [Self; 4] =
        [Self::LowerEpoch, Self::ForeignNonce, Self::LowerVersion, Self::ConflictingValue];

    const fn code(self) -> u8 {
        match self {
            Self::LowerEpoch => 1,
            Self::ForeignNonce => 2,
            Self::LowerVersion => 3,
            Self::ConflictingValue => 4,
        }
    }
}

impl VoterRequest {
    /// Encodes the request.
    ///
    /// # Errors
    /// Fails if the configuration has too many replicas or addresses, or an address is too long.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(MESSAGE_VERSION);
        put.u8(match &self.request {
            PaxosRequest::Read => 1,
            PaxosRequest::Prepare { .. } => 2,
            PaxosRequest::Accept { .. } => 3,
            PaxosRequest::Watch { .. } => 4,
        });
        put.u128(self.cluster.0);
        put.u64(self.voter.0);
        put.u128(self.from.0);
        put.u64(self.op);
        match &self.request {
            PaxosRequest::Read => {}
            PaxosRequest::Prepare { epoch } => put.epoch(*epoch),
            PaxosRequest::Accept { value } => value.put(&mut put),
            PaxosRequest::Watch { commit } => put.durable_mark(*commit),
        }
        put.finish()
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails on malformed bytes and on another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, MESSAGE_VERSION)?;
        let kind = take.u8()?;
        let cluster = take.cluster()?;
        let voter = VoterId(take.u64()?);
        let from = take.instance()?;
        let op = take.u64()?;
        let request = match kind {
            1 => PaxosRequest::Read,
            2 => PaxosRequest::Prepare { epoch: take.epoch()? },
            3 => PaxosRequest::Accept { value: RegisterValue::take(&mut take)? },
            4 => PaxosRequest::Watch { commit: take.durable_mark()? },
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(Self { cluster, voter, from, op, request })
    }
}

impl VoterReply {
    /// Encodes the reply.
    ///
    /// # Errors
    /// Fails if the configuration has too many replicas or addresses, or an address is too long.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(MESSAGE_VERSION);
        let kind = match &self.reply {
            PaxosReply::Current { .. } => 1,
            PaxosReply::Promised { .. } => 2,
            PaxosReply::Accepted { .. } => 3,
            PaxosReply::Rejected { .. } => 4,
            PaxosReply::Misdirected { .. } => 5,
        };
        match self.missed_epoch {
            None => put.u8(kind),
            Some(epoch) => {
                put.u8(kind | HAS_MISSED_EPOCH);
                put.u64(epoch);
            }
        }
        put.u128(self.cluster.0);
        put.u64(self.voter.0);
        put.u64(self.op);
        put.u32(self.primary_silence_millis);
        put.durable_mark(self.commit);
        match &self.reply {
            PaxosReply::Current { promised: epoch, newest }
            | PaxosReply::Promised { epoch, newest } => {
                put.epoch(*epoch);
                newest.put(&mut put);
            }
            PaxosReply::Accepted { epoch, version } => {
                put.epoch(*epoch);
                put.u64(version.0);
            }
            PaxosReply::Rejected { reason, promised, newest } => {
                put.u8(reason.code());
                put.epoch(*promised);
                newest.put(&mut put);
            }
            PaxosReply::Misdirected { text, newest } => {
                put.truncated_text(TEXT, MAX_TEXT_BYTES, text);
                put.option(newest.as_ref(), |put, newest| newest.put(put));
            }
        }
        put.finish()
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// Fails on malformed bytes and on another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, MESSAGE_VERSION)?;
        let kind = take.u8()?;
        let missed_epoch = (kind & HAS_MISSED_EPOCH != 0).then(|| take.u64()).transpose()?;
        let cluster = take.cluster()?;
        let voter = VoterId(take.u64()?);
        let op = take.u64()?;
        let primary_silence_millis = take.u32()?;
        let commit = take.durable_mark()?;
        let reply = match kind & !HAS_MISSED_EPOCH {
            1 => PaxosReply::Current {
                promised: take.epoch()?,
                newest: RegisterValue::take(&mut take)?,
            },
            2 => PaxosReply::Promised {
                epoch: take.epoch()?,
                newest: RegisterValue::take(&mut take)?,
            },
            3 => PaxosReply::Accepted { epoch: take.epoch()?, version: take.version()? },
            4 => PaxosReply::Rejected {
                reason: take_reject_reason(&mut take)?,
                promised: take.epoch()?,
                newest: RegisterValue::take(&mut take)?,
            },
            5 => PaxosReply::Misdirected {
                text: take.text(TEXT, MAX_TEXT_BYTES)?,
                newest: take.option(RegisterValue::take)?,
            },
            found => return Err(CodecError::UnknownKind { found }),
        };
        take.expect_end()?;
        Ok(Self { cluster, voter, op, primary_silence_millis, missed_epoch, commit, reply })
    }
}

fn take_reject_reason(take: &mut FieldReader<'_>) -> Result<RejectReason, CodecError> {
    let code = take.u8()?;
    let found = RejectReason::ALL.into_iter().find(|reason| reason.code() == code);
    found.ok_or(CodecError::Malformed { what: "unknown reason of a rejection" })
}
