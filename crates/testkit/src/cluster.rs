//! Hosts of a benchmark cluster: one agent for each, and the processes that it runs.
//!
//! A process is recognized by the path of its configuration, which lies in a folder of this run
//! alone. So no foreign process is ever signalled. However this process ends, a guard process kills
//! all others, and removes networks and files.

use std::fs;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use outrigger_cluster::catalog::tables::Dbid;
use outrigger_server::Error;
use outrigger_server::launcher::AGENT_PORT;
use rustix::process::{Pid, Signal, kill_process};

use super::network::HostNetwork;

/// Waits until its input ends. Then it kills every process that names the folder, runs `CLEAR`, and
/// removes the folder.
const GUARD: &str = r#"
cat >/dev/null
for round in 1 2 3 4 5; do
  found=
  for file in $(grep -slF "$WHERE/" /proc/[0-9]*/cmdline); do
    pid=${file#/proc/}; pid=${pid%/cmdline}
    [ "$pid" = "$$" ] || { kill -9 "$pid" 2>/dev/null && found=1; }
  done
  [ -n "$found" ] || break
done
eval "$CLEAR" >/dev/null 2>&1
[ -n "$KEEP" ] || [ -e "$WHERE/keep" ] || rm -rf "$WHERE"
"#;

#[derive(Debug)]
pub(crate) struct Host {
    /// Also the name of the host's folder.
    pub(crate) name: String,
    /// One for each network.
    pub(crate) addresses: Vec<String>,
    agent: Option<Child>,
}

#[derive(Debug)]
pub(crate) struct Hosts {
    dir: PathBuf,
    /// In the order of the cluster file.
    pub(crate) all: Vec<Host>,
    pub(crate) net: HostNetwork,
    guard: Child,
}

impl Hosts {
    /// Creates the folder and the networks, and starts the agents.
    pub(super) fn start(
        dir: &Path,
        count: u8,
        net: HostNetwork,
        keep: bool,
    ) -> Result<Self, Error> {
        fs::create_dir_all(dir).map_err(|cause| Error::file("cannot be made", dir, cause))?;
        // ORDER: the guard starts first, so that nothing ever runs without it.
        let guard = Command::new("sh")
            .args(["-c", GUARD])
            .env("WHERE", dir)
            .env("CLEAR", net.cleanup_script())
            .env("KEEP", if keep { "1" } else { "" })
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|cause| system_error("cannot start the guard process", cause))?;
        let mut hosts = Self { dir: dir.to_owned(), all: Vec::new(), net, guard };
        for number in 1..=count {
            let (name, addresses) = (format!("h{number}"), hosts.net.addresses(number));
            hosts.all.push(Host { name, addresses, agent: None });
        }
        hosts.net.create(count)?;
        for index in 0..hosts.all.len() {
            hosts.start_agent(index)?;
        }
        Ok(hosts)
    }

    /// Keeps the files when this is dropped.
    pub(crate) fn keep_files(&self) {
        drop(fs::write(self.dir.join("keep"), ""));
    }

    pub(crate) fn host_dir(&self, host: &str) -> PathBuf {
        self.dir.join(host)
    }

    /// Starts the agent of a host, unless it is running.
    pub(crate) fn start_agent(&mut self, index: usize) -> Result<(), Error> {
        let dir = self.dir.clone();
        let Some(host) = self.all.get_mut(index) else { return Ok(()) };
        if let Some(agent) = &mut host.agent
            && matches!(agent.try_wait(), Ok(None))
        {
            return Ok(());
        }
        let folder = dir.join(&host.name);
        fs::create_dir_all(&folder)
            .map_err(|cause| Error::file("cannot be made", &folder, cause))?;
        let config = folder.join("agent.toml");
        let all = host.addresses.len() > 1;
        let listen = host.addresses.first().filter(|_| !all).cloned();
        let listen = listen.unwrap_or_else(|| "0.0.0.0".to_owned());
        let text = format!(
            "data_dir = \"{}\"\nlisten = \"{listen}:{AGENT_PORT}\"\nlog = \"info\"\nplaintext = true\n",
            folder.join("agent").display()
        );
        fs::write(&config, text)
            .map_err(|cause| Error::file("cannot be written", &config, cause))?;
        let log = folder.join("agent.log");
        let stderr = fs::File::options().create(true).append(true).open(&log);
        let stderr = stderr.map_err(|cause| Error::file("cannot be made", &log, cause))?;
        let failed = |cause| Error::file("cannot be started", &config, cause);
        let executable = std::env::current_exe().map_err(failed)?;
        let mut command = self.net.command_on(index, &executable);
        let child = command
            .args(["agent", "--config"])
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr)
            .process_group(0)
            .spawn()
            .map_err(failed)?;
        host.agent = Some(child);
        Ok(())
    }

    /// Returns the process of an instance, if it is running.
    pub(crate) fn instance_processes(&self, host: &str, dbid: Dbid) -> Vec<Pid> {
        let config = self.host_dir(host).join("agent/instances").join(format!("{dbid}.toml"));
        find_processes(&config.display().to_string())
    }

    /// Returns the process of a host's agent, if it is running.
    pub(crate) fn agent_processes(&self, host: &str) -> Vec<Pid> {
        find_processes(&self.host_dir(host).join("agent.toml").display().to_string())
    }

    /// Returns the processes of a host, its agent included.
    pub(crate) fn all_processes(&self, host: &str) -> Vec<Pid> {
        find_processes(&format!("{}/", self.host_dir(host).display()))
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // The end of its input tells the guard to clean up.
        drop(self.guard.stdin.take().map(|mut input| input.flush()));
        drop(self.guard.wait());
        for host in &mut self.all {
            drop(host.agent.take().map(|mut agent| agent.wait()));
        }
    }
}

/// Signals these processes. Those that have ended are ignored.
pub(crate) fn signal(pids: &[Pid], signal: Signal) {
    for pid in pids {
        if let Err(error) = kill_process(*pid, signal) {
            tracing::debug!(%error, "cannot signal a process");
        }
    }
}

/// Returns the processes whose command line contains this text, except this one.
fn find_processes(text: &str) -> Vec<Pid> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir("/proc") else { return found };
    for entry in entries.flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok());
        let Some(pid) = pid.and_then(Pid::from_raw) else { continue };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let contains_text =
            |line: &[u8]| line.windows(text.len()).any(|part| part == text.as_bytes());
        if contains_text(&line) && pid != rustix::process::getpid() {
            found.push(pid);
        }
    }
    found
}

pub(super) fn system_error(what: &'static str, cause: io::Error) -> Error {
    Error::system(what, cause, "check permissions and the limit of processes")
}
