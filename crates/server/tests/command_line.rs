//! What all commands share: naming a cluster, dry runs, JSON, and their trace in the history.

use outrigger_testkit::CommandResult;
use rustix::process::Signal;
use serde_json::json;

use crate::support::hosts::{Hosts, PATIENT};

/// Runs a command without addresses in its environment.
fn bare(cluster: &Hosts, line: &str) -> CommandResult {
    cluster.shell(&format!("env -u OUTRIGGER_COORDINATOR outrigger {line}"))
}

/// Returns the entries of the history that name an administrator.
fn requests(cluster: &Hosts) -> Vec<String> {
    let history = cluster.ask("catalog gp_configuration_history").ok();
    history.lines().filter(|line| line.contains(" asked to ")).map(str::to_owned).collect()
}

#[test]
#[ignore = "slow"]
fn a_cluster_is_named_once_and_only_real_changes_reach_it() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    assert_eq!(bare(&cluster, "kv put a 1 --json").json()[0]["committed"], true);
    dry_runs_name_the_cluster_and_change_nothing(&cluster);
    for read in ["kv get a --json", "kv scan --json"] {
        assert_eq!(bare(&cluster, read).json(), [json!({ "key": "a", "value": "1" })]);
    }

    let changed = cluster.ask("config --set recovery_stall=9s").ok();
    assert!(changed.contains("recovery_stall") && !changed.contains("mirroring"), "{changed}");

    let settings = cluster.ask("config").ok();
    let settings = settings.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(settings.contains("mirroring group"));
    assert!(settings.contains("max_connections 32"));
    cluster.ask("remove-host nosuch -a").error(2);
    let user = cluster.shell("printf %s $(id -un)@$(uname -n)").ok();
    let last = requests(&cluster).pop().unwrap();
    assert!(last.ends_with(&format!(" {user:.64} asked to set recovery_stall to 9s")), "{last}");

    init_keeps_the_context_of_a_namesake(&cluster);
    contexts_follow_the_cluster(&cluster);
}

fn dry_runs_name_the_cluster_and_change_nothing(cluster: &Hosts) {
    let before = requests(cluster);
    for line in [
        "stop -a",
        "start",
        "restart -a",
        "switchover --content 0",
        "promote --content 0",
        "expand cluster.toml",
        "standby init --host sdw2",
        "config --set recovery_stall=9s",
        "votes --take sdw2",
        "backup configure --archive file:///data/archive",
        "backup create point",
        "kv put a 2",
        "kv delete a",
        "context delete runbook",
    ] {
        let plan = cluster.ask(&format!("{line} --dry-run")).ok();
        assert!(
            plan.starts_with("cluster runbook\n") && plan.contains("dry run"),
            "{line}: {plan}"
        );
    }

    assert_eq!(cluster.ask("stop --dry-run --json").json()[0]["cluster"], "runbook");
    cluster.ask("cert tls --client app --dry-run").ok();
    assert!(!cluster.path("tls").exists());
    assert!(!cluster.path("data/archive").exists());
    assert_eq!(requests(cluster), before);
}

fn init_keeps_the_context_of_a_namesake(cluster: &Hosts) {
    let [other, own] =
        ["runbook", "runbook-2"].map(|name| cluster.path(&format!("config/outrigger/{name}.toml")));
    let saved = std::fs::read_to_string(&other).unwrap();
    let namesake = saved.replace(&cluster.localize("sdw1:7000"), "127.0.0.1:1");
    std::fs::write(&other, &namesake).unwrap();
    assert!(bare(cluster, "init cluster.toml -a").ok().contains("context is runbook-2"));
    assert_eq!(std::fs::read_to_string(&other).unwrap(), namesake);

    std::fs::write(&own, "corrupt").unwrap();
    assert!(bare(cluster, "state").err.contains("runbook-2.toml"));
    std::fs::remove_file(own).unwrap();
}

