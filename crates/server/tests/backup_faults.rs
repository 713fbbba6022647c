//! Real processes: archives and restores under faults.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use outrigger_archive::internals::{Archive, Inventory, verify};
use outrigger_archive::{ArchiveError, Location, Target, Time};
use outrigger_testkit::{Process, eventually};
use outrigger_wal::FileId;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::backup_book::{ARCHIVED, fail_over, site, source, wait_archived};
use crate::support::hosts::{Hosts, PATIENT};

const RESTORE: &str = "restore --from file:///backups/prod --to latest new.toml -a";

fn open(dir: &Path) -> Archive {
    Archive::open(&Location::new(format!("file://{}", dir.display()))).unwrap()
}

#[test]
#[ignore = "slow"]
fn every_changed_object_is_found() {
    let (shared, mut cluster) = source(2, ARCHIVED);
    let root = shared.path().join("prod");
    let older = std::fs::read(root.join("shards/0/manifest")).unwrap();
    cluster.ask("backup snapshot").ok();
    cluster.write(20);
    cluster.ask("stop -a").ok();

    let archive = open(&root);
    let mut named = 0;
    assert!(verify(&archive, &mut |_| named += 1).unwrap().findings.is_empty());

    let is_found = |name: &str| {
        let findings = verify(&archive, &mut |_| {}).unwrap().findings;
        findings.iter().any(
            |finding| matches!(finding, ArchiveError::Corrupt { object, .. } if object == name),
        )
    };

    let names = cluster.shell("find /backups/prod -type f -printf '%P\\n'").ok();
    let mut checked = 0;
    for (name, other) in names.lines().zip(names.lines().cycle().skip(1)) {
        let path = root.join(name);
        let other = std::fs::read(root.join(other)).unwrap();
        let sound = std::fs::read(&path).unwrap();
        let mut flipped = sound.clone();
        flipped[sound.len() / 2] ^= 4;
        std::fs::remove_file(&path).unwrap();

        // An upload that lost a race is no part of the archive.
        if is_found(name) {
            checked += 1;
            for wrong in [&flipped, &sound[..sound.len() / 2], &other] {
                std::fs::write(&path, wrong).unwrap();
                assert!(is_found(name), "{name}");
            }
        }
        std::fs::write(&path, sound).unwrap();
    }

    assert!(checked >= named + 10, "{checked}: log and chunks, six manifests, and four indexes");
    std::fs::write(root.join("shards/0/manifest"), older).unwrap();
    assert!(is_found("shards/0/manifest"));

    cluster.shell("rm /backups/prod/cluster /backups/prod/shards/1/manifest").ok();
    cluster.expect_refusal("backup export --from file:///backups/prod", "its copy may lack");
    cluster.assert_rows_of("backup export --from file:///backups/prod --nearest");
}

/// Returns the gauge of the archive's lag in the primary of content 0.
fn lag_bytes(cluster: &Hosts) -> Option<f64> {
    let mut connection = TcpStream::connect(cluster.localize("sdw1:16000")).ok()?;
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    let mut page = String::new();
    connection.read_to_string(&mut page).ok()?;
    let line = page.lines().find(|line| line.starts_with("outrigger_archive_lag_bytes"))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
#[ignore = "slow"]
fn a_hanging_archive_shows_its_lag_and_retains_log_only_within_its_budget() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = site(&shared, 2, 2, ARCHIVED);
    cluster.shell("echo metrics_port_offset = 10000 >> data/sdw1/etc/agent.toml").ok();
    cluster.kill_host(1);
    cluster.start_agent(1);
    cluster.ask("init cluster.toml -a").ok();

    for setting in ["slot_max_bytes=2097152", "retain_bytes=0", "checkpoint_bytes=1048576"] {
        cluster.ask(&format!("config --set {setting}")).ok();
    }

    cluster.ask("restart --cluster cluster.toml -a").ok();
    cluster.wait_in_sync();
    wait_archived(&cluster);
    eventually("the archive has no lag", || lag_bytes(&cluster) == Some(0.0));

    let inventory = || Inventory::read(&open(&shared.path().join("prod"))).unwrap();
    let needed = FileId::Segment(inventory().shards().next().unwrap().end.lsn >> 20).name();
    let needed = ["sdw1/primary", "sdw2/mirror"]
        .map(|replica| cluster.path(&format!("data/{replica}/gpseg0/wal/{needed}")));
    assert!(needed.iter().all(|segment| segment.exists()));

    // The archivers of content 0 hang at a pipe in the place of their manifest.
    cluster.shell("cd /backups/prod/shards && mkdir pipe && mkfifo pipe/manifest").ok();

    // Between two separate renames, an upload would create the missing directory again.
    let [own, pipe] = ["0", "pipe"].map(|name| shared.path().join("prod/shards").join(name));
    let swap = || renameat_with(CWD, &own, CWD, &pipe, RenameFlags::EXCHANGE).unwrap();
    swap();
    eventually("the unarchived segment is recycled", || {
        cluster.write(5000);
        !needed.iter().any(|segment| segment.exists())
    });
    eventually("the gauge shows the lag", || lag_bytes(&cluster) > Some(f64::from(1 << 20)));
    swap();
    cluster.shell(": <> /backups/prod/shards/pipe/manifest").ok();
    wait_archived(&cluster);
    cluster.assert_rows_of("backup export");
    assert_eq!(inventory().restorable().len(), 2, "a gap");
    assert!(cluster.ask("state").out.contains("recycled before it was archived"));
}

