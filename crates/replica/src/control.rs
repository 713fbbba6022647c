//! The control file, which persists a replica's identity, its accepted epoch and configuration, its
//! durable and commit LSNs, and any truncation in progress.
//!
//! The file is kept in two copies, called file slots, each with a write counter (its `generation`)
//! and a checksum. The slots are written one after the other, so a torn write leaves one of them
//! intact. The replica acts on a change only once it is durable in both. Losing either slot
//! therefore never undoes a change that the replica has acted on.
//!
//! On opening, the replica first rewrites both slots, because data that is read after a crash may
//! exist only in the page cache. If neither slot is readable, the replica refuses to start, and
//! never creates a replacement.
//!
//! [`slot`](crate::slot) defines the layout of a slot.

use bytes::Bytes;
use outrigger_net::internals::{FieldReader, FieldWriter, LocalIdentity};
use outrigger_net::{Capabilities, CodecError, ConfigVersion, ShardConfig};
use outrigger_wal::internals::disk::{BlockingDisk, DiskOp};
use outrigger_wal::internals::{DurabilityEvidence, RecoverOptions};
use outrigger_wal::{
    ClusterId, DiskError, DurableMark, Epoch, EpochEntry, FileId, InstanceId, LogId, Lsn,
    RunningHash, ShardId,
};
use serde::{Deserialize, Serialize};

use crate::slot::{SlotError, SlotFormat};

const FORMAT: SlotFormat = SlotFormat { magic: *b"\x89ORC\r\n\x1a\n", version: 1 };
const SLOT_COUNT: &str = "the number of slots";
const EPOCH_COUNT: &str = "the number of epochs";
const CONFIG: &str = "the length of a configuration";
// Flags that say which fields of a truncation are valid.
const HAS_TRUNCATION: u8 = 1;
const HAS_HASH: u8 = 2;
/// Maximum size of the control file, in bytes.
const MAX_BYTES: u32 = 1 << 20;
/// The two slots, in the order in which a change is written.
pub(crate) const SLOTS: [FileId; 2] = [FileId::Control(0), FileId::Control(1)];
/// Maximum number of epochs in the epoch table, which determines the [commit
/// status](crate::CommitStatus) of old writes.
pub const MAX_EPOCHS: usize = 4096;

/// Identity of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster and generation. The replica refuses peers of any other.
    pub cluster: ClusterId,
    /// The part of the data that its log holds. All replicas of one log have the same.
    pub shard: ShardId,
    /// The instance that serves this replica.
    pub instance: InstanceId,
    /// The log of the shard. All replicas of the shard have the same one.
    pub log: LogId,
    /// Size of the log's segments, in bytes.
    pub segment_bytes: u64,
}

#[doc(hidden)]
impl Identity {
    /// Writes the identity.
    pub fn put(&self, put: &mut FieldWriter) {
        put.u128(self.cluster.0);
        put.i32(self.shard.0);
        put.u128(self.instance.0);
        put.u128(self.log.0);
        put.u64(self.segment_bytes);
    }

    /// Reads the identity.
    ///
    /// # Errors
    /// Fails if the bytes end before it does.
    pub fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            cluster: take.cluster()?,
            shard: take.shard()?,
            instance: take.instance()?,
            log: take.log()?,
            segment_bytes: take.u64()?,
        })
    }
}

/// Contents of the control file: everything that must survive a crash besides the log and the
/// store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ControlFile {
    /// Identity of this replica.
    pub identity: Identity,
    /// Highest epoch in which a primary connected, or in which this replica was primary.
    pub epoch: Epoch,
    /// Last epoch that this replica ended as primary (S9). It never serves in that epoch again.
    pub stepped_down_epoch: Epoch,
    /// Highest accepted coordinator epoch (S0).
    pub coordinator_epoch: u64,
    /// Highest accepted configuration version (S0).
    pub version: ConfigVersion,
    /// The LSN up to which this replica has held the log durably (S6).
    pub durable: DurableMark,
    /// The highest commit LSN that this replica knew.
    pub commit: DurableMark,
    /// Whether the commit LSN in a block proves what was durable here (L5). It is set when this
    /// replica has caught up as a member, and cleared when it learns that it is none.
    pub has_joined: bool,
    /// Whether this replica may lack records that it has acknowledged (S6). It then counts in no
    /// election, until it has caught up with a primary.
    pub is_lost: bool,
    /// Truncation that has begun. It is completed before anything else happens.
    pub truncation: Option<Truncation>,
    /// The LSN from which each other replica needs the log.
    pub slots: Vec<(InstanceId, Lsn)>,
    /// No other replica needs log below this LSN. The local store may still need it.
    pub retain_from: Lsn,
    /// Epochs of the log, oldest first.
    pub epochs: Vec<EpochEntry>,
    /// Newest configuration from the configuration store. It may be older than `version`, because
    /// messages of a primary carry a version too.
    pub config: Option<ShardConfig>,
}

