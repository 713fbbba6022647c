//! The command line with which an agent starts an instance.
//!
//! A coordinator or standby always runs the agent's own executable. A segment may run an embedder's
//! program instead: see [`SegmentProgram`].

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use outrigger_node::Error;

use crate::agent::InstanceSpec;
use crate::catalog::tables::{DesiredState, Rebuild};
use crate::config::AgentConfig;
use crate::daemon::{INIT_VARIABLE, exit_report, instance_program, known_addresses};

/// The variable that names systemd's socket. No child gets it, because an embedder's program might
/// report its own readiness or exit there as if it were the service.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// The program that runs, rebuilds and restores a segment.
pub(super) enum SegmentProgram<'a> {
    /// The agent's own file names it. That file is trusted, so it may be any command.
    OfAgent { path: &'a str, arguments: &'a [String] },
    /// The cluster names it. That name has come over the network, so the file is checked first.
    OfCluster { path: &'a str },
    /// Neither names one, so the agent's own executable serves as the key-value store.
    BuiltIn,
}

impl<'a> SegmentProgram<'a> {
    /// Chooses between the `program` of the agent's file and that of the cluster file.
    pub(super) fn choose(of_agent: &'a [String], of_cluster: Option<&'a str>) -> Self {
        match (of_agent.split_first(), of_cluster) {
            (Some((path, arguments)), _) => Self::OfAgent { path, arguments },
            (None, Some(path)) => Self::OfCluster { path },
            (None, None) => Self::BuiltIn,
        }
    }

    pub(super) fn command(&self) -> Result<Command, Error> {
        match *self {
            Self::OfAgent { path, arguments } => {
                let mut command = Command::new(path);
                command.args(arguments);
                Ok(command)
            }
            Self::OfCluster { path } => {
                let checked = instance_program::check(Path::new(path))?;
                let mut command = Command::new(checked);
                command.arg0(path);
                Ok(command)
            }
            Self::BuiltIn => Ok(Command::new(own_executable())),
        }
    }
}

/// Returns the command that brings an instance into its desired state.
pub(super) fn for_instance(
    agent: &AgentConfig,
    spec: &InstanceSpec,
    config_file: &Path,
) -> Result<Command, Error> {
    let program = SegmentProgram::choose(&agent.program, spec.program.as_deref());
    let mut command;
    if spec.is_segment() {
        command = program.command()?;
        command.arg(if spec.is_rebuild() { "rebuild" } else { "instance" });
    } else {
        command = Command::new(own_executable());
        command.arg("coordinator");
    }
    command.arg("--config").arg(config_file);

    let is_embedders_program = spec.is_segment() && !matches!(program, SegmentProgram::BuiltIn);
    match spec.desired_state {
        DesiredState::New if is_embedders_program => {
            command.arg("--init");
        }
        DesiredState::New => {
            command.env(INIT_VARIABLE, "true");
        }
        DesiredState::Rebuild(mode) => add_rebuild_arguments(&mut command, spec, mode),
        DesiredState::Up | DesiredState::Down | DesiredState::Removed => {}
    }

    report_to_agent(&mut command);
    known_addresses::pass_on(&agent.data_dir, &mut command);
    Ok(command)
}

fn add_rebuild_arguments(command: &mut Command, spec: &InstanceSpec, mode: Rebuild) {
    command.args(["--from", &spec.source.join(","), "--progress", "json"]);
    if mode == Rebuild::RepairFirst {
        command.arg("--repair");
    }
    if let Some(rate) = spec.max_rate_bytes {
        command.args(["--max-rate", &rate.to_string()]);
    }
}

/// Makes a process report to this agent, and not to the service manager.
pub(super) fn report_to_agent(command: &mut Command) {
    exit_report::request(command);
    command.env_remove(NOTIFY_SOCKET);
}

/// Makes a process exit when this agent does.
pub(super) fn die_with_agent(command: &mut Command) {
    command.args(["--die-with", &std::process::id().to_string()]);
}

/// Returns the executable of this process. If an upgrade has replaced it, this is the new one.
fn own_executable() -> PathBuf {
    const DELETED: &str = " (deleted)";
    let running = PathBuf::from("/proc/self/exe");
    let Ok(path) = fs::read_link(&running) else { return running };
    let replaced = path.to_str().and_then(|path| path.strip_suffix(DELETED)).map(PathBuf::from);

    // Without a new executable, the old one can still be started through the running process.
    replaced.unwrap_or(path).canonicalize().unwrap_or(running)
}
