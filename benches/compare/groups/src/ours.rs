//! Outrigger: `Node` with the accounts as its state machine.

use std::time::Duration;

use futures_util::future::BoxFuture;
use outrigger::{Node, NodeConfig, NodeStatus, ReadLevel, ReplicatedState, StateMachine};
use tokio::time::timeout;

use crate::accounts::{Accounts, Transfer};
use crate::engine::{AnyError, Group, Place};

impl StateMachine for Accounts {
    type Command = Transfer;
    type Reply = i64;

    fn apply(&mut self, transfer: Transfer) -> i64 {
        Self::apply(self, &transfer)
    }
}

const START_LIMIT: Duration = Duration::from_secs(60);

pub(crate) async fn start(place: Place) -> Result<Box<dyn Group>, AnyError> {
    Ok(Box::new(open::<Accounts>(place).await?))
}

pub(crate) async fn open<S: ReplicatedState<Options = ()>>(
    place: Place,
) -> Result<Node<S>, AnyError> {
    let peers = place.addresses(7401);
    let config =
        NodeConfig::new(&place.dir, &peers[place.number], &peers).with_init(place.is_leader());
    let node = Node::<S>::open(config).await?;
    if !place.is_leader() {
        return Ok(node);
    }

    let mut status = node.status();
    let is_complete =
        |status: &NodeStatus| status.readiness.is_ready() && status.in_sync == Some(Place::NODES);
    timeout(START_LIMIT, status.wait_for(is_complete)).await??;
    if node.try_primary().is_none() {
        node.switch_over(node.address()).await?;
    }
    timeout(START_LIMIT, node.primary()).await??;
    Ok(node)
}

impl Group for Node<Accounts> {
    fn transfer(&self, transfer: Transfer) -> BoxFuture<'_, Result<(), AnyError>> {
        Box::pin(async move {
            self.write(transfer).await?;
            Ok(())
        })
    }

    fn accounts(&self) -> BoxFuture<'_, Result<Accounts, AnyError>> {
        Box::pin(async move { Ok(self.read(ReadLevel::Linearizable, Accounts::clone).await?) })
    }
}
