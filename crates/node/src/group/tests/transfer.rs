//! Tests of a node that needs the state of a primary whose disk is small or hangs.

use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use outrigger_replica::internals::StagingDir;
use outrigger_replica::{Identity, Replica};
use outrigger_wal::InstanceId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, Serializer};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::{Counters, Group, add, bootstrap_config};
use crate::group::replica::lifecycle::store_opener;
use crate::group::{Node, NodeConfig, NodeRole};
use crate::host::ReplicaDir;
use crate::host::rebuild::{ROLE_CHECK_INTERVAL, RebuildOptions};
use crate::state_machine::StateMachine;

const TIME_LIMIT: Duration = Duration::from_secs(60);

fn config(group: &Group, index: usize) -> NodeConfig {
    let dir = group.dir.path().join(index.to_string());
    bootstrap_config(dir, &group.peers[index], &group.peers)
        .with_replicas(3)
        .with_write_timeout(TIME_LIMIT)
}

async fn wait_until_ready<S: StateMachine>(mirror: &Node<S>) {
    let mut status = mirror.status();
    let ready =
        status.wait_for(|status| status.role == NodeRole::Mirror && status.readiness.is_ready());
    timeout(TIME_LIMIT, ready).await.expect("the mirror is ready").unwrap();
}

/// Shuts the third node down and corrupts its snapshot, so that it has to fetch the state.
async fn lose_state<S: StateMachine>(group: &Group, third: Node<S>) {
    wait_until_ready(&third).await;
    third.shutdown().await.unwrap();

    std::fs::write(group.dir.path().join("2/store/snapshot"), "corrupt").unwrap();
}

#[test]
fn the_files_of_a_suspended_rebuild_are_deleted_once_the_old_log_grows() {
    let group = Group::new(1);
    let dir = group.dir.path().join("0");
    let open = || {
        Node::<Counters>::open_blocking(bootstrap_config(
            dir.clone(),
            &group.peers[0],
            &group.peers,
        ))
        .unwrap()
    };
    open().blocking().shutdown().unwrap();
    std::fs::create_dir_all(dir.join("rebuilding/store")).unwrap();
    std::fs::write(dir.join("rebuild"), "").unwrap();
    StagingDir::suspend(&dir).unwrap();

    let node = open();
    node.blocking().write(add("a")).unwrap();
    outrigger_testkit::eventually("the files are deleted", || !dir.join("rebuilding").exists());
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

    lose_state(&group, third).await;
    let third = Node::<Counters>::open(config(&group, 2)).await.unwrap();
    wait_until_ready(&third).await;
}

/// A state whose first copy for another node hangs. Its command chooses an entry in [`HANGS`], where
/// each test has its own.
#[derive(Default, Deserialize)]
#[serde(from = "Option<usize>")]
struct HangsOnce {
    test: Option<usize>,
    /// The live state is hashed while commands wait, so it must not hang.
    is_copy: bool,
}

impl From<Option<usize>> for HangsOnce {
    fn from(test: Option<usize>) -> Self {
        Self { test, is_copy: false }
    }
}

impl Clone for HangsOnce {
    fn clone(&self) -> Self {
        Self { test: self.test, is_copy: true }
    }
}

struct Hang {
    /// The copy hangs until the sender of this channel is dropped.
    release: Mutex<Option<Receiver<()>>>,
    has_begun: Notify,
}

static HANGS: [Hang; 3] =
    [const { Hang { release: Mutex::new(None), has_begun: Notify::const_new() } }; 3];

impl Hang {
    /// Makes the next copy of the first node hang for as long as the returned value exists.
    fn hang_next_copy(&self, group: &Group) -> Sender<()> {
        let has_snapshot = group.dir.path().join("0/store/snapshot").exists();
        assert!(!has_snapshot, "with a snapshot at hand, the node would not copy its state");

        let (sender, receiver) = channel();
        *self.release.lock() = Some(receiver);
        sender
    }

    async fn wait_until_copy_hangs(&self) {
        let has_begun = self.has_begun.notified();
        timeout(TIME_LIMIT, has_begun).await.expect("the primary copies its state");
    }

    fn hang_if_asked(&self) {
        let release = self.release.lock().take();
        if let Some(release) = release {
            self.has_begun.notify_one();
            release.recv().ok();
        }
    }
}

