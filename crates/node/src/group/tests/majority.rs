//! Tests of a group with the defaults: every node holds the data, and a write needs a majority.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::internals::Fitness;
use outrigger_replica::internals::voters::Acceptor;
use outrigger_replica::{ReadLevel, SyncLevel};
use outrigger_testkit::eventually_async;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

use super::{Counters, Group, add, wait_for_status};
use crate::Staleness;
use crate::group::admin::group_state::GroupState;
use crate::group::rpc::forwarded_write::Forwarding;
use crate::group::rpc::protocol::{NodeRequest, NodeResponse};
use crate::group::{MemberKind, Node, NodeConfig, NodeRole, WriteError, WriteOptions, Written};
use crate::node_core::Request;
use crate::state_machine::write::Attempt;
use crate::state_machine::write::{EncodedCommand, Origin, Write};
use crate::state_machine::{ReplicatedState, StateMachine};

const LIMIT: Duration = Duration::from_secs(60);

/// Returns the configuration of a node of a group that was bootstrapped by this many nodes.
fn config(group: &Group, initial_members: usize, at: usize) -> NodeConfig {
    let peers = &group.peers[..initial_members.max(at + 1)];
    let config = NodeConfig::new(group.dir.path().join(at.to_string()), &group.peers[at], peers);
    config.with_write_timeout(LIMIT).with_takeover(Duration::from_secs(2))
}

/// Bootstraps a group of three, and returns when all of them are in sync.
async fn bootstrap<S: StateMachine>(config: impl Fn(usize) -> NodeConfig) -> [Node<S>; 3] {
    let open = async |at| Node::open(config(at)).await.unwrap();
    let nodes = [open(0).await, open(1).await, open(2).await];
    nodes[0].init().await.unwrap();
    wait_for_status(&nodes[0], |it| it.role == NodeRole::Primary && it.in_sync == Some(3)).await;
    nodes
}

#[tokio::test]
async fn a_named_write_of_a_guard_is_in_doubt_if_its_epoch_ends_before_its_commit() {
    let group = Group::new(3);
    let config = |at| config(&group, 3, at).with_replicas(2);
    let open = async |at| Node::<Counters>::open(config(at).with_takeover(LIMIT)).await.unwrap();
    let (first, second, _witness) = tokio::join!(open(0), open(1), open(2));
    first.init().await.unwrap();
    let guard = first.primary().await.unwrap();
    second.shutdown().await.unwrap();

    // The first poll appends the write, which cannot commit without the mirror.
    let once = WriteOptions::new().once(1, 1);
    let close = first.shared.local.inbox.request(Request::Close);
    let (written, _) = tokio::join!(guard.write_with(add("a"), once), close);
    assert!(matches!(written, Err(WriteError::InDoubt { .. })), "{written:?}");
}

#[tokio::test]
async fn a_lone_primary_answers_no_write_and_steps_down_and_its_disk_is_not_needed() {
    let group = Group::new(3);
    let [first, second, third] = bootstrap::<Counters>(|at| config(&group, 3, at)).await;
    third.shutdown().await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(1));
    second.shutdown().await.unwrap();
    tokio::select! {
        Ok(_) = first.write(add("a")) => panic!("a write was answered from one disk"),
        () = wait_for_status(&first, |it| it.role != NodeRole::Primary) => {}
    }
    first.shutdown().await.unwrap();
    let open = async |at| Node::<Counters>::open(config(&group, 3, at)).await.unwrap();
    let (_second, third) = (open(1).await, open(2).await);
    assert_eq!(third.write_once(1, 1, add("a")).await, Ok(2));
}

