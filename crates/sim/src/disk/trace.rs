//! A running hash of all disk operations, to compare two runs of one seed. It is not cryptographic.

use outrigger_wal::internals::disk::{DiskOp, DiskOutput, OpId};
use outrigger_wal::{Dir, DiskError, FileId, Micros};

use crate::rng::mix;

/// The hash so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Trace(u64);

impl Trace {
    pub(super) const fn hash(self) -> u64 {
        self.0
    }

    pub(super) const fn add(&mut self, value: u64) {
        self.0 = mix(self.0.rotate_left(5) ^ value);
    }

    pub(super) fn add_bytes(&mut self, bytes: &[u8]) {
        self.add(bytes.len() as u64);
        self.add(u64::from(crc32fast::hash(bytes)));
    }

    pub(super) fn add_submitted(&mut self, now: Micros, op: OpId, io: &DiskOp) {
        self.add(now.0);
        self.add(op.0);
        match io {
            DiskOp::Write { file, at, parts, dsync } => {
                self.add_file(1 + u64::from(*dsync), *file);
                self.add(*at);
                for part in parts {
                    self.add_bytes(part);
                }
            }
            DiskOp::Zero { file, at, len } | DiskOp::Allocate { file, at, len } => {
                self.add_file(3, *file);
                self.add(*at);
                self.add(*len);
            }
            DiskOp::Sync(file) => self.add_file(4, *file),
            DiskOp::Read { file, at, len } => {
                self.add_file(5, *file);
                self.add(*at);
                self.add(u64::from(*len));
            }
            DiskOp::ReadDevice { file, at, len } => {
                self.add_file(13, *file);
                self.add(*at);
                self.add(u64::from(*len));
            }
            DiskOp::Create(file) => self.add_file(6, *file),
            DiskOp::Rename(from, to) => {
                self.add_file(7, *from);
                self.add_file(8, *to);
            }
            DiskOp::Remove(file) => self.add_file(9, *file),
            DiskOp::SyncDir(dir) => self.add_dir(10, *dir),
            DiskOp::Len(file) => self.add_file(11, *file),
            DiskOp::List(dir) => self.add_dir(12, *dir),
        }
    }

    pub(super) fn add_completed(
        &mut self,
        now: Micros,
        op: OpId,
        result: &Result<DiskOutput, DiskError>,
    ) {
        self.add(now.0);
        self.add(op.0);
        match result {
            Ok(DiskOutput::Done) => self.add(1),
            Ok(DiskOutput::Bytes(bytes)) => self.add_bytes(bytes),
            Ok(DiskOutput::Len(len)) => self.add(len.map_or(0, |len| len.wrapping_add(1))),
            Ok(DiskOutput::Files { ours, foreign }) => {
                for file in ours {
                    self.add_file(2, *file);
                }
                foreign.iter().for_each(|name| self.add_bytes(name.as_bytes()));
            }
            Err(fault) => self.add_bytes(fault.to_string().as_bytes()),
        }
    }

    fn add_file(&mut self, kind: u64, file: FileId) {
        self.add(kind);
        self.add_bytes(file.name().as_bytes());
    }

    const fn add_dir(&mut self, kind: u64, dir: Dir) {
        self.add(kind);
        self.add(match dir {
            Dir::Log => 0,
            Dir::Saved => 1,
            Dir::Instance => 2,
        });
    }
}
