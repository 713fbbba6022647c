//! Executes the actions of replica cores on the simulated disk, network and store.

use bytes::Bytes;
use outrigger_net::message::{Envelope, Message};
use outrigger_replica::core::{Action, Event as CoreEvent, FailureCause, Input, LinkId};
use outrigger_wal::disk::{DiskOp, FileId};
use outrigger_wal::format::{Block, BlockHeader};
use outrigger_wal::{Lsn, RunningHash};

use super::network::{Endpoint, Packet};
use super::node;
use super::queue::{Event, Life};
use super::{ConfigStoreRequest, ShardSim, format_action};

impl ShardSim {
    pub(super) fn perform(&mut self, node: usize, life: Life, action: Action) {
        self.trace(|| format!("n{node} -> {}", format_action(&action)));
        match action {
            Action::Io(op, io) => {
                self.record_block_boundaries(node, &io);
                outrigger_wal::disk::Disk::submit(&mut self.nodes[node].disk, op, io);
            }
            Action::Dial { link, peer, .. } => {
                let Some(to) = self.nodes.iter().position(|n| n.instance == peer) else { return };
                let delay = self.network.delay() + self.network.delay();
                self.schedule_in(delay, Event::Dialled { from: node, life, link, to });
            }
            Action::Hangup(link) => {
                if let Some((conn, side)) = self.network.find(node, life, link) {
                    self.network.close(self.now, conn, side, &mut self.queue);
                }
            }
            Action::Send { link, envelope, message, body } => {
                self.send_message(node, life, link, envelope, message, &body);
            }
            Action::ReadConfig => self.send_to_config_store(node, ConfigStoreRequest::Read),
            Action::SwapConfig { expected: seen, new } => {
                self.send_to_config_store(node, ConfigStoreRequest::Swap { expected: seen, new })
            }
            Action::Report { epoch, durable, truncated_at: cut, .. } => {
                self.send_to_config_store(
                    node,
                    ConfigStoreRequest::Report { epoch, durable, truncated_at: cut },
                );
            }
            Action::SteppedDown { epoch, at } => {
                let verdict = self.checker.record_step_down(node, epoch, at);
                self.record_verdict(verdict);
                self.send_to_config_store(node, ConfigStoreRequest::SteppedDown { epoch });
            }
            Action::SwitchoverFailed { .. } => self.stats.switchovers_refused += 1,
            Action::Apply(blocks) => self.apply_blocks(node, life, &blocks),
            Action::TruncateLog { at: cut, hash } => self.truncate_log(node, life, cut, hash),
            Action::Event(said) => self.on_core_event(node, said),
            Action::Closed => self.end_process(node),
        }
    }

    fn send_message(
        &mut self,
        node: usize,
        life: Life,
        link: LinkId,
        envelope: Envelope,
        message: Message,
        body: &[Bytes],
    ) {
        let Some((conn, side)) = self.network.find(node, life, link) else { return };
        if matches!(message, Message::Welcome { .. }) {
            let fenced = &mut self.nodes[node].shadow.answered_epoch;
            *fenced = envelope.epoch.number.max(*fenced);
        }
        let per_mille = self.network.conditions.encode_per_mille;
        let packet = Packet::pack(envelope, message, body, &mut self.network.rng, per_mille);
        match packet {
            Ok(packet) => {
                if self.is_scripted() && matches!(packet.message, Message::Ack { .. }) {
                    let to = self.network.conns[conn].ends[1 - side].node;
                    self.acks.insert((node, to), packet.clone());
                }
                self.network.send(self.now, conn, side, packet, &mut self.queue);
            }
            Err(text) => self.record_violation(text),
        }
    }

    /// Records the boundaries of the blocks in a write.
    fn record_block_boundaries(&mut self, node: usize, io: &DiskOp) {
        let DiskOp::Write { file: FileId::Segment(_), parts, .. } = io else { return };
        for part in parts {
            if let Ok(header) = BlockHeader::decode(part, node::LOG) {
                self.nodes[node].shadow.add_boundary(header.lsn, header.hash_before);
            }
        }
    }

    pub(super) fn complete_dial(&mut self, from: usize, life: Life, link: LinkId, to: usize) {
        if !self.is_alive(from, life) {
            return;
        }
        let passes = !self.network.is_blocked(from, to) && !self.network.is_blocked(to, from);
        let other = self.nodes[to].life;
        let incoming =
            self.nodes[to].process.as_mut().filter(|_| passes).map(|p| p.incoming_link());
        match incoming {
            Some(incoming) => {
                let ends = [
                    Endpoint { node: from, life, link, closed: false },
                    Endpoint { node: to, life: other, link: incoming, closed: false },
                ];
                self.network.connect(self.now, ends, &mut self.queue);
                self.deliver(from, Input::Connected(link));
            }
            None => self.deliver(from, Input::Closed(link)),
        }
    }

