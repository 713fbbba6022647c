//! Tests of a group of nodes in one process.
//!
//! The node is compiled again for each type of state, so use an existing type where one will do.

mod api;
#[cfg(feature = "archive")]
mod archive;
mod closing;
mod corruption;
mod databases;
#[cfg(feature = "tls")]
mod distance;
mod encoding;
mod external;
mod failing_commands;
mod feed;
mod footprint;
mod healing;
mod health;
mod host;
mod identity;
mod incompatible;
mod join;
mod large;
mod majority;
mod no_descriptors;
#[cfg(feature = "tls")]
mod ordinary_certificates;
mod overload;
mod paused_time;
mod port;
mod rebuild;
mod redo;
mod reference;
mod reordering;
mod retention;
#[cfg(feature = "tls")]
mod secret;
mod slow_clones;
mod slow_reads;
mod state;
mod store;
mod transfer;
mod upgrade;
mod watchers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use outrigger_replica::internals::layout::{VOTE, vote};
use outrigger_replica::{ReadLevel, SyncLevel};
use outrigger_testkit::{TIMEOUT, eventually_async};
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use self::identity::copy_directory;
use super::admin::group_state::GroupState;
use super::{
    Failure, MemberKind, Node, NodeConfig, NodeRole, NodeStatus, WriteError, WriteOptions,
};
use crate::state_machine::{ReplicatedState, StateMachine};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counters(BTreeMap<String, u64>);

impl StateMachine for Counters {
    type Command = (String, u64);
    type Reply = u64;

    fn apply(&mut self, (name, add): (String, u64)) -> u64 {
        if name == watchers::ASYNC_COUNTER {
            watchers::call_async_code();
        }

        let counter = self.0.entry(name).or_default();
        *counter = counter.checked_add(add).expect("overflow");
        *counter
    }
}

impl<S: ReplicatedState> Node<S> {
    /// Returns the reply of a named write, which most tests use to get through a failover.
    async fn write_once(
        &self,
        session: u128,
        sequence: u64,
        command: S::Command,
    ) -> Result<S::Reply, WriteError> {
        let options = WriteOptions::new().once(session, sequence);
        Ok(self.write_with(command, options).await?.reply)
    }
}

pub(super) struct Group {
    pub(super) dir: TempDir,
    pub(super) peers: Vec<String>,
}

impl Group {
    /// Each group has loopback addresses of its own, so that no other socket can have its ports.
    pub(super) fn new(nodes: usize) -> Self {
        static GROUPS: AtomicUsize = AtomicUsize::new(0);
        // Under nextest each test is a process, and a socket keeps the others from its network.
        static NETWORK: std::sync::LazyLock<(u32, std::net::TcpListener)> =
            std::sync::LazyLock::new(|| {
                let mut networks = (0..250).map(|step| (std::process::id() + step) % 250 + 1);
                let lock =
                    |network| std::net::TcpListener::bind(format!("127.{network}.0.254:7399"));
                networks.find_map(|network| Some((network, lock(network).ok()?))).unwrap()
            });

        let process = NETWORK.0;
        let group = GROUPS.fetch_add(1, Ordering::Relaxed);

        // No address is used twice, because some tests leave their nodes running.
        let (round, subnet) = (group / 256, group % 256);
        assert!(nodes < 16 && round < 15, "the tests have run out of addresses");
        let address = |node| format!("127.{process}.{subnet}.{}:7400", round * 16 + node);
        let peers = (1..=nodes).map(address).collect();
        Self { dir: tempfile::tempdir().unwrap(), peers }
    }

    async fn open(&self, at: usize) -> Node<Counters> {
        self.open_with(at, &self.peers).await
    }

    /// Opens a node that knows these peers.
    async fn open_with(&self, at: usize, peers: &[String]) -> Node<Counters> {
        let dir = self.dir.path().join(at.to_string());
        let config = bootstrap_config(dir, &self.peers[at], peers);
        Node::open(config).await.unwrap()
    }

    /// Opens a node that lets its pair go on with one copy once it has added a witness.
    async fn open_with_one_copy(&self, at: usize, peers: &[String]) -> Node<Counters> {
        let config = NodeConfig::new(self.dir.path().join(at.to_string()), &self.peers[at], peers);
        Node::open(config.with_min_in_sync(1)).await.unwrap()
    }
}

/// Every node of these tests asks for a bootstrap while it has no vote, which must do no harm while a
/// peer that is not empty answers. Only two nodes hold the data, so that it is clear which one
/// takes over, and a stall of a busy machine causes no takeover.
fn bootstrap_config(dir: PathBuf, address: &str, peers: &[String]) -> NodeConfig {
    let mut config = NodeConfig::new(dir, address, peers);

    // With a witness, the replica that takes over goes on alone.
    config.min_in_sync = (peers.len() > 2).then_some(1);
    // The first write also waits for the bootstrap, which a busy machine can stretch beyond the
    // default.
    config.write_timeout = Duration::from_secs(30);
    config.with_init_unless_member().with_replicas(2).with_takeover(Duration::from_secs(2))
}

