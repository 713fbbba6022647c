//! Tests of groups whose archive is not what their configuration expects.

use std::time::Duration;

use outrigger_archive::{Location, Target};
use outrigger_testkit::eventually_async;

use super::{Counters, Group, add, bootstrap_config, wait_for_role};
use crate::engine::test_ledger::{Leak, Ledger, hashes};
use crate::group::admin::report::NodeReport;
use crate::group::{Node, NodeConfig, NodeRole, Restore};
use crate::parts::{PART_BYTES, split};
use crate::{Engine, ErrorKind};

const TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(100);

fn config(group: &Group, at: usize) -> NodeConfig {
    let dir = group.dir.path().join(at.to_string());
    let config = bootstrap_config(dir, &group.peers[at], &group.peers);
    config.with_replicas(group.peers.len()).with_write_timeout(TIMEOUT)
}

/// Archives one write, and returns the URL of the archive, which is in the group's directory.
async fn archive_of(group: &Group) -> String {
    let url = format!("file://{}/archive", group.dir.path().display());
    let node = Node::<Counters>::open(config(group, 0).with_archive(&url)).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(1));
    node.create_restore_point("one").await.unwrap();
    node.shutdown().await.unwrap();
    url
}

#[tokio::test]
async fn a_node_reports_trouble_for_as_long_as_its_archive_refuses_it() {
    let (old, new) = (Group::new(1), Group::new(1));
    let config = config(&new, 0).with_archive(archive_of(&old).await);
    let node = Node::<Counters>::open(config).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(1));
    eventually_async("archiving fails", async || {
        node.archive_status().is_some_and(|it| it.failure.is_some())
    })
    .await;
    let trouble = || NodeReport::of(&node.shared.local).trouble;
    assert!(trouble().is_some_and(|it| it.contains("archive")), "{:?}", trouble());
    std::fs::rename(old.dir.path().join("archive"), old.dir.path().join("moved")).unwrap();
    eventually_async("the trouble is over", async || trouble().is_none()).await;
}

async fn wait_until_missing(node: &Node<Counters>) {
    eventually_async("the missing archive is a fault", async || {
        let trouble = NodeReport::of(&node.shared.local).trouble;
        trouble.is_some_and(|trouble| trouble.contains("the archive is missing"))
    })
    .await;
}

#[tokio::test]
async fn a_missing_archive_is_a_fault_until_it_returns_or_a_new_one_is_asked_for() {
    let group = Group::new(1);
    let url = archive_of(&group).await;
    let archive = group.dir.path().join("archive");
    let unmounted = group.dir.path().join("unmounted");
    std::fs::rename(&archive, &unmounted).unwrap();

    let config = config(&group, 0).with_archive(&url).with_archive_interval(INTERVAL);
    let node = Node::<Counters>::open(config.with_init(false)).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(2));
    wait_until_missing(&node).await;
    assert!(!archive.exists());

    std::fs::rename(&unmounted, &archive).unwrap();
    node.create_restore_point("two").await.unwrap();
    let refusal = node.begin_archive().await.unwrap_err();
    assert!(refusal.to_string().contains("exists already"), "{refusal}");

    std::fs::rename(&archive, &unmounted).unwrap();
    wait_until_missing(&node).await;
    node.begin_archive().await.unwrap();
    eventually_async("the new archive has a snapshot", async || {
        node.create_restore_point("three").await.is_ok()
    })
    .await;

    let restore = Restore::new(Location::new(url), Target::Name("three".to_owned()));
    let new = Group::new(1);
    let restored = self::config(&new, 0).with_restore(restore);
    assert_eq!(Node::<Counters>::open(restored).await.unwrap().write(add("a")).await, Ok(3));
}

#[tokio::test]
async fn objects_that_vanish_while_the_uploads_succeed_are_a_fault() {
    let group = Group::new(1);
    let url = archive_of(&group).await;
    let archive = group.dir.path().join("archive");
    let config = config(&group, 0).with_archive(&url).with_archive_interval(INTERVAL);
    let node = Node::<Counters>::open(config.with_init(false)).await.unwrap();
    node.create_restore_point("two").await.unwrap();

    std::fs::remove_dir_all(archive.join("shards/0/state")).unwrap();
    eventually_async("the lost snapshot is a fault", async || {
        let trouble = NodeReport::of(&node.shared.local).trouble;
        trouble.is_some_and(|trouble| trouble.contains("shards/0/state"))
    })
    .await;

    for name in ["cluster-copy", "cluster"] {
        std::fs::remove_file(archive.join(name)).unwrap();
    }
    wait_until_missing(&node).await;
}

#[tokio::test]
async fn a_rebuilt_first_node_begins_no_archive_in_the_place_of_a_missing_one() {
    let group = Group::new(3);
    let url = |name| format!("file://{}/{name}", group.dir.path().display());
    let open = |at, name| Node::<Counters>::open(config(&group, at).with_archive(url(name)));
    let (first, second, third) =
        tokio::try_join!(open(0, "archive"), open(1, "archive"), open(2, "archive")).unwrap();
    first.create_restore_point("one").await.unwrap();
    eventually_async("all nodes are in sync", async || {
        [&first, &second, &third].iter().all(|it| it.status().borrow().readiness.is_ready())
    })
    .await;

    first.shutdown().await.unwrap();
    std::fs::remove_dir_all(group.dir.path().join("0")).unwrap();
    let first = open(0, "root-disk").await.unwrap();
    wait_until_missing(&first).await;
    assert!(!group.dir.path().join("root-disk").exists());
}

