//! Safety checker of the simulators: the properties that hold in every run, under all simulated
//! faults.
//!
//! - A committed byte stays committed: at the same LSN, with the same running hash, in every later
//!   epoch.
//! - Each epoch has one nonce and one primary, and begins once.
//! - A commit is durable on a majority of the set that is recorded at that moment.
//! - A linearizable read sees everything that was committed before it arrived.
//! - Nothing above the commit LSN is applied. Nothing that was applied or committed is truncated.
//! - After a primary steps down (S9) it commits and serves nothing more in that epoch. Its commits
//!   are durable on the replica that takes over. The step-down survives a restart.
//! - The commit LSN of a process never moves back. After a restart a replica may know a lower
//!   commit LSN, but never a lower one than its control file. Only local reads can fall back then.
//!   A new primary shows at least what any serving replica has shown before.
//! - A flipped bit in a block that was recorded as durable is detected: the block is neither
//!   accepted nor truncated. A running replica that truncates its log reads it only from the
//!   segment of the last block that stays; the scrub or a restart must find earlier corruption.
//! - A named write takes effect at most once, however often it is sent, and identically on every
//!   replica. An acknowledged write exists. The reported status of a write stays true.
//!
//! The checker sees what no replica sees: the disk writes of all replicas and the register of the
//! configuration store. A running hash covers all bytes before it, so equal hashes mean equal logs.
//! The simulators check convergence themselves.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use outrigger_wal::{Epoch, Lsn, RecoveredLog, RunningHash};

use crate::effects::{AppliedRecord, WriteEffect, WriteId, WriteStatus};

/// A block that was durable and recorded as such before one of its bits flipped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CorruptBlock {
    pub(crate) start: Lsn,
    pub(crate) end: Lsn,
}

/// The end of the log that a disk has lost in a power cut, and the epoch in which that happened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forgotten {
    pub(crate) epoch: u64,
    pub(crate) end: Lsn,
    pub(crate) hash: RunningHash,
}

/// The log of one replica as its disk writes show it, independent of what the replica reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shadow {
    /// The running hash at each block boundary.
    pub(crate) boundaries: BTreeMap<Lsn, RunningHash>,
    pub(crate) durable: Lsn,
    /// The commit LSN that the running process knows.
    pub(crate) commit: Lsn,
    /// The number of the highest epoch that the replica accepted.
    pub(crate) epoch: u64,
    /// The highest epoch in which the replica answered a handshake. It must never accept a lower
    /// one.
    pub(crate) answered_epoch: u64,
    /// The number of the last epoch in which the replica stepped down.
    pub(crate) stepped_down_epoch: u64,
    /// The replica may hold commits that an operator has accepted as lost.
    pub(crate) holds_lost_commits: bool,
    /// The durable LSN before the disk was rolled back. Durable marks up to here no longer count.
    pub(crate) rolled_back_from: Lsn,
    /// Its disk was rolled back, and it has not caught up with a primary since.
    pub(crate) is_damaged: bool,
    /// The writes that its disk has lost, until some replica detects the loss.
    pub(crate) forgotten: Option<Forgotten>,
    pub(crate) corrupt_block: Option<CorruptBlock>,
    /// The disk failed operations. The replica may then refuse to start, but must not return wrong
    /// data.
    pub(crate) had_disk_errors: bool,
}

impl Shadow {
    /// Notes that the replica holds the log of a primary up to its end.
    pub(crate) const fn on_caught_up(&mut self) {
        self.is_damaged = false;
        self.forgotten = None;
    }

    /// Forgets everything after `end`.
    pub(crate) fn truncate(&mut self, end: Lsn) {
        self.boundaries.retain(|at, _| *at <= end);
        self.durable = self.durable.min(end);
        self.corrupt_block = self.corrupt_block.filter(|corruption| corruption.start < end);
    }