/// Truncation of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Truncation {
    /// The LSN from which on the log is removed.
    pub to: Lsn,
    /// Expected running hash at that LSN, if known. If the log has another one, nothing is removed.
    pub hash: Option<RunningHash>,
}

/// The newest readable slot.
struct NewestSlot {
    generation: u64,
    control: ControlFile,
    slot: FileId,
    /// Which slots exist.
    present: [bool; 2],
}

/// Error of reading or writing the control file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The disk failed.
    #[error(transparent)]
    Io(#[from] DiskError),
    /// A slot is corrupt.
    #[error("the slot is corrupt: {0}")]
    Corrupt(&'static str),
    /// Both slots are corrupt.
    /// Neither slot of the file is valid, so the replica has to be rebuilt.
    #[error(
        "the control file is corrupt in both slots ({}: {first}; {}: {second}), so it is unknown \
         what this replica has acknowledged; rebuild it from another replica",
        SLOTS[0], SLOTS[1]
    )]
    BothCorrupt {
        /// The error of the first slot.
        first: String,
        /// The error of the second slot.
        second: String,
    },
    /// There is no control file.
    #[error("there is no control file: this is not an initialized instance, or its disk was lost")]
    Missing,
    /// Another release wrote the file.
    #[error(
        "the control file is intact, but a newer or an older release wrote it, with version {0}; \
         run that release"
    )]
    UnknownVersion(u16),
}

impl From<SlotError> for ControlError {
    fn from(error: SlotError) -> Self {
        match error {
            SlotError::Corrupt(what) => Self::Corrupt(what),
            SlotError::UnknownVersion(found) => Self::UnknownVersion(found),
        }
    }
}

impl ControlFile {
    /// Returns the durable marks that recovery of the log must respect.
    #[must_use]
    pub fn durability_evidence(&self) -> DurabilityEvidence {
        DurabilityEvidence {
            durable: Some(self.durable),
            commit: Some(self.commit),
            in_sync: self.has_joined,
            accepted_epoch: self.accepted_epoch().number,
            epochs: self.epochs.clone(),
        }
    }

    /// Returns the options for recovery of the log. `checkpointed` is the LSN up to which the store
    /// is durable.
    #[must_use]
    pub fn recover_options(&self, checkpointed: Lsn) -> RecoverOptions {
        RecoverOptions::default()
            .with_log(Some(self.identity.log))
            .with_shard(Some(self.identity.shard))
            .with_segment_bytes(Some(self.identity.segment_bytes))
            .with_instance(self.identity.instance)
            .with_standalone(false)
            .with_evidence(self.durability_evidence())
            .with_truncate_at(self.truncation.map(|truncation| truncation.to))
            .with_truncate_hash(self.truncation.and_then(|truncation| truncation.hash))
            // The store replays this log from its last checkpoint on.
            .with_retain_from(self.retain_from.min(checkpointed))
    }

    /// Returns the highest accepted epoch (S0). The epoch of a recorded configuration counts as
    /// soon as this file is durable.
    #[must_use]
    pub fn accepted_epoch(&self) -> Epoch {
        let recorded = self.config.as_ref().map_or(Epoch::NONE, |config| config.epoch);
        if recorded.number > self.epoch.number { recorded } else { self.epoch }
    }