    fn apply_blocks(&mut self, node: usize, life: Life, blocks: &[Block]) {
        let Some(process) = self.nodes[node].process.as_ref() else { return };
        let commit = process.core.commit();
        let holds_lost_commits = self.nodes[node].shadow.holds_lost_commits;
        for block in blocks.iter().filter(|_| !holds_lost_commits) {
            let verdict = self.checker.check_apply(node, block.end(), block.hash_after(), commit);
            self.record_verdict(verdict);
        }
        let Some(last) = blocks.last().map(Block::end) else { return };
        match self.nodes[node].store.receive(blocks) {
            Ok(_) if holds_lost_commits => {}
            Ok(records) => {
                let verdict = self.checker.record_applied(node, &records);
                self.record_verdict(verdict);
            }
            Err(text) => self.record_violation(format!("node {node}: {text}")),
        }
        let micros = self.rng.range(50..2_000);
        self.schedule_in(micros, Event::Applied { node, life, to: last });
        let Some(process) = self.nodes[node].process.as_mut() else { return };
        if !std::mem::replace(&mut process.is_checkpointing, true) {
            let micros = self.rng.range(10_000..1_500_000);
            self.schedule_in(micros, Event::Checkpoint { node, life });
        }
    }

    /// Completes the application of all records up to `to`.
    pub(super) fn on_applied(&mut self, node: usize, to: Lsn) {
        let decided = self.nodes[node].store.apply(to);
        let holds_lost_commits = self.nodes[node].shadow.holds_lost_commits;
        let verdict = decided.and_then(|decided| {
            if holds_lost_commits { Ok(()) } else { self.checker.record_effects(node, &decided) }
        });
        self.record_verdict(verdict.map_err(|text| format!("node {node}: {text}")));
        self.deliver(node, Input::Applied(to));
        // A replica with lost commits still shows records that were accepted as lost.
        if self.nodes[node].is_serving() && !holds_lost_commits {
            self.checker.record_visible(self.nodes[node].store.applied());
        }
        self.complete_applied(node);
    }

    pub(super) fn begin_checkpoint(&mut self, node: usize, life: Life) {
        if self.is_alive(node, life) {
            let micros = self.rng.range(1_000..20_000);
            self.schedule_in(micros, Event::Checkpointed { node, life });
        }
    }

    pub(super) fn complete_checkpoint(&mut self, node: usize, life: Life) {
        if !self.is_alive(node, life) {
            return;
        }
        if let Some(process) = &mut self.nodes[node].process {
            process.is_checkpointing = false;
        }
        match self.nodes[node].store.write_checkpoint() {
            Ok(to) => self.deliver(node, Input::Checkpointed(to)),
            Err(text) => self.record_violation(format!("node {node}: {text}")),
        }
    }

    fn truncate_log(&mut self, node: usize, life: Life, cut: Lsn, hash: Option<RunningHash>) {
        let (commit, applied) = (self.nodes[node].shadow.commit, self.nodes[node].store.applied());
        let verdict = self.checker.check_truncation(node, cut, commit, applied);
        self.record_verdict(verdict);
        if self.faults.chance(self.plan.crash_open_per_mille) && !self.healed {
            let after = self.faults.range(0..60);
            self.nodes[node].disk.crash_after(after);
        }
        let (result, kept, verdict) = self.nodes[node].truncate_log(cut, hash);
        self.record_verdict(verdict.map_err(|text| format!("node {node}: {text}")));
        if self.nodes[node].disk.is_crashed() {
            self.trace(|| format!("n{node} crashes while it truncates its log"));
            // The control file contains the pending truncation, so only bytes before it count as
            // durable.
            self.nodes[node].shadow.truncate(cut);
            self.end_process(node);
            return;
        }
        self.nodes[node].disk.crash_after(u64::MAX / 2);
        let micros = self.rng.range(100..30_000);
        let result = Box::new(result);
        self.schedule_in(micros, Event::LogTruncated { node, life, result });
        for (op, result) in kept {
            if self.is_alive(node, life) {
                self.deliver(node, Input::Io(op, result));
            }
        }
    }

    fn on_core_event(&mut self, node: usize, said: CoreEvent) {
        match said {
            CoreEvent::SteppedDown { sealed, .. } => self.fail_pending_writes(node, sealed),
            CoreEvent::SwitchedOver { epoch, at, to } => {
                self.stats.step_downs += 1;
                let stepped_down = &mut self.nodes[node].shadow.stepped_down_epoch;
                *stepped_down = epoch.number.max(*stepped_down);
                let Some(to) = self.node_of(to) else { return };
                let (shadow, other) = (&self.nodes[node].shadow, &self.nodes[to].shadow);
                let verdict = self.checker.check_switchover((epoch, at), shadow, other);
                self.record_verdict(verdict);
            }
            CoreEvent::Rerouted { .. } => self.stats.rerouted += 1,
            CoreEvent::ForcedStepDown { epoch, .. } => {
                self.stats.forced_step_downs += 1;
                let stepped_down = &mut self.nodes[node].shadow.stepped_down_epoch;
                *stepped_down = epoch.number.max(*stepped_down);
            }
            CoreEvent::Serving { .. } => {
                let verdict = self.checker.check_visible(node, self.nodes[node].store.applied());
                self.record_verdict(verdict);
            }
            CoreEvent::Failed { cause, .. } => {
                self.stats.disk_failures += 1;
                self.end_process(node);
                // The failed disk may have lost the name of a segment that the store still needs.
                if self.nodes[node].shadow.had_disk_errors && cause == FailureCause::MissingLog {
                    self.stats.refused_logs += 1;
                    self.nodes[node].state = node::NodeState::Corrupt;
                }
            }
            CoreEvent::ForeignNonce { ours, theirs } => {
                self.record_violation(format!(
                    "node {node}: one epoch number with two nonces, {ours:?} and {theirs:?}"
                ));
            }
            _ => {}
        }
    }
}
