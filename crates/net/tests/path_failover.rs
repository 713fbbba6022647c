//! When a client gives up a silent server for another address.

use bytes::Bytes;
use outrigger_net::rpc::{PendingResponse, RpcConnection, RpcTarget, Service};
use outrigger_net::{Message, Role};
use outrigger_wal::InstanceId;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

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

/// Sends a request to a server that answers nothing by itself. Returns both ends of the connection.
async fn ask_silent_server(alternative: String) -> (RpcConnection, TcpStream, PendingResponse) {
    let (listener, address) = listen().await;
    let target = RpcTarget {
        addresses: vec![address],
        cluster: envelope().cluster,
        shard: envelope().shard,
        instance: InstanceId::default(),
        role: Role::Client,
    };
    let (client, server) =
        tokio::join!(RpcConnection::connect(&target, None), welcome_client(&listener));

    let mut client = client.unwrap();
    client.set_alternatives(vec![alternative]);
    let response = client.request(Service::Rows, Bytes::new()).unwrap();
    (client, server, response)
}

#[tokio::test]
async fn a_slow_server_is_not_given_up_for_an_address_that_only_accepts_connections() {
    let (standby, address) = listen().await;
    let (_client, mut server, response) = ask_silent_server(address).await;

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
    let (_client, _server, response) = ask_silent_server(address).await;

    let (_stream, outcome) = tokio::join!(welcome_client(&other), response.wait());
    assert_eq!(outcome.unwrap_err().0, "the server is silent, and another address answers");
}
