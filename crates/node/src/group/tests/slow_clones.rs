//! Snapshots and comparisons of a state in memory whose clones would keep writers waiting.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use outrigger_replica::ReadLevel;
use outrigger_testkit::eventually_async;
use serde::{Deserialize, Serialize};

use super::state::{open_all, without_failover};
use super::{Group, wait_for_status};
use crate::Readiness;
use crate::group::admin::group_state::GroupState;
use crate::group::{Node, NodeRole};
use crate::node_core::{CopyPurpose, Request, Response};
use crate::state_machine::{MachineStore, StateMachine};

const LIMIT: Duration = Duration::from_secs(120);

#[derive(Default, Serialize, Deserialize)]
struct Large {
    text: String,
    commands: u64,
    /// Changed behind the log's back, as by faulty memory.
    flaw: AtomicU64,
    /// A copy that was decoded and took the place of the live state would have lost this.
    #[serde(skip)]
    applied_here: u64,
    #[serde(skip)]
    clones: AtomicU64,
    /// How much longer the next clone takes.
    #[serde(skip)]
    stall_seconds: AtomicU64,
    /// No clone ends while this is set, up to [`LIMIT`].
    #[serde(skip)]
    is_held: Arc<AtomicBool>,
}

impl Clone for Large {
    fn clone(&self) -> Self {
        self.clones.fetch_add(1, Relaxed);
        let stall = Duration::from_secs(self.stall_seconds.swap(0, Relaxed));
        std::thread::sleep(Duration::from_millis(30) + stall);

        let began = std::time::Instant::now();
        while self.is_held.load(Relaxed) && began.elapsed() < LIMIT {
            std::thread::sleep(Duration::from_millis(5));
        }
        let flaw = self.flaw.load(Relaxed).into();
        Self { text: self.text.clone(), commands: self.commands, flaw, ..Self::default() }
    }
}

impl StateMachine for Large {
    type Command = String;
    type Reply = u64;

    fn apply(&mut self, text: String) -> u64 {
        self.text.push_str(&text);
        self.applied_here += 1;
        self.commands += 1;
        self.commands
    }
}

/// Opens a group whose state has 6 MiB, in commands that are logged in parts.
async fn open(group: &Group) -> Vec<Node<Large>> {
    let config = |at| (without_failover(group, at).with_max_command_bytes(4 << 20), ());
    let nodes = open_all::<Large>(config).await;
    for _ in 0..2 {
        nodes[0].write("x".repeat(3 << 20)).await.unwrap();
    }

    let replica = nodes[0].shared.local.member().unwrap().replica().clone();
    eventually_async("both mirrors are in sync", async || replica.status().mirrors_in_sync == 2)
        .await;
    nodes
}

