//! Binary encoding of fields: little-endian integers, and length-prefixed lists, strings and bytes.
//!
//! Messages, records and small files are built from these fields. Each value has exactly one
//! encoding. The reader is safe on untrusted input: it never reads past the end, and allocates
//! nothing for an unverified length.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use outrigger_wal::{
    ClusterId, DurableMark, Epoch, EpochEntry, InstanceId, LogId, Lsn, RunningHash, ShardId,
};

use crate::shard_config::{
    AcceptedDataLoss, ConfigVersion, MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_REPLICAS, MinInSync,
    ReplicaInfo, ReplicaKind, ShardConfig,
};

const ADDRESS: &str = "an address";
const ADDRESSES: &str = "the number of addresses";
const REPLICAS: &str = "the number of replicas";
/// The smallest size of a replica.
const REPLICA_BYTES: usize = 36;
/// The bit of a replica that says that a version of its commands follows. Most have none.
const HAS_COMMAND_VERSION: u8 = 0x80;
/// Set in the byte of `min_in_sync` if the epoch of a recheck follows.
const HAS_RECHECK_EPOCH: u8 = 1 << 7;

/// The reason why bytes cannot be decoded, or a value cannot be encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The bytes end before the last field.
    #[error("it ends before its last field")]
    Short,
    /// Bytes follow the last field.
    #[error("bytes follow its last field")]
    Trailing,
    /// Another release wrote the bytes.
    #[error(
        "it was written by {} release: its version is {found}, but this release reads only \
         version {known}",
        if found > known { "a newer or a development" } else { "an older" }
    )]
    UnknownVersion {
        /// The version in the bytes.
        found: u8,
        /// The supported version.
        known: u8,
    },
    /// The kind byte is unknown.
    #[error("its kind {found} is unknown to this release")]
    UnknownKind {
        /// The kind in the bytes.
        found: u8,
    },
    /// A field has an invalid value.
    #[error("malformed: {what}")]
    Malformed {
        /// The field, and what is wrong with it.
        what: &'static str,
    },
    /// A text is too long, or a list has too many items.
    #[error("{what}: {found} is more than {cap}")]
    TooLong {
        /// The field.
        what: &'static str,
        /// Its length in bytes, or its number of items.
        found: usize,
        /// The limit, in the same unit.
        cap: usize,
    },
}

/// Reads fields from the front of a buffer.
///
/// A method fails with [`CodecError::Short`] if the bytes end early, and with
/// [`CodecError::TooLong`] if a length exceeds `cap`. `what` names the field in that error.
#[derive(Debug)]
pub struct FieldReader<'a> {
    rest: &'a [u8],
    /// The buffer that contains `rest`, if byte fields may be slices of it.
    source: Option<&'a Bytes>,
}

macro_rules! take_number {
    ($($name:ident $type:ty = $get:ident;)*) => {
        $(/// Reads a little-endian number of this type.
        pub fn $name(&mut self) -> Result<$type, CodecError> {
            self.rest.$get().map_err(|_| CodecError::Short)
        })*
    };
}

impl<'a> FieldReader<'a> {
    /// Creates a reader that copies its byte fields out of `rest`.
    #[must_use]
    pub const fn new(rest: &'a [u8]) -> Self {
        Self { rest, source: None }
    }

    /// Creates a reader whose byte fields are slices of `source`, which keep the whole buffer
    /// alive.
    #[must_use]
    pub fn from_bytes(source: &'a Bytes) -> Self {
        Self { rest: source, source: Some(source) }
    }

    /// Reads a version byte, which must be `known`.
    pub fn expect_version(&mut self, known: u8) -> Result<(), CodecError> {
        match self.u8()? {
            found if found == known => Ok(()),
            found => Err(CodecError::UnknownVersion { found, known }),
        }
    }

    /// Reads the head of a message: this magic byte, this version, and the kind, which is returned.
    pub fn head(&mut self, magic: u8, known: u8) -> Result<u8, CodecError> {
        if self.u8()? != magic {
            return Err(CodecError::Malformed { what: "it belongs to another protocol" });
        }
        self.expect_version(known)?;
        self.u8()
    }

    take_number! {
        u8 u8 = try_get_u8;
        u16 u16 = try_get_u16_le;
        u32 u32 = try_get_u32_le;
        i32 i32 = try_get_i32_le;
        u64 u64 = try_get_u64_le;
        u128 u128 = try_get_u128_le;
    }

    /// Reads a position in the log, of 8 bytes.
    pub fn lsn(&mut self) -> Result<Lsn, CodecError> {
        self.u64().map(Lsn)
    }

    /// Reads the running hash of a log, of 16 bytes.
    pub fn hash(&mut self) -> Result<RunningHash, CodecError> {
        self.u128().map(RunningHash)
    }

