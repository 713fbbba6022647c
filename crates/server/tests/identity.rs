//! Real processes are not mistaken for each other: connections name whom they want, and copies of
//! a cluster's machines leave it alone.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::AgentRequest;
use outrigger_cluster::internals::admin::{Request, Task};
use outrigger_net::Role;
use outrigger_net::internals::rpc::{Call, RpcClient, RpcConnection, RpcError, RpcTarget, Service};
use outrigger_testkit::{LoopbackNetwork, PORTS, Process, eventually};
use outrigger_wal::{ClusterId, InstanceId, ShardId};

use crate::backup_book::{ARCHIVED, site, wait_archived};
use crate::support::hosts::{Hosts, PATIENT, STANDBY};
use crate::support::runbook::situation;
use crate::support::{BINARY, agent};

const PRODUCTION: &str = "--coordinator sdw1:7000";

fn production() -> Hosts {
    Hosts::cluster(3, 3, &format!("{PATIENT}\n{STANDBY}"))
}

fn nameless(cluster: &Hosts, address: &str, shard: i32, role: Role) -> RpcTarget {
    RpcTarget {
        addresses: vec![cluster.localize(address)],
        cluster: ClusterId::default(),
        shard: ShardId(shard),
        instance: InstanceId::default(),
        role,
    }
}

fn encoded(request: &impl Call) -> (Service, Bytes) {
    (request.service(), request.encode().unwrap())
}

async fn ask(connection: &RpcConnection, request: &(Service, Bytes)) -> Result<Bytes, RpcError> {
    let answer = connection.request(request.0, request.1.clone())?.wait();
    tokio::time::timeout(Duration::from_secs(60), answer).await.expect("an answer or a refusal")
}

#[tokio::test]
#[ignore = "slow"]
async fn every_listener_serves_only_connections_that_name_it() {
    let cluster = production();
    let agent = encoded(&AgentRequest::LogEvent { text: "hello".to_owned() });
    let rows = outrigger_kv::internals::Request::Status { shard: Some(ShardId(0)) };
    let rows = (Service::Rows, rows.encode().unwrap());
    let listeners = [
        ("sdw3:7070", -1, Role::Operator, agent),
        ("sdw1:7000", -1, Role::Operator, encoded(&Request::Submit(Task::Rebalance))),
        ("sdw1:7000", -1, Role::Client, rows.clone()),
        ("sdw1:6000", 0, Role::Client, rows),
        // A standby serves nothing else.
        ("sdw2:7000", -1, Role::Operator, encoded(&Request::Activate)),
    ];

    let mut served = Vec::new();
    for (address, shard, role, body) in listeners {
        let target = nameless(&cluster, address, shard, role);
        let named = RpcClient::new(None).connect(&target).await.unwrap();
        let own = named.cluster();
        let other = ClusterId(7);
        let this = named.instance();
        let another = InstanceId(7);
        let no_cluster = target.cluster;
        let nobody = target.instance;
        let mistakes = [(other, this), (own, another), (no_cluster, this), (own, nobody)];

        for (cluster, instance) in mistakes {
            let target = RpcTarget { cluster, instance, ..target.clone() };
            if let Ok(connection) = RpcConnection::connect(&target, None).await
                && ask(&connection, &body).await.is_ok()
            {
                served.push(target);
            }
        }

        if RpcClient::new(None).for_cluster(other).connect(&target).await.is_ok() {
            served.push(target);
        }

        // The request itself is valid, and the refusals have not disturbed the process.
        ask(&named, &body).await.unwrap();
    }

    assert_eq!(served, []);
    cluster.assert_all_rows();
}

/// Boots copies of the agents' directories at other addresses, which `copy.toml` lists.
fn boot_copies(cluster: &Hosts) -> (LoopbackNetwork, Vec<Process>) {
    let network = LoopbackNetwork::reserve(3, &PORTS).unwrap();
    let mut file = std::fs::read_to_string(cluster.path("cluster.toml")).unwrap();
    let mut agents = Vec::new();
    for host in 1..=3 {
        let old = cluster.localize(&format!("sdw{host}:")).replace(':', "");
        let new = network.address(host - 1);
        file = file.replace(&old, &new.to_string());

        // The copy is repeated if the agent has replaced a file meanwhile.
        let copy = format!("rm -rf copy{host} && cp -a data/sdw{host}/agent copy{host}");
        eventually("the agent's directory is copied", || cluster.shell(&copy));
        cluster.shell(&format!("rm copy{host}/instances/*")).ok();

        let dir = cluster.path(&format!("copy{host}"));
        let config = cluster.path("agent.toml");
        let text = format!("data_dir = '{}'\nlisten = '{new}:7070'\n", dir.display());
        std::fs::write(&config, text).unwrap();
        agents.push(agent(BINARY, &config));
    }

    std::fs::write(cluster.path("copy.toml"), file).unwrap();
    (network, agents)
}

#[test]
#[ignore = "slow"]
fn copies_start_no_process_and_say_why() {
    let cluster = production();
    let (network, _copies) = boot_copies(&cluster);
    let copy = format!("--cluster copy.toml --coordinator {}:7000", network.address(0));
    let state = cluster.ask(&format!("state {copy}")).out;
    assert!(state.contains("this machine is quarantined from the cluster"), "{state}");

    cluster.expect_refusal(&format!("start {copy} --timeout 1"), "is quarantined");
    cluster.expect_refusal(&format!("standby activate {copy} -a --lost"), "is quarantined");
    assert_eq!(cluster.shell("ls copy?/instances/*.log").out, "");
}

