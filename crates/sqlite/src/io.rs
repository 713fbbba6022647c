//! The two calls of SQLite's C interface that rusqlite lacks.

use rusqlite::{Connection, ffi};

/// Makes `last_insert_rowid` zero, as on a new connection.
pub(crate) fn forget_last_rowid(db: &Connection) {
    // SAFETY: the handle is open while `db` is borrowed, and no other thread can use it, because a
    // `Connection` is not `Sync`.
    unsafe { ffi::sqlite3_set_last_insert_rowid(db.handle(), 0) }
}

/// Returns whether a commit would fail now, because a deferred foreign key is violated.
pub(crate) fn has_deferred_violation(db: &Connection) -> bool {
    let mut current = 0;
    let mut highest = 0;

    // SAFETY: as above, and both pointers are to integers that outlive the call. It fails only for
    // an unknown counter.
    unsafe {
        let counter = ffi::SQLITE_DBSTATUS_DEFERRED_FKS;
        ffi::sqlite3_db_status(db.handle(), counter, &raw mut current, &raw mut highest, 0);
    }
    current != 0
}
