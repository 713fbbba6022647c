//! Real processes: every command of `docs/operating/backup.md`.

use outrigger_archive::Time;
use outrigger_testkit::eventually;
use tempfile::TempDir;

use crate::support::hosts::{Hosts, MIRROR, PATIENT, PRIMARY};
use crate::support::runbook::{backup_page, situation, situations};

pub(crate) const ARCHIVED: &str = "archive = 'file:///backups/prod'\narchive_interval = '200ms'";

/// Returns hosts with running agents and no cluster. They share `/backups` with other sites.
pub(crate) fn site(shared: &TempDir, agents: u8, listed: u8, keys: &str) -> Hosts {
    let mut hosts = Hosts::new(agents, listed, "");
    let shared = format!("{}/", shared.path().display());
    hosts.replacements = vec![("/backups/", shared.clone()), ("/etc/outrigger/", shared)];

    for name in ["cluster.toml", "new.toml", "site2.toml"] {
        hosts.write_cluster_file(name, listed, &format!("{PATIENT}\n{keys}"));
    }

    for host in 1..=agents {
        hosts.start_agent(host);
    }
    hosts
}

/// Returns a cluster of two contents with rows, and the directory of its archive.
pub(crate) fn source(agents: u8, keys: &str) -> (TempDir, Hosts) {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = site(&shared, agents, 2, keys);
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(200);
    (shared, cluster)
}

/// Waits until a time in the state has passed the present one, and returns that.
fn wait_for_time(cluster: &Hosts, pointer: &str) -> String {
    let now = Time::now().to_string();
    eventually(&format!("{pointer} has reached {now}"), || {
        let state = cluster.state().unwrap_or_default();
        state.pointer(pointer).and_then(|time| time.as_str()) >= Some(&now)
    });
    now
}

pub(crate) fn wait_archived(cluster: &Hosts) -> String {
    wait_for_time(cluster, "/archive/restorable_until")
}

pub(crate) fn wait_followed(cluster: &Hosts) {
    wait_for_time(cluster, "/follow/complete_until");
}

/// Kills an instance, and writes until its partner has taken over.
pub(crate) fn fail_over(cluster: &mut Hosts, dbid: u16) {
    cluster.kill(dbid);
    cluster.write(20);
}

#[test]
#[ignore = "slow"]
fn a_mistake_is_undone_after_all_hosts_are_lost() {
    let (shared, mut old) = source(2, "");
    old.expect_refusal("backup create early", "has no archive");
    let mut book = situation("Start the archive");
    book.run(&mut old, "configure");
    assert!(book.run(&mut old, "state").contains("Newest restorable moment"));
    book.run(&mut old, "list");

    let mut settings = situation("Change or stop it");
    settings.run(&mut old, "--interval");
    old.write(50);
    let mut points = situation("Name a restore point");
    points.run(&mut old, "mark");
    old.expect_refusal("backup create before-upgrade", "exists already");
    old.assert_rows_of("backup export --to before-upgrade");

    fail_over(&mut old, 2);
    let moment = ("2026-03-01T09:30:00Z", Time::now().to_string());
    old.ask("kv delete key000007").ok();
    wait_archived(&old);
    old.replacements.extend([moment.clone(), ("customer-17", "key000007".to_owned())]);

    let mut book = situation("Read one row or one content");
    assert!(book.run(&mut old, "get").contains("7 xxx"));
    book.run(&mut old, "export");
    old.ask("backup get key000007").error(1);
    old.ask("backup export --content 0 --to before-upgrade >> rows.tsv").ok();
    book.run(&mut old, "grep");
    book.run(&mut old, "load");
    old.assert_all_rows();
    assert_eq!(old.ask("backup export --to before-upgrade").ok().lines().count(), 250);
    points.run(&mut old, "delete");
    old.expect_refusal(
        "restore --from file:///backups/prod --to latest cluster.toml -a",
        "belongs to a cluster",
    );
    settings.run(&mut old, "--off");

    let mut new =
        site(&shared, 2, 2, "archive = 'file:///backups/next'\narchive_interval = '200ms'");
    new.rows.clone_from(&old.rows);
    new.replacements.push(moment);
    let old_id = old.state().unwrap()["cluster"].clone();
    drop(old);
    let archive =
        |hosts: &Hosts| hosts.shell("find /backups/prod -type f | sort | xargs cksum").ok();
    let before = archive(&new);
    new.expect_refusal(
        "restore --from file:///backups/prod --to 2999-01-01T00:00:00Z new.toml -a",
        "it has 20",
    );
    new.write_cluster_file("clone.toml", 2, "archive = 'file:///backups/prod/'");
    new.expect_refusal(
        "restore --from file:///backups/prod --to latest clone.toml -a",
        "another cluster",
    );
    new.write_cluster_file("one.toml", 1, "mirroring = 'none'");
    new.expect_refusal(
        "restore --from file:///backups/prod --to latest one.toml -a",
        "cannot be merged",
    );

    let mut book = situation("Restore a cluster");
    for command in ["list", "--dry-run", "restore", "state", "count"] {
        book.run(&mut new, command);
    }
    new.assert_all_rows();
    assert_ne!(new.state().unwrap()["cluster"], old_id);

    // The new cluster is ordinary: it fails over, gets new replicas, and has its own archive.
    fail_over(&mut new, 3);
    new.ask("recover -F -a").ok();
    new.ask("recover -r -a").ok();
    new.assert_all_rows();
    wait_archived(&new);
    new.assert_rows_of("backup export");
    assert_eq!(archive(&new), before);
}