impl NodeConfig {
    fn with_init_unless_member(self) -> Self {
        let files = std::fs::read_dir(self.data_dir.join(VOTE)).into_iter().flatten().flatten();
        let mut names = files.map(|file| file.file_name());
        let has_vote = names.any(|name| name.to_string_lossy().starts_with(vote::VOTER));
        self.with_init(!has_vote)
    }
}

async fn switch_over(address: &str, limit: Duration) -> Result<(), crate::Error> {
    GroupState::read(&[address.to_owned()], None).await?.switch_over(address, limit).await
}

fn add(name: &str) -> (String, u64) {
    (name.to_owned(), 1)
}

/// Waits for a status. A node announces each change, so this needs no polling, which could miss a
/// status that lasts only a moment.
async fn wait_for_status<S: ReplicatedState>(
    node: &Node<S>,
    mut holds: impl FnMut(&NodeStatus) -> bool + Send,
) {
    wait_on_channel(node.status(), &mut holds).await;
}

/// The part of [`wait_for_status`] that is compiled once, and not for each of its many closures.
async fn wait_on_channel(
    mut status: tokio::sync::watch::Receiver<NodeStatus>,
    holds: &mut (dyn FnMut(&NodeStatus) -> bool + Send),
) {
    let is_reached =
        matches!(tokio::time::timeout(TIMEOUT, status.wait_for(holds)).await, Ok(Ok(_)));
    assert!(is_reached, "the expected status did not come: {:?}", *status.borrow());
}

async fn wait_for_ready<S: ReplicatedState>(node: &Node<S>) {
    wait_for_status(node, |status| status.readiness.is_ready()).await;
}

async fn wait_for_role(node: &Node<Counters>, role: NodeRole) {
    wait_for_status(node, |status| status.role == role).await;
}

#[tokio::test]
async fn every_node_accepts_writes_and_a_closed_primary_is_replaced() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    for (at, node) in (1..).zip([&first, &second, &third]) {
        assert_eq!(node.write(add("a")).await, Ok(at));
    }
    wait_for_role(&first, NodeRole::Primary).await;
    wait_for_role(&second, NodeRole::Mirror).await;
    wait_for_role(&third, NodeRole::Witness).await;
    wait_for_ready(&second).await;
    first.shutdown().await.unwrap();
    wait_for_role(&second, NodeRole::Primary).await;
    // Until it knows the new primary, it would send the write to the old one.
    let is_known = |status: &NodeStatus| status.primary.as_ref() == Some(&group.peers[1]);
    third.status().wait_for(is_known).await.unwrap();
    assert_eq!(third.write(add("a")).await, Ok(4));
    let seen = second.read(ReadLevel::Linearizable, |state| state.0["a"]).await;
    assert_eq!(seen.unwrap(), 4);
    // The first node comes back as a mirror, with its data.
    let first = group.open(0).await;
    wait_for_role(&first, NodeRole::Mirror).await;
    assert_eq!(first.write(add("a")).await, Ok(5));
}

/// Nobody suspects the primary here, so only a switchover can replace it. The primary used to step
/// down without a word to its mirror, and the writes that were on their way ended in doubt.
#[tokio::test]
async fn no_write_fails_in_a_switchover_or_when_the_primary_shuts_down() {
    let group = Group::new(3);
    let open = async |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        let config = bootstrap_config(dir, &group.peers[at], &group.peers);
        let config = config
            .with_takeover(Duration::from_millis(600_000))
            .with_write_timeout(Duration::from_millis(60_000));
        Node::<Counters>::open(config).await.unwrap()
    };
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    wait_for_in_sync(&second, 2).await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut writers = tokio::task::JoinSet::new();
    for (writer, node) in [&first, &third].repeat(4).into_iter().cloned().enumerate() {
        let stopped = stopped.clone();
        writers.spawn(async move {
            for total in (1..).take_while(|_| !*stopped.borrow()) {
                assert_eq!(node.write(add(&writer.to_string())).await, Ok(total));
            }
        });
    }
    switch_over(&group.peers[1], Duration::from_secs(60)).await.unwrap();
    wait_for_role(&first, NodeRole::Mirror).await;
    wait_for_in_sync(&first, 2).await;
    wait_for_role(&second, NodeRole::Primary).await;
    wait_for_in_sync(&second, 2).await;
    second.shutdown().await.unwrap();
    wait_for_role(&first, NodeRole::Primary).await;
    stop.send_replace(true);
    writers.join_all().await;
}

