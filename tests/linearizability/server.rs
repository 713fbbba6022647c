//! The server under test: numbered registers on a node, with one request for each connection.

use std::collections::BTreeMap;
use std::convert::identity;
use std::io::{self, BufReader, Write};
use std::net::Shutdown;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use outrigger::sqlite::{Database, Migration, Sqlite, SqliteStateMachine};
use outrigger::{
    External, Node, NodeConfig, ReadLevel, ReplicatedState, StateMachine, WriteError, WriteOptions,
};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::table::{Guard, Table};

/// The kind of state that holds the registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    InMemory,
    External,
    Sqlite,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Registers(BTreeMap<usize, u64>);

impl StateMachine for Registers {
    type Command = (usize, u64);
    type Reply = u64;

    fn apply(&mut self, (register, value): (usize, u64)) -> u64 {
        self.0.insert(register, value).unwrap_or(0)
    }
}

struct Rows;

impl SqliteStateMachine for Rows {
    type Command = (usize, u64);
    type Reply = u64;

    const MIGRATIONS: &'static [Migration] = &[
        Migration::sql(
            "CREATE TABLE registers (number INTEGER PRIMARY KEY, value INTEGER NOT NULL)",
        ),
        Migration::index("CREATE INDEX by_value ON registers (value)"),
    ];

    fn apply(db: &Connection, (register, value): (usize, u64)) -> rusqlite::Result<u64> {
        let old = select(db, register)?;
        db.execute("REPLACE INTO registers VALUES (?, ?)", (register as i64, value.cast_signed()))?;
        Ok(old)
    }
}

fn select(db: &Connection, register: usize) -> rusqlite::Result<u64> {
    let query = "SELECT coalesce(max(value), 0) FROM registers WHERE number = ?";
    db.query_row(query, [register as i64], |row| row.get(0)).map(i64::cast_unsigned)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Swap(u64),
    /// A named write, whose sequence is the value.
    SwapOnce {
        session: u64,
        value: u64,
    },
    Read,
    LocalRead,
    /// A linearizable read through the server's own handle to its [`Table`].
    HandleRead(Guard),
    /// As `HandleRead`, but the node's rebuild begins in the middle of it.
    ReadAcrossRebuild(Guard),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Message {
    Client {
        register: usize,
        request: Request,
    },
    TakeSnapshot,
    /// Asks how often this process has restored its [`Table`].
    CountRestores,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The value that was read or replaced.
    Found(u64),
    NoEffect,
    InDoubt,
}

pub(crate) fn serve(kind: Kind, config: NodeConfig) -> io::Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let address = SocketAddr::from_abstract_name(config.client_address.as_ref().unwrap())?;

    match kind {
        Kind::InMemory => {
            let node = Node::<Registers>::open_blocking(config).unwrap();
            let get = |registers: &Registers, register| *registers.0.get(&register).unwrap_or(&0);
            listen(&address, &|message| execute(&node, get, identity, message))
        }
        Kind::Sqlite => {
            let node = Node::<Sqlite<Rows>>::open_blocking(config).unwrap();
            let get = |db: &Database<Rows>, register| db.read(|db| select(db, register)).unwrap();
            listen(&address, &|message| execute(&node, get, Result::unwrap, message))
        }
        Kind::External => {
            let table = Table::default();
            let node = Node::open_with_blocking(config, table.clone()).unwrap();
            listen(&address, &|message| execute_on_table(&node, &table, message))
        }
    }
}

fn listen(address: &SocketAddr, execute: &(dyn Fn(Message) -> Outcome + Sync)) -> io::Result<()> {
    std::thread::scope(|scope| {
        for client in UnixListener::bind_addr(address)?.incoming() {
            let mut client = client?;
            scope.spawn(move || {
                let message = serde_json::from_reader(BufReader::new(&client))?;
                client.write_all(&serde_json::to_vec(&execute(message))?)
            });
        }
        Ok(())
    })
}

fn execute_on_table(node: &Node<External<Table>>, table: &Table, message: Message) -> Outcome {
    let found = match message {
        Message::Client { register, request: Request::HandleRead(guard) } => {
            table.read(node, register, guard, || ())
        }
        Message::Client { register, request: Request::ReadAcrossRebuild(guard) } => {
            table.read(node, register, guard, || table.provoke_restore(node, guard))
        }
        Message::TakeSnapshot => node.blocking().take_snapshot().map(|()| 0),
        Message::CountRestores => Ok(table.restores()),
        Message::Client { .. } => return execute(node, Table::get, identity, message),
    };
    found.map_or(Outcome::NoEffect, Outcome::Found)
}

fn execute<S: ReplicatedState<Command = (usize, u64)>>(
    node: &Node<S>,
    get: fn(&S::View, usize) -> u64,
    replaced: fn(S::Reply) -> u64,
    message: Message,
) -> Outcome {
    let Message::Client { register, request } = message else { panic!("there is no table") };
    let read = |level| {
        let found = node.blocking().read(level, |state| get(state, register));
        found.map_or(Outcome::NoEffect, Outcome::Found)
    };

    let written = match request {
        Request::Read => return read(ReadLevel::Linearizable),
        Request::LocalRead => return read(ReadLevel::Local),
        Request::HandleRead(_) | Request::ReadAcrossRebuild(_) => panic!("there is no table"),
        Request::Swap(value) => node.blocking().write((register, value)),
        Request::SwapOnce { session, value } => {
            let once = WriteOptions::new().once(session.into(), value);
            node.blocking().write_with((register, value), once).map(|written| written.reply)
        }
    };

    match written {
        Ok(reply) => Outcome::Found(replaced(reply)),
        Err(WriteError::NotWritten { .. } | WriteError::Closed { .. }) => Outcome::NoEffect,
        Err(_) => Outcome::InDoubt,
    }
}

pub(crate) fn ask(address: &str, message: Message, limit: Duration) -> Outcome {
    let address = SocketAddr::from_abstract_name(address).unwrap();
    let Ok(mut server) = UnixStream::connect_addr(&address) else { return Outcome::NoEffect };
    let mut exchange = || -> io::Result<Outcome> {
        server.set_read_timeout(Some(limit))?;
        server.write_all(&serde_json::to_vec(&message)?)?;
        server.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_reader(BufReader::new(&server))?)
    };
    exchange().unwrap_or(Outcome::InDoubt)
}
