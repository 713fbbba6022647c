//! A running replica as the source of an archive.
//!
//! The log is read from its files, without the lock of the replica. Each block is verified.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrigger_replica::internals::RetainReason;
use outrigger_replica::{Identity, ReadLevel, Replica, Snapshot, StateStore};
use outrigger_wal::internals::disk::{DiskExt, PlainDisk};
use outrigger_wal::{Block, BlockError, FileId, Lsn};

use crate::error::{ArchiveError, Result};
use crate::source::{Source, View};
use crate::target::Time;
use crate::timeline::Position;
use crate::worker::block_on;

const READ_BYTES: u64 = 1 << 20;
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a position after all commits so far, if the mirrors confirm this replica as primary.
pub async fn confirmed_position(replica: &Replica) -> Option<Position> {
    replica.readable(ReadLevel::Linearizable, CONFIRM_TIMEOUT).await.ok()?;
    let commit = replica.status().commit;
    Some(Position::new(replica.epoch_at(commit)?, commit))
}

pub(crate) struct ReplicaSource {
    pub(crate) replica: Replica,
    pub(crate) store: Arc<dyn StateStore>,
    /// The end of the log when archiving began.
    pub(crate) first_end: Lsn,
    /// The log's files, reopened after the replica has closed them.
    pub(crate) reopened: OnceLock<PlainDisk>,
}

impl Source for ReplicaSource {
    fn identity(&self) -> Identity {
        self.replica.identity()
    }

    fn now(&self) -> Time {
        Time::now()
    }

    fn view(&self) -> View {
        let status = self.replica.status();
        let loss = status.config.as_ref().and_then(|config| config.accepted_loss);
        let preferred = status.config.map(|config| {
            let first_mirror = config.members().find(|id| *id != config.primary);
            first_mirror.unwrap_or(config.primary)
        });

        // A member stays in the set while it is down or lost. If it is the preferred uploader, the
        // others take over when archiving stalls.
        let is_preferred = preferred == Some(self.replica.instance()) && !status.is_lost;
        View {
            start: self.replica.log_start(),
            commit: status.commit,
            // Anything that was truncated since then was never committed.
            fuzzy_until: self.first_end.min(status.end),
            is_preferred,
            accepted_loss_epoch: loss.map_or(0, |loss| loss.epoch),
        }
    }

    fn position(&self, lsn: Lsn) -> Option<Position> {
        Some(Position::new(self.replica.epoch_at(lsn)?, lsn))
    }

    fn confirm(&self) -> Option<Position> {
        block_on(confirmed_position(&self.replica)).ok()?
    }

    fn blocks(&self, from: Lsn, to: Lsn) -> Result<Vec<Block>> {
        let Identity { log, segment_bytes, .. } = self.identity();
        let unreadable = |cause: &dyn std::fmt::Display| {
            ArchiveError::Local(format!(
                "the local log at LSN {from} cannot be read: {cause}; check the disk"
            ))
        };

        let read = |len: u64| {
            let mut disk = match self.reopened.get() {
                Some(files) => files.inline_disk(),
                None => self.replica.log_files(),
            };
            let file = FileId::Segment(from.0 / segment_bytes);
            let len = len.try_into().unwrap_or(0);
            let read = disk.blocking().read(file, from.0 % segment_bytes, len);
            read.map_err(|error| unreadable(&error))
        };

        let bytes = read(to.since(from).min(READ_BYTES))?;
        let first = match Block::open(bytes.clone(), from, log) {
            Err(BlockError::TooShort { need }) => Block::open(read(need)?, from, log),
            first => first,
        };

        // If a later block is invalid or incomplete, it is left for the next call.
        let mut block = first.map_err(|error| unreadable(&error))?;
        let mut blocks = Vec::new();
        while block.end() <= to {
            let next_lsn = block.end();
            blocks.push(block);

            let offset = usize::try_from(next_lsn.since(from)).unwrap_or(usize::MAX);
            let rest = bytes.slice(offset.min(bytes.len())..);
            let Ok(next) = Block::open(rest, next_lsn, log) else { break };
            block = next;
        }
        Ok(blocks)
    }

    fn retain(&self, from: Lsn) {
        self.replica.retain_log(RetainReason::Archive, Some(from));
    }

    fn store(&self) -> &dyn StateStore {
        &*self.store
    }

    fn checkpoint(&self) -> Result<()> {
        Ok(self.replica.checkpoint(&*self.store)?)
    }

    fn snapshot(&self) -> Result<Snapshot> {
        // Otherwise retention would later delete the intact snapshots and keep this one.
        if let Some(reason) = self.replica.status().store_fault.and_then(|it| it.corruption()) {
            return Err(ArchiveError::Local(format!(
                "no snapshot is archived, because the store is corrupt: {reason}"
            )));
        }

        Ok(self.replica.snapshot(&*self.store)?)
    }
}