#[tokio::test]
async fn running_nodes_are_removed_down_to_one_beginning_with_the_primary() {
    let group = Group::new(3);
    let [first, second, third] = bootstrap::<Counters>(|at| config(&group, 3, at)).await;
    for (total, removed) in (1..).zip([first, second]) {
        removed.remove_node(&removed.shared.local.config.address).await.unwrap();
        wait_for_status(&removed, |it| {
            it.waiting.as_ref().is_some_and(|it| {
                it.on == crate::WaitingFor::Readmission && it.reason.contains("no member")
            })
        })
        .await;
        assert!(removed.changed(outrigger_wal::Lsn(u64::MAX)).await.is_err());

        // A removed node forwards writes for as long as it runs.
        assert_eq!(removed.write_once(2, total, add("b")).await, Ok(total));
        removed.shutdown().await.unwrap();
        assert_eq!(third.write_once(1, total, add("a")).await, Ok(total));
    }
    wait_for_status(&third, |it| it.min_in_sync == 1).await;
    assert_eq!(third.members().await.len(), 1);
    assert!(third.remove_node(&group.peers[2]).await.is_err());
}

#[tokio::test]
async fn a_read_replica_neither_votes_nor_delays_commits_until_it_is_made_a_replica() {
    let group = Group::new(2);
    let open = async |at| Node::<Counters>::open(config(&group, 1, at)).await.unwrap();
    let (first, second) = (open(0).await, open(1).await);
    first.init().await.unwrap();
    first.add_node(&group.peers[1], MemberKind::ReadReplica).await.unwrap();
    wait_for_status(&second, |it| it.role == NodeRole::Learner).await;
    second.shutdown().await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(1));

    let second = open(1).await;
    wait_for_status(&second, |it| it.role == NodeRole::Learner).await;
    assert!(second.force_primary([&group.peers[0]]).await.is_err(), "the named node answers");
    assert_eq!(second.read(ReadLevel::Linearizable, |it| it.0["a"]).await.unwrap(), 1);

    // A node reports its applied LSN only after its readers can see the record.
    let learner = eventually_async("the read replica reports no lag", async || {
        let learner = first.members().await.remove(1);
        (learner.lag_bytes == Some(0)).then_some(learner)
    })
    .await;
    assert_eq!(learner.role, Some(NodeRole::Learner));
    assert_eq!(learner.is_in_sync, Some(false));
    wait_for_status(&second, |it| it.readiness.is_ready()).await;

    first.add_node(&group.peers[1], MemberKind::Replica).await.unwrap();
    wait_for_status(&second, |it| it.role == NodeRole::Mirror && it.min_in_sync == 2).await;
    first.switch_over(&group.peers[1]).await.unwrap();
    wait_for_status(&second, |it| it.role == NodeRole::Primary).await;
}

#[tokio::test]
async fn a_forced_primary_commits_alone_only_until_another_replica_is_in_sync() {
    let group = Group::new(3);
    let [first, second, third] = bootstrap::<Counters>(|at| config(&group, 3, at)).await;
    for (name, node) in [("2", third), ("1", second)] {
        node.shutdown().await.unwrap();
        std::fs::remove_dir_all(group.dir.path().join(name)).unwrap();
    }
    wait_for_status(&first, |it| it.role != NodeRole::Primary).await;
    first.force_primary(&group.peers[1..]).await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_status(&first, |it| it.min_in_sync == 1).await;
    let _second = Node::<Counters>::open(config(&group, 3, 1)).await.unwrap();
    first.add_node(&group.peers[1], MemberKind::Replica).await.unwrap();
    wait_for_status(&first, |it| it.min_in_sync == 2).await;
}

#[tokio::test]
async fn a_member_that_is_down_is_not_in_sync_and_writes_still_need_two_disks() {
    let group = Group::new(3);
    let [first, _second, third] = bootstrap::<Counters>(|at| config(&group, 3, at)).await;
    third.shutdown().await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(1));

    wait_for_status(&first, |it| it.in_sync == Some(2)).await;
    assert_eq!(first.status().borrow().min_in_sync, 2);
    assert_eq!(first.shared.local.shard_config().unwrap().members().count(), 3);

    let members = first.members().await;
    assert!(members.iter().all(|it| it.is_in_sync == Some(it.address != group.peers[2])));
}

