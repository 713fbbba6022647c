//! The state of a simulated disk that its handles share: operations, files and names.
//!
//! An operation takes effect at one moment between its submission and its completion. A sync covers
//! exactly what had taken effect when it was submitted. [`super::crash`] handles crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::internals::disk::{DiskOp, DiskOutput, OpId};
use outrigger_wal::{Dir, DiskError, FileId, Micros, Shortage};

use super::file::{SimFile, Snapshot, pages};
use super::names::{Inode, Names};
use super::options::{OpKind, SimDiskOptions};
use super::trace::Trace;
use crate::rng::Rng;

pub(super) type Completion = (OpId, Result<DiskOutput, DiskError>);

/// The maximum length of a file: offsets are signed 64-bit numbers.
const MAX_FILE_BYTES: u64 = i64::MAX as u64;

/// An operation in flight.
#[derive(Clone)]
pub(super) struct PendingOp {
    pub(super) op: OpId,
    pub(super) io: DiskOp,
    due: Micros,
    /// The logical time of its submission.
    stamp: u64,
    pub(super) fails: bool,
    /// For a sync: the pages that it covers.
    snapshot: Option<(Inode, Snapshot)>,
    /// The submitter was already told that the disk is closed.
    pub(super) is_answered: bool,
}

/// The state that all handles of one disk share.
#[derive(Clone)]
pub(super) struct DiskState {
    pub(super) options: SimDiskOptions,
    pub(super) rng: Rng,
    /// Counts crashes. Handles of an earlier generation are closed.
    pub(super) generation: u64,
    /// The crash point was reached. No operation is executed until the caller ends the process.
    pub(super) crashed: bool,
    /// The number of accepted operations at which the disk crashes.
    pub(super) crash_at: Option<u64>,
    pub(super) operations: u64,
    pub(super) refusals: u64,
    now: Micros,
    stamp: u64,
    /// In the order of submission.
    pub(super) in_flight: Vec<PendingOp>,
    pub(super) completed: Vec<Completion>,
    pub(super) names: Names,
    pub(super) files: BTreeMap<Inode, SimFile>,
    next_inode: Inode,
    pub(super) foreign: BTreeSet<(Dir, String)>,
    /// The number of submitted operations of each kind.
    submitted: BTreeMap<OpKind, u64>,
    /// The numbers of the operations that must fail.
    scripted_faults: BTreeSet<(OpKind, u64)>,
    pub(super) trace: Trace,
}

impl DiskState {
    pub(super) fn new(options: SimDiskOptions) -> Self {
        Self {
            rng: Rng::new(options.seed).fork("disk"),
            options,
            generation: 0,
            crashed: false,
            crash_at: None,
            operations: 0,
            refusals: 0,
            now: Micros(0),
            stamp: 0,
            in_flight: Vec::new(),
            completed: Vec::new(),
            names: Names::default(),
            files: BTreeMap::new(),
            next_inode: 0,
            foreign: BTreeSet::new(),
            submitted: BTreeMap::new(),
            scripted_faults: BTreeSet::new(),
            trace: Trace::default(),
        }
    }

    /// Accepts an operation. Returns `false` if the disk is closed.
    pub(super) fn submit(&mut self, op: OpId, io: DiskOp) -> bool {
        if self.crashed {
            return false;
        }

        self.trace.add_submitted(self.now, op, &io);
        let crashes = self.crash_at.is_some_and(|at| self.operations >= at);
        if !crashes {
            self.operations += 1;
        }

        let pending = PendingOp {
            due: self.now.plus(self.latency(&io)),
            stamp: self.next_stamp(),
            fails: self.draw_fault(&io),
            snapshot: self.snapshot_for_sync(&io),
            is_answered: crashes,
            op,
            io,
        };
        self.in_flight.push(pending);
        self.crashed = crashes;
        !crashes
    }

    /// Answers [`DiskError::Closed`] to all operations in flight or not reaped yet.
    pub(super) fn answer_closed(&mut self, into: &mut Vec<Completion>) {
        into.extend(self.completed.drain(..).map(|(op, _)| (op, Err(DiskError::Closed))));
        for pending in &mut self.in_flight {
            if !pending.is_answered {
                pending.is_answered = true;
                into.push((pending.op, Err(DiskError::Closed)));
            }
        }
    }

    /// Completes the operations that are due.
    pub(super) fn advance(&mut self, now: Micros) {
        self.now = self.now.max(now);
        if self.crashed {
            return;
        }

        let now = self.now;
        let mut due: Vec<PendingOp> =
            self.in_flight.extract_if(.., |pending| pending.due <= now).collect();
        due.sort_by_key(|pending| (pending.due, pending.stamp));
        self.complete(due);
    }

    /// Completes all operations in random order.
    pub(super) fn complete_all(&mut self) {
        let mut all = std::mem::take(&mut self.in_flight);
        self.rng.shuffle(&mut all);
        self.complete(all);
    }

