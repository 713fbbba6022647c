//! A replicated SQLite server that ships pages. README.md in this directory starts it.

mod database;
mod frames;
mod server;
mod session;

use std::net::TcpListener;
use std::process::ExitCode;

use outrigger::{Engine, Node, NodeConfig};
use tokio::signal::unix::{SignalKind, signal};

use self::database::{Database, Error};

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    let Err(error) = run_server() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

#[tokio::main(flavor = "current_thread")]
async fn run_server() -> Result<(), Error> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let config = NodeConfig::from_args();
    let plaintext = config.plaintext;
    let port = TcpListener::bind(config.client_address.as_ref().ok_or("give --clients")?)?;
    let node = Node::open_with(config, Engine::new(Database::open)).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    let state = node.handle().clone();
    let status = node.status();
    let primary_address = move || status.borrow().primary_client_address.clone();
    std::thread::spawn(move || {
        server::serve(server::clients(&port, plaintext), &state, primary_address)
    });

    tokio::select! {
        failure = node.failed() => return Err(failure.into()),
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }

    // A primary switches over first. That ends its epoch, and so the statement that is running.
    Ok(node.shutdown().await?)
}
