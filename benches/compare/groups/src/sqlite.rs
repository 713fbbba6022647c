//! hiqlite: SQLite on three nodes, with or without a sync of its log before a write counts.

use std::time::Duration;

use futures_util::future::BoxFuture;
use hiqlite::{Client, LogSync, Node, NodeConfig, Param, Row};
use tokio::time::{sleep, timeout};

use crate::accounts::{self, ACCOUNTS, Accounts, DEPOSIT, GIVE, TAKE, Transfer};
use crate::engine::{AnyError, Group, Place};
use crate::table::{self, Table};

pub(crate) async fn start(place: Place, wal_sync: LogSync) -> Result<Box<dyn Group>, AnyError> {
    let addresses = place.addresses(7411).into_iter().zip(place.addresses(7421));
    let nodes =
        (1..).zip(addresses).map(|(id, (addr_raft, addr_api))| Node { id, addr_raft, addr_api });

    let config = NodeConfig {
        node_id: place.number as u64 + 1,
        nodes: nodes.collect(),
        listen_addr_api: place.host.clone().into(),
        listen_addr_raft: place.host.clone().into(),
        data_dir: place.dir.display().to_string().into(),
        wal_sync,
        secret_raft: "only on loopback".to_owned(),
        secret_api: "only on loopback".to_owned(),
        ..NodeConfig::default()
    };
    let client = hiqlite::start_node(config).await?;
    if !place.is_leader() {
        return Ok(Box::new(client));
    }

    let has_all_voters = async {
        while client.metrics_db().await?.membership_config.voter_ids().count() < Place::NODES {
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, AnyError>(())
    };
    timeout(Duration::from_secs(60), has_all_voters).await??;
    client.wait_for_cluster_sync_timeout(Duration::from_secs(60)).await?;
    if client.metrics_db().await?.current_leader != Some(1) {
        return Err("another node has become the leader".into());
    }

    client.execute(table::CREATE, Vec::new()).await?;
    client.execute(accounts::CREATE, Vec::new()).await?;

    let rows = (0..ACCOUNTS).map(|id| (accounts::INSERT, parameters(id.into(), DEPOSIT)));
    for row in client.txn(rows).await? {
        row?;
    }
    Ok(Box::new(client))
}

fn parameters(first: i64, second: i64) -> Vec<Param> {
    vec![first.into(), second.into()]
}

impl Group for Client {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            let Transfer { from, to, amount } = transfer;
            let updates =
                [(TAKE, parameters(amount, from.into())), (GIVE, parameters(amount, to.into()))];
            for changed in self.txn(updates).await? {
                if changed? != 1 {
                    return Err("an account is missing".into());
                }
            }
            Ok(())
        })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(async move {
            let balances: Vec<Balance> =
                self.query_consistent_map(accounts::SELECT, Vec::new()).await?;
            Ok(Accounts(balances.into_iter().map(|Balance(balance)| balance).collect()))
        })
    }

    fn table(&self) -> Option<&dyn Table> {
        Some(self)
    }
}

impl Table for Client {
    fn insert(&self, id: i64) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            self.execute(table::INSERT, vec![id.into(), table::body(id).into()]).await?;
            Ok(())
        })
    }

    fn select(&self, id: i64) -> BoxFuture<'_, Result<String, AnyError>> {
        Box::pin(async move {
            let mut rows = self.query_consistent(table::SELECT, vec![id.into()]).await?;
            Ok(rows.first_mut().ok_or("a row is missing")?.get("body"))
        })
    }

    fn count(&self) -> BoxFuture<'_, Result<i64, AnyError>> {
        Box::pin(async move {
            let mut rows = self.query_consistent(table::COUNT, Vec::new()).await?;
            Ok(rows.first_mut().ok_or("the count is missing")?.get("number"))
        })
    }
}

struct Balance(i64);

impl From<&mut Row<'_>> for Balance {
    fn from(row: &mut Row<'_>) -> Self {
        Self(row.get("balance"))
    }
}
