//! The check of a database's pages, and the fingerprint of its rows.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use outrigger_replica::{Fingerprinter, StoreError};
use outrigger_wal::DiskError;
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use xxhash_rust::xxh3::Xxh3Default;

use crate::error::failed;
use crate::migration::texts;

const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Rows between two chances to cancel a fingerprint.
const ROWS_PER_STEP: u64 = 1024;

/// The tables behind a virtual one are left out, because their layout depends on which commands
/// have shared a transaction. Statistics are too.
const HASHED_TABLES: &str = "SELECT name FROM pragma_table_list
    WHERE schema = 'main' AND type = 'table' AND name != 'outrigger_entries'
        AND (name NOT LIKE 'sqlite!_%' ESCAPE '!' OR name = 'sqlite_sequence')
    ORDER BY name";

pub(crate) fn verify(
    db: Connection,
    file: &Path,
    keep_going: &mut dyn FnMut(u64) -> bool,
) -> Result<(), StoreError> {
    let interrupt = db.get_interrupt_handle();
    let (sender, outcome) = mpsc::channel();

    // The check is one statement, so another thread runs it while this one can interrupt it. A
    // `CHECK` that fails says nothing about the disk.
    let check = move || {
        let verdict = db.execute_batch("PRAGMA ignore_check_constraints = ON").and_then(|()| {
            db.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0))
        });
        drop(db);
        sender.send(verdict).ok();
    };
    let thread = std::thread::Builder::new().name("sqlite-check".to_owned()).spawn(check);
    thread.map_err(|_| DiskError::no_thread("sqlite-check"))?;

    let mut is_wanted = true;
    let verdict = loop {
        match outcome.recv_timeout(WATCH_INTERVAL) {
            Ok(verdict) => break verdict,
            Err(RecvTimeoutError::Timeout) => is_wanted = is_wanted && keep_going(0),
            Err(RecvTimeoutError::Disconnected) => {
                return Err(StoreError::other("the check of the database has panicked"));
            }
        }
        if !is_wanted {
            interrupt.interrupt();
        }
    };
    if !is_wanted {
        return Ok(());
    }

    let what = verdict.map_err(failed(file, "checking the database"))?;
    if what != "ok" {
        return Err(StoreError::Corrupt { place: file.display().to_string(), what });
    }
    keep_going(file.metadata().map_or(0, |metadata| metadata.len()));
    Ok(())
}

/// Hashes the rows that `db` sees. Their hashes are summed, because an index that only some replicas
/// have yet can change the order in which they are read.
pub(crate) fn fingerprint(
    db: &Connection,
    file: &Path,
    hasher: &mut Fingerprinter<'_>,
) -> Result<(), StoreError> {
    let failed = failed(file, "hashing the database");
    let mut row_hasher = Xxh3Default::new();

    for table in texts(db, HASHED_TABLES).map_err(&failed)? {
        let query = format!(r#"SELECT * FROM "{}""#, table.replace('"', r#""""#));
        let mut query = db.prepare(&query).map_err(&failed)?;
        let columns = query.column_count();
        let mut rows = query.query([]).map_err(&failed)?;

        let mut sum = 0_u128;
        let mut count = 0_u64;
        while let Some(row) = rows.next().map_err(&failed)? {
            row_hasher.reset();
            for column in 0..columns {
                add_value(&mut row_hasher, row.get_ref(column).map_err(&failed)?);
            }
            sum = sum.wrapping_add(row_hasher.digest128());

            count += 1;
            if count.is_multiple_of(ROWS_PER_STEP) {
                hasher.add([])?;
            }
        }

        hasher.add(&table)?;
        hasher.add(sum.to_le_bytes())?;
    }
    Ok(())
}

fn add_value(hasher: &mut Xxh3Default, value: ValueRef<'_>) {
    let (kind, number, bytes): (u8, u64, &[u8]) = match value {
        ValueRef::Null => (0, 0, &[]),
        ValueRef::Integer(number) => (1, number.cast_unsigned(), &[]),
        ValueRef::Real(number) => (2, number.to_bits(), &[]),
        ValueRef::Text(bytes) => (3, bytes.len() as u64, bytes),
        ValueRef::Blob(bytes) => (4, bytes.len() as u64, bytes),
    };
    hasher.update(&[kind]);
    hasher.update(&number.to_le_bytes());
    hasher.update(bytes);
}
