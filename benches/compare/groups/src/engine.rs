//! The interface of the compared engines, and their list.

use std::error::Error;
use std::path::PathBuf;

use futures_util::future::BoxFuture;

use crate::accounts::{Accounts, Transfer};
use crate::raft::{self, DirectLog, LogStore};
use crate::table::Table;
use crate::{ours, ours_sqlite};

/// Any error; it ends the run.
pub(crate) type AnyError = Box<dyn Error + Send + Sync>;

/// Which of three nodes this process runs. The first one becomes the leader.
pub(crate) struct Place {
    /// Empty, and only for this node.
    pub(crate) dir: PathBuf,
    /// The loopback address of all three.
    pub(crate) host: String,
    pub(crate) number: usize,
}

impl Place {
    pub(crate) const NODES: usize = 3;

    pub(crate) const fn is_leader(&self) -> bool {
        self.number == 0
    }

    pub(crate) fn addresses(&self, first_port: usize) -> Vec<String> {
        (0..Self::NODES).map(|number| format!("{}:{}", self.host, first_port + number)).collect()
    }
}

/// The node of this process. Only the leader is called.
pub(crate) trait Group: Send + Sync {
    /// Makes a transfer. It is durable on two nodes, and applied, when this returns.
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>>;

    /// Returns the accounts with all transfers that have returned.
    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>>;

    /// Returns the table for inserts and reads, if the engine has SQL.
    fn table(&self) -> Option<&dyn Table> {
        None
    }
}

type Starting = BoxFuture<'static, Result<Box<dyn Group>, AnyError>>;

/// An engine that can start a group.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// Whether one thread runs the node and its writers.
    pub(crate) is_single_threaded: bool,
    /// Starts a node. The leader waits until all nodes take part.
    pub(crate) start: fn(Place) -> Starting,
}

/// All engines. The first one is the reference.
pub(crate) static ENGINES: &[Kind] = &[
    Kind { name: "outrigger", is_single_threaded: true, start: |at| Box::pin(ours::start(at)) },
    Kind {
        name: "outrigger-threads",
        is_single_threaded: false,
        start: |at| Box::pin(ours::start(at)),
    },
    Kind {
        name: "openraft",
        is_single_threaded: true,
        start: |at| Box::pin(raft::start(at, DirectLog::open)),
    },
    Kind {
        name: "openraft-threads",
        is_single_threaded: false,
        start: |at| Box::pin(raft::start(at, DirectLog::open)),
    },
    Kind {
        name: "openraft-raft-log",
        is_single_threaded: true,
        start: |at| Box::pin(raft::start(at, LogStore::open)),
    },
    Kind {
        name: "outrigger-sqlite",
        is_single_threaded: false,
        start: |at| Box::pin(ours_sqlite::start(at)),
    },
    #[cfg(feature = "hiqlite")]
    Kind {
        name: "hiqlite",
        is_single_threaded: false,
        start: |at| Box::pin(crate::sqlite::start(at, hiqlite::LogSync::Immediate)),
    },
    // Its default acknowledges a write before the log is synced.
    #[cfg(feature = "hiqlite")]
    Kind {
        name: "hiqlite-unsynced",
        is_single_threaded: false,
        start: |at| Box::pin(crate::sqlite::start(at, hiqlite::NodeConfig::default().wal_sync)),
    },
];

/// Returns a loopback address that only the group of this process uses.
pub(crate) fn host() -> String {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    format!("127.79.{high}.{low}")
}
