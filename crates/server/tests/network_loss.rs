//! Hosts with two networks, and agents that listen on only one of them: commands and votes use the
//! first address that answers, and another one when it fails.

use crate::support::{cluster_file, run, start_agent, wait_until};

const HOSTS: u8 = 3;

fn address(network: u8, host: u8) -> String {
    format!("127.0.{}.{host}", 10 + network)
}

fn coordinator(network: u8, host: u8) -> String {
    format!("{}:7000", address(network, host))
}

/// Returns whether this many instances are shown as down.
fn are_down(count: u8, coordinators: &str) -> bool {
    let end = format!("= {count}");
    let shown = run(&["state", "-Q", "--coordinator", coordinators]).out;
    shown.lines().any(|line| line.contains("down segments") && line.ends_with(&end))
}

#[test]
fn the_cluster_works_with_one_of_two_networks() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let start = |host, network| start_agent(home, host, &address(network, host));
    // On the second network, so nobody answers at the first address of any agent.
    let mut agents: Vec<_> = (1..=HOSTS).map(|host| start(host, 2)).collect();
    let hosts: Vec<_> = (1..=HOSTS).map(|host| vec![address(1, host), address(2, host)]).collect();
    let file = cluster_file(home, &hosts, Some("h2"));
    wait_until(|| run(&["init", &file, "-a"]).code == Some(0));

    // An instance listens on both of its addresses.
    let all = (1..=2).flat_map(|host| [1, 2].map(|network| coordinator(network, host)));
    let all = all.collect::<Vec<_>>().join(",");
    run(&["kv", "put", "row", "1", "--coordinator", &coordinator(2, 1)]).ok();
    for network in [1, 2] {
        run(&["state", "-p", "--coordinator", &coordinator(network, 1)]).ok();
        let at = (0..3_u8).map(|shard| {
            let direct = format!("{}:{}", address(network, shard + 1), 6000);
            let shard = shard.to_string();
            let ask = ["kv", "count", "--direct", "--content", &shard, "--at", &direct];
            run(&ask).ok().trim().parse::<u32>().unwrap()
        });
        assert_eq!(at.sum::<u32>(), 1, "on network {network}");
    }

    // The third host returns on the first network. The coordinator reaches its agent there, which
    // starts the instances.
    agents.remove(2).kill();
    // A mirror that returned within its grace period would never count as down.
    wait_until(|| are_down(2, &all));
    agents.push(start(3, 1));
    wait_until(|| run(&["recover", "-a", "--coordinator", &all]).code == Some(0));
    assert!(are_down(0, &all));

    // Without the first host and its coordinator, the majority of the voters is on different
    // networks.
    agents.remove(0).kill();
    let activate = ["activate-standby", "-a", "--standby", &coordinator(1, 2)];
    wait_until(|| run(&activate).code == Some(0));
    wait_until(|| {
        run(&["kv", "put", "row", "2", "--coordinator", &coordinator(1, 2)]).code == Some(0)
    });
    assert_eq!(run(&["kv", "get", "row", "--coordinator", &all]).ok().trim(), "2");

    // Stopped, and started again with the cluster file, which lists both addresses of each agent.
    wait_until(|| are_down(2, &all));
    agents.push(start(1, 1));
    wait_until(|| run(&["recover", "-a", "--coordinator", &all]).code == Some(0));
    run(&["stop", "-a", "--coordinator", &all]).ok();
    wait_until(|| run(&["start", "--cluster", &file, "--coordinator", &all]).code == Some(0));
    assert_eq!(run(&["kv", "get", "row", "--coordinator", &all]).ok().trim(), "2");
    run(&["stop", "-a", "--coordinator", &all]).ok();
}
