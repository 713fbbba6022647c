//! Accounts on a group of nodes. Each line from a client is a command, and gets the reply.
//!
//! README.md in this directory starts three nodes and kills one.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use outrigger::{Node, NodeConfig, StateMachine, check_same_user};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Sums of `u64` never overflow a `u128`. A panic in `apply` would stop every replica.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Accounts(BTreeMap<String, u128>);

#[derive(Serialize, Deserialize)]
enum Command {
    Deposit { to: String, amount: u64 },
    Transfer { from: String, to: String, amount: u64 },
    Total,
}

impl StateMachine for Accounts {
    type Command = Command;
    type Reply = Result<u128, String>;

    fn apply(&mut self, command: Command) -> Self::Reply {
        let (to, amount) = match command {
            Command::Deposit { to, amount } => (to, amount),
            Command::Transfer { from, to, amount } => {
                let balance = self.0.get_mut(&from).ok_or("no such account")?;
                *balance = balance.checked_sub(amount.into()).ok_or("insufficient funds")?;
                (to, amount)
            }
            Command::Total => return Ok(self.0.values().sum()),
        };

        let balance = self.0.entry(to).or_default();
        *balance += u128::from(amount);
        Ok(*balance)
    }
}

/// An error closes the connection, so the client learns that its command is in doubt.
async fn serve(node: Node<Accounts>, mut client: TcpStream) -> Result<(), Error> {
    let (input, mut output) = client.split();
    let mut input = BufReader::new(input);
    let mut line = String::new();

    // Half a line is no request, because its client has died.
    while input.read_line(&mut line).await? > 0 && line.ends_with('\n') {
        let reply = node.write(serde_json::from_str(&line)?).await?;
        output.write_all(format!("{reply:?}\n").as_bytes()).await?;
        line.clear();
    }
    Ok(())
}

/// Waits for a client. This protocol has no login, so only `--plaintext` admits other users and
/// hosts. An error, such as a lack of file descriptors, must not stop the node.
async fn accept(port: &TcpListener, plaintext: bool) -> TcpStream {
    loop {
        let admit = |(client, _)| {
            if plaintext { Ok(client) } else { check_same_user(&client).map(|()| client) }
        };
        match port.accept().await.and_then(admit) {
            Ok(client) => return client,
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                tracing::debug!(%error, "refusing a client")
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

#[tokio::main(flavor = "current_thread")]
async fn run() -> Result<(), Error> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let config = NodeConfig::from_args();
    let plaintext = config.plaintext;
    let port = TcpListener::bind(config.client_address.as_ref().ok_or("give --clients")?).await?;
    let node = Node::<Accounts>::open(config).await?;

    // A service manager sends SIGTERM, and Ctrl-C sends SIGINT.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        tokio::select! {
            client = accept(&port, plaintext) => {
                tokio::spawn(serve(node.clone(), client));
            }
            reason = node.failed() => return Err(reason.into()),
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }

    // A primary switches over first, so writes through other nodes do not fail.
    Ok(node.shutdown().await?)
}
