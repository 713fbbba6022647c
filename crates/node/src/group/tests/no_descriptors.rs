//! Tests of nodes whose process has no free file descriptor.
//!
//! A flood of connections to the embedder's own port used to fail its node for good, as soon as
//! that needed a new segment or a snapshot.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrigger_archive::{Location, Target};
use outrigger_replica::{ReadLevel, StoreError};
use outrigger_testkit::{TIMEOUT, eventually, eventually_async};
use outrigger_wal::Shortage;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{Counters, Group, add, bootstrap_config, wait_for_ready, wait_for_status};
use crate::Engine;
use crate::engine::test_ledger::{Leak, Ledger, hashes};
use crate::group::{Node, NodeConfig, NodeStatus, Restore};
use crate::host::disk_probe::DiskProbe;

/// While this exists, the process can open nothing.
struct NoDescriptors(Rlimit);

impl NoDescriptors {
    fn begin() -> Self {
        // The standard streams and the test's runtime hold descriptors 0 to 3. With a lower limit,
        // `try_clone`, which asks for descriptor 3 or above, would fail with `EINVAL` instead.
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(4), ..limit }).unwrap();
        Self(limit)
    }
}

impl Drop for NoDescriptors {
    fn drop(&mut self) {
        setrlimit(Resource::Nofile, self.0).unwrap();
    }
}

/// Runs the calling test in a process of its own, because the limit applies to all threads.
fn in_own_process(test: impl AsyncFnOnce()) {
    const IS_CHILD: &str = "OUTRIGGER_TEST_CHILD";

    if std::env::var_os(IS_CHILD).is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        return runtime.block_on(test());
    }

    let thread = std::thread::current();
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", thread.name().unwrap()]).env(IS_CHILD, "").output();
    let report = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(report.contains("1 passed"), "{report}");
}

fn lone_config(group: &Group) -> NodeConfig {
    NodeConfig::new(group.dir.path(), &group.peers[0], &group.peers)
        .with_init_unless_member()
        .with_segment_bytes(4 << 20)
        .with_write_timeout(TIMEOUT)
}

fn archive_url(group: &Group) -> String {
    format!("file://{}/archive", group.dir.path().display())
}

fn with_archive(config: NodeConfig, group: &Group) -> NodeConfig {
    config.with_archive(archive_url(group)).with_archive_interval(Duration::from_millis(100))
}

