//! Executes the actions of replica cores on the simulated disk, network and store.

use std::time::Duration;

use outrigger_net::Message;
use outrigger_replica::FailureCause;
use outrigger_replica::internals::{Action, Event as CoreEvent, Input, LinkId};
use outrigger_wal::internals::disk::{Disk as _, DiskOp, OpId};
use outrigger_wal::internals::format::BlockHeader;
use outrigger_wal::{Block, DiskError, Epoch, FileId, Lsn, RunningHash, Shortage};

use super::node::{Completion, DiskActivity};
use super::trace_format::format_action;
use super::{ControlPlane, Exit, World};

impl<C: ControlPlane> World<C> {
    pub(super) fn perform(&mut self, node: usize, action: Action) {
        self.trace(|| format!("n{node} -> {}", format_action(&action)));
        match action {
            Action::Io(op, io) => self.submit(node, op, io),
            Action::Dial { link, peer, addresses, .. } => {
                let Some(to) = self.node_of(peer) else { return };
                let resolves = self.control.resolves(&addresses, to);
                if !resolves {
                    self.stats.unresolved_dials += 1;
                }

                let distance =
                    self.plan.topology.travel_time(self.nodes[node].host, self.nodes[to].host);
                let round_trip = self.network.delay() + self.network.delay() + 2 * distance;
                self.after_if_alive(round_trip, self.process_id(node), move |world| {
                    let is_open = resolves && world.accept(node, link, to);
                    let input = if is_open { Input::Connected(link) } else { Input::Closed(link) };
                    world.deliver(node, input);
                });
            }
            Action::Hangup(link) => self.hang_up(node, link),
            Action::Send { link, envelope, message, body } => {
                self.note_recovery(node, &message);
                let is_welcome = matches!(message, Message::Welcome { .. });
                if self.send(node, link, envelope, message, &body) && is_welcome {
                    let answered = &mut self.nodes[node].shadow.answered_epoch;
                    *answered = envelope.epoch.number.max(*answered);
                }
            }
            Action::ReadConfig | Action::SwapConfig { .. } | Action::Report { .. } => {
                C::request(self, node, action);
            }
            Action::SteppedDown { epoch, at } => {
                self.check(node, |checker, _| checker.record_step_down(node, epoch, at));
                C::request(self, node, action);
            }
            Action::SwitchoverFailed { .. } => self.stats.switchovers_refused += 1,
            Action::Apply(blocks) => self.apply_blocks(node, &blocks),
            Action::ReopenStore => {
                // The store finishes every run that it was given within the shortest of these
                // delays.
                let delay = self.rng.micros(2_000..300_000);
                let id = self.process_id(node);
                self.after_if_alive(delay, id, move |world| world.close_store(node));
            }
            Action::TruncateLog { at, hash } => self.truncate_log(node, at, hash),
            Action::Event(event) => {
                self.on_core_event(node, &event);
                C::on_core_event(self, node, &event);
            }
            Action::Closed => self.exit(node, Exit::Completed),
        }
    }

    /// Tells the checker what a message proves about a replica that has lost data.
    fn note_recovery(&mut self, node: usize, message: &Message) {
        let is_lost = self.core(node).is_some_and(|core| core.control().is_lost);
        let shadow = &mut self.nodes[node].shadow;
        match message {
            Message::Joined => shadow.on_caught_up(),
            // These messages are sent only once the mark is durable, so the loss cannot be
            // forgotten again.
            Message::Welcome { .. } | Message::Ready { .. } if is_lost => shadow.forgotten = None,
            _ => {}
        }
    }

    fn submit(&mut self, node: usize, op: OpId, io: DiskOp) {
        let activity = disk_activity(&io);
        let submitter = &mut self.nodes[node];
        if let DiskOp::Write { file: FileId::Segment(_), parts, .. } = &io {
            let log = submitter.identity.log;
            for header in parts.iter().filter_map(|part| BlockHeader::decode(part, log).ok()) {
                submitter.shadow.add_boundary(header.lsn, header.hash_before);
            }
        }

        if let (Some(activity), Some(process)) = (activity, &mut submitter.process) {
            process.disk_activity.insert(op, activity);
        }

        submitter.disk.submit(op, io);
        let per_mille = self.plan.faults.kill_segment_change;
        if per_mille > 0 && activity == Some(DiskActivity::SegmentFiles) && self.happens(per_mille)
        {
            let delay = self.faults.micros(0..150);
            self.kill_later(node, delay);
        }
    }