    pub(super) fn next_due(&self) -> Option<Micros> {
        if self.crashed {
            return None;
        }
        self.in_flight.iter().map(|pending| pending.due).min()
    }

    fn complete(&mut self, due: Vec<PendingOp>) {
        for pending in due {
            let op = pending.op;
            let result = match self.draw_refusal(&pending) {
                Some(refusal) => Err(refusal),
                None if pending.fails => self.execute_failing(pending),
                None => self.execute(pending),
            };
            self.trace.add_completed(self.now, op, &result);
            self.completed.push((op, result));
        }
    }

    /// Makes the n-th operation of a kind from now on fail; 1 is the next one.
    pub(super) fn fail_nth(&mut self, kind: OpKind, nth: u64) {
        let so_far = self.submitted.get(&kind).copied().unwrap_or(0);
        self.scripted_faults.insert((kind, so_far.saturating_add(nth)));
    }

    pub(super) fn clear_scripted_faults(&mut self) -> bool {
        !std::mem::take(&mut self.scripted_faults).is_empty()
    }

    pub(super) fn file(&self, name: FileId) -> Option<&SimFile> {
        self.files.get(&self.names.find(name)?)
    }

    pub(super) fn file_mut(&mut self, name: FileId) -> Option<&mut SimFile> {
        self.files.get_mut(&self.names.find(name)?)
    }

    pub(super) fn add_file(&mut self, file: SimFile) -> Inode {
        let inode = self.next_inode;
        self.next_inode += 1;
        self.files.insert(inode, file);
        inode
    }

    /// Removes files that have no name, now or after a crash.
    pub(super) fn remove_unnamed_files(&mut self) {
        let live = self.names.live();
        self.files.retain(|inode, _| live.contains(inode));
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.names
            .seen()
            .filter_map(|(_, inode)| self.files.get(&inode))
            .map(|file| page_up(file.cache().len()))
            .fold(0, u64::saturating_add)
    }

    fn next_stamp(&mut self) -> u64 {
        self.stamp += 1;
        self.stamp
    }

    fn latency(&mut self, io: &DiskOp) -> Duration {
        let latency = &self.options.latency;
        let range = match io {
            DiskOp::Write { dsync: true, .. } | DiskOp::Sync(_) | DiskOp::SyncDir(_) => {
                &latency.sync_micros
            }
            DiskOp::Write { .. } | DiskOp::Zero { .. } | DiskOp::Allocate { .. } => {
                &latency.write_micros
            }
            DiskOp::Read { .. } | DiskOp::ReadDevice { .. } | DiskOp::Len(_) | DiskOp::List(_) => {
                &latency.read_micros
            }
            DiskOp::Create(_) | DiskOp::Rename(..) | DiskOp::Remove(_) => &latency.name_micros,
        };

        let usual = self.rng.micros(range.clone());
        if self.rng.chance_per_mille(latency.slow_per_mille) {
            return usual + self.rng.micros(latency.slow_micros.clone());
        }
        usual
    }

    fn draw_fault(&mut self, io: &DiskOp) -> bool {
        let Some(kind) = OpKind::of(io) else {
            return false;
        };
        let count = self.submitted.entry(kind).or_default();
        *count += 1;
        let scripted = self.scripted_faults.remove(&(kind, *count));
        scripted || self.rng.chance_per_mille(self.options.faults.of(kind))
    }

    /// A real disk closes idle files, so any operation on a file's contents may have to open it.
    fn draw_refusal(&mut self, pending: &PendingOp) -> Option<DiskError> {
        let per_mille = self.options.refusal_per_mille;
        if per_mille == 0 {
            return None;
        }

        let file = match pending.io {
            DiskOp::Write { file, .. }
            | DiskOp::Zero { file, .. }
            | DiskOp::Allocate { file, .. }
            | DiskOp::Read { file, .. }
            | DiskOp::ReadDevice { file, .. }
            | DiskOp::Sync(file)
            | DiskOp::Create(file) => file.name(),
            DiskOp::List(dir) | DiskOp::SyncDir(dir @ Dir::Saved) => format!("{dir:?}"),
            DiskOp::SyncDir(_) | DiskOp::Rename(..) | DiskOp::Remove(_) | DiskOp::Len(_) => {
                return None;
            }
        };
        if !self.rng.chance_per_mille(per_mille) {
            return None;
        }

        self.refusals += 1;
        Some(DiskError::Refused { file, operation: "open", shortage: Shortage::Descriptors })
    }

    fn snapshot_for_sync(&self, io: &DiskOp) -> Option<(Inode, Snapshot)> {
        let DiskOp::Sync(name) = io else { return None };
        let inode = self.names.find(*name)?;
        Some((inode, self.files.get(&inode)?.snapshot()))
    }

