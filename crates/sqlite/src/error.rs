//! Sorts the errors of SQLite into refusals, which every replica reaches, and errors of one node.
//!
//! An error that is wrongly taken for a refusal makes the replicas differ, whereas one that is
//! wrongly taken for a failure only stops a node. So whatever is not known here is a failure.

use std::fs::File;
use std::path::Path;

use outrigger_replica::StoreError;
use outrigger_wal::Shortage;
use rusqlite::{Error, ErrorCode, ffi};
use serde::{Deserialize, Serialize};

/// SQLite has one code for mistakes in SQL and for values that a function rejects, so only the
/// beginning of the message tells the latter apart.
const INVALID_VALUE_MESSAGES: [&str; 10] = [
    "malformed JSON",
    "bad JSON path",
    "JSON path error",
    "JSON cannot hold BLOB values",
    "JSON nested too deep",
    "integer overflow",
    "LIKE or GLOB pattern too complex",
    "ESCAPE expression must be a single character",
    "fts5: syntax error",
    "unterminated string",
];
/// With this much free space, `SQLITE_FULL` is about a limit of SQLite, such as the largest row id.
const AMPLE_SPACE_BYTES: u64 = 256 << 20;

/// Why SQLite has refused a command. Nothing of that command has taken effect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Refusal {
    /// The class of the refusal.
    pub kind: RefusalKind,
    /// SQLite's message, which names the constraint.
    pub message: String,
}

/// The class of a [`Refusal`].
// Replies are stored, so new variants go at the end.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RefusalKind {
    /// A `UNIQUE` or `PRIMARY KEY` constraint is violated.
    Duplicate,
    /// A foreign key is violated. A deferred one is checked at the end of the command.
    ForeignKey,
    /// Another constraint is violated, such as `NOT NULL` or `CHECK`, or a trigger has raised an
    /// error.
    Constraint,
    /// A query has found no row, or another number of rows than it needs.
    RowCount,
    /// A value has the wrong type, is too large, or is rejected by a function.
    InvalidValue,
    /// The SQL would differ between replicas, or would end the node's transaction.
    NotAllowed,
}

impl Refusal {
    pub(crate) fn new(kind: RefusalKind, message: impl ToString) -> Self {
        Self { kind, message: message.to_string() }
    }
}

/// Returns the kind of refusal, if every replica gets this error from the same command.
pub(crate) fn refusal_kind(error: &Error) -> Option<RefusalKind> {
    let (code, message) = match error {
        Error::SqliteFailure(code, message) => (code, message.as_deref().unwrap_or_default()),
        Error::QueryReturnedNoRows
        | Error::QueryReturnedMoreThanOneRow
        | Error::StatementChangedRows(_) => return Some(RefusalKind::RowCount),
        Error::FromSqlConversionFailure(..)
        | Error::ToSqlConversionFailure(_)
        | Error::IntegralValueOutOfRange(..)
        | Error::InvalidColumnType(..)
        | Error::Utf8Error(..)
        | Error::NulError(_) => return Some(RefusalKind::InvalidValue),
        _ => return None,
    };

    Some(match (code.code, extended_code(code)) {
        (
            _,
            ffi::SQLITE_CONSTRAINT_UNIQUE
            | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
            | ffi::SQLITE_CONSTRAINT_ROWID,
        ) => RefusalKind::Duplicate,
        (_, ffi::SQLITE_CONSTRAINT_FOREIGNKEY) => RefusalKind::ForeignKey,
        // The transaction has ended, for a reason that `apply` has ignored.
        (_, ffi::SQLITE_CONSTRAINT_COMMITHOOK) => return None,
        (ErrorCode::ConstraintViolation, _) => RefusalKind::Constraint,
        (ErrorCode::AuthorizationForStatementDenied, _) => RefusalKind::NotAllowed,
        (ErrorCode::TypeMismatch | ErrorCode::TooBig, _) => RefusalKind::InvalidValue,
        (_, ffi::SQLITE_ERROR)
            if INVALID_VALUE_MESSAGES.iter().any(|it| message.starts_with(it)) =>
        {
            RefusalKind::InvalidValue
        }
        _ => return None,
    })
}

/// Returns a function that converts an error of the database in `file`.
pub(crate) fn failed(file: &Path, operation: &'static str) -> impl Fn(Error) -> StoreError {
    move |error| {
        let path = file.to_owned();
        let dir = file.parent().unwrap_or(file);
        let cause = error.to_string();
        let Some(code) = error.sqlite_error() else { return StoreError::Other { cause } };

        match code.code {
            ErrorCode::DiskFull if !has_ample_space(dir) => {
                StoreError::DiskFull { path, operation, cause }
            }
            // The misuse of a full-text index gives this on every replica, and harms no file.
            _ if extended_code(code) == ffi::SQLITE_CORRUPT_VTAB => StoreError::Other { cause },
            ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase => {
                StoreError::Corrupt { place: path.display().to_string(), what: cause }
            }
            ErrorCode::OutOfMemory => {
                StoreError::TryAgain { path, operation, shortage: Shortage::Memory }
            }
            // SQLite does not say why, so another attempt to open a file has to.
            ErrorCode::CannotOpen => match File::open(dir).err().as_ref().and_then(Shortage::of) {
                Some(shortage) => StoreError::TryAgain { path, operation, shortage },
                None => StoreError::Io { path, operation, cause },
            },
            ErrorCode::SystemIoFailure
            | ErrorCode::DatabaseBusy
            | ErrorCode::PermissionDenied
            | ErrorCode::ReadOnly
            | ErrorCode::FileLockingProtocolFailed => StoreError::Io { path, operation, cause },
            _ => StoreError::Other { cause },
        }
    }
}

/// The field is a plain integer in older versions of rusqlite.
fn extended_code(error: &ffi::Error) -> i32 {
    error.extended_code.into()
}

fn has_ample_space(dir: &Path) -> bool {
    let free_bytes = |disk: rustix::fs::StatVfs| disk.f_bavail.saturating_mul(disk.f_frsize);
    rustix::fs::statvfs(dir).is_ok_and(|disk| free_bytes(disk) > AMPLE_SPACE_BYTES)
}
