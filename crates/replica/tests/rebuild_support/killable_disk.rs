//! Test support: a disk whose process can be killed at any operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use outrigger_wal::DiskError;
use outrigger_wal::internals::disk::{Disk, DiskOp, DiskOutput, MemoryDisk, OpId};

/// Number of operations that a process still performs before it is killed.
#[derive(Clone)]
pub struct Fuse(Arc<AtomicI64>);

impl Fuse {
    pub fn of(operations: i64) -> Self {
        Self(Arc::new(AtomicI64::new(operations)))
    }

    pub fn consume(&self) -> Result<(), DiskError> {
        if self.0.fetch_sub(1, Ordering::Relaxed) > 0 { Ok(()) } else { Err(DiskError::Closed) }
    }

    pub fn is_used_up(&self) -> bool {
        self.0.load(Ordering::Relaxed) < 0
    }
}

/// A disk that does nothing after its process is killed.
#[derive(Clone)]
pub struct KillableDisk {
    pub disk: MemoryDisk,
    pub fuse: Fuse,
    pub refused: Vec<OpId>,
}

impl Disk for KillableDisk {
    fn submit(&mut self, op: OpId, io: DiskOp) {
        let reads = matches!(io, DiskOp::Read { .. } | DiskOp::Len(_) | DiskOp::List(_));
        if !reads && self.fuse.consume().is_err() || self.fuse.is_used_up() {
            self.refused.push(op);
        } else {
            self.disk.submit(op, io);
        }
    }

    fn reap(
        &mut self,
        wait: Option<Duration>,
        done: &mut Vec<(OpId, Result<DiskOutput, DiskError>)>,
    ) {
        done.extend(self.refused.drain(..).map(|op| (op, Err(DiskError::Closed))));
        self.disk.reap(wait, done);
    }
}
