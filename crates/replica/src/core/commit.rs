//! Commit LSN, applying of committed records, and log retention.
//!
//! Safety rule S1 (`docs/design/failover.md`): the commit LSN is the LSN up to which the log is
//! durable on a majority of the recorded set, including the primary. Only acknowledgements from the
//! current epoch count. Every replica, including the primary, applies only committed records.

use std::time::Duration;

use outrigger_wal::Lsn;
use outrigger_wal::internals::Fetch;
use outrigger_wal::internals::disk::{DiskOp, OpId};

use super::ReplicaCore;
use super::event::{Action, Event, FailureCause};
use super::log_reads::ReadPurpose;
use super::phase::Phase;
use crate::rules::Rule;

/// Approximate size of one run of blocks for the store, in stored bytes.
const APPLY_BYTES: u64 = 1 << 20;

impl ReplicaCore {
    /// Advances the commit LSN. It never decreases and never advances beyond what is durable here.
    pub(super) fn advance_commit(&mut self, out: &mut Vec<Action>) {
        let durable = self.log.durable();
        match (&self.phase, &self.config) {
            (Phase::Primary(primary), Some(config)) => {
                // A majority for a record of an earlier epoch proves nothing: a log with a later
                // epoch and without that record could still win (figure 8 of the Raft paper).
                let on_majority = primary.peers.durable_on_majority(config, durable);
                if on_majority >= primary.first_block_end || !self.rules.enforces(Rule::S1OwnEpoch)
                {
                    self.commit = self.commit.max(on_majority);
                }

                // L5: recovery takes the commit LSN in a block as proof that its own disk held
                // those records. A member that lags would mistake a torn tail for corruption.
                if self.rules.enforces(Rule::L5Stamp) {
                    let on_all = primary.peers.durable_on_all(config, self.commit);
                    self.log.limit_sealed_commit(on_all.max(self.log.sealed_commit()));
                }
            }
            (Phase::Primary(_), None) => {}
            _ => self.commit = self.commit.max(self.primary_marks.commit.min(durable)),
        }

        self.log.set_commit(self.commit);
        self.notify_commit(self.options.commit_notice_delay, out);
    }

    /// Announces the commit LSN to mirrors that have not learned it within `delay`.
    pub(super) fn notify_commit(&mut self, delay: Duration, out: &mut Vec<Action>) {
        let quiet = self.options.keepalive_interval;
        let mut output = self.output(out);
        if let Some(primary) = self.phase.primary_mut() {
            primary.peers.notify_commit(delay, quiet, &mut output);
        }
    }

    /// Returns the LSN up to which records may be applied now.
    pub(super) fn apply_limit(&self) -> Lsn {
        self.store_phase.limit(self.commit.min(self.log.durable()))
    }

    /// Hands committed blocks to the store, up to its limit.
    pub(super) fn poll_apply(&mut self, out: &mut Vec<Action>) {
        let limit = self.apply_limit();
        while self.apply_queue.is_ready(limit, self.options.apply_bytes) {
            let next = self.apply_queue.next();
            match self.log.fetch(next, APPLY_BYTES) {
                Ok(Fetch::Blocks(blocks)) => {
                    let Some(blocks) = self.apply_queue.submit(next, blocks, limit) else {
                        // The next block is not completely committed.
                        break;
                    };
                    out.push(Action::Apply(blocks));
                }
                Ok(Fetch::Read { file, at, len }) => {
                    self.apply_queue.set_reading();
                    let purpose = ReadPurpose::Apply(next);
                    out.push(self.reads.begin(purpose, file, at, len, &mut self.ops));
                }
                Ok(Fetch::AtEnd) => break,
                Err(error) => {
                    let text = format!("the store needs log that no longer exists: {error}");
                    self.fail(FailureCause::MissingLog, text, out);
                    return;
                }
            }
        }

        self.announce_serving(out);
    }

    /// Reports once per epoch that this primary has begun to serve.
    fn announce_serving(&mut self, out: &mut Vec<Action>) {
        let Some(epoch) = self.serving_epoch() else { return };
        let Some(primary) = self.phase.primary_mut() else { return };

        if !primary.has_announced_serving {
            primary.has_announced_serving = true;
            out.push(Action::Event(Event::Serving { epoch }));
        }
    }

    /// Recycles log that nobody needs: it lies below the store's last durable checkpoint, every
    /// replica has it, and it is not retained for readers.
    pub(super) fn poll_retention(&mut self, out: &mut Vec<Action>) {
        let replicas_need = match (&self.phase, &self.config) {
            (Phase::Primary(primary), Some(config)) => {
                // Most steps change no replication slot, and so need no new list.
                let slots = || self.slots.needs(config, &primary.peers, &self.control);
                if !slots().eq(self.control.slots.iter().copied()) {
                    self.control.slots = slots().collect();
                }

                let needs = self.control.slots.iter().map(|(_, needs)| *needs);
                needs.fold(self.commit, Lsn::min)
            }
            _ => self.primary_marks.retain_from,
        };

        let retain_from = replicas_need.max(self.control.retain_from);
        let store_needs = if self.rules.enforces(Rule::L10Recycle) {
            self.checkpointed
        } else {
            // Seeded bug: a crash would lose records that were applied but not checkpointed.
            self.apply_queue.applied()
        };

        let max_hold_bytes = self.options.max_backup_retain_bytes;
        let floor = self
            .slots
            .retain_from(self.log.end(), self.readers_need(), max_hold_bytes)
            .min(retain_from)
            .min(store_needs)
            // Log that the store still reads is retained, even for a read in flight. Such a read
            // starts at a block boundary, which may lie before the checkpoint.
            .min(self.apply_queue.next());

        let segment = self.log.segment_bytes();
        if retain_from.0 / segment > self.control.retain_from.0 / segment {
            self.control.retain_from = retain_from;
        }

        // The floor is usually far before the retention point, so one write covers many segments.
        if floor.0 / segment > self.saved_retain_from.0 / segment {
            self.saved_retain_from = self.control.retain_from;
            self.control_writer.persist();
        }

        let free_bytes = self.free_bytes().unwrap_or(0);
        let spare_bytes = self.spare_space.bytes(free_bytes, self.options.slots.min_free_bytes);
        self.log.set_spare_bytes(spare_bytes);

        // ORDER: the retention point is durable before any log below it is recycled.
        let is_control_written = !self.control_writer.is_dirty() && self.control_writer.is_idle();
        if is_control_written && floor.0 / segment > self.log.start().0 / segment {
            let mut io: Vec<(OpId, DiskOp)> = Vec::new();
            self.log.recycle_below(floor, &mut io);
            out.extend(io.into_iter().map(|(op, io)| Action::Io(op, io)));
        }
    }
}
