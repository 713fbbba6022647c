//! Tests of a node whose replica cannot follow its primary.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::SystemTime;

use outrigger_archive::{Location, Target};
use outrigger_replica::{ReadLevel, StoreError};
use outrigger_testkit::eventually_async;
use outrigger_wal::{Lsn, Record};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::identity::copy_directory;
use super::{Counters, Group, add, bootstrap_config, wait_for_in_sync, wait_for_status};
use crate::WaitingFor;
use crate::group::admin::group_state::GroupState;
use crate::group::{Failure, MemberKind, Node, NodeRole, NodeStatus, Restore, WriteError};
use crate::state_machine::on_disk_tests::{Accounts, Command};
use crate::state_machine::{MachineStore, OnDisk, OnDiskStore, ReplicatedState, Replies};

#[tokio::test]
async fn a_node_with_commits_that_its_primary_lacks_fails_and_keeps_them() {
    let group = Group::new(3);
    let (first, second, _third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_in_sync(&first, 2).await;
    second.shutdown().await.unwrap();
    assert_eq!(first.write(add("only here")).await, Ok(1));
    first.shutdown().await.unwrap();
    let second = group.open(1).await;
    second.force_primary([&group.peers[0]]).await.unwrap();
    assert_eq!(second.write(add("a")).await, Ok(2));

    let first = group.open(0).await;
    wait_for_status(&first, |it| {
        it.waiting.as_ref().is_some_and(|it| it.on == WaitingFor::Readmission)
    })
    .await;
    second.add_node(&group.peers[0], MemberKind::Replica).await.unwrap();
    first.shutdown().await.unwrap();

    for _ in 0..2 {
        let first = group.open(0).await;
        let mut status = first.status();
        let settled = status.wait_for(|it| it.failed.is_some() || it.readiness.is_ready()).await;
        let failure = settled.unwrap().failed.clone().expect("the node fails");
        assert!(matches!(failure, Failure::HasOnlyCopy { .. }) && !failure.can_restart_help());
        let reason = failure.to_string();
        assert!(reason.contains("holds commits that the primary"), "{reason}");

        // The replica closes its connections just after the failure shows.
        let report = eventually_async("the failed node reports", async || {
            let state = GroupState::read(&group.peers, None).await.unwrap();
            state.nodes[&group.peers[0]].clone().ok()
        })
        .await;
        assert_eq!(report.trouble, Some(reason));
        first.shutdown().await.unwrap();
        let store = MachineStore::<Counters>::open(&group.dir.path().join("0/store")).unwrap();
        assert_eq!(store.read(|state| state.0["only here"]).unwrap(), 1);
    }
    assert_eq!(second.write(add("a")).await, Ok(3));
}

#[tokio::test]
async fn a_node_with_commits_that_its_primary_lacks_gets_no_vote_as_a_witness() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    wait_for_in_sync(&first, 2).await;
    second.shutdown().await.unwrap();
    assert_eq!(first.write(add("only here")).await, Ok(1));
    first.shutdown().await.unwrap();
    third.shutdown().await.unwrap();

    let second = group.open(1).await;
    second.force_primary([&group.peers[0], &group.peers[2]]).await.unwrap();
    assert_eq!(second.write(add("a")).await, Ok(1));

    let first = group.open(0).await;
    let added = second.add_node(&group.peers[0], MemberKind::Witness).await;
    assert!(matches!(first.failed().await, Failure::HasOnlyCopy { .. }));
    assert!(matches!(added, Err(WriteError::NotWritten { .. })), "{added:?}");
    assert_eq!(second.members().await.len(), 1);
}

#[tokio::test]
async fn a_rolled_back_mirror_does_not_serve_and_says_why_until_its_primary_returns() {
    let group = Group::new(3);
    let path = |name: &str| group.dir.path().join(name);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    wait_for_in_sync(&first, 2).await;
    second.shutdown().await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(1));
    wait_for_in_sync(&first, 1).await;
    copy_directory(&path("1"), &path("disk-snapshot"));
    let second = group.open(1).await;
    wait_for_in_sync(&first, 2).await;
    assert_eq!(first.write(add("a")).await, Ok(2));
    let commit = first.shared.local.member().unwrap().replica().status().commit;
    eventually_async("the witness knows of the commit", async || {
        third.shared.local.vote.acceptor().unwrap().commit().lsn >= commit
    })
    .await;
    // In this order the mirror stays in sync, because the primary has no majority to remove it.
    for node in [third, second, first] {
        node.shutdown().await.unwrap();
    }
    std::fs::remove_dir_all(path("1")).unwrap();
    std::fs::rename(path("disk-snapshot"), path("1")).unwrap();

    let (second, _third) = tokio::join!(group.open(1), group.open(2));
    let mut status = second.status();
    let has_reason =
        |it: &NodeStatus| it.waiting.as_ref().is_some_and(|it| it.reason.contains("rolled"));
    let settled = status.wait_for(|it| it.role == NodeRole::Primary || has_reason(it)).await;
    assert_ne!(settled.unwrap().role, NodeRole::Primary);

    let _first = group.open(0).await;
    assert_eq!(second.write_once(7, 1, add("a")).await, Ok(3));
    status.wait_for(|it| it.waiting.is_none()).await.unwrap();
}