#[test]
#[ignore = "slow"]
fn a_killed_restore_continues_with_its_plan_and_fills_more_contents() {
    let (shared, mut old) = source(2, ARCHIVED);
    wait_archived(&old);
    let mut new = site(&shared, 3, 3, "");
    new.rows.clone_from(&old.rows);
    new.shell("mkdir -p /data/sdw2/mirror/gpseg0 && touch /data/sdw2/mirror/gpseg0/photo").ok();
    new.expect_refusal(RESTORE, "is not empty");
    new.shell("rm /data/sdw2/mirror/gpseg0/photo").ok();

    // The restore of content 0 hangs at a pipe in the place of its log.
    let object = new.shell("ls /backups/prod/shards/0/log/* | head -n 1").ok().trim().to_owned();
    new.shell(&format!("cp {object} saved && mkfifo pipe && mv pipe {object}")).ok();

    let mut restore = new.begin(RESTORE);
    eventually("both replicas have begun to restore", || {
        ["sdw1/primary", "sdw2/mirror"]
            .iter()
            .all(|dir| new.path(&format!("data/{dir}/gpseg0/restore/store")).exists())
    });
    restore.kill();

    for host in 1..=3 {
        new.kill_host(host);
    }

    new.shell(&format!("mv saved {object}")).ok();
    old.write(50);
    wait_archived(&old);

    for host in 1..=3 {
        new.start_agent(host);
    }

    let warning = new.ask(&format!("{RESTORE} --dry-run")).err;
    assert!(warning.contains("continues an interrupted restore"), "{warning}");
    new.ask(RESTORE).ok();
    new.assert_all_rows();
    wait_expanded(&new);
    assert_ne!(new.ask("kv count --direct --content 2").ok().trim(), "0");

    new.write(20);
    new.ask(RESTORE).ok();
    new.assert_all_rows();
}

fn wait_expanded(cluster: &Hosts) {
    eventually("the expansion has ended", || {
        let history = cluster.ask("catalog gp_configuration_history").out;
        history.contains("expansion ended")
    });
}