/// Waits until the archive has a snapshot and all commits of this node, and no longer fails.
async fn wait_for_archive(node: &Node<Counters>) {
    eventually_async("the archive has caught up", async || {
        let status = node.archive_status().ok_or("no archiver runs")?;
        let works = status.failure.as_ref().is_none_or(|failure| failure.is_over);
        if works && status.lag_bytes == 0 && status.restorable_until.is_some() {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;
}

/// Returns the counter "a" of a new group that is restored from the archive of this one.
async fn restored_count(group: &Group) -> u64 {
    let restored = Group::new(1);
    let restore = Restore::new(Location::new(archive_url(group)), Target::Latest);
    let node = Node::<Counters>::open(lone_config(&restored).with_restore(restore)).await.unwrap();
    node.read(ReadLevel::Linearizable, |state| state.0["a"]).await.unwrap()
}

fn is_paused(status: &NodeStatus) -> bool {
    status.paused.as_ref().is_some_and(|error| error.shortage() == Some(Shortage::Descriptors))
}

fn is_store_paused(status: &NodeStatus) -> bool {
    let fault = status.store_fault.as_ref();
    fault.is_some_and(|fault| fault.error.shortage() == Some(Shortage::Descriptors))
}

#[test]
fn writes_and_snapshots_wait_and_the_status_names_the_cause() {
    in_own_process(async || {
        let group = Group::new(1);
        let node = Node::<Counters>::open(lone_config(&group)).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(1));

        let shortage = NoDescriptors::begin();
        let refused = node.take_snapshot().await.unwrap_err();
        assert_eq!(refused.shortage(), Some(Shortage::Descriptors), "{refused}");
        wait_for_status(&node, is_store_paused).await;

        // These writes need more segments than exist.
        let writes = async {
            for total in 1..=30 {
                assert_eq!(node.write(add(&"b".repeat(500_000))).await, Ok(total));
            }
        };
        let relief = async {
            wait_for_status(&node, is_paused).await;
            drop(shortage);
        };
        tokio::join!(writes, relief);

        node.take_snapshot().await.unwrap();
        wait_for_status(&node, |it| it.readiness.is_ready() && it.store_fault.is_none()).await;
        node.shutdown().await.unwrap();
    });
}

#[test]
fn archiving_reports_the_shortage_and_catches_up_afterwards() {
    in_own_process(async || {
        let group = Group::new(1);
        let config = bootstrap_config(group.dir.path().join("0"), &group.peers[0], &group.peers);
        let config = with_archive(config.with_replicas(1).with_write_timeout(TIMEOUT), &group);
        let node = Node::<Counters>::open(config).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(1));
        wait_for_archive(&node).await;

        let shortage = NoDescriptors::begin();
        assert_eq!(node.write(add("a")).await, Ok(2));
        eventually_async("archiving fails", async || {
            node.archive_status()?.failure.filter(|failure| !failure.is_over)
        })
        .await;
        drop(shortage);

        wait_for_archive(&node).await;
        assert_eq!(restored_count(&group).await, 2);
    });
}

#[test]
fn the_last_upload_succeeds_after_a_shortage_at_its_start() {
    in_own_process(async || {
        let group = Group::new(1);
        let dir = group.dir.path().join("0");
        let config = bootstrap_config(dir.clone(), &group.peers[0], &group.peers);
        let config = with_archive(config.with_replicas(1).with_write_timeout(TIMEOUT), &group);
        let node = Node::<Counters>::open(config).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(1));
        wait_for_archive(&node).await;

        let shortage = NoDescriptors::begin();
        assert_eq!(node.write(add("a")).await, Ok(2));

        let member = node.shared.local.member().unwrap();
        let archiver = member.host.archiver().unwrap();
        let close = || {
            member.host.close().unwrap();
            drop(shortage);
        };
        let finish = || archiver.finish(&dir.join("wal"), TIMEOUT, close);
        let status = std::thread::scope(|scope| scope.spawn(finish).join().unwrap());
        assert!(status.is_complete, "{status:?}");
    });
}

#[test]
fn a_bootstrap_waits_for_descriptors() {
    in_own_process(async || {
        let group = Group::new(1);
        let node = Node::<Counters>::open(lone_config(&group).with_init(false)).await.unwrap();

        let shortage = NoDescriptors::begin();
        let relief = async {
            wait_for_status(&node, is_paused).await;
            drop(shortage);
        };
        let (bootstrapped, ()) = tokio::join!(node.init(), relief);

        bootstrapped.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(1));
    });
}

#[test]
fn a_shutdown_needs_no_descriptor_and_loses_nothing() {
    in_own_process(async || {
        let group = Group::new(1);
        let node = Node::<Counters>::open(lone_config(&group)).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(1));

        let shortage = NoDescriptors::begin();
        node.shutdown().await.unwrap();
        drop(shortage);

        let node = Node::<Counters>::open(lone_config(&group)).await.unwrap();
        assert_eq!(node.write(add("a")).await, Ok(2));
    });
}

#[test]
fn a_listener_reports_the_shortage_and_accepts_afterwards() {
    in_own_process(async || {
        let group = Group::new(1);
        let node = Node::<Counters>::open(lone_config(&group)).await.unwrap();
        wait_for_ready(&node).await;
        let socket = tokio::net::TcpSocket::new_v4().unwrap();

        let shortage = NoDescriptors::begin();
        let _connection = socket.connect(group.peers[0].parse().unwrap()).await.unwrap();
        wait_for_status(&node, is_paused).await;
        drop(shortage);

        wait_for_ready(&node).await;
    });
}

