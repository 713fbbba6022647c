//! openraft: the accounts in memory, a durable log, and one connection for each follower.

mod direct_log;
mod log;
mod machine;
mod network;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::storage::RaftLogStorage;
use openraft::{BasicNode, Config, SnapshotPolicy};

pub(crate) use self::direct_log::DirectLog;
pub(crate) use self::log::LogStore;
use self::machine::Machine;
use self::network::Connections;
use crate::accounts::{Accounts, Transfer};
use crate::engine::{AnyError, Group, Place};

openraft::declare_raft_types!(
    /// The types of the accounts; all others are the defaults.
    pub(crate) TypeConfig: D = Transfer, R = i64
);

type Raft = openraft::Raft<TypeConfig, Machine>;

/// Starts a node. By default, openraft batches up to 4,096 waiting requests.
pub(crate) async fn start<L: RaftLogStorage<TypeConfig>>(
    place: Place,
    open_log: fn(&Path) -> io::Result<L>,
) -> Result<Box<dyn Group>, AnyError> {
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
    let addresses = place.addresses(7431);
    let log = open_log(&place.dir)?;
    let node = Raft::new(place.number as u64, config, Connections, log, Machine::default()).await?;
    network::listen(&addresses[place.number], node.clone()).await?;
    if !place.is_leader() {
        return Ok(Box::new(node));
    }

    // An election that finds nobody would be repeated only after its timeout.
    for address in &addresses {
        network::wait_for_listener(address).await?;
    }
    node.initialize(BTreeMap::from_iter((0..).zip(addresses.iter().map(BasicNode::new)))).await?;

    // The first entry has the members, and the second one is written by the elected leader.
    let wait = node.wait(Some(Duration::from_secs(60)));
    wait.applied_index_at_least(Some(1), "the group has a leader").await?;
    Ok(Box::new(node))
}

impl Group for Raft {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            self.client_write(transfer).await?;
            Ok(())
        })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(async move {
            let accounts = self.with_state_machine(|machine| {
                let accounts = machine.accounts.clone();
                Box::pin(async { accounts })
            });
            Ok(accounts.await?)
        })
    }
}
