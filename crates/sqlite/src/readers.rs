//! A pool of read-only connections. In WAL mode they neither wait for the writer nor delay it.

use parking_lot::{Condvar, Mutex};
use rusqlite::Connection;

/// Each connection has two descriptors and a cache. Further reads wait for one.
const MAX_CONNECTIONS: usize = 32;

#[derive(Default)]
pub(crate) struct Readers {
    pool: Mutex<Pool>,
    has_returned: Condvar,
}

#[derive(Default)]
struct Pool {
    idle: Vec<Connection>,
    lent: usize,
}

/// Returns its connection to the pool, even after a panic.
struct Loan<'a> {
    readers: &'a Readers,
    db: Option<Connection>,
}

impl Readers {
    /// Calls `read` within one read transaction.
    pub(crate) fn read<T, E: From<rusqlite::Error>>(
        &self,
        connect: impl FnOnce() -> rusqlite::Result<Connection>,
        read: impl FnOnce(&Connection) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut pool = self.pool.lock();
        self.has_returned.wait_while(&mut pool, |pool| pool.lent == MAX_CONNECTIONS);
        pool.lent += 1;
        let mut loan = Loan { readers: self, db: pool.idle.pop() };
        drop(pool);

        let db = match &mut loan.db {
            Some(db) => db,
            missing => missing.insert(connect()?),
        };
        db.prepare_cached("BEGIN")?.execute([])?;
        read(db)
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        // A connection that stayed in its transaction would show old data for ever.
        let end = |db: &Connection| db.prepare_cached("ROLLBACK")?.execute([]);
        let db = self.db.take().filter(|db| db.is_autocommit() || end(db).is_ok());

        let mut pool = self.readers.pool.lock();
        pool.idle.extend(db);
        pool.lent -= 1;
        self.readers.has_returned.notify_one();
    }
}
