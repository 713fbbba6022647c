//! Generations of a shard (S11).
//!
//! Hosts that were named as lost may keep running, so several generations can commit at once. Each
//! has a checker of its own, which begins as a copy of its parent's. One guarantee links them: if a
//! survivor has acknowledged a record, and the old generation commits it at any time, the record is
//! in the log with which the new generation began.

use std::ops::Range;

use outrigger_net::ShardConfig;
use outrigger_replica::Identity;
use outrigger_replica::internals::generation::{
    AdmissionError, GenerationState, LogFilesError, PrimaryHistory, ReplicaReport, admit_log,
    fence_log,
};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{ClusterId, FileId, Lsn};

use super::node::Node;
use super::shard::Shard;
use super::{CLUSTER, ControlPlane, World};
use crate::checker::Shadow;
use crate::disk::SimDisk;

/// What a later generation has taken over, and what one of its survivors held at that time.
#[derive(Clone)]
pub(super) struct Inheritance {
    successor: ClusterId,
    chosen: Shadow,
    survivor: usize,
    held: Shadow,
}

impl Node {
    /// Returns the generation and the log that this survivor brings into a forced recovery.
    fn log_before(&self, successor: ClusterId) -> (ClusterId, &Shadow) {
        match self.fenced_logs.get(&successor) {
            // A later forced recovery has superseded this one, and keeps what was committed since.
            Some((parent, log)) if self.identity.cluster.is_later_than(successor) => (*parent, log),
            _ => (self.identity.cluster, &self.shadow),
        }
    }
}

impl<C: ControlPlane> World<C> {
    pub(crate) fn shard_in(&self, shard: usize, generation: ClusterId) -> &Shard {
        self.earlier_generations.get(&(shard, generation)).unwrap_or(&self.shards[shard])
    }

    pub(crate) fn shard_in_mut(&mut self, shard: usize, generation: ClusterId) -> &mut Shard {
        self.earlier_generations.get_mut(&(shard, generation)).unwrap_or(&mut self.shards[shard])
    }

    /// Returns whether a node has last run in the latest generation of its shard.
    pub(crate) fn is_of_latest_generation(&self, node: usize) -> bool {
        let node = &self.nodes[node];
        node.identity.cluster == self.shards[node.shard].generation
    }

    /// Returns the id in the control file of a node, if that can be read.
    pub(crate) fn label_of(&self, node: usize) -> Option<ClusterId> {
        if self.stats.fences == 0 {
            return Some(CLUSTER);
        }
        self.nodes[node].read_control().map(|control| control.identity.cluster)
    }

    /// Fences the files of a stopped replica, as its host does.
    pub(crate) fn fence_files(
        &mut self,
        node: usize,
        generation_state: &GenerationState,
    ) -> Result<ReplicaReport, LogFilesError> {
        self.stats.fences += 1;
        let rules = self.plan.rules;
        let report = self.with_files(node, |disk| fence_log(disk, generation_state, rules));
        self.trace(|| format!("n{node} is fenced: {report:?}"));

        // As at a start, the log may end in a write that the process never saw completed.
        if let Ok(ReplicaReport { generation, log: Some(log), .. }) = &report {
            let fenced = &mut self.nodes[node];
            fenced.shadow.add_boundary(log.history.end, log.history.hash);
            let parent = generation_state.last_fence().map_or(*generation, |fence| fence.parent);
            fenced.fenced_logs.insert(*generation, (parent, fenced.shadow.clone()));
        }
        report
    }

    /// Moves a stopped replica into the generation of the primary that has reported this history.
    pub(crate) fn admit_files(
        &mut self,
        node: usize,
        generation: ClusterId,
        primary: &PrimaryHistory,
    ) -> Result<(), AdmissionError> {
        let rules = self.plan.rules;
        let checkpointed = self.nodes[node].store.checkpoint();
        let source = self.node_of(primary.instance).unwrap_or(node);
        let log = self.nodes[source].identity.log;
        let assigned = Identity { cluster: generation, log, ..self.nodes[node].identity };
        let admitted =
            self.with_files(node, |disk| admit_log(disk, assigned, primary, checkpointed, rules));
        self.trace(|| format!("n{node} asks for its admission: {admitted:?}"));

        let end = match admitted {
            Ok(end) => end,
            Err(error) => {
                // The truncation may have happened, although a later write has failed.
                let shadow = &mut self.nodes[node].shadow;
                if matches!(error, AdmissionError::Files(_)) {
                    shadow.durable = Lsn::ZERO;
                    shadow.answered_epoch = 0;
                    shadow.stepped_down_epoch = 0;
                }
                let is_kept = matches!(error, AdmissionError::HasOtherCommits { .. });
                self.stats.kept_replicas += u64::from(is_kept);
                return Err(error);
            }
        };

        let shadow = &self.nodes[node].shadow;
        let committed = self.shard_of(node).checker.committed_prefix(shadow, shadow.durable);

        // If the primary's disk has forgotten commits, its partner cannot tell them from blocks that
        // never arrived there. It still has to keep their bytes.
        let is_misled =
            self.node_of(primary.instance).is_some_and(|it| self.nodes[it].was_rolled_back);
        let is_kept = is_misled && self.has_saved(node, end..committed);
        if end < committed && !shadow.holds_lost_commits && !is_kept {
            self.record_violation(format!(
                "n{node} is truncated at {end} for its return, although it has commits up to \
                 {committed}"
            ));
        }

        let hash_at_end = |node: usize| self.nodes[node].shadow.boundaries.get(&end);
        let hashes = hash_at_end(node).zip(hash_at_end(source));
        if end > primary.end || hashes.is_some_and(|(own, primary)| own != primary) {
            self.record_violation(format!(
                "n{node} is admitted with a log up to {end}, which is no prefix of its primary's"
            ));
        }

        self.stats.admissions += 1;
        self.move_to_generation(node, generation);
        let old = std::mem::take(&mut self.nodes[node].shadow);
        let shadow = &mut self.nodes[node].shadow;
        shadow.boundaries = old.boundaries;
        shadow.durable = old.durable;
        shadow.had_disk_errors = old.had_disk_errors;
        shadow.is_damaged = true;
        shadow.truncate(end);
        Ok(())
    }