    /// Opens a dialled connection if the peer runs and can be reached.
    fn accept(&mut self, from: usize, link: LinkId, to: usize) -> bool {
        if !self.can_connect(from, to) {
            return false;
        }
        let Some(peer) = &mut self.nodes[to].process else { return false };
        let incoming = peer.incoming_link();
        self.connect(from, link, to, incoming);
        true
    }

    fn apply_blocks(&mut self, node: usize, blocks: &[Block]) {
        let Some(core) = self.core(node) else { return };
        let Some(last) = blocks.last() else { return };
        let id = self.process_id(node);
        let commit = core.commit();
        let end = last.end();
        let is_checked = !self.nodes[node].shadow.holds_lost_commits;

        if is_checked {
            for block in blocks {
                let end = block.end();
                let hash = block.hash_after();
                self.check(node, |checker, _| checker.check_apply(node, end, hash, commit));
            }
        }

        match self.nodes[node].store.receive(blocks) {
            Ok(_) if !is_checked => {}
            Ok(records) => self.check(node, |checker, _| checker.record_applied(node, &records)),
            Err(error) => self.record_violation(format!("node {node}: {error}")),
        }

        let delay = self.rng.micros(50..2_000);
        self.after_if_alive(delay, id, move |world| world.finish_applying(node, end));
        let Some(process) = &mut self.nodes[node].process else { return };

        if !process.is_checkpointing {
            process.is_checkpointing = true;
            let delay = self.rng.micros(10_000..1_500_000);
            self.after_if_alive(delay, id, move |world| {
                let delay = world.rng.micros(1_000..20_000);
                world.after_if_alive(delay, id, move |world| world.finish_checkpoint(node));
            });
        }
    }

    fn finish_applying(&mut self, node: usize, to: Lsn) {
        let locked_until = self.store_delays(node).locked_until;
        if self.now < locked_until {
            return self.postpone(node, locked_until, move |world| world.finish_applying(node, to));
        }
        if !C::may_apply(self, node, to) {
            let retry_at = self.now.plus(Duration::from_millis(50));
            return self.postpone(node, retry_at, move |world| world.finish_applying(node, to));
        }

        // A replica with lost commits still shows records that were accepted as lost.
        let is_checked = !self.nodes[node].shadow.holds_lost_commits;
        let effects = match self.nodes[node].store.apply(to) {
            Ok(effects) => effects,
            Err(error) => return self.record_violation(format!("node {node}: {error}")),
        };

        // Such a replica may also be the first to apply new commits, while it catches up.
        let shadow = &self.nodes[node].shadow;
        if is_checked || self.shard_of(node).checker.committed_prefix(shadow, to) == to {
            self.check(node, |checker, _| checker.record_effects(node, &effects));
        }

        self.report_retention(node);
        C::on_applied(self, node);
        self.deliver(node, Input::Applied(to));
        if is_checked
            && self.is_serving(node)
            && let Some(epoch) = self.core(node).and_then(|core| core.serving_epoch())
        {
            let applied = self.nodes[node].store.applied();
            self.shard_of_mut(node).checker.record_visible(epoch, applied);
        }
        self.answer_applied(node, &effects);
    }

    fn close_store(&mut self, node: usize) {
        // The runs that have waited for the lock come first.
        let delays = self.store_delays(node);
        let unused_at = delays.read_until.max(delays.locked_until).plus(Duration::from_micros(1));
        if self.now < unused_at {
            if let Some(engine) = &mut self.nodes[node].store.engine {
                let verdict = engine.close_beside_reader();
                self.record_verdict(verdict);
            }
            return self.postpone(node, unused_at, move |world| world.close_store(node));
        }

        if let Some(engine) = &mut self.nodes[node].store.engine {
            let verdict = engine.close();
            self.record_verdict(verdict);
        }
        self.deliver(node, Input::StoreClosed);
        self.reopen_store(node);
    }

    fn reopen_store(&mut self, node: usize) {
        let opens_at = self.store_delays(node).opens_at;
        if self.now < opens_at {
            return self.postpone(node, opens_at, move |world| world.reopen_store(node));
        }

        match self.nodes[node].store.reopen() {
            Ok(has_undone) => self.stats.undone_stores += u64::from(has_undone),
            Err(error) => return self.record_violation(format!("node {node}: {error}")),
        }

        self.stats.reopened_stores += 1;
        self.deliver(node, Input::StoreReopened(self.nodes[node].store.checkpoint()));
    }

    fn finish_checkpoint(&mut self, node: usize) {
        if let Some(process) = &mut self.nodes[node].process {
            process.is_checkpointing = false;
        }
        if self.nodes[node].store.engine.as_ref().is_some_and(|engine| engine.is_retired) {
            return;
        }

        match self.nodes[node].store.write_checkpoint() {
            Ok(to) => self.deliver(node, Input::Checkpointed(to)),
            Err(error) => self.record_violation(format!("node {node}: {error}")),
        }
    }

