//! Tests of nodes that are a round trip of 400 ms apart.

use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::internals::voters::{PaxosRequest, VoterRequest};
use outrigger_testkit::{TIMEOUT, eventually_async};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Counters, Group, add, wait_for_ready};
use crate::Readiness;
use crate::group::storage::directory;
use crate::group::{Node, NodeConfig, NodeRole};
use crate::identity::dev_ca::{CertificateAuthority, Subject};
use crate::node_core::Request;
use crate::voter_client::{VOTE_TIMEOUT, VoterConnection};

const ROUND_TRIP: Duration = Duration::from_millis(400);

/// Passes the connections to `port` on to `target`, as a long link would. While nobody listens
/// there they stay silent, like those to a host that is off.
async fn run_long_link(port: TcpListener, target: String) {
    while let Ok((near, _)) = port.accept().await {
        let target = target.clone();
        tokio::spawn(async move {
            // The handshake of TCP.
            sleep(ROUND_TRIP).await;
            let Ok(far) = TcpStream::connect(target).await else {
                return sleep(25 * ROUND_TRIP).await;
            };

            let (from_near, to_near) = near.into_split();
            let (from_far, to_far) = far.into_split();
            tokio::join!(delay(from_near, to_far), delay(from_far, to_near));
        });
    }
}

async fn delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    to.as_ref().set_nodelay(true).ok();
    let (sender, mut in_flight) = unbounded_channel();
    tokio::spawn(async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            sender.send((Instant::now() + ROUND_TRIP / 2, buffer[..len].to_vec())).ok();
        }
    });

    while let Some((arrival, bytes)) = in_flight.recv().await {
        sleep_until(arrival).await;
        to.write_all(&bytes).await.ok();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn distant_nodes_start_switch_over_fail_over_and_replace_a_disk() {
    let group = Group::new(6);
    let (peers, hidden) = group.peers.split_at(3);
    for (address, target) in peers.iter().zip(hidden) {
        tokio::spawn(run_long_link(TcpListener::bind(address).await.unwrap(), target.clone()));
    }

    let authority = CertificateAuthority::open(&group.dir.path().join("tls")).unwrap();
    let host = authority.sign(&Subject::Host("h1".to_owned()), 2).unwrap();
    let dir = |at: usize| group.dir.path().join(at.to_string());
    let open = async |at: usize| {
        let config = NodeConfig::new(dir(at), &peers[at], peers)
            .with_listen(&hidden[at])
            .with_tls(&host)
            .with_takeover(5 * ROUND_TRIP)
            .with_write_timeout(Duration::from_secs(60));
        Node::<Counters>::open(config).await.unwrap()
    };

    let (first, second, third) = tokio::join!(open(0), open(1), open(2));
    first.init().await.unwrap();
    tokio::join!(wait_for_ready(&first), wait_for_ready(&second), wait_for_ready(&third));
    assert_eq!(third.write_once(1, 1, add("a")).await, Ok(1));
    second.switch_over(&peers[1]).await.unwrap();

    // The primary is lost, and one of the two others has to start without it.
    third.shutdown().await.unwrap();
    second.shared.local.inbox.request(Request::Close).await;
    let third = open(2).await;
    assert_eq!(third.write_once(1, 2, add("a")).await, Ok(2));

    std::fs::remove_dir_all(dir(1)).unwrap();
    let second = open(1).await;
    wait_for_ready(&second).await;
    eventually_async("every node reports that it is ready", async || {
        let members = second.members().await;
        members.iter().any(|member| member.role == Some(NodeRole::Primary))
            && members.iter().all(|member| member.readiness == Some(Readiness::Ready))
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn requests_that_have_piled_up_do_not_keep_a_distant_voter_out_after_its_silence() {
    let group = Group::new(2);
    let node = group.open_with(0, &group.peers[..1]).await;
    wait_for_ready(&node).await;

    let local = &node.shared.local;
    let vote = local.vote.acceptor().unwrap();
    let identity = directory::identity(&local.config, vote.cluster(), local.instance);
    let request = VoterRequest {
        cluster: vote.cluster(),
        voter: vote.id(),
        from: local.instance,
        op: 0,
        request: PaxosRequest::Read,
    };

    let silent_port = TcpListener::bind(&group.peers[1]).await.unwrap();
    let voter = Arc::new(VoterConnection::new(identity, None, group.peers[1..].to_vec()));
    let (sender, mut replies) = unbounded_channel();
    tokio::spawn(async move {
        loop {
            let voter = Arc::clone(&voter);
            let request = request.clone();
            let sender = sender.clone();
            tokio::spawn(async move { sender.send(voter.ask(&request, VOTE_TIMEOUT).await).ok() });
            sleep(ROUND_TRIP / 2).await;
        }
    });
    assert_eq!(replies.recv().await, Some(None));

    tokio::spawn(run_long_link(silent_port, group.peers[0].clone()));
    let answered = async { while replies.recv().await == Some(None) {} };
    timeout(TIMEOUT, answered).await.expect("the voter answers");
}