#[test]
#[ignore = "slow"]
fn corruption_is_found_and_the_nearest_sound_moment_is_restored() {
    let (shared, mut old) = source(2, ARCHIVED);
    wait_archived(&old);
    // The cluster has read its archive once, and leaves the corruption below to the commands.
    eventually("the cluster has read its archive", || {
        old.state().unwrap_or_default()["archive"]["read_at"].is_string()
    });

    let mut book = situation("Verify the archive");
    book.run(&mut old, "verify");
    book.run(&mut old, "--deep");
    let mut new = site(&shared, 2, 2, "");

    // A moment is provable only up to the last sound block of each content.
    let sound = old.rows.len();
    old.write(20);
    wait_archived(&old);
    let logs = || old.shell("ls /backups/prod/shards/1/log/*[0-9]").ok();
    let known = logs().lines().count();
    old.write(20);
    let moment = wait_archived(&old);

    // A running cluster might read one of these objects as its sample, and take a new snapshot.
    old.ask("stop -a").ok();
    old.shell(&format!(
        "ls /backups/prod/shards/1/log/* | tail -n +{} | xargs truncate -s -1",
        known + 1
    ))
    .ok();
    new.expect_refusal(
        "restore --from file:///backups/prod --to latest new.toml -a",
        "fails its checksum",
    );
    assert!(new.state().is_none(), "nothing serves");

    let mut book = situation("The archive is corrupt");
    assert!(book.run(&mut new, "verify").contains("shards/1/log/"));
    book.run(&mut new, "--nearest");
    let count: usize = new.ask("kv count").ok().trim().parse().unwrap();
    assert!((sound..=sound + 20).contains(&count), "{count}");
    let export = format!("backup export --from file:///backups/prod --content 1 --to {moment}");
    old.expect_refusal(&export, "corrupt");
    old.ask("start --cluster cluster.toml").ok();
    assert_eq!(old.ask("backup verify").code, Some(1));
    old.wait_for_state("-e", "has lost objects");
    old.ask("backup snapshot").ok();
    old.wait_for_state("-e", "has lost objects");
    book.run(&mut old, "snapshot");
    old.wait_in_sync();
    old.assert_rows_of("backup export");

    // A cleaning job deletes the snapshots. The cluster notices that, and takes a new one.
    old.shell("rm -f /backups/prod/shards/0/state/*").ok();
    old.wait_for_state("-e", "shards/0/state/");
    old.ask_until_ok("backup export");
    old.assert_rows_of("backup export");
}