#[tokio::test]
async fn a_panic_in_a_command_fails_the_node_and_names_the_lsn() {
    let group = Group::new(1);
    let node = group.open(0).await;
    assert_eq!(node.write(add("a")).await, Ok(1));
    assert!(node.write(("a".to_owned(), u64::MAX)).await.is_err());
    let failure = node.failed().await;
    assert!(matches!(failure, Failure::Command { .. }) && !failure.can_restart_help());
    let cause = failure.to_string();
    assert!(cause.contains("at LSN 0/") && cause.contains("overflow"), "{cause}");
}

#[tokio::test]
async fn a_second_start_is_refused_before_it_touches_the_store() {
    let group = Group::new(2);
    let node = group.open_with(0, &group.peers[..1]).await;
    assert_eq!(node.write(add("a")).await, Ok(1));
    let dir = group.dir.path().join("0");
    // A store that is opened would fail on this, before anything fails on the lock.
    std::fs::write(dir.join("store/snapshot"), "as if it were being written").unwrap();
    let second = Node::<Counters>::open(bootstrap_config(dir, &group.peers[1], &group.peers[1..]));
    assert_eq!(second.await.unwrap_err().kind(), crate::ErrorKind::InUse);
    assert_eq!(node.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn an_ended_session_has_its_own_error_on_every_node() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    wait_for_role(&first, NodeRole::Primary).await;
    assert_eq!(first.write_once(0, 1, add("a")).await, Ok(1));
    let mut writers = tokio::task::JoinSet::new();
    for session in 1..=4_096 {
        let node = first.clone();
        writers.spawn(async move { node.write_once(session, 1, add("a")).await.unwrap() });
        if writers.len() == 256 {
            std::mem::take(&mut writers).join_all().await;
        }
    }
    for node in [&first, &second, &third] {
        assert_eq!(node.write_once(0, 2, add("a")).await, Err(WriteError::SessionEnded));
    }
}

#[tokio::test]
async fn a_reused_name_has_its_own_error_on_every_node() {
    let group = Group::new(3);
    let (first, second, witness) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(second.write_once(1, 1, add("a")).await, Ok(1));

    for node in [&first, &second, &witness] {
        assert_eq!(node.write_once(1, 1, add("b")).await, Err(WriteError::NameReused));
        assert_eq!(node.write_once(1, 1, add("a")).await, Ok(1));
    }
    assert_eq!(first.write(add("b")).await, Ok(1));
}

#[tokio::test]
async fn every_node_issues_sessions_that_work_on_all_others() {
    let group = Group::new(3);
    let (first, second, witness) = tokio::join!(group.open(0), group.open(1), group.open(2));
    let nodes = [first, second, witness];

    for (total, issuer) in (1..).zip(&nodes) {
        let session = issuer.new_session().await.unwrap();
        for node in &nodes {
            assert_eq!(node.write_once(session, 1, add("a")).await, Ok(total));
        }
    }

    let from_another_log = crate::sessions::issue(Lsn(1 << 40), 1);
    let refused = nodes[0].write_once(from_another_log, 1, add("a")).await;
    assert_eq!(refused, Err(WriteError::SessionEnded));
}

#[tokio::test]
async fn a_member_refuses_init_from_its_program_but_not_from_an_administrator() {
    let group = Group::new(1);
    let config = NodeConfig::new(group.dir.path(), &group.peers[0], &group.peers);
    let node = Node::<Counters>::open(config.clone().with_init(true)).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(1));
    node.init().await.unwrap();
    node.shutdown().await.unwrap();

    let error = Node::<Counters>::open(config.clone().with_init(true)).await.unwrap_err();
    assert!(error.kind() == crate::ErrorKind::Config && error.to_string().contains("`init`"));

    let node = Node::<Counters>::open(config).await.unwrap();
    assert_eq!(node.init().await.unwrap_err().kind(), crate::ErrorKind::Config);
    assert_eq!(node.write(add("a")).await, Ok(2));

    GroupState::read(&group.peers, None).await.unwrap().init(TIMEOUT).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(3));
}

#[tokio::test]
async fn a_write_whose_reply_is_forgotten_has_its_own_error_on_every_node() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    for sequence in 1..=257 {
        assert_eq!(first.write_once(0, sequence, add("a")).await, Ok(sequence));
    }

    for node in [&first, &second, &third] {
        let retried = node.write_once(0, 1, add("a")).await;
        assert!(matches!(retried, Err(WriteError::ReplyLost { .. })), "{retried:?}");
    }
    assert_eq!(first.write(add("a")).await, Ok(258));
}

