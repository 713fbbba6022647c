//! Real processes on other addresses than one IPv4 address for each host.

use std::fs;

use outrigger_testkit::eventually;

use crate::support::hosts::Hosts;

const KEYS: &str = "fts_probe_timeout = \"10s\"\nmirroring = \"none\"";

fn edit(cluster: &Hosts, name: &str, changes: &[(&str, &str)]) {
    let text = fs::read_to_string(cluster.path(name)).unwrap();
    let text = changes.iter().fold(text, |text, (from, to)| text.replace(from, to));
    fs::write(cluster.path(name), text).unwrap();
}

fn ip_of(cluster: &Hosts, host: &str) -> String {
    cluster.localize(&format!("{host}:")).replace(':', "")
}

#[test]
#[ignore = "needs IPv6"]
fn a_cluster_works_with_ipv6_alone() {
    let mut cluster = Hosts::new(1, 1, KEYS);
    // All tests share `::1`, so the ports follow from the IPv4 network that this one has reserved.
    let ip = ip_of(&cluster, "sdw1");
    let network: u16 = ip.split('.').nth(2).unwrap().parse().unwrap();
    let [agent, coordinator, primary] = [0, 1, 2].map(|offset| 24_000 + 3 * network + offset);
    let old_agent = format!("{ip}:7070");
    let agent = format!("[::1]:{agent}");
    edit(&cluster, "data/sdw1/etc/agent.toml", &[(&old_agent, &agent)]);

    let ports = [coordinator, primary].map(|port| format!("= {port}"));
    let changes =
        [(&*old_agent, &*agent), (&*ip, "::1"), ("= 7000", &*ports[0]), ("= 6000", &*ports[1])];
    edit(&cluster, "cluster.toml", &changes);
    cluster.start_agent(1);

    let created = cluster.ask("init cluster.toml -a").ok();
    assert!(created.contains(&format!("connect to [::1]:{coordinator}")), "{created}");
    let ask = |line| cluster.ask(&format!("{line} --coordinator '[::1]:{coordinator}'"));
    ask("kv put a 1").ok();
    assert_eq!(ask("kv get a --direct --content 0").ok(), "1\n");

    // Heartbeats that arrive only over TCP would be a finding.
    eventually("the cluster is healthy", || ask("state -e"));
}

#[test]
#[ignore = "slow"]
fn init_waits_for_heartbeats_and_warns_of_an_address_that_sends_none() {
    let mut cluster = Hosts::new(2, 2, KEYS);
    let [ip, own, silent] = ["sdw2", "sdw3", "sdw4"].map(|host| ip_of(&cluster, host));
    let both = format!("[\"{ip}\", \"second.invalid\"]");
    edit(&cluster, "cluster.toml", &[(&format!("[\"{ip}\"]"), &both)]);

    // The coordinator's host looks for the second address where nobody listens.
    for (host, second) in [(1, silent), (2, own)] {
        let dir = cluster.path(&format!("data/sdw{host}/agent"));
        fs::create_dir(&dir).unwrap();
        let known = format!("{{\"second.invalid\": [\"{second}\"]}}");
        fs::write(dir.join("addresses.json"), known).unwrap();
        cluster.start_agent(host);
    }

    let created = cluster.ask("init cluster.toml -a");
    let warning = "warning: no heartbeats from second.invalid:6000";
    assert!(created.err.contains(warning), "{}{}", created.out, created.err);
    assert!(created.ok().contains("up and in sync"));
}