#[test]
#[ignore = "slow"]
fn an_encrypted_archive_needs_its_key() {
    let (shared, mut cluster) = source(2, "");
    cluster.shell("umask 077; printf '%064d\n' 1 > /etc/outrigger/archive.key").ok();
    let key = "--key-file /etc/outrigger/archive.key";
    cluster.ask(&format!("backup configure --archive file:///backups/secret {key}")).ok();
    cluster.shell("umask 077; printf '%064d\n' 7 > other.key; cat other.key /etc/outrigger/archive.key > /backups/both").ok();
    cluster.expect_refusal("backup verify --key-file other.key", "wrong key");
    cluster.expect_refusal("backup list --from file:///backups/secret", "wrong key");
    cluster.shell("mv /backups/both /etc/outrigger/archive.key").ok();
    let follow =
        "follow = 'file:///backups/secret'\nfollow_key_file = '/etc/outrigger/archive.key'";
    let mut second = site(&shared, 2, 2, follow);
    second.ask("init site2.toml -a").ok();
    cluster.write(50);

    cluster.ask("stop -a").ok();
    second.ask("backup promote -a").ok();
    let from = "--from file:///backups/secret --key-file /etc/outrigger/archive.key";
    cluster.assert_rows_of(&format!("backup export {from}"));
    second.rows.clone_from(&cluster.rows);
    second.assert_all_rows();

    // A restore in place, after a wipe that spares what is not the cluster's.
    second.expect_refusal("wipe cluster.toml -a", "`outrigger stop --cluster cluster.toml` it");
    let mut book = situation("Empty a cluster");
    book.run(&mut second, "stop");
    second.shell("sed s/runbook/drill/ cluster.toml > drill.toml").ok();
    second.expect_refusal("wipe drill.toml -a", "not to drill");
    assert_ne!(second.ask("wipe cluster.toml").code, Some(0), "nobody has confirmed");
    second.shell(&format!("test -d {PRIMARY}/store && touch {MIRROR}/notes")).ok();

    // The lock interrupts the command after the first host, and a part of the second.
    let lock = outrigger_wal::internals::disk::DirLock::acquire(&second.path(MIRROR)).unwrap();
    second.expect_refusal("wipe cluster.toml -a", "sdw2");
    drop(lock);
    assert!(book.run(&mut second, "wipe").contains("gpseg0 was kept"));
    second.shell(&format!("test ! -e {PRIMARY} && rm {MIRROR}/notes && rmdir {MIRROR}")).ok();
    second.write_cluster_file("new.toml", 2, PATIENT);
    second.ask(&format!("restore {from} --to latest new.toml -a")).ok();
    second.assert_all_rows();
    assert_eq!(cluster.shell("grep -r xxxxxxxx /backups/secret").code, Some(1));
    assert_commands_need_no_key(&second);
}

/// Runs the commands in a directory that is so deep that the key's path leads nowhere from it.
fn assert_commands_need_no_key(cluster: &Hosts) {
    let key = format!("/proc/self/cwd{}/etc/outrigger/archive.key", "/..".repeat(30));
    let desk = "d/".repeat(30);
    let backup = |line: &str| cluster.shell(&format!("cd {desk} && outrigger backup {line}"));

    // These rows do not compress, so their snapshot needs several answers of the coordinator.
    let rows = "(echo id,v; head -c 1500000 /dev/urandom | base64 -w 4000 | nl -w1 -s,) > big.csv";
    cluster
        .shell(&format!("mkdir -p {desk}; {rows}; outrigger kv load big.csv --key id --timeout 30"))
        .ok();
    backup(&format!("configure --archive file:///backups/far --interval 200ms --key-file {key}"))
        .ok();
    assert!(backup(&format!("list --key-file {key}")).error(2).contains("the key file"));

    for line in ["create point", "list", "verify", "get 1", "delete point -a", "snapshot"] {
        backup(line).ok();
    }
    assert_eq!(backup("export").ok().lines().count(), cluster.rows.len() + 500);
}

#[test]
#[ignore = "slow"]
fn an_archive_that_fails_is_shown_and_catches_up() {
    let (_shared, mut cluster) = source(2, "");
    cluster.shell("mkdir /backups/disk; touch /backups/file; ln -s disk /backups/prod").ok();
    cluster.ask("backup configure --archive file:///backups/prod --interval 200ms").ok();
    cluster.shell("ln -s file /backups/link; mv -T /backups/link /backups/prod").ok();
    cluster.write(50);
    cluster.wait_for_state("-e", "archiving fails");
    assert!(situation("The archive stops").run(&mut cluster, "state -e").contains("not available"));

    cluster.ask("restart --content 0 -a").ok();
    cluster.shell("ln -s disk /backups/link; mv -T /backups/link /backups/prod").ok();
    cluster.wait_in_sync();
    wait_archived(&cluster);
    cluster.assert_rows_of("backup export");
    assert_eq!(
        cluster.ask("backup list --json").json()[0]["restorable"].as_array().unwrap().len(),
        1,
        "no gap"
    );

    // A host that starts without its mount must not begin an archive on its own disk.
    cluster.ask("stop -a").ok();
    cluster.shell("rm /backups/prod").ok();
    cluster.ask("start --cluster cluster.toml").ok();
    eventually("the coordinator misses the archive", || {
        cluster.shell("grep 'has vanished' data/sdw1/agent/instances/1.log").code == Some(0)
    });
    cluster.shell("test ! -e /backups/prod").ok();
    cluster.wait_for_state("-e", "archiving fails");
    let stop = cluster.ask("stop -a");
    assert!(stop.code == Some(1) && stop.err.contains("the archive of content 1"), "{}", stop.err);
}