    /// Returns whether a node has durably saved the blocks of this range, which ends with padding.
    fn has_saved(&self, node: usize, range: Range<Lsn>) -> bool {
        let disk = &self.nodes[node].disk;
        let is_of_range =
            |file: &FileId| matches!(file, FileId::Saved(at, _) if *at == range.start);
        let mut saved = disk.files().into_iter().filter(is_of_range);

        saved.any(|file| {
            let len = disk.durable_bytes(file).map_or(0, |bytes| bytes.len() as u64);
            len.next_multiple_of(PAGE_BYTES) >= range.end.since(range.start)
        })
    }

    fn with_files<T, E>(
        &mut self,
        node: usize,
        work: impl Fn(&mut SimDisk) -> Result<T, E>,
    ) -> Result<T, E> {
        let disk = &mut self.nodes[node].disk;
        *disk = disk.reopen();
        disk.set_immediate(true);

        let refusals = disk.refusals();
        let mut result = work(disk);
        if result.is_err() && disk.refusals() > refusals {
            // A node retries refused work until it succeeds, starting from whatever the first
            // attempt left behind.
            disk.set_refusals(0);
            result = work(disk);
        }

        disk.set_immediate(false);
        disk.kill();
        result
    }

    /// Notes that a generation begins with this configuration. `survivors` are the replicas whose
    /// commits it has to keep.
    pub(crate) fn start_generation(
        &mut self,
        shard: usize,
        generation: ClusterId,
        config: ShardConfig,
        survivors: &[usize],
    ) {
        let Some(primary) = self.node_of(config.primary) else { return };
        let (parent, log) = self.nodes[primary].log_before(generation);
        let fenced = self.nodes[primary].fenced_logs.get(&generation);
        let mut chosen = match config.epoch.number {
            // The shard begins empty, and its primary sets any old files aside.
            0 => Shadow::default(),
            _ => fenced.map_or(log, |(_, log)| log).clone(),
        };
        let end = config.replica(config.primary).map_or(Lsn::ZERO, |it| it.durable.lsn);
        chosen.truncate(end);

        // The fence syncs what a killed process has only written.
        chosen.durable = end;
        self.trace(|| format!("generation {generation} goes on with the log of n{primary}"));

        for &survivor in survivors {
            let (own, held) = self.nodes[survivor].log_before(generation);
            let held = held.clone();

            // Whatever a replica has from an earlier generation, or from before an accepted loss,
            // was given up at that time.
            if own >= parent && !held.holds_lost_commits {
                let chosen = chosen.clone();
                let inheritance = Inheritance { successor: generation, chosen, survivor, held };
                self.shard_in_mut(shard, own).inheritances.push(inheritance);
                self.check_inheritances(survivor);
                self.check_inheritances(primary);
            }
        }

        let parent = self.shard_in(shard, parent);
        let checker = parent.checker.inherited(&chosen);
        let has_lost = checker.committed_end() < parent.checker.committed_end();
        self.stats.lossy_generations += u64::from(has_lost);

        self.add_generation(shard, generation).checker = checker;
        self.record_config_in(shard, generation, 0, config);
    }

    /// Returns the shard in a generation, which is empty if it is new.
    pub(crate) fn add_generation(&mut self, shard: usize, generation: ClusterId) -> &mut Shard {
        let latest = &mut self.shards[shard];
        if self.earlier_generations.contains_key(&(shard, generation))
            || latest.generation == generation
        {
            return self.shard_in_mut(shard, generation);
        }

        let mut added = Shard::new(latest.id, latest.nodes.clone(), generation);
        added.commits = latest.commits;
        if generation > latest.generation {
            std::mem::swap(latest, &mut added);
        }
        self.earlier_generations.insert((shard, added.generation), added);
        self.shard_in_mut(shard, generation)
    }

    /// Moves a stopped replica to the checker of another generation.
    pub(crate) fn move_to_generation(&mut self, node: usize, generation: ClusterId) {
        if self.nodes[node].identity.cluster == generation {
            return;
        }

        // The old primary may still count what this replica has acknowledged.
        let shadow = self.nodes[node].shadow.clone();
        self.shard_of_mut(node).departed.insert(node, shadow);

        let moved = &mut self.nodes[node];
        moved.identity.cluster = generation;
        moved.shadow.rolled_back_from = Lsn::ZERO;
        moved.shadow.forgotten = None;
        let shard = moved.shard;
        self.add_generation(shard, generation);
    }

    /// Checks that the successors of a node's generation have all of its commits that a survivor
    /// held.
    pub(super) fn check_inheritances(&mut self, node: usize) {
        let Shard { checker, inheritances, .. } = self.shard_of(node);
        let broken =
            inheritances.iter().find_map(|Inheritance { successor, chosen, survivor, held }| {
                let kept = checker.committed_prefix(chosen, chosen.durable);
                let acknowledged = checker.committed_prefix(held, held.durable);
                (kept < acknowledged).then(|| {
                    format!(
                        "generation {successor} has the commits up to {kept}, but its survivor \
                     n{survivor} had those up to {acknowledged}"
                    )
                })
            });

        if let Some(violation) = broken {
            self.record_violation(violation);
        }
    }
}
