//! Splits an engine's large records to fit the log's size limit, and reassembles them for replay.
//!
//! A small record is logged unchanged. A large record is split into parts, like the FIRST, MIDDLE
//! and LAST records of LevelDB's log. Each part is an atomic batch of two log records: a tag byte,
//! and the payload. An engine cannot append batches, so its own records are never mistaken for
//! parts. The tag also serves as the format version: a new layout needs higher tag values.
//!
//! The parts of a record are consecutive in the log, but a failover may lose the last ones. The
//! incomplete record is then discarded when the next epoch or record begins.

use bytes::Bytes;
use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use outrigger_wal::format::{Record, RecordFlag};

const FIRST: &[u8] = &[1];
const MIDDLE: &[u8] = &[2];
const LAST: &[u8] = &[3];

/// The largest record that is not split. The smallest segment allows twice as much.
pub(crate) const PART_BYTES: usize = 128 << 10;

/// Returns the batches of a record that is larger than [`PART_BYTES`].
pub(crate) fn split(record: &[u8]) -> impl Iterator<Item = [&[u8]; 2]> {
    debug_assert!(record.len() > PART_BYTES);
    let last = record.len().div_ceil(PART_BYTES) - 1;
    record.chunks(PART_BYTES).enumerate().map(move |(number, payload)| match number {
        0 => [FIRST, payload],
        _ if number == last => [LAST, payload],
        _ => [MIDDLE, payload],
    })
}

/// An engine's record, in the pieces in which it was logged.
#[derive(Debug)]
pub(crate) enum Logged {
    Whole(Record),
    InParts { lsn: Lsn, end: Lsn, payloads: Vec<Bytes> },
}

impl From<Logged> for Record {
    fn from(logged: Logged) -> Self {
        match logged {
            Logged::Whole(record) => record,
            Logged::InParts { lsn, end, payloads } => {
                Self { lsn, end, flag: RecordFlag::Record, body: payloads.concat().into() }
            }
        }
    }
}

/// Collects the parts of a record until its last one has come.
#[derive(Clone, Default, Debug)]
pub(crate) struct Assembly {
    start: Option<Lsn>,
    payloads: Vec<Bytes>,
}

impl Assembly {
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
            ([kind, _], _) if kind.body > LAST => Err(StoreError::Command {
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

    /// Returns the start of the record whose last part has not come.
    pub(super) const fn incomplete_from(&self) -> Option<Lsn> {
        self.start
    }
}
