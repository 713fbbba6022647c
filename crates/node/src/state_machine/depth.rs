//! The limit on how deeply an embedder's value may be nested.
//!
//! Serde recurses once for each level, and a stack overflow aborts the process. A command that
//! caused one would do so on every replica, and again after each restart.

/// Each struct, enum, tuple, collection, newtype and `Some` is a level.
pub(super) const MAX_LEVELS: u32 = 1024;
/// Half the stack of an ordinary thread. Large types reach this before [`MAX_LEVELS`], above all in
/// a build without optimisation.
pub(super) const MAX_STACK_BYTES: usize = 1 << 20;
/// The stack is measured only below this level, so that ordinary values do not pay for it.
const UNMEASURED_LEVELS: u32 = 16;
/// The stack on which a refused value is dropped. Only the pages that are used take memory.
const DROP_STACK_BYTES: usize = 256 << 20;

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("it is nested too deeply, with more than {MAX_LEVELS} levels or 1 MiB of stack")]
pub(super) struct TooDeep;

/// How far a pass over a value has descended.
#[derive(Clone, Copy)]
pub(super) struct Depth {
    levels: u32,
    /// The position of the stack at the first level that was measured.
    first_position: usize,
}

impl Depth {
    pub(super) const TOP: Self = Self { levels: 0, first_position: 0 };

    #[inline]
    pub(super) fn descend(self) -> Result<Self, TooDeep> {
        let next = Self { levels: self.levels + 1, ..self };
        if self.levels < UNMEASURED_LEVELS { Ok(next) } else { next.checked() }
    }

    #[cold]
    #[inline(never)]
    fn checked(mut self) -> Result<Self, TooDeep> {
        let position = stack_position();
        if self.first_position == 0 {
            self.first_position = position;
        }

        // LIMIT: the stack of a node's threads.
        if self.levels > MAX_LEVELS || position.abs_diff(self.first_position) > MAX_STACK_BYTES {
            return Err(TooDeep);
        }
        Ok(self)
    }
}

/// Returns an address near the top of this thread's stack.
pub(super) fn stack_position() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}

/// Drops a value that may be too deep for the caller's stack, because dropping recurses too.
pub(super) fn drop_deep(value: Box<dyn Send>) {
    // If no thread can be started, a leak is better than an abort.
    let value = std::mem::ManuallyDrop::new(value);
    let dropping = std::thread::Builder::new()
        .stack_size(DROP_STACK_BYTES)
        .spawn(move || drop(std::mem::ManuallyDrop::into_inner(value)));

    if let Ok(Err(panic)) = dropping.map(std::thread::JoinHandle::join) {
        std::panic::resume_unwind(panic);
    }
}
