//! Tests of a node's port: supplied listeners, port 0, and who answers while the replica is closed.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use outrigger_net::internals::rpc::RpcConnection;
use outrigger_testkit::eventually_async;

use super::{Counters, Group, MemberKind, Node, NodeConfig, add, wait_for_ready};
use crate::ErrorKind;
use crate::group::rpc::protocol::NodeRequest;
use crate::node_core::anybody_at;

const LONG: Duration = Duration::from_secs(120);

/// Returns port 0 on an address on which no other test draws ports.
fn any_port(group: &Group) -> String {
    group.peers[0].replace(":7400", ":0")
}

fn config(group: &Group, at: usize, address: &str, peers: &[&str]) -> NodeConfig {
    let dir = group.dir.path().join(at.to_string());
    NodeConfig::new(dir, address, peers.to_vec()).with_write_timeout(LONG)
}

async fn open(config: &NodeConfig) -> Node<Counters> {
    Node::open(config.clone()).await.unwrap()
}

#[tokio::test]
async fn a_group_runs_on_supplied_listeners_and_a_node_restarts_with_the_same_configuration() {
    let group = Group::new(1);
    let listeners = [(); 3].map(|()| TcpListener::bind(any_port(&group)).unwrap());
    let peers = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let peers = peers.each_ref().map(String::as_str);

    let mut configs = Vec::new();
    for (at, listener) in listeners.into_iter().enumerate() {
        configs.push(config(&group, at, peers[at], &peers).with_listener(listener));
    }
    let (first, _second, third) =
        tokio::join!(open(&configs[0]), open(&configs[1]), open(&configs[2]));
    first.init().await.unwrap();
    assert_eq!(third.write(add("a")).await, Ok(1));

    // Neither the kept configuration nor a handle leaves the peers waiting at a silent port.
    third.clone().shutdown().await.unwrap();
    assert!(TcpStream::connect(peers[2]).is_err());

    let third = open(&configs[2]).await;
    wait_for_ready(&third).await;
    assert_eq!(third.write(add("a")).await, Ok(2));
}

#[tokio::test]
async fn a_node_leaves_other_descriptors_of_its_listener_usable() {
    let group = Group::new(1);
    let listener = TcpListener::bind(any_port(&group)).unwrap();
    let address = listener.local_addr().unwrap().to_string();

    for total in 1..=2 {
        let config = config(&group, 0, &address, &[&address]).with_init_unless_member();
        let node = open(&config.with_listener(listener.try_clone().unwrap())).await;
        assert_eq!(node.write(add("a")).await, Ok(total));
        assert!(node.members().await[0].role.is_some());

        node.shutdown().await.unwrap();
        TcpStream::connect(&address).expect("the kept descriptor no longer listens");
    }
}

#[tokio::test]
async fn a_supplied_listener_on_all_interfaces_needs_tls_like_any_other() {
    let group = Group::new(1);
    let config = config(&group, 0, &group.peers[0], &[&group.peers[0]]);
    let exposed = config.with_listener(TcpListener::bind("0.0.0.0:0").unwrap());
    assert_eq!(Node::<Counters>::open(exposed).await.unwrap_err().kind(), ErrorKind::Config);
}

#[tokio::test]
async fn a_node_on_port_zero_is_known_by_its_real_port_and_keeps_it() {
    let group = Group::new(1);
    let any = any_port(&group);
    let unreachable = Node::<Counters>::open(config(&group, 0, &any, &[&any, &any])).await;
    assert!(unreachable.unwrap_err().to_string().contains("port 0"));

    let first = open(&config(&group, 0, &any, &[&any])).await;
    first.init().await.unwrap();
    let second_config = config(&group, 1, &any, &[&any, first.address()]);
    let second = open(&second_config).await;
    let address = second.address().to_owned();
    first.add_node(&address, MemberKind::Replica).await.unwrap();
    wait_for_ready(&second).await;
    assert_eq!(second.write(add("a")).await, Ok(1));

    second.shutdown().await.unwrap();
    let squatter = TcpListener::bind(&address).unwrap();
    let error = Node::<Counters>::open(second_config.clone()).await.unwrap_err();
    assert!(error.to_string().contains(&address), "{error}");
    drop(squatter);

    let second = open(&second_config).await;
    assert_eq!(second.address(), address);
    wait_for_ready(&second).await;
}

#[tokio::test]
async fn connections_close_with_each_change_of_the_replica_and_the_port_answers_again() {
    let group = Group::new(1);
    let address = &group.peers[0];
    let node = open(&config(&group, 0, address, &[address])).await;
    let connect = async || RpcConnection::connect(&anybody_at(address), None).await.unwrap();

    // This connection could not forward a write, because it was accepted without a replica.
    let while_empty = connect().await;
    node.init().await.unwrap();
    assert_eq!(node.write(add("a")).await, Ok(1));
    eventually_async("the early connection closes", async || while_empty.is_closed()).await;

    let while_open = connect().await;
    node.write(("a".to_owned(), u64::MAX)).await.unwrap_err();
    eventually_async("the failed replica hangs up", async || while_open.is_closed()).await;
    connect().await.call(&NodeRequest::Report).await.unwrap();
}
