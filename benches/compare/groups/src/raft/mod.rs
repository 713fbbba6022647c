//! openraft: the accounts in memory, a durable log, and one connection for each follower.

mod log;
mod machine;
mod network;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::{BasicNode, Config, SnapshotPolicy};

use self::log::LogStore;
use self::machine::Machine;
use self::network::Connections;
use crate::accounts::{Accounts, Transfer};
use crate::engine::{AnyError, Group, host};

openraft::declare_raft_types!(
    /// The types of the accounts; all others are the defaults.
    pub(crate) TypeConfig: D = Transfer, R = i64
);

type Raft = openraft::Raft<TypeConfig, Machine>;

struct Nodes {
    /// The first one is the leader.
    nodes: Vec<Raft>,
}

pub(crate) async fn start(dir: PathBuf) -> Result<Box<dyn Group>, AnyError> {
    let config = Config {
        // These are the timeouts of hiqlite: with the default ones a busy group elects new leaders.
        heartbeat_interval: 500,
        election_timeout_min: 1_500,
        election_timeout_max: 3_000,
        // The log of one turn is short.
        snapshot_policy: SnapshotPolicy::Never,
        max_payload_entries: 4_096,
        ..Config::default()
    };

    let config = Arc::new(config.validate()?);
    let host = host();
    let mut nodes = Vec::new();
    let mut members = BTreeMap::new();

    for id in 0..3 {
        let address = format!("{host}:{}", 7431 + id);
        let log = LogStore::open(&dir.join(id.to_string()))?;
        let node = Raft::new(id, Arc::clone(&config), Connections, log, Machine::default()).await?;
        network::listen(&address, node.clone()).await?;
        members.insert(id, BasicNode::new(address));
        nodes.push(node);
    }

    let first = nodes.first().ok_or("no node")?;
    first.initialize(members).await?;
    for node in &nodes {
        // The first entry has the members, and the second one is written by the elected leader.
        let wait = node.wait(Some(Duration::from_secs(60)));
        wait.applied_index_at_least(Some(1), "the node follows the leader").await?;
    }
    Ok(Box::new(Nodes { nodes }))
}

impl Nodes {
    fn leader(&self) -> Result<&Raft, AnyError> {
        Ok(self.nodes.first().ok_or("no node")?)
    }
}

impl Group for Nodes {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            self.leader()?.client_write(transfer).await?;
            Ok(())
        })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(async move {
            let accounts = self.leader()?.with_state_machine(|machine| {
                let accounts = machine.accounts.clone();
                Box::pin(async { accounts })
            });
            Ok(accounts.await?)
        })
    }
}
