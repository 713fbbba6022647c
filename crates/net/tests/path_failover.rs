//! When a client or a dialer gives up a silent server for another address.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{
    PendingResponse, RpcConnection, RpcError, RpcTarget, Service, path_failover,
};
use outrigger_net::internals::{Dialer, PathOptions, PeerEvent, TransportConfig, dial};
use outrigger_net::{Message, RefusalReason, Role};
use outrigger_wal::{ClusterId, InstanceId};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::peers::{head, welcome};
use crate::samples::envelope;

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

async fn welcome_client(listener: &TcpListener) -> TcpStream {
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.write_all(&head(&welcome())).await.unwrap();
    stream
}

fn target_at(address: String) -> RpcTarget {
    RpcTarget {
        addresses: vec![address],
        cluster: envelope().cluster,
        shard: envelope().shard,
        instance: InstanceId::default(),
        role: Role::Client,
    }
}

/// Sends a request to a server that answers nothing by itself. Returns both ends of the connection.
async fn ask_silent_server(others: Vec<String>) -> (RpcConnection, TcpStream, PendingResponse) {
    let (listener, address) = listen().await;
    let target = target_at(address);
    let (client, server) =
        tokio::join!(RpcConnection::connect(&target, None), welcome_client(&listener));

    let mut client = client.unwrap();
    client.set_alternatives(others);
    let response = client.request(Service::Rows, Bytes::new()).unwrap();
    (client, server, response)
}

#[tokio::test]
async fn a_slow_server_is_not_given_up_for_an_address_that_only_accepts_connections() {
    let (standby, address) = listen().await;
    let (_client, mut server, response) = ask_silent_server(vec![address]).await;

    tokio::spawn(async move {
        // The second attempt shows that the client has judged the first.
        for _ in 0..2 {
            standby.accept().await.unwrap();
        }
        let late = Message::Response { op: 1, body: Bytes::from_static(b"late") };
        server.write_all(&head(&late)).await.unwrap();
        std::future::pending::<()>().await;
    });

    assert_eq!(response.wait().await.unwrap(), "late");
}

#[tokio::test]
async fn a_silent_server_is_given_up_for_an_address_that_welcomes_the_client() {
    let (other, address) = listen().await;
    let (_client, _server, response) = ask_silent_server(vec![address]).await;

    let (_stream, outcome) = tokio::join!(welcome_client(&other), response.wait());
    assert!(matches!(outcome, Err(RpcError::PathFailed)), "{outcome:?}");
}

#[tokio::test]
async fn an_address_that_hangs_does_not_keep_a_standby_from_being_asked_again() {
    let (_hanging, hanging_address) = listen().await;
    let (standby, address) = listen().await;
    let (_client, _server, response) = ask_silent_server(vec![hanging_address, address]).await;

    // If each attempt waited for the hanging one, the connection would end by its idle timeout.
    tokio::spawn(async move {
        for _ in 0..4 {
            standby.accept().await.unwrap();
        }
        let _stream = welcome_client(&standby).await;
        std::future::pending::<()>().await;
    });

    let outcome = response.wait().await;
    assert!(matches!(outcome, Err(RpcError::PathFailed)), "{outcome:?}");
}

/// Dials two addresses, and returns the listener of the one that the dialer has not chosen. No
/// deadline ends the connection, so only a path failover can.
async fn dial_silent_server() -> (Dialer, TcpStream, TcpListener, UnboundedReceiver<PeerEvent>) {
    let (first, first_address) = listen().await;
    let (second, second_address) = listen().await;
    let rule = path_failover(PathOptions::default(), envelope().cluster, envelope().shard, None);
    let settings = TransportConfig::default()
        .with_answer_timeout(Duration::from_secs(3_600))
        .with_idle_timeout(Duration::from_secs(3_600))
        .with_path_failover(Some(rule));

    let (sender, mut events) = unbounded_channel();
    let on_event = Arc::new(move |event| drop(sender.send(event)));
    let dialer = dial(vec![first_address.clone(), second_address], settings, on_event);
    let Some(PeerEvent::Connected { remote, .. }) = events.recv().await else {
        panic!("the dialer has not connected");
    };

    let (chosen, other) = if remote == first_address { (first, second) } else { (second, first) };
    (dialer, chosen.accept().await.unwrap().0, other, events)
}

#[tokio::test]
async fn a_dialer_finishes_a_slow_handshake_beside_an_address_that_only_accepts_connections() {
    let (_dialer, mut server, standby, mut events) = dial_silent_server().await;

    tokio::spawn(async move {
        for _ in 0..3 {
            standby.accept().await.unwrap();
        }
        server.write_all(&head(&welcome())).await.unwrap();
        std::future::pending::<()>().await;
    });

    assert!(matches!(events.recv().await, Some(PeerEvent::Frame { .. })));
}

#[tokio::test]
async fn a_dialer_gives_up_a_silent_server_for_an_address_that_welcomes_clients() {
    let (_dialer, _server, other, mut events) = dial_silent_server().await;

    tokio::spawn(async move {
        loop {
            let mut stream = welcome_client(&other).await;
            tokio::spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
        }
    });

    assert!(matches!(events.recv().await, Some(PeerEvent::Closed { .. })));
}

#[tokio::test]
async fn a_refusal_fails_pending_and_later_requests_with_its_reason() {
    let (client, mut server, response) = ask_silent_server(Vec::new()).await;
    let refusal = Message::Refuse { reason: RefusalReason::Denied, text: "no right".to_owned() };
    server.write_all(&head(&refusal)).await.unwrap();

    let pending = response.wait().await.unwrap_err();
    let later = client.request(Service::Rows, Bytes::new()).unwrap_err();
    for error in [pending, later] {
        assert!(
            matches!(error, RpcError::Refused { reason: RefusalReason::Denied, .. }),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_server_of_another_cluster_is_not_taken_for_a_silent_one() {
    let (listener, address) = listen().await;
    let target = RpcTarget { cluster: ClusterId(!envelope().cluster.0), ..target_at(address) };
    let (client, _server) =
        tokio::join!(RpcConnection::connect(&target, None), welcome_client(&listener));

    let error = client.unwrap_err();
    assert!(matches!(error, RpcError::WrongCluster { .. }), "{error}");
}
