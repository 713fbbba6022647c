//! Hosts with two networks: commands, votes and clients use the first address that answers, and
//! another one when it fails.

use std::io::Write;
use std::process::{Child, Command, Stdio};

use outrigger_testkit::eventually;

use crate::support::hosts::{Hosts, STANDBY, TOLERANT, Workload};

const HOSTS: u8 = 3;
const FIRST: usize = 0;
const SECOND: usize = 1;

scenarios! {
    the_cluster_works_with_agents_on_one_of_two_networks,
    #[ignore = "needs root"]
    clients_are_served_after_either_network_is_lost,
}

fn the_cluster_works_with_agents_on_one_of_two_networks(workload: Workload) {
    let mut cluster = hosts(workload);
    let coordinator =
        |cluster: &Hosts, host, network| format!("{}:7000", cluster.addresses(host)[network]);

    // The agents are on the second network, so none of them answers at its first address.
    for host in 1..=HOSTS {
        cluster.start_agent_on(host, &[SECOND]);
    }
    cluster.ask_until_ok("init cluster.toml -a");

    // An instance listens on both of its addresses.
    cluster.write(20);
    for network in [FIRST, SECOND] {
        let coordinator = coordinator(&cluster, 1, network);
        cluster.ask(&format!("state -p --coordinator {coordinator}")).ok();
        cluster.assert_all_rows_at(&coordinator);
        assert_primaries_answer_on(&cluster, network);
    }

    // The third host returns on the first network. The coordinator reaches its agent there, which
    // starts the instances.
    cluster.kill_host(3);
    // A mirror that returned within its grace period would never count as down.
    eventually("the instances of the third host are down", || are_down(&cluster, 2));
    cluster.start_agent_on(3, &[FIRST]);
    cluster.ask_until_ok("recover -a");
    assert!(are_down(&cluster, 0));

    // Without the first host and its coordinator, the majority of the voters is on different
    // networks.
    cluster.kill_host(1);
    let standby = coordinator(&cluster, 2, FIRST);
    cluster.ask_until_ok(&format!("activate-standby -a --standby {standby}"));
    cluster.write(20);
    cluster.assert_all_rows_at(&standby);

    eventually("the instances of the first host are down", || are_down(&cluster, 2));
    cluster.start_agent_on(1, &[FIRST]);
    cluster.ask_until_ok("recover -a");

    // The cluster file lists both addresses of each agent, so `start` finds them all.
    cluster.ask("stop -a").ok();
    cluster.ask_until_ok("start --cluster cluster.toml");
    cluster.assert_all_rows();
    cluster.ask("stop -a").ok();
}

fn clients_are_served_after_either_network_is_lost(workload: Workload) {
    let mut cluster = hosts(workload);
    for host in 1..=HOSTS {
        cluster.start_agent_on(host, &[FIRST, SECOND]);
    }
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(20);

    for network in [FIRST, SECOND] {
        cluster.wait_in_sync();
        let _outage = Outage::begin(&cluster, network);
        cluster.write(20);
        cluster.assert_all_rows();

        // No failover has hidden an address that clients cannot reach.
        for shard in 0..HOSTS {
            assert_eq!(cluster.replica(shard.into(), "primary")["dbid"], shard + 2);
            assert_eq!(cluster.in_sync(shard.into()), 2);
        }
    }
}

/// Returns hosts with an address on each of two networks. Nothing runs yet.
fn hosts(workload: Workload) -> Hosts {
    let mut hosts = Hosts::for_workload(workload, HOSTS, HOSTS, "");
    hosts.add_network(HOSTS, &format!("{TOLERANT}\n{STANDBY}"));
    hosts
}

/// Returns whether this many instances are shown as down.
fn are_down(cluster: &Hosts, count: u8) -> bool {
    let end = format!("= {count}");
    let shown = cluster.ask("state -Q").out;
    shown.lines().any(|line| line.contains("down segments") && line.ends_with(&end))
}

/// Checks that the first primaries serve their rows to a client that has only this network.
fn assert_primaries_answer_on(cluster: &Hosts, network: usize) {
    let address = |shard: u8| cluster.addresses(shard + 1).swap_remove(network);
    match cluster.workload {
        Workload::KeyValue => {
            let counts = (0..HOSTS).map(|shard| {
                let at = address(shard);
                let line = format!("kv count --direct --content {shard} --at {at}:6000");
                cluster.ask(&line).ok().trim().parse::<usize>().unwrap()
            });
            assert_eq!(counts.sum::<usize>(), cluster.rows.len());
        }
        Workload::Engine => {
            let client = cluster.counter_client(None);
            for shard in 0..HOSTS {
                let mut addresses = client.primary(shard.into()).addresses;
                addresses.retain(|announced| announced.starts_with(&(address(shard) + ":")));
                let total = client.ask(&addresses, "linearizable").unwrap();
                assert_eq!(total.to_string(), cluster.rows[&shard.to_string()]);
            }
        }
    }
}

/// The silent loss of all packets of one network.
///
/// The rules belong to an `nft` process, which exits when its input closes. So they cannot outlive
/// the test, even if that is killed, and cut off a later cluster that gets the same addresses.
struct Outage(Child);

impl Outage {
    fn begin(cluster: &Hosts, network: usize) -> Self {
        let addresses: Vec<_> =
            (1..=HOSTS).map(|host| cluster.addresses(host).swap_remove(network)).collect();
        let table = format!("inet outrigger-{}", addresses[0]);
        let addresses = addresses.join(", ");
        let script = format!(
            "add table {table} {{ flags owner; }}; \
             add chain {table} input {{ type filter hook input priority 0; }}; \
             add rule {table} input ip saddr {{ {addresses} }} drop; \
             add rule {table} input ip daddr {{ {addresses} }} drop"
        );

        let mut command = Command::new("nft");
        let mut nft =
            command.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        writeln!(nft.stdin.as_mut().unwrap(), "{script}").unwrap();
        eventually("the packets are dropped", || {
            cluster.shell(&format!("nft list table {table} | grep daddr"))
        });
        Self(nft)
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        // `wait` closes the input first.
        self.0.wait().unwrap();
    }
}
