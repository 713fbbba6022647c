//! Schedules and performs updates of the control file, one at a time.
//!
//! Each update has a number, its `generation`, and counts as persisted once it is durable in both
//! file slots. Corruption of one slot therefore cannot undo anything that the replica has acted on.
//! A crash between the two writes leaves an old and a new slot. Either is safe to restart from,
//! because the replica had not acted on the update yet.

use bytes::Bytes;
use outrigger_net::ConfigVersion;
use outrigger_wal::internals::Log;
use outrigger_wal::internals::disk::{DiskOutput, OpId};
use outrigger_wal::{DiskError, DurableMark, Epoch, Lsn};

use super::ReplicaCore;
use super::event::Action;
use super::op_ids::OpIds;
use crate::control::{ControlFile, SLOTS, slot_write};

/// Parts of the control file that steps wait for. If they are durable already, no further write is
/// needed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct AcceptedState {
    /// Highest epoch in which a primary connected, or in which this replica was primary.
    epoch: Epoch,
    /// Epoch of the recorded configuration. Recording it is enough to accept it.
    config_epoch: Epoch,
    version: ConfigVersion,
    /// Messages of coordinators with a lower epoch are refused for good.
    coordinator_epoch: u64,
    has_joined: bool,
    is_lost: bool,
    /// Whether a truncation is marked.
    truncates: bool,
}

/// Schedules and performs the writes of the control file.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct ControlWriter {
    /// Generation that is durable in both slots.
    written: u64,
    in_flight: Option<SlotWrite>,
    /// Whether the contents changed since the last write began.
    is_dirty: bool,
    /// State that is durable in both slots.
    accepted: AcceptedState,
}

/// Write of one generation to both slots.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
struct SlotWrite {
    generation: u64,
    op: OpId,
    bytes: Bytes,
    accepted: AcceptedState,
    /// Whether the first slot is durable and the second is being written.
    is_second: bool,
}

impl AcceptedState {
    fn of(control: &ControlFile) -> Self {
        Self {
            epoch: control.epoch,
            config_epoch: control.config.as_ref().map_or(Epoch::NONE, |config| config.epoch),
            version: control.version,
            coordinator_epoch: control.coordinator_epoch,
            has_joined: control.has_joined,
            is_lost: control.is_lost,
            truncates: control.truncation.is_some(),
        }
    }

    /// Returns whether a replica that restarts from this state accepts nothing older than
    /// `current`, truncates nothing, and knows whether it is lost.
    fn covers(&self, current: &Self) -> bool {
        !self.truncates
            && self.is_lost == current.is_lost
            && (self.epoch == current.epoch || self.config_epoch == current.epoch)
            && self.version >= current.version
            && self.coordinator_epoch >= current.coordinator_epoch
    }
}

impl ControlWriter {
    /// Starts with `control`, which both slots hold as this generation. The first step writes it
    /// again.
    pub(super) fn new(generation: u64, control: &ControlFile) -> Self {
        // The slots may hold a truncation mark that was refused since. It counts until they are
        // written without it.
        let accepted = AcceptedState { truncates: true, ..AcceptedState::of(control) };
        Self { written: generation, in_flight: None, is_dirty: true, accepted }
    }

    /// Returns the coordinator epoch that is durable in both slots.
    pub(super) const fn coordinator_epoch(&self) -> u64 {
        self.accepted.coordinator_epoch
    }

    /// Schedules a write of the control file. Returns the generation that will hold its current
    /// contents.
    pub(super) fn persist(&mut self) -> u64 {
        self.is_dirty = true;
        self.scheduled_generation()
    }

    /// Returns the generation that will be durable when all scheduled writes are done.
    pub(super) fn scheduled_generation(&self) -> u64 {
        let begun = self.in_flight.as_ref().map_or(self.written, |writing| writing.generation);
        if self.is_dirty { begun.saturating_add(1) } else { begun }
    }

    /// Returns the generation after which a crash can take back nothing that this replica accepts
    /// now: the epoch, the version and the coordinator. It also holds no truncation mark.
    ///
    /// A new write is scheduled only if neither the slots nor the running write suffice.
    pub(super) fn persist_accepted(&mut self, control: &ControlFile) -> u64 {
        let current = AcceptedState::of(control);
        self.persist_unless(|state| state.covers(&current))
    }

    /// Does the same as `persist_accepted`, and includes whether this replica has joined.
    pub(super) fn persist_joined(&mut self, control: &ControlFile) -> u64 {
        let current = AcceptedState::of(control);
        self.persist_unless(|state| {
            state.covers(&current) && state.has_joined == current.has_joined
        })
    }

    fn persist_unless(&mut self, is_sufficient: impl Fn(&AcceptedState) -> bool) -> u64 {
        match &self.in_flight {
            None if is_sufficient(&self.accepted) => self.written,
            // A crash leaves one of the two states, and both suffice.
            Some(writing) if is_sufficient(&writing.accepted) && is_sufficient(&self.accepted) => {
                self.written
            }
            Some(writing) if is_sufficient(&writing.accepted) => writing.generation,
            _ => self.persist(),
        }
    }

