//! Executes the actions of replica cores on the simulated disk, network and store, and passes their
//! requests to the owner of their configuration.
//!
//! `coordinator_links` and `coordinator_runtime` deliver the responses.

use outrigger_cluster::agent::ExitCause;
use outrigger_cluster::coordinator;
use outrigger_net::message::Message;
use outrigger_replica::config::register::{DurableReport, Initiator};
use outrigger_replica::config::voters;
use outrigger_replica::core::{Action, Event as CoreEvent, Input, LinkId, Role as ReplicaRole};
use outrigger_wal::disk::{DiskOp, FileId};
use outrigger_wal::format::{Block, BlockHeader};
use outrigger_wal::{Epoch, Lsn, RunningHash};

use super::ClusterSim;
use super::event::{CoordinatorInput, Event, NodeInput};
use super::replica_node::DiskActivity;
use crate::shard_sim::network::{Endpoint, Packet};
use crate::shard_sim::node::NodeState;
use crate::shard_sim::queue::Life;

impl ClusterSim {
    pub(super) fn perform(&mut self, at: usize, life: Life, action: Action) {
        let is_catalog = self.nodes[at].group == 0;
        match action {
            Action::Io(op, io) => {
                self.record_block_boundaries(at, &io);
                if let Some(activity) = disk_activity(&io) {
                    let dies = activity == DiskActivity::SegmentFiles
                        && self.faults.chance(self.plan.kill_segment_change_per_mille);
                    if dies {
                        let micros = self.faults.range(0..150);
                        self.schedule_in(micros, Event::Kill { at, life, row: None });
                    }
                    self.nodes[at].disk_activity.insert(op, activity);
                }
                outrigger_wal::disk::Disk::submit(&mut self.nodes[at].replica.disk, op, io);
            }
            Action::Dial { link, peer, addresses, .. } => {
                let Some(to) = self.node_of(peer) else { return };
                let to = (is_catalog || addresses.contains(&self.nodes[to].address)).then_some(to);
                let delay = self.network.delay() + self.network.delay();
                self.schedule_in(delay, Event::Dialled { from: at, life, link, to });
            }
            Action::Hangup(link) => {
                if let Some((conn, side)) = self.network.find(at, life, link) {
                    self.network.close(self.now, conn, side, &mut self.queue);
                }
            }
            Action::Send { link, envelope, message, body } => {
                let Some((conn, side)) = self.network.find(at, life, link) else { return };
                if matches!(message, Message::Welcome { .. }) {
                    let fenced = &mut self.nodes[at].replica.shadow.answered_epoch;
                    *fenced = envelope.epoch.number.max(*fenced);
                }
                let per_mille = self.network.conditions.encode_per_mille;
                match Packet::pack(envelope, message, &body, &mut self.network.rng, per_mille) {
                    Ok(packet) => self.network.send(self.now, conn, side, packet, &mut self.queue),
                    Err(text) => self.record_violation(text),
                }
            }
            Action::ReadConfig if is_catalog => {
                self.step_coordinator(at, CoordinatorInput::Quorum(voters::Input::Read))
            }
            Action::ReadConfig => {
                let op = self.next_op(at);
                self.send_to_coordinator(at, Epoch::NONE, Message::ReadConfig { op });
            }
            Action::SwapConfig { expected: seen, new } if is_catalog => {
                let by = Initiator::Instance(self.nodes[at].replica.instance);
                self.step_coordinator(
                    at,
                    CoordinatorInput::Quorum(voters::Input::Swap { seen, new, by }),
                );
            }
            Action::SwapConfig { expected: seen, new } => {
                self.count_blocked_removal(at, &new);
                let op = self.next_op(at);
                self.send_to_coordinator(
                    at,
                    Epoch::NONE,
                    Message::CompareAndSwap { op, expected: seen, new },
                );
            }
            Action::Report { epoch, durable, commit, applied, .. } if is_catalog => {
                let instance = self.nodes[at].replica.instance;
                let report = DurableReport { instance, epoch: epoch.number, durable };
                self.step_coordinator(at, CoordinatorInput::Quorum(voters::Input::Report(report)));
                let figures = coordinator::Input::CatalogReplicaProgress {
                    instance,
                    connected: true,
                    durable,
                    commit,
                    applied,
                };
                self.step_coordinator(at, CoordinatorInput::Coordinator(figures));
            }
            Action::Report {
                epoch,
                durable,
                commit,
                applied,
                truncated_at: cut,
                coordinator_epoch: obeys,
            } => {
                self.nodes[at].coordinator_link.durable_coordinator_epoch = obeys;
                self.send_report(
                    at,
                    epoch,
                    Message::Report { durable, commit, applied, truncated_to: cut },
                );
            }
            Action::SteppedDown { epoch, at: end } => {
                let (group, slot) = (self.nodes[at].group, self.nodes[at].slot);
                let verdict = self.groups[group].checker.record_step_down(slot, epoch, end);
                self.record_verdict(group, verdict);
                self.send_to_coordinator(at, epoch, Message::SteppedDown { epoch, at: end });
            }
            Action::SwitchoverFailed { .. } => self.counts.count("switchovers that failed"),
            Action::Apply(blocks) => self.apply_blocks(at, life, &blocks),
            Action::TruncateLog { at: cut, hash } => self.truncate_log(at, life, cut, hash),
            Action::Event(said) => self.on_core_event(at, said),
            Action::Closed => {
                self.nodes[at].replica.disk.kill();
                self.end_process(at, ExitCause::Completed, "it exited normally");
            }
        }
    }

