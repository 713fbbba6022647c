//! Ids of disk operations.

use outrigger_wal::internals::disk::OpId;

/// First operation id of the core itself. The log's operation ids lie below it.
const FIRST_CORE_OP: u64 = 1 << 62;
/// Each generation of the log gets its own range of operation ids, of this size.
const OPS_PER_LOG_GENERATION: u64 = 1 << 40;

/// Assigns ids to the disk operations that the core starts itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpIds(u64);

impl OpIds {
    pub(super) const fn new() -> Self {
        Self(FIRST_CORE_OP)
    }

    pub(super) const fn assign(&mut self) -> OpId {
        let op = OpId(self.0);
        self.0 = self.0.wrapping_add(1);
        op
    }
}

/// Returns the first operation id of a generation of the log.
pub(super) const fn first_log_op(generation: u64) -> OpId {
    // LIMIT: each truncation begins a generation, and one process has room for four million.
    debug_assert!(
        generation < FIRST_CORE_OP / OPS_PER_LOG_GENERATION,
        "the log's operation ids reach those of the core"
    );
    OpId(generation.saturating_mul(OPS_PER_LOG_GENERATION))
}