#[tokio::test]
async fn the_wiped_first_node_of_a_restored_group_returns_after_the_archive_is_gone() {
    let (old, new) = (Group::new(1), Group::new(3));
    let restore = Restore::new(Location::new(archive_of(&old).await), Target::Latest);
    let open = |at| Node::<Counters>::open(config(&new, at).with_restore(restore.clone()));
    let (first, second, third) = tokio::try_join!(open(0), open(1), open(2)).unwrap();
    eventually_async("all nodes are in sync", async || {
        [&first, &second, &third].iter().all(|it| it.status().borrow().readiness.is_ready())
    })
    .await;
    first.shutdown().await.unwrap();
    drop(old);
    std::fs::remove_dir_all(new.dir.path().join("0")).unwrap();
    let first = open(0).await.unwrap();
    wait_for_role(&first, NodeRole::Mirror).await;
    assert_eq!(first.write_once(7, 1, add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_restore_or_import_is_refused_on_a_directory_that_came_from_elsewhere() {
    let (old, new) = (Group::new(1), Group::new(1));
    let location = Location::new(archive_of(&old).await);
    let latest = Restore::new(location.clone(), Target::Latest);
    let point = Restore::new(location, Target::Name("one".to_owned()));

    let restored = || config(&new, 0).with_restore(latest.clone());
    let node = Node::<Counters>::open(restored()).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(2));
    node.shutdown().await.unwrap();

    for config in [
        config(&old, 0).with_restore(latest.clone()),
        config(&old, 0).with_import("state.cbor"),
        config(&new, 0).with_restore(point),
        config(&new, 0).with_import("state.cbor"),
    ] {
        let error = Node::<Counters>::open(config.with_init(false)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config, "{error}");
        assert!(error.to_string().contains("`restore` or `import`"), "{error}");
    }

    for (config, count) in [(config(&new, 0), 3), (restored(), 4)] {
        let node = Node::<Counters>::open(config.with_init(false)).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(count));
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_group_from_before_the_record_keeps_its_restore_unless_it_has_begun_empty() {
    let (old, new) = (Group::new(1), Group::new(1));
    let latest = Restore::new(Location::new(archive_of(&old).await), Target::Latest);
    let node = Node::<Counters>::open(config(&new, 0).with_restore(latest.clone())).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(2));
    node.shutdown().await.unwrap();
    for group in [&old, &new] {
        std::fs::remove_file(group.dir.path().join("0/vote/origin")).unwrap();
    }

    let open = |config: NodeConfig| Node::<Counters>::open(config.with_init(false));
    let refusal = open(config(&old, 0).with_restore(latest.clone())).await.unwrap_err();
    assert!(refusal.to_string().contains("no record of beginning"), "{refusal}");

    let node = open(config(&new, 0).with_restore(latest)).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(3));
    node.shutdown().await.unwrap();

    let refusal = open(config(&new, 0).with_import("state.cbor")).await.unwrap_err();
    assert!(refusal.to_string().contains("another `restore`"), "{refusal}");
}

#[tokio::test]
async fn a_rebuilt_node_learns_with_which_restore_its_group_has_begun() {
    let (old, new) = (Group::new(1), Group::new(3));
    let restore = Restore::new(Location::new(archive_of(&old).await), Target::Latest);
    let open = |at| Node::<Counters>::open(config(&new, at).with_restore(restore.clone()));
    let (first, second, third) = tokio::try_join!(open(0), open(1), open(2)).unwrap();
    eventually_async("all nodes are in sync", async || {
        [&first, &second, &third].iter().all(|it| it.status().borrow().readiness.is_ready())
    })
    .await;
    third.shutdown().await.unwrap();
    std::fs::remove_dir_all(new.dir.path().join("2")).unwrap();

    let third = Node::<Counters>::open(config(&new, 2).with_import("state.cbor")).await.unwrap();
    eventually_async("the import keeps the node out", async || {
        let waiting = third.status().borrow().waiting.clone();
        waiting.is_some_and(|waiting| waiting.reason.contains("no record of beginning"))
    })
    .await;
    third.shutdown().await.unwrap();

    let third = Node::<Counters>::open(config(&new, 2)).await.unwrap();
    wait_for_role(&third, NodeRole::Mirror).await;
    third.shutdown().await.unwrap();
    assert_eq!(open(2).await.unwrap().write_once(7, 1, add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_restore_keeps_the_log_and_the_store_on_their_volumes() {
    let old = Group::new(1);
    let new = Group::new(1);
    let dir = config(&new, 0).data_dir;
    super::healing::link_volumes(&dir);

    let restore = Restore::new(Location::new(archive_of(&old).await), Target::Latest);
    let node = Node::<Counters>::open(config(&new, 0).with_restore(restore)).await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(2));
    assert!(dir.join("wal").is_symlink() && dir.join("store").is_symlink());
}

#[tokio::test]
async fn an_engine_is_restored_from_a_log_that_ends_inside_a_large_record() {
    let open = |config| Node::<Engine<Ledger>>::open_with(config, Ledger::engine(Leak::Nowhere));
    let old = Group::new(1);
    let url = format!("file://{}/archive", old.dir.path().display());
    let node = open(config(&old, 0).with_archive(&url)).await.unwrap();
    let guard = node.primary().await.unwrap();
    node.create_restore_point("empty").await.unwrap();

    let large = vec![7; 3 * PART_BYTES];
    drop(Ledger::execute(&guard, &large).unwrap());
    let first_part = split(&large).next().unwrap();
    let torn = node.shared.running().unwrap().member.replica().append_batch(&first_part).unwrap();
    torn.applied().await.unwrap();
    node.create_restore_point("torn").await.unwrap();
    node.shutdown().await.unwrap();

    let new = Group::new(1);
    let restore = Restore::new(Location::new(url), Target::Latest);
    let node = open(config(&new, 0).with_restore(restore)).await.unwrap();
    assert_eq!(node.primary().await.unwrap().store().unwrap().entries(), hashes([large]));
}