fn contexts_follow_the_cluster(cluster: &Hosts) {
    bare(cluster, "context delete runbook").ok();
    cluster.expect_refusal("state --cluster runbook", "nor a saved context");
    assert_eq!(bare(cluster, "kv count --json --cluster cluster.toml").json()[0]["count"], 1);

    bare(cluster, "context save mine --coordinator sdw1:7000").ok();
    cluster
        .shell("OUTRIGGER_COORDINATOR=127.0.0.1:1 OUTRIGGER_CLUSTER=mine outrigger kv get a")
        .ok();
    bare(cluster, "standby init --host sdw2 -a").ok();

    let addresses = cluster.localize("sdw1:7000,sdw2:7000");
    let expected = json!([{ "name": "mine", "current": true, "addresses": addresses }]);
    assert_eq!(bare(cluster, "context list --json").json()[0]["contexts"], expected);

    let plan = bare(cluster, "standby activate --dry-run").ok();
    assert!(plan.contains(&cluster.localize("at sdw2:7000")), "{plan}");
}

/// The advice after a failed `init` of a second cluster once led to production.
#[test]
fn a_suggested_command_names_the_cluster_unless_no_other_could_be_meant() {
    let cluster = Hosts::new(1, 1, "mirroring = 'none'");
    let suggests = |line: &str, command: &str| {
        let error = bare(&cluster, line).error(2);
        assert!(error.contains(&format!("`outrigger {command}`")), "{line}: {error}");
    };
    let save = |name: &str, address: &str| {
        let context = format!("name = '{name}'\ncoordinator = '{address}'\n[agents]");
        let dir = cluster.path("config/outrigger");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join(format!("{name}.toml")), cluster.localize(&context)).unwrap();
        std::fs::write(dir.join("current"), name).unwrap();
    };

    // No cluster runs, so each command suggests to start it.
    save("prod", "sdw1:7000");
    suggests("votes", "start");
    suggests("votes --cluster cluster.toml", "start --cluster cluster.toml");

    save("drill", "sdw1:6000");
    suggests("votes", "start --cluster drill");
    suggests("votes --cluster prod", "start --cluster prod");
}

#[test]
#[ignore = "slow"]
fn a_dry_run_is_refused_if_the_operation_would_be() {
    let cluster = Hosts::empty_cluster(2, 2, PATIENT);
    cluster.expect_refusal("stop --host sdw9 --dry-run", "there is no host");
    cluster.expect_refusal("start --host sdw9 --dry-run", "there is no host");
    cluster.expect_refusal("stop --host sdw1 --dry-run", "no standby is in sync");
    cluster.expect_refusal("switchover --content 9 --dry-run", "content 9");
    cluster.ask("stop --host sdw2 --dry-run").ok();
    assert!(!cluster.ask("operations").ok().contains("sdw2"));
}

#[test]
#[ignore = "slow"]
fn the_standby_is_found_after_the_roles_were_swapped() {
    let mut cluster = Hosts::empty_cluster(3, 3, PATIENT);
    cluster.ask("standby init --host sdw2 -a").ok();
    bare(&cluster, "switchover --content -1 -a").ok();
    cluster.kill_host(2);
    let plan = bare(&cluster, "standby activate --dry-run").ok();
    assert!(plan.contains(&cluster.localize("at sdw1:7000")), "{plan}");
}

#[test]
#[ignore = "slow"]
fn a_stop_that_leaves_instances_running_is_no_success() {
    let cluster = Hosts::empty_cluster(3, 3, PATIENT);
    cluster.signal_agent(3, Signal::STOP);
    cluster.wait_for_state("-e", "the agent of sdw3 does not answer");
    let stop = cluster.ask("stop -a --json");
    assert_eq!(stop.code, Some(1), "{}", stop.out);
    let answer: serde_json::Value = serde_json::from_str(&stop.out).unwrap();
    assert!(answer["warnings"].to_string().contains("without an agent"), "{answer}");
}
