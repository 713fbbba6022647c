//! Tests of what a node has from its host: the disk probe, and certificates.

use std::time::Duration;

use outrigger_wal::disk::probe::PROBE_NAME;

use super::tests::{Counters, Group, add, founding_config, wait_for_role};
use super::{Node, NodeRole};

#[tokio::test]
async fn a_primary_whose_disk_accepts_no_writes_is_replaced_and_returns_with_its_disk() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(first.write(add("a")).await, Ok(1));
    second.status().wait_for(|status| status.in_sync == 2).await.unwrap();
    // No probe can be written while a directory has its name. The switchover of this shutdown
    // makes the second node the primary.
    let dir = group.dir.path().join("0");
    first.shutdown().await.unwrap();
    let probe = dir.join(PROBE_NAME);
    drop(std::fs::remove_file(&probe));
    std::fs::create_dir(&probe).unwrap();
    let mut config = founding_config(dir, &group.peers[0], &group.peers);
    config.settings.disk_probe_timeout = Duration::from_millis(500);
    config.settings.disk_probe_interval = Duration::from_millis(50);
    let first = Node::<Counters>::open(config).await.unwrap();
    wait_for_role(&first, NodeRole::Mirror).await;
    first.status().wait_for(|status| status.in_sync == 2).await.unwrap();
    let epoch = first.status().borrow().epoch;

    second.shutdown().await.unwrap();
    first.status().wait_for(|status| status.role == NodeRole::Primary).await.unwrap();
    assert_eq!(first.write(add("a")).await, Ok(2), "without a successor it goes on");
    let second = group.open(1).await;
    second.status().wait_for(|status| status.role == NodeRole::Primary).await.unwrap();
    assert!(second.status().borrow().epoch > epoch + 1);
    assert_eq!(third.write_once(1, 1, add("a")).await, Ok(3));
    assert_eq!(first.write_once(1, 2, add("a")).await, Ok(4), "it forwards meanwhile");

    std::fs::remove_dir(&probe).unwrap();
    wait_for_role(&first, NodeRole::Mirror).await;
    second.status().wait_for(|status| status.in_sync == 2).await.unwrap();
    assert_eq!(first.status().borrow().failed, None);
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn a_certificate_gives_rights_only_in_its_group_and_a_host_cannot_administer() {
    use super::admin::GroupState;
    use crate::identity::dev_ca::{CertificateAuthority, Subject};
    use crate::identity::{Certificates, ProcessKind};

    let group = Group::new(2);
    let authority = CertificateAuthority::open(&group.dir.path().join("tls")).unwrap();
    let sign =
        |kind, name: &str| authority.sign(&Subject { kind, name: name.to_owned() }, 2).unwrap();
    let host = sign("host", "h1@orders");
    let open = async |at: usize| {
        let dir = group.dir.path().join(at.to_string());
        let config = founding_config(dir, &group.peers[at], &group.peers).with_tls(&host);
        Node::<Counters>::open(config).await.unwrap()
    };
    let (first, second) = tokio::join!(open(0), open(1));
    assert_eq!(second.write(add("a")).await, Ok(1));
    first.status().wait_for(|status| status.in_sync == 2).await.unwrap();

    let read = async |dir, kind| {
        let certificates = Certificates::load(Some(dir), kind).unwrap();
        GroupState::read(&group.peers, certificates.tls()).await
    };
    let as_node = ProcessKind::Instance(outrigger_wal::InstanceId(7));
    let strangers = [sign("operator", "eve@billing"), sign("host", "h2@billing")];
    assert!(read(&strangers[0], ProcessKind::Command).await.is_err());
    assert!(read(&strangers[1], as_node).await.is_err());

    let limit = Duration::from_secs(60);
    let mut epoch = first.status().borrow().epoch;
    let by_host = async { read(&host, as_node).await?.switch_over(&group.peers[1], limit).await };
    assert!(by_host.await.is_err());
    assert_eq!(first.status().borrow().epoch, epoch);
    let administrators = [sign("operator", "ann@orders"), sign("operator", "root")];
    for (administrator, (address, node)) in
        administrators.iter().zip([(&group.peers[1], &second), (&group.peers[0], &first)])
    {
        let state = read(administrator, ProcessKind::Command).await.unwrap();
        state.switch_over(address, limit).await.unwrap();
        let mut status = node.status();
        let serves = |it: &super::NodeStatus| {
            it.role == NodeRole::Primary && it.epoch > epoch && it.in_sync == 2
        };
        let now = status.wait_for(serves).await.unwrap().epoch;
        epoch = now;
    }
}