    /// Encodes the contents of a slot.
    #[must_use]
    pub fn encode(&self, generation: u64) -> Bytes {
        let mut body = FieldWriter::with_head(&[]);
        self.identity.put(&mut body);
        body.epoch(self.epoch);
        body.epoch(self.stepped_down_epoch);
        body.u64(self.coordinator_epoch);
        body.u64(self.version.0);
        body.durable_mark(self.durable);
        body.durable_mark(self.commit);
        body.flag(self.has_joined);
        body.flag(self.is_lost);

        let hash = self.truncation.and_then(|truncation| truncation.hash);
        body.u8(match self.truncation {
            None => 0,
            Some(Truncation { hash: None, .. }) => HAS_TRUNCATION,
            Some(Truncation { hash: Some(_), .. }) => HAS_TRUNCATION | HAS_HASH,
        });
        body.u64(self.truncation.map_or(0, |truncation| truncation.to.0));
        body.u128(hash.unwrap_or_default().0);
        body.u64(self.retain_from.0);

        body.length(SLOT_COUNT, usize::MAX, self.slots.len());
        for (instance, lsn) in &self.slots {
            body.u128(instance.0);
            body.u64(lsn.0);
        }

        let skip = self.epochs.len().saturating_sub(MAX_EPOCHS);
        let retained = self.epochs.get(skip..).unwrap_or_default();
        body.length(EPOCH_COUNT, MAX_EPOCHS, retained.len());
        for entry in retained {
            body.epoch_entry(entry);
        }

        // The configuration comes last, and is left out if there is none. It arrived in this same
        // encoding, so encoding it again does not fail.
        if let Some(Ok(config)) = self.config.as_ref().map(encode_config) {
            body.bytes(CONFIG, usize::MAX, &config);
        }

        // No length exceeds its limit.
        FORMAT.encode(generation, &body.finish().unwrap_or_default())
    }

    /// Decodes a slot into its generation and contents.
    ///
    /// # Errors
    /// [`ControlError::Corrupt`] or [`ControlError::UnknownVersion`].
    pub fn decode(slot: &Bytes) -> Result<(u64, Self), ControlError> {
        let (generation, body) = FORMAT.decode(slot)?;

        // The checksum is right, and builds from before 0.1 had other fields under this version.
        let control =
            Self::decode_body(&body).map_err(|_| ControlError::UnknownVersion(FORMAT.version))?;
        Ok((generation, control))
    }

    fn decode_body(body: &[u8]) -> Result<Self, CodecError> {
        let mut take = FieldReader::new(body);
        let mut control = Self {
            identity: Identity::take(&mut take)?,
            epoch: take.epoch()?,
            stepped_down_epoch: take.epoch()?,
            coordinator_epoch: take.u64()?,
            version: take.version()?,
            durable: take.durable_mark()?,
            commit: take.durable_mark()?,
            has_joined: take.flag()?,
            is_lost: take.flag()?,
            ..Self::default()
        };

        let flags = take.u8()?;
        let to = take.lsn()?;
        let hash = take.hash()?;
        if flags & HAS_TRUNCATION != 0 {
            let hash = if flags & HAS_HASH != 0 { Some(hash) } else { None };
            control.truncation = Some(Truncation { to, hash });
        }
        control.retain_from = take.lsn()?;

        let count = take.length(SLOT_COUNT, usize::MAX)?;
        control.slots = take.items(count, 24, |take| Ok((take.instance()?, take.lsn()?)))?;
        let count = take.length(EPOCH_COUNT, usize::MAX)?;
        control.epochs = take.items(count, 48, FieldReader::epoch_entry)?;

        if take.expect_end().is_err() {
            let config = take.bytes(CONFIG, usize::MAX)?;
            take.expect_end()?;
            let mut take = FieldReader::new(&config);
            control.config = Some(take.config()?);
            take.expect_end()?;
        }
        Ok(control)
    }

    /// Reads the newest valid slot: its generation and contents.
    ///
    /// # Errors
    /// [`ControlError`]. A single slot that is corrupt, unreadable or missing is no error.
    pub fn read(disk: &mut BlockingDisk<'_>) -> Result<(u64, Self), ControlError> {
        Self::newest_slot(disk).map(|chosen| (chosen.generation, chosen.control))
    }

