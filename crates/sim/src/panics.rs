//! Turns a panic, such as that of a broken invariant, into the failure of one seed.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Returns the result of a run, or the description of its panic. The panic hook has printed the
/// place by then.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    // A run owns its whole world, so no state that a panic leaves inconsistent is used again.
    catch_unwind(AssertUnwindSafe(run)).map_err(|payload| {
        let message = match payload.downcast_ref::<String>() {
            Some(message) => message.as_str(),
            None => payload.downcast_ref::<&str>().copied().unwrap_or("no message"),
        };
        format!("the run panicked: {message}")
    })
}
