//! A primary and a mirror in two processes, for a server that brings its own failover.
//!
//! README.md has the commands. Read `replica.rs` first.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the example reports what it does")]

mod authority;
mod config_store;
mod counter;
mod login;
mod replica;
mod wire;

use std::process::ExitCode;

use tokio::signal::unix::{SignalKind, signal};

type Error = Box<dyn std::error::Error>;

const USAGE: &str = "expected one of these commands, in which each address is HOST:PORT
  mirror authority DIR AUTHORITY                 record which replica is the primary
  mirror replica DIR ADDRESS CLIENTS AUTHORITY   run a replica; the first one is the primary
  mirror append CLIENTS COUNT                    commit records of 1 KiB
  mirror status CLIENTS                          show what a replica has replayed
  mirror promote ADDRESS AUTHORITY               make a mirror the primary";

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Error> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    let answer: String = match arguments[..] {
        ["authority", dir, address] => return authority::run(dir.as_ref(), address).await,
        ["replica", dir, address, clients, authority] => {
            return replica::run(dir.as_ref(), address, clients, authority).await;
        }
        ["append", clients, count] => {
            wire::call(clients, &replica::Request::Append { count: count.parse()? })?
        }
        ["status", clients] => wire::call(clients, &replica::Request::Status)?,
        ["promote", address, authority] => {
            let request = authority::Request::Promote { address: address.to_owned() };
            authority::call(authority, &request)?;
            format!("{address} is recorded as the primary")
        }
        _ => return Err(USAGE.into()),
    };

    println!("{answer}");
    Ok(())
}

/// Catches SIGTERM and SIGINT from now on, and returns a future that waits for either.
fn stop_signal() -> Result<impl Future<Output = ()>, Error> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| format!("no random numbers: {error}"))?;
    Ok(u128::from_le_bytes(bytes))
}