#[test]
#[ignore = "slow"]
fn no_command_for_copies_takes_the_place_of_a_cluster_that_runs() {
    let mut cluster = production();
    let before = cluster.state().unwrap();
    let (_network, _copies) = boot_copies(&cluster);
    let readdress = "start --cluster copy.toml --readdress --timeout 10";
    cluster.expect_refusal(readdress, "still answers at its old address");
    cluster.expect_refusal("start --cluster cluster.toml --new-id", "is not a copy");

    // The copies have kept the addresses of a second network, which lead to production from here.
    let file = |name: &str| std::fs::read_to_string(cluster.path(name)).unwrap();
    let copy = file("copy.toml");
    let original = file("cluster.toml");
    let with_both = |(new, old): (&str, &str)| match (
        new.strip_prefix("agent = "),
        old.strip_prefix("agent = "),
    ) {
        (Some(new), Some(old)) => format!("agent = [{new}, {old}]\n"),
        _ => format!("{new}\n"),
    };

    let shared: String = copy.lines().zip(original.lines()).map(with_both).collect();
    std::fs::write(cluster.path("shared.toml"), shared).unwrap();
    cluster.expect_refusal("start --cluster shared.toml --new-id -a", "of the original");
    cluster.expect_refusal(
        &format!("{PRODUCTION} restart --cluster shared.toml -a"),
        "is quarantined",
    );

    for command in ["state", "start", "restart -a", "restart --content 0 -a", "recover -a"] {
        cluster.expect_refusal(
            &format!("{PRODUCTION} {command} --cluster copy.toml"),
            "is quarantined",
        );
    }

    cluster.write(20);
    cluster.wait_in_sync();
    assert_eq!(cluster.state().unwrap()["cluster"], before["cluster"]);
}

#[test]
#[ignore = "slow"]
fn the_file_of_another_cluster_changes_nothing_in_production() {
    let mut cluster = production();
    let mut test = Hosts::new(3, 3, &format!("{PATIENT}\n{STANDBY}"));
    let file = test.path("cluster.toml").display().to_string();
    let commands = ["restart -a --cluster", "add-mirrors -a --cluster", "expand -a"];
    for command in commands {
        cluster.expect_refusal(&format!("{PRODUCTION} {command} {file}"), "none of the agents");
    }
    for host in 1..=3 {
        test.start_agent(host);
    }

    // One address of production was left in the file.
    let own = test.localize("sdw3:");
    let foreign = cluster.localize("sdw3:");
    let own = own.trim_end_matches(':');
    let foreign = foreign.trim_end_matches(':');
    test.shell(&format!("sed s/{own}/{foreign}/ cluster.toml > mixed.toml")).ok();
    test.expect_refusal("init mixed.toml -a --timeout 10", "belongs to cluster");

    test.ask("init cluster.toml -a").ok();
    cluster
        .expect_refusal(&format!("{PRODUCTION} restart -a --cluster {file}"), "belongs to cluster");
    // The environment still names production.
    cluster.ask(&format!("stop -a --cluster {file}")).ok();
    assert!(test.state().is_none());
    cluster.write(20);
    cluster.wait_in_sync();
}

/// Sockets at the addresses that a cluster has left.
struct OldAddresses(Vec<(TcpListener, UdpSocket)>);

impl OldAddresses {
    fn watch(old: &LoopbackNetwork) -> Self {
        let at = |host| [7070, 7000, 6000, 8000].map(|port| (old.address(host), port));
        let bind = |at: (String, u16)| {
            // The kernel closes the sockets of a killed process in the background.
            eventually("the old address is free", || {
                TcpListener::bind(&at).ok().zip(UdpSocket::bind(&at).ok())
            })
        };
        Self((0..3).flat_map(at).map(bind).collect())
    }

    fn assert_untouched(&self) {
        for (listener, socket) in &self.0 {
            listener.set_nonblocking(true).unwrap();
            socket.set_nonblocking(true).unwrap();
            assert!(listener.accept().is_err(), "{listener:?} was dialled");
            assert!(socket.recv(&mut [0; 512]).is_err(), "{socket:?} got a datagram");
        }
    }
}

#[test]
#[ignore = "slow"]
fn copies_become_a_cluster_that_touches_neither_the_original_nor_its_archive() {
    let shared = tempfile::tempdir().unwrap();
    let keys = format!("{ARCHIVED}\n{STANDBY}");
    let mut cluster = site(&shared, 3, 3, &keys);
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(200);
    wait_archived(&cluster);
    let original = cluster.state().unwrap()["cluster"].clone();

    // The directories of hosts that crashed are what disk snapshots of them would hold.
    for host in 1..=3 {
        cluster.kill_host(host);
    }
    let old = cluster.renumber(3, &format!("{PATIENT}\n{keys}"));
    cluster.shell("cp cluster.toml copy.toml").ok();
    let list = "find /backups/ -type f -printf '%p %s %T@\\n' | sort";
    let archive = cluster.shell(list).ok();
    let old_addresses = OldAddresses::watch(&old);
    for host in 1..=3 {
        cluster.start_agent(host);
    }

    cluster.expect_refusal("start --cluster copy.toml --new-id", "use -a");
    let mut copy = situation("Copy a cluster");
    copy.run(&mut cluster, "--new-id");
    copy.run(&mut cluster, "recover -a");
    cluster.ask_until_ok("recover -r -a");
    cluster.wait_in_sync();
    copy.run(&mut cluster, "state");
    cluster.write(20);
    let state = cluster.state().unwrap();
    assert_ne!(state["cluster"], original);
    assert!(state["archive"].is_null(), "{state}");

    // The standby and the voters belong to the new cluster, too.
    cluster.fail_over_to_standby();
    cluster.assert_all_rows();
    old_addresses.assert_untouched();
    assert_eq!(cluster.shell(list).ok(), archive);
}
