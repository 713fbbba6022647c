//! A queue of jobs with leases and long polls. README.md in this directory shows its commands.

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use outrigger::{ApplyContext, Node, NodeConfig, ReadLevel, StateMachine, wal::Lsn};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout, timeout_at};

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
                let job = self.ready.pop_front()?;
                let end = time + Duration::from_millis(lease_ms.into());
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

    // A new listener for each turn of the loop would miss a signal that arrives with a client.
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        tokio::select! {
            accepted = port.accept() => {
                let (client, _) = accepted?;
                tokio::spawn(serve(node.clone(), client));
            }
            reason = node.failed() => return Err(reason.into()),
            _ = &mut interrupt => return Ok(node.shutdown().await?),
        }
    }
}
