//! Real processes lose every replica of a content that is in sync, or every replica at all.
//!
//! `--lost` once showed the same plan for a survivor that had been out for long as for one in sync,
//! and gave up nine tenths of the rows without asking.

use outrigger_cluster::internals::{Catalog, Dbid, InstanceConfig};
use outrigger_replica::Replica;
use outrigger_replica::internals::Rules;
use outrigger_testkit::eventually;
use rustix::process::Signal;

use crate::support::hosts::{Hosts, PATIENT, STANDBY};
use crate::support::runbook::situation;

const ARCHIVE: &str = "file:///data/archive";

fn archived() -> String {
    format!("{PATIENT}\narchive = '{ARCHIVE}'\narchive_interval = '1s'")
}

fn wait_archived(cluster: &Hosts) {
    eventually("the archive has every row", || {
        let exported = cluster.ask(&format!("backup export --from {ARCHIVE}"));
        exported.out.lines().count() == cluster.rows.len()
    });
}

/// Types the commands that a plan has printed.
fn refill(cluster: &Hosts, plan: &str) {
    let commands: Vec<_> = plan.lines().filter(|line| line.starts_with("outrigger ")).collect();
    assert_eq!(commands.len(), 2, "{plan}");
    std::fs::write(cluster.path("refill.sh"), commands.join("\n")).unwrap();
    cluster.shell("sh -e refill.sh").ok();
}

#[test]
#[ignore = "slow"]
fn a_survivor_that_is_out_of_sync_needs_consent_with_or_without_the_archive() {
    let found = "standby activate --cluster cluster.toml -a --lost sdw1";
    let mut cluster = Hosts::cluster(2, 2, &archived());
    cluster.kill(4);
    cluster.wait_dropped(4);
    cluster.write(24);
    wait_archived(&cluster);
    cluster.kill_host(1);

    let plan = cluster.ask(&format!("{found} --dry-run")).ok();
    let has_row = |survivor, archive| {
        plan.lines().any(|line| line.contains(survivor) && line.contains(archive))
    };
    assert!(has_row("out of sync", "has more"), "{plan}");
    assert!(has_row("in sync at the last record", "has no more"), "{plan}");

    cluster.shell("mv /data/archive /data/unmounted").ok();
    let running = cluster.pid(3);
    cluster.expect_refusal(found, "--accept-data-loss");
    cluster.expect_refusal(
        &format!("{found} --accept-data-loss --data-dir /data/sdw2/etc"),
        "not empty",
    );
    assert_eq!(cluster.pid(3), running);

    let report = cluster.ask(&format!("{found} --accept-data-loss")).ok();
    assert!(report.contains("the archive cannot be read"), "{report}");
}

#[test]
#[ignore = "slow"]
fn a_loss_that_only_the_standby_knows_is_refused_before_anything_is_stopped() {
    let found = "standby activate --cluster cluster.toml -a --lost sdw1";
    let mut cluster = Hosts::cluster(2, 2, &format!("{PATIENT}\n{STANDBY}"));
    cluster.wait_in_sync();
    cluster.signal_agent(2, Signal::STOP);
    cluster.signal(4, Signal::KILL);
    cluster.write(24);

    let config = InstanceConfig::read(&cluster.path("data/sdw2/agent/instances/6.toml")).unwrap();
    eventually("the standby has saved that the mirror is out", || {
        let slot = std::fs::read(config.data_dir.join("store/catalog-0")).ok()?;
        let slots = Catalog::slots_from_files(&[("catalog-0".to_owned(), slot.into())].into());
        let state = Catalog::open(Box::new(slots), Rules::all()).ok()?.read(Clone::clone);
        state.in_sync_sets.into_values().find(|set| set.members == [Dbid(2)].into())
    });

    cluster.kill_host(1);
    cluster.kill_host(2);
    cluster.start_agent(2);
    cluster.expect_refusal(found, "--accept-data-loss");
    cluster.expect_refusal(found, "nothing was changed");
}

#[test]
#[ignore = "slow"]
fn a_content_whose_hosts_are_lost_begins_empty_and_the_printed_commands_refill_it() {
    let mut cluster = Hosts::cluster(3, 3, &archived());
    let mut book = situation("A content has no replica left");
    wait_archived(&cluster);
    cluster.kill_host(2);
    cluster.kill_host(3);

    book.run(&mut cluster, "--dry-run");
    let plan = book.run(&mut cluster, "--begin-empty 1");
    let count = cluster.ask("kv count").ok();
    assert!(count.trim().parse::<usize>().unwrap() < cluster.rows.len());

    // The old replicas return, and the archive goes on with the new log.
    cluster.start_agent(2);
    cluster.start_agent(3);
    eventually("an old replica keeps its files, and stays out", || {
        cluster.ask("recover -a --timeout 5");
        cluster.ask("state -e").out.contains("acknowledged rows that are not served")
    });
    cluster.ask_until_ok("backup mark emptied");
    assert_eq!(cluster.ask("kv count").ok(), count);

    refill(&cluster, &plan);
    cluster.assert_all_rows();

    cluster.ask_until_ok("recover -F -a");
    cluster.ask_until_ok("recover -r -a");
    cluster.wait_in_sync();
    cluster.write(24);
    wait_archived(&cluster);
    cluster.ask("backup verify --deep").ok();
}