    /// Checks the result of a recovery: all durable bytes are present and unchanged. `truncate_at`
    /// is where the log was to be truncated, `durable_floor` the LSN up to which the durable mark
    /// of the control file counts. A corrupt block below that LSN must be neither accepted nor
    /// truncated, unless it is before `read_from`. Then it stays on record for the next recovery.
    pub(crate) fn check_recovered(
        &mut self,
        recovered_log: &RecoveredLog,
        read_from: Lsn,
        truncate_at: Option<Lsn>,
        durable_floor: Lsn,
    ) -> Verdict {
        let mut expected =
            truncate_at.map_or(self.durable, |truncate_at| truncate_at.min(self.durable));
        self.corrupt_block =
            self.corrupt_block.filter(|corruption| corruption.start >= recovered_log.start);

        if let Some(corruption) = self.corrupt_block.filter(|block| block.start >= read_from) {
            if corruption.start < recovered_log.end {
                return Err(format!(
                    "the block at {} has a flipped bit, but recovery accepted the log up to {}",
                    corruption.start, recovered_log.end
                ));
            }

            let must_remain =
                truncate_at.map_or(durable_floor, |truncate_at| truncate_at.min(durable_floor));
            if must_remain >= corruption.end {
                return Err(format!(
                    "the block at {} has a flipped bit and was truncated; the durable floor is \
                     {durable_floor} (truncation: {truncate_at:?})",
                    corruption.start
                ));
            }
            expected = expected.min(corruption.start);
        }

        if recovered_log.end < expected {
            return Err(format!(
                "the log ends at {} after recovery, but {expected} was durable (torn tail: {:?})",
                recovered_log.end, recovered_log.torn_tail
            ));
        }

        if self.boundaries.get(&recovered_log.end).is_some_and(|hash| *hash != recovered_log.hash) {
            return Err(format!(
                "the log ends at {} after recovery, with a different hash than was written",
                recovered_log.end
            ));
        }

        self.truncate(recovered_log.end);
        self.add_boundary(recovered_log.end, recovered_log.hash);
        self.durable = recovered_log.end;
        Ok(())
    }

    pub(crate) fn add_boundary(&mut self, at: Lsn, hash: RunningHash) {
        self.boundaries.insert(at, hash);
    }
}

/// The checker of one shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checker {
    /// Every block boundary of the committed log.
    committed: BTreeMap<Lsn, RunningHash>,
    committed_end: Lsn,
    /// The epoch of the latest commit.
    last_epoch: u64,
    epochs: BTreeMap<u64, (Epoch, usize)>,
    /// By epoch: the end of the log with which it began.
    began_at: BTreeMap<u64, Lsn>,
    records: BTreeMap<Lsn, u64>,
    /// The row and the value digest that each record wrote; `None` if the record had no effect.
    effects: BTreeMap<Lsn, Option<(Bytes, u64)>>,
    /// The LSN at which each named write took effect.
    write_positions: BTreeMap<WriteId, Lsn>,
    /// The status of each write as its client learned it: whether it took effect.
    client_answers: BTreeMap<WriteId, bool>,
    acked: BTreeMap<Lsn, u64>,
    /// The highest applied LSN of a serving replica, by the number of its epoch.
    visible_ends: BTreeMap<u64, Lsn>,
    /// By epoch: the end of the log when its primary stepped down.
    stepped_down_at: BTreeMap<u64, Lsn>,
    /// Commits that were accepted as lost. They count again if the next primary turns out to hold
    /// them.
    lost: LostHistory,
    /// The end of the retained log when a loss was last accepted.
    retained_end: Option<Lsn>,
    /// By the epoch in which a loss was accepted: the highest LSN that the administrator was told
    /// may be lost.
    announced_losses: BTreeMap<u64, Lsn>,
}

/// The checker's records of a part of the log that was accepted as lost.
#[derive(Clone, Debug, Default)]
struct LostHistory {
    committed: BTreeMap<Lsn, RunningHash>,
    records: BTreeMap<Lsn, u64>,
    effects: BTreeMap<Lsn, Option<(Bytes, u64)>>,
    write_positions: BTreeMap<WriteId, Lsn>,
    acked: BTreeMap<Lsn, u64>,
}

