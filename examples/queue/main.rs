//! A queue of jobs with leases and long polls. README.md in this directory shows its commands.

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use outrigger::{ApplyContext, Node, NodeConfig, ReadLevel, StateMachine, wal::Lsn};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout, timeout_at};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    ready: VecDeque<String>,
    /// A lease is named by the LSN at which it was granted.
    leases: BTreeMap<u64, Lease>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Lease {
    end: SystemTime,
    job: String,
}

/// The name of a lease and its job, if the command has granted or ended one.
type Reply = Option<(u64, String)>;

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    Push(String),
    Take { lease_ms: u32, wait_ms: u32 },
    Done(u64),
    Expire,
}

impl StateMachine for Queue {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, command: Command) -> Self::Reply {
        let ApplyContext { lsn, time, .. } = ApplyContext::current();
        match command {
            Command::Push(job) => {
                self.ready.push_back(job);
                None
            }
            Command::Take { lease_ms, .. } => {
                // A panic at a client's number would stop every node, again after each restart.
                let end = time.checked_add(Duration::from_millis(lease_ms.into()))?;
                let job = self.ready.pop_front()?;
                self.leases.insert(lsn.0, Lease { end, job: job.clone() });
                Some((lsn.0, job))
            }
            Command::Done(name) => {
                let lease = self.leases.remove(&name)?;
                Some((name, lease.job))
            }
            Command::Expire => {
                let expired = self.leases.values().filter(|lease| lease.end <= time);
                self.ready.extend(expired.map(|lease| lease.job.clone()));
                self.leases.retain(|_, lease| lease.end > time);
                None
            }
        }
    }
}

/// Time passes only with commands, so the primary writes one when a lease is due.
async fn expire_leases(node: Node<Queue>) {
    let is_due = |queue: &Queue| queue.leases.values().any(|lease| lease.end <= SystemTime::now());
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
async fn execute(node: &Node<Queue>, command: Command) -> Result<Reply, Error> {
    let Command::Take { wait_ms, .. } = command else {
        return Ok(node.write(command).await?);
    };

    let deadline = Instant::now() + Duration::from_millis(wait_ms.into());
    let mut reply = node.write(command.clone()).await?;
    let mut seen = Lsn::ZERO;

    while reply.is_none() && Instant::now() < deadline {
        if let Ok(changed) = timeout_at(deadline, node.changed(seen)).await {
            seen = changed?;
        }
        if node.read(ReadLevel::Local, |queue| !queue.ready.is_empty()).await? {
            reply = node.write(command.clone()).await?;
        }
    }
    Ok(reply)
}

async fn serve(node: Node<Queue>, client: TcpStream) -> Result<(), Error> {
    let mut lines = BufReader::new(client).lines();
    while let Some(line) = lines.next_line().await? {
        let reply = execute(&node, serde_json::from_str(&line)?).await?;
        let json = serde_json::to_string(&reply)? + "\n";
        lines.get_mut().write_all(json.as_bytes()).await?;
    }
    Ok(())
}

/// Waits for a client. An error, such as a lack of file descriptors, must not stop the node.
async fn accept(port: &TcpListener) -> TcpStream {
    loop {
        match port.accept().await {
            Ok((client, _)) => return client,
            Err(error) => tracing::warn!(%error, "cannot accept a client"),
        }
        sleep(Duration::from_millis(100)).await;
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
    let port = TcpListener::bind(config.client_address.as_ref().ok_or("give --clients")?).await?;
    let node = Node::<Queue>::open(config).await?;
    tokio::spawn(expire_leases(node.clone()));

    // A service manager sends SIGTERM, and Ctrl-C sends SIGINT.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        tokio::select! {
            client = accept(&port) => {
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
