//! The processes of an agent's instances: how they are started, adopted and stopped.
//!
//! Each instance has three files in the directory `instances`: its configuration, its log, and a
//! PID file while it runs. Instances outlive an agent that is killed or upgraded, and the next
//! agent finds them by those files and adopts them.
//!
//! A [thread](super::watcher) waits for each process, and reports its exit to the agent. A process
//! is stopped with SIGTERM, and killed if it has not exited after `stop_timeout`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use outrigger_node::Error;
use outrigger_node::internals::{Removal, remove_owned};
use outrigger_replica::{Identity, Replica};
use outrigger_wal::ClusterId;
use outrigger_wal::internals::disk::write_private;
use rustix::process::{Pid, Signal};

use super::data_dirs::{DataDirs, Specs};
use super::process::{self, Process};
use super::restart_schedule::RestartSchedule;
use super::watcher::{ChildWatcher, watch_adopted};
use super::{EventSender, INSTANCES_DIR, command, instance_config, log_files};
use crate::agent::{AgentInput, ExitCause, InstanceSpec};
use crate::catalog::tables::{Dbid, DesiredState};
use crate::config::AgentConfig;
use crate::daemon::own_directory;

/// How often a stopping agent checks whether its instances have exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct ChildProcesses {
    /// The agent's configuration, in the form in which its instances inherit it.
    config: AgentConfig,
    instances_dir: PathBuf,
    pub(super) data_dirs: DataDirs,
    pub(super) restarts: RestartSchedule,
    /// Whether the instances are killed when the agent exits.
    die_with_agent: bool,
    cluster: ClusterId,
    events: EventSender,
    running: BTreeMap<Dbid, RunningChild>,
    /// The specifications for which the configuration files were written.
    configured: Specs,
    /// The instances for which a process of an earlier agent was looked for.
    searched: BTreeSet<Dbid>,
}

struct RunningChild {
    process: Process,
    phase: ChildPhase,
}

/// How far the agent has gone in stopping a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ChildPhase {
    Running,
    Stopping { since: Instant },
    Killed,
}

impl ChildProcesses {
    pub(super) fn new(config: &AgentConfig, die_with_agent: bool, events: EventSender) -> Self {
        Self {
            config: instance_config::inherited(config),
            instances_dir: config.data_dir.join(INSTANCES_DIR),
            data_dirs: DataDirs::new(config),
            restarts: RestartSchedule::default(),
            die_with_agent,
            cluster: ClusterId::default(),
            events,
            running: BTreeMap::new(),
            configured: BTreeMap::new(),
            searched: BTreeSet::new(),
        }
    }

    /// Sets the cluster to which the instances belong.
    pub(super) const fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    /// Returns an instance that has a process, if there is one.
    pub(super) fn any_running(&self) -> Option<Dbid> {
        self.running.keys().next().copied()
    }

    /// Starts a process, and returns the input that tells the agent how that went.
    pub(super) fn start(&mut self, dbid: Dbid, spec: &InstanceSpec, all: &Specs) -> AgentInput {
        self.restarts.on_start(dbid);

        match self.try_start(dbid, spec, all) {
            Ok(_) if spec.is_rebuild() => {
                AgentInput::RebuildProgress { dbid, done_bytes: 0, total_bytes: 0 }
            }
            Ok(pid) => AgentInput::Started { dbid, pid },
            Err(error) => {
                tracing::error!(
                    %dbid, %error,
                    "an instance cannot be started; the agent will try again after a pause"
                );
                AgentInput::Exited { dbid, cause: ExitCause::Interrupted, text: error.to_string() }
            }
        }
    }

    /// Starts a process and returns its id.
    fn try_start(&mut self, dbid: Dbid, spec: &InstanceSpec, all: &Specs) -> Result<u32, Error> {
        let data_dir = Path::new(&spec.data_dir);
        match spec.desired_state {
            // The process itself refuses a directory without its control file.
            DesiredState::Up => self.data_dirs.check_permitted(data_dir)?,
            _ => self.data_dirs.check_new(spec.instance, data_dir, all)?,
        }

        let config_file = self.write_config(dbid, spec)?;
        let child = self.spawn(dbid, spec, &config_file)?;

        // ORDER: the process is identified before its watcher can reap it, which frees its id.
        let pid = Pid::from_child(&child);
        let process = Process::of_child(pid);
        let pid_file = process::pid_file(pid);

        let watcher = ChildWatcher {
            dbid,
            child,
            is_rebuild: spec.is_rebuild(),
            data_dir: data_dir.to_owned(),
            log_file: self.log_path(dbid),
            events: self.events.clone(),
        };
        if watcher.spawn().is_err() {
            let cause = io::ErrorKind::Other.into();
            return Err(Error::file("cannot be watched", &config_file, cause));
        }

        self.write_pid_file(dbid, &pid_file);
        Ok(self.track(dbid, process))
    }

