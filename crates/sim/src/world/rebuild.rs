//! A rebuild: a stopped replica gets the store and the log of its primary.
//!
//! The production code decides whether the primary grants that, whether the replica accepts it as a
//! source, and what the new control file says. The transfer itself is a copy of the primary's disk.

use outrigger_replica::internals::{
    BackupGrant, ControlFile, OldStore, ReplicaCore, SessionInfo, Truncation, rebuilt_control,
    stale_source,
};
use outrigger_wal::FileId;
use outrigger_wal::internals::disk::DiskExt;

use super::node::{DiskSnapshot, Node, SEGMENT_BYTES, instance};
use super::{ControlPlane, World};
use crate::checker::Shadow;
use crate::disk::{FaultRates, SimDisk};

impl<C: ControlPlane> World<C> {
    /// Replaces the files of a stopped replica by those of `source`. Returns `false` if one of the two
    /// refuses. `is_log_intact`: the replica's log and control file are intact.
    pub fn rebuild_from(&mut self, node: usize, source: usize, is_log_intact: bool) -> bool {
        let Some(core) = self.core(source) else { return false };
        let Ok(grant) = core.grant_backup(instance(node)) else { return false };
        let readers_need = grant.readers_need;
        let BackupGrant { epoch, version, coordinator_epoch, commit, log_end, epochs, .. } = grant;
        let info = SessionInfo {
            log_start: core.log().start(),
            log_end,
            commit,
            segment_bytes: SEGMENT_BYTES,
            epoch,
            version,
            coordinator_epoch,
            epochs,
            ..SessionInfo::default()
        };

        self.check_retained(source, readers_need, "grants a base backup without");

        let old = self.nodes[node].read_control();
        let is_stale = |old| !matches!(stale_source(old, &info, self.plan.rules), Ok(None));
        if old.as_ref().is_some_and(is_stale) {
            return false;
        }
        let Some(copy) = self.take_snapshot(source) else { return false };

        // The copy has all that the source has written, so recovery removes what the backup lacks.
        let identity = self.nodes[node].identity;
        let mut control = rebuilt_control(identity, old.as_ref(), &info, is_log_intact);
        control.truncation = Some(Truncation { to: log_end, hash: None });

        self.trace(|| format!("n{node} is rebuilt from n{source}, up to {log_end}"));
        self.stats.rebuilds += 1;
        self.stats.rebuilds_without_loss += u64::from(!control.is_lost);
        let installed = self.nodes[node].install(copy, &control);
        self.heal_disk(&self.nodes[node].disk, self.nodes[node].host);
        self.record_verdict(installed.map_err(|error| format!("node {node}: {error}")));
        true
    }

    /// Returns whether the store of `source` is sound enough to replace that of `node` (S13).
    pub(crate) fn may_copy_store(&mut self, node: usize, source: usize) -> bool {
        if !self.core(source).is_some_and(ReplicaCore::is_store_corrupt) {
            return true;
        }

        let has_files = true;
        let node = &self.nodes[node];
        let old_store =
            OldStore::of(&mut node.copy_of_disk(), node.read_control().as_ref(), has_files);
        old_store.may_copy_corrupt_source(self.plan.rules)
    }

    /// Makes the control file of a stopped replica unreadable, so that it forgets its promise.
    pub fn destroy_control_file(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        node.remove_control();
        node.shadow.answered_epoch = 0;
    }
}

impl Node {
    pub(crate) fn read_control(&self) -> Option<ControlFile> {
        ControlFile::open(&mut self.copy_of_disk().blocking()).ok().map(|(_, control)| control)
    }

    /// Returns a faultless copy, so that reading does not disturb the disk of a running process.
    fn copy_of_disk(&self) -> SimDisk {
        let disk = self.disk.duplicate(0);
        disk.kill();

        let disk = disk.reopen();
        disk.set_faults(FaultRates::default());
        disk.set_refusals(0);
        disk.set_immediate(true);
        disk
    }

    fn remove_control(&self) {
        for slot in 0..2 {
            self.disk.remove_file(FileId::Control(slot));
        }
    }

    /// Takes over the files of another replica, up to the durable mark of `control`.
    fn install(&mut self, copy: DiskSnapshot, control: &ControlFile) -> Result<(), String> {
        let log_end = control.durable.lsn;
        let held = self.shadow.durable.max(self.shadow.rolled_back_from);
        self.shadow = Shadow {
            boundaries: copy.shadow.boundaries,
            durable: log_end,
            epoch: control.accepted_epoch().number,
            answered_epoch: self.shadow.answered_epoch,
            had_disk_errors: copy.shadow.had_disk_errors,
            is_damaged: control.is_lost || self.shadow.is_damaged,
            forgotten: self.shadow.forgotten.filter(|_| !control.is_lost),
            // The primary may still count what the replica has acknowledged, as far as the backup
            // contains it.
            rolled_back_from: held.min(log_end),
            ..Shadow::default()
        };
        self.store = copy.store;
        self.disk = copy.disk.reopen();
        self.remove_control();

        self.disk.set_immediate(true);
        let created = control.create(&mut self.disk.blocking());
        self.disk.set_immediate(false);
        created.map_err(|error| error.to_string())
    }
}