#[tokio::test]
async fn writes_in_flight_during_a_shutdown_report_their_true_outcome() {
    let group = Group::new(3);
    let config = bootstrap_config(group.dir.path().join("0"), &group.peers[0], &group.peers);
    let impatient = Node::<Counters>::open(config.with_write_timeout(Duration::from_secs(1)));
    let (first, second, _third) = tokio::join!(impatient, group.open(1), group.open(2));
    let first = first.unwrap();
    wait_for_ready(&second).await;
    wait_for_role(&first, NodeRole::Primary).await;

    let mut writers = tokio::task::JoinSet::new();
    for key in ["a", "b", "c", "d"] {
        let node = first.clone();
        writers.spawn(async move {
            let mut acknowledged = 0;
            while node.status().borrow().readiness != crate::Readiness::Stopped {
                match node.write(add(key)).await {
                    Ok(count) => acknowledged = count,
                    Err(WriteError::NotWritten { .. } | WriteError::Closed { .. }) => break,
                    Err(WriteError::InDoubt { .. }) => {
                        return (key, acknowledged..=acknowledged + 1);
                    }
                    Err(other) => panic!("{other}"),
                }
            }
            (key, acknowledged..=acknowledged)
        });
    }
    tokio::task::yield_now().await;
    first.clone().shutdown().await.unwrap();

    let outcomes = tokio::time::timeout(TIMEOUT, writers.join_all()).await.unwrap();
    for (sequence, (key, possible)) in (1..).zip(outcomes) {
        let applied = second.write_once(0, sequence, add(key)).await.unwrap() - 1;
        assert!(possible.contains(&applied), "{key}: {applied} writes, and not {possible:?}");
    }
    assert!(first.read(ReadLevel::Local, |_| ()).await.is_err());
}

#[tokio::test]
async fn a_node_refuses_an_existing_database_and_opens_once_that_is_moved_away() {
    use crate::state_machine::on_disk_tests::{Accounts, Command};
    use crate::state_machine::{OnDisk, OnDiskStateMachine};
    let group = Group::new(1);
    let config = || NodeConfig::new(group.dir.path(), &group.peers[0], &group.peers);
    let store = group.dir.path().join("store");
    std::fs::create_dir(&store).unwrap();
    let existing = Accounts::open(&store, &()).unwrap();
    let mut transaction = existing.begin().unwrap();
    Accounts::apply(&mut transaction, Command::Set(1, 5)).unwrap();
    existing.commit(transaction).and_then(|()| existing.sync()).unwrap();
    drop(existing);
    Node::<OnDisk<Accounts>>::open(config()).await.unwrap_err();
    assert_eq!(Accounts::open(&store, &()).unwrap().balance(1), 5);
    std::fs::remove_dir_all(&store).unwrap();
    Node::<OnDisk<Accounts>>::open(config()).await.unwrap();
}

/// A node that has lost its files gets the state again, with the named writes.
#[tokio::test]
async fn a_state_on_disk_survives_the_loss_of_its_primary() {
    use crate::state_machine::OnDisk;
    use crate::state_machine::on_disk_tests::{Accounts, Command};
    let group = Group::new(3);
    let open = |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        Node::<OnDisk<Accounts>>::open(bootstrap_config(dir, &group.peers[at], &group.peers))
    };
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    let (first, second, third) = (first.unwrap(), second.unwrap(), third.unwrap());
    assert_eq!(third.write_once(7, 1, Command::Add(1, 5)).await, Ok(5));
    let in_sync = |status: &NodeStatus| is_in_sync(status, 2);
    second.status().wait_for(in_sync).await.unwrap();
    first.shutdown().await.unwrap();
    assert_eq!(second.write_once(7, 1, Command::Add(1, 5)).await, Ok(5));
    assert_eq!(second.write(Command::Add(1, 1)).await, Ok(6));
    // The status follows the replica a moment later, so it may still count the first node.
    second.status().wait_for(|status| status.in_sync == Some(1)).await.unwrap();
    // The first node has lost its files, and gets the whole state.
    std::fs::remove_dir_all(group.dir.path().join("0")).unwrap();
    let first = open(0).await.unwrap();
    second.status().wait_for(in_sync).await.unwrap();
    second.shutdown().await.unwrap();
    assert_eq!(first.write_once(7, 1, Command::Add(1, 5)).await, Ok(5));
    let balance = first.read(ReadLevel::Linearizable, |accounts| accounts.balance(1)).await;
    assert_eq!(balance.unwrap(), 6);
}

#[tokio::test]
async fn every_node_knows_where_the_primary_serves_clients() {
    let group = Group::new(3);
    let open = |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        let mut config = bootstrap_config(dir, &group.peers[at], &group.peers);
        config.client_address = Some(format!("clients-{at}"));
        Node::<Counters>::open(config)
    };
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    for node in [first.unwrap(), second.unwrap(), third.unwrap()] {
        let mut status = node.status();
        let is_known =
            |status: &NodeStatus| status.primary_client_address.as_deref() == Some("clients-0");
        let known = tokio::time::timeout(Duration::from_secs(60), status.wait_for(is_known)).await;
        known.unwrap().unwrap();
        std::mem::forget(node);
    }
}