#[test]
#[ignore = "slow"]
fn a_content_that_the_archive_has_lost_is_named_and_spares_the_others() {
    let (_shared, cluster) = source(2, ARCHIVED);
    cluster.ask("backup create whole").ok();
    cluster.ask("stop -a").ok();

    let export = |to| {
        cluster
            .ask(&format!("backup export --content 0 --from file:///backups/prod --to {to}"))
            .ok()
    };

    let rows = export("whole");
    cluster.shell("rm -r /backups/prod/shards/1").ok();
    assert!(!rows.is_empty());
    assert!(export("whole") == rows);
    assert!(export("latest") == rows);
    cluster.expect_refusal("backup snapshot --from file:///backups/prod", "1 has no manifest");
}

#[test]
#[ignore = "slow"]
fn a_second_site_follows_through_failovers_and_is_promoted() {
    let (shared, mut first) = source(2, ARCHIVED);
    let mut second = site(&shared, 2, 2, "follow = 'file:///backups/prod'");
    let mut book = situation("Follow an archive");
    for command in ["init", "state", "count", "put"] {
        book.run(&mut second, command);
    }

    fail_over(&mut first, 2);
    first.write(3000);
    second.kill(3);
    first.write(50);
    wait_followed(&second);
    second.rows.clone_from(&first.rows);
    second.assert_all_rows();

    second.ask("recover -a -F").ok();
    second.ask("recover -r -a").ok();
    for key in 0..8 {
        second.expect_refusal(&format!("kv put {key} x"), "read-only");
    }

    // On a slow machine the source may be silent for a whole watch.
    eventually("the second site sees its source write", || {
        second.ask("backup promote --dry-run").err.contains("still writes")
    });
    second.expect_refusal("backup follow file:///backups/moved -a", "no archive");
    second.shell("ln -s prod /backups/moved").ok();
    situation("Follow a moved archive").run(&mut second, "follow");

    // Only the stop uploads these rows.
    first.ask("backup configure --interval 1h").ok();
    first.write(50);
    second.rows.clone_from(&first.rows);

    let mut book = situation("Change sites");
    book.run(&mut first, "stop");
    assert!(book.run(&mut second, "promote").contains("nothing is lost"));
    book.run(&mut second, "configure");
    second.ask("backup configure --interval 200ms").ok();
    first.write_cluster_file(
        "cluster.toml",
        2,
        &format!("{PATIENT}\nfollow = 'file:///backups/site2'"),
    );
    book.run(&mut first, "wipe");
    book.run(&mut first, "init");
    first.expect_refusal("backup follow file:///backups/prod -a", "not that of this site's source");

    second.write(50);
    let last = wait_archived(&second);
    first.rows.clone_from(&second.rows);
    drop(second);
    let promoted = situation("Promote the second site").run(&mut first, "promote");
    assert!(promoted.contains("may be lost"), "{promoted}");
    assert!(promoted.split_whitespace().last() >= Some(&last), "{promoted} {last}");
    fail_over(&mut first, 2);
    first.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_second_site_and_its_own_archive_survive_the_expansion_of_the_source() {
    let (shared, mut first) = source(3, &format!("{ARCHIVED}\nmirroring = 'none'"));
    let keys =
        ARCHIVED.replace("prod", "own") + "\nmirroring = 'none'\nfollow = 'file:///backups/prod'";
    let mut second = site(&shared, 3, 2, &keys);
    second.ask("init site2.toml -a").ok();
    second.write_cluster_file("site2.toml", 3, &keys);
    situation("Expand both sites").run(&mut second, "expand");
    first.write_cluster_file("cluster.toml", 3, "mirroring = 'none'");
    first.ask("expand cluster.toml -a").ok();
    first.write(50);
    second.rows.clone_from(&first.rows);
    wait_followed(&second);
    second.assert_all_rows();

    for key in 0..8 {
        second.expect_refusal(&format!("kv put {key} x"), "read-only");
    }

    wait_archived(&second);
    second.assert_rows_of("backup export");
    drop(first);
    second.shell("rm -r /backups/prod").ok();
    second.expect_refusal("backup promote -a", "--force");
    second.ask("backup promote --force -a").ok();
    second.write(50);
    second.assert_all_rows();
}

#[test]
fn every_situation_is_tested() {
    let page = backup_page();
    for (title, _) in situations(&page) {
        assert!(
            include_str!("../../../tests/first_hour.py").contains(&format!("{title:?}"))
                || include_str!("backup_book.rs").contains(&format!("situation({title:?})")),
            "{title}"
        );
    }

    let outside = [page.split("\n### ").next(), page.split("\n## Reference").last()];
    assert!(outside.iter().flatten().all(|text| !text.contains("```sh")), "a command has no test");
}
