//! Stores and reads rows through the documented API alone, for the tests of upgrades.
//!
//! `keeper KIND CONFIG` runs a log, whose CONFIG is its directory, or a node, whose CONFIG is a
//! `NodeConfig` in JSON. Each line of input is a request, and gets a line of JSON. The end of the
//! input closes the log or the node.
//!
//! Released corpora hold the commands and states of this program, so their types must not change.
//! The soak test also compiles it with each earlier release, so it can use only what those have.

mod disk;
mod log;
mod node;
mod owned;
mod sqlite;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use outrigger::{Node, OnDisk, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::disk::Disk;

type Error = Box<dyn std::error::Error>;
type Rows = BTreeMap<String, String>;
/// A key and its new value, or `None` to delete it. The reply is the number of rows.
type Change = (String, Option<String>);

fn change(rows: &mut Rows, (key, value): Change) -> u64 {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
    rows.len() as u64
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Memory(Rows);

impl StateMachine for Memory {
    type Command = Change;
    type Reply = u64;

    fn apply(&mut self, command: Change) -> u64 {
        change(&mut self.0, command)
    }
}

/// Answers requests, each of which is a verb and its argument, until the end of the input.
fn serve(mut answer: impl FnMut(&str, Value) -> Result<Value, Error>) -> Result<(), Error> {
    for line in io::stdin().lines() {
        let (verb, argument): (String, Value) = serde_json::from_str(&line?)?;
        let reply = match answer(&verb, argument) {
            Ok(value) => json!({ "ok": value }),
            Err(error) => json!({ "error": error.to_string() }),
        };
        writeln!(io::stdout(), "{reply}")?;
    }
    Ok(())
}

fn run() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, kind, config] = &arguments[..] else { return Err("expected KIND CONFIG".into()) };

    match kind.as_str() {
        "log" => log::run(config.as_ref()),
        "memory" => {
            let node = Node::<Memory>::open_blocking(serde_json::from_str(config)?)?;
            node::run!(node, |memory| memory.0.clone())
        }
        "disk" => {
            let node = Node::<OnDisk<Disk>>::open_blocking(serde_json::from_str(config)?)?;
            node::run!(node, Disk::rows)
        }
        "owned" => owned::run(config),
        "sqlite" => sqlite::run(config),
        _ => Err(format!("there is no kind {kind}").into()),
    }
}

fn main() -> ExitCode {
    tracing_subscriber::fmt().with_ansi(false).with_writer(io::stderr).init();
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}
