//! The runbook of `docs/operating/` on real processes. Each situation is brought about and its
//! commands are run exactly as printed, and at every stage every acknowledged row exists. Refusals
//! are checked by text and exit code.

use std::collections::BTreeSet;
use std::path::Path;

use outrigger_testkit::eventually;
use rustix::process::Signal;

use crate::support::hosts::{Hosts, PATIENT};
use crate::support::runbook::{page, situation, situations};

fn mirrored() -> String {
    format!(
        "{PATIENT}\nmirroring = \"group\"\nstandby = {{ host = \"sdw2\", data_dir = \"/data/sdw2/standby\" }}"
    )
}

#[test]
#[ignore = "slow"]
fn lost_replicas_are_recovered() {
    let mut cluster = Hosts::new(5, 4, &mirrored());
    for host in 1..=4 {
        cluster.start_agent(host);
    }
    cluster.ask("init cluster.toml -a").ok();
    cluster.wait_in_sync();

    // A repeated command succeeds, because the cluster already exists.
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(200);

    let mut book = situation("A mirror has failed");
    cluster.kill(6);
    cluster.wait_for_state("-e", "Downed Segments");
    cluster.wait_dropped(6);
    cluster.write(50);
    for letter in ["-e", "-m", "-s", "-Q"] {
        book.run(&mut cluster, &format!("state {letter}"));
    }
    book.run(&mut cluster, "recover -a");
    book.run(&mut cluster, "state -e");
    cluster.assert_all_rows();

    let mut book = situation("A primary has failed");
    cluster.kill(4);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(50);
    cluster.wait_for_state("-Q", "Down");
    book.run(&mut cluster, "state -e");
    let left = book.run(&mut cluster, "recover -r -a");
    assert!(left.contains("not in sync") && left.contains("could not switch over"), "{left}");
    book.run(&mut cluster, "recover -a");
    cluster.assert_all_rows();
    let table = book.run(&mut cluster, "state -m");
    assert!(table.contains("Acting as Primary"), "{table}");
    book.run(&mut cluster, "recover -r -a");
    book.run(&mut cluster, "state -e");
    cluster.assert_all_rows();

    let mut book = situation("A lost host is back");
    cluster.kill_host(3);
    cluster.wait_for_state("-e", "systemctl start outrigger-agent");
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(50);
    book.run(&mut cluster, "state -e");
    book.run(&mut cluster, "outrigger agent --config");
    book.run(&mut cluster, "recover -a -s");
    cluster.assert_all_rows();
    book.run(&mut cluster, "recover -r -a");
    book.run(&mut cluster, "state -e");
    cluster.assert_all_rows();

    let mut book = situation("Customize a recovery");
    cluster.kill(6);
    cluster.wait_dropped(6);
    book.run(&mut cluster, "recover -o way.txt");
    let way = std::fs::read_to_string(cluster.path("way.txt")).unwrap();
    assert!(way.contains("\nI|sdw2|") && way.lines().count() == 2, "{way}");

    // Edits the letter that selects the mode.
    std::fs::write(cluster.path("way.txt"), way.replace("\nI|", "\nF|")).unwrap();
    let report = book.run(&mut cluster, "recover -i way.txt -a");
    assert!(report.contains("full"), "{report}");

    cluster.write(20);
    cluster.kill(7);
    cluster.wait_dropped(7);
    let report = book.run(&mut cluster, "recover --content 1 -F");
    assert!(report.contains("full"), "{report}");
    cluster.assert_all_rows();
    cluster.wait_in_sync();
    assert_eq!(cluster.ask("recover -a").ok().trim(), "No segments to recover");
    assert_eq!(cluster.ask("recover -i way.txt -a").ok().trim(), "No segments to recover");
    std::fs::write(cluster.path("empty.txt"), "# nobody\n").unwrap();
    assert_eq!(cluster.ask("recover -i empty.txt -a").ok().trim(), "No segments to recover");
    std::fs::write(cluster.path("nobody.txt"), "sdw9|6000|/nowhere\n").unwrap();
    cluster.expect_refusal("recover -i nobody.txt -a", "line 1: there is no such instance");

    let mut book = situation("Replace a lost host");
    cluster.write_cluster_file("cluster5.toml", 5, &mirrored());
    cluster.kill_host(3);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.wait_for_state("-Q", "= 6");
    cluster.expect_refusal("recover -p sdw9 -a", "there is no host");
    cluster.expect_refusal("recover -p sdw4 -a", "sdw4");
    book.run(&mut cluster, "outrigger agent --config");
    book.run(&mut cluster, "recover -p sdw5");
    cluster.assert_all_rows();
    book.run(&mut cluster, "recover -r -a");
    let map = book.run(&mut cluster, "state -c");
    assert!(map.contains("sdw5") && !map.contains("sdw3"), "{map}");
    cluster.write(50);
    cluster.assert_all_rows();

    // The lost host returns after all, and its old instances are removed.
    cluster.start_agent(3);
    cluster.wait_in_sync();
    for removed in ["data/sdw3/primary/gpseg2", "data/sdw3/mirror/gpseg1"] {
        eventually(&format!("{removed} is removed"), || !cluster.path(removed).exists());
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_shows_its_state_and_can_be_stopped_and_started() {
    let mut cluster = Hosts::cluster(4, 4, &mirrored());
    let mut book = situation("Check the cluster");
    for (letter, expected) in [
        ("state", "sdw1"),
        ("state -b", "sdw1"),
        ("state -s", "Synchronized"),
        ("state -e", "All segments are running normally"),
        ("state -m", "Passive"),
        ("state -c", "Mirror Available"),
        ("state -f", "streaming"),
        ("state -Q", "= 8"),
        ("state -p", "7000"),
        ("state --json", "coordinator_epoch"),
        ("top", "Cluster runbook is healthy"),
        ("catalog gp_segment_configuration", "preferred_role"),
        ("catalog gp_configuration_history", "description"),
        ("catalog gp_stat_replication", "streaming"),
        ("catalog gp_replication_slots", "internal_wal_replication_slot"),
        ("config", "fts_probe_interval"),
        ("kv count", "200"),
    ] {
        let shown = book.run(&mut cluster, letter);
        assert!(shown.contains(expected), "{letter}: {shown}");
    }

    let mut set = situation("Change a setting");
    set.run(&mut cluster, "config --set fts_probe_interval=50ms");
    set.run(&mut cluster, "config --set fts_probe_interval=1ms");
    let shown = set.run(&mut cluster, "config");
    let row = shown.lines().find(|line| line.contains("fts_probe_interval")).unwrap();
    assert!(row.split_whitespace().any(|word| word == "50ms"), "{row}");
    cluster.ask("config --set fts_probe_interval=100ms").ok();

    let mut work = situation("Maintain a host");
    cluster.expect_refusal("stop --host sdw9 -a", "there is no host");
    cluster.kill(8);
    cluster.wait_dropped(8);
    cluster.expect_refusal("stop --host sdw3 -a", "content 2 would have no");

    cluster.ask("recover -a").ok();
    work.run(&mut cluster, "stop --host sdw1");
    cluster.kill_host(1);
    cluster.assert_all_rows();
    cluster.write(50);
    cluster.expect_refusal("stop --host sdw2 -a", "in-sync replica outside of host sdw2");
    work.run(&mut cluster, "state -e");

    cluster.start_agent(1);
    work.run(&mut cluster, "start --host sdw1");
    cluster.wait_in_sync();
    cluster.ask("state -e --coordinator sdw1:7000").ok();
    cluster.assert_all_rows();

    let mut book = situation("Stop and start the cluster");
    book.run(&mut cluster, "stop -a");
    book.run(&mut cluster, "state");

    // The address of a coordinator does not lead to its agent, but a context does.
    cluster.expect_refusal("start", "--agent HOST:PORT");
    let with_context = "env -u OUTRIGGER_COORDINATOR outrigger start".to_owned();
    cluster.replacements.push(("outrigger start", with_context));
    book.run(&mut cluster, "outrigger start");
    cluster.replacements.pop();

    cluster.wait_in_sync();
    book.run(&mut cluster, "state -e");
    cluster.assert_all_rows();
    book.run(&mut cluster, "stop -a");

    cluster.expect_refusal("start --agent sdw3:7070", "none of these agents has a coordinator");
    book.run(&mut cluster, "start --cluster");
    cluster.write(20);
    cluster.assert_all_rows();
    book.run(&mut cluster, "restart -a");
    cluster.wait_in_sync();
    book.run(&mut cluster, "state -e");
    cluster.assert_all_rows();
    cluster.write(20);
    assert_eq!(cluster.ask("start").ok().lines().nth(1), Some("the cluster is up"));
}

#[test]
#[ignore = "slow"]
fn the_standby_takes_over() {
    let mut cluster = Hosts::cluster(4, 4, &mirrored());
    let mut book = situation("The coordinator has failed");
    cluster.kill(1);
    book.run(&mut cluster, "state");
    let row = book.run(&mut cluster, "kv get key000001 --direct");
    assert!(row.contains("xxx"), "{row}");
    book.run(&mut cluster, "start --agent");
    cluster.wait_in_sync();
    book.run(&mut cluster, "state -e");
    cluster.assert_all_rows();
    commits_wait_for_a_dead_mirror_while_the_coordinator_is_down(&cluster, row.trim());
    cluster.assert_all_rows();
    cluster.expect_refusal(
        "standby activate --standby sdw1:7000 -a",
        "this is the acting coordinator",
    );
    cluster.expect_refusal("standby init --host sdw3 -a", "there is a standby on host sdw2");

    let mut book = situation("The coordinator's host is lost");
    cluster.kill_host(1);
    book.run(&mut cluster, "standby activate");
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(50);
    book.run(&mut cluster, "state -e");
    let shown = book.run(&mut cluster, "state -f");
    assert!(shown.contains("Status could not be determined"), "{shown}");
    book.run(&mut cluster, "standby remove -a");
    book.run(&mut cluster, "standby init --host sdw2 -a");
    book.run(&mut cluster, "standby init --host sdw3 -a");
    let shown = book.run(&mut cluster, "state -f");
    assert!(shown.contains("streaming"), "{shown}");
    cluster.assert_all_rows();

    // The old coordinator returns but is not obeyed, and its data is removed.
    cluster.start_agent(1);
    eventually("the old catalog is removed", || !cluster.path("data/sdw1/coordinator").exists());
    cluster.ask("recover -a").ok();
    cluster.ask("recover -r -a").ok();
    cluster.wait_in_sync();
    cluster.write(20);
    cluster.assert_all_rows();
}

/// Corrupts a standby as a bad disk might: a flipped bit in its log, an unreadable control file, or
/// an empty directory.
fn corrupt(dir: &Path, how: &str) {
    match how {
        "log" => {
            let path = dir.join("wal/0000000000000000.seg");
            let mut bytes = std::fs::read(&path).unwrap();
            let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
            let at = (0..used / 2).rev().find(|at| bytes[*at] != 0).unwrap();
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
        "control file" => {
            for slot in ["control-0", "control-1"] {
                std::fs::write(dir.join(slot), b"nothing of an instance").unwrap();
            }
        }
        _ => {
            std::fs::remove_dir_all(dir).unwrap();
            std::fs::create_dir(dir).unwrap();
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_lost_or_corrupt_standby_is_replaced() {
    let mut cluster = Hosts::cluster(4, 4, &mirrored());
    let standby = 10;
    let refused_to_open = "it exited with code 2";
    let mut book = situation("Replace the standby");
    cluster.kill(standby);
    corrupt(&cluster.path("data/sdw2/standby"), "log");
    cluster.wait_for_state("-f", "Standby process not running");
    book.run(&mut cluster, "state -e");
    book.run(&mut cluster, "start --agent");
    cluster.wait_for_state("-e", refused_to_open);
    let shown = book.run(&mut cluster, "state -f");
    assert!(!shown.contains("streaming"), "{shown}");

    // Its agent tries again and again, so at times it has a process.
    cluster.wait_for_state("-f", "not running");
    // A standby that cannot open cannot become the coordinator. The cluster works without it.
    cluster.expect_refusal("standby activate --standby sdw2:7000 -a --timeout 2", "");
    cluster.write(20);
    book.run(&mut cluster, "standby remove");
    book.run(&mut cluster, "standby init");
    book.run(&mut cluster, "state -e");

    let damages = [
        ("control file", "coordinator", refused_to_open),
        ("everything", "another", "is missing or empty"),
    ];
    for (how, at, cause) in damages {
        let dir = cluster.path(&format!("data/sdw2/{at}"));
        cluster.kill(standby);
        corrupt(&dir, how);
        cluster.ask("start --agent sdw2:7070").ok();
        cluster.wait_for_state("-e", cause);
        cluster.write(20);
        cluster.ask("standby remove -a").ok();
        cluster.ask("standby init --host sdw2 --data-dir /data/sdw2/another -a").ok();
        assert!(cluster.ask("state -f").ok().contains("streaming"), "{how}");
        assert!(cluster.path("data/sdw2/another/control-0").exists());
    }

    // The last standby is as good as any.
    cluster.fail_over_to_standby();
    cluster.write(20);
    cluster.assert_all_rows();
}

/// While the coordinator is down, a dead mirror blocks the commits of its primary, but of no other
/// shard. They continue when the coordinator is back and records a configuration without the
/// mirror.
fn commits_wait_for_a_dead_mirror_while_the_coordinator_is_down(cluster: &Hosts, value: &str) {
    let put = |key: &str, shard: u32, at: &str, timeout: u32| {
        let line = format!("kv put {key} '{value}' --direct --content {shard} --at {at}");
        cluster.ask(&format!("{line} --timeout {timeout}"))
    };
    cluster.kill(1);

    // Its agent would start the mirror again just when the write is about to time out.
    cluster.signal_agent(3, Signal::STOP);
    cluster.kill(7);

    let held = put("key000001", 1, "sdw2:6000,sdw3:8000", 1);
    cluster.signal_agent(3, Signal::CONT);
    assert_eq!(held.code, Some(1), "{}{}", held.out, held.err);
    assert!(held.err.contains("in doubt"), "{}", held.err);

    // Finds a row of another shard and writes its own value again.
    let value = |row: u32| format!("kv get key00000{row} --direct --content 2 --at sdw3:6000");
    let other = (0..10).find(|row| cluster.ask(&value(*row)).code == Some(0)).expect("some key");
    let same = cluster.ask(&value(other)).ok();
    let line = format!("kv put key00000{other} '{}' --direct --content 2", same.trim());
    cluster.ask(&format!("{line} --at sdw3:6000,sdw4:8000")).ok();
    cluster.ask("start --agent sdw1:7070").ok();
    eventually("the primary commits again", || put("key000001", 1, "sdw2:6000,sdw3:8000", 10));

    // The primary's request to go on alone may arrive after its mirror is back.
    eventually("the cluster is recovered", || {
        cluster.ask("recover -a");
        cluster.ask("state -e").code == Some(0)
    });
}

#[test]
#[ignore = "slow"]
fn all_addresses_can_change() {
    let mut cluster = Hosts::cluster(3, 3, &mirrored());
    let mut moved = situation("The addresses change");
    moved.run(&mut cluster, "stop -a");

    for host in 1..=3 {
        cluster.kill_host(host);
    }

    let _old = cluster.renumber(3, &mirrored());
    for host in 1..=3 {
        cluster.start_agent(host);
    }

    moved.run(&mut cluster, "--readdress");
    cluster.wait_in_sync();
    moved.run(&mut cluster, "state -e");
    cluster.ask("start --cluster cluster.toml --readdress").ok();
    cluster.write(20);

    // The standby and the voters have moved, too.
    cluster.fail_over_to_standby();
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn half_of_the_hosts_are_named_as_lost_and_return_all_the_same() {
    let mut cluster = Hosts::cluster(4, 4, &mirrored());
    let mut book = situation("Force a recovery");
    cluster.kill_host(1);
    cluster.kill_host(3);

    let refused = book.run(&mut cluster, "standby activate --standby");
    assert!(refused.contains("standby activate --lost sdw1,sdw3"), "{refused}");
    let plan = book.run(&mut cluster, "--dry-run");
    assert!(plan.contains("Contents that may lose commits"), "{plan}");
    book.run(&mut cluster, "--lost sdw1,sdw3 -a");
    book.run(&mut cluster, "state -e");
    cluster.write(20);

    book.run(&mut cluster, "outrigger agent");
    book.run(&mut cluster, "outrigger agent");
    cluster.wait_for_state("-e", "has returned");
    book.run(&mut cluster, "recover -a");
    book.run(&mut cluster, "recover -r");
    cluster.wait_in_sync();
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_cluster_gets_over_a_majority_that_is_lost_for_good() {
    let mut cluster = Hosts::cluster(6, 4, &mirrored());
    cluster.write_cluster_file("cluster6.toml", 6, &mirrored());
    cluster.kill_host(4);
    cluster.kill_host(2);
    cluster.wait_for_state("-e", "standby activate --lost sdw2,sdw4");
    cluster.expect_refusal("votes --take sdw2", "standby activate --lost");

    cluster.ask("standby activate --lost sdw2,sdw4 -a").ok();
    cluster.ask("standby remove -a").ok();
    cluster.write(20);
    cluster.expect_refusal("remove-host sdw2 -a", "recover -p");
    cluster.ask("recover -p sdw5,sdw6 --cluster cluster6.toml -a").ok();

    let mut book = situation("Remove a host");
    book.run(&mut cluster, "remove-host sdw2");
    book.run(&mut cluster, "remove-host sdw4");
    cluster.ask("recover -r -a").ok();
    cluster.wait_in_sync();

    let mut votes = situation("Give and take votes");
    let shown = votes.run(&mut cluster, "votes --give sdw5,sdw6 --take sdw3");
    assert!(shown.contains("3 of 3") && !shown.contains("sdw3"), "{shown}");
    // Most voters have new ids now. A lost catalog is replaced with them all the same.
    cluster.kill_host(1);
    std::fs::remove_dir_all(cluster.path("data/sdw1/coordinator")).unwrap();

    cluster.start_agent(1);
    cluster.ask_until_ok("standby activate --agent sdw1:7070 -a --lost");
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn added_hosts_have_their_rows_and_votes_when_expand_ends() {
    let mut cluster = Hosts::new(5, 3, &mirrored());
    for host in 1..=3 {
        cluster.start_agent(host);
    }

    cluster.ask("init cluster.toml -a").ok();
    cluster.write(200);
    cluster.write_cluster_file("cluster.toml", 5, &mirrored());

    let mut added = situation("Add hosts");
    added.run(&mut cluster, "agent --config /data/sdw4");
    added.run(&mut cluster, "agent --config /data/sdw5");
    added.run(&mut cluster, "expand");
    assert!(added.run(&mut cluster, "votes").contains("5 of 5"));
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_double_fault_is_repaired_or_data_loss_is_accepted() {
    let mut cluster = Hosts::cluster(4, 4, &mirrored());
    // The mirror of shard 1 misses some writes; then its primary is lost with its disk.
    cluster.kill(7);
    cluster.wait_dropped(7);
    cluster.expect_refusal("promote --content 1 --accept-data-loss -a", "has to be lost");
    cluster.kill(3);
    cluster.wait_for_state("-e", "serves no requests");

    let mut double = situation("Both replicas of a content are down");
    double.run(&mut cluster, "state -e");
    let dir = cluster.path("data/sdw2/primary/gpseg1");
    let away = cluster.path("away");
    std::fs::rename(&dir, &away).unwrap();
    double.run(&mut cluster, "recover -a --timeout 5");
    double.run(&mut cluster, "promote --content 1 --accept-data-loss -a");
    double.run(&mut cluster, "promote --content 1 --accept-data-loss --old-primary-is-fenced");
    cluster.assert_all_rows();
    double.run(&mut cluster, "recover -a");
    cluster.ask("recover -r -a").ok();
    double.run(&mut cluster, "state -e");
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_cluster_without_mirrors_shuts_down_and_can_add_mirrors() {
    let mut cluster = Hosts::cluster(3, 3, &format!("{PATIENT}\nmirroring = \"none\""));
    let mut book = situation("The cluster has no mirrors");
    let dir = cluster.path("data/sdw2/primary/gpseg1");
    let away = cluster.path("away");

    cluster.kill(3);
    std::fs::rename(&dir, &away).unwrap();
    cluster.wait_for_state("-e", "shut down automatically");
    let shown = book.run(&mut cluster, "state -e");
    assert!(shown.contains("DATABASE IS PROBABLY UNAVAILABLE"), "{shown}");
    let refused = book.run(&mut cluster, "outrigger start");
    assert!(refused.contains("not enough valid instances"), "{refused}");
    std::fs::rename(&away, &dir).unwrap();
    book.run(&mut cluster, "outrigger start");
    cluster.assert_all_rows();
    std::fs::write(cluster.path("moves.txt"), "0|sdw3|8010|/nowhere\n").unwrap();
    cluster.expect_refusal("move-mirrors -i moves.txt -a", "line 1: content 0 has no mirror");
    book.run(&mut cluster, "add-mirrors --spread");
    let shown = book.run(&mut cluster, "state -m");
    assert!(shown.contains("Spread"), "{shown}");
    cluster.expect_refusal("add-mirrors -a", "to wait for mirrors that are being created");
    cluster.write(20);
    cluster.assert_all_rows();

    let mut moves = situation("Move mirrors");
    let line = cluster.localize("0|sdw3|8010|/data/sdw3/mirror/moved0\n");
    std::fs::write(cluster.path("moves.txt"), line).unwrap();
    moves.run(&mut cluster, "move-mirrors -i moves.txt -a");
    let map = moves.run(&mut cluster, "state -c");
    assert!(map.contains("moved0"), "{map}");
    cluster.write(20);
    moves.run(&mut cluster, "move-mirrors -i moves.txt_backout_");
    moves.run(&mut cluster, "state -e");
    assert!(!cluster.path("data/sdw3/mirror/moved0").exists());
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_certificate_that_expires_soon_is_shown_and_renewed_without_a_restart() {
    let mut cluster = Hosts::new(2, 2, PATIENT);
    cluster.ask("cert tls --host sdw1 --operator ann").ok();
    cluster.ask("cert tls --host sdw2 --days 29").ok();

    for host in 1..=2 {
        let etc = format!("/data/sdw{host}/etc");
        cluster.shell(&format!("cp -a tls/host-sdw{host} {etc}/tls")).ok();
        cluster.shell(&format!("echo \"tls = '{etc}/tls'\" >> {etc}/agent.toml")).ok();
        cluster.start_agent(host);
    }

    cluster.ask("init cluster.toml -a --tls tls/operator-ann").ok();
    let pids = |cluster: &Hosts| cluster.shell("cat data/*/agent/instances/*.pid").ok();
    let before = pids(&cluster);
    cluster.wait_for_state("-e --tls tls/operator-ann", "certificate of host sdw2 expires on 2");

    let mut renewal = situation("A certificate expires");
    assert!(!renewal.run(&mut cluster, "state -e").contains("of host sdw1"));
    renewal.run(&mut cluster, "cert tls --host sdw2");
    renewal.run(&mut cluster, "cp ");
    cluster.ask_until_ok("state -e --tls tls/operator-ann");
    renewal.run(&mut cluster, "state -e");
    assert_eq!(pids(&cluster), before);
}

#[test]
#[ignore = "slow"]
fn rows_that_are_only_in_a_kept_log_come_back_and_overwrite_nothing() {
    const KEPT: &str = "/data/sdw2/primary/gpseg1";
    let mut cluster = Hosts::cluster(3, 3, PATIENT);
    cluster.write(40);
    // The blocks of these rows record that the earlier ones are committed.
    cluster.write(40);
    cluster.kill_host(2);
    cluster.wait_for_primary(1, "sdw3");

    let checksums = format!("find {KEPT} -type f -exec cksum {{}} + | sort");
    let before = cluster.shell(&checksums).ok();
    assert_ne!(cluster.ask(&format!("store dump {KEPT} --committed")).ok(), "");
    let kept = Vec::from_iter(cluster.stored_rows(KEPT));
    let [(lost, value), (updated, _), ..] = &kept[..] else { panic!("too few rows: {kept:?}") };
    cluster.ask_until_ok(&format!("kv delete {lost}"));
    cluster.ask_until_ok(&format!("kv put {updated} newer"));

    let mut book = situation("Bring back rows from kept files");
    assert!(book.run(&mut cluster, "store dump").contains("overwrites newer rows"));
    book.run(&mut cluster, "kv scan");
    book.run(&mut cluster, "awk");
    assert!(book.run(&mut cluster, "kv load").starts_with("1 of 1 "));

    assert_eq!(cluster.ask(&format!("kv get {lost}")).ok().trim_end(), value);
    assert_eq!(cluster.ask(&format!("kv get {updated}")).ok(), "newer\n");
    assert_eq!(cluster.shell(&checksums).ok(), before);
}

#[test]
fn every_runbook_situation_is_tested() {
    let page = page();
    let documented: BTreeSet<_> = situations(&page).into_iter().map(|(title, _)| title).collect();
    let tests = concat!(
        include_str!("runbook.rs"),
        include_str!("scenarios/restart.rs"),
        include_str!("lost_contents.rs"),
        include_str!("identity.rs")
    );

    let tested = tests.split("= situation(\"").skip(1);
    let tested: BTreeSet<_> =
        tested.filter_map(|rest| rest.split('"').next()).map(str::to_owned).collect();
    assert_eq!(documented.iter().collect::<Vec<_>>(), tested.iter().collect::<Vec<_>>());
}

/// Commands that no situation uses, and the files that test them.
const ELSEWHERE: &[(&str, &str)] = &[
    ("backup", include_str!("backup_book.rs")),
    ("wipe", include_str!("backup_book.rs")),
    ("init", include_str!("init_plan.rs")),
    ("context", include_str!("command_line.rs")),
    ("rebuild", include_str!("replica_rebuild.rs")),
    ("group", include_str!("group_commands.rs")),
    ("compare", include_str!("replica_comparison.rs")),
    ("wal", include_str!("wal_dump_and_verify.rs")),
    ("store", include_str!("support/hosts.rs")),
    ("coordinator", include_str!("init_interruption.rs")),
    ("instance", include_str!("init_interruption.rs")),
    ("demo", include_str!("demo_command.rs")),
];

#[test]
fn every_documented_command_is_tested() {
    let page = page();
    let reference = include_str!("../../../docs/operating/commands.md");
    let (_, generated) = reference.split_once("\n## Common options\n").unwrap();
    let rows = generated.lines().filter_map(|line| line.strip_prefix("## "));
    let verb = |row: &str| row.split([' ', '`']).next().unwrap_or_default().to_owned();
    let verbs: BTreeSet<_> = rows.map(verb).collect();
    assert!(verbs.len() > 15, "{verbs:?}");

    let situations = situations(&page);
    let typed: BTreeSet<_> = situations
        .iter()
        .flat_map(|(_, commands)| commands)
        .filter_map(|command| command.line.strip_prefix("outrigger "))
        .map(verb)
        .collect();

    let elsewhere = |verb: &str| {
        ELSEWHERE.iter().any(|(name, text)| *name == verb && text.contains(&format!("\"{verb}")))
    };
    let package = include_str!("../../../deploy/debian/build.sh");

    // `mirrors add` is also spelled `add-mirrors`.
    let is_typed = |verb: &str| {
        typed.iter().any(|command| command == verb || command.ends_with(&format!("-{verb}")))
            || package.contains(&format!(" {verb} "))
    };
    let left: Vec<_> = verbs.iter().filter(|verb| !is_typed(verb) && !elsewhere(verb)).collect();
    assert!(left.is_empty(), "no test runs {left:?}");
}
