//! hiqlite: SQLite on three nodes, with a log that is synced before a write counts.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hiqlite::{Client, LogSync, Node, NodeConfig, Param, Row};

use crate::accounts::{ACCOUNTS, Accounts, DEPOSIT, Transfer};
use crate::engine::{AnyError, Group, host};

const TAKE: &str = "UPDATE accounts SET balance = balance - $1 WHERE id = $2";
const GIVE: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";

struct Nodes {
    clients: Vec<Client>,
    leader: usize,
}

pub(crate) async fn start(dir: PathBuf) -> Result<Box<dyn Group>, AnyError> {
    let host = host();
    let node = |id| Node {
        id,
        addr_raft: format!("{host}:{}", 7410 + id),
        addr_api: format!("{host}:{}", 7420 + id),
    };

    let mut starting = Vec::new();
    for id in 1..=3 {
        let data_dir = dir.join(id.to_string());
        std::fs::create_dir_all(&data_dir)?;
        let config = NodeConfig {
            node_id: id,
            nodes: (1..=3).map(node).collect(),
            listen_addr_api: host.clone().into(),
            listen_addr_raft: host.clone().into(),
            data_dir: data_dir.display().to_string().into(),
            wal_sync: LogSync::Immediate,
            secret_raft: "only on loopback".to_owned(),
            secret_api: "only on loopback".to_owned(),
            ..NodeConfig::default()
        };
        starting.push(tokio::spawn(hiqlite::start_node(config)));
    }

    let mut clients = Vec::new();
    for client in starting {
        clients.push(client.await??);
    }

    for client in &clients {
        client.wait_for_cluster_sync_timeout(Duration::from_secs(60)).await?;
    }

    let first = clients.first().ok_or("no node")?;
    let leader = first.metrics_db().await?.current_leader.ok_or("no leader")? as usize - 1;
    let nodes = Nodes { clients, leader };
    let table = "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL) STRICT";
    nodes.leader()?.execute(table, Vec::new()).await?;

    let insert = "INSERT INTO accounts VALUES ($1, $2)";
    let rows = (0..ACCOUNTS).map(|id| (insert, parameters(id.into(), DEPOSIT)));
    for row in nodes.leader()?.txn(rows).await? {
        row?;
    }
    Ok(Box::new(nodes))
}

fn parameters(first: i64, second: i64) -> Vec<Param> {
    vec![first.into(), second.into()]
}

impl Nodes {
    fn leader(&self) -> Result<&Client, AnyError> {
        Ok(self.clients.get(self.leader).ok_or("no leader")?)
    }
}

impl Group for Nodes {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            let Transfer { from, to, amount } = transfer;
            let updates =
                [(TAKE, parameters(amount, from.into())), (GIVE, parameters(amount, to.into()))];
            for changed in self.leader()?.txn(updates).await? {
                if changed? != 1 {
                    return Err("an account is missing".into());
                }
            }
            Ok(())
        })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(async move {
            let all = "SELECT balance FROM accounts ORDER BY id";
            let balances: Vec<Balance> =
                self.leader()?.query_consistent_map(all, Vec::new()).await?;
            Ok(Accounts(balances.into_iter().map(|Balance(balance)| balance).collect()))
        })
    }
}

struct Balance(i64);

impl From<&mut Row<'_>> for Balance {
    fn from(row: &mut Row<'_>) -> Self {
        Self(row.get("balance"))
    }
}
