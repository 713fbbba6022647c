//! Repetition of the disk operations that the operating system has refused.
//!
//! A [refused](DiskError::Refused) operation has had no effect, and a disk may take any time and
//! complete operations in any order. So the state machine that started the operation is not told of
//! the refusal. To it, the operation is still in flight, and everything that must follow it waits.

use super::{DiskError, DiskOp, DiskOutput, OpId, Shortage};
use crate::lsn::Micros;

/// The operations in flight on a disk, kept so that refused ones can be submitted again. It has no
/// clock and does no I/O.
#[derive(Clone, Debug, Default)]
pub struct Retries {
    operations: Vec<Operation>,
}

#[derive(Clone, Debug)]
struct Operation {
    op: OpId,
    io: DiskOp,
    /// The last refusal. It stays during the next attempt, so that a status does not flicker.
    refusal: Option<DiskError>,
    /// `None` while the disk has the operation.
    retry_at: Option<Micros>,
}

impl Retries {
    /// Remembers an operation that is submitted for the first time.
    pub fn track(&mut self, op: OpId, io: &DiskOp) {
        self.operations.push(Operation { op, io: io.clone(), refusal: None, retry_at: None });
    }

    /// Takes note of a completion. Returns `true` if the operation will be repeated, and the
    /// completion must therefore be ignored.
    pub fn postpones(
        &mut self,
        now: Micros,
        op: OpId,
        result: &Result<DiskOutput, DiskError>,
    ) -> bool {
        let Some(index) = self.operations.iter().position(|operation| operation.op == op) else {
            return false;
        };

        let Err(fault @ DiskError::Refused { .. }) = result else {
            let completed = self.operations.remove(index);
            if completed.refusal.is_some() && self.refusal().is_none() {
                tracing::info!("the log's files can be opened again");
            }
            return false;
        };

        if self.refusal().is_none() {
            tracing::warn!(%fault, "the log waits until the operating system has resources again");
        }

        let operation = &mut self.operations[index];
        operation.refusal = Some(fault.clone());
        operation.retry_at = Some(now.plus(Shortage::RETRY_DELAY));
        true
    }

    /// Returns the operations to submit again now, in their original order.
    pub fn due(&mut self, now: Micros) -> impl Iterator<Item = (OpId, DiskOp)> {
        self.operations.iter_mut().filter_map(move |operation| {
            operation.retry_at.take_if(|at| now >= *at)?;
            Some((operation.op, operation.io.clone()))
        })
    }

    /// Returns when the next operation is [due](Self::due).
    #[must_use]
    pub fn deadline(&self) -> Option<Micros> {
        self.operations.iter().filter_map(|operation| operation.retry_at).min()
    }

    /// Returns why the oldest refused operation has not completed yet.
    #[must_use]
    pub fn refusal(&self) -> Option<&DiskError> {
        self.operations.iter().find_map(|operation| operation.refusal.as_ref())
    }

    /// Returns whether the disk has an operation, so that a completion will arrive.
    #[must_use]
    pub fn awaits_disk(&self) -> bool {
        self.operations.iter().any(|operation| operation.retry_at.is_none())
    }
}