#[tokio::test]
async fn a_repeated_named_write_takes_effect_once_on_any_node() {
    let group = Group::new(3);
    let (first, second, _third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write_once(7, 1, add("a")).await, Ok(1));
    assert_eq!(second.write_once(7, 1, add("a")).await, Ok(1));
    assert_eq!(second.write_once(7, 2, add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_group_serves_again_after_all_nodes_were_closed() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(third.write(add("a")).await, Ok(1));
    for node in [first, second, third] {
        node.shutdown().await.unwrap();
    }
    let (first, _second, _third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(2));
}

/// Returns whether a primary has this many replicas in sync, or whether any other node is ready.
fn is_in_sync(status: &NodeStatus, replicas: usize) -> bool {
    status.in_sync.map_or(status.readiness.is_ready(), |count| count == replicas)
}

async fn wait_for_in_sync(node: &Node<Counters>, replicas: usize) {
    wait_for_status(node, |status| is_in_sync(status, replicas)).await;
}

#[tokio::test]
async fn a_node_that_lost_its_files_returns_with_a_new_vote_and_the_data() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_in_sync(&first, 2).await;
    for (lost, node) in [(2, third), (1, second)] {
        node.shutdown().await.unwrap();
        std::fs::remove_dir_all(group.dir.path().join(lost.to_string())).unwrap();
        let role = if lost == 2 { NodeRole::Witness } else { NodeRole::Mirror };
        let again = group.open(lost).await;
        wait_for_role(&again, role).await;
        std::mem::forget(again);
    }
    wait_for_in_sync(&first, 2).await;
    // The new votes and the new mirror take over.
    first.shutdown().await.unwrap();
    let first = group.open(0).await;
    assert_eq!(first.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_group_moves_to_other_nodes_while_it_serves() {
    let group = Group::new(6);
    let old = &group.peers[..3];
    let mut nodes = Vec::new();
    for at in 0..3 {
        nodes.push(group.open_with(at, old).await);
    }
    let mut total = 0;
    for at in 3..6 {
        total += 1;
        assert_eq!(nodes[0].write(add("a")).await, Ok(total));
        // A new node needs to know one of the others, and the first one leaves.
        let peers = [group.peers[at - 1].clone(), group.peers[at].clone()];
        let new = group.open_with(at, &peers).await;
        let kind = if at < 5 { MemberKind::Replica } else { MemberKind::Witness };
        nodes[1].add_node(&group.peers[at], kind).await.unwrap();
        if at < 5 {
            wait_for_role(&new, NodeRole::Mirror).await;
            wait_for_in_sync(&new, 3).await;
        }
        nodes.push(new);
        nodes.remove(0).shutdown().await.unwrap();
        nodes[0].remove_node(&group.peers[at - 3]).await.unwrap();
    }
    assert_eq!(nodes[2].write(add("a")).await, Ok(total + 1));
}

#[tokio::test]
async fn a_node_that_nobody_added_is_no_member() {
    let group = Group::new(4);
    let old = &group.peers[..3];
    let (first, _second, _third) =
        tokio::join!(group.open_with(0, old), group.open_with(1, old), group.open_with(2, old));
    assert_eq!(first.write(add("a")).await, Ok(1));
    let stranger = group.open(3).await;
    let refused = stranger.init().await;
    assert!(
        refused.as_ref().is_err_and(|error| error.kind() == crate::ErrorKind::Refused),
        "{refused:?}"
    );
    let status = stranger.status().borrow().clone();
    assert_eq!((status.role, status.group), (NodeRole::Starting, None));
}

#[tokio::test]
async fn a_new_node_gets_a_snapshot_if_the_log_is_recycled() {
    let group = Group::new(4);
    let old = &group.peers[..3];
    let mut config = bootstrap_config(group.dir.path().join("0"), &old[0], old);
    config.settings.retain_bytes = 0;
    let (first, second, _third) = tokio::join!(
        Node::<Counters>::open(config),
        group.open_with(1, old),
        group.open_with(2, old)
    );
    let first = first.unwrap();
    wait_for_in_sync(&first, 2).await;
    let name = "x".repeat(900_000);
    let replica = first.shared.running().unwrap().member.replica().clone();
    while replica.log_start() == Lsn::ZERO {
        first.write((name.clone(), 1)).await.unwrap();
    }
    let new = group.open(3).await;
    second.add_node(&group.peers[3], MemberKind::Replica).await.unwrap();
    // It is closed while it fetches the state, and begins again.
    let rebuild = group.dir.path().join("3/rebuild");
    eventually_async("the new node fetches the state", async || {
        rebuild.exists() || new.status().borrow().readiness.is_ready()
    })
    .await;
    new.shutdown().await.unwrap();
    let new = group.open(3).await;
    wait_for_in_sync(&new, 3).await;
    assert!(new.read(ReadLevel::Local, |state| state.0[&name]).await.unwrap() > 0);
}

#[tokio::test]
async fn a_write_on_a_primary_without_the_others_ends_in_time() {
    let group = Group::new(3);
    let mut config = bootstrap_config(group.dir.path().join("0"), &group.peers[0], &group.peers);
    config.write_timeout = Duration::from_millis(300);
    let (first, second, third) =
        tokio::join!(Node::<Counters>::open(config), group.open(1), group.open(2));
    let first = first.unwrap();
    first.status().wait_for(|status| status.in_sync == Some(2)).await.unwrap();
    wait_for_role(&first, NodeRole::Primary).await;
    // Without the witness, nobody can take the mirror out of the in-sync set.
    third.shutdown().await.unwrap();
    second.shutdown().await.unwrap();
    let refused = first.write(add("a")).await;
    assert!(matches!(refused, Err(WriteError::InDoubt { .. })), "{refused:?}");
    // Nor does it claim to be the primary: it cannot know that.
    let switchover = switch_over(&group.peers[0], Duration::from_millis(500));
    assert!(switchover.await.is_err());
}

#[tokio::test]
async fn a_node_with_copied_files_does_not_serve_beside_the_original() {
    let group = Group::new(3);
    let (first, second, _third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_in_sync(&first, 2).await;
    first.shutdown().await.unwrap();
    second.shutdown().await.unwrap();
    let [original, copy] = ["1", "0"].map(|name| group.dir.path().join(name));
    std::fs::remove_dir_all(&copy).unwrap();
    copy_directory(&original, &copy);
    let second = group.open(1).await;
    assert_eq!(second.write(add("a")).await, Ok(2));
    let copy = group.open(0).await;
    assert_eq!(copy.failed().await, Failure::Copied);
    assert_eq!(second.write(add("a")).await, Ok(3));
}

#[tokio::test]
async fn an_administrator_can_accept_the_loss_of_a_majority() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_in_sync(&first, 2).await;
    for (at, node) in [(2, third), (1, second), (0, first)] {
        node.shutdown().await.unwrap();
        if at != 1 {
            std::fs::remove_dir_all(group.dir.path().join(at.to_string())).unwrap();
        }
    }
    let second = group.open_with_one_copy(1, &group.peers);
    let (first, second, third) = tokio::join!(group.open(0), second, group.open(2));
    let unnamed = second.force_primary([&group.peers[0]]).await.unwrap_err();
    assert_eq!(unnamed.kind(), crate::ErrorKind::Refused);
    assert!(unnamed.to_string().contains(&group.peers[2]), "{unnamed}");

    let generation = second.force_primary([&group.peers[0], &group.peers[2]]).await.unwrap();
    assert_eq!(generation.primary, group.peers[1]);
    assert_eq!(generation.absent, group.peers[..1]);
    assert_eq!(second.write(add("a")).await, Ok(2));

    second.add_node(&group.peers[0], MemberKind::Replica).await.unwrap();
    second.add_node(&group.peers[2], MemberKind::Witness).await.unwrap();
    wait_for_role(&first, NodeRole::Mirror).await;
    wait_for_role(&third, NodeRole::Witness).await;
    wait_for_in_sync(&first, 2).await;
    // A majority answers again, so this one can be replaced.
    second.shutdown().await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(3));
}

#[tokio::test]
async fn large_commands_and_replies_are_refused_at_once() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    let large = ("x".repeat(1 << 20), 1);
    for node in [&first, &second] {
        let refused = node.write(large.clone()).await;
        assert!(matches!(refused, Err(WriteError::TooLarge { .. })), "{refused:?}");
    }
    assert!(third.read(ReadLevel::Local, |state| state.0.len()).await.is_err(), "it only votes");
}

/// A node creates its vote first, and its replica after that.
#[tokio::test]
async fn a_node_that_was_killed_while_it_entered_its_group_starts_again() {
    let group = Group::new(4);
    let old = &group.peers[..3];
    let (first, _second, _third) =
        tokio::join!(group.open_with(0, old), group.open_with(1, old), group.open_with(2, old));
    assert_eq!(first.write(add("a")).await, Ok(1));
    let new = group.open(3).await;
    first.add_node(&group.peers[3], MemberKind::Replica).await.unwrap();
    wait_for_in_sync(&new, 3).await;
    new.shutdown().await.unwrap();
    let dir = group.dir.path().join("3");
    for name in ["control-0", "control-1", "wal", "store"] {
        outrigger_wal::internals::disk::remove_all(&dir.join(name)).unwrap();
    }
    let new = group.open(3).await;
    wait_for_in_sync(&new, 3).await;
    assert_eq!(new.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_group_serves_again_after_all_nodes_have_moved() {
    let group = Group::new(6);
    let (old, new) = group.peers.split_at(3);
    let (first, second, third) =
        tokio::join!(group.open_with(0, old), group.open_with(1, old), group.open_with(2, old));
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_in_sync(&first, 2).await;
    for node in [third, second, first] {
        node.shutdown().await.unwrap();
    }
    let open = |at: usize| {
        let mut config = bootstrap_config(group.dir.path().join(at.to_string()), &new[at], new);
        config.previous_address = Some(old[at].clone());
        Node::<Counters>::open(config)
    };
    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    let nodes = [first.unwrap(), second.unwrap(), third.unwrap()];
    for (total, node) in (2..).zip(&nodes) {
        let is_known =
            |status: &NodeStatus| status.primary.as_ref().is_some_and(|at| new.contains(at));
        node.status().wait_for(is_known).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(total));
    }
    wait_for_in_sync(&nodes[0], 2).await;
}

/// In the log, it would stop every replica, again after each restart.
#[tokio::test]
async fn a_command_that_cannot_be_decoded_is_not_written() {
    let group = Group::new(3);
    let [first, _second, third] = open_notes(&group).await;
    assert_eq!(first.write(Note::Set(Some(Some(1)))).await, Ok(1));
    for node in [&first, &third] {
        let written = node.write(Note::Json(serde_json::json!({ "a": 1 }))).await;
        assert!(matches!(written, Err(WriteError::InvalidCommand { .. })), "{written:?}");
    }
    assert_eq!(third.write(Note::Set(None)).await, Ok(2));
}

#[tokio::test]
async fn the_status_tells_whether_the_latest_snapshot_was_refused() {
    let group = Group::new(3);
    let [first, _second, _third] = open_notes(&group).await;
    let mut status = first.status();
    for (value, is_refused) in [(Some(None), true), (None, false)] {
        first.write(Note::Set(value)).await.unwrap();
        assert_eq!(first.take_snapshot().await.is_err(), is_refused);
        status.wait_for(|it| it.store_fault.is_some() == is_refused).await.unwrap();
    }
}

/// A state machine whose commands and states can be beyond their encodings.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Notes {
    count: u64,
    last: Option<Option<u8>>,
}

#[derive(Serialize, Deserialize)]
enum Note {
    Set(Option<Option<u8>>),
    Json(serde_json::Value),
}

impl StateMachine for Notes {
    type Command = Note;
    type Reply = u64;

    fn apply(&mut self, note: Note) -> u64 {
        if let Note::Set(value) = note {
            self.last = value;
        }
        self.count += 1;
        self.count
    }
}

async fn open_notes(group: &Group) -> [Node<Notes>; 3] {
    let open = async |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        Node::open(bootstrap_config(dir, &group.peers[at], &group.peers)).await.unwrap()
    };
    [open(0).await, open(1).await, open(2).await]
}