#[test]
#[ignore = "slow"]
fn a_content_whose_disks_are_lost_begins_empty_in_its_old_directories() {
    let found = "standby activate --cluster cluster.toml -a --lost";
    let cluster = Hosts::cluster(2, 2, &archived());
    cluster.ask("stop -a").ok();
    cluster.shell("rm -r /data/sdw*/*/gpseg0").ok();

    cluster.expect_refusal(found, "--begin-empty 0");
    let plan = cluster.ask(&format!("{found} --begin-empty 0")).ok();
    assert!(plan.contains("--content 0"), "no rows have moved: {plan}");
    cluster.ask_until_ok("backup mark emptied");

    refill(&cluster, &plan);
    cluster.assert_all_rows();
    cluster.wait_in_sync();
}

#[test]
#[ignore = "slow"]
fn a_loss_that_is_accepted_after_an_expansion_is_rechecked_and_writes_go_on() {
    let mut cluster = Hosts::cluster(4, 2, PATIENT);
    cluster.write_cluster_file("cluster.toml", 4, PATIENT);
    cluster.ask("expand cluster.toml -a").ok();
    cluster.kill(4);
    cluster.wait_dropped(4);
    cluster.kill(2);
    cluster.wait_for_state("-e", "serves no requests");

    cluster.shell("rm -r /data/sdw1/primary/gpseg0").ok();
    cluster.ask("recover -a --timeout 5");
    cluster.ask_until_ok("promote --content 0 --accept-data-loss --old-primary-is-fenced -a");
    cluster.write(24);
    cluster.assert_all_rows();

    let dir = cluster.path("data/sdw2/mirror/gpseg0");
    let config =
        eventually("the control file is read", || Replica::read_control(&dir).ok()?.config);
    assert_eq!(config.recheck_epoch, config.accepted_loss.unwrap().epoch);
}

#[test]
#[ignore = "slow"]
fn an_expansion_whose_hosts_have_died_is_cancelled_and_can_be_repeated() {
    let mut cluster = Hosts::cluster(5, 3, &archived());
    let mut book = situation("The new hosts of an expansion are lost");
    cluster.write_cluster_file("cluster.toml", 5, &archived());
    cluster.ask("config --set expand_rate_bytes=1").ok();
    cluster.ask("expand cluster.toml -a --no-wait").ok();
    cluster.wait_for_state("", " 0 of 409 buckets");
    cluster.ask_until_ok("backup mark copying");
    cluster.kill_host(4);
    cluster.kill_host(5);

    cluster.wait_for_state("-e", "`outrigger operations cancel 1`");
    let state = cluster.ask("state -e").out;
    assert!(!state.contains("UNAVAILABLE") && !state.contains("--accept-data-loss"), "{state}");
    cluster.assert_all_rows();

    book.run(&mut cluster, "operations cancel");
    book.run(&mut cluster, "remove-host sdw4");
    book.run(&mut cluster, "remove-host sdw5");
    book.run(&mut cluster, "state -e");
    cluster.assert_rows_of("backup export --to copying");
    cluster.write(24);

    cluster.shell("rm -r /data/sdw[45]/agent /data/sdw[45]/primary /data/sdw[45]/mirror").ok();
    cluster.start_agent(4);
    cluster.start_agent(5);
    cluster.ask("config --set expand_rate_bytes=0").ok();
    cluster.ask("expand cluster.toml -a").ok();

    cluster.assert_all_rows();
    cluster.ask_until_ok("backup mark expanded");
    cluster.assert_rows_of("backup export --to expanded");
}

#[test]
#[ignore = "slow"]
fn rows_that_have_moved_to_lost_hosts_are_refilled_by_the_printed_commands() {
    let mut cluster = Hosts::cluster(5, 3, &archived());
    cluster.write_cluster_file("cluster.toml", 5, &archived());
    wait_archived(&cluster);

    // The expansion cannot finish, because content 4 gets no rows without its mirror.
    cluster.ask("config --set expand_rate_bytes=1").ok();
    cluster.ask("expand cluster.toml -a --no-wait").ok();
    cluster.wait_for_state("", " 0 of 409 buckets");
    cluster.ask_until_ok("backup mark copying");
    cluster.shell("mv /data/sdw4/mirror /data/sdw4/unmounted").ok();
    eventually("content 4 has lost its mirror", || cluster.in_sync(4) == 1);

    // A new coordinator does not continue the pause that the rate has caused.
    cluster.ask("config --set expand_rate_bytes=0").ok();
    cluster.kill(1);
    eventually("a bucket has moved", || {
        cluster.state()?["expanding"]["buckets_moved"].as_u64().filter(|moved| *moved > 0)
    });
    cluster.kill_host(4);
    cluster.kill_host(5);

    cluster.expect_refusal("operations cancel 1 -a", "rows have moved");
    let plan = cluster.ask("standby activate --lost sdw4,sdw5 --begin-empty 3,4 -a").ok();
    refill(&cluster, &plan);
    cluster.assert_all_rows();
}
