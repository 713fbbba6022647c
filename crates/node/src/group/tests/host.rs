//! Tests of what a node has from its host: the disk probe, and certificates.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outrigger_testkit::eventually;
use outrigger_wal::internals::disk::PROBE_NAME;
use serde::{Deserialize, Serialize, Serializer};
use tokio::time::timeout;

use super::{Counters, Group, add, bootstrap_config, wait_for_ready, wait_for_role};
use crate::group::admin::group_state::GroupState;
use crate::group::rpc::protocol::{NodeRequest, NodeResponse, ask};
use crate::group::{Node, NodeRole};
use crate::node_core::{Failure, target};
use crate::state_machine::StateMachine;

#[tokio::test]
async fn a_primary_whose_disk_accepts_no_writes_is_replaced_and_returns_with_its_disk() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    first.status().wait_for(|status| status.in_sync == Some(2)).await.unwrap();
    // The first node is left without a successor, so that it starts again as the primary.
    second.shutdown().await.unwrap();
    first.status().wait_for(|status| status.in_sync == Some(1)).await.unwrap();
    first.shutdown().await.unwrap();
    // No probe can be written while a directory has its name.
    let dir = group.dir.path().join("0");
    let probe = dir.join(PROBE_NAME);
    drop(std::fs::remove_file(&probe));
    std::fs::create_dir(&probe).unwrap();
    let mut config = bootstrap_config(dir, &group.peers[0], &group.peers);
    config.settings.disk_probe_timeout = Duration::from_millis(500);
    config.settings.disk_probe_interval = Duration::from_millis(50);
    let first = Node::<Counters>::open(config).await.unwrap();
    wait_for_role(&first, NodeRole::Primary).await;
    let epoch = first.status().borrow().epoch;
    let probe_delay = || first.shared.running().unwrap().member.host.probe_delay();
    while probe_delay() < Duration::from_secs(1) {
        assert_eq!(first.write_once(2, 1, add("a")).await, Ok(2), "without a successor it goes on");
    }
    assert_eq!(first.write_once(2, 1, add("a")).await, Ok(2));

    let second = group.open(1).await;
    second.status().wait_for(|status| status.role == NodeRole::Primary).await.unwrap();
    assert!(second.status().borrow().epoch > epoch);
    assert_eq!(third.write_once(1, 1, add("a")).await, Ok(3));
    assert_eq!(first.write_once(1, 2, add("a")).await, Ok(4), "it forwards meanwhile");

    std::fs::remove_dir(&probe).unwrap();
    wait_for_role(&first, NodeRole::Mirror).await;
    second.status().wait_for(|status| status.in_sync == Some(2)).await.unwrap();
    assert_eq!(first.status().borrow().failed, None);
}

#[tokio::test]
async fn a_witness_whose_vote_waits_for_the_disk_answers_after_the_primary_has_left() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(third.write(add("a")).await, Ok(1));
    wait_for_ready(&second).await;
    wait_for_ready(&third).await;
    // A sync of the vote holds its lock, and here it never returns.
    let local = Arc::clone(&third.shared.local);
    let (locked, is_locked) = std::sync::mpsc::channel();
    let (_disk, hang) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        let _guard = local.vote.host.lock();
        locked.send(()).unwrap();
        hang.recv().ok();
    });
    is_locked.recv().unwrap();
    first.shutdown().await.unwrap();
    let local = &third.shared.local;
    let witness = target(vec![group.peers[2].clone()], local.group().unwrap(), local.instance);
    // The control thread answers this request, and it also forwards writes.
    let request = NodeRequest::DescribeAt { address: group.peers[1].clone() };
    let answer = timeout(Duration::from_secs(20), ask(None, &witness, &request)).await;
    assert!(matches!(answer, Ok(Ok(NodeResponse::Description(_)))), "{answer:?}");
}

#[tokio::test]
async fn a_node_whose_vote_cannot_be_saved_fails_and_is_replaced() {
    let group = Group::new(3);
    let (first, second, _third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    wait_for_ready(&second).await;

    let votes = group.dir.path().join("0").join(outrigger_replica::internals::layout::VOTE);
    std::fs::rename(votes, group.dir.path().join("lost")).unwrap();
    // The voters save the commit LSN of this write.
    assert_eq!(second.write_once(1, 1, add("a")).await, Ok(1));

    let reason = timeout(Duration::from_secs(60), first.failed()).await.expect("the node fails");
    assert!(matches!(reason, Failure::Vote(_)) && reason.can_restart_help(), "{reason}");

    wait_for_role(&second, NodeRole::Primary).await;
    assert_eq!(second.write_once(1, 2, add("a")).await, Ok(2));
}

/// A state that is saved only when a disk probe has succeeded meanwhile.
#[derive(Clone, Default, Deserialize)]
struct SlowToSave(Option<PathBuf>);

impl Serialize for SlowToSave {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Some(probe) = &self.0 {
            let written = || probe.metadata().and_then(|it| it.modified()).ok();
            let before = written();
            eventually("the disk probe writes its file", || written() != before);
        }
        serializer.serialize_newtype_struct("SlowToSave", &self.0)
    }
}