#[test]
fn the_options_of_a_file_reach_the_engine_and_threads_need_no_runtime() {
    let group = Group::new(3);
    let open = |at: usize| {
        let text = format!(
            "data_dir = {:?}\naddress = {:?}\npeers = {:?}\nsync_level = 'applied'\nreplicas = 2\n\
             compress = 'on'\nslot_at_limit = 'pause_writes'\nslot_min_free_bytes = 0\n\
             tcp = {{ keepalive = \"7000ms\" }}",
            group.dir.path().join(at.to_string()),
            group.peers[at],
            group.peers
        );
        let config: NodeConfig = toml::from_str(&text).unwrap();
        assert_eq!(
            (config.settings.slot_max_bytes, config.tcp.keepalive.as_millis()),
            (64 << 30, 7_000)
        );
        let weak = config.clone().with_sync_level(SyncLevel::Local);
        assert!(Node::<Counters>::open_blocking(weak).is_err());
        Node::<Counters>::open_blocking(config.with_takeover(Duration::from_millis(60_000)))
            .unwrap()
    };
    let nodes = [0, 1, 2].map(open);
    nodes[1].blocking().init().unwrap();
    nodes[0].blocking().write(add("b")).unwrap();
    let name = "a".repeat(20_000);
    let primary = &nodes[0].shared.running().unwrap().member.replica().clone();
    let pair = || primary.status().config.filter(|config| config.members().count() == 2);
    let (mut total, mut checked) = (0, 0);
    while checked < 50 {
        let before = pair();
        let once = WriteOptions::new().once(1, total);
        total = nodes[0].blocking().write_with(add(&name), once).unwrap().reply;
        if before.is_some() && before == pair() {
            let seen = nodes[1].blocking().read(ReadLevel::Local, |state| state.0[&name]);
            assert_eq!(seen.unwrap(), total, "the mirror has applied an answered write");
            checked += 1;
        }
    }
    nodes[0].blocking().take_snapshot().unwrap();
    assert!(group.dir.path().join("0/store/snapshot").exists());
    nodes.into_iter().rev().for_each(|node| node.blocking().shutdown().unwrap());
    let log = outrigger_wal::Wal::read_only(group.dir.path().join("0/wal"));
    let report = log.unwrap().verify().unwrap();
    assert!(report.bytes * 10 < report.plain_bytes, "{report:?}");
}

