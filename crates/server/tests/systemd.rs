//! Real processes: what an agent tells systemd, for which a socket stands in. The tests under the
//! real systemd are in `tests/package/`.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use outrigger_testkit::{CommandResult, Process, TIMEOUT, eventually, is_alive, signal};
use rustix::process::{Pid, Signal};

use crate::support::BINARY;
use crate::support::hosts::{Hosts, TOLERANT};

const FILE: &str = "data/sdw1/etc/agent.toml";

#[test]
#[ignore = "slow"]
fn an_agent_is_ready_when_it_listens_and_its_instances_do_not_speak_for_it() {
    let mut cluster = Hosts::new(2, 2, TOLERANT);
    cluster.start_agent(2);
    let unit = Unit::start(&cluster);
    TcpStream::connect(listen_address(&cluster)).unwrap();

    cluster.ask("init cluster.toml -a").ok();
    let children = cluster.shell(&format!("pgrep -P {}", unit.main.as_raw_pid())).ok();
    for pid in children.lines() {
        let environment = fs::read(format!("/proc/{pid}/environ"));
        let environment = String::from_utf8_lossy(&environment.unwrap()).into_owned();
        assert!(environment.contains("PATH=") && !environment.contains("NOTIFY_SOCKET="));
    }
}

#[test]
#[ignore = "slow"]
fn a_reload_does_not_leave_running_instances_with_other_certificates_than_their_agent() {
    let hosts = Hosts::new(1, 1, "mirroring = 'none'");
    let mut unit = Unit::start(&hosts);
    hosts.ask("init cluster.toml -a").ok();

    hosts.ask("cert tls --cluster cluster.toml").ok();
    let file = fs::read_to_string(hosts.path(FILE)).unwrap();
    fs::write(hosts.path(FILE), format!("{file}tls = {:?}", hosts.path("tls/host-sdw1"))).unwrap();
    let error = unit.reload().error(2);
    assert!(error.contains("has started with another `tls`"), "{error}");
    assert!(unit.first.is_running());
}

#[test]
fn an_agent_refuses_a_directory_that_another_user_could_replace() {
    let hosts = Hosts::new(1, 1, "");
    hosts.shell("chmod 777 data/sdw1").ok();

    let error = hosts.ask(&format!("agent --config {FILE}")).error(2);
    assert!(error.contains("sdw1 is writable by everybody"), "{error}");
}

#[test]
fn a_reload_replaces_the_agent_only_if_its_file_is_good() {
    let hosts = Hosts::new(1, 1, "");
    let mut unit = Unit::start(&hosts);
    let good = fs::read_to_string(hosts.path(FILE)).unwrap();
    let address = listen_address(&hosts);
    let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = stranger.local_addr().unwrap().to_string();
    let neighbour = TcpListener::bind(address.replace(".1:", ".99:")).unwrap();
    let everywhere = format!("0.0.0.0:{}", neighbour.local_addr().unwrap().port());

    for (file, reason) in [
        (format!("{good}metrics_port_ofset = 1"), "metrics_port_ofset"),
        (format!("{good}tls = '/missing'"), "/missing"),
        (format!("{good}metrics_tls = '/missing.pem'"), "/missing.pem"),
        (format!("{good}log = 'outrigger=loud'"), "log"),
        (good.replace("/agent\"", "/etc\""), "not the directory of the running agent"),
        (good.replace(&address, &taken), "the port is taken"),
        (good.replace(&address, &everywhere) + "plaintext = true", "the port is taken"),
        (good.replace(&address, "192.0.2.1:7070") + "plaintext = true", "no address of this host"),
    ] {
        fs::write(hosts.path(FILE), file).unwrap();
        let error = unit.reload().error(2);
        assert!(error.contains(reason), "{error}");
        assert!(unit.first.is_running());
    }

    fs::write(hosts.path(FILE), good).unwrap();
    unit.reload().ok();
    let pid = unit.next_message().strip_prefix("MAINPID=").unwrap().parse().unwrap();
    unit.main = Pid::from_raw(pid).unwrap();
    assert!(!unit.first.is_running());
    TcpStream::connect(address).unwrap();
    assert_eq!(unit.next_message(), "READY=1");

    // The check does not read the agent's state, so only the new agent finds this fault.
    hosts.shell("cd data/sdw1/agent && rm -f agent-0 && mkdir agent-0").ok();
    let failed = unit.reload();
    assert_eq!(failed.code, Some(2));
    assert!(failed.err.contains("the new agent has exited before it listened"), "{}", failed.err);
}

fn listen_address(hosts: &Hosts) -> String {
    let file: toml::Table = fs::read_to_string(hosts.path(FILE)).unwrap().parse().unwrap();
    file["listen"].as_str().unwrap().to_owned()
}

/// The service of the first host.
struct Unit<'a> {
    hosts: &'a Hosts,
    socket: UnixDatagram,
    first: Process,
    main: Pid,
}

impl<'a> Unit<'a> {
    /// Starts the agent, and waits until it reports that it is ready.
    fn start(hosts: &'a Hosts) -> Self {
        let socket = UnixDatagram::bind(hosts.path("notify")).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();

        let mut command = Command::new(BINARY);
        command.args(["agent", "--config"]).arg(hosts.path(FILE));
        command.env("NOTIFY_SOCKET", hosts.path("notify"));
        let first = Process::start(command, &hosts.path("agent.log")).unwrap();

        let unit = Self { hosts, socket, main: first.pid(), first };
        assert_eq!(unit.next_message(), "READY=1");
        unit
    }

    fn next_message(&self) -> String {
        let mut message = [0; 64];
        let length = self.socket.recv(&mut message).expect("the agent tells systemd");
        String::from_utf8_lossy(&message[..length]).trim().to_owned()
    }

    /// A new agent inherits standard error, so a pipe there would stay open.
    fn reload(&self) -> CommandResult {
        let result = self.hosts.shell(&format!(
            "NOTIFY_SOCKET=$PWD/notify outrigger agent --config {FILE} --replace {} 2>reload.log",
            self.main.as_raw_pid()
        ));
        CommandResult { err: fs::read_to_string(self.hosts.path("reload.log")).unwrap(), ..result }
    }
}

impl Drop for Unit<'_> {
    fn drop(&mut self) {
        if is_alive(self.main) {
            signal(&[self.main], Signal::TERM);
        }
        eventually("the agent has exited", || !is_alive(self.main));
    }
}
