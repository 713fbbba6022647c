//! What administrators are told when something fails: the reason, and the next command.

use outrigger_testkit::eventually;
use serde_json::Value;

use crate::support::hosts::Hosts;

const KEYS: &str = "fts_probe_timeout = \"10s\"\nreplica_grace = \"1s\"\n\
                    standby = { host = \"sdw2\", data_dir = \"/data/sdw2/standby\" }";
const COORDINATOR_LOG: &str = "data/sdw1/agent/instances/1.log";

/// Waits for a finding of `state -e` that has this text under this key.
fn finding(cluster: &Hosts, key: &str, text: &str) -> Value {
    eventually(&format!("a finding has {text:?} under {key:?}"), || {
        let page: Value =
            serde_json::from_str(&cluster.ask("state -e --json").out).unwrap_or_default();
        let mut findings = page["findings"].as_array().into_iter().flatten();
        findings.find(|finding| finding[key].to_string().contains(text)).cloned()
    })
}

/// Waits for a warning with this text in a log, and checks that there is only one.
fn assert_one_warning(cluster: &Hosts, log: &str, text: &str) {
    let count = || {
        let lines = std::fs::read_to_string(cluster.path(log)).unwrap();
        lines.lines().filter(|line| line.contains("WARN") && line.contains(text)).count()
    };
    eventually(&format!("{log} warns of {text:?}"), || count() > 0);
    assert_eq!(count(), 1, "{log}: {text}");
}

#[track_caller]
fn assert_says(output: &(impl ToString + ?Sized), text: &str) {
    assert!(output.to_string().contains(text), "no {text:?} in: {}", output.to_string());
}

#[test]
#[ignore = "slow"]
fn a_failover_is_explained_by_the_logs_the_history_and_the_state() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    let line = "cat /proc/$(cut -d' ' -f1 data/sdw2/agent/instances/3.pid)/cmdline";
    assert!(!cluster.shell(line).ok().contains("--init"));
    cluster.expect_refusal("recover --content 99 -a", "there is no content 99");
    cluster.expect_refusal("recover -p sdw9 -a", "there is no host");
    cluster.expect_refusal("stop </dev/null", "nothing was done");
    cluster.expect_refusal(
        "config --coordinator sdw3:7000,sdw3:7070,sdw3:1",
        "failed: it is an agent",
    );
    assert_says(&cluster.ask("kv get nosuch").error(1), "no row \"nosuch\"");

    cluster.kill(3);
    let failover = "content 1: failover from dbid 3 (sdw2:6000) to dbid 6 (sdw3:8000): ";
    let logs = [COORDINATOR_LOG, "data/sdw2/etc/agent.log", "data/sdw3/etc/agent.log"];
    for log in logs {
        assert_one_warning(&cluster, log, failover);
        assert_one_warning(&cluster, log, "dbid 3 (sdw2:6000) left the in-sync set: ");
    }
    eventually("the history has the failover", || {
        cluster.ask("catalog gp_configuration_history").ok().contains(failover)
    });

    // The cause is still known when the agent has started the process again.
    let out = finding(&cluster, "what", "runs, but takes no part in replication");
    assert_says(&out["where"], "dbid 3 (sdw2:6000)");
    assert_says(&out["since"], " ago)");
    assert_says(&out["why"], "signal 9");
    assert_eq!(out["next"], "`outrigger recover`");
    assert_says(&cluster.ask("start").ok(), "Next  = `outrigger recover`");
    let has_colours =
        |env| cluster.shell(&format!("{env} outrigger state -e")).out.contains('\x1b');
    assert!(has_colours("NO_COLOR= CLICOLOR_FORCE=1"));
    assert!(!has_colours("CLICOLOR_FORCE="));
    assert!(!has_colours("NO_COLOR=1 CLICOLOR_FORCE=1"));
    assert_says(&cluster.ask("recover -r -a").out, "are not in sync; run `outrigger");

    cluster.ask("recover -a").ok();
    for log in logs {
        assert_one_warning(&cluster, log, "dbid 3 (sdw2:6000) is back in the in-sync set");
    }

    cluster.kill_host(3);
    assert_says(&finding(&cluster, "where", "host sdw3")["next"], "start outrigger-agent");
    assert_eq!(cluster.state().unwrap()["primaries"]["processes_found"], 2);
    assert_says(&finding(&cluster, "what", "host sdw3 does not answer")["where"], "dbid 4");
    assert_says(
        &finding(&cluster, "effects", "contents 1 and 2 have only one copy"),
        "agents vote",
    );
    assert_says(&cluster.ask("recover -a --timeout 1").out, "the agent of sdw3");
}

