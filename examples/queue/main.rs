//! A queue of jobs with leases and long polls. README.md in this directory shows its commands.

mod queue;

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use outrigger::{External, Node, NodeConfig, ReadLevel, WriteOptions, check_same_user};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::queue::{Command, Queue, Reply};

type Error = Box<dyn std::error::Error + Send + Sync>;
type QueueNode = Node<External<Queue>>;

/// Time passes only with commands, so the primary writes one when a lease is due.
async fn expire_leases(node: QueueNode) {
    let is_due = |queue: &Queue| queue.jobs().has_lease_due(SystemTime::now());
    while let Ok(primary) = node.primary().await {
        while timeout(Duration::from_millis(100), primary.ended()).await.is_err() {
            if node.read(ReadLevel::Local, is_due).await == Ok(true) {
                // If the write fails, the lease stays due and the next round tries again.
                primary.write(Command::Expire).await.ok();
            }
        }
    }
}

/// Writes a command. A `Take` that finds no job is repeated when one is ready, until its deadline.
async fn execute(node: &QueueNode, queue: &Queue, command: Command) -> Result<Reply, Error> {
    let Command::Take { wait_ms, .. } = command else {
        return Ok(node.write(command).await?);
    };

    let deadline = Instant::now() + Duration::from_millis(wait_ms.into());
    let mut reply = node.write(command.clone()).await?;

    while reply.is_none()
        && Instant::now() < deadline
        && timeout_at(deadline, queue.wait_for_job()).await.is_ok()
    {
        // Otherwise a node that lags would keep asking for a job that is already taken.
        let options = WriteOptions::new().wait_for_local_apply();
        reply = node.write_with(command.clone(), options).await?.reply;
    }
    Ok(reply)
}

async fn serve(node: QueueNode, queue: Queue, client: TcpStream) -> Result<(), Error> {
    let mut client = BufReader::new(client);
    let mut line = String::new();

    // Half a line is no request, because its client has died.
    while client.read_line(&mut line).await? > 0 && line.ends_with('\n') {
        let reply = execute(&node, &queue, serde_json::from_str(&line)?).await?;
        let json = serde_json::to_string(&reply)? + "\n";
        client.write_all(json.as_bytes()).await?;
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

    // The node fills the queue from its snapshot and its log, and we keep a handle to it.
    let queue = Queue::default();
    let node = QueueNode::open_with(config, queue.clone()).await?;
    tokio::spawn(expire_leases(node.clone()));

    // A service manager sends SIGTERM, and Ctrl-C sends SIGINT.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        tokio::select! {
            client = accept(&port, plaintext) => {
                tokio::spawn(serve(node.clone(), queue.clone(), client));
            }
            reason = node.failed() => return Err(reason.into()),
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }

    // A primary switches over first, so writes through other nodes do not fail.
    Ok(node.shutdown().await?)
}
