//! What the embedder's SQL may do on the connection that writes.
//!
//! That connection lives for many commands, and each replica groups them into other transactions.
//! So a command must leave nothing on the connection, and must learn nothing from it.

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, Error, ErrorCode, ffi};

/// The table of the node's entries.
pub(crate) const ENTRIES_TABLE: &str = "outrigger_entries";

/// They are replaced instead of being denied, because the authorizer does not see a column's default.
/// A seed that all replicas share would make `randomblob` predictable, and keys are made with it.
const VARYING_FUNCTIONS: [&str; 7] = [
    "random",
    "randomblob",
    "total_changes",
    "sqlite_version",
    "sqlite_source_id",
    "sqlite_compileoption_get",
    "sqlite_compileoption_used",
];
/// Pragmas that are part of the transaction, only read the schema, or do nothing in a transaction.
const PRAGMAS: [&str; 9] = [
    "application_id",
    "foreign_key_check",
    "foreign_key_list",
    "foreign_keys",
    "index_info",
    "table_info",
    "table_list",
    "table_xinfo",
    "user_version",
];
/// Pragmas that SQLite's own virtual tables read.
const READABLE_PRAGMAS: [&str; 2] = ["data_version", "page_size"];

/// Whose SQL the connection is running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Author {
    Node,
    Command,
    Migration,
    LocalMigration,
}

/// Shared by the writer and the callbacks of its connection.
#[derive(Clone)]
pub(crate) struct Rules(Arc<Mutex<State>>);

struct State {
    author: Author,
    time: SystemTime,
    /// Why the latest statement was denied. SQLite itself only says "not authorized".
    denial: Option<String>,
}

impl Rules {
    pub(crate) fn install(db: &mut Connection) -> rusqlite::Result<Self> {
        let state = State { author: Author::Node, time: SystemTime::UNIX_EPOCH, denial: None };
        let rules = Self(Arc::new(Mutex::new(state)));

        for name in VARYING_FUNCTIONS {
            let rules = rules.clone();
            let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
            db.create_scalar_function(name, -1, flags, move |_| {
                Err::<i64, _>(rules.deny(format!(
                    "{name}() would differ between replicas; put the value into the command"
                )))
            })?;
        }

        let own = rules.clone();
        db.authorizer(Some(move |context: AuthContext<'_>| {
            let mut state = own.0.lock();
            match objection(state.author, &context) {
                Some(reason) => {
                    state.denial = Some(reason);
                    Authorization::Deny
                }
                None => Authorization::Allow,
            }
        }))?;

        // Some errors end the transaction. If `apply` ignores one, its next statement would commit
        // by itself, without the applied LSN.
        let own = rules.clone();
        db.commit_hook(Some(move || own.0.lock().author != Author::Node))?;
        Ok(rules)
    }

    /// Applies the rules for `author` until the result is dropped.
    pub(crate) fn enter(&self, author: Author, time: SystemTime) -> Entered<'_> {
        *self.0.lock() = State { author, time, denial: None };
        Entered(self)
    }

    pub(crate) fn time(&self) -> SystemTime {
        self.0.lock().time
    }

    /// Returns the error with which a function denies its statement.
    pub(crate) fn deny(&self, reason: String) -> Error {
        self.0.lock().denial = Some(reason);

        // With a message, SQLite would lose the code.
        Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_AUTH), None)
    }

    /// Gives the error of a denied statement its reason.
    pub(crate) fn explain(&self, error: Error) -> Error {
        match (error.sqlite_error(), self.0.lock().denial.take()) {
            (Some(code), Some(reason))
                if code.code == ErrorCode::AuthorizationForStatementDenied =>
            {
                Error::SqliteFailure(*code, Some(reason))
            }
            _ => error,
        }
    }
}

pub(crate) struct Entered<'a>(&'a Rules);

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.0.0.lock().author = Author::Node;
    }
}

fn objection(author: Author, context: &AuthContext<'_>) -> Option<String> {
    use AuthAction as A;

    let reason = match context.action {
        _ if author == Author::Node => return None,
        A::Transaction { .. } => "the node begins and ends the transaction; a savepoint is allowed",
        A::Attach { .. } | A::Detach { .. } => "an attached database would not be replicated",
        // A migration runs in one piece, and its temporary tables are dropped afterwards.
        A::CreateTempTable { .. } | A::CreateTempIndex { .. } if author == Author::Migration => {
            return None;
        }
        A::CreateTempTable { .. }
        | A::CreateTempIndex { .. }
        | A::CreateTempTrigger { .. }
        | A::CreateTempView { .. } => "a temporary object would be lost in a restart",
        A::CreateTable { .. }
        | A::CreateView { .. }
        | A::CreateTrigger { .. }
        | A::CreateVtable { .. }
            if context.database_name == Some("temp") =>
        {
            "a temporary object would be lost in a restart"
        }
        A::Pragma { pragma_name, pragma_value } => {
            let is_in =
                |names: &[&str]| names.iter().any(|it| it.eq_ignore_ascii_case(pragma_name));
            let is_allowed =
                is_in(&PRAGMAS) || (is_in(&READABLE_PRAGMAS) && pragma_value.is_none());

            // `ALTER TABLE` runs the first itself. The second lasts until the transaction ends.
            let is_for_migrations = is_in(&["quick_check", "defer_foreign_keys"]);
            let is_allowed = is_allowed || (author != Author::Command && is_for_migrations);
            return (!is_allowed).then(|| {
                format!("PRAGMA {pragma_name} would differ between replicas; set it in `configure`")
            });
        }
        A::Read { table_name: ENTRIES_TABLE, .. }
        | A::Insert { table_name: ENTRIES_TABLE }
        | A::Update { table_name: ENTRIES_TABLE, .. }
        | A::Delete { table_name: ENTRIES_TABLE }
        | A::DropTable { table_name: ENTRIES_TABLE }
        | A::AlterTable { table_name: ENTRIES_TABLE, .. }
        | A::CreateTrigger { table_name: ENTRIES_TABLE, .. } => "that table belongs to the node",
        _ if author != Author::LocalMigration => return None,

        A::CreateIndex { .. }
        | A::DropIndex { .. }
        | A::Reindex { .. }
        | A::Select
        | A::Read { .. }
        | A::Function { .. } => return None,
        A::Insert { table_name } | A::Update { table_name, .. } | A::Delete { table_name }
            if table_name.starts_with("sqlite_") =>
        {
            return None;
        }
        _ => "`Migration::index` can only create and drop indexes; use `Migration::sql`",
    };
    Some(reason.to_owned())
}
