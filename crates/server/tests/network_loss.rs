//! Hosts with two networks, and agents that listen on only one of them: commands and votes use the
//! first address that answers, and another one when it fails.

use outrigger_testkit::{AGENT_PORT, LoopbackNetwork, PORTS, eventually, write_cluster_file};

use crate::support::hosts::TOLERANT;
use crate::support::{BINARY, agent, run};

const HOSTS: u8 = 3;

/// Returns whether this many instances are shown as down.
fn are_down(count: u8, coordinators: &str) -> bool {
    let end = format!("= {count}");
    let shown = run(&["state", "-Q", "--coordinator", coordinators]).out;
    shown.lines().any(|line| line.contains("down segments") && line.ends_with(&end))
}

#[test]
fn the_cluster_works_with_one_of_two_networks() {
    let home = tempfile::tempdir().unwrap();
    let first = &LoopbackNetwork::reserve(HOSTS, &PORTS).unwrap();
    let second = &LoopbackNetwork::reserve(HOSTS, &PORTS).unwrap();
    let coordinator = |host, network: &LoopbackNetwork| format!("{}:7000", network.address(host));
    let start_agent = |host: u8, network: &LoopbackNetwork| {
        let config = home.path().join(format!("agent{host}.toml"));
        let data_dir = home.path().join(format!("agent{host}"));
        let listen = format!("{}:{AGENT_PORT}", network.address(host));
        std::fs::write(&config, format!("data_dir = {data_dir:?}\nlisten = {listen:?}\n")).unwrap();
        agent(BINARY, &config)
    };

    // The agents are on the second network, so none of them answers at its first address.
    let mut agents: Vec<_> = (0..HOSTS).map(|host| start_agent(host, second)).collect();
    let hosts: Vec<_> =
        (0..HOSTS).map(|host| vec![first.address(host), second.address(host)]).collect();
    let keys = format!("name = 'test'\nsegments_per_host = 1\nsegment_bytes = 1048576\n{TOLERANT}");
    let file = write_cluster_file(home.path(), &hosts, Some("h2"), &keys).unwrap();
    let file = file.to_str().unwrap();
    eventually("the cluster is created", || run(&["init", file, "-a"]));

    // An instance listens on both of its addresses.
    run(&["kv", "put", "row", "1", "--coordinator", &coordinator(0, second)]).ok();
    for network in [first, second] {
        run(&["state", "-p", "--coordinator", &coordinator(0, network)]).ok();
        let counts = (0..HOSTS).map(|shard| {
            let primary = format!("{}:6000", network.address(shard));
            let count =
                ["kv", "count", "--direct", "--content", &shard.to_string(), "--at", &primary];
            run(&count).ok().trim().parse::<u32>().unwrap()
        });
        assert_eq!(counts.sum::<u32>(), 1, "on {network:?}");
    }

    let all =
        [0, 1].map(|host| [coordinator(host, first), coordinator(host, second)]).concat().join(",");
    let ask = |arguments: &[&str]| run(&[arguments, &["--coordinator", &all]].concat());

    // The third host returns on the first network. The coordinator reaches its agent there, which
    // starts the instances.
    agents[2].kill();
    // A mirror that returned within its grace period would never count as down.
    eventually("the instances of the third host are down", || are_down(2, &all));
    agents[2] = start_agent(2, first);
    eventually("the third host is recovered", || ask(&["recover", "-a"]));
    assert!(are_down(0, &all));

    // Without the first host and its coordinator, the majority of the voters is on different
    // networks.
    agents[0].kill();
    let standby = coordinator(1, first);
    eventually("the standby is activated", || {
        run(&["activate-standby", "-a", "--standby", &standby])
    });
    eventually("the standby takes a write", || {
        run(&["kv", "put", "row", "2", "--coordinator", &standby])
    });
    assert_eq!(ask(&["kv", "get", "row"]).ok(), "2\n");

    eventually("the instances of the first host are down", || are_down(2, &all));
    agents[0] = start_agent(0, first);
    eventually("the first host is recovered", || ask(&["recover", "-a"]));

    // The cluster file lists both addresses of each agent, so `start` finds them all.
    ask(&["stop", "-a"]).ok();
    eventually("the cluster starts", || ask(&["start", "--cluster", file]));
    assert_eq!(ask(&["kv", "get", "row"]).ok(), "2\n");
    ask(&["stop", "-a"]).ok();
}