    /// Counts a primary that cannot remove a replica from the in-sync set, because no coordinator
    /// can record it. Its commits wait.
    fn count_blocked_removal(&mut self, at: usize, new: &outrigger_net::shard_config::ShardConfig) {
        let config = self.groups[self.nodes[at].group].config.as_ref();
        let drops = config.is_some_and(|config| {
            config.in_sync_set().any(|replica| !new.is_in_sync(replica))
                && new.epoch == config.epoch
        });
        if drops && !self.nodes[at].coordinator_link.is_open {
            self.counts.count_row(46);
        }
    }

    /// Records the boundaries of the blocks in a write.
    fn record_block_boundaries(&mut self, at: usize, io: &DiskOp) {
        let DiskOp::Write { file: FileId::Segment(_), parts, .. } = io else { return };
        let log = self.nodes[at].replica.identity.log;
        for part in parts {
            if let Ok(header) = BlockHeader::decode(part, log) {
                self.nodes[at].replica.shadow.add_boundary(header.lsn, header.hash_before);
            }
        }
    }

    pub(super) fn complete_dial(
        &mut self,
        from: usize,
        life: Life,
        link: LinkId,
        to: Option<usize>,
    ) {
        if !self.is_alive(from, life) {
            return;
        }
        let Some(to) = to else {
            self.counts.count("dials of an old name");
            return self.deliver(from, NodeInput::Core(Input::Closed(link)));
        };
        let (here, there) = (self.nodes[from].host, self.nodes[to].host);
        let passes = self.can_reach(here, there) && self.can_reach(there, here);
        let other = self.nodes[to].replica.life;
        let process = self.nodes[to].replica.process.as_mut().filter(|_| passes);
        match process.map(crate::shard_sim::node::Process::incoming_link) {
            Some(incoming) => {
                let ends = [
                    Endpoint { node: from, life, link, closed: false },
                    Endpoint { node: to, life: other, link: incoming, closed: false },
                ];
                self.network.connect(self.now, ends, &mut self.queue);
                self.deliver(from, NodeInput::Core(Input::Connected(link)));
            }
            None => self.deliver(from, NodeInput::Core(Input::Closed(link))),
        }
    }

