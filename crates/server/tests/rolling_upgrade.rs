//! Real processes of two releases in one cluster.
//!
//! `OUTRIGGER_PREVIOUS` is the directory of an earlier build; `.ci/soak` compiles one. Without it,
//! both programs have the same code. The earlier one is stamped as release 0.0.0 in either case.

use outrigger_testkit::eventually;

use crate::support::BINARY;
use crate::support::hosts::Hosts;

const CURRENT: &str = env!("CARGO_PKG_VERSION");

/// Returns how many processes of the cluster report the current release, once all of them answer.
fn upgraded(cluster: &Hosts) -> usize {
    cluster.ask_until_ok("version");
    let listed = cluster.ask("version --json").json().remove(0);
    let processes = listed["processes"].as_array().unwrap();
    processes.iter().skip(1).filter(|process| process["release"] == CURRENT).count()
}

#[test]
#[ignore = "slow"]
fn two_releases_work_together_and_a_downgrade_is_refused() {
    let standby = "standby = { host = 'sdw2', data_dir = '/data/sdw2/standby' }";
    let mut cluster = Hosts::new(3, 3, &format!("{standby}\nfts_probe_timeout = \"10s\""));
    let previous = std::env::var("OUTRIGGER_PREVIOUS")
        .map_or_else(|_| BINARY.to_owned(), |directory| format!("{directory}/outrigger"));
    let stamp = r"s/(outrigger release )[0-9]\.[0-9]\.[0-9]/\10.0.0/g";
    cluster.shell(&format!("LC_ALL=C sed -E '{stamp}' {previous} > old && chmod +x old")).ok();
    for host in 1..=3 {
        cluster.shell(&format!("ln old program{host}")).ok();
        cluster.start_agent_from(host, &cluster.path(&format!("program{host}")));
    }
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(50);
    assert_eq!(upgraded(&cluster), 0);

    // New instances under an old agent, then a new coordinator beside an old standby.
    for (host, processes) in [(3, 2), (1, 5)] {
        cluster.shell(&format!("ln -sf {BINARY} program{host}")).ok();
        cluster.ask("recover -a").ok();
        cluster.ask(&format!("restart --host sdw{host} -a")).ok();
        assert_eq!(upgraded(&cluster), processes);
        cluster.write(50);
    }

    // A failover from the old release to the new one, then a new agent.
    cluster.kill_host(2);
    cluster.write(50);
    cluster.start_agent(2);
    assert_eq!(upgraded(&cluster), 9);
    cluster.ask("recover -a").ok();
    cluster.assert_all_rows();

    cluster.kill_host(2);
    for (verb, file) in [("agent", "etc/agent.toml"), ("instance", "agent/instances/3.toml")] {
        let error =
            cluster.shell(&format!("timeout 60 ./old {verb} --config data/sdw2/{file}")).error(2);
        assert!(error.contains(CURRENT) && error.contains("0.0.0"), "{error}");
    }
}

#[test]
#[ignore = "slow"]
fn a_coordinator_logs_its_last_events_before_it_stops() {
    let cluster = Hosts::cluster(2, 2, "fts_probe_timeout = \"10s\"\nreplica_grace = \"1s\"");
    let files = "data/sdw1/agent/instances/1";
    cluster.ask(&format!("switchover --content 1 -a && kill $(cut -d' ' -f1 {files}.pid)")).ok();
    eventually("the switchover is logged", || {
        cluster.shell(&format!("grep 'over from dbid 3' {files}.log"))
    });
}
