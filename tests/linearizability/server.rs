//! The server under test: numbered registers on a node, with one request for each connection.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::net::Shutdown;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::Duration;

use outrigger::{Node, NodeConfig, ReadLevel, StateMachine, WriteError, WriteOptions};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Registers(BTreeMap<usize, u64>);

impl StateMachine for Registers {
    type Command = (usize, u64);
    type Reply = u64;

    fn apply(&mut self, (register, value): (usize, u64)) -> u64 {
        self.0.insert(register, value).unwrap_or(0)
    }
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
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The value that was read or replaced.
    Found(u64),
    NoEffect,
    InDoubt,
}

pub(crate) fn serve(config: NodeConfig) -> io::Result<()> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let address = SocketAddr::from_abstract_name(config.client_address.as_ref().unwrap())?;
    let node = Node::<Registers>::open_blocking(config).unwrap();
    for client in UnixListener::bind_addr(&address)?.incoming() {
        let node = node.clone();
        let mut client = client?;
        std::thread::spawn(move || {
            let (register, request) = serde_json::from_reader(BufReader::new(&client))?;
            client.write_all(&serde_json::to_vec(&execute(&node, register, request))?)
        });
    }
    Ok(())
}

fn execute(node: &Node<Registers>, register: usize, request: Request) -> Outcome {
    let read = |level| {
        let found = node
            .blocking()
            .read(level, move |registers| registers.0.get(&register).map_or(0, |value| *value));
        found.map_or(Outcome::NoEffect, Outcome::Found)
    };

    let written = match request {
        Request::Read => return read(ReadLevel::Linearizable),
        Request::LocalRead => return read(ReadLevel::Local),
        Request::Swap(value) => node.blocking().write((register, value)),
        Request::SwapOnce { session, value } => {
            let once = WriteOptions::new().once(session.into(), value);
            node.blocking().write_with((register, value), once).map(|written| written.reply)
        }
    };

    match written {
        Ok(replaced) => Outcome::Found(replaced),
        Err(WriteError::NotWritten { .. } | WriteError::Closed { .. }) => Outcome::NoEffect,
        Err(_) => Outcome::InDoubt,
    }
}

pub(crate) fn ask(address: &str, register: usize, request: Request, limit: Duration) -> Outcome {
    let address = SocketAddr::from_abstract_name(address).unwrap();
    let Ok(mut server) = UnixStream::connect_addr(&address) else { return Outcome::NoEffect };
    let mut exchange = || -> io::Result<Outcome> {
        server.set_read_timeout(Some(limit))?;
        server.write_all(&serde_json::to_vec(&(register, request))?)?;
        server.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_reader(BufReader::new(&server))?)
    };
    exchange().unwrap_or(Outcome::InDoubt)
}
