//! A node beside a peer whose release it cannot understand, which was once reported as silent.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::TcpOptions;
use outrigger_net::internals::rpc::{ClientHandle, Service, Services, VERSION};
use outrigger_net::internals::{Port, TransportConfig};
use outrigger_replica::Identity;
use outrigger_replica::internals::RequestPort;

use super::{Group, add, wait_for_status};
use crate::ErrorKind;

#[tokio::test]
async fn a_peer_whose_answers_cannot_be_read_is_called_incompatible() {
    let group = Group::new(3);
    let (first, second, third) = tokio::join!(group.open(0), group.open(1), group.open(2));
    assert_eq!(third.write(add("a")).await, Ok(1));
    for node in [first, second, third] {
        node.shutdown().await.unwrap();
    }

    let [_, incompatible, silent] = &group.peers[..] else { unreachable!() };
    let port = Port::bind(incompatible, &TcpOptions::default()).unwrap();
    let empty_map =
        |caller: &ClientHandle, op, _| caller.respond(op, Bytes::from(vec![VERSION, 0xa0]));
    let services = Services::default().serve_encoded(Service::NodeDiscovery, Arc::new(empty_map));
    let _peer = RequestPort::open(
        &port,
        TransportConfig::default(),
        || Some(Identity::default()),
        services,
    );

    let node = group.open(0).await;
    wait_for_status(&node, |status| {
        status.waiting.as_ref().is_some_and(|waiting| {
            waiting.reason.contains(&format!("{incompatible} is incompatible"))
                && waiting.reason.contains(&format!("{silent} does not answer"))
        })
    })
    .await;

    let status = node.status().borrow().clone();
    assert_eq!(status.handshake_errors[incompatible].kind(), ErrorKind::NewerFormat);
}
