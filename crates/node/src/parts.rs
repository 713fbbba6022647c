//! Splits large records to fit the log's size limit, and reassembles them for replay. Both an
//! engine's redo and a state machine's commands are logged in this way.
//!
//! A small record is logged unchanged. A large record is split into parts, like the FIRST, MIDDLE
//! and LAST records of LevelDB's log. Each part is an atomic batch of two log records: a tag byte,
//! and the payload. Nothing else in a node appends batches, so no other record is mistaken for a
//! part. The tag also serves as the format version: a new layout needs higher tag values.
//!
//! The parts of a record are consecutive in the log, but the last ones may be missing, as after a
//! failover. The incomplete record is then discarded when the next epoch or record begins. A primary
//! that gives a record up within its epoch logs [`ABORT_BATCH`], since neither may ever follow.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use outrigger_replica::internals::batches;
use outrigger_replica::{Replica, ReplicaError, StateStore, StoreError};
use outrigger_wal::{Block, Lsn, Record, RecordFlag};
use parking_lot::Mutex;

const FIRST: &[u8] = &[1];
const MIDDLE: &[u8] = &[2];
const LAST: &[u8] = &[3];
const ABORT: &[u8] = &[4];

/// Discards the incomplete record before it, if there is one.
pub(crate) const ABORT_BATCH: [&[u8]; 2] = [ABORT, &[]];

/// The size of a part's payload. The smallest segment allows twice as much.
pub(crate) const PART_BYTES: usize = 128 << 10;

/// Returns the batches of a record that is larger than [`PART_BYTES`].
pub(crate) fn split(record: &[u8]) -> impl Iterator<Item = [&[u8]; 2]> {
    let (first, rest) = record.split_at(PART_BYTES);
    split_after(first, rest)
}

/// As [`split`], for a record whose first part lies apart from the rest.
pub(crate) fn split_after<'a>(
    first: &'a [u8],
    rest: &'a [u8],
) -> impl Iterator<Item = [&'a [u8]; 2]> {
    debug_assert!(first.len() == PART_BYTES && !rest.is_empty());
    let parts = rest.len().div_ceil(PART_BYTES);
    let later = (1..)
        .zip(rest.chunks(PART_BYTES))
        .map(move |(number, payload)| [if number == parts { LAST } else { MIDDLE }, payload]);
    std::iter::once([FIRST, first]).chain(later)
}

/// Returns the records of blocks as they were logged, without the voids.
pub(crate) fn records_of(blocks: &[Block]) -> Result<Vec<Record>, StoreError> {
    let mut records = Vec::new();
    for block in blocks {
        for record in block.records().map_err(StoreError::other)? {
            let record = record.map_err(StoreError::other)?;
            if record.flag != RecordFlag::Void {
                records.push(record);
            }
        }
    }
    Ok(records)
}

pub(crate) fn is_last_part(batch: &[Record]) -> bool {
    matches!(batch, [kind, _] if kind.body == LAST)
}

/// A record, in the pieces in which it was logged.
#[derive(Debug)]
pub(crate) enum Logged {
    Whole(Record),
    InParts { lsn: Lsn, end: Lsn, payloads: Vec<Bytes> },
}

impl Logged {
    /// Returns how much memory it takes to join the parts.
    pub(crate) fn bytes_in_parts(&self) -> usize {
        match self {
            Self::Whole(_) => 0,
            Self::InParts { payloads, .. } => payloads.iter().map(Bytes::len).sum(),
        }
    }

    /// Joins the parts in memory that it takes from `buffer`.
    pub(crate) fn join_in(self, buffer: &mut BytesMut) -> Record {
        buffer.reserve(self.bytes_in_parts());
        match self {
            Self::Whole(record) => record,
            Self::InParts { lsn, end, payloads } => {
                payloads.iter().for_each(|payload| buffer.extend_from_slice(payload));
                Record { lsn, end, flag: RecordFlag::Record, body: buffer.split().freeze() }
            }
        }
    }
}

impl From<Logged> for Record {
    fn from(logged: Logged) -> Self {
        logged.join_in(&mut BytesMut::new())
    }
}

/// Collects the parts of a record until its last one has come.
#[derive(Clone, Default, Debug)]
pub(crate) struct Assembly {
    start: Option<Lsn>,
    payloads: Vec<Bytes>,
}

impl Assembly {
    pub(crate) const fn is_incomplete(&self) -> bool {
        self.start.is_some()
    }

    /// Returns whether a batch is a later part of a record whose first part was not pushed. Only a
    /// reader that has begun inside a record meets one.
    pub(crate) fn lacks_start_of(&self, batch: &[Record]) -> bool {
        let is_later_part = matches!(batch, [kind, _] if kind.body == MIDDLE || kind.body == LAST);
        is_later_part && self.start.is_none()
    }