#[test]
#[ignore = "slow"]
fn the_reason_of_a_process_that_cannot_start_reaches_the_command() {
    let mut cluster = Hosts::new(3, 3, KEYS);
    for host in 1..=3 {
        cluster.start_agent(host);
    }
    let dirs = ["data/sdw1/coordinator", "data/sdw2/standby"];
    for (dir, (code, who)) in dirs.into_iter().zip([(2, "on sdw1"), (1, "dbid 8 (sdw2:7000)")]) {
        std::fs::create_dir_all(cluster.path(dir)).unwrap();
        let _lock = outrigger_wal::internals::disk::DirLock::acquire(&cluster.path(dir)).unwrap();
        let error = cluster.ask("init cluster.toml -a --timeout 30").error(code);
        assert_says(&error, who);
        assert_says(&error, "in use by process");
    }
    cluster.wait_in_sync();

    cluster.ask("stop -a").ok();
    cluster.expect_refusal("init cluster.toml -a", "exists already, and is stopped");
    assert_says(&cluster.ask("state").out, "was stopped; start it with `outrigger start --agent");

    cluster.shell("mv data/sdw1/coordinator away").ok();
    eventually("`start` names the missing directory", || {
        let error = cluster.ask("start --cluster cluster.toml --timeout 0.5").err;
        error.contains("(dbid 1 on sdw1) is down") && error.contains("sdw1/coordinator")
    });
    cluster.shell("mv -T away data/sdw1/coordinator").ok();
    for host in 2..=3 {
        cluster.kill_host(host);
    }
    let start = "start --agent sdw1:7070 --timeout 0.5";
    eventually("`start` names the missing voters", || {
        cluster.ask(start).err.contains("needs 2 of 3 voting agents")
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_coordinator_and_its_return_are_explained() {
    let mut cluster = Hosts::cluster(3, 3, KEYS);
    cluster.kill_host(2);
    cluster.ask("config --set fts_probe_interval=90ms --timeout 60").ok();
    cluster.kill_host(1);
    cluster.start_agent(2);
    let activate = cluster.localize("standby activate --standby sdw2:7000");
    eventually("the error suggests the activation", || {
        cluster.ask("config").error(2).contains(&activate)
    });
    cluster.expect_refusal("top", &activate);
    let shown = cluster.ask("state").out;
    assert_says(&shown, "start the agent of sdw1");
    assert_says(&shown, "sdw3");

    cluster.expect_refusal(&format!("{activate} -a"), "standby activate --lost sdw1");
    cluster.ask("standby activate --lost sdw1 -a").ok();
    cluster.start_agent(1);
    assert_says(&finding(&cluster, "what", "has returned")["next"], "outrigger recover");
}

#[test]
#[ignore = "slow"]
fn a_coordinator_reports_its_failed_disk_before_a_failover_is_due() {
    let cluster = Hosts::cluster(3, 3, KEYS);
    cluster.shell("cd data/sdw1/coordinator && rm probe && mkdir probe").ok();
    cluster.kill(1);

    let failure = finding(&cluster, "what", "the coordinator's disk accepts no writes");
    assert_says(&failure["where"], "data/sdw1/coordinator");
    finding(&cluster, "next", &cluster.localize("standby activate --standby sdw2:7000"));
    assert_one_warning(&cluster, "data/sdw3/etc/agent.log", "(sdw1:7000), accepts no writes");

    cluster.shell("rmdir data/sdw1/coordinator/probe").ok();
    cluster.wait_in_sync();
}
