//! The archive of a cluster that has grown from two contents to four.

use crate::backup_book::wait_archived;
use crate::support::hosts::{Hosts, TOLERANT, Workload};

const ARCHIVE: &str = "file:///data/archive";

scenarios! {
    #[ignore = "slow"]
    each_kind_of_restore_has_the_contents_of_an_expansion,
    #[ignore = "slow"]
    a_stop_right_after_an_expansion_archives_every_row,
    #[ignore = "slow"]
    an_expansion_is_restorable_when_it_ends_however_rare_the_uploads_are,
    #[ignore = "slow"]
    an_archive_that_lacks_a_content_is_reported_and_not_restored,
}

fn each_kind_of_restore_has_the_contents_of_an_expansion(workload: Workload) {
    let mut cluster = archived_cluster(workload);
    let before = (wait_archived(&cluster), 2, cluster.rows.clone());

    expand(&mut cluster);
    cluster.ask("backup mark expanded").ok();
    let point = ("expanded".to_owned(), 4, cluster.rows.clone());
    cluster.write(20);
    let time = (wait_archived(&cluster), 4, cluster.rows.clone());
    cluster.write(20);
    let latest = ("latest".to_owned(), 4, cluster.rows.clone());

    cluster.ask("backup verify").ok();
    let listed = cluster.ask("backup list --json").json().remove(0);
    assert_eq!(listed["contents"].as_array().unwrap().len(), 4, "{listed}");
    cluster.wait_in_sync();

    for (target, contents, rows) in [latest, time, point, before] {
        wipe(&cluster);
        if contents == 4 {
            cluster.write_cluster_file("cluster.toml", 2, TOLERANT);
            cluster.expect_refusal(&restore(&target), "the archive has 4 contents");
        }

        cluster.write_cluster_file("cluster.toml", contents, TOLERANT);
        cluster.ask(&restore(&target)).ok();
        cluster.rows = rows;
        cluster.assert_all_rows();

        cluster.write(20);
        cluster.assert_all_rows();
        cluster.ask("compare").ok();
    }
}

fn a_stop_right_after_an_expansion_archives_every_row(workload: Workload) {
    let mut cluster = archived_cluster(workload);
    expand(&mut cluster);
    wipe(&cluster);

    cluster.write_cluster_file("cluster.toml", 4, TOLERANT);
    cluster.ask(&restore("latest")).ok();
    cluster.assert_all_rows();
}

fn an_expansion_is_restorable_when_it_ends_however_rare_the_uploads_are(workload: Workload) {
    let keys = format!("{TOLERANT}\narchive = '{ARCHIVE}'\narchive_interval = '1h'");
    let mut cluster = Hosts::running(workload, 4, 2, &keys);
    cluster.write(200);
    cluster.write_cluster_file("cluster.toml", 4, TOLERANT);
    cluster.ask("expand cluster.toml -a").ok();

    // A stop uploads the rest of the log, so the archive is copied before it.
    cluster.shell("cp -r /data/archive /data/copy").ok();
    wipe(&cluster);

    cluster.ask("backup restore --from file:///data/copy --to latest cluster.toml -a").ok();
    cluster.write(50);
    cluster.assert_all_rows();
}

fn an_archive_that_lacks_a_content_is_reported_and_not_restored(workload: Workload) {
    let mut cluster = archived_cluster(workload);
    wait_archived(&cluster);
    cluster.shell("mkdir old new && cp /data/archive/cluster* old").ok();
    expand(&mut cluster);
    let moment = wait_archived(&cluster);

    // The archive's own list of contents is rolled back, so only the cluster knows better.
    cluster.shell("cp /data/archive/cluster* new && mv old/* /data/archive").ok();
    let verified = cluster.ask("backup verify");
    assert!(verified.code == Some(1) && verified.out.contains("content 3"), "{}", verified.out);
    cluster.wait_for_state("-e", "the archive lacks a content");
    assert_eq!(cluster.ask("state -e").code, Some(1));

    cluster.shell("mv new/* /data/archive").ok();
    cluster.wait_in_sync();
    wipe(&cluster);

    cluster.shell("rm -r /data/archive/shards/3").ok();
    assert_eq!(cluster.ask(&format!("backup verify --from {ARCHIVE}")).code, Some(1));
    for contents in [2, 4] {
        cluster.write_cluster_file("cluster.toml", contents, TOLERANT);
        cluster.expect_refusal(&restore("latest"), "content 3");
        cluster.expect_refusal(&restore(&moment), "content 3");
    }
}

/// Returns a cluster with rows on two of four hosts.
fn archived_cluster(workload: Workload) -> Hosts {
    let keys = format!("{TOLERANT}\narchive = '{ARCHIVE}'\narchive_interval = '1s'");
    let mut cluster = Hosts::running(workload, 4, 2, &keys);
    cluster.write(200);
    cluster
}

/// Adds the other two hosts, and writes to all contents.
fn expand(cluster: &mut Hosts) {
    cluster.write_cluster_file("cluster.toml", 4, TOLERANT);
    let report = cluster.ask("expand cluster.toml -a").ok();
    let outcome = match cluster.workload {
        Workload::KeyValue => "the rows are distributed over all contents",
        Workload::Engine => "moving data to them is the job of your program",
    };
    assert!(report.contains(outcome), "{report}");

    cluster.write(50);
}

fn wipe(cluster: &Hosts) {
    cluster.ask("stop -a").ok();
    cluster.ask("wipe cluster.toml -a").ok();
}

fn restore(target: &str) -> String {
    format!("backup restore --from {ARCHIVE} --to {target} cluster.toml -a")
}