#[test]
fn a_lack_of_descriptors_does_not_look_like_a_dead_disk() {
    in_own_process(async || {
        let dir = tempfile::tempdir().unwrap();
        let _shortage = NoDescriptors::begin();
        let probe = DiskProbe::start(vec![dir.path().to_owned()], Duration::from_millis(1));
        let probe = probe.unwrap();

        // The delay would only grow if every probe failed.
        let mut longest = Duration::ZERO;
        eventually("the probe counts as passed", || {
            let delay = probe.age().delay();
            longest = longest.max(delay);
            delay < longest
        });
    });
}

/// The shortage comes and goes while the nodes bootstrap and archive, and while one of them is
/// rebuilt.
#[test]
fn no_node_fails_wherever_a_shortage_interrupts_its_work_on_files() {
    in_own_process(async || {
        let group = Group::new(3);
        let open = async |at: usize| {
            let dir = group.dir.path().join(at.to_string());
            let config = bootstrap_config(dir, &group.peers[at], &group.peers)
                .with_replicas(3)
                .with_segment_bytes(4 << 20);
            let config = with_archive(config, &group);
            eventually_async("the node opens", async || {
                let opened = Node::<Counters>::open(config.clone()).await;
                opened.inspect_err(|error| assert!(error.shortage().is_some(), "{error}"))
            })
            .await
        };

        let is_over = Arc::new(AtomicBool::new(false));
        let host = std::thread::spawn({
            let is_over = Arc::clone(&is_over);
            move || {
                // The pauses grow, so that work of any length gets through on a slow machine.
                for pause_millis in (2..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    let shortage = NoDescriptors::begin();
                    std::thread::sleep(Duration::from_millis(10));
                    drop(shortage);
                    std::thread::sleep(Duration::from_millis(pause_millis * 3));
                }
            }
        });

        let (first, second, third) = tokio::join!(open(0), open(1), open(2));
        for node in [&first, &second, &third] {
            wait_for_ready(node).await;
        }
        let write = async |sequence| {
            let attempt = async || first.write_once(1, sequence, add("a")).await;
            assert_eq!(eventually_async("the write commits", attempt).await, sequence);
        };
        write(1).await;

        eventually_async("there is a snapshot", async || third.take_snapshot().await).await;
        third.shutdown().await.unwrap();
        let snapshot = group.dir.path().join("2/store/snapshot");
        eventually("the snapshot is damaged", || std::fs::write(&snapshot, "rubbish"));
        let third = open(2).await;
        write(2).await;
        wait_for_ready(&third).await;

        is_over.store(true, Ordering::Relaxed);
        host.join().unwrap();
        for node in [&first, &second, &third] {
            wait_for_ready(node).await;
            assert_eq!(node.read(ReadLevel::Linearizable, |state| state.0["a"]).await, Ok(2));
            wait_for_archive(node).await;
        }
        assert_eq!(restored_count(&group).await, 2);
    });
}

#[tokio::test]
async fn a_store_that_says_try_again_is_reopened_later() {
    let group = Group::new(1);
    let is_short = Arc::new(AtomicBool::new(false));
    let engine = Engine::new({
        let is_short = Arc::clone(&is_short);
        move |dir| {
            if is_short.load(Ordering::Relaxed) {
                return Err(StoreError::io(dir, "opening", &rustix::io::Errno::MFILE.into()));
            }
            Ok(Ledger::open(dir, Leak::Nowhere))
        }
    });
    let node = Node::<Engine<Ledger>>::open_with(lone_config(&group), engine).await.unwrap();
    let guard = node.primary().await.unwrap();
    assert!(Ledger::execute(&guard, "a").unwrap().committed().await.is_committed());

    is_short.store(true, Ordering::Relaxed);
    guard.step_down();
    wait_for_status(&node, is_store_paused).await;
    is_short.store(false, Ordering::Relaxed);

    wait_for_status(&node, |it| it.readiness.is_ready() && it.store_fault.is_none()).await;
    assert_eq!(node.read(ReadLevel::Linearizable, Ledger::entries).await, Ok(hashes(["a"])));
}