    /// Returns whether a generation is durable in both slots.
    pub(super) const fn is_persisted(&self, generation: u64) -> bool {
        self.written >= generation
    }

    /// Returns whether no write is running.
    pub(super) const fn is_idle(&self) -> bool {
        self.in_flight.is_none()
    }

    /// Returns whether changes wait for a write.
    pub(super) const fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    pub(super) fn is_writing(&self, op: OpId) -> bool {
        self.in_flight.as_ref().is_some_and(|writing| writing.op == op)
    }

    /// Starts to write the next generation. No write may be running.
    fn begin(&mut self, control: &ControlFile, ops: &mut OpIds) -> Action {
        let generation = self.written.saturating_add(1);
        let bytes = control.encode(generation);
        let accepted = AcceptedState::of(control);
        let [first, _] = SLOTS;
        let op = ops.assign();
        let write = slot_write(first, bytes.clone());
        self.in_flight = Some(SlotWrite { generation, op, bytes, accepted, is_second: false });
        self.is_dirty = false;
        Action::Io(op, write)
    }

    /// Continues after a slot was written. Returns the write of the second slot if it is due.
    pub(super) fn on_written(
        &mut self,
        result: Result<DiskOutput, DiskError>,
        ops: &mut OpIds,
    ) -> Result<Option<Action>, DiskError> {
        let Some(mut writing) = self.in_flight.take() else { return Ok(None) };
        result?;
        if writing.is_second {
            self.written = writing.generation;
            self.accepted = writing.accepted;
            return Ok(None);
        }

        // ORDER: the first slot is durable before the second one is touched, so a crash tears at
        // most one.
        let [_, second] = SLOTS;
        writing.op = ops.assign();
        writing.is_second = true;

        let write = Action::Io(writing.op, slot_write(second, writing.bytes.clone()));
        self.in_flight = Some(writing);
        Ok(Some(write))
    }
}

#[cfg(feature = "model")]
impl ControlWriter {
    /// Returns how many generations must be written until this one is durable.
    pub(super) const fn generations_behind(&self, generation: u64) -> u64 {
        generation.saturating_sub(self.written)
    }

    /// Hashes what is scheduled and running, and the states that may be found after a crash.
    pub(super) fn fingerprint<H: std::hash::Hasher>(&self, into: &mut H) {
        use std::hash::Hash;
        let writing = self.in_flight.as_ref().map(|write| (write.is_second, write.accepted));
        (self.is_dirty, writing, self.accepted).hash(into);
    }
}

impl ReplicaCore {
    /// Writes the control file if it has changed and no write is running.
    pub(super) fn write_control(&mut self, out: &mut Vec<Action>) {
        if !self.control_writer.is_dirty() || !self.control_writer.is_idle() {
            return;
        }

        // The epoch that this history belongs to. It is later than that of the last block if the
        // log was truncated for it.
        let epoch = self.log.epoch().number.max(self.history.epoch().number);
        self.control.durable =
            DurableMark { epoch, lsn: durable_lsn_to_record(&self.control, &self.log) };
        self.control.commit = DurableMark { epoch: self.log.epoch().number, lsn: self.commit };
        self.control.epochs.clear();
        self.control.epochs.extend_from_slice(self.log.epochs());
        out.push(self.control_writer.begin(&self.control, &mut self.ops));
    }
}

/// Returns the durable LSN for the next write of the control file. If that write marks a
/// truncation, the LSN includes only what will remain.
pub(super) fn durable_lsn_to_record(control: &ControlFile, log: &Log) -> Lsn {
    match control.truncation {
        Some(truncation) => log.durable().min(truncation.to),
        None => log.durable(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes both slots.
    fn write(writer: &mut ControlWriter, control: &ControlFile, ops: &mut OpIds) {
        writer.begin(control, ops);
        assert!(matches!(writer.on_written(Ok(DiskOutput::Done), ops), Ok(Some(_))));
        assert!(matches!(writer.on_written(Ok(DiskOutput::Done), ops), Ok(None)));
    }

    #[test]
    fn a_generation_is_persisted_once_both_slots_are_written() {
        let control = ControlFile::default();
        let mut ops = OpIds::new();
        let mut writer = ControlWriter::new(7, &control);
        let generation = writer.persist();
        writer.begin(&control, &mut ops);
        assert!(matches!(writer.on_written(Ok(DiskOutput::Done), &mut ops), Ok(Some(_))));
        assert!(!writer.is_persisted(generation), "the second slot still holds the old contents");
        assert!(matches!(writer.on_written(Ok(DiskOutput::Done), &mut ops), Ok(None)));
        assert!(writer.is_persisted(generation));
    }

    #[test]
    fn accepting_what_is_durable_already_needs_no_write() {
        let mut control = ControlFile::default();
        let mut ops = OpIds::new();
        let mut writer = ControlWriter::new(0, &control);
        let generation = writer.persist_accepted(&control);
        assert!(!writer.is_persisted(generation), "the slots may hold a truncation mark");

        write(&mut writer, &control, &mut ops);
        let generation = writer.persist_accepted(&control);
        assert!(writer.is_persisted(generation));

        control.version = control.version.next();
        let generation = writer.persist_accepted(&control);
        assert!(!writer.is_persisted(generation));
    }
}