    pub(super) fn execute(&mut self, pending: PendingOp) -> Result<DiskOutput, DiskError> {
        let PendingOp { io, stamp, snapshot, .. } = pending;
        match io {
            DiskOp::Write { file, at, parts, dsync } => {
                let bytes = join(&parts);
                self.check_space(file, "write", at, bytes.len() as u64)?;
                let per_mille = self.options.writeback_per_mille;
                let mut rng = self.rng.clone();
                let target = self.find_mut(file)?;

                if dsync {
                    target.write_durably(at, &bytes, stamp);
                } else {
                    target.write_back(pages(at, bytes.len() as u64), per_mille, &mut rng);
                    target.write(at, &bytes, stamp);
                }
                self.rng = rng;
            }
            DiskOp::Zero { file, at, len } => {
                self.check_space(file, "zero", at, len)?;
                self.find_mut(file)?.zero(at, len, stamp);
            }
            DiskOp::Allocate { file, at, len } => self.allocate(file, at, len, stamp)?,
            DiskOp::Sync(file) => {
                let (inode, snapshot) = snapshot.ok_or_else(|| not_found(file))?;
                if let Some(file) = self.files.get_mut(&inode) {
                    file.synced(snapshot);
                }
            }
            DiskOp::Read { file, at, len } => {
                let target = self.file(file).ok_or_else(|| not_found(file))?;
                let bytes = target.read(at, u64::from(len));
                return bytes.map(DiskOutput::Bytes).ok_or_else(|| io_error(file.name(), "read"));
            }
            DiskOp::ReadDevice { file, at, len } => {
                let target = self.file(file).ok_or_else(|| not_found(file))?;
                let bytes = target.read_device(at, u64::from(len));
                return bytes.map(DiskOutput::Bytes).ok_or_else(|| io_error(file.name(), "read"));
            }
            DiskOp::Create(file) => self.create(file, stamp)?,
            DiskOp::Rename(from, to) => self.rename(from, to, stamp)?,
            DiskOp::Remove(file) => self.names.remove(file, stamp),
            DiskOp::SyncDir(dir) => {
                self.names.sync(dir, stamp);
                self.remove_unnamed_files();
            }
            DiskOp::Len(file) => {
                return Ok(DiskOutput::Len(self.file(file).map(|file| file.cache().len())));
            }
            DiskOp::List(dir) => return Ok(self.list(dir)),
        }

        Ok(DiskOutput::Done)
    }

    /// Executes a failing operation: nothing of it, or a part, takes effect.
    pub(super) fn execute_failing(&mut self, pending: PendingOp) -> Result<DiskOutput, DiskError> {
        let stamp = pending.stamp;
        match pending.io {
            DiskOp::Write { file, at, parts, dsync } => {
                let bytes = join(&parts);
                let part = self.rng.below(bytes.len() as u64 + 1);
                let begun = bytes.slice(..usize::try_from(part).unwrap_or(0));
                self.check_space(file, "write", at, part)?;

                let mut rng = self.rng.clone();
                let target = self.find_mut(file)?;
                target.write(at, &begun, stamp);
                if dsync {
                    target.fail_sync(pages(at, part), &mut rng);
                }

                self.rng = rng;
                Err(io_error(file.name(), "write"))
            }
            DiskOp::Zero { file, at, len } | DiskOp::Allocate { file, at, len } => {
                let part = self.rng.below(len.saturating_add(1));
                self.check_space(file, "zero", at, part)?;
                self.find_mut(file)?.zero(at, part, stamp);
                Err(io_error(file.name(), "zero"))
            }
            DiskOp::Sync(file) => {
                let mut rng = self.rng.clone();
                self.find_mut(file)?.fail_sync(0..u64::MAX, &mut rng);
                self.rng = rng;
                Err(io_error(file.name(), "sync"))
            }
            DiskOp::SyncDir(dir) => {
                self.names.fail_sync(dir, stamp, &mut self.rng);
                self.remove_unnamed_files();
                Err(io_error(format!("{dir:?}"), "sync of the directory"))
            }
            DiskOp::Read { file, .. } | DiskOp::ReadDevice { file, .. } | DiskOp::Len(file) => {
                Err(io_error(file.name(), "read"))
            }
            DiskOp::Create(file) => Err(io_error(file.name(), "create")),
            DiskOp::Rename(file, _) => Err(io_error(file.name(), "rename")),
            DiskOp::Remove(file) => Err(io_error(file.name(), "remove")),
            DiskOp::List(dir) => Err(io_error(format!("{dir:?}"), "list")),
        }
    }