    fn apply_blocks(&mut self, at: usize, life: Life, blocks: &[Block]) {
        let node = &self.nodes[at];
        let (group, slot, holds_lost_commits) =
            (node.group, node.slot, node.replica.shadow.holds_lost_commits);
        let Some(process) = node.replica.process.as_ref() else { return };
        let commit = process.core.commit();
        for block in blocks.iter().filter(|_| !holds_lost_commits) {
            let verdict = self.groups[group].checker.check_apply(
                slot,
                block.end(),
                block.hash_after(),
                commit,
            );
            self.record_verdict(group, verdict);
        }
        let Some(last) = blocks.last().map(Block::end) else { return };
        match self.nodes[at].replica.store.receive(blocks) {
            Ok(_) if holds_lost_commits => {}
            Ok(records) => {
                let verdict = self.groups[group].checker.record_applied(slot, &records);
                self.record_verdict(group, verdict);
            }
            Err(text) => self.record_violation(format!("p{at}: {text}")),
        }
        let micros = self.rng.range(50..2_000);
        self.schedule_in(micros, Event::Applied { at, life, to: last });
        let Some(process) = self.nodes[at].replica.process.as_mut() else { return };
        if !std::mem::replace(&mut process.is_checkpointing, true) {
            let micros = self.rng.range(10_000..1_500_000);
            self.schedule_in(micros, Event::Checkpoint { at, life });
        }
    }

    /// Completes the application of all records up to `to`.
    pub(super) fn on_applied(&mut self, at: usize, to: Lsn) {
        let (group, slot) = (self.nodes[at].group, self.nodes[at].slot);
        let holds_lost_commits = self.nodes[at].replica.shadow.holds_lost_commits;
        match self.nodes[at].replica.store.apply(to) {
            Ok(decided) if !holds_lost_commits => {
                let verdict = self.groups[group].checker.record_effects(slot, &decided);
                self.record_verdict(group, verdict);
            }
            Ok(_) => {}
            Err(text) => return self.record_violation(format!("p{at}: {text}")),
        }
        if group == 0 && !holds_lost_commits {
            self.on_catalog_applied(at);
        }
        self.deliver(at, NodeInput::Core(Input::Applied(to)));
        if group == 0 {
            let applied = coordinator::Input::Applied;
            self.deliver(at, NodeInput::Coordinator(CoordinatorInput::Coordinator(applied)));
        }
        // A replica with lost commits still shows records that were accepted as lost.
        if self.nodes[at].replica.is_serving() && !holds_lost_commits {
            let applied = self.nodes[at].replica.store.applied();
            self.groups[group].checker.record_visible(applied);
        }
        self.complete_applied(at);
    }

    pub(super) fn complete_checkpoint(&mut self, at: usize, life: Life) {
        if !self.is_alive(at, life) {
            return;
        }
        if let Some(process) = &mut self.nodes[at].replica.process {
            process.is_checkpointing = false;
        }
        match self.nodes[at].replica.store.write_checkpoint() {
            Ok(to) => self.deliver(at, NodeInput::Core(Input::Checkpointed(to))),
            Err(text) => self.record_violation(format!("p{at}: {text}")),
        }
    }

    fn truncate_log(&mut self, at: usize, life: Life, cut: Lsn, hash: Option<RunningHash>) {
        let node = &self.nodes[at];
        let (group, slot) = (node.group, node.slot);
        let (commit, applied) = (node.replica.shadow.commit, node.replica.store.applied());
        let verdict = self.groups[group].checker.check_truncation(slot, cut, commit, applied);
        self.record_verdict(group, verdict);
        if self.faults.chance(self.plan.crash_truncate_per_mille) && !self.healed {
            let after = self.faults.range(0..60);
            self.nodes[at].replica.disk.crash_after(after);
        }
        let (result, kept, verdict) = self.nodes[at].replica.truncate_log(cut, hash);
        self.record_verdict(group, verdict);
        if self.nodes[at].replica.disk.is_crashed() {
            self.trace(|| format!("p{at} crashes while it truncates its log"));
            self.counts.count_row(49);
            self.nodes[at].replica.shadow.truncate(cut);
            self.nodes[at].replica.disk.kill();
            return self.end_process(at, ExitCause::Interrupted, "signal 9");
        }
        self.nodes[at].replica.disk.crash_after(u64::MAX / 2);
        let micros = self.rng.range(100..30_000);
        self.schedule_in(micros, Event::LogTruncated { at, life, result: Box::new(result) });
        for (op, result) in kept {
            if self.is_alive(at, life) {
                self.deliver(at, NodeInput::Core(Input::Io(op, result)));
            }
        }
    }

