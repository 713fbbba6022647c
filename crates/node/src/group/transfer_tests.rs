//! Tests of a node that needs the state of a primary whose disk is small or hangs.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize, Serializer};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::tests::{Counters, Group, add, founding_config};
use super::{Node, NodeConfig, NodeRole};
use crate::state_machine::StateMachine;

const TIME_LIMIT: Duration = Duration::from_secs(60);

fn config(group: &Group, index: usize) -> NodeConfig {
    let dir = group.dir.path().join(index.to_string());
    founding_config(dir, &group.peers[index], &group.peers)
        .with_replicas(3)
        .with_write_timeout(TIME_LIMIT)
}

async fn wait_until_all_are_in_sync<S: StateMachine>(mirror: &Node<S>) {
    let mut status = mirror.status();
    let in_sync = status.wait_for(|status| status.role == NodeRole::Mirror && status.in_sync == 3);
    timeout(TIME_LIMIT, in_sync).await.expect("all nodes are in sync").unwrap();
}

/// Restarts the third node with a corrupt snapshot, so that it has to fetch the state.
async fn restart_without_state<S: StateMachine>(group: &Group, third: Node<S>) -> Node<S> {
    wait_until_all_are_in_sync(&third).await;
    third.shutdown().await.unwrap();

    std::fs::write(group.dir.path().join("2/store/snapshot"), "corrupt").unwrap();
    Node::open(config(group, 2)).await.unwrap()
}

#[tokio::test]
async fn a_primary_on_a_small_volume_gives_its_state_to_another_node() {
    let group = Group::new(3);
    let open = async |index| {
        let mut config = config(&group, index);
        // Every volume is small compared with this.
        config.settings.slot_min_free_bytes = 1 << 60;
        Node::<Counters>::open(config).await.unwrap()
    };
    let (first, _second, third) = tokio::join!(open(0), open(1), open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));

    let third = restart_without_state(&group, third).await;
    wait_until_all_are_in_sync(&third).await;
}

/// A state whose first copy for another node hangs until the sender of [`HANG`] is dropped.
#[derive(Clone, Default, Deserialize)]
struct HangsOnce;

static HANG: Mutex<Option<Receiver<()>>> = Mutex::new(None);
static IS_HANGING: Notify = Notify::const_new();

impl Serialize for HangsOnce {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let hang = HANG.lock().take_if(|_| std::thread::current().name() == Some("backup"));
        if let Some(hang) = hang {
            IS_HANGING.notify_one();
            hang.recv().ok();
        }
        serializer.serialize_unit_struct("HangsOnce")
    }
}

impl StateMachine for HangsOnce {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

#[tokio::test]
async fn a_node_whose_source_hangs_fetches_the_state_from_the_next_primary() {
    let group = Group::new(3);
    let open = async |index| Node::<HangsOnce>::open(config(&group, index)).await.unwrap();
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    first.write(()).await.unwrap();

    let (_disk, hang) = channel();
    *HANG.lock() = Some(hang);
    let third = restart_without_state(&group, third).await;
    timeout(TIME_LIMIT, IS_HANGING.notified()).await.expect("the primary copies its state");

    second.switch_over(&group.peers[1]).await.unwrap();
    wait_until_all_are_in_sync(&third).await;
}