    fn spawn(&self, dbid: Dbid, spec: &InstanceSpec, config_file: &Path) -> Result<Child, Error> {
        let log = log_files::open(&self.log_path(dbid));
        let mut command = command::for_instance(&self.config, spec, config_file)?;
        if self.die_with_agent {
            command::die_with_agent(&mut command);
        }

        // The process gets a group of its own, because Ctrl-C at a terminal is for the agent, which
        // then stops the instances cleanly.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).process_group(0);
        command.spawn().map_err(|cause| {
            Error::file("cannot be started", command.get_program().as_ref(), cause)
        })
    }

    /// Enters a process into the table, and returns its id.
    fn track(&mut self, dbid: Dbid, process: Process) -> u32 {
        let pid = process.id();
        self.running.insert(dbid, RunningChild { process, phase: ChildPhase::Running });
        pid
    }

    /// Rewrites the configuration files of running instances whose specification has changed. An
    /// instance that has lost its coordinator reads the new addresses from there.
    pub(super) fn update_configs(&mut self, specs: &Specs) {
        for (&dbid, spec) in specs {
            let is_outdated =
                self.running.contains_key(&dbid) && self.configured.get(&dbid) != Some(spec);
            if is_outdated && let Err(error) = self.write_config(dbid, spec) {
                tracing::error!(
                    %dbid, %error,
                    "the configuration file of an instance cannot be written; it keeps its old \
                     configuration"
                );
            }
        }
    }

    fn write_config(&mut self, dbid: Dbid, spec: &InstanceSpec) -> Result<PathBuf, Error> {
        let path =
            instance_config::write(&self.instances_dir, dbid, self.cluster, spec, &self.config)?;
        self.configured.insert(dbid, spec.clone());
        Ok(path)
    }

    /// Takes over the instances that an earlier agent has started and that still run, and returns
    /// their process ids. Each instance is looked for only once, since any later process is this
    /// agent's own.
    pub(super) fn adopt_running(&mut self, specs: &Specs) -> Vec<(Dbid, u32)> {
        let mut adopted = Vec::new();
        for (&dbid, spec) in specs {
            if self.searched.insert(dbid)
                && let Some(pid) = self.adopt(dbid, spec)
            {
                adopted.push((dbid, pid));
            }
        }
        adopted
    }

    fn adopt(&mut self, dbid: Dbid, spec: &InstanceSpec) -> Option<u32> {
        let process = Process::adopt(|| self.find_process(dbid))?;

        // The process may be left over from an earlier cluster that used the same dbid.
        if holds_other_instance(spec) {
            return None;
        }

        watch_adopted(dbid, process.clone(), self.events.clone()).ok()?;
        Some(self.track(dbid, process))
    }

    /// Returns whether a process that an agent has started for an instance still runs. That proves
    /// that the host has not been off since.
    ///
    /// A process without a PID file does not count, because an administrator may have started it
    /// after a reboot. Nor does one that was killed and only waits to be reaped.
    pub(super) fn has_live_process(&self, dbid: Dbid) -> bool {
        self.read_pid(dbid).is_some_and(|pid| process::has_config(pid, &self.config_path(dbid)))
    }

    /// Returns the process of an instance, if it runs, even if its PID file is lost.
    fn find_process(&self, dbid: Dbid) -> Option<Pid> {
        self.read_pid(dbid).or_else(|| process::search(&self.config_path(dbid)))
    }

    /// Updates the table of processes from an input that is on its way to the agent.
    pub(super) fn on_event(&mut self, input: &AgentInput) {
        let AgentInput::Exited { dbid, cause, text } = input else { return };

        let was_stopped =
            self.running.remove(dbid).is_some_and(|child| child.phase != ChildPhase::Running);
        if !was_stopped && *cause != ExitCause::Completed {
            let log = self.log_path(*dbid);
            tracing::warn!(log = %log.display(), "dbid {dbid} is down: {text}");
        }

        // A file that remains does no harm, because it can name no other process.
        drop(fs::remove_file(self.pid_path(*dbid)));
    }

    /// Tells a process to stop cleanly.
    pub(super) fn stop(&mut self, dbid: Dbid) {
        if let Some(child) = self.running.get_mut(&dbid) {
            child.stop(dbid);
        }
    }

    /// Returns the time until a process has to be killed, if any is stopping.
    pub(super) fn time_until_next_kill(&self) -> Option<Duration> {
        let longest = self.running.values().filter_map(RunningChild::stopping_for).max()?;
        Some(self.config.stop_timeout.saturating_sub(longest))
    }

