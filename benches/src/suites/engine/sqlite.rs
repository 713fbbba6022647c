//! The store of the SQLite example on three nodes, next to SQLite alone. All have slow syncs.
//!
//! A client is a thread, and its transactions insert one row each. On both sides the clients take
//! turns under a lock, which spares SQLite the sleeps of its busy handler.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use outrigger_node::Engine;
use outrigger_replica::ReadLevel;
use outrigger_testkit::{Error, ensure};
use parking_lot::Mutex;
use rusqlite::Connection;

use super::Options;
use super::database::Database;
use super::mirrors::{Kind, Layout};
use super::session::Session;
use super::slow_syncs::delay_syncs;
use crate::suites::comparison::compare;
use crate::suites::concurrency::run_concurrently;
use crate::suites::row::{Aim, ResultTable};
use crate::suites::{InterruptFlag, ScratchDir};

const SYNC_DELAY: Duration = Duration::from_millis(2);
const CLIENTS: usize = 32;

const CREATE: &str = "CREATE TABLE items (id INTEGER PRIMARY KEY, value BLOB)";
const INSERT: &str = "INSERT INTO items (value) VALUES (randomblob(100))";

pub(super) fn measure(
    options: &Options,
    interrupts: &InterruptFlag,
    table: &mut ResultTable,
) -> Result<(), Error> {
    delay_syncs(SYNC_DELAY).map_err(|cause| format!("cannot delay syncs with seccomp: {cause}"))?;
    let scratch = ScratchDir::new(&options.common.dir)?;

    let layout = Layout::new(Kind::SqliteNode, &scratch);
    let nodes = layout.start_nodes(Engine::new(Database::open), interrupts)?;
    let node = nodes.primary.blocking();
    let guard = node.primary()?;
    transact(&mut Session::new(guard.clone()), CREATE)?;

    let inserted = AtomicI64::new(0);
    let replicated = |clients| {
        rate(
            options,
            interrupts,
            clients,
            || Session::new(guard.clone()),
            |session| {
                inserted.fetch_add(1, Ordering::Relaxed);
                transact(session, INSERT)
            },
        )
    };
    let row = compare(options.rounds, || replicated(CLIENTS), || replicated(1))?;
    table
        .add("SQLite, 32 clients against 1", row.with_aim("commits/s", Aim::RatioAtLeast(10.0)))?;

    let connection = Connection::open(scratch.path().join("alone"))?;
    connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")?;
    connection.execute_batch(CREATE)?;
    let connection = Mutex::new(connection);
    let alone = || {
        rate(
            options,
            interrupts,
            CLIENTS,
            || &connection,
            |shared| Ok(shared.lock().execute_batch(INSERT)?),
        )
    };
    let row = compare(options.rounds, || replicated(CLIENTS), alone)?;
    table.add("SQLite, against SQLite alone", row.with_aim("commits/s", Aim::RatioAtLeast(3.0)))?;

    let rows = node.read(ReadLevel::Linearizable, count_rows)??;
    ensure(rows == inserted.into_inner(), "the table does not have one row for each commit")?;
    Ok(node.shutdown()?)
}

/// Returns the transactions per second of one round.
fn rate<C>(
    options: &Options,
    interrupts: &InterruptFlag,
    clients: usize,
    connect: impl Fn() -> C + Sync,
    transaction: impl Fn(&mut C) -> Result<(), Error> + Sync,
) -> Result<f64, Error> {
    let measured = run_concurrently(clients, || {
        let mut client = connect();
        let began = Instant::now();
        let mut latencies = Vec::new();
        while began.elapsed().as_secs_f64() < options.seconds {
            interrupts.check()?;
            let started = Instant::now();
            transaction(&mut client)?;

            let latency = started.elapsed();
            ensure(latency >= SYNC_DELAY, "a commit has not waited for a slow sync")?;
            latencies.push(latency);
        }
        Ok(latencies)
    })?;
    Ok(measured.stats().rate_per_s)
}

fn transact(session: &mut Session, sql: &str) -> Result<(), Error> {
    Ok(session.transact(|connection| connection.execute_batch(sql))??)
}

fn count_rows(database: &Database) -> Result<i64, Error> {
    let sql = "SELECT count(*) FROM items";
    Ok(database.read(|| false, |connection| connection.query_row(sql, [], |row| row.get(0)))??)
}
