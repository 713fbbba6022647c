//! Catches panics in embedder code that runs on the replica's threads.
//!
//! An uncaught panic would kill one thread, and leave behind a primary that looks alive but makes
//! no progress. Every call into a store, a configuration store or a listener therefore goes through
//! [`catch_panic`].

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Calls `run`, and turns a panic into an error. The caller must not use what `run` has changed.
///
/// # Errors
/// `run` has panicked.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|payload| {
        let message = if let Some(text) = payload.downcast_ref::<&str>() {
            (*text).to_owned()
        } else if let Some(text) = payload.downcast_ref::<String>() {
            text.clone()
        } else {
            "no message".to_owned()
        };
        Panic { message }
    })
}

/// A panic that was caught in your code. It is displayed as its message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Panic {
    message: String,
}
