//! Sync levels of writes and consistency levels of reads, in bytes and as command-line text.

use std::fmt;
use std::str::FromStr;

use outrigger_replica::{ReadLevel, ReadToken, SyncLevel};
use outrigger_wal::{Epoch, Lsn, ShardId};
use serde::{Deserialize, Serialize};

/// Identifies a write of one shard, so that later reads can ask for it. Its text is
/// `SHARD:EPOCH.NONCE.LSN`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Token {
    /// Shard of the write. Other shards refuse the token.
    pub shard: ShardId,
    /// Epoch in which the write was appended, and the end of its last record.
    #[serde(with = "ReadTokenDef")]
    pub write: ReadToken,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.shard, self.write)
    }
}

/// How recent the data of a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReadConsistency {
    /// The current state of the replica, however old.
    Local,
    /// At least everything before this LSN.
    AtLeast(Lsn),
    /// At least this write.
    Token(Token),
    /// Everything that was committed before the read.
    Linearizable,
}

impl ReadConsistency {
    /// Returns the read level for a replica of this shard.
    ///
    /// # Errors
    /// If the token belongs to another shard.
    pub(crate) fn read_level(self, shard: ShardId) -> Result<ReadLevel, ForeignToken> {
        match self {
            Self::Local => Ok(ReadLevel::Local),
            Self::AtLeast(lsn) => Ok(ReadLevel::AtLeast(lsn)),
            Self::Linearizable => Ok(ReadLevel::Linearizable),
            Self::Token(token) if token.shard == shard => Ok(ReadLevel::Token(token.write)),
            Self::Token(token) => Err(ForeignToken { token_shard: token.shard, row_shard: shard }),
        }
    }
}

impl FromStr for ReadConsistency {
    type Err = InvalidConsistency;

    fn from_str(text: &str) -> Result<Self, InvalidConsistency> {
        let lsn = |text: &str| text.parse().map(|lsn| Self::AtLeast(Lsn(lsn))).ok();
        let token = |text: &str| {
            let (shard, write) = text.split_once(':')?;
            let token = Token { shard: ShardId(shard.parse().ok()?), write: write.parse().ok()? };
            Some(Self::Token(token))
        };

        let consistency = match text.split_once('=') {
            None if text == "local" => Some(Self::Local),
            None if text == "linearizable" => Some(Self::Linearizable),
            Some(("lsn", text)) => lsn(text),
            Some(("token", text)) => token(text),
            _ => None,
        };
        consistency.ok_or(InvalidConsistency)
    }
}

/// A read names the [`Token`] of a write to another shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the token is of shard {token_shard}, but the row is on shard {row_shard}; read it without \
     the token"
)]
pub(crate) struct ForeignToken {
    /// Shard of the write that the token identifies.
    pub token_shard: ShardId,
    /// Shard that was asked for the row.
    pub row_shard: ShardId,
}

/// The text is not a valid [`ReadConsistency`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected local, lsn=LSN, token=TOKEN (as a put prints it) or linearizable")]
pub struct InvalidConsistency;

/// The library does not serialize its types, so the protocol defines their encoding.
#[derive(Serialize, Deserialize)]
#[serde(remote = "SyncLevel")]
pub(super) enum SyncLevelDef {
    Local,
    Received,
    Durable,
    Applied,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ReadToken")]
struct ReadTokenDef {
    epoch: Epoch,
    end: Lsn,
}
