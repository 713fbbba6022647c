//! Replay of log blocks into a store.
//!
//! Each block is decoded once, and its records are passed to the store in slices called *runs*.
//! Runs are in LSN order, never split an atomic batch, and contain no void records. The caller must
//! pass only committed blocks.

use outrigger_wal::{Block, Lsn, Record, RecordFlag};

use super::mark::Mark;
use crate::panic;
use crate::store::{StateStore, StoreError};

/// Number of records after which a run is passed to the store, at the next end of a block.
const RUN_RECORDS: usize = 4096;

/// Applies blocks to stores, and reuses the memory for their records.
///
/// ```
/// use outrigger_replica::{PairStore, StateStore};
/// use outrigger_replica::internals::Replay;
///
/// let store = PairStore::default();
/// Replay::new().apply(&store, &[])?;
/// assert_eq!(store.applied().0, 0);
/// # Ok::<(), outrigger_replica::StoreError>(())
/// ```
#[derive(Debug, Default)]
pub struct Replay {
    records: Vec<Record>,
}

impl Replay {
    /// Creates a replay whose buffer for records is allocated on first use.
    #[must_use]
    pub const fn new() -> Self {
        Self { records: Vec::new() }
    }

    /// Applies the records of consecutive blocks. When this returns, readers see all of them, and
    /// the applied LSN is the end of the last block.
    ///
    /// # Errors
    /// Returns the store's error, or [`StoreError::Corrupt`] if the records of a block cannot be
    /// read. A panic of the store is an error that names the LSN.
    pub fn apply(&mut self, store: &dyn StateStore, blocks: &[Block]) -> Result<(), StoreError> {
        self.apply_with_marks(store, blocks, |_, _| {})
    }

    /// As [`Replay::apply`], and passes each mark and its end to `on_mark`, at the moment when that
    /// is the store's applied LSN.
    pub(super) fn apply_with_marks(
        &mut self,
        store: &dyn StateStore,
        blocks: &[Block],
        mut on_mark: impl FnMut(Mark, Lsn),
    ) -> Result<(), StoreError> {
        self.records.clear();
        for block in blocks {
            let inside = block.records().map_err(|error| corrupt_block(block, &error))?;
            for record in inside {
                let record = record.map_err(|error| corrupt_block(block, &error))?;
                if record.flag != RecordFlag::Void {
                    self.records.push(record);
                } else if let Some(mark) = Mark::decode(&record.body) {
                    // No void lies within a batch, so the run ends with one.
                    self.apply_run(store)?;

                    // Replay may start before the state of the store.
                    if store.applied() < record.end {
                        store.advance(record.end);
                        on_mark(mark, record.end);
                    }
                }
            }

            // A batch lies in one block, so a run that ends with a block ends with a batch.
            if self.records.len() >= RUN_RECORDS {
                self.apply_run(store)?;
            }
        }

        self.apply_run(store)?;
        if let Some(last) = blocks.last() {
            store.advance(last.end());
        }
        Ok(())
    }

    fn apply_run(&mut self, store: &dyn StateStore) -> Result<(), StoreError> {
        let Some(first) = self.records.first() else {
            return Ok(());
        };
        let Some(last) = self.records.last() else {
            return Ok(());
        };

        panic::catch_panic(|| store.apply(&self.records)).map_err(|text| {
            let from = first.lsn;
            let to = last.end;
            StoreError::other(format_args!(
                "the store panicked at a record from LSN {from} to {to}: {text}; every replica \
                 fails there, so start a corrected program"
            ))
        })??;

        self.records.clear();
        Ok(())
    }
}

fn corrupt_block(block: &Block, cause: &dyn std::fmt::Display) -> StoreError {
    StoreError::Corrupt {
        place: format!("the block at LSN {}", block.lsn()),
        what: format!("its records cannot be read ({cause})"),
    }
}