    /// Reads the id of an instance, of 16 bytes.
    pub fn instance(&mut self) -> Result<InstanceId, CodecError> {
        self.u128().map(InstanceId)
    }

    /// Reads the signed number of a shard, of 4 bytes.
    pub fn shard(&mut self) -> Result<ShardId, CodecError> {
        self.i32().map(ShardId)
    }

    /// Reads the id of a cluster with its generation, of 16 bytes.
    pub fn cluster(&mut self) -> Result<ClusterId, CodecError> {
        self.u128().map(ClusterId)
    }

    /// Reads the id of a log, of 16 bytes.
    pub fn log(&mut self) -> Result<LogId, CodecError> {
        self.u128().map(LogId)
    }

    /// Reads the version of a configuration, of 8 bytes.
    pub fn version(&mut self) -> Result<ConfigVersion, CodecError> {
        self.u64().map(ConfigVersion)
    }

    /// Reads the number of an epoch and then its nonce, 24 bytes in all.
    pub fn epoch(&mut self) -> Result<Epoch, CodecError> {
        Ok(Epoch { number: self.u64()?, nonce: self.u128()? })
    }

    /// Reads an entry of an epoch table, encoded as in the log.
    pub fn epoch_entry(&mut self) -> Result<EpochEntry, CodecError> {
        EpochEntry::take(&mut self.rest).ok_or(CodecError::Short)
    }

    /// Reads the number of an epoch and then an LSN, 16 bytes in all.
    pub fn durable_mark(&mut self) -> Result<DurableMark, CodecError> {
        Ok(DurableMark { epoch: self.u64()?, lsn: self.lsn()? })
    }

    /// Reads one byte, which must be 0 or 1.
    pub fn flag(&mut self) -> Result<bool, CodecError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(CodecError::Malformed { what: "a flag is neither 0 nor 1" }),
        }
    }

    /// Reads a flag, and a value after it if it is set.
    pub fn option<T>(
        &mut self,
        take: impl FnOnce(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Option<T>, CodecError> {
        if self.flag()? { take(self).map(Some) } else { Ok(None) }
    }

    /// Reads a list whose items have at least `item_bytes` bytes each.
    pub fn list<T>(
        &mut self,
        what: &'static str,
        cap: usize,
        item_bytes: usize,
        take: impl FnMut(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        let count = check_cap(what, self.u16()?.into(), cap)?;
        self.items(count, item_bytes, take)
    }

    /// Reads the items of a list whose length is known. Allocates only if so many items fit into
    /// the remaining bytes.
    pub fn items<T>(
        &mut self,
        count: usize,
        item_bytes: usize,
        mut take: impl FnMut(&mut Self) -> Result<T, CodecError>,
    ) -> Result<Vec<T>, CodecError> {
        if count.checked_mul(item_bytes).is_none_or(|need| need > self.rest.len()) {
            return Err(CodecError::Short);
        }

        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(take(self)?);
        }
        Ok(items)
    }

    /// Reads `len` bytes.
    pub fn slice(&mut self, len: usize) -> Result<&'a [u8], CodecError> {
        let (front, rest) = self.rest.split_at_checked(len).ok_or(CodecError::Short)?;
        self.rest = rest;
        Ok(front)
    }

    /// Reads at most `cap` bytes of UTF-8, after their length of two bytes.
    pub fn text(&mut self, what: &'static str, cap: usize) -> Result<String, CodecError> {
        let len = check_cap(what, self.u16()?.into(), cap)?;
        match std::str::from_utf8(self.slice(len)?) {
            Ok(text) => Ok(text.to_owned()),
            Err(_) => Err(CodecError::Malformed { what: "a text is not UTF-8" }),
        }
    }

    /// Reads a length or count of four bytes.
    pub fn length(&mut self, what: &'static str, cap: usize) -> Result<usize, CodecError> {
        check_cap(what, usize::try_from(self.u32()?).unwrap_or(usize::MAX), cap)
    }

    /// Reads bytes after their length. They are a slice if the reader was created with
    /// [`Self::from_bytes`], and a copy otherwise.
    pub fn bytes(&mut self, what: &'static str, cap: usize) -> Result<Bytes, CodecError> {
        let len = self.length(what, cap)?;
        let found = self.slice(len)?;
        match self.source {
            Some(source) => Ok(source.slice_ref(found)),
            None => Ok(Bytes::copy_from_slice(found)),
        }
    }

    /// Reads a list of at most [`MAX_ADDRESSES`] texts, without parsing them.
    pub fn addresses(&mut self) -> Result<Vec<String>, CodecError> {
        self.list(ADDRESSES, MAX_ADDRESSES, 2, |take| take.text(ADDRESS, MAX_ADDRESS_BYTES))
    }

    /// Reads what [`FieldWriter::config`] has written. This checks the encoding, but not whether a
    /// register would accept the configuration.
    pub fn config(&mut self) -> Result<ShardConfig, CodecError> {
        let version = self.version()?;
        let epoch = self.epoch()?;
        let primary = self.instance()?;

        let bits = self.u8()?;
        let min_in_sync = match bits & !HAS_RECHECK_EPOCH {
            1 => MinInSync::One,
            2 => MinInSync::Two,
            _ => return Err(CodecError::Malformed { what: "`min_in_sync` is neither 1 nor 2" }),
        };

        let has_recheck = bits & HAS_RECHECK_EPOCH != 0;
        let recheck_epoch = if has_recheck { self.u64()? } else { 0 };
        if has_recheck && recheck_epoch == 0 {
            return Err(CodecError::Malformed { what: "the epoch of a recheck is 0" });
        }

        Ok(ShardConfig {
            version,
            epoch,
            primary,
            min_in_sync,
            recheck_epoch,
            accepted_loss: self.option(|take| {
                Ok(AcceptedDataLoss {
                    instance: take.instance()?,
                    epoch: take.u64()?,
                    end: take.lsn()?,
                })
            })?,
            commit: self.durable_mark()?,
            replicas: self.list(REPLICAS, MAX_REPLICAS, REPLICA_BYTES, Self::replica)?,
        })
    }

    fn replica(&mut self) -> Result<ReplicaInfo, CodecError> {
        let instance = self.instance()?;
        let in_sync = self.flag()?;

        // The lowest bit says whether the replica is excluded, and the next six hold its kind.
        let bits = self.u8()?;
        let excluded = bits & 1 == 1;
        let kind = match (bits & !HAS_COMMAND_VERSION) >> 1 {
            0 => ReplicaKind::Full,
            1 => ReplicaKind::Replacement { of: self.instance()? },
            2 => ReplicaKind::Learner { vote: self.u64()? },
            3 => ReplicaKind::ReadReplica,
            _ => return Err(CodecError::Malformed { what: "the kind of a replica is unknown" }),
        };

        let has_version = bits & HAS_COMMAND_VERSION != 0;
        let command_version = if has_version { self.u32()? } else { 0 };
        if has_version && command_version == 0 {
            return Err(CodecError::Malformed { what: "the command version of a replica is 0" });
        }

        let durable = self.durable_mark()?;
        let addresses = self.addresses()?;
        Ok(ReplicaInfo {
            instance,
            addresses,
            is_member: in_sync,
            excluded,
            kind,
            durable,
            command_version,
        })
    }

    /// Fails if bytes are left.
    pub const fn expect_end(&self) -> Result<(), CodecError> {
        if self.rest.is_empty() { Ok(()) } else { Err(CodecError::Trailing) }
    }
}