    /// Takes the next batch of the log, and returns the record that it completes.
    pub(crate) fn push(&mut self, batch: &[Record]) -> Result<Option<Logged>, StoreError> {
        match (batch, self.start) {
            ([record], _) => {
                *self = Self::default();
                Ok(Some(Logged::Whole(record.clone())))
            }
            ([kind, payload], _) if kind.body == FIRST => {
                *self = Self { start: Some(kind.lsn), payloads: vec![payload.body.clone()] };
                Ok(None)
            }
            ([kind, payload], Some(_)) if kind.body == MIDDLE => {
                self.payloads.push(payload.body.clone());
                Ok(None)
            }
            ([kind, payload], Some(lsn)) if kind.body == LAST => {
                let mut payloads = std::mem::take(self).payloads;
                payloads.push(payload.body.clone());
                Ok(Some(Logged::InParts { lsn, end: payload.end, payloads }))
            }
            ([kind, _], _) if kind.body == ABORT => {
                *self = Self::default();
                Ok(None)
            }
            ([kind, _], _) if kind.body > ABORT => Err(StoreError::Command {
                lsn: kind.lsn,
                cause: "it was written by a newer release; upgrade this replica".to_owned(),
            }),
            _ => Err(StoreError::Command {
                lsn: batch.first().map_or(Lsn::ZERO, |first| first.lsn),
                cause: "it is not the beginning of a record; the store's checkpoint must not lie \
                        inside one"
                    .to_owned(),
            }),
        }
    }
}

/// The latest LSN that a store has reached and that is not inside a record. Clones share it.
///
/// Only such an LSN is handed to users. Log that is retained from another one may lack the first
/// parts of the next record.
#[derive(Clone, Default, Debug)]
pub(crate) struct WholeLsn(Arc<AtomicU64>);

impl WholeLsn {
    pub(crate) fn get(&self) -> Lsn {
        Lsn(self.0.load(Ordering::Acquire))
    }

    /// Waits until `replica`, which drives the store, has moved this LSN past `seen`.
    pub(crate) async fn after(&self, seen: Lsn, replica: &Replica) -> Result<Lsn, ReplicaError> {
        let mut applied = seen;
        loop {
            applied = replica.applied(applied.saturating_add(1)).await?;
            let whole = self.get();
            if whole > seen {
                return Ok(whole);
            }
        }
    }

    fn advance(&self, to: Lsn) {
        self.0.fetch_max(to.0, Ordering::AcqRel);
    }
}

/// Passes the log to a store as whole records, and keeps the store's applied LSN before a record
/// that is incomplete. A checkpoint inside a record would lose its first parts.
#[derive(Debug)]
pub(crate) struct Reassembly {
    assembly: Mutex<Assembly>,
    position: AtomicU64,
    whole: WholeLsn,
}

impl Reassembly {
    pub(crate) fn new(store: &dyn StateStore, whole: WholeLsn) -> Self {
        let applied = store.applied();
        whole.advance(applied);
        Self { assembly: Mutex::default(), position: applied.0.into(), whole }
    }

    /// Returns how far the log has been passed to this, which may be inside a record.
    pub(crate) fn position(&self) -> Lsn {
        Lsn(self.position.load(Ordering::Acquire))
    }

    /// Returns whether a run may go straight to the store, because it neither has a part nor
    /// follows an incomplete record.
    pub(crate) fn can_bypass(&self, run: &[Record]) -> bool {
        self.assembly.lock().start.is_none()
            && run.iter().all(|record| record.flag == RecordFlag::Record)
    }

    /// Calls `apply` with the records that `run` completes, and then advances the store.
    pub(crate) fn apply(
        &self,
        store: &dyn StateStore,
        run: &[Record],
        apply: impl FnOnce(Vec<Logged>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        // The run comes again after a shortage, so the assembly changes only with the store.
        let mut assembly = self.assembly.lock();
        let mut next_assembly = assembly.clone();
        let mut complete = Vec::new();
        for batch in batches(run, self.position())? {
            complete.extend(next_assembly.push(batch)?);
        }
        apply(complete)?;

        *assembly = next_assembly;
        if let Some(last) = run.last() {
            self.move_to(store, &assembly, last.end);
        }
        Ok(())
    }

    /// As [`StateStore::advance`].
    pub(crate) fn advance(&self, store: &dyn StateStore, to: Lsn) {
        self.move_to(store, &self.assembly.lock(), to);
    }

    /// Discards an incomplete record from before the epoch that begins at `start`.
    pub(crate) fn on_epoch_applied(&self, store: &dyn StateStore, start: Lsn) {
        let mut assembly = self.assembly.lock();
        if assembly.start.is_some_and(|from| from < start) {
            *assembly = Assembly::default();
            store.advance(self.position());
            self.whole.advance(self.position());
        }
    }

    fn move_to(&self, store: &dyn StateStore, assembly: &Assembly, to: Lsn) {
        if to <= self.position() {
            return;
        }

        let complete = assembly.start.unwrap_or(to);
        if complete > store.applied() {
            store.advance(complete);
        }
        self.whole.advance(complete);
        self.position.store(to.0, Ordering::Release);
    }
}
