//! Panics in the code of an embedder, which runs on the engine's threads.
//!
//! A thread that exited by a panic would leave a primary that commits and applies nothing. So each
//! call of a store, a configuration store or a listener goes through [`catch_panic`].

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Calls `run`, and turns a panic into an error. The caller must not use what `run` has changed.
///
/// # Errors
/// The message of the panic.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        if let Some(text) = panic.downcast_ref::<&str>() {
            (*text).to_owned()
        } else if let Some(text) = panic.downcast_ref::<String>() {
            text.clone()
        } else {
            "no message".to_owned()
        }
    })
}