const fn check_cap(what: &'static str, found: usize, cap: usize) -> Result<usize, CodecError> {
    if found > cap { Err(CodecError::TooLong { what, found, cap }) } else { Ok(found) }
}

/// Appends fields to a buffer. [`FieldWriter::finish`] returns the first error.
#[derive(Debug)]
pub struct FieldWriter {
    bytes: BytesMut,
    error: Option<CodecError>,
}

macro_rules! put_number {
    ($($name:ident $type:ty = $put:ident;)*) => {
        $(/// Writes the number in little-endian order.
        pub fn $name(&mut self, value: $type) {
            self.bytes.$put(value);
        })*
    };
}

impl FieldWriter {
    /// Creates a writer that appends to `bytes`.
    #[must_use]
    pub const fn new(bytes: BytesMut) -> Self {
        Self { bytes, error: None }
    }

    /// Creates a writer that begins with these bytes.
    #[must_use]
    pub fn with_head(head: &[u8]) -> Self {
        let mut put = Self::new(BytesMut::with_capacity(128));
        put.slice(head);
        put
    }

    put_number! {
        u8 u8 = put_u8;
        u16 u16 = put_u16_le;
        u32 u32 = put_u32_le;
        i32 i32 = put_i32_le;
        u64 u64 = put_u64_le;
        u128 u128 = put_u128_le;
    }

    /// Writes bytes without their length.
    pub fn slice(&mut self, bytes: &[u8]) {
        self.bytes.put_slice(bytes);
    }

    fn fail(&mut self, what: &'static str, found: usize, cap: usize) {
        self.error.get_or_insert(CodecError::TooLong { what, found, cap });
    }

    /// Writes the number and then the nonce, 24 bytes in all.
    pub fn epoch(&mut self, epoch: Epoch) {
        self.u64(epoch.number);
        self.u128(epoch.nonce);
    }

    /// Writes an entry of an epoch table, encoded as in the log.
    pub fn epoch_entry(&mut self, entry: &EpochEntry) {
        entry.put(&mut self.bytes);
    }