/// Accounts in a database that cannot be opened twice. The first rebuild in the directory `held`
/// stops at [`GATE`], and then fails.
struct Gated;

static GATE: Mutex<Option<Receiver<()>>> = Mutex::new(None);
static AT_GATE: Notify = Notify::const_new();

impl ReplicatedState for Gated {
    type Command = Command;
    type Reply = u64;
    type Change = Command;
    type Options = ();
    type View = Accounts;
    type Store = OnDiskStore<Accounts>;
    type Reader = ();

    const CODEC: crate::state_machine::CommandCodec<Command, u64> = OnDisk::<Accounts>::CODEC;

    fn open_store(dir: &Path, options: &Arc<()>) -> Result<Self::Store, StoreError> {
        let gate = GATE.lock().take_if(|_| dir.ends_with("held/rebuilding/store"));
        if let Some(gate) = gate {
            AT_GATE.notify_one();
            gate.recv().ok();
            return Err(StoreError::other("the test lets this rebuild fail"));
        }
        OnDisk::<Accounts>::open_store(dir, options)
    }

    fn import(from: &Path, dir: &Path, at: Lsn, (): &()) -> Result<(), StoreError> {
        OnDisk::<Accounts>::import(from, dir, at, &())
    }

    fn keep_locked(store: &mut Self::Store, lock: Arc<outrigger_wal::internals::disk::DirLock>) {
        OnDisk::<Accounts>::keep_locked(store, lock);
    }

    fn reader(_: &Arc<Self::Store>, _: &outrigger_replica::Replica) -> Option<()> {
        Some(())
    }

    fn read<T>(
        store: &Self::Store,
        (): &(),
        look: impl FnOnce(&Accounts) -> T,
    ) -> Result<T, StoreError> {
        OnDisk::<Accounts>::read(store, &(), look)
    }

    fn were_skipped(_: &Self::Store, _: &[Lsn]) -> Option<Vec<bool>> {
        None
    }

    fn change_of(record: &Record) -> Result<(Option<SystemTime>, Command), StoreError> {
        OnDisk::<Accounts>::change_of(record)
    }

    fn replies(store: &Self::Store) -> &Replies<u64> {
        OnDisk::<Accounts>::replies(store)
    }
}

#[tokio::test]
async fn a_node_votes_and_reports_while_it_is_rebuilt_and_recovers_from_a_failed_rebuild() {
    let group = Group::new(5);
    let path = |name: &str| group.dir.path().join(name);
    // A restored group has no log before its first state, so its mirrors have to be rebuilt.
    let url = format!("file://{}", path("archive").display());
    let source = bootstrap_config(path("source"), &group.peers[0], &group.peers[..1]);
    let source =
        source.with_archive(&url).with_write_timeout(std::time::Duration::from_millis(60_000));
    let source = Node::<Gated>::open(source).await.unwrap();
    assert_eq!(source.write(Command::Add(1, 5)).await, Ok(5));
    source.create_restore_point("five").await.unwrap();
    source.shutdown().await.unwrap();

    let (gate, closed_gate) = channel();
    *GATE.lock() = Some(closed_gate);
    let open = async |at: usize, name: &str| {
        let config = bootstrap_config(path(name), &group.peers[at], &group.peers);
        let config = config.with_restore(Restore::new(Location::new(&url), Target::Latest));
        let config = config.with_replicas(3).with_write_timeout(std::time::Duration::from_secs(60));
        Node::<Gated>::open(config).await.unwrap()
    };
    let (first, _second, third) =
        tokio::join!(open(0, "first"), open(1, "second"), open(2, "held"));
    let witnesses = [open(3, "fourth").await, open(4, "fifth").await];
    AT_GATE.notified().await;
    wait_for_status(&first, |it| it.role == NodeRole::Primary && it.in_sync == Some(2)).await;

    // Without the witnesses, a new primary needs the vote of the node that is being rebuilt.
    for witness in witnesses {
        witness.shutdown().await.unwrap();
    }
    first.switch_over(&group.peers[1]).await.unwrap();
    assert_eq!(third.write_once(7, 1, Command::Add(1, 1)).await, Ok(6));
    let state = GroupState::read(&group.peers[2..], None).await.unwrap();
    assert_eq!(state.primary(), Some(&*group.peers[1]));
    let waiting = state.nodes[&group.peers[2]].as_ref().unwrap().waiting.clone();
    assert!(waiting.is_some_and(|reason| reason.contains("fetches the state")));

    // The link keeps the inode, so that a file which is fetched again would have another one.
    let staged = std::fs::read_dir(path("held/rebuilding/store")).unwrap();
    let fetched = staged.map(|entry| entry.unwrap().path()).find(|path| path.is_file()).unwrap();
    std::fs::hard_link(fetched, path("fetched")).unwrap();

    drop(gate);
    let is_ready = |it: &NodeStatus| it.role == NodeRole::Mirror && it.readiness.is_ready();
    third.status().wait_for(is_ready).await.unwrap();
    assert_eq!(path("fetched").metadata().unwrap().nlink(), 2, "the rebuild has not resumed");
    let balance = third.read(ReadLevel::Linearizable, |accounts| accounts.balance(1)).await;
    assert_eq!(balance.unwrap(), 6);
}
