//! A SQLite database as the replicated state of a node. Use it through `outrigger::sqlite`.
//!
//! [`Database`] implements [`OnDiskStateMachine`](outrigger_node::OnDiskStateMachine) for any
//! [`SqliteStateMachine`]. It needs SQLite 3.37 or later, bundled or the system's.
#![deny(unsafe_code)]

mod checks;
mod copies;
mod database;
mod dates;
mod error;
#[expect(unsafe_code, reason = "rusqlite wraps neither of these two calls of SQLite")]
mod io;
mod migration;
mod readers;
mod rules;
mod writer;

use outrigger_node::{CommandEncoding, OnDisk};
use outrigger_wal::Lsn;
pub use rusqlite;
use rusqlite::Connection;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::database::Database;
pub use crate::error::{Refusal, RefusalKind};
pub use crate::migration::Migration;
pub use crate::writer::Transaction;

/// Names a SQLite database as the state of a node: `Node::<Sqlite<Tasks>>`.
///
/// The reply to a write is `Result<M::Reply, Refusal>`, and a read sees a [`Database`].
pub type Sqlite<M> = OnDisk<Database<M>>;

/// The commands and the schema of a SQLite database that changes only by those commands.
pub trait SqliteStateMachine: 'static {
    /// A change. It is encoded into the log, so later releases of the program must be able to
    /// decode it: add variants at the end.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command that SQLite has not refused.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// The schema, and then each change of it. A new release may only append to this list.
    ///
    /// A new migration runs once every node has it. Until then `apply` and your reads see the
    /// previous schema, whose number is
    /// [`ApplyContext::schema_version`](outrigger_node::ApplyContext::schema_version).
    const MIGRATIONS: &'static [Migration];

    /// How commands and replies are encoded. Default: postcard.
    const ENCODING: CommandEncoding = CommandEncoding::Postcard;

    /// Applies a command. The connection is inside a transaction, which the node commits. A command
    /// may be undone and applied again, so this must change nothing but the database.
    ///
    /// `'now'` and `CURRENT_TIMESTAMP` are the time of the command, which is the same on every
    /// replica. A query whose order matters needs an `ORDER BY` that leaves no ties.
    ///
    /// # Errors
    /// An error that the data causes is a [`Refusal`], which undoes this command and is returned to
    /// its writer. A full disk makes the node wait. Any other error fails the node, including one
    /// in the SQL itself, because a replica with another release might not share it.
    fn apply(db: &Connection, command: Self::Command) -> rusqlite::Result<Self::Reply>;

    /// Returns whether a reply of your own refuses its command, whose changes are then undone. The
    /// default refuses nothing.
    fn is_refusal(_reply: &Self::Reply) -> bool {
        false
    }

    /// Returns the LSN from which the log must be kept, as
    /// [`StateMachine::retain_from`](outrigger_node::StateMachine::retain_from). Default: none. It is
    /// called after each run of commands, so use a cached statement and an index.
    ///
    /// # Errors
    /// The node fails, unless a migration has yet to run. It then keeps the whole log meanwhile.
    fn retain_from(_db: &Connection) -> rusqlite::Result<Option<Lsn>> {
        Ok(None)
    }

    /// Prepares each new connection, for example with collations, functions or a cache size. Foreign
    /// keys are enforced unless this turns them off. Anything that can change a reply must be the
    /// same on all nodes. The journal mode and `synchronous` belong to the node.
    ///
    /// # Errors
    /// The database does not open.
    fn configure(_db: &Connection) -> rusqlite::Result<()> {
        Ok(())
    }

    /// Returns how many of the migrations an imported database has had already, for example from its
    /// `PRAGMA user_version`. The import runs the others. The default is none, which suits a first
    /// migration with `IF NOT EXISTS`.
    ///
    /// # Errors
    /// The import fails.
    fn imported_schema_version(_db: &Connection) -> rusqlite::Result<u32> {
        Ok(0)
    }
}
