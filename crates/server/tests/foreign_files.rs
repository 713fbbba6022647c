//! Real processes: a mistyped path costs no file that is not ours.

use crate::support::hosts::{Hosts, PATIENT};

fn put_file(cluster: &Hosts, name: &str) {
    let path = cluster.path(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, "precious\n").unwrap();
}

fn assert_kept(cluster: &Hosts, name: &str) {
    assert_eq!(std::fs::read_to_string(cluster.path(name)).unwrap(), "precious\n", "{name}");
}

#[test]
#[ignore = "slow"]
fn a_directory_that_is_not_free_is_refused_when_it_is_named() {
    let mut cluster = Hosts::cluster(3, 3, PATIENT);
    put_file(&cluster, "data/other/store/photo");
    cluster.shell("ln -s /data/sdw2/primary/gpseg1 /data/link").ok();
    for (dir, reason) in [
        ("/data/other", "is not empty"),
        ("/data/sdw2", "the agent's own directory"),
        ("/data/sdw2/agent/standby", "the agent's own directory"),
        ("/data/sdw2/primary", "the directory of dbid"),
        ("/data/link/standby", "the directory of instance"),
        ("/data/missing/../other", "`..`"),
    ] {
        let command = format!("init-standby --host sdw2 --data-dir {dir} -a --timeout 20");
        cluster.expect_refusal(&command, reason);
    }
    cluster.shell("echo '0|sdw3|8001|/data/other' > moves").ok();
    cluster.expect_refusal("move-mirrors -i moves -a", "is not empty");
    cluster.wait_in_sync();

    cluster.kill_host(2);
    cluster.write(5);
    let sdw2 = cluster.localize("sdw2:");
    let sdw3 = cluster.localize("sdw3:");
    let line = format!("{sdw2}8000|/data/sdw2/mirror/gpseg0 {sdw3}8001|/data/other");
    cluster.shell(&format!("echo '{}' > plan", line.replace(':', "|"))).ok();
    cluster.expect_refusal("recover -i plan -a", "is not empty");

    put_file(&cluster, "notes");
    cluster.expect_refusal("recover -o notes", "exists");
    cluster.expect_refusal("kv load rows.csv --key id --ack-log notes", "exists");
    assert_kept(&cluster, "notes");
    assert_kept(&cluster, "data/other/store/photo");
}

#[test]
#[ignore = "slow"]
fn a_cluster_is_neither_created_nor_enlarged_over_other_files() {
    let keys = format!("{PATIENT}\nmirroring = 'none'");
    let mut cluster = Hosts::new(3, 2, &keys);
    cluster.shell("echo 'data_roots = [\"/data/sdw2\"]' >> data/sdw2/etc/agent.toml").ok();

    for host in 1..=3 {
        cluster.start_agent(host);
    }

    let refuse = |command: &str, dir: &str| {
        let file = format!("data/{dir}/photo");
        put_file(&cluster, &file);
        cluster.expect_refusal(command, "is not empty");
        assert_kept(&cluster, &file);
        std::fs::rename(cluster.path(&file), cluster.path("photo")).unwrap();
        std::fs::create_dir(cluster.path(&format!("data/{dir}/lost+found"))).unwrap();
    };
    refuse("init cluster.toml -a", "sdw2/primary/gpseg1");
    cluster.ask("init cluster.toml -a").ok();
    cluster.expect_refusal("init-standby --host sdw2 --data-dir /data/sdw22 -a", "data_roots");
    refuse("add-mirrors --cluster cluster.toml -a", "sdw2/mirror/gpseg0");
    cluster.write_cluster_file("larger.toml", 3, &keys);
    refuse("expand larger.toml -a", "sdw3/primary/gpseg2");
}

#[test]
#[ignore = "slow"]
fn a_removed_instance_takes_only_its_own_files_with_it() {
    let cluster = Hosts::cluster(2, 2, PATIENT);
    let create = "init-standby --host sdw2 --data-dir /data/sdw2/standby -a";
    cluster.ask(create).ok();
    cluster.ask("remove-standby -a").ok();
    assert!(!cluster.path("data/sdw2/standby").exists());

    cluster.ask(create).ok();
    put_file(&cluster, "data/sdw2/standby/notes");
    cluster.ask("remove-standby -a").ok();
    assert_eq!(cluster.shell("ls -A /data/sdw2/standby").ok(), "notes\n");
    cluster.wait_in_sync();
}