impl StateMachine for SlowToSave {
    type Command = PathBuf;
    type Reply = ();

    fn apply(&mut self, probe: PathBuf) {
        self.0 = Some(probe);
    }
}

/// Otherwise an instance that takes long to stop would report that its disk hangs.
#[tokio::test]
async fn the_disk_is_probed_until_the_replica_has_closed() {
    let group = Group::new(1);
    let dir = group.dir.path().join("0");
    let mut config = bootstrap_config(dir.clone(), &group.peers[0], &group.peers);
    config.settings.disk_probe_interval = Duration::from_millis(50);
    let node = Node::<SlowToSave>::open(config).await.unwrap();
    node.write(dir.join(PROBE_NAME)).await.unwrap();
    node.shutdown().await.unwrap();
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn a_certificate_gives_rights_only_in_its_group_and_a_host_cannot_administer() {
    use crate::identity::dev_ca::{CertificateAuthority, Subject};
    use crate::identity::{Certificates, ProcessKind};

    let group = Group::new(2);
    let authority = CertificateAuthority::open(&group.dir.path().join("tls")).unwrap();
    let sign = |kind: fn(String) -> Subject, name: &str| {
        authority.sign(&kind(name.to_owned()), 2).unwrap()
    };
    let host = sign(Subject::Host, "h1@orders");
    let open = async |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        let config = bootstrap_config(dir, &group.peers[at], &group.peers).with_tls(&host);
        Node::<Counters>::open(config).await.unwrap()
    };
    let (first, second) = tokio::join!(open(0), open(1));
    assert_eq!(second.write(add("a")).await, Ok(1));
    first.status().wait_for(|status| status.in_sync == Some(2)).await.unwrap();

    let read = async |dir, kind| {
        let certificates = Certificates::load(Some(dir), kind).unwrap();
        GroupState::read(&group.peers, certificates.tls()).await
    };
    let as_node = ProcessKind::Instance(outrigger_wal::InstanceId(7));
    let strangers = [sign(Subject::Operator, "eve@billing"), sign(Subject::Host, "h2@billing")];
    assert!(read(&strangers[0], ProcessKind::Command).await.is_err());
    assert!(read(&strangers[1], as_node).await.is_err());

    let subject_of = async |dir: PathBuf, protocol| {
        let certificates = Certificates::load(Some(&dir), ProcessKind::Command).unwrap();
        let (client, server) = tokio::io::duplex(1 << 16);
        let connecting = certificates.tls().unwrap().connect(client);
        tokio::join!(connecting, first.accept_tls(server, protocol)).1.ok().map(|it| it.1)
    };
    let reader = sign(Subject::Reader, "bob@orders");
    assert!(matches!(subject_of(reader.clone(), "outrigger").await, Some(Subject::Reader(_))));
    assert!(subject_of(reader, "another").await.is_none());
    assert!(subject_of(strangers[0].clone(), "outrigger").await.is_none());

    let limit = Duration::from_secs(60);
    let mut epoch = first.status().borrow().epoch;
    let by_host = async { read(&host, as_node).await?.switch_over(&group.peers[1], limit).await };
    assert!(by_host.await.is_err());
    assert_eq!(first.status().borrow().epoch, epoch);
    let administrators = [sign(Subject::Operator, "ann@orders"), sign(Subject::Operator, "root")];
    for (administrator, (address, node)) in
        administrators.iter().zip([(&group.peers[1], &second), (&group.peers[0], &first)])
    {
        let state = read(administrator, ProcessKind::Command).await.unwrap();
        state.switch_over(address, limit).await.unwrap();
        let mut status = node.status();
        let serves = |it: &crate::group::NodeStatus| {
            it.role == NodeRole::Primary && it.epoch > epoch && it.in_sync == Some(2)
        };
        let now = status.wait_for(serves).await.unwrap().epoch;
        epoch = now;
    }
}
