//! Outrigger with its feature `sqlite`, and the same statements as hiqlite.

use futures_util::future::BoxFuture;
use outrigger::sqlite::{Migration, Sqlite, SqliteStateMachine};
use outrigger::{Node, ReadLevel};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::accounts::{self, ACCOUNTS, Accounts, DEPOSIT, Transfer};
use crate::engine::{AnyError, Group, Place};
use crate::table::{self, Table};

#[derive(Serialize, Deserialize)]
enum Command {
    Transfer(Transfer),
    Insert(i64, String),
}

struct Tables;

impl SqliteStateMachine for Tables {
    type Command = Command;
    type Reply = ();

    const MIGRATIONS: &'static [Migration] = &[
        Migration::sql(table::CREATE),
        Migration::code(|db| {
            db.execute_batch(accounts::CREATE)?;
            (0..ACCOUNTS).try_for_each(|id| db.execute(accounts::INSERT, (id, DEPOSIT)).map(drop))
        }),
    ];

    fn apply(db: &Connection, command: Command) -> rusqlite::Result<()> {
        match command {
            Command::Transfer(Transfer { from, to, amount }) => {
                db.prepare_cached(accounts::TAKE)?.execute((amount, from))?;
                db.prepare_cached(accounts::GIVE)?.execute((amount, to))?
            }
            Command::Insert(id, body) => db.prepare_cached(table::INSERT)?.execute((id, body))?,
        };
        Ok(())
    }
}

struct Ours(Node<Sqlite<Tables>>);

pub(crate) async fn start(place: Place) -> Result<Box<dyn Group>, AnyError> {
    Ok(Box::new(Ours(crate::ours::open(place).await?)))
}

impl Ours {
    async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, AnyError> {
        Ok(self.0.spawn_read(ReadLevel::Linearizable, |db| db.read(query)).await??)
    }
}

impl Group for Ours {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move { Ok(self.0.write(Command::Transfer(transfer)).await??) })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(self.read(|db| {
            let mut query = db.prepare(accounts::SELECT)?;
            query.query_map([], |row| row.get(0))?.collect::<Result<_, _>>().map(Accounts)
        }))
    }

    fn table(&self) -> Option<&dyn Table> {
        Some(self)
    }
}

impl Table for Ours {
    fn insert(&self, id: i64) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move { Ok(self.0.write(Command::Insert(id, table::body(id))).await??) })
    }

    fn select(&self, id: i64) -> BoxFuture<'_, Result<String, AnyError>> {
        Box::pin(
            self.read(move |db| {
                db.prepare_cached(table::SELECT)?.query_one([id], |row| row.get(0))
            }),
        )
    }

    fn count(&self) -> BoxFuture<'_, Result<i64, AnyError>> {
        Box::pin(self.read(|db| db.query_one(table::COUNT, [], |row| row.get(0))))
    }
}