    /// Opens the control file for a process that will act on it. Both slots durably hold the
    /// contents when this returns.
    ///
    /// # Errors
    /// [`ControlError`]. The caller must not act on the contents then.
    pub fn open(disk: &mut BlockingDisk<'_>) -> Result<(u64, Self), ControlError> {
        let NewestSlot { generation, control, slot, present } = Self::newest_slot(disk)?;
        let bytes = control.encode(generation);

        // ORDER: the slot that was read is rewritten first, with the same bytes. A crash cannot
        // tear bytes there that are durable already. If they are not durable, the other slot still
        // has the older contents, which counted until now. The other slot follows only when this
        // one is durable.
        let mut order = [(SLOTS[0], present[0]), (SLOTS[1], present[1])];
        if slot == SLOTS[1] {
            order.reverse();
        }

        for (file, present) in order {
            if present {
                disk.run(slot_write(file, bytes.clone()))?;
            } else {
                disk.replace(FileId::ControlNew, file, bytes.clone())?;
            }
        }
        Ok((generation, control))
    }

    fn newest_slot(disk: &mut BlockingDisk<'_>) -> Result<NewestSlot, ControlError> {
        let mut newest: Option<NewestSlot> = None;
        let mut present = [true; 2];
        let mut faults = [None, None];
        for ((slot, present), fault) in SLOTS.into_iter().zip(&mut present).zip(&mut faults) {
            let error = match disk.read(slot, 0, MAX_BYTES) {
                Ok(bytes) => match Self::decode(&bytes) {
                    Ok((generation, control)) => {
                        if newest.as_ref().is_none_or(|newest| newest.generation < generation) {
                            newest =
                                Some(NewestSlot { generation, control, slot, present: [true; 2] });
                        }
                        continue;
                    }
                    // This applies even if the other slot is older and readable. Using it would
                    // take back what this slot says.
                    Err(error @ ControlError::UnknownVersion(_)) => return Err(error),
                    Err(error) => error,
                },
                Err(DiskError::NotFound { .. }) => {
                    *present = false;
                    ControlError::Missing
                }
                // The slot may be intact, and newer than the other one.
                Err(fault @ (DiskError::Closed | DiskError::Refused { .. })) => {
                    return Err(fault.into());
                }
                // A slot that the device cannot read is as bad as a corrupt one.
                Err(fault) => fault.into(),
            };
            *fault = Some(error);
        }

        if let Some(newest) = newest {
            if let Some(error) = faults.iter().flatten().next() {
                tracing::warn!(%error, "one slot of the control file is unreadable; using the \
                                        other one");
            }
            return Ok(NewestSlot { present, ..newest });
        }

        match faults {
            [Some(ControlError::Missing), Some(ControlError::Missing)] => {
                Err(ControlError::Missing)
            }
            [Some(ControlError::Io(fault)), _] | [_, Some(ControlError::Io(fault))] => {
                Err(fault.into())
            }
            [first, second] => {
                let describe = |fault: Option<ControlError>| match fault {
                    Some(ControlError::Corrupt(what)) => what.to_owned(),
                    Some(ControlError::Missing) => "it is missing".to_owned(),
                    other => other.map_or_else(String::new, |fault| fault.to_string()),
                };
                Err(ControlError::BothCorrupt { first: describe(first), second: describe(second) })
            }
        }
    }

    /// Replaces the contents of both slots, which are of `generation` now.
    pub(crate) fn replace(
        &self,
        disk: &mut BlockingDisk<'_>,
        generation: u64,
    ) -> Result<(), ControlError> {
        for slot in SLOTS {
            disk.replace(FileId::ControlNew, slot, self.encode(generation.saturating_add(1)))?;
        }
        Ok(())
    }

    /// Creates the control file of a new instance.
    ///
    /// # Errors
    /// [`ControlError::Io`].
    pub fn create(&self, disk: &mut BlockingDisk<'_>) -> Result<(), ControlError> {
        self.replace(disk, 0)
    }
}

fn encode_config(config: &ShardConfig) -> Result<Bytes, CodecError> {
    let mut put = FieldWriter::with_head(&[]);
    put.config(config);
    put.finish()
}

/// Returns the durable write of a slot.
pub(crate) fn slot_write(slot: FileId, bytes: Bytes) -> DiskOp {
    DiskOp::Write { file: slot, at: 0, parts: vec![bytes], dsync: true }
}

impl From<Identity> for LocalIdentity {
    fn from(Identity { cluster, shard, instance, log, .. }: Identity) -> Self {
        Self { cluster, shard, instance, log, capabilities: Capabilities::CURRENT }
    }
}