    /// Kills the processes that did not stop in time.
    pub(super) fn kill_overdue(&mut self) {
        for (&dbid, child) in &mut self.running {
            if child.stopping_for().is_some_and(|time| time >= self.config.stop_timeout) {
                tracing::warn!(%dbid, "an instance did not stop in time; killing it");
                child.phase = ChildPhase::Killed;
                child.signal(dbid, Signal::KILL);
            }
        }
    }

    /// Stops all processes and waits until they have exited.
    pub(super) async fn stop_all(&mut self) {
        for (&dbid, child) in &mut self.running {
            child.stop(dbid);
        }

        let began = Instant::now();
        while self.running.values().any(|child| !child.process.has_exited()) {
            if began.elapsed() >= self.config.stop_timeout {
                self.kill_overdue();
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Removes the data of an instance, and returns the input that tells the agent how that went.
    pub(super) fn remove(&self, dbid: Dbid, spec: &InstanceSpec) -> AgentInput {
        match self.remove_data(spec) {
            Ok(Removal::Complete) => AgentInput::Removed { dbid },
            Ok(Removal::OtherFilesRemain) => {
                tracing::warn!(
                    %dbid, dir = %spec.data_dir,
                    "files were left in the directory of a removed instance, because they may not \
                     be its own or lie outside `data_roots`"
                );
                AgentInput::Removed { dbid }
            }
            Err(error) => {
                tracing::error!(
                    %dbid, %error,
                    "the data directory of an instance cannot be removed; it is no longer used, \
                     so remove it by hand"
                );
                AgentInput::Exited { dbid, cause: ExitCause::Failed, text: error.to_string() }
            }
        }
    }

    /// Removes what provably belongs to an instance, and nothing else.
    fn remove_data(&self, spec: &InstanceSpec) -> Result<Removal, Error> {
        let dir = Path::new(&spec.data_dir);
        if self.data_dirs.check_permitted(dir).is_err() {
            return Ok(Removal::OtherFilesRemain);
        }

        // S11: a replica of another generation is kept, because it may hold the last copy of commits.
        let InstanceSpec { shard, instance, log, segment_bytes, .. } = *spec;
        let assigned = Identity { cluster: self.cluster, shard, instance, log, segment_bytes };
        own_directory::set_other_generation_aside(dir, assigned)?;
        remove_owned(dir, instance)
    }

    fn write_pid_file(&self, dbid: Dbid, text: &str) {
        let path = self.pid_path(dbid);
        if let Err(cause) = write_private(&path, text) {
            let error = Error::file("cannot be written", &path, cause);
            tracing::warn!(
                %dbid, %error,
                "an instance runs without a PID file, so a restarted agent may not find it; check \
                 the agent's directory"
            );
        }
    }

    /// Returns the process that the PID file of an instance names, if it still exists.
    fn read_pid(&self, dbid: Dbid) -> Option<Pid> {
        process::named_in(&fs::read_to_string(self.pid_path(dbid)).ok()?)
    }

    fn pid_path(&self, dbid: Dbid) -> PathBuf {
        self.instances_dir.join(format!("{dbid}.pid"))
    }

    fn config_path(&self, dbid: Dbid) -> PathBuf {
        self.instances_dir.join(format!("{dbid}.toml"))
    }

    fn log_path(&self, dbid: Dbid) -> PathBuf {
        self.instances_dir.join(format!("{dbid}.log"))
    }
}

impl RunningChild {
    fn stop(&mut self, dbid: Dbid) {
        if self.phase == ChildPhase::Running {
            self.phase = ChildPhase::Stopping { since: Instant::now() };
        }
        self.signal(dbid, Signal::TERM);

        // A process that was suspended with SIGSTOP could not exit otherwise.
        self.signal(dbid, Signal::CONT);
    }

    /// Returns how long ago the process was told to stop, unless it has been killed since.
    fn stopping_for(&self) -> Option<Duration> {
        match self.phase {
            ChildPhase::Stopping { since } => Some(since.elapsed()),
            ChildPhase::Running | ChildPhase::Killed => None,
        }
    }

    fn signal(&self, dbid: Dbid, signal: Signal) {
        if let Err(error) = self.process.signal(signal) {
            tracing::error!(
                %dbid, pid = self.process.id(), signal = signal.as_raw(), %error,
                "the agent cannot send a signal to an instance; stop its process by hand"
            );
        }
    }
}

/// Returns whether the data directory in a specification belongs to another instance.
fn holds_other_instance(spec: &InstanceSpec) -> bool {
    let found = Replica::read_identity(Path::new(&spec.data_dir));
    found.is_ok_and(|found| found.instance != spec.instance)
}