    /// Applies the part of an operation that reached the page cache before a crash.
    pub(super) fn execute_partly(&mut self, pending: PendingOp) {
        let stamp = pending.stamp;
        match pending.io {
            DiskOp::Write { file, at, parts, .. } => {
                let bytes = join(&parts);
                let part = self.rng.below(bytes.len() as u64 + 1);
                let begun = bytes.slice(..usize::try_from(part).unwrap_or(0));
                if self.check_space(file, "write", at, part).is_ok()
                    && let Ok(target) = self.find_mut(file)
                {
                    target.write(at, &begun, stamp);
                }
            }
            DiskOp::Zero { file, at, len } | DiskOp::Allocate { file, at, len } => {
                let part = self.rng.below(len.saturating_add(1));
                if self.check_space(file, "zero", at, part).is_ok()
                    && let Ok(target) = self.find_mut(file)
                {
                    target.zero(at, part, stamp);
                }
            }
            DiskOp::Sync(file) => {
                let mut rng = self.rng.clone();
                if let Ok(target) = self.find_mut(file) {
                    target.write_back(0..u64::MAX, 500, &mut rng);
                }
                self.rng = rng;
            }
            _ => {}
        }
    }

    /// Like `fallocate` on ext4, this keeps what it got when the disk fills up. A later write whose
    /// extent is not converted before a power cut reads as zeros again, like any lost page.
    fn allocate(&mut self, file: FileId, at: u64, len: u64, stamp: u64) -> Result<(), DiskError> {
        let result = self.check_space(file, "allocate", at, len);
        let len = match (&result, self.options.capacity_bytes) {
            (Ok(()), _) => len,
            (Err(DiskError::NoSpace { .. }), Some(capacity)) => {
                capacity.saturating_sub(self.used_bytes()) / PAGE_BYTES * PAGE_BYTES
            }
            (Err(_), _) => return result,
        };

        let target = self.find_mut(file)?;
        assert_eq!(at, target.cache().len(), "an allocation would leave old bytes, or a hole");
        target.zero(at, len, stamp);
        result
    }

    fn create(&mut self, name: FileId, stamp: u64) -> Result<(), DiskError> {
        if let Some(file) = self.file_mut(name) {
            file.empty();
            return Ok(());
        }
        if self.options.capacity_bytes.is_some_and(|capacity| self.used_bytes() >= capacity) {
            return Err(DiskError::NoSpace { file: name.name(), operation: "create" });
        }

        let inode = self.add_file(SimFile::default());
        self.names.set(name, inode, stamp);
        Ok(())
    }

    fn rename(&mut self, from: FileId, to: FileId, stamp: u64) -> Result<(), DiskError> {
        if from.dir() != to.dir() {
            let cause = format!("{to} is in another directory");
            return Err(DiskError::Failed { file: from.name(), operation: "rename", cause });
        }

        let inode = self.names.find(from).ok_or_else(|| not_found(from))?;
        if from != to {
            self.names.set(to, inode, stamp);
        }
        Ok(())
    }

    fn list(&self, dir: Dir) -> DiskOutput {
        DiskOutput::Files {
            ours: self
                .names
                .seen()
                .map(|(name, _)| name)
                .filter(|name| name.dir() == dir)
                .collect(),
            foreign: self
                .foreign
                .iter()
                .filter(|(parent, _)| *parent == dir)
                .map(|(_, name)| name.clone())
                .collect(),
        }
    }

    fn find_mut(&mut self, name: FileId) -> Result<&mut SimFile, DiskError> {
        self.file_mut(name).ok_or_else(|| not_found(name))
    }

    /// Fails if a write ends beyond the largest offset or does not fit on the disk.
    fn check_space(
        &self,
        name: FileId,
        operation: &'static str,
        at: u64,
        len: u64,
    ) -> Result<(), DiskError> {
        let file = self.file(name).ok_or_else(|| not_found(name))?;
        let Some(end) = at.checked_add(len).filter(|end| *end <= MAX_FILE_BYTES) else {
            let cause = "the write would end beyond the largest file offset".to_owned();
            return Err(DiskError::Failed { file: name.name(), operation, cause });
        };
        let Some(capacity) = self.options.capacity_bytes else {
            return Ok(());
        };

        let growth = page_up(end).saturating_sub(page_up(file.cache().len()));
        if growth > 0 && growth > capacity.saturating_sub(self.used_bytes()) {
            return Err(DiskError::NoSpace { file: name.name(), operation });
        }
        Ok(())
    }
}

fn join(parts: &[Bytes]) -> Bytes {
    match parts {
        [part] => part.clone(),
        parts => parts.concat().into(),
    }
}

fn page_up(len: u64) -> u64 {
    len.div_ceil(PAGE_BYTES).saturating_mul(PAGE_BYTES)
}

fn not_found(file: FileId) -> DiskError {
    DiskError::NotFound { file: file.name() }
}

fn io_error(file: String, operation: &'static str) -> DiskError {
    DiskError::Failed { file, operation, cause: "simulated input/output error".to_owned() }
}
