//! What happens around the processes of a host: ports are taken, files are deleted or cannot be
//! written, the program is replaced, and root runs a command.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use outrigger_testkit::{Process, eventually};
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, renameat_with};
use rustix::process::Signal;

use crate::support::BINARY;
use crate::support::hosts::{Hosts, MIRROR};

const KEYS: &str = "fts_probe_timeout = \"10s\"\nreplica_grace = \"1s\"\nmirroring = \"group\"";
const REBUILD: &str = "rebuild -a --config /data/sdw2/agent/instances/4.toml --from sdw1:6000";

#[test]
#[ignore = "slow"]
fn recover_names_a_taken_port_and_replaces_no_data_while_rows_are_written() {
    let mut cluster = Hosts::cluster(2, 2, KEYS);
    cluster.ask("stop --host sdw2 -a").ok();
    let log_dir = cluster.path(MIRROR).join("wal");
    let inode = log_dir.metadata().unwrap().ino();
    let taken = TcpListener::bind(cluster.localize("sdw2:8000")).unwrap();

    cluster.write(20);
    for mode in ["", "-F"] {
        let line = format!("recover --content 0 -a --timeout 2 {mode}");
        std::thread::scope(|scope| {
            let recovery = scope.spawn(|| {
                let message = "8000: cannot be listened on: the port is taken by";
                eventually("the recovery names the taken port", || {
                    cluster.ask(&line).out.contains(message)
                });
            });

            eventually("the recovery has finished", || {
                cluster.shell("for key in a b c d e f; do outrigger kv delete $key; done").ok();
                recovery.is_finished()
            });
        });
        assert_eq!(log_dir.metadata().unwrap().ino(), inode, "{mode}");
    }

    drop(taken);
    cluster.ask_until_ok("recover -a");
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn an_idle_primary_whose_directory_is_deleted_fails_over_and_is_recovered() {
    let mut cluster = Hosts::cluster(2, 2, KEYS);
    eventually("the directory is deleted", || {
        fs::remove_dir_all(cluster.path("data/sdw2/primary/gpseg1")).is_ok()
    });
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(20);
    cluster.ask_until_ok("recover -a");
    cluster.ask("recover -r -a").ok();
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn recover_restarts_processes_that_hang() {
    let standby = "standby = { host = \"sdw2\", data_dir = \"/data/sdw2/standby\" }";
    let mut cluster = Hosts::cluster(3, 3, &format!("{KEYS}\n{standby}"));
    let suspend = |cluster: &Hosts, dbid: u16| {
        cluster
            .shell(&format!("kill -STOP $(cut -d' ' -f1 data/*/agent/instances/{dbid}.pid)"))
            .ok();
    };

    // The primary of content 1 has lost its mirror, so nothing can replace it.
    suspend(&cluster, 6);
    cluster.write(20);

    // That primary, the mirror of content 0, and the standby.
    [3, 5, 8].into_iter().for_each(|dbid| suspend(&cluster, dbid));
    eventually("three instances count as dead", || {
        cluster.ask("state -e").out.matches("= dead: no heartbeat").count() == 3
    });

    let output = cluster.ask("recover -a").ok();
    assert!(
        output.contains("dbid 3 runs, but counts as dead") && !output.contains(" full "),
        "{output}"
    );

    // A mirror that is back in sync before the old primary has exited takes over from it.
    cluster.ask_until_ok("recover -r -a");
    cluster.wait_in_sync();
    cluster.assert_all_rows();

    // The plan is also shown if it restarts nothing but the standby.
    suspend(&cluster, 8);
    let restart = "dbid 8 runs, but counts as dead";
    eventually("the standby counts as dead", || {
        cluster.ask("recover --dry-run").out.contains(restart)
    });
    let output = cluster.ask("recover -a").ok();
    assert!(output.contains(restart), "{output}");
}

#[test]
#[ignore = "slow"]
fn a_primary_exits_when_an_old_copy_takes_the_place_of_its_directory() {
    let mut cluster = Hosts::cluster(2, 2, KEYS);
    let dir = cluster.path("data/sdw2/primary/gpseg1");
    let copy = cluster.path("copy");
    eventually("the directory is copied", || cluster.shell("cp -aT data/sdw2/primary/gpseg1 copy"));
    cluster.write(20);

    // As with a mount, the path leads to a directory at every moment.
    renameat_with(CWD, &dir, CWD, &copy, RenameFlags::EXCHANGE).unwrap();
    let log = "data/sdw2/agent/instances/3.log";
    eventually("the primary logs that its directory has changed", || {
        cluster.shell(&format!("grep mount {log}"))
    });
    cluster.ask_until_ok("recover -a");
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_coordinator_whose_log_output_hangs_still_fails_over() {
    let mut cluster = Hosts::new(2, 2, KEYS);
    let log = "data/sdw1/agent/instances/1.log";
    cluster.shell(&format!("mkdir -p $(dirname {log}) && mkfifo {log}")).ok();

    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let pipe = rustix::fs::open(cluster.path(log), flags, Mode::empty()).unwrap();
    // Fills the pipe, so that every further write to this log blocks.
    while rustix::io::write(&pipe, &[0; 512]).is_ok() {}

    for host in 1..=2 {
        cluster.start_agent(host);
    }

    let init = cluster.ask("init cluster.toml -a");
    fs::remove_file(cluster.path(log)).unwrap();
    init.ok();
    cluster.kill(3);
    cluster.wait_for_state("-e", "Roles Switched");
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_primary_whose_log_disk_is_replaced_fails_over_and_is_rebuilt_on_its_volumes() {
    let mut cluster = Hosts::new(2, 2, KEYS);
    let dir = cluster.path("data/sdw2/primary/gpseg1");
    fs::create_dir_all(&dir).unwrap();
    for name in ["wal", "store"] {
        fs::create_dir_all(cluster.path(name).join("lost+found")).unwrap();
        std::os::unix::fs::symlink(cluster.path(name), dir.join(name)).unwrap();
    }
    for host in 1..=2 {
        cluster.start_agent(host);
    }
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(20);

    fs::rename(cluster.path("wal"), cluster.path("broken")).unwrap();
    fs::create_dir(cluster.path("wal")).unwrap();
    cluster.wait_for_state("-e", "Roles Switched");
    eventually("the recovery names the step that accepts the disk", || {
        cluster.ask("recover -a --timeout 2").out.contains("wal/outrigger-new-disk")
    });
    assert_eq!(dir.join("wal").read_dir().unwrap().count(), 0);

    fs::write(dir.join("wal/outrigger-new-disk"), "").unwrap();
    cluster.ask_until_ok("recover -a");
    cluster.ask("recover -r -a").ok();
    cluster.assert_all_rows();

    assert!(dir.join("wal").is_symlink() && dir.join("store").is_symlink());
    let aside = dir.join("store/outrigger-volume/set-aside");
    eventually("the replaced data is deleted", || !aside.exists());
}

#[test]
#[ignore = "slow"]
fn replaced_data_stays_aside_until_the_replica_is_in_sync() {
    let mut cluster = Hosts::cluster(2, 2, KEYS);
    cluster.ask("stop --host sdw2 -a").ok();
    cluster.write(20);

    // As an agent runs it, but without the start that follows.
    cluster.shell(&format!("OUTRIGGER_EXIT_REPORT=1 outrigger {REBUILD}")).ok();
    let aside = cluster.path(MIRROR).join("set-aside");
    assert!(aside.join("wal").is_dir());

    cluster.ask("recover -a").ok();
    eventually("the replaced data is deleted", || !aside.exists());
}

#[test]
#[ignore = "slow"]
fn processes_start_with_the_last_known_addresses_of_a_name_that_does_not_resolve() {
    let mut cluster = Hosts::new(2, 2, KEYS);
    let ip = format!("[\"{}\"]", cluster.localize("sdw2:").trim_end_matches(':'));
    let file = fs::read_to_string(cluster.path("cluster.toml")).unwrap();
    fs::write(cluster.path("cluster.toml"), file.replace(&ip, "[\"sdw2.invalid\"]")).unwrap();

    for host in 1..=2 {
        let dir = cluster.path(&format!("data/sdw{host}/agent"));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("addresses.json"), format!("{{\"sdw2.invalid\": {ip}}}")).unwrap();
        cluster.start_agent(host);
    }

    assert!(cluster.ask("init cluster.toml -a").ok().contains("sdw2.invalid"));
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_direct_write_without_a_coordinator_goes_only_to_the_owner_of_the_row() {
    let cluster = Hosts::cluster(2, 2, KEYS);
    let put = "kv put key000001 new --coordinator sdw2:7000 --direct --content";
    let results =
        ["0 --at sdw1:6000", "1 --at sdw2:6000"].map(|to| cluster.ask(&format!("{put} {to}")));
    assert!(results.iter().any(|result| result.err.contains("which content owns this new row")));
    assert_eq!(cluster.ask("kv get key000001").ok().trim(), "new");
}

/// An agent whose instances outlive it, unless it is dropped.
struct Service(Process);

impl Service {
    fn start(cluster: &Hosts, program: &Path) -> Self {
        let mut command = Command::new(program);
        command.args(["agent", "--config"]).arg(cluster.path("data/sdw2/etc/agent.toml"));
        command.stdout(Stdio::null()).stderr(Stdio::null());

        let service = Self(Process::spawn(&mut command).unwrap());
        eventually("the agent listens", || {
            std::net::TcpStream::connect(cluster.localize("sdw2:7070")).is_ok()
        });
        service
    }

    fn end(&mut self, signal: Signal) {
        if self.0.is_running() {
            self.0.signal(signal);
            eventually("the agent exits", || !self.0.is_running());
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.end(Signal::TERM);
    }
}

#[test]
#[ignore = "slow"]
fn an_agent_finds_its_instances_and_its_program_again_without_its_small_files() {
    let bin = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = bin.path().join("outrigger");
    fs::hard_link(BINARY, &program).unwrap();
    let mut cluster = Hosts::new(2, 2, KEYS);

    cluster.start_agent(1);
    let mut agent = Service::start(&cluster, &program);
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(20);
    let processes = |cluster: &Hosts| cluster.ask("state -s | grep PID").ok();
    let before = processes(&cluster);

    cluster.shell("rm data/sdw2/agent/instances/*.pid data/sdw2/*/*/lock").ok();
    agent.end(Signal::HUP);
    let mut agent = Service::start(&cluster, &program);
    eventually("the agent has found its instances", || processes(&cluster) == before);

    // Without its state, an agent once started second processes and could not stop the first ones.
    agent.end(Signal::HUP);
    cluster.shell("rm data/sdw2/agent/agent-?").ok();
    let _agent = Service::start(&cluster, &program);
    eventually("the agent has adopted its instances", || {
        cluster.ask("recover -a").code == Some(0) && processes(&cluster) == before
    });

    // An upgrade. Meanwhile no new file can be written, as on a full disk.
    let script = "#!/bin/sh\necho $1 >> /data/upgraded\n";
    let script = format!("{}exec {BINARY} \"$@\"\n", cluster.localize(script));
    fs::write(cluster.path("new"), script).unwrap();
    cluster.shell(&format!("install new {}", program.display())).ok();
    cluster.shell("cd data/sdw2/agent/instances && rm 4.log && mkdir 4.log 4.pid 4.toml.new").ok();

    cluster.ask("stop --host sdw2 -a").ok();
    cluster.ask("recover -a").ok();
    assert_eq!(fs::read_to_string(cluster.path("data/upgraded")).unwrap(), "instance\ninstance\n");
    cluster.assert_all_rows();
}

#[test]
#[ignore = "needs root"]
fn a_rebuild_by_root_leaves_files_of_the_owner() {
    // The rebuild runs as the owner, whom the primary of this test's user has to admit.
    let mut cluster = Hosts::new(2, 2, KEYS);
    cluster.shell("echo 'plaintext = true' | tee -a data/sdw?/etc/agent.toml").ok();
    for host in 1..=2 {
        cluster.start_agent(host);
    }
    cluster.ask("init cluster.toml -a").ok();
    cluster.wait_in_sync();
    cluster.write(200);

    cluster.ask("stop --host sdw2 -a").ok();
    cluster.write(20);
    cluster.shell("chmod 755 . && chown -R 65534:65534 data/sdw2").ok();
    cluster.ask(REBUILD).ok();
    assert_eq!(cluster.shell(&format!("find {MIRROR} ! -uid 65534")).ok(), "");
}

#[test]
#[ignore = "slow"]
fn init_warns_of_ephemeral_ports_and_refuses_an_address_that_a_host_lacks() {
    let mut cluster = Hosts::new(2, 2, KEYS);
    for host in 1..=2 {
        cluster.start_agent(host);
    }

    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
    let port = range.split_whitespace().next().unwrap();
    let own = cluster.localize("sdw2:").replace(':', "\"");
    let file = fs::read_to_string(cluster.path("cluster.toml")).unwrap();
    let file = file.replace("= 6000", &format!("= {port}")).replace(&own, "192.0.2.99\"");
    fs::write(cluster.path("cluster.toml"), file).unwrap();

    let output = cluster.ask("init cluster.toml -a").err;
    assert!(output.contains(&format!("on sdw1 may take port {port}")), "{output}");
    assert!(output.contains("192.0.2.99 is not an address of sdw2"), "{output}");
    assert!(!cluster.path("data/sdw1/coordinator").exists());
}

#[test]
#[ignore = "slow"]
fn instances_whose_disks_are_swapped_say_so_and_keep_their_data() {
    let mut cluster = Hosts::cluster(2, 2, KEYS);
    cluster.write(20);
    cluster.ask("stop --host sdw2 -a").ok();

    let primary = cluster.path("data/sdw2/primary/gpseg1");
    let mirror = cluster.path(MIRROR);
    let swap = || renameat_with(CWD, &primary, CWD, &mirror, RenameFlags::EXCHANGE).unwrap();
    let inodes = || [&primary, &mirror].map(|dir| dir.join("wal").metadata().unwrap().ino());
    let before = inodes();

    swap();
    let message = "holds another instance";
    eventually("both instances report the swap", || {
        cluster.ask("recover -a --timeout 2").out.matches(message).count() == 2
    });
    swap();
    cluster.write(20);
    cluster.ask_until_ok("recover -a");
    assert_eq!(inodes(), before);
    cluster.assert_all_rows();
}
