//! Value of the voters' register: a configuration, and the voters that own it.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_net::shard_config::ShardConfig;

use super::list::VoterList;

const VERSION: u8 = 1;

/// A configuration with its voters. The epoch and the version of the configuration identify the
/// value for good.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RegisterValue {
    /// The configuration.
    pub config: ShardConfig,
    /// The voters that own it.
    pub voters: VoterList,
}

impl RegisterValue {
    /// Returns the key that orders values: epoch number, then version.
    pub(super) const fn order(&self) -> (u64, u64) {
        (self.config.epoch.number, self.config.version.0)
    }

    /// Returns the next value within the epoch, with other voters.
    pub(super) fn with_voters(&self, voters: VoterList) -> Self {
        let version = self.config.version.next();
        Self { config: ShardConfig { version, ..self.config.clone() }, voters }
    }

    /// Encodes the value.
    ///
    /// # Errors
    /// Fails if a list or text in it exceeds its limit.
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let mut put = FieldWriter::versioned(VERSION);
        self.put(&mut put);
        put.finish()
    }

    /// Decodes a value.
    ///
    /// # Errors
    /// Fails on malformed bytes and on another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::versioned(bytes, VERSION)?;
        let value = Self::take(&mut take)?;
        take.expect_end()?;
        Ok(value)
    }

    pub(super) fn put(&self, put: &mut FieldWriter) {
        put.config(&self.config);
        self.voters.put(put);
    }

    pub(super) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(Self { config: take.config()?, voters: VoterList::take(take)? })
    }
}
