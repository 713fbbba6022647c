//! One node of Outrigger as a process of its own, which `benches/figures` kills beside etcd.
//!
//! A client sends a line, `write` or `is_primary`, and gets a line of JSON back.

use std::path::Path;

use outrigger::{Node, NodeConfig, NodeRole, StateMachine};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::engine::AnyError;

/// `benches/figures/failover.py` has the same ports.
const CLIENT_PORT: u16 = 7441;
const PEER_PORT: u16 = 7442;

/// Numbers the writes, as etcd's revision does.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Revision(u64);

impl StateMachine for Revision {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, step: u64) -> u64 {
        self.0 += step;
        self.0
    }
}

/// Serves with the default settings until the node fails.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(dir: &Path, host: &str, hosts: &[String]) -> Result<(), AnyError> {
    let peers: Vec<_> = hosts.iter().map(|host| format!("{host}:{PEER_PORT}")).collect();
    let config = NodeConfig::new(dir, format!("{host}:{PEER_PORT}"), &peers).with_init(true);
    let node = Node::<Revision>::open(config).await?;
    let port = TcpListener::bind((host, CLIENT_PORT)).await?;

    loop {
        tokio::select! {
            accepted = port.accept() => {
                let (client, _) = accepted?;
                tokio::spawn(answer(node.clone(), client));
            }
            reason = node.failed() => return Err(reason.into()),
        }
    }
}

async fn answer(node: Node<Revision>, mut client: TcpStream) -> Result<(), AnyError> {
    let (input, mut output) = client.split();
    let mut lines = BufReader::new(input).lines();
    while let Some(line) = lines.next_line().await? {
        let reply = match line.as_str() {
            "write" => json!(node.write(1).await?),
            "is_primary" => json!(node.status().borrow().role == NodeRole::Primary),
            _ => return Err(format!("unknown request {line}").into()),
        };
        output.write_all(format!("{reply}\n").as_bytes()).await?;
    }
    Ok(())
}