#[tokio::test]
async fn a_new_group_restores_itself_from_the_archive_of_a_lost_one() {
    use outrigger_archive::{Location, Target};
    let group = Group::new(3);
    let url = format!("file://{}/archive", group.dir.path().display());
    let open = async |name: &str, change: &dyn Fn(NodeConfig) -> NodeConfig| {
        let open = |at: usize| {
            let config = bootstrap_config(
                group.dir.path().join(format!("{name}{at}")),
                &group.peers[at],
                &group.peers,
            );
            Node::<Counters>::open(change(
                config
                    .with_write_timeout(Duration::from_millis(60_000))
                    .with_takeover(Duration::from_millis(10_000)),
            ))
        };
        let nodes = <[_; 3]>::from(tokio::try_join!(open(0), open(1), open(2)).unwrap());
        let mut status = nodes[0].status();
        let is_ready = status.wait_for(|it| it.in_sync == Some(2) && it.role == NodeRole::Primary);
        tokio::time::timeout(Duration::from_secs(60), is_ready).await.unwrap().unwrap();
        nodes
    };
    let close = async |nodes: [Node<Counters>; 3]| {
        for node in nodes {
            node.shutdown().await.unwrap();
        }
    };
    let old = open("old", &|config| config.with_archive(&url)).await;
    old[0].create_restore_point("empty").await.unwrap();
    assert_eq!(old[0].write_once(7, 1, add("a")).await, Ok(1));
    old[0].create_restore_point("one").await.unwrap();
    assert_eq!(old[0].write(add("a")).await, Ok(2));
    close(old).await;

    // Another group at the same addresses must leave the archive alone.
    let stranger = open("stranger", &|config| config.with_archive(&url)).await;
    while stranger[0].archive_status().unwrap().failure.is_none() {
        stranger[0].write(add("a")).await.unwrap();
    }
    close(stranger).await;

    for (to, count) in [(Target::Name("one".to_owned()), 1), (Target::Latest, 2)] {
        let restore = super::Restore::new(Location::new(&url), to.clone());
        let [first, second, third] =
            open(&to.to_string(), &|config| config.with_restore(restore.clone())).await;
        first.shutdown().await.unwrap();
        wait_for_role(&second, NodeRole::Primary).await;
        assert_eq!(second.write_once(7, 1, add("a")).await, Ok(1), "a named write stays done");
        assert_eq!(second.write(add("a")).await, Ok(count + 1));
        tokio::try_join!(second.shutdown(), third.shutdown()).unwrap();
    }
}

