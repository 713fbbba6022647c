//! Flat-combining lock: the thread that holds it also does the work that other threads submit
//! meanwhile.
//!
//! A step that begins after a call of [`CombiningLock::drive`] sees everything that was done before
//! that call. The step runs on the calling thread or on the one that holds the lock. `drive` never
//! waits for the lock. The log and the runtime of a replica are both driven this way.

use crate::sync::{AtomicBool, Mutex, Ordering, fence};

/// A value that one thread at a time works on.
pub struct CombiningLock<T> {
    value: Mutex<T>,
    /// Whether there may be work that the thread with the lock has not seen.
    dirty: AtomicBool,
}

impl<T> CombiningLock<T> {
    /// Creates a free lock.
    pub fn new(value: T) -> Self {
        Self { value: Mutex::new(value), dirty: AtomicBool::new(false) }
    }

    /// Runs `step` on the value, or leaves that to the thread that holds the lock. `after`
    /// processes the result of each step once the lock is free.
    pub fn drive<R>(&self, mut step: impl FnMut(&mut T) -> R, mut after: impl FnMut(R)) {
        // A plain store would hide what other threads did before they set the flag.
        self.dirty.swap(true, Ordering::Release);
        loop {
            // Pairs with the fence below: either this thread gets the lock, or the thread that
            // holds it sees `dirty`.
            fence(Ordering::SeqCst);

            let Some(mut value) = self.value.try_lock() else { return };

            // ORDER: the flag is swapped and not only cleared, so that the step sees what was done
            // before the flag was set.
            self.dirty.swap(false, Ordering::AcqRel);

            let result = step(&mut value);
            drop(value);
            after(result);
            fence(Ordering::SeqCst);

            if !self.dirty.load(Ordering::Relaxed) {
                return;
            }
        }
    }

    /// Waits for the lock, and calls `look` with the value without running a step. If the returned
    /// flag is `true`, another thread has found the lock taken meanwhile, and the caller must call
    /// `drive`.
    pub fn visit<R>(&self, look: impl FnOnce(&mut T) -> R) -> (R, bool) {
        let result = look(&mut self.value.lock());
        // Pairs with the fence in `drive`: either the other thread got the lock, or this one sees
        // `dirty`.
        fence(Ordering::SeqCst);
        (result, self.dirty.load(Ordering::Relaxed))
    }
}