/// Writes through the first node during `work`, and returns the number of commands.
async fn write_during(nodes: &[Node<Large>], work: impl Future<Output = ()>) -> u64 {
    let is_done = AtomicBool::new(false);
    let writer = async {
        let mut commands = 2;
        while !is_done.load(Relaxed) {
            commands += 1;
            assert_eq!(nodes[0].write(commands.to_string()).await, Ok(commands));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        commands
    };
    let work = async {
        work.await;
        is_done.store(true, Relaxed);
    };
    tokio::join!(writer, work).0
}

async fn set_flaw(node: &Node<Large>, flaw: u64) {
    node.read(ReadLevel::Local, |state| state.flaw.store(flaw, Relaxed)).await.unwrap();
}

/// Returns the number of commands and the flaw in the snapshot of the first node.
fn saved_by_primary(dir: &Path) -> (u64, u64) {
    let copy = tempfile::tempdir().unwrap();
    std::fs::copy(dir.join("0/store/snapshot"), copy.path().join("snapshot")).unwrap();
    let store = MachineStore::<Large>::open(copy.path()).unwrap();
    store.read(|state| (state.commands, state.flaw.load(Relaxed))).unwrap()
}

#[tokio::test]
async fn a_primary_takes_the_snapshot_of_a_mirror_and_applies_each_command_once() {
    let group = Group::new(3);
    let nodes = open(&group).await;
    let epoch = nodes[0].status().borrow().epoch;

    let commands = write_during(&nodes, async { nodes[0].take_snapshot().await.unwrap() }).await;
    nodes[0].take_snapshot().await.unwrap();

    assert_eq!(saved_by_primary(group.dir.path()), (commands, 0));
    assert_eq!(nodes[0].read(ReadLevel::Local, |state| state.clones.load(Relaxed)).await, Ok(0));
    assert_eq!(nodes[0].status().borrow().epoch, epoch);
    for node in &nodes {
        let applied_here = node.read(ReadLevel::Linearizable, |state| state.applied_here).await;
        assert_eq!(applied_here, Ok(commands));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_primary_waits_beyond_the_write_timeout_for_mirrors_that_are_cloning() {
    let group = Group::new(3);
    let config =
        |at| (without_failover(&group, at).with_write_timeout(Duration::from_secs(10)), ());
    let nodes = open_all::<Large>(config).await;
    nodes[0].write("x".to_owned()).await.unwrap();

    let mut stalled = Vec::new();
    for mirror in &nodes[1..] {
        let stall = |state: &Large| state.stall_seconds.store(25, Relaxed);
        mirror.read(ReadLevel::Linearizable, stall).await.unwrap();
        let mirror = mirror.clone();
        stalled.push(tokio::spawn(async move { mirror.take_snapshot().await }));
    }
    for mirror in &nodes[1..] {
        let member = mirror.shared.local.member().unwrap();
        eventually_async("the mirror is cloning", async || member.is_store_busy()).await;
    }

    nodes[0].take_snapshot().await.unwrap();
    assert_eq!(saved_by_primary(group.dir.path()), (1, 0));
    assert_eq!(nodes[0].read(ReadLevel::Local, |state| state.clones.load(Relaxed)).await, Ok(0));
    for snapshot in stalled {
        snapshot.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn the_snapshot_of_a_mirror_that_no_majority_confirms_is_not_taken() {
    let group = Group::new(3);
    let nodes = open(&group).await;
    set_flaw(&nodes[1], 1).await;
    set_flaw(&nodes[2], 2).await;

    nodes[0].take_snapshot().await.unwrap();

    assert_eq!(saved_by_primary(group.dir.path()), (2, 0));
    for mirror in &nodes[1..] {
        wait_for_status(mirror, |it| it.state_mismatch.is_some()).await;
    }
}

/// A primary clones its own state if a mirror lags at that moment.
#[tokio::test]
async fn a_snapshot_for_which_the_mirrors_were_not_compared_is_followed_by_their_comparison() {
    let group = Group::new(3);
    let nodes = open(&group).await;
    set_flaw(&nodes[1], 1).await;
    set_flaw(&nodes[2], 2).await;

    let request = Request::Copy(CopyPurpose::ComparisonAfterSnapshot);
    nodes[0].shared.local.inbox.request(request).await;
    for mirror in &nodes[1..] {
        wait_for_status(mirror, |it| it.state_mismatch.is_some()).await;
    }
}

/// Their rounds once overlapped. The mirrors then went on to one that the primary had missed.
#[tokio::test]
async fn comparisons_that_are_due_together_each_get_a_round_with_a_result() {
    // The primary of a pair always takes part.
    let group = Group::new(2);
    let open = async |at| Node::<Large>::open(without_failover(&group, at)).await.unwrap();
    let (primary, mirror) = tokio::join!(open(0), open(1));
    primary.write("x".to_owned()).await.unwrap();
    set_flaw(&mirror, 1).await;

    let compare =
        || primary.shared.local.inbox.request(Request::Copy(CopyPurpose::ComparisonAfterSnapshot));
    let responses = <[_; 4]>::from(tokio::join!(compare(), compare(), compare(), compare()));
    let rounds = BTreeSet::from_iter(responses.iter().filter_map(|response| match response {
        Response::Compared(at) => Some(at),
        _ => None,
    }));

    assert_eq!(rounds.len(), 4, "{responses:?}");
    wait_for_status(&mirror, |it| it.state_mismatch.is_some()).await;
}

#[tokio::test]
async fn a_comparison_waits_for_a_snapshot_that_begins_before_its_turn() {
    let group = Group::new(2);
    let open = async |at| Node::<Large>::open(without_failover(&group, at)).await.unwrap();
    let (primary, _mirror) = tokio::join!(open(0), open(1));
    primary.write("x".to_owned()).await.unwrap();
    let member = primary.shared.local.member().unwrap();
    let is_held = primary.read(ReadLevel::Local, |it| Arc::clone(&it.is_held)).await.unwrap();

    let turn = member.round_turn.lock().await;
    let compare =
        primary.shared.local.inbox.request(Request::Copy(CopyPurpose::ComparisonAfterSnapshot));
    let snapshot = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        is_held.store(true, Relaxed);
        primary.take_snapshot().await.unwrap();
    };
    let regain_turn = async {
        let has_begun = async || is_held.load(Relaxed) && member.is_store_busy();
        eventually_async("the snapshot has begun", has_begun).await;
        drop(turn);

        // The lock is fair, so the comparison has it first. A round would keep it.
        let is_free = tokio::time::timeout(LIMIT / 2, member.round_turn.lock()).await.is_ok();
        is_held.store(false, Relaxed);
        is_free
    };

    let (response, (), is_free) = tokio::join!(compare, snapshot, regain_turn);
    assert!(is_free, "the round began during the snapshot");
    assert!(matches!(response, Response::Compared(_)), "{response:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn comparisons_do_not_pile_up_while_nothing_commits() {
    let group = Group::new(2);
    let config = |at| without_failover(&group, at).with_write_timeout(Duration::from_secs(10));
    let open = async |at| Node::<Large>::open(config(at)).await.unwrap();
    let (primary, mirror) = tokio::join!(open(0), open(1));
    primary.write("x".to_owned()).await.unwrap();
    mirror.shutdown().await.unwrap();

    let compare = || primary.shared.local.inbox.request(Request::Copy(CopyPurpose::Comparison));
    let response = tokio::select! {
        response = compare() => response,
        response = compare() => response,
    };
    let is_refused =
        matches!(&response, Response::Unavailable(why) if why.contains("cannot commit"));
    assert!(is_refused, "{response:?}");
}

#[tokio::test]
async fn a_primary_is_compared_as_a_mirror_and_returns_while_no_write_fails() {
    let group = Group::new(3);
    let nodes = open(&group).await;
    let epoch = nodes[0].status().borrow().epoch;

    write_during(&nodes, async {
        let state = GroupState::read(&group.peers, None).await.unwrap();
        let (at, state) = state.compare(LIMIT).await.unwrap();
        assert_eq!(Vec::from_iter(state.unconfirmed_replicas(at)), []);
        assert!(state.reports().all(|node| node.readiness != Readiness::CatchingUp));
    })
    .await;

    wait_for_status(&nodes[0], |it| it.role == NodeRole::Primary && it.epoch > epoch).await;
}

#[tokio::test]
async fn a_flaw_that_only_the_live_state_of_such_a_primary_has_is_found() {
    let group = Group::new(3);
    let nodes = open(&group).await;
    set_flaw(&nodes[0], 1).await;

    let state = GroupState::read(&group.peers, None).await.unwrap();
    drop(state.compare(LIMIT).await);

    let flaw = async || nodes[0].read(ReadLevel::Linearizable, |it| it.flaw.load(Relaxed)).await;
    eventually_async("the first node is rebuilt", async || flaw().await == Ok(0)).await;
}

#[tokio::test]
async fn a_group_that_takes_no_snapshots_is_compared_on_a_timer() {
    let group = Group::new(3);
    let config =
        |at| (without_failover(&group, at).with_compare_interval(Duration::from_secs(1)), ());
    let nodes = open_all::<Large>(config).await;
    set_flaw(&nodes[2], 1).await;

    let flaw = async || nodes[2].read(ReadLevel::Linearizable, |it| it.flaw.load(Relaxed)).await;
    eventually_async("the third node is rebuilt", async || flaw().await == Ok(0)).await;
}
