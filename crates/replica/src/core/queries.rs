//! Accessors through which a driver reads the replica's role, its progress and the state of its
//! peers.

use std::sync::Arc;

use outrigger_net::ShardConfig;
use outrigger_wal::internals::{Appender, Log};
use outrigger_wal::{Epoch, InstanceId, Lsn, Micros};

use super::levels::Levels;
use super::peers::StreamStatus;
use super::phase::{Phase, Role};
use super::primary_stream::PrimaryStream;
use super::switchover::Switchover;
use super::{Counters, ReplicaCore};
use crate::control::ControlFile;
use crate::rules::Rule;

impl ReplicaCore {
    /// Returns the log's appender. It refuses records while this replica is not primary.
    #[must_use]
    pub const fn appender(&self) -> &Arc<Appender> {
        self.log.appender()
    }

    /// Returns the current role.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.phase.role()
    }

    /// Returns the epoch in which this replica serves writes and reads. It is set once the epoch's
    /// first block is committed and applied, and until the primary steps down.
    #[must_use]
    pub fn serving_epoch(&self) -> Option<Epoch> {
        if self.phase.has_stepped_down() { None } else { self.committing_epoch() }
    }

    /// Returns the epoch whose waiting writers are told about commits. Unlike
    /// [`ReplicaCore::serving_epoch`] it stays set during a step-down, because all of the epoch's
    /// records are committed by then.
    #[must_use]
    pub fn committing_epoch(&self) -> Option<Epoch> {
        let primary = self.phase.primary()?;
        let has_earlier_commits =
            self.commit.min(self.apply_queue.applied()) >= primary.first_block_end;
        let is_begun = (has_earlier_commits || !self.rules.enforces(Rule::S5Serve))
            && self.control_writer.is_persisted(primary.generation);
        is_begun.then_some(primary.epoch)
    }

    /// Returns the epoch of the last primary that connected, or the replica's own epoch if it is
    /// primary.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.control.epoch
    }

    /// Returns the number of the epoch whose history the log follows. The log need not have a block
    /// of that epoch yet.
    #[must_use]
    pub fn history_epoch(&self) -> u64 {
        self.history.epoch().number.max(self.log.epoch().number)
    }

    /// Returns the commit LSN, as far as this replica knows it and holds the log durably.
    #[must_use]
    pub const fn commit(&self) -> Lsn {
        self.commit
    }

    /// Returns the LSN up to which the store has applied records.
    #[must_use]
    pub const fn applied(&self) -> Lsn {
        self.apply_queue.applied()
    }

    /// Returns the LSN up to which the store's state is durable.
    #[must_use]
    pub const fn checkpointed(&self) -> Lsn {
        self.checkpointed
    }

    /// Returns the log, from which a driver reads positions and blocks.
    #[must_use]
    pub const fn log(&self) -> &Log {
        &self.log
    }

    /// Returns how often the log was reopened after a truncation. Its files may differ between
    /// generations.
    #[must_use]
    pub const fn log_generation(&self) -> u64 {
        self.log_generation
    }

    /// Returns the contents of the control file, including changes that are not written yet.
    #[must_use]
    pub const fn control(&self) -> &ControlFile {
        &self.control
    }

    /// Returns the configuration that this replica acts under.
    #[must_use]
    pub const fn config(&self) -> Option<&Arc<ShardConfig>> {
        self.config.as_ref()
    }

    /// Returns the event counters.
    #[must_use]
    pub const fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns when a mirror last received something from its primary. `None`: no primary streams
    /// to it.
    #[must_use]
    pub fn primary_heard_at(&self) -> Option<Micros> {
        self.phase.stream().map(PrimaryStream::last_received)
    }

    /// Returns whether this mirror has caught up since its primary last connected: it has stored
    /// and applied what was committed a moment before. It may have fallen behind again.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        let (Some(stream), Some(config)) = (self.phase.stream(), self.config()) else {
            return false;
        };
        stream.has_caught_up(self.applied(), config.version)
    }

    /// Returns when this replica last heard its primary or one of its mirrors. `None` if it has
    /// neither followed a primary nor been one since it was opened.
    #[must_use]
    pub const fn replicated_at(&self) -> Option<Micros> {
        self.replicated_at
    }

    /// Returns the number of the last linearizable read in this epoch for which the other replicas
    /// confirmed this primary.
    #[must_use]
    pub fn confirmed_reads(&self) -> u64 {
        self.phase.primary().map_or(0, |primary| primary.read_index.confirmed())
    }

    /// Returns the status of the streams to all mirrors. Empty unless this replica is primary.
    #[must_use]
    pub fn streams(&self) -> Vec<StreamStatus> {
        let Some(primary) = self.phase.primary() else { return Vec::new() };
        let Some(config) = &self.config else { return Vec::new() };

        let now = self.now;
        let end = self.log.end();
        primary.peers.streams(config, now, self.options.silence_timeout, |replica, peer| {
            let is_needed = primary.peers.is_needed(config, replica);
            self.slots.status(replica, is_needed, peer, &self.control, now, end)
        })
    }

    /// Returns how many members have caught up with this primary; 0 on any other replica.
    #[must_use]
    pub fn mirrors_in_sync(&self) -> usize {
        let (Some(primary), Some(config)) = (self.phase.primary(), self.config()) else { return 0 };
        primary.peers.count_in_sync(config, self.now, self.options.silence_timeout)
    }

    /// Returns the mirror with the most connections lost without progress, and their number. `None`
    /// unless this replica is primary.
    #[must_use]
    pub fn flapping(&self) -> Option<(InstanceId, u32)> {
        self.phase.primary()?.peers.flapping()
    }

    /// Returns the free space on the log's disk in bytes, if known.
    #[must_use]
    pub const fn free_bytes(&self) -> Option<u64> {
        self.slots.free_bytes()
    }

    /// Returns the LSN reached in this epoch at each level, as far as writers have waited for it.
    /// It never decreases within an epoch.
    #[must_use]
    pub fn levels(&self) -> Levels {
        self.phase.primary().map(|primary| primary.levels.reached()).unwrap_or_default()
    }

    /// Returns whether someone waits for records to be applied, here or on the primary.
    #[must_use]
    pub fn is_store_awaited(&self) -> bool {
        let applied = self.apply_queue.applied();
        match &self.phase {
            // Nothing is served before the epoch's first block is applied.
            Phase::Primary(primary) => {
                primary.first_block_end > applied || primary.levels.awaits_applied(applied)
            }
            _ => self.phase.stream().is_some_and(|stream| stream.awaits_applied(applied)),
        }
    }

    /// Returns the mirror that is to take over, while a switchover is under way.
    #[must_use]
    pub fn switchover_target(&self) -> Option<InstanceId> {
        self.phase.primary()?.switchover.as_ref().map(Switchover::to)
    }
}
