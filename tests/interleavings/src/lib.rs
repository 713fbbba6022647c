//! Concurrency tests of the log's lock-free protocols. They compile the production source files
//! with synchronization types that a checker controls.
//!
//! By default [loom](https://docs.rs/loom) tries every interleaving, including the effects of weak
//! memory. With the feature `shuttle`, many more threads run in random order.
#![cfg(test)]
#![expect(dead_code, reason = "the tests do not use every function of these files")]

mod error {
    //! The error type of the log.
    pub(crate) use outrigger_wal::Error;
}
#[cfg(not(feature = "shuttle"))]
mod every_order;
mod lsn {
    //! The LSN type of the log.
    pub(crate) use outrigger_wal::Lsn;
    pub(crate) use outrigger_wal::internals::PAGE_BYTES;
}
#[path = "../../../crates/wal/src/wal/combining_lock.rs"]
#[expect(unreachable_pub, reason = "public in its own crate")]
mod combining_lock;
#[cfg(feature = "shuttle")]
mod random_order;
mod sync;
#[path = "../../../crates/wal/src/watermark/mod.rs"]
#[expect(unreachable_pub, reason = "public in its own crate")]
mod watermark;