    fn truncate_log(&mut self, node: usize, at: Lsn, hash: Option<RunningHash>) {
        let applied = self.nodes[node].store.applied();
        self.check(node, |checker, shadow| {
            checker.check_truncation(node, at, shadow.commit, applied)
        });
        self.plan_disk_crash(node, self.plan.faults.crash_truncate);

        let Some(truncated) = self.nodes[node].truncate_log(at, hash) else { return };
        self.record_verdict(truncated.verdict.map_err(|error| format!("node {node}: {error}")));
        if self.has_disk_crashed(node) {
            self.stats.truncation_crashes += 1;
            // The control file contains the pending truncation, so only bytes before it count as
            // durable.
            self.nodes[node].shadow.truncate(at);
            return self.exit(node, Exit::Killed);
        }

        let is_refused =
            matches!(truncated.log, Err(outrigger_wal::Error::Io(DiskError::Refused { .. })));
        self.stats.refused_truncations += u64::from(is_refused);
        let is_still_corrupt =
            truncated.log.is_ok() && self.nodes[node].shadow.corrupt_block.is_some();
        self.stats.truncations_after_corruption += u64::from(is_still_corrupt);

        let input = Input::LogTruncated(Box::new(truncated.log));
        let delay = self.rng.micros(100..30_000);
        self.after_if_alive(delay, self.process_id(node), move |world| world.deliver(node, input));
        self.deliver_completions(node, truncated.completions);
    }

    pub(super) fn deliver_completions(&mut self, node: usize, completions: Vec<Completion>) {
        for (op, result) in completions {
            self.deliver(node, Input::Io(op, result));
        }
    }

    fn on_core_event(&mut self, node: usize, event: &CoreEvent) {
        match *event {
            CoreEvent::SteppedDown { sealed, .. } => self.fail_pending_writes(node, sealed),
            CoreEvent::SwitchedOver { epoch, at, to } => {
                self.stats.step_downs += 1;
                self.note_step_down(node, epoch);
                let Some(to) = self.node_of(to) else { return };
                let old = &self.nodes[node].shadow;
                let new = &self.nodes[to].shadow;
                let verdict = self.shard_of(node).checker.check_switchover(epoch, at, old, new);
                self.record_verdict(verdict);
            }
            CoreEvent::ForcedStepDown { epoch, .. } => {
                self.stats.forced_step_downs += 1;
                self.note_step_down(node, epoch);
            }
            CoreEvent::Serving { epoch } => {
                let applied = self.nodes[node].store.applied();
                self.check(node, |checker, _| checker.check_visible(node, epoch, applied));
            }
            CoreEvent::ReplicaLost { .. } => self.stats.lost_members += 1,
            CoreEvent::Rerouted { .. } => self.stats.rerouted += 1,
            CoreEvent::Failed { ref text, .. } | CoreEvent::CorruptLog { ref text, .. }
                if text.contains(&Shortage::Descriptors.to_string()) =>
            {
                self.record_violation(format!(
                    "node {node} has not waited for descriptors: {text}"
                ));
            }
            CoreEvent::Failed { cause, .. } => {
                self.stats.disk_failures += 1;
                let is_missing = cause == FailureCause::MissingLog;
                let exit =
                    if is_missing { Exit::MissingLog } else { Exit::Failed("its disk failed") };
                self.exit(node, exit);
            }
            CoreEvent::ForeignNonce { ours, theirs } => self.record_violation(format!(
                "node {node}: one epoch number with two nonces, {ours:?} and {theirs:?}"
            )),
            _ => {}
        }
    }

    fn note_step_down(&mut self, node: usize, epoch: Epoch) {
        let stepped_down = &mut self.nodes[node].shadow.stepped_down_epoch;
        *stepped_down = epoch.number.max(*stepped_down);
    }
}

const fn disk_activity(io: &DiskOp) -> Option<DiskActivity> {
    match io {
        DiskOp::Write { file: FileId::Control(_) | FileId::ControlNew, .. }
        | DiskOp::Sync(FileId::Control(_) | FileId::ControlNew)
        | DiskOp::Create(FileId::Control(_) | FileId::ControlNew)
        | DiskOp::Rename(FileId::ControlNew, _) => Some(DiskActivity::ControlFile),
        DiskOp::Create(_)
        | DiskOp::Rename(_, _)
        | DiskOp::Remove(_)
        | DiskOp::Zero { .. }
        | DiskOp::Allocate { .. } => Some(DiskActivity::SegmentFiles),
        _ => None,
    }
}
