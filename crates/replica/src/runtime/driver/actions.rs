//! Carries out the actions of the core in their order, and reports its events. Nothing here waits
//! for a disk or a peer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use outrigger_wal::internals::disk::{Disk, DiskOp};
use outrigger_wal::internals::{Watermark, recover};
use outrigger_wal::{Block, DiskError, Error, Lsn, RunningHash};

use super::event_log::EventLog;
use super::{CallerWrite, DriverState, Shared};
use crate::core::{Action, Event, Fitness, Input};
use crate::runtime::Join;
use crate::runtime::commit::{EpochHandle, LevelMarks};

/// Largest write that a waiting caller performs itself. A caller with more data can append the next
/// records meanwhile.
pub(super) const MAX_CALLER_WRITE_BYTES: usize = 64 << 10;

/// Returns whether this is a durable write that a waiting caller completes as fast as a disk
/// thread.
fn is_small(io: &DiskOp) -> bool {
    let DiskOp::Write { dsync: true, parts, .. } = io else { return false };
    let bytes = parts.iter().map(Bytes::len).fold(0, usize::saturating_add);
    bytes <= MAX_CALLER_WRITE_BYTES
}

impl Shared {
    pub(super) fn perform(self: &Arc<Self>, state: &mut DriverState, action: Action) {
        match action {
            Action::Io(op, io) => {
                state.syncs.start(op, &io, self.now());
                let is_lone = is_small(&io) && state.core.log().writes_in_flight() == 1;
                if is_lone && matches!(state.caller_write, CallerWrite::Wanted) {
                    state.caller_write = CallerWrite::Taken(op, io);
                } else {
                    state.disk.submit(op, io);
                }
            }
            Action::Dial { link, peer, addresses, avoid } => {
                self.links.dial(self, link, peer, addresses, avoid);
            }
            Action::Hangup(link) => self.links.hangup(link),
            Action::Send { link, envelope, message, body } => {
                self.links.send(link, &envelope, &message, body);
            }
            Action::Apply(blocks) => {
                state.apply_end = blocks.last().map(Block::end);

                // ORDER: the store must know this before it gets the first new record.
                self.applier.find_replay_end(|| state.core.replay_end());
                self.applier.queue(blocks);
            }
            Action::ReopenStore => {
                // ORDER: whoever finds the reopened store also finds that the epoch has ended.
                self.status.lock().serving_epoch = None;
                self.applier.reopen_store();
            }
            Action::TruncateLog { at, hash } => self.truncate_log(state, at, hash),
            Action::Event(event) => {
                self.on_event(state, &event);
                state.has_callbacks = true;
                self.callbacks.add(Action::Event(event));
            }
            Action::Closed => {
                state.is_closed = true;
                self.end_epoch();
            }
            Action::ReadConfig
            | Action::SwapConfig { .. }
            | Action::Report { .. }
            | Action::SteppedDown { .. }
            | Action::SwitchoverFailed { .. } => {
                state.has_callbacks = true;
                self.callbacks.add(action);
            }
        }
    }

    /// Truncates the log on a separate thread, because a whole segment is rewritten.
    fn truncate_log(self: &Arc<Self>, state: &mut DriverState, at: Lsn, hash: Option<RunningHash>) {
        state.is_truncating = true;
        self.applier.on_truncation(at);
        let options = state.core.truncation_options(at, hash);

        let shared = Arc::clone(self);
        let mut disk = state.disk.clone();
        let truncate = move || {
            let directory = shared.identity.instance.to_string();
            let result = recover(&mut disk, &options)
                .and_then(|found| found.ok_or(Error::NoLog { directory }));
            shared.inbox.lock().events.push_back(Input::LogTruncated(Box::new(result)));
            shared.state.visit(|state| state.is_truncating = false);
            shared.drive();
        };

        let thread = std::thread::Builder::new().name("truncate".to_owned());
        if thread.spawn(truncate).is_err() {
            let fault = DiskError::no_thread("truncate");
            state.is_truncating = false;

            // This thread holds the lock, and processes the event in its next step.
            self.push(Input::LogTruncated(Box::new(Err(fault.into()))));
        }
    }

    fn on_event(self: &Arc<Self>, state: &mut DriverState, event: &Event) {
        let has_switched_over = || {
            let handle = self.epoch_handle.lock();
            handle.as_ref().is_some_and(|it| it.has_switched_over.load(Ordering::Relaxed))
        };
        EventLog::new(self.identity.shard, &state.core).write(event, has_switched_over);

        match event {
            Event::BecamePrimary { epoch, .. } => {
                self.links.forget_sent_bytes();
                *self.epoch_handle.lock() = Some(Arc::new(EpochHandle {
                    shared: Arc::downgrade(self),
                    epoch: *epoch,
                    appender: Arc::clone(state.core.appender()),
                    append_epoch: state.core.appender().append_epoch(),
                    commit: Arc::new(Watermark::new(state.core.commit())),
                    levels: LevelMarks::default(),
                    applied: Arc::default(),
                    overdue: Arc::default(),
                    started_at: self.started_at,
                    is_unfit: AtomicBool::new(false),
                    has_switched_over: AtomicBool::new(false),
                    reads: AtomicU64::new(0),
                    confirmed: Arc::default(),
                    commit_seconds: self.metrics.commit_seconds.clone(),
                }));
            }
            Event::SwitchedOver { .. } => {
                if let Some(handle) = &*self.epoch_handle.lock() {
                    handle.has_switched_over.store(true, Ordering::Relaxed);
                }
            }
            Event::SteppedDown { epoch, .. } => {
                // ORDER: `is_unfit` is set first, because writers read it as soon as the epoch
                // ends.
                if let Some(handle) = &*self.epoch_handle.lock() {
                    let is_unfit = state.core.fitness() == Fitness::SteppedDown(*epoch);
                    handle.is_unfit.store(is_unfit, Ordering::Release);
                }

                self.end_epoch();
            }
            Event::Failed { cause, text } => {
                self.end_epoch();
                self.status.lock().failure_cause.get_or_insert(*cause);
                state.status_update.failed = Some(text.clone());
                self.applied.fail(Error::Closed);
                self.epoch_changes.fail(Error::Closed);
            }
            Event::JoinedInSync { replica, from, to, shipped_bytes, .. } => {
                let join = Join {
                    replica: *replica,
                    from: *from,
                    to: *to,
                    stored_bytes: *shipped_bytes,
                    wire_bytes: self.links.take_sent_bytes(*replica),
                };
                state.status_update.last_join = Some(join);
            }
            Event::LeftInSync { replica } => {
                // The next join reports the bytes that the replica was sent after it left, so the
                // count starts again.
                self.links.take_sent_bytes(*replica);
                let is_its_join = |join: &mut Join| join.replica == *replica;
                state.status_update.last_join.take_if(is_its_join);
                self.status.lock().last_join.take_if(is_its_join);
            }
            Event::LogTruncated(saved) => state.status_update.last_truncation = Some(*saved),
            Event::NeedsBaseBackup { .. } => {
                // ORDER: a listener reads the status when it gets this event, which may be before
                // the status of this step is published.
                self.status.lock().needs_base_backup = state.core.base_backup_need().cloned();
            }
            _ => {}
        }
    }

    pub(super) fn end_epoch(&self) {
        self.is_serving.store(false, Ordering::SeqCst);
        if let Some(handle) = self.epoch_handle.lock().take() {
            handle.end();
        }
    }

    /// Passes an event to all listeners.
    pub(in crate::runtime) fn notify_listeners(&self, event: Event) {
        self.callbacks.add(Action::Event(event));
        self.callbacks.run();
    }
}