    /// Writes the number of the epoch and then the LSN, 16 bytes in all.
    pub fn durable_mark(&mut self, mark: DurableMark) {
        self.u64(mark.epoch);
        self.u64(mark.lsn.0);
    }

    /// Writes one byte, 0 or 1.
    pub fn flag(&mut self, flag: bool) {
        self.u8(u8::from(flag));
    }

    /// Writes whether there is a value, and then the value.
    pub fn option<T>(&mut self, value: Option<T>, put: impl FnOnce(&mut Self, T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            put(self, value);
        }
    }

    /// Writes at most `cap` items, after their count of two bytes.
    pub fn list<T>(
        &mut self,
        what: &'static str,
        cap: usize,
        items: &[T],
        mut put: impl FnMut(&mut Self, &T),
    ) {
        match u16::try_from(items.len()) {
            Ok(count) if items.len() <= cap => self.u16(count),
            _ => return self.fail(what, items.len(), cap),
        }
        for item in items {
            put(self, item);
        }
    }

    /// Writes a text of at most `cap` bytes, after its length of two bytes.
    pub fn text(&mut self, what: &'static str, cap: usize, text: &str) {
        match u16::try_from(text.len()) {
            Ok(len) if text.len() <= cap => self.u16(len),
            _ => return self.fail(what, text.len(), cap),
        }
        self.slice(text.as_bytes());
    }

    /// Writes a text, and only its beginning if it is longer than `max` bytes.
    pub fn truncated_text(&mut self, what: &'static str, max: usize, text: &str) {
        self.text(what, max, truncated(text, max));
    }

    /// Writes a length or count of four bytes.
    pub fn length(&mut self, what: &'static str, cap: usize, found: usize) {
        match u32::try_from(found) {
            Ok(len) if found <= cap => self.u32(len),
            _ => self.fail(what, found, cap),
        }
    }

    /// Writes bytes after their length.
    pub fn bytes(&mut self, what: &'static str, cap: usize, bytes: &[u8]) {
        self.length(what, cap, bytes.len());
        if self.error.is_none() {
            self.slice(bytes);
        }
    }

    /// Writes a list of at most [`MAX_ADDRESSES`] texts.
    pub fn addresses(&mut self, addresses: &[String]) {
        self.list(ADDRESSES, MAX_ADDRESSES, addresses, |put, address| {
            put.text(ADDRESS, MAX_ADDRESS_BYTES, address);
        });
    }

    /// Writes a configuration with its replicas, of which there may be [`MAX_REPLICAS`].
    pub fn config(&mut self, config: &ShardConfig) {
        self.u64(config.version.0);
        self.epoch(config.epoch);
        self.u128(config.primary.0);

        let min_in_sync = match config.min_in_sync {
            MinInSync::One => 1,
            MinInSync::Two => 2,
        };
        if config.recheck_epoch == 0 {
            self.u8(min_in_sync);
        } else {
            self.u8(min_in_sync | HAS_RECHECK_EPOCH);
            self.u64(config.recheck_epoch);
        }

        self.option(config.accepted_loss, |put, loss| {
            put.u128(loss.instance.0);
            put.u64(loss.epoch);
            put.u64(loss.end.0);
        });
        self.durable_mark(config.commit);
        self.list(REPLICAS, MAX_REPLICAS, &config.replicas, |put, replica| {
            put.u128(replica.instance.0);
            put.flag(replica.is_member);
            let kind = match replica.kind {
                ReplicaKind::Full => 0,
                ReplicaKind::Replacement { .. } => 1,
                ReplicaKind::Learner { .. } => 2,
                ReplicaKind::ReadReplica => 3,
            };
            let has_version = replica.command_version != 0;
            let version_bit = if has_version { HAS_COMMAND_VERSION } else { 0 };
            put.u8(version_bit | kind << 1 | u8::from(replica.excluded));
            match replica.kind {
                ReplicaKind::Replacement { of } => put.u128(of.0),
                ReplicaKind::Learner { vote } => put.u64(vote),
                ReplicaKind::Full | ReplicaKind::ReadReplica => {}
            }
            if has_version {
                put.u32(replica.command_version);
            }
            put.durable_mark(replica.durable);
            put.addresses(&replica.addresses);
        });
    }

    /// Returns the buffer, or the first error.
    pub fn finish_mut(self) -> Result<BytesMut, CodecError> {
        match self.error {
            Some(error) => Err(error),
            None => Ok(self.bytes),
        }
    }

    /// Returns the bytes, or the first error.
    pub fn finish(self) -> Result<Bytes, CodecError> {
        self.finish_mut().map(BytesMut::freeze)
    }
}

/// Returns the longest beginning of a text with at most `max` bytes.
#[must_use]
pub fn truncated(text: &str, max: usize) -> &str {
    text.get(..text.floor_char_boundary(max)).unwrap_or_default()
}