pub(crate) type Verdict = Result<(), String>;

impl Checker {
    /// Returns the end of the committed log.
    pub(crate) const fn committed_end(&self) -> Lsn {
        self.committed_end
    }

    /// Returns the end of the commits that were retained when a loss was last accepted.
    pub(crate) const fn retained_end(&self) -> Option<Lsn> {
        self.retained_end
    }

    /// Returns the digests of acknowledged writes by LSN.
    pub(crate) const fn acked(&self) -> &BTreeMap<Lsn, u64> {
        &self.acked
    }

    /// Checks a replica that has become primary.
    pub(crate) fn check_new_primary(
        &mut self,
        node: usize,
        epoch: Epoch,
        from: Lsn,
        shadow: &Shadow,
    ) -> Verdict {
        if let Some((other, other_node)) = self.epochs.get(&epoch.number) {
            return Err(format!(
                "node {node} became primary in epoch {epoch:?}, but node {other_node} already was in \
                 {other:?}"
            ));
        }

        self.epochs.insert(epoch.number, (epoch, node));
        self.began_at.insert(epoch.number, from);

        // A late promotion, after commits in a higher epoch, is harmless as long as it commits
        // nothing. `check_commit` verifies that.
        if epoch.number < self.last_epoch {
            return Ok(());
        }
        self.check_contains_committed(node, from, shadow)
    }

    /// Checks that the log of a replica up to `end` contains all commits.
    fn check_contains_committed(&self, node: usize, end: Lsn, shadow: &Shadow) -> Verdict {
        let Some(hash) = self.committed.get(&self.committed_end) else { return Ok(()) };
        if end < self.committed_end || shadow.boundaries.get(&self.committed_end) != Some(hash) {
            return Err(format!(
                "node {node} became primary at {end} without all commits up to {} (its hash there \
                 is {:?}, not {hash:?})",
                self.committed_end,
                shadow.boundaries.get(&self.committed_end)
            ));
        }
        Ok(())
    }

    /// Returns the number of the last epoch in which something was committed.
    pub(crate) const fn last_epoch(&self) -> u64 {
        self.last_epoch
    }

    /// Returns how much of the committed log a replica holds before `end`.
    pub(crate) fn committed_prefix(&self, shadow: &Shadow, end: Lsn) -> Lsn {
        let mut boundaries = self.committed.range(..=end).rev();
        let held = boundaries.find(|(at, hash)| shadow.boundaries.get(at) == Some(hash));
        held.map_or(Lsn::ZERO, |(at, _)| *at)
    }

    /// Checks a commit LSN that has risen to `to`. `members` is the recorded set.
    pub(crate) fn check_commit(
        &mut self,
        node: usize,
        to: Lsn,
        primary_epoch: Option<Epoch>,
        shadows: &[&Shadow],
        members: &[usize],
    ) -> Verdict {
        let shadow = shadows[node];
        let Some(hash) = shadow.boundaries.get(&to).copied() else {
            return Err(format!("node {node} commits {to}, which is no block boundary of its log"));
        };
        if let Some(known) = self.committed.get(&to) {
            return if *known == hash {
                Ok(())
            } else {
                Err(format!(
                    "node {node} commits {to} with hash {hash:?}, but {known:?} was committed there"
                ))
            };
        }

        if shadow.holds_lost_commits {
            return self.check_late_commit(node, to, primary_epoch);
        }
        if self.lost.committed.get(&to) == Some(&hash) {
            // This replica received the commit before the loss was accepted, so it is not lost
            // after all.
            self.commit_up_to(to, shadow);
            return Ok(());
        }

        if to <= self.committed_end {
            return Err(format!(
                "node {node} commits {to}, which is no boundary of the committed log"
            ));
        }
        let Some(epoch) = primary_epoch else {
            return Err(format!(
                "node {node} commits {to} without being primary; the known commit LSN is {}",
                self.committed_end
            ));
        };

        if self.epochs.get(&epoch.number) != Some(&(epoch, node)) {
            return Err(format!(
                "node {node} commits {to} in epoch {epoch:?}, in which it is not primary"
            ));
        }

        self.check_not_stepped_down(node, to, epoch)?;
        self.check_not_superseded(node, to, epoch)?;
        self.check_contains_committed(node, to, shadow)?;

        let has_held = |member: &&usize| {
            let other = shadows[**member];
            other.rolled_back_from >= to
                || (other.durable >= to && other.boundaries.get(&to) == Some(&hash))
        };
        let holders: Vec<_> = members.iter().filter(has_held).collect();
        if holders.len() * 2 <= members.len() {
            return Err(format!(
                "node {node} commits {to}, but of the members {members:?} only {holders:?} hold it"
            ));
        }

        self.commit_up_to(to, shadow);
        self.last_epoch = self.last_epoch.max(epoch.number);
        Ok(())
    }