    fn on_core_event(&mut self, at: usize, said: CoreEvent) {
        let (group, slot) = (self.nodes[at].group, self.nodes[at].slot);
        match said {
            CoreEvent::SteppedDown { sealed, .. } => {
                self.fail_pending_writes(at, sealed);
                self.set_coordinator_serving(at, None);
            }
            CoreEvent::SwitchedOver { epoch, at: end, to } => {
                self.counts.count("step-downs");
                let stepped_down = &mut self.nodes[at].replica.shadow.stepped_down_epoch;
                *stepped_down = epoch.number.max(*stepped_down);
                let Some(to) = self.node_of(to) else { return };
                let (from, to) = (&self.nodes[at].replica.shadow, &self.nodes[to].replica.shadow);
                let verdict = self.groups[group].checker.check_switchover((epoch, end), from, to);
                self.record_verdict(group, verdict);
                self.set_coordinator_serving(at, None);
            }
            CoreEvent::ForcedStepDown { epoch, .. } => {
                self.counts.count("step-downs for a replica that lacks commits");
                let stepped_down = &mut self.nodes[at].replica.shadow.stepped_down_epoch;
                *stepped_down = epoch.number.max(*stepped_down);
            }
            CoreEvent::Serving { epoch } => {
                let applied = self.nodes[at].replica.store.applied();
                let verdict = self.groups[group].checker.check_visible(slot, applied);
                self.record_verdict(group, verdict);
                self.set_coordinator_serving(at, Some(epoch));
            }
            CoreEvent::LogTruncated(_) => {
                self.counts.count("logs truncated");
                if group > 0 {
                    self.counts.count_row(48);
                }
            }
            CoreEvent::JoinedInSync { .. } => {
                self.counts.count("replicas that joined the in-sync set")
            }
            CoreEvent::LeftInSync { .. } => self.counts.count("replicas that left the in-sync set"),
            CoreEvent::NeedsBaseBackup { text, .. } => {
                self.counts.count("replicas that need a base backup");
                self.trace(|| format!("p{at}: {text}"));
                // The process of a mirror exits, so that the coordinator learns why it needs
                // recovery. A primary reports the same event about its mirrors.
                let process = self.nodes[at].replica.process.as_ref();
                let is_mirror = process.is_some_and(|it| it.core.role() == ReplicaRole::Mirror);
                if group > 0 && is_mirror {
                    self.nodes[at].replica.disk.kill();
                    self.nodes[at].replica.state = NodeState::Down;
                    self.end_process(
                        at,
                        ExitCause::Failed,
                        "exit status 2: it must be rebuilt from its primary",
                    );
                }
            }
            CoreEvent::Failed { text, .. } => {
                self.counts.count("failed disks");
                self.trace(|| format!("p{at} fails: {text}"));
                self.nodes[at].replica.disk.kill();
                self.nodes[at].replica.state = NodeState::Down;
                self.end_process(at, ExitCause::Failed, "exit status 2: its disk failed");
            }
            CoreEvent::ForeignNonce { ours, theirs } => {
                self.record_violation(format!(
                    "p{at}: one epoch number with two nonces, {ours:?} and {theirs:?}"
                ));
            }
            _ => {}
        }
    }
}

/// Returns whether an operation changes segment files or the control file.
const fn disk_activity(io: &DiskOp) -> Option<DiskActivity> {
    match io {
        DiskOp::Write { file: FileId::Control(_) | FileId::ControlNew, .. }
        | DiskOp::Sync(FileId::Control(_) | FileId::ControlNew)
        | DiskOp::Create(FileId::Control(_) | FileId::ControlNew)
        | DiskOp::Rename(FileId::ControlNew, _) => Some(DiskActivity::ControlFile),
        DiskOp::Create(_) | DiskOp::Rename(_, _) | DiskOp::Remove(_) | DiskOp::Zero { .. } => {
            Some(DiskActivity::SegmentFiles)
        }
        _ => None,
    }
}