#[tokio::test]
async fn an_emptied_replica_takes_the_place_of_its_former_self() {
    let group = Group::new(3);
    let config = |at| config(&group, 3, at);
    let [first, second, third] = bootstrap::<Counters>(config).await;
    assert_eq!(first.write(add("a")).await, Ok(1));
    third.shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("2")).unwrap();

    let third = Node::<Counters>::open(config(2)).await.unwrap();
    eventually_async("the new replica has replaced the old one", async || {
        let config = first.shared.local.shard_config().unwrap();
        config.replicas.len() == 3 && config.is_member(third.shared.local.instance)
    })
    .await;

    second.shutdown().await.unwrap();
    assert_eq!(first.write_once(1, 1, add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_minimum_of_three_is_refused() {
    let group = Group::new(3);
    let refused = Node::<Counters>::open(config(&group, 3, 0).with_min_in_sync(3)).await;
    assert!(refused.is_err_and(|error| error.to_string().contains("1 or 2")));
}

/// Counts its commands. It hangs in the next one if a test has left it a gate, which a read can do
/// on a single node.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Hanging {
    count: u64,
    #[serde(skip)]
    gate: std::sync::Arc<Mutex<Option<Receiver<()>>>>,
}

impl StateMachine for Hanging {
    type Command = ();
    type Reply = u64;

    const APPLIES_INLINE: bool = true;

    fn apply(&mut self, (): ()) -> u64 {
        self.gate.lock().take().map(|gate| gate.recv());
        self.count += 1;
        self.count
    }
}

/// Lets `apply` hang on this node until the result is dropped.
async fn hang(node: &Node<Hanging>) -> impl Sized + use<> {
    let (release, gate) = channel();
    node.write(()).await.unwrap();
    let slot = node.read(ReadLevel::Linearizable, |state| state.gate.clone()).await.unwrap();
    *slot.lock() = Some(gate);
    release
}

#[tokio::test]
async fn a_primary_whose_apply_hangs_is_replaced_by_the_mirror_that_has_applied_most() {
    let group = Group::new(3);
    let [first, second, third] = bootstrap::<Hanging>(|at| config(&group, 3, at)).await;
    let _second_hangs = hang(&second).await;
    for _ in 0..64 {
        first.write(()).await.unwrap();
    }
    let _first_hangs = hang(&first).await;
    assert_eq!(first.write_once(1, 1, ()).await, Ok(67));
    wait_for_status(&third, |it| it.role == NodeRole::Primary).await;
}

#[tokio::test]
async fn a_forwarded_write_that_its_primary_never_answers_gets_its_reply_from_the_log() {
    let group = Group::new(3);
    let [first, second, third] = bootstrap::<Hanging>(|at| config(&group, 3, at)).await;
    let _first_hangs = hang(&first).await;

    let Written { reply, token } = third.write_with((), WriteOptions::new()).await.unwrap();
    assert_eq!(reply, 2);
    assert_eq!(second.read(ReadLevel::Token(token), |it| it.count).await, Ok(2));
    assert_eq!(third.write(()).await, Ok(3), "the write took effect twice");
}

#[tokio::test]
async fn a_primary_refuses_a_forwarded_write_that_was_meant_for_an_earlier_epoch() {
    let group = Group::new(3);
    let [first, second, _third] = bootstrap::<Hanging>(|at| config(&group, 3, at)).await;
    assert_eq!(second.write(()).await, Ok(1));

    let epoch = first.status().borrow().epoch;
    let running = second.shared.running().unwrap();
    let send = async |last_epoch| {
        let reply = Hanging::replies(&running.store).reserve(None).id();
        let forwarding = Some(Forwarding { reply, last_epoch });
        let request = NodeRequest::Write {
            name: None,
            required_version: 0,
            forwarding,
            encoding: crate::CommandEncoding::Postcard,
            command: Bytes::new(),
        };
        let deadline = Instant::now() + LIMIT;
        second.shared.forwarder.forward(&second.shared.local, &request, deadline, None).await
    };

    assert!(matches!(send(epoch - 1).await, NodeResponse::NotWritten(_)));
    assert!(matches!(send(epoch).await, NodeResponse::Written(..)));
    assert_eq!(second.write(()).await, Ok(3));
}

#[tokio::test]
async fn a_primary_whose_inline_writer_hangs_in_apply_is_replaced() {
    let group = Group::new(3);
    let [first, second, _third] = bootstrap::<Hanging>(|at| config(&group, 3, at)).await;
    let (_first_hangs, primary) = (hang(&first).await, first.primary().await.unwrap());
    let epoch = primary.epoch();
    std::thread::spawn(move || primary.blocking().write_with((), WriteOptions::new().inline()));
    wait_for_status(&second, |it| it.epoch > epoch).await;
    assert_eq!(second.write_once(1, 1, ()).await, Ok(3));
}

/// Waits until a primary has applied all that it has logged, and logs nothing for a whole tick. A
/// slow disk or mirror does not look like this, because it leaves a block uncommitted.
async fn wait_until_idle(primary: &Node<Hanging>) {
    let replica = primary.shared.local.member().unwrap().replica().clone();
    let mut last_busy = replica.status();

    eventually_async("the primary is idle", async || {
        let status = replica.status();
        if status.end != last_busy.end || status.applied < status.end {
            last_busy = status;
            return false;
        }
        status.ticks >= last_busy.ticks + 2
    })
    .await;
}

#[tokio::test]
async fn a_mirror_that_applies_too_little_holds_writes_back_only_if_they_need_it() {
    let group = Group::new(3);
    let config = |at| config(&group, 3, at).with_max_apply_lag_bytes(64 << 10);
    let [first, second, third] = bootstrap::<Hanging>(config).await;
    let _third_hangs = hang(&third).await;
    let write_128_kib = async || {
        for _ in 0..32 {
            first.write(()).await.unwrap();
        }
    };
    write_128_kib().await;
    let second_hangs = hang(&second).await;
    let mut writes = std::pin::pin!(write_128_kib());

    // A primary is also idle while the writer gets no processor.
    let replica = first.shared.local.member().unwrap().replica().clone();
    let is_blocked = async || matches!(replica.status().fitness, Fitness::Blocked(_));
    let held_back = async {
        eventually_async("the primary holds writes back", is_blocked).await;
        wait_until_idle(&first).await;
    };
    tokio::select! {
        () = &mut writes => panic!("the writes did not wait for the mirror"),
        () = held_back => {}
    }
    // On a busy machine, a member may not report in time.
    let is_reported = async || first.members().await[0].trouble.is_some();
    eventually_async("the primary reports its trouble", is_reported).await;
    drop(second_hangs);
    writes.await;
}

#[tokio::test]
async fn writers_wait_for_the_apply_of_a_pair_which_accepts_no_third_replica() {
    let group = Group::new(3);
    let config = |at| config(&group, 3, at).with_replicas(2).with_sync_level(SyncLevel::Applied);
    let open = async |at| Node::<Hanging>::open(config(at)).await.unwrap();
    let [first, second, _witness] = [open(0).await, open(1).await, open(2).await];
    first.init().await.unwrap();
    wait_for_status(&first, |it| it.role == NodeRole::Primary && it.in_sync == Some(2)).await;

    let second_hangs = hang(&second).await;
    let mut write = std::pin::pin!(first.write(()));
    tokio::select! {
        _ = &mut write => panic!("the write did not wait for the mirror"),
        () = wait_until_idle(&first) => {}
    }
    drop(second_hangs);
    assert_eq!(write.await, Ok(2));

    let refusal = first.add_node(&group.peers[2], MemberKind::Replica).await.unwrap_err();
    assert!(refusal.to_string().contains("at most two replicas"), "{refusal}");
}

/// Hangs in `clone` instead of `apply`.
#[derive(Default, Serialize, Deserialize)]
struct SlowClone(Hanging);

impl Clone for SlowClone {
    fn clone(&self) -> Self {
        let gate = self.0.gate.lock().take();
        gate.map(|gate| gate.recv());
        Self::default()
    }
}

impl StateMachine for SlowClone {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

#[tokio::test]
async fn a_primary_does_not_step_down_because_it_clones_its_state() {
    let group = Group::new(3);
    let [first, _second, _third] = bootstrap::<SlowClone>(|at| config(&group, 3, at)).await;
    first.write(()).await.unwrap();
    let slot = first.read(ReadLevel::Linearizable, |it| it.0.gate.clone()).await.unwrap();
    let (release, gate) = channel();
    *slot.lock() = Some(gate);
    let steps_down = async {
        let writes = async { while first.write(()).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(4), writes).await.ok();
        drop(release);
        first.status().borrow().role != NodeRole::Primary
    };
    assert!(!tokio::join!(first.take_snapshot(), steps_down).1);
}

/// Passes connections on to the first node of a group, which listens at the fourth address.
struct Firewall {
    is_dropping: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Firewall {
    async fn start(group: &Group) -> Self {
        let port = TcpListener::bind(&group.peers[0]).await.unwrap();
        let (is_dropping, dropping) = watch::channel(false);
        let task = tokio::spawn(Self::run(port, group.peers[3].clone(), dropping));
        Self { is_dropping, task }
    }

    /// Bootstraps a group of three whose primary has a firewall.
    async fn bootstrap(group: &Group) -> (Self, [Node<Counters>; 3]) {
        let firewall = Self::start(group).await;
        let listen = |at| &group.peers[if at == 0 { 3 } else { at }];
        let nodes = bootstrap(|at| config(group, 3, at).with_listen(listen(at))).await;
        (firewall, nodes)
    }

    async fn run(port: TcpListener, hidden: String, dropping: watch::Receiver<bool>) {
        let mut connections = JoinSet::new();
        while let Ok((mut from, _)) = port.accept().await {
            let Ok(mut to) = TcpStream::connect(&hidden).await else { continue };
            let mut dropping = dropping.clone();
            connections.spawn(async move {
                tokio::select! {
                    biased;
                    _ = dropping.wait_for(|it| *it) => {}
                    _ = copy_bidirectional(&mut from, &mut to) => return,
                }
                std::future::pending().await
            });
        }
    }
}

#[tokio::test]
async fn a_primary_to_which_nobody_can_connect_is_replaced() {
    let group = Group::new(4);
    let (firewall, [first, second, _third]) = Firewall::bootstrap(&group).await;
    firewall.task.abort();

    assert_eq!(second.write_once(1, 1, add("a")).await, Ok(1));
    wait_for_status(&first, |it| it.role != NodeRole::Primary).await;
}

#[tokio::test]
async fn a_replica_that_gets_the_log_but_cannot_reach_its_primary_says_so() {
    let group = Group::new(4);
    let firewall = Firewall::start(&group).await;
    let config = |at| config(&group, 1, at).with_takeover(Duration::from_secs(1));
    let first = Node::<Counters>::open(config(0).with_listen(&group.peers[3])).await.unwrap();
    let second = Node::<Counters>::open(config(1)).await.unwrap();
    first.init().await.unwrap();
    first.add_node(&group.peers[1], MemberKind::ReadReplica).await.unwrap();
    wait_for_status(&second, |it| it.role == NodeRole::Learner && it.waiting.is_none()).await;
    assert_eq!(second.write(add("a")).await, Ok(1));

    firewall.task.abort();
    wait_for_status(&second, |it| it.stale == Some(Staleness::Unanswered)).await;

    let _firewall = Firewall::start(&group).await;
    wait_for_status(&second, |it| it.stale.is_none()).await;
}

#[tokio::test]
async fn a_node_forwards_no_write_to_itself() {
    let group = Group::new(3);
    let [first, _second, _third] = bootstrap::<Hanging>(|at| config(&group, 3, at)).await;

    let command = EncodedCommand::Owned(Vec::new());
    let permit = first.shared.local.writes.admit().unwrap().with_bytes(0);
    let attempt = first
        .shared
        .forward_write(
            Write { command: &command, name: None, origin: Origin::Own, permit: &permit },
            WriteOptions::new(),
            Instant::now() + LIMIT,
        )
        .await;
    assert!(matches!(attempt, Attempt::NotWritten(_)));
    assert_eq!(first.write(()).await, Ok(1));
}

#[tokio::test]
async fn a_forwarded_write_that_never_reached_its_primary_is_repeated_at_the_next_one() {
    let group = Group::new(4);
    let (firewall, [_first, _second, third]) = Firewall::bootstrap(&group).await;
    assert_eq!(third.write(add("a")).await, Ok(1));

    firewall.is_dropping.send_replace(true);
    assert_eq!(third.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn the_survivor_with_the_best_log_is_the_primary_whichever_one_is_asked() {
    let group = Group::new(4);
    let open = async |at| Node::<Counters>::open(config(&group, 3, at)).await.unwrap();
    let [first, second, third] = bootstrap::<Counters>(|at| config(&group, 3, at)).await;
    let reader = open(3).await;
    first.add_node(&group.peers[3], MemberKind::ReadReplica).await.unwrap();
    let knows_reader = |vote: Acceptor| vote.accepted().members().contains(&group.peers[3]);
    eventually_async("the mirror's vote has the new member", async || {
        second.shared.local.vote.acceptor().is_some_and(knows_reader)
    })
    .await;
    second.shutdown().await.unwrap();
    assert_eq!(first.write_once(1, 1, add("a")).await, Ok(1));
    assert_eq!(reader.read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(1));
    third.shutdown().await.unwrap();
    first.shutdown().await.unwrap();

    let second = open(1).await;
    let state = GroupState::read(&group.peers, None).await.unwrap();
    let lost = [group.peers[0].clone(), group.peers[2].clone()];
    let generation = state.force_primary(&lost, LIMIT).await.unwrap();
    assert_eq!(generation.primary, group.peers[3]);
    assert_eq!(second.write_once(1, 2, add("a")).await, Ok(2));
    wait_for_status(&second, |it| it.role == NodeRole::Mirror && it.min_in_sync == 2).await;
}

#[tokio::test]
async fn nodes_that_were_named_as_lost_change_nothing_until_they_are_added_again() {
    let group = Group::new(3);
    let open = async |at| Node::<Counters>::open(config(&group, 3, at)).await.unwrap();
    let [first, second, third] = bootstrap::<Counters>(|at| config(&group, 3, at)).await;
    assert_eq!(first.write(add("a")).await, Ok(1));
    assert_eq!(third.read(ReadLevel::Linearizable, |it| it.0["a"]).await, Ok(1));
    second.shutdown().await.unwrap();
    first.shutdown().await.unwrap();

    let generation = third.force_primary(&group.peers[..2]).await.unwrap();
    assert_eq!(third.write(add("a")).await, Ok(2));

    // Together they are a majority of the old generation.
    let (first, second) = tokio::join!(open(0), open(1));
    for returned in [&first, &second] {
        let is_left_out = |it: &crate::Waiting| it.on == crate::WaitingFor::Readmission;
        wait_for_status(returned, |it| it.waiting.as_ref().is_some_and(is_left_out)).await;
        assert_eq!(returned.status().borrow().primary, None);
    }
    let state = GroupState::read(&group.peers, None).await.unwrap();
    assert_eq!(state.newest.group(), Some(generation.group));

    // The survivor starts by itself, although its peers are not of its generation.
    third.shutdown().await.unwrap();
    let third = open(2).await;
    assert_eq!(third.write(add("a")).await, Ok(3));
}