/// A state whose reply has as many bytes as its command says.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Echo;

impl StateMachine for Echo {
    type Command = usize;
    type Reply = String;

    fn apply(&mut self, bytes: usize) -> String {
        "x".repeat(bytes)
    }
}

#[tokio::test]
async fn a_mirror_returns_the_reply_of_a_forwarded_write_whatever_its_size() {
    const BYTES: usize = 1_100_000;

    for level in [SyncLevel::Durable, SyncLevel::Applied] {
        let group = Group::new(3);
        let config = |at| state::without_failover(&group, at).with_replicas(2);
        let nodes = state::open_all::<Echo>(|at| (config(at).with_sync_level(level), ())).await;

        let mirror = &nodes[1];
        assert_eq!(mirror.write(BYTES).await.map(|reply| reply.len()), Ok(BYTES));
        for _attempt in 0..2 {
            assert_eq!(mirror.write_once(1, 1, BYTES).await.map(|reply| reply.len()), Ok(BYTES));
        }

        let on_witness = nodes[2].write(BYTES).await.map(|reply| reply.len());
        assert!(matches!(on_witness, Err(WriteError::ReplyLost { .. })), "{on_witness:?}");
    }
}

#[tokio::test]
async fn each_of_many_forwarded_writes_gets_its_own_reply_even_on_a_node_without_the_state() {
    let group = Group::new(3);
    let config = |at| (state::without_failover(&group, at).with_replicas(2), ());
    let nodes = state::open_all::<Echo>(config).await;
    assert_eq!(nodes[2].status().borrow().role, NodeRole::Witness);

    for node in &nodes[1..] {
        // This opens the connection, without which nothing is batched.
        node.write(0).await.unwrap();

        // Together, the replies to one batch are larger than a message.
        let writes = (0..600_u64).map(|number| {
            let node = node.clone();
            let bytes = usize::try_from(number + u64::from(number % 50 == 0) * 400_000).unwrap();
            async move {
                let reply = match number % 3 {
                    0 => node.write_once(u128::from(number) << 8 | 1, 1, bytes).await,
                    _ => node.write(bytes).await,
                };
                assert_eq!(reply.map(|reply| reply.len()), Ok(bytes));
            }
        });
        writes.collect::<tokio::task::JoinSet<_>>().join_all().await;
    }
}