#[test]
#[ignore = "slow"]
fn a_state_between_two_moves_of_rows_is_restored_whole() {
    let (shared, mut old) = source(4, ARCHIVED);
    let mut second = site(&shared, 4, 2, "follow = 'file:///backups/prod'");
    second.ask("init site2.toml -a").ok();
    second.rows.clone_from(&old.rows);

    // The restart also gives the moves a higher epoch than a new coordinator has.
    old.ask("config --set expand_rate_bytes=3000").ok();
    old.ask("restart --cluster cluster.toml -a").ok();
    old.write_cluster_file("four.toml", 4, PATIENT);
    let mut expand = old.begin("expand four.toml -a");
    let inventory = || Inventory::read(&open(&shared.path().join("prod"))).unwrap();
    let is_moving = |target: Target| {
        let map = inventory().plan_nearest(&target).unwrap().layout.map.unwrap();
        map.moves.is_some_and(|progress| progress.moved > 0)
    };
    eventually("the archive has moved rows", || is_moving(Target::Latest));
    old.ask("backup create moving").ok();

    expand.kill();
    for host in 1..=4 {
        old.kill_host(host);
    }

    // On a slow machine, the moves may have ended by now.
    let was_moving = is_moving(Target::Latest);
    assert!(!was_moving || is_moving(Target::Name("moving".to_owned())));
    let export = "backup export --from file:///backups/prod";

    // The logs of the contents end at different moves, so `latest` itself may be refused.
    old.assert_rows_of(&format!("{export} --nearest"));
    old.assert_rows_of(&format!("{export} --to moving"));
    let inventory = inventory();
    let ranges = inventory.restorable().into_iter().rev();
    let mut times =
        ranges.flat_map(|range| (range.start().0..=range.end().0).rev().step_by(20_000)).map(Time);
    let is_between_cuts =
        |time: &Time| inventory.plan(&Target::Time(*time)).is_ok_and(|plan| plan.time < *time);
    let between = format!("{export} --to {}", times.find(is_between_cuts).unwrap());
    assert!(old.ask(&between).err.contains("EARLIER"));

    second.wait_for_state("-e", "the source was expanded");
    second.expect_refusal("backup promote -a", "--force");
    second.assert_all_rows();
    second.write_cluster_file("four.toml", 4, PATIENT);
    second.ask("expand four.toml -a").ok();
    second.ask("backup promote -a").ok();
    second.write(50);
    if was_moving {
        wait_expanded(&second);
    }
    second.assert_all_rows();
    drop(second);

    let mut new = site(&shared, 4, 4, "");
    new.rows.clone_from(&old.rows);
    new.ask(&format!("{RESTORE} --nearest")).ok();
    new.write(50);
    if was_moving {
        wait_expanded(&new);
    }
    new.assert_all_rows();
}

