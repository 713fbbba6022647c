//! Outrigger: `Node` with the accounts as its state machine.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{BoxFuture, select_all};
use outrigger::{Node, NodeConfig, ReadLevel, StateMachine};
use tokio::time::timeout;

use crate::accounts::{Accounts, Transfer};
use crate::engine::{AnyError, Group, host};

impl StateMachine for Accounts {
    type Command = Transfer;
    type Reply = i64;

    fn apply(&mut self, transfer: Transfer) -> i64 {
        Self::apply(self, &transfer)
    }
}

struct Nodes {
    nodes: Vec<Node<Accounts>>,
    primary: usize,
}

/// Starts three nodes, of which `replicas` hold the data. Each write is durable on two.
pub(crate) async fn start(dir: PathBuf, replicas: usize) -> Result<Box<dyn Group>, AnyError> {
    let peers: Vec<_> = (7401..=7403).map(|port| format!("{}:{port}", host())).collect();
    let mut nodes = Vec::new();
    for (number, peer) in peers.iter().enumerate() {
        let mut config = NodeConfig::new(dir.join(number.to_string()), peer, &peers);
        config.replicas = Some(replicas);
        config.init = true;
        nodes.push(Node::open(config).await?);
    }

    // The replicas count as in sync a moment before one of them serves.
    let serving = select_all(nodes.iter().map(|node| Box::pin(node.primary())));
    let (guard, primary, _) = timeout(Duration::from_secs(60), serving).await?;
    guard?;

    for node in &nodes {
        let mut status = node.status();
        let ready = status.wait_for(|status| status.readiness.is_ready());
        timeout(Duration::from_secs(60), ready).await??;
    }

    Ok(Box::new(Nodes { nodes, primary }))
}

impl Nodes {
    fn primary(&self) -> Result<&Node<Accounts>, AnyError> {
        Ok(self.nodes.get(self.primary).ok_or("no node is the primary")?)
    }
}

impl Group for Nodes {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            self.primary()?.write(transfer).await?;
            Ok(())
        })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(async move {
            Ok(self.primary()?.read(ReadLevel::Linearizable, Accounts::clone).await?)
        })
    }
}
