//! The interface of the compared engines, and their list.

use std::error::Error;
use std::path::PathBuf;

use futures_util::future::BoxFuture;

use crate::accounts::{Accounts, Transfer};
use crate::{ours, raft};

/// Any error; it ends the run.
pub(crate) type AnyError = Box<dyn Error + Send + Sync>;

/// Three nodes in this process. Calls go to the leader.
pub(crate) trait Group: Send + Sync {
    /// Makes a transfer. It is durable on two nodes, and applied, when this returns.
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>>;

    /// Returns the accounts with all transfers that have returned.
    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>>;
}

type Starting = BoxFuture<'static, Result<Box<dyn Group>, AnyError>>;

/// An engine that can start a group.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// Whether one thread runs the writers and the nodes. Each engine has what is faster for it.
    pub(crate) is_single_threaded: bool,
    /// Starts a group in an empty directory, and waits until all nodes take part.
    pub(crate) start: fn(PathBuf) -> Starting,
}

/// All engines. The first one is the reference.
pub(crate) static ENGINES: &[Kind] = &[
    Kind {
        name: "outrigger",
        is_single_threaded: false,
        start: |dir| Box::pin(ours::start(dir, 2)),
    },
    Kind {
        name: "outrigger-3",
        is_single_threaded: false,
        start: |dir| Box::pin(ours::start(dir, 3)),
    },
    #[cfg(feature = "hiqlite")]
    Kind {
        name: "hiqlite",
        is_single_threaded: false,
        start: |dir| Box::pin(crate::sqlite::start(dir)),
    },
    Kind {
        name: "openraft",
        // Its core then finds the requests of all writers at once, and syncs them together.
        is_single_threaded: true,
        start: |dir| Box::pin(raft::start(dir)),
    },
];

/// Returns a loopback address that only this process uses.
pub(crate) fn host() -> String {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    format!("127.79.{high}.{low}")
}