/// One silent shard once stopped the cuts of an expansion. No later commit could be restored, and a
/// second site was promoted without them.
#[test]
#[ignore = "slow"]
fn commits_after_the_last_cut_of_an_expansion_are_restored_and_stop_a_promotion() {
    let (shared, mut old) = source(4, ARCHIVED);
    let second = site(&shared, 4, 2, "follow = 'file:///backups/prod'");
    second.ask("init site2.toml -a").ok();
    second.write_cluster_file("four.toml", 4, PATIENT);
    second.ask("expand four.toml -a").ok();
    second.ask("stop -a").ok();

    old.ask("config --set expand_rate_bytes=1").ok();
    old.write_cluster_file("four.toml", 4, PATIENT);
    old.ask("expand four.toml -a --no-wait").ok();
    eventually("the archive has a cut with moves", || {
        let inventory = Inventory::read(&open(&shared.path().join("prod"))).unwrap();
        inventory.plan_nearest(&Target::Latest).unwrap().layout.map.unwrap().moves.is_some()
    });
    old.shell("mkdir cuts && cp /backups/prod/cluster /backups/prod/cluster-copy cuts").ok();

    old.ask("config --set expand_rate_bytes=0").ok();
    old.ask("restart --cluster four.toml -a").ok();
    wait_expanded(&old);

    // A load commits many rows together, so these are written one by one.
    for _ in 0..10 {
        old.write(1);
    }
    old.ask("stop -a").ok();

    // The archive now looks as if no later cut had been recorded.
    old.shell("mv cuts/* /backups/prod").ok();
    old.assert_rows_of("backup export --from file:///backups/prod");

    second.ask("start --cluster four.toml").ok();
    second.expect_refusal("backup promote -a", "leaves out 10 archived commits");
    drop(second);

    let mut new = site(&shared, 4, 4, "");
    new.rows.clone_from(&old.rows);
    new.ask(RESTORE).ok();
    new.assert_all_rows();
    new.write(50);
    wait_expanded(&new);
    new.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn an_archive_that_has_vanished_is_not_begun_again_when_no_instance_remembers_it() {
    let (shared, mut cluster) = source(2, ARCHIVED);
    wait_archived(&cluster);
    cluster.ask("stop -a").ok();
    cluster.shell("rm -r /backups/prod && find data -name archive-settings -delete").ok();

    cluster.ask("start --cluster cluster.toml").ok();
    cluster.write(20);
    cluster.wait_for_state("-e", "the archive has vanished");
    assert!(!shared.path().join("prod").exists());

    cluster.ask("backup configure --archive file:///backups/new -a").ok();
    wait_archived(&cluster);

    cluster.ask("backup configure --off -a").ok();
    let refusal = cluster.ask("backup configure --archive file:///backups/prod/ -a");
    assert!(refusal.err.contains("has vanished"), "{}", refusal.err);
    assert!(!shared.path().join("prod/cluster").exists());

    cluster.ask("backup configure --archive file:///backups/new -a").ok();
    wait_archived(&cluster);
    cluster.assert_rows_of("backup export");
}

#[test]
#[ignore = "slow"]
fn a_site_that_is_forced_without_the_new_contents_reads_all_before_the_expansion() {
    let (shared, mut old) = source(4, ARCHIVED);
    let mut second = site(&shared, 2, 2, "follow = 'file:///backups/prod'");
    second.ask("init site2.toml -a").ok();
    second.ask("stop -a").ok();
    old.write(2000);
    old.write_cluster_file("four.toml", 4, PATIENT);
    old.ask("expand four.toml -a").ok();
    old.ask("backup create expanded").ok();
    second.ask("start --cluster site2.toml").ok();

    let plan = second.ask("backup promote --force -a").ok();
    assert!(plan.contains("read only in part: the source was expanded"), "{plan}");
    second.rows.clone_from(&old.rows);
    second.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn retention_deletes_old_objects_and_keeps_restore_points() {
    let (_shared, mut cluster) = source(2, &format!("{ARCHIVED}\narchive_keep = '2s'"));
    cluster.ask("backup create kept").ok();
    let rows = cluster.rows.clone();
    for _ in 0..2 {
        cluster.write(20);
        wait_archived(&cluster);
    }

    let later = cluster.shell("ls /backups/prod/shards/0/log/* | grep -v '#' | tail -n 1").ok();
    eventually("retention deletes the object", || {
        cluster.write(5);
        !Path::new(later.trim()).exists()
    });

    cluster.ask("stop -a").ok();
    cluster.ask("backup verify --deep --from file:///backups/prod").ok();
    cluster.assert_rows_of("backup export --from file:///backups/prod");
    cluster.rows = rows;
    cluster.assert_rows_of("backup export --from file:///backups/prod --to kept");
}

/// Starts an S3 server that keeps its objects in a directory.
fn start_s3_server(dir: &Path) -> Process {
    let python = std::env::var("OUTRIGGER_MOTO_PYTHON").expect("set by .ci/soak");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/s3_server.py");
    let mut server =
        Process::spawn(Command::new(python).arg(script).arg(dir).stdout(Stdio::piped())).unwrap();
    server.next_line().expect("the server says that it listens");
    server
}

#[test]
#[ignore = "soak: needs moto and the environment that the part `s3` of .ci/soak provides"]
fn no_row_is_lost_in_an_s3_server_that_is_slowed_and_killed() {
    let dir = tempfile::tempdir().unwrap();
    let set_mode = |mode| std::fs::write(dir.path().join("mode"), mode).unwrap();
    let server = start_s3_server(dir.path());
    let (shared, mut old) = source(2, "");
    set_mode("unconditional");
    assert!(
        old.ask("backup configure --archive s3://bucket/careless").error(1).contains("If-Match")
    );

    set_mode("");
    old.ask("backup configure --archive s3://bucket/prod --interval 500ms --keep 6s -a").ok();
    set_mode("slow");

    for _ in 0..20 {
        old.write(500);
    }

    wait_archived(&old);
    old.write(5000);
    drop(server);
    fail_over(&mut old, 2);
    old.wait_for_state("-e", "archiving fails");
    old.write(5000);

    let _server = start_s3_server(dir.path());
    set_mode("");
    wait_archived(&old);
    old.ask("backup create last").ok();

    let mut new = site(&shared, 2, 2, "");
    new.rows.clone_from(&old.rows);
    old.write(50);
    wait_archived(&old);
    drop(old);
    new.ask("backup verify --deep --from s3://bucket/prod").ok();
    new.ask("restore --from s3://bucket/prod --to last new.toml -a").ok();
    new.assert_all_rows();
}