impl Serialize for HangsOnce {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Some(test) = self.test.filter(|_| self.is_copy) {
            HANGS[test].hang_if_asked();
        }
        self.test.serialize(serializer)
    }
}

impl StateMachine for HangsOnce {
    type Command = usize;
    type Reply = ();

    fn apply(&mut self, test: usize) {
        self.test = Some(test);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_source_hangs_fetches_the_state_from_the_next_primary() {
    const TEST: usize = 0;

    let group = Group::new(3);
    let open = async |index| Node::<HangsOnce>::open(config(&group, index)).await.unwrap();
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    first.write(TEST).await.unwrap();

    lose_state(&group, third).await;
    let _hang = HANGS[TEST].hang_next_copy(&group);
    let third = open(2).await;
    HANGS[TEST].wait_until_copy_hangs().await;

    second.switch_over(&group.peers[1]).await.unwrap();
    wait_until_ready(&third).await;
}

/// Returns the options for a new replica of the first node, which fails as soon as it doubts that.
fn impatient_rebuild<S: StateMachine>(group: &Group) -> RebuildOptions {
    let source_identity = Replica::read_identity(&group.dir.path().join("0")).unwrap();
    RebuildOptions {
        from: vec![group.peers[0].clone()],
        source_epoch: None,
        bytes_per_second: None,
        repair: false,
        identity: Some(Identity { instance: InstanceId(77), ..source_identity }),
        keep_old: false,
        keep_until_in_sync: false,
        source_timeout: Duration::ZERO,
        on_progress: Arc::new(|_| ()),
        open_store: store_opener::<S>(&Arc::default()),
    }
}

/// Clusters, standbys and the command line rebuild through the same function.
#[tokio::test]
async fn a_rebuild_waits_for_a_silent_source_only_while_that_is_the_primary() {
    const TEST: usize = 1;

    let group = Group::new(3);
    let open = async |index| Node::<HangsOnce>::open(config(&group, index)).await.unwrap();
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    first.write(TEST).await.unwrap();
    wait_until_ready(&second).await;
    wait_until_ready(&third).await;

    let options = impatient_rebuild::<HangsOnce>(&group);
    let dir = tempfile::tempdir().unwrap();
    let mut new_replica = ReplicaDir::lock(dir.path()).unwrap();

    let _hang = HANGS[TEST].hang_next_copy(&group);
    let mut rebuilding = pin!(new_replica.rebuild(None, &options));
    let several_checks = async {
        HANGS[TEST].wait_until_copy_hangs().await;
        sleep(2 * ROLE_CHECK_INTERVAL + ROLE_CHECK_INTERVAL / 2).await;
    };
    tokio::select! {
        outcome = &mut rebuilding => panic!("the rebuild gave up on the primary: {outcome:?}"),
        () = several_checks => {}
    }

    second.switch_over(&group.peers[1]).await.unwrap();

    let outcome = timeout(TIME_LIMIT, rebuilding).await.expect("the rebuild gives up");
    let message = outcome.unwrap_err().to_string();
    assert!(message.contains("no longer the primary"), "{message}");
}

/// The source cannot finish closing while its copy hangs, so its connection stays open.
#[tokio::test]
async fn a_rebuild_does_not_wait_for_a_silent_source_that_is_closing() {
    const TEST: usize = 2;

    let group = Group::new(1);
    let config = bootstrap_config(group.dir.path().join("0"), &group.peers[0], &group.peers);
    let source = Node::<HangsOnce>::open(config).await.unwrap();
    source.write(TEST).await.unwrap();

    let options = impatient_rebuild::<HangsOnce>(&group);
    let dir = tempfile::tempdir().unwrap();
    let mut new_replica = ReplicaDir::lock(dir.path()).unwrap();
    let hang = HANGS[TEST].hang_next_copy(&group);
    let rebuilding = async {
        let outcome = timeout(TIME_LIMIT, new_replica.rebuild(None, &options)).await;
        drop(hang);
        outcome.expect("the rebuild gives up")
    };
    let closing = async {
        HANGS[TEST].wait_until_copy_hangs().await;
        source.shutdown().await.unwrap();
    };
    let (outcome, ()) = tokio::join!(rebuilding, closing);

    let message = outcome.unwrap_err().to_string();
    assert!(message.contains("no longer the primary"), "{message}");
}