    /// Checks a commit of a paused primary that does not know of a loss accepted meanwhile. The
    /// commit is lost too (S10), so it must lie within the announced loss. A primary that stepped
    /// down for the loss must not commit at all.
    fn check_late_commit(&self, node: usize, to: Lsn, primary_epoch: Option<Epoch>) -> Verdict {
        let Some(epoch) = primary_epoch else { return Ok(()) };
        let loss = self.announced_losses.range(epoch.number.saturating_add(1)..).next();
        if let Some((lost_in, announced_end)) = loss
            && to > *announced_end
        {
            return Err(format!(
                "node {node} commits {to} in {epoch:?}, but the loss accepted in epoch {lost_in} \
                 ends at {announced_end}"
            ));
        }
        self.check_not_stepped_down(node, to, epoch)
    }

    fn check_not_stepped_down(&self, node: usize, to: Lsn, epoch: Epoch) -> Verdict {
        match self.stepped_down_at.get(&epoch.number) {
            Some(at) if to > *at => {
                Err(format!("node {node} commits {to} in {epoch:?} after it stepped down at {at}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks a commit against the later epochs that have already begun. Without this check, a lost
    /// commit would be noticed only if one of those epochs went on to commit, and a better-informed
    /// replica can prevent that.
    fn check_not_superseded(&self, node: usize, to: Lsn, epoch: Epoch) -> Verdict {
        let mut later = self.began_at.range(epoch.number.saturating_add(1)..);
        match later.find(|(_, from)| **from < to) {
            Some((number, from)) => Err(format!(
                "node {node} commits {to} in {epoch:?}, but epoch {number} has begun at {from}"
            )),
            None => Ok(()),
        }
    }

    fn commit_up_to(&mut self, to: Lsn, shadow: &Shadow) {
        let new =
            shadow.boundaries.range((Bound::Excluded(self.committed_end), Bound::Included(to)));
        self.committed.extend(new.map(|(at, hash)| (*at, *hash)));
        self.committed_end = self.committed_end.max(to);
        self.restore_committed();
    }

    /// Restores records of commits that were accepted as lost and are committed after all. A
    /// replica that applied them before does not apply them again.
    fn restore_committed(&mut self) {
        let LostHistory { committed, records, effects, write_positions, acked } = &mut self.lost;
        // Only up to the divergence point: after it, two histories can have equal hashes by chance.
        let held = committed.iter().take_while(|(at, hash)| self.committed.get(at) == Some(hash));
        let Some(end) = held.map(|(at, _)| *at).last() else { return };

        committed.retain(|at, _| *at > end);
        write_positions.retain(|name, at| {
            let is_held = *at < end;
            if is_held {
                self.write_positions.entry(*name).or_insert(*at);
            }
            !is_held
        });

        move_below(end, records, &mut self.records);
        move_below(end, effects, &mut self.effects);
        move_below(end, acked, &mut self.acked);
    }

    /// Records a step-down that the primary reports itself or a mirror forwards.
    pub(crate) fn record_step_down(&mut self, node: usize, epoch: Epoch, at: Lsn) -> Verdict {
        let known = *self.stepped_down_at.entry(epoch.number).or_insert(at);
        if known != at {
            return Err(format!(
                "node {node} reports that it stepped down from {epoch:?} at {at}, but it was at \
                 {known}"
            ));
        }
        Ok(())
    }

    /// Checks a switchover at `at`: the log up to there contains all commits and is durable on the
    /// new primary. A paused primary may report its step-down after a later epoch has committed;
    /// nobody acts on that report.
    pub(crate) fn check_switchover(
        &self,
        epoch: Epoch,
        at: Lsn,
        from: &Shadow,
        to: &Shadow,
    ) -> Verdict {
        if self.last_epoch > epoch.number {
            return Ok(());
        }

        let is_complete = at >= self.committed_end
            && to.durable >= at
            && from.boundaries.get(&at) == to.boundaries.get(&at);
        if is_complete || to.rolled_back_from >= at {
            return Ok(());
        }

        Err(format!(
            "a switchover takes place at {at}, but {} is committed, and the new primary is durable \
             up to {}",
            self.committed_end, to.durable
        ))
    }

    /// Checks that a replica does not serve in an epoch that has ended by a step-down.
    pub(crate) fn check_serving_epoch(&self, node: usize, serving: Option<Epoch>) -> Verdict {
        match serving {
            Some(epoch) if self.stepped_down_at.contains_key(&epoch.number) => {
                Err(format!("node {node} serves in {epoch:?} after the primary stepped down"))
            }
            _ => Ok(()),
        }
    }

    /// Records a loss that is accepted in epoch `epoch`. The primary of the epoch `before` it has
    /// stepped down, or an administrator has fenced it.
    pub(crate) fn announce_loss(&mut self, epoch: u64, before: Epoch) {
        if let Some(at) = self.stepped_down_at.get(&before.number) {
            self.announced_losses.insert(epoch, *at);
        }
    }

    /// Records an accepted loss (S10). Records after `end`, or missing in the log of the next
    /// primary, no longer count as committed.
    pub(crate) fn record_loss(&mut self, end: Lsn, next: &Shadow) {
        // The hash must match at every boundary before, because two histories can have equal hashes
        // after their divergence point.
        let diverges = |(at, hash): &(&Lsn, &RunningHash)| {
            next.boundaries.get(at).is_some_and(|other| other != *hash)
        };
        let divergence = self.committed.iter().find(diverges).map_or(end, |(at, _)| end.min(*at));
        let common = self.committed.range(..=divergence).rev();
        let common = common.filter(|(at, hash)| next.boundaries.get(at) == Some(hash));
        let end = common.map(|(at, _)| *at).next().unwrap_or(Lsn::ZERO);
        self.retained_end = Some(end);

        let committed = self.committed.split_off(&Lsn(end.0.saturating_add(1)));
        self.committed_end = self.committed.last_key_value().map_or(Lsn::ZERO, |(at, _)| *at);
        let committed_end = self.committed_end;
        let (write_positions, kept) = std::mem::take(&mut self.write_positions)
            .into_iter()
            .partition(|(_, at)| *at >= committed_end);
        self.write_positions = kept;
        self.lost = LostHistory {
            committed,
            records: self.records.split_off(&committed_end),
            effects: self.effects.split_off(&committed_end),
            write_positions,
            acked: self.acked.split_off(&committed_end),
        };

        self.client_answers.retain(|name, _| self.write_positions.contains_key(name));
        for end in self.visible_ends.values_mut() {
            *end = committed_end.min(*end);
        }

        // A replica that is forced to become primary again restores the commits that an earlier
        // accepted loss gave up.
        if next.holds_lost_commits && next.commit > committed_end {
            self.commit_up_to(next.commit, next);
        }
    }

    /// Returns the checker of a generation that begins with this log (S11). The epochs of the old
    /// one say nothing about the new one's.
    pub(crate) fn inherited(&self, chosen: &Shadow) -> Self {
        let mut old = self.clone();

        // An accepted loss is based on what the register knew, and the log may hold more commits
        // than that.
        let lost = self.lost.committed.range(..=chosen.durable);
        let held = lost.take_while(|(at, hash)| chosen.boundaries.get(at) == Some(hash));
        if let Some((&end, _)) = held.last()
            && self.committed_prefix(chosen, end) == self.committed_end
        {
            old.commit_up_to(end, chosen);
        }
        old.record_loss(chosen.durable, chosen);

        let Self { committed, committed_end, records, effects, write_positions, acked, .. } = old;
        Self {
            committed,
            committed_end,
            records,
            effects,
            write_positions,
            acked,
            ..Self::default()
        }
    }

    /// Records what the readers of a serving replica can see.
    pub(crate) fn record_visible(&mut self, epoch: Epoch, applied: Lsn) {
        let end = self.visible_ends.entry(epoch.number).or_default();
        *end = applied.max(*end);
    }

    /// Checks that a replica that begins to serve shows at least what readers have seen up to its
    /// epoch. Later epochs do not count: a primary that was paused may begin after one has
    /// committed, and is then as stale as any primary that does not know yet that it is deposed.
    pub(crate) fn check_visible(&self, node: usize, epoch: Epoch, applied: Lsn) -> Verdict {
        let seen = self.visible_ends.range(..=epoch.number).map(|(_, end)| *end).max();
        if let Some(seen) = seen
            && applied < seen
        {
            return Err(format!(
                "node {node} serves with {applied} applied, but readers have seen {seen}"
            ));
        }
        Ok(())
    }

    /// Checks the commit LSN of a replica that was opened. It may be lower than before, but must
    /// name a commit.
    pub(crate) fn check_opened(&mut self, node: usize, commit: Lsn, shadow: &Shadow) -> Verdict {
        if commit == Lsn::ZERO || shadow.holds_lost_commits {
            return Ok(());
        }

        let hash = shadow.boundaries.get(&commit);
        let is_lost = hash.is_some() && self.lost.committed.get(&commit) == hash;
        if is_lost && commit > self.committed_end {
            // The replica holds more than the register knew when the loss was accepted.
            self.commit_up_to(commit, shadow);
            return Ok(());
        }
        if hash.is_none() || self.committed.get(&commit) != hash {
            return Err(format!(
                "node {node} opened with commit LSN {commit} ({hash:?}), but the committed log \
                 ends at {} ({:?})",
                self.committed_end,
                self.committed.get(&commit)
            ));
        }
        Ok(())
    }

    /// Checks a block that a replica passes to its store.
    pub(crate) fn check_apply(
        &self,
        node: usize,
        end: Lsn,
        hash: RunningHash,
        commit: Lsn,
    ) -> Verdict {
        if end > commit {
            return Err(format!("node {node} applies up to {end}, but the commit LSN is {commit}"));
        }
        if self.committed.get(&end) != Some(&hash) {
            return Err(format!(
                "node {node} applies a block that ends at {end} with hash {hash:?}, but {:?} was \
                 committed",
                self.committed.get(&end)
            ));
        }
        Ok(())
    }

    /// Checks that all replicas apply the same record at an LSN.
    pub(crate) fn record_applied(&mut self, node: usize, records: &[AppliedRecord]) -> Verdict {
        for AppliedRecord { lsn, digest } in records {
            if *self.records.entry(*lsn).or_insert(*digest) != *digest {
                return Err(format!(
                    "node {node} applies a different record at {lsn} than another replica"
                ));
            }
            if self.acked.get(lsn).is_some_and(|acked| acked != digest) {
                return Err(format!(
                    "node {node} applies a different record at {lsn} than was acknowledged"
                ));
            }
        }

        Ok(())
    }

    /// Checks which records took effect: the same on every replica, and each named write at most
    /// once.
    pub(crate) fn record_effects(&mut self, node: usize, decided: &[WriteEffect]) -> Verdict {
        for WriteEffect { lsn, write_id, effect } in decided {
            let known = self.effects.entry(*lsn).or_insert_with(|| effect.clone());
            if known != effect {
                return Err(format!(
                    "node {node} applies write {write_id:?} at {lsn} with effect {effect:?}, but \
                     another replica had {known:?}"
                ));
            }

            if effect.is_none() {
                continue;
            }

            let first = *self.write_positions.entry(*write_id).or_insert(*lsn);
            if first != *lsn {
                return Err(format!("write {write_id:?} took effect at {first} and at {lsn}"));
            }
            if self.client_answers.get(write_id) == Some(&false) {
                return Err(format!(
                    "write {write_id:?} takes effect at {lsn} after it was reported as refused"
                ));
            }
        }

        Ok(())
    }

    /// Checks the status of a write that a client received.
    pub(crate) fn check_write_status(
        &mut self,
        node: usize,
        shadow: &Shadow,
        write_id: WriteId,
        outcome: WriteStatus,
    ) -> Verdict {
        if shadow.holds_lost_commits {
            // The replica does not know of the accepted loss yet, so it reports the state before.
            return Ok(());
        }

        let applied = match outcome {
            WriteStatus::Applied => true,
            WriteStatus::Refused => false,
            WriteStatus::Unknown | WriteStatus::Forgotten => return Ok(()),
        };

        if self.write_positions.contains_key(&write_id) != applied {
            return Err(format!(
                "node {node} reports {outcome:?} for write {write_id:?}, which took effect at {:?}",
                self.write_positions.get(&write_id)
            ));
        }

        self.client_answers.insert(write_id, applied);
        Ok(())
    }

    /// Returns the digest of each row's value after all writes that took effect.
    pub(crate) fn rows(&self) -> BTreeMap<Bytes, u64> {
        self.effects.values().flatten().cloned().collect()
    }

    /// Checks a write that was acknowledged as committed.
    pub(crate) fn record_acknowledged(
        &mut self,
        node: usize,
        shadow: &Shadow,
        start: Lsn,
        end: Lsn,
        digest: u64,
    ) -> Verdict {
        if shadow.holds_lost_commits {
            // A late acknowledgement of a commit that was accepted as lost.
            return Ok(());
        }
        if end > self.committed_end {
            return Err(format!(
                "node {node} acknowledged {end}, but the commit LSN is {}",
                self.committed_end
            ));
        }

        if self.acked.insert(start, digest).is_some() {
            return Err(format!("node {node} acknowledged two writes at {start}"));
        }

        match self.records.get(&start) {
            Some(applied) if *applied != digest => Err(format!(
                "node {node} acknowledged a write at {start}, where a different one was applied"
            )),
            _ => Ok(()),
        }
    }

    /// Checks that a truncation at `to` removes nothing committed or applied.
    pub(crate) fn check_truncation(
        &self,
        node: usize,
        to: Lsn,
        commit: Lsn,
        applied: Lsn,
    ) -> Verdict {
        if to < commit || to < applied {
            return Err(format!(
                "node {node} truncates its log at {to}, but has committed up to {commit} and \
                 applied up to {applied}"
            ));
        }
        Ok(())
    }
}

/// Moves the entries below `end`, except those that the target already has.
fn move_below<T>(end: Lsn, from: &mut BTreeMap<Lsn, T>, to: &mut BTreeMap<Lsn, T>) {
    let rest = from.split_off(&end);
    for (at, value) in std::mem::replace(from, rest) {
        to.entry(at).or_insert(value);
    }
}
