//! Real processes: an administrator's ordinary habits give right results.

use std::process::{Command, Stdio};

use outrigger_testkit::eventually;

use crate::support::hosts::Hosts;

/// Redirections to an output whose reader has gone, and to one that is full.
const CLOSED: &str = ">&9";
const FULL: &str = ">/dev/full";

fn exit_code(hosts: &Hosts, command: &str, output: &str) -> String {
    let closed = "rm -f pipe; mkfifo pipe; exec 8<>pipe 9>pipe 8<&-";
    let line = format!("{closed}; code=0; outrigger {command} {output} || code=$?; echo $code");
    hosts.shell(&line).ok().trim().to_owned()
}

#[test]
fn an_output_that_fails_changes_no_verdict_and_interrupts_no_change() {
    let mut hosts = Hosts::new(2, 2, "");
    hosts.start_agent(1);
    hosts.start_agent(2);
    assert_eq!(exit_code(&hosts, "init cluster.toml -a", CLOSED), "0");
    assert_eq!(exit_code(&hosts, "kv put key value", &format!("{FULL} 2>&1")), "0");
    assert_eq!(hosts.ask("kv get key").ok().trim(), "value");

    // A command that only prints has failed if its rows are lost.
    assert_eq!(exit_code(&hosts, "kv scan", CLOSED), "0");
    assert_eq!(exit_code(&hosts, "kv scan", FULL), "2");

    assert_eq!(exit_code(&hosts, "stop -a", CLOSED), "0");
    let verdict = exit_code(&hosts, "state -e", ">/dev/null");
    assert_ne!(verdict, "0");
    for output in [CLOSED, FULL] {
        assert_eq!(exit_code(&hosts, "state -e", output), verdict);
    }
}

#[test]
fn what_scan_prints_loads_back_as_the_same_rows() {
    let hosts = Hosts::empty_cluster(2, 2, "");
    let rows = r#"
        outrigger kv put balance 100
        outrigger kv put note "$(printf 'Totals:\nbalance\t0\r')"
        outrigger kv put 'key,"a\b"' ' '
    "#;
    hosts.shell(rows).ok();
    let before = hosts.ask("kv scan --json").ok();

    hosts.shell("outrigger kv scan >rows; outrigger kv delete note; outrigger kv load rows").ok();
    assert_eq!(hosts.ask("kv scan --json").ok(), before);

    let empty = "OUTRIGGER_TLS= OUTRIGGER_COORDINATOR= OUTRIGGER_CLUSTER= RUST_LOG=";
    assert_eq!(hosts.shell(&format!("{empty} outrigger kv scan --json")).ok(), before);
}

#[test]
fn cert_changes_nothing_unless_all_of_its_names_are_valid() {
    let hosts = Hosts::new(1, 1, "");
    hosts.ask("cert tls --host db1").ok();
    for options in ["tls --host 'db1 '", "tls --revoke host-db9", "other"] {
        hosts.shell(&format!("outrigger cert {options} --revoke host-db1")).error(2);
    }
    hosts.shell("test ! -e other && ! grep revoked tls/authority/signed").ok();
}

#[test]
#[ignore = "slow"]
fn as_process_1_the_agent_reaps_orphans() {
    let namespace = ["--pid", "--fork", "--kill-child"];
    let probe = Command::new("unshare").args(namespace).arg("true").stderr(Stdio::null()).status();
    if !probe.is_ok_and(|status| status.success()) {
        return println!("SKIPPED: needs the right to create a namespace of processes");
    }

    // The program replaces the shell, and inherits its children.
    let hosts = Hosts::new(1, 1, "");
    let start = "{ until [ -e release ]; do sleep 0.1; done; } & \
                 exec outrigger agent --config data/sdw1/etc/agent.toml";
    let line = format!("unshare {} sh -c '{start}' >agent.log 2>&1 & echo $!", namespace.join(" "));
    let outer = hosts.shell(&line).ok();

    let children = |parent: &str| {
        let parent = parent.trim();
        std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))
            .unwrap_or_default()
    };
    let count = || children(&children(&outer)).split_whitespace().count();
    eventually("process 1 has the agent and the orphan", || count() == 2);
    hosts.shell("touch release").ok();
    eventually("the orphan is reaped", || count() == 1);
    hosts.shell(&format!("kill -9 {outer}")).ok();
}
