//! `systemctl reload`: replaces the running agent, and succeeds only once the new one listens.
//!
//! systemd restarts nothing while a reload is under way, so a command that waited for the restart
//! would wait forever. This command therefore starts the new agent itself, and makes it the unit's
//! main process. As after a restart, that agent gets the unit's present environment and limits.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use outrigger_cluster::internals::AgentConfig;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use sd_notify::NotifyState;

use crate::{Error, Verdict, http};

/// Prints its process id, and becomes the given command when a line arrives.
const WAITING_SHELL: &str = r#"echo $$ && read -r line && exec "$@" </dev/null"#;

/// Replaces the agent that has the process id `running` with one that reads the file at `path`.
pub(super) fn replace(running: u32, path: &Path, config: &AgentConfig) -> Result<Verdict, Error> {
    if outrigger_input::variable("NOTIFY_SOCKET").is_none() {
        let cause = "works only as `ExecReload` of a unit with `NotifyAccess=exec`".to_owned();
        return Err(Error::Option { option: "--replace", cause });
    }

    // ORDER: the handle is opened first, so it belongs to the process that the check looks at.
    let old = open_process(running).map_err(failed)?;
    outrigger_cluster::internals::check_reload(config, running)?;
    if let Some(file) = &config.metrics_tls {
        http::check_certificate(file)
            .map_err(|cause| Error::Option { option: "metrics_tls", cause: cause.to_string() })?;
    }

    // ORDER: systemd watches the new process before the old one exits. If the new agent fails or
    // this command is killed, systemd then sees a failed agent, and starts another.
    let successor = Successor::prepare(path).map_err(failed)?;
    sd_notify::notify(&[NotifyState::MainPid(successor.pid)]).map_err(failed)?;

    hang_up(&old).map_err(failed)?;
    successor.start().map_err(failed)?;
    Ok(Verdict::Good)
}

fn failed(cause: io::Error) -> Error {
    let advice = "see `systemctl status outrigger-agent`; the instances keep running";
    outrigger_node::Error::system("the agent cannot be replaced", cause, advice).into()
}

fn open_process(pid: u32) -> io::Result<OwnedFd> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(pidfd_open(pid, PidfdFlags::empty())?)
}

/// Has an agent exit without its instances, and waits until its port and its lock are free.
fn hang_up(agent: &OwnedFd) -> io::Result<()> {
    pidfd_send_signal(agent, Signal::HUP)?;
    retry_on_intr(|| poll(&mut [PollFd::new(agent, PollFlags::IN)], None))?;
    Ok(())
}

/// A process that waits to become the new agent. It exits if this is dropped.
struct Successor {
    pid: u32,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Successor {
    fn prepare(config: &Path) -> io::Result<Self> {
        // `setsid` exits at once, which makes the process a child of systemd. For any other
        // process, systemd would neither learn the exit code nor wait during `systemctl stop`.
        let mut setsid = Command::new("setsid")
            .args(["--fork", "sh", "-c", WAITING_SHELL, "sh"])
            .arg(std::env::current_exe()?)
            .args(["agent", "--config"])
            .arg(config)
            .env_remove("MAINPID")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|cause| io::Error::other(format!("cannot run `setsid`: {cause}")))?;
        let input = setsid.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut output = BufReader::new(setsid.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
        setsid.wait()?;

        let pid = next_line(&mut output)?.trim().parse().map_err(io::Error::other)?;
        Ok(Self { pid, input, output })
    }

    /// Starts the agent, and waits until it announces its address.
    fn start(mut self) -> io::Result<()> {
        writeln!(self.input)?;
        next_line(&mut self.output)?;
        Ok(())
    }
}

fn next_line(output: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    if output.read_line(&mut line)? == 0 {
        return Err(io::Error::other("the new agent has exited before it listened"));
    }
    Ok(line)
}
