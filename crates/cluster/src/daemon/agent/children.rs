//! The child processes of an agent.
//!
//! One thread waits for each process, even if an earlier agent started it. A process that does not
//! stop in time is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use outrigger_net::internals::Backoff;
use outrigger_node::Error;
use outrigger_node::internals::{Removal, remove_owned};
use outrigger_replica::Identity;
use outrigger_wal::ClusterId;
use outrigger_wal::internals::disk::write_private;
use rustix::process::{Pid, Signal};
use tokio::sync::mpsc::UnboundedSender;

use super::data_dirs::{DataDirs, Specs};
use super::process::{self, Process};
use super::{AgentEvent, instance_config, log_files, obstacles};
use crate::agent::{AgentInput, ExitCause, InstanceSpec};
use crate::catalog::tables::{Dbid, DesiredState, Rebuild};
use crate::config::AgentConfig;
use crate::daemon::exit_report::{self, ExitReport};
use crate::daemon::own_directory;

/// Pause before an instance that has exited is started again: the first one, and the longest.
const MIN_START_PAUSE: Duration = Duration::from_secs(1);
const MAX_START_PAUSE: Duration = Duration::from_secs(60);
const START_BACKOFF: Backoff = Backoff::new(MIN_START_PAUSE, MAX_START_PAUSE);
/// How often a stopping agent checks whether its instances have exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct ChildProcesses {
    dir: PathBuf,
    pub(super) data_dirs: DataDirs,
    inherited: AgentConfig,
    /// The program of instances with data; empty for this one.
    program: Vec<String>,
    stop_timeout: Duration,
    /// Whether the instances are killed when the agent exits.
    die_with_agent: bool,
    cluster: ClusterId,
    events: UnboundedSender<AgentEvent>,
    running: BTreeMap<Dbid, RunningChild>,
    /// The specifications for which the configuration files were written.
    configured: BTreeMap<Dbid, InstanceSpec>,
    starts: BTreeMap<Dbid, Starts>,
    /// The instances for which a process of an earlier agent was looked for.
    searched: BTreeSet<Dbid>,
}

/// The starts of an instance that exits by itself.
struct Starts {
    last: Instant,
    backoff: Backoff,
    /// When the next one is due.
    due: Option<Instant>,
}

impl Starts {
    /// Plans the next start, and doubles the pause after it.
    fn plan(&mut self, now: Instant) {
        if now.duration_since(self.last) > MAX_START_PAUSE {
            self.backoff.reset();
        }
        self.due = Some(now + self.backoff.next_delay());
    }
}

struct RunningChild {
    process: Process,
    phase: ChildPhase,
}

impl RunningChild {
    fn signal(&self, dbid: Dbid, signal: Signal) {
        if let Err(error) = self.process.signal(signal) {
            tracing::error!(
                %dbid, pid = self.process.id(), signal = signal.as_raw(), %error,
                "the agent may not signal the process of an instance; stop that process by hand"
            );
        }
    }
}

/// How far the agent has gone to end a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ChildPhase {
    Running,
    /// It was told to stop.
    Stopping {
        since: Instant,
    },
    Killed,
}

/// Returns the program of instances with data: the agent's choice, the cluster's, or this one.
pub(super) fn instance_command(
    of_agent: &[String],
    of_cluster: &[String],
) -> Result<Command, Error> {
    match (of_agent.split_first(), of_cluster.split_first()) {
        (Some((program, arguments)), _) => {
            let mut command = Command::new(program);
            command.args(arguments);
            Ok(command)
        }
        (None, Some((program, arguments))) => {
            let checked = crate::daemon::instance_program::check(program.as_ref(), arguments)?;
            let mut command = Command::new(checked);
            command.arg0(program);
            Ok(command)
        }
        (None, None) => Ok(Command::new(own_program())),
    }
}

impl ChildProcesses {
    pub(super) fn new(
        config: &AgentConfig,
        die_with_agent: bool,
        events: UnboundedSender<AgentEvent>,
    ) -> Self {
        Self {
            dir: config.data_dir.clone(),
            data_dirs: DataDirs::new(config),
            inherited: instance_config::inherited(config),
            program: config.program.clone(),
            stop_timeout: config.stop_timeout,
            die_with_agent,
            cluster: ClusterId::default(),
            events,
            running: BTreeMap::new(),
            configured: BTreeMap::new(),
            starts: BTreeMap::new(),
            searched: BTreeSet::new(),
        }
    }

    /// Sets the cluster to which the instances belong.
    pub(super) const fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
    }

    /// Finds the instances that an earlier agent started and that still run, and watches them.
    /// Returns their process ids. It looks for each instance only once.
    pub(super) fn adopt_running(
        &mut self,
        specs: &BTreeMap<Dbid, InstanceSpec>,
    ) -> Vec<(Dbid, u32)> {
        let mut found = Vec::new();
        for (dbid, spec) in specs {
            if !self.searched.insert(*dbid) {
                continue;
            }
            let dbid = *dbid;
            let Some(process) = Process::adopt(|| self.find_process(dbid)) else { continue };
            if is_foreign(spec) {
                continue;
            }

            let events = self.events.clone();
            let watched = process.clone();
            let is_watched = spawn_named(dbid, move || {
                watched.wait();

                let text =
                    "it exited; how is unknown, because an earlier agent started it".to_owned();
                let event = AgentInput::Exited { dbid, cause: ExitCause::Unobserved, text };
                drop(events.send(AgentEvent::Agent(event)));
            });
            if is_watched {
                found.push((dbid, process.id()));
                self.running.insert(dbid, RunningChild { process, phase: ChildPhase::Running });
            }
        }

        found
    }

    /// Rewrites the configuration files of running instances whose specification has changed. An
    /// instance that has lost its coordinator reads the addresses there.
    pub(super) fn configure(&mut self, specs: &BTreeMap<Dbid, InstanceSpec>) {
        for (dbid, spec) in specs.iter().filter(|(dbid, _)| self.running.contains_key(*dbid)) {
            if self.configured.get(dbid) == Some(spec) {
                continue;
            }

            let directory = self.dir.join("instances");
            match instance_config::write(&directory, *dbid, self.cluster, spec, &self.inherited) {
                Ok(_) => {
                    self.configured.insert(*dbid, spec.clone());
                }
                Err(error) => tracing::error!(
                    %dbid,
                    %error,
                    "the configuration file of an instance cannot be written; it keeps its old \
                     configuration"
                ),
            }
        }
    }

    /// Plans the next start of an instance that has exited. The pause doubles while it exits soon.
    pub(super) fn start_later(&mut self, dbid: Dbid) {
        let now = Instant::now();
        let first = Starts { last: now, backoff: START_BACKOFF, due: None };
        self.starts.entry(dbid).or_insert(first).plan(now);
    }

    /// Returns the time until the next start.
    pub(super) fn next_start(&self) -> Duration {
        let due = self.starts.values().filter_map(|starts| starts.due).min();
        due.map_or(MAX_START_PAUSE, |due| due.saturating_duration_since(Instant::now()))
    }

    /// Returns an instance whose pause is over.
    pub(super) fn take_due_start(&mut self) -> Option<Dbid> {
        let now = Instant::now();
        for (dbid, starts) in &mut self.starts {
            if starts.due.is_some_and(|due| due <= now) {
                starts.due = None;
                return Some(*dbid);
            }
        }
        None
    }

    /// Returns an instance that has a process, if there is one.
    pub(super) fn any_running(&self) -> Option<Dbid> {
        self.running.keys().next().copied()
    }

    fn log_path(&self, dbid: Dbid) -> PathBuf {
        self.dir.join("instances").join(format!("{dbid}.log"))
    }

    /// Starts a process and returns the event that tells the agent about it.
    pub(super) fn start(&mut self, dbid: Dbid, spec: &InstanceSpec, all: &Specs) -> AgentInput {
        if let Some(starts) = self.starts.get_mut(&dbid) {
            starts.last = Instant::now();
            starts.due = None;
        }

        match self.try_start(dbid, spec, all) {
            Ok(_) if matches!(spec.desired_state, DesiredState::Rebuild(_)) => {
                AgentInput::RebuildProgress { dbid, done_bytes: 0, total_bytes: 0 }
            }
            Ok(pid) => AgentInput::Started { dbid, pid },
            Err(error) => {
                tracing::error!(
                    %dbid, %error,
                    "an instance cannot be started; remove the cause, and the agent tries again"
                );
                AgentInput::Exited { dbid, cause: ExitCause::Interrupted, text: error.to_string() }
            }
        }
    }

    /// Returns the command that brings an instance into its desired state.
    fn command(&self, spec: &InstanceSpec, config: &Path) -> Result<Command, Error> {
        let mut command = match spec.shard.0 {
            0.. => instance_command(&self.program, &spec.program)?,
            _ => Command::new(own_program()),
        };

        command.arg(match (spec.shard.0 < 0, spec.desired_state) {
            (true, _) => "coordinator",
            (false, DesiredState::Rebuild(_)) => "rebuild",
            (false, _) => "instance",
        });
        command.arg("--config").arg(config);

        let is_own_program = self.program.is_empty() && spec.program.is_empty();
        let is_catalog = spec.shard.0 < 0;
        match spec.desired_state {
            DesiredState::New if is_own_program || is_catalog => {
                command.env(crate::daemon::INIT_VARIABLE, "true");
            }
            DesiredState::New => {
                command.arg("--init");
            }
            DesiredState::Rebuild(mode) => {
                let from = spec.source.join(",");
                command.args(["--from", &from, "--progress", "json"]);
                if mode == Rebuild::RepairFirst {
                    command.arg("--repair");
                }
                if let Some(rate) = spec.max_rate_bytes {
                    command.args(["--max-rate", &rate.to_string()]);
                }
            }
            _ => {}
        }

        exit_report::request(&mut command);
        command.env_remove(super::NOTIFY_SOCKET);
        crate::daemon::known_addresses::pass_on(&self.dir, &mut command);
        if self.die_with_agent {
            command.args(["--die-with", &std::process::id().to_string()]);
        }

        Ok(command)
    }

    fn try_start(&mut self, dbid: Dbid, spec: &InstanceSpec, all: &Specs) -> Result<u32, Error> {
        let data_dir = PathBuf::from(&spec.data_dir);
        match spec.desired_state {
            // The process itself refuses a directory without its control file.
            DesiredState::Up => self.data_dirs.check_permitted(&data_dir)?,
            _ => self.data_dirs.check_new(spec.instance, &data_dir, all)?,
        }

        let directory = self.dir.join("instances");
        let config = instance_config::write(&directory, dbid, self.cluster, spec, &self.inherited)?;
        self.configured.insert(dbid, spec.clone());

        let log = log_files::open(&self.log_path(dbid));
        let mut command = self.command(spec, &config)?;
        let program = PathBuf::from(command.get_program());
        let failed = |cause| Error::file("cannot be started", &program, cause);

        // Ctrl-C at a terminal is for the agent, which stops the instances cleanly.
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .process_group(0)
            .spawn()
            .map_err(failed)?;

        // ORDER: the process is recorded before a thread can reap it, which frees its id.
        let pid = Pid::from_child(&child);
        let process = Process::of_child(pid);
        let pid_file = process::pid_file(pid);

        let stdout = child.stdout.take();
        let log_path = self.log_path(dbid);
        let events = self.events.clone();
        let rebuilds = matches!(spec.desired_state, DesiredState::Rebuild(_));
        let is_watched = spawn_named(dbid, move || {
            if let Some(error) = obstacles::full_disk(&data_dir) {
                tracing::warn!(
                    %dbid, %error,
                    "an instance starts on a full disk; free some space, because its writes wait"
                );
            }

            let mut report = None;
            if let Some(stdout) = stdout {
                for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                    if rebuilds && let Some(event) = progress(dbid, &line) {
                        drop(events.send(AgentEvent::Agent(event)));
                    } else {
                        report = ExitReport::parse(&line).or(report);
                    }
                }
            }

            let event = explain_exit(dbid, child.wait(), report, &data_dir, &log_path);
            drop(events.send(AgentEvent::Agent(event)));
        });

        if !is_watched {
            return Err(Error::file("cannot be watched", &config, io::ErrorKind::Other.into()));
        }

        if let Err(error) = self.write_pid_file(dbid, &pid_file) {
            tracing::warn!(
                %dbid, %error,
                "an instance runs without a PID file; check the agent's directory, or a restarted \
                 agent cannot adopt it"
            );
        }

        let id = process.id();
        self.running.insert(dbid, RunningChild { process, phase: ChildPhase::Running });
        Ok(id)
    }

    /// Tells a process to stop cleanly.
    pub(super) fn stop(&mut self, dbid: Dbid) {
        if let Some(running) = self.running.get_mut(&dbid) {
            if running.phase == ChildPhase::Running {
                running.phase = ChildPhase::Stopping { since: Instant::now() };
            }
            running.signal(dbid, Signal::TERM);
            // A process that was suspended with SIGSTOP could not exit otherwise.
            running.signal(dbid, Signal::CONT);
        }
    }

    /// Updates the table of processes from an event for the agent.
    pub(super) fn on_event(&mut self, event: AgentInput) -> AgentInput {
        if let AgentInput::Exited { dbid, cause, text } = &event {
            let was_stopped =
                self.running.remove(dbid).is_some_and(|child| child.phase != ChildPhase::Running);
            if !was_stopped && *cause != ExitCause::Completed {
                let log = self.log_path(*dbid);
                tracing::warn!(log = %log.display(), "dbid {dbid} is down: {text}");
            }

            // A file that remains does no harm, because it can name no other process.
            drop(fs::remove_file(self.pid_path(*dbid)));
        }
        event
    }

    /// Returns the time until the next process has to be killed.
    pub(super) fn next_kill(&self) -> Duration {
        let remaining = self.running.values().filter_map(|running| match running.phase {
            ChildPhase::Stopping { since } => {
                Some(self.stop_timeout.saturating_sub(since.elapsed()))
            }
            ChildPhase::Running | ChildPhase::Killed => None,
        });
        remaining.min().unwrap_or(Duration::from_secs(3600))
    }

    /// Kills the processes that did not stop in time.
    pub(super) fn kill_overdue(&mut self) {
        for (dbid, running) in &mut self.running {
            if let ChildPhase::Stopping { since } = running.phase
                && since.elapsed() >= self.stop_timeout
            {
                tracing::warn!(%dbid, "an instance did not stop in time; killing it");
                running.phase = ChildPhase::Killed;
                running.signal(*dbid, Signal::KILL);
            }
        }
    }

    /// Stops all processes and waits until they have exited.
    pub(super) async fn stop_all(&mut self) {
        let all: Vec<_> = self.running.keys().copied().collect();
        for dbid in all {
            self.stop(dbid);
        }

        let began = Instant::now();
        while self.running.values().any(|running| !running.process.has_exited()) {
            if began.elapsed() >= self.stop_timeout {
                self.kill_overdue();
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// S11: a replica that was never admitted may hold the last copy of commits.
    fn keep_other_generation(&self, dir: &Path, spec: &InstanceSpec) -> Result<(), Error> {
        let InstanceSpec { shard, instance, log, segment_bytes, .. } = *spec;
        let assigned = Identity { cluster: self.cluster, shard, instance, log, segment_bytes };
        own_directory::set_other_generation_aside(dir, assigned)
    }

    /// Removes what provably belongs to an instance, and nothing else.
    pub(super) fn remove(&self, dbid: Dbid, spec: &InstanceSpec) -> AgentInput {
        let dir = Path::new(&spec.data_dir);
        let removal = match self.data_dirs.check_permitted(dir) {
            Ok(()) => self
                .keep_other_generation(dir, spec)
                .and_then(|()| remove_owned(dir, spec.instance)),
            Err(_) => Ok(Removal::OtherFilesRemain),
        };

        match removal {
            Ok(Removal::Complete) => AgentInput::Removed { dbid },
            Ok(Removal::OtherFilesRemain) => {
                tracing::warn!(
                    %dbid, dir = %dir.display(),
                    "the directory of a removed instance has files that are not provably its own, \
                     or lies outside `data_roots`; they were left alone"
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

    fn pid_path(&self, dbid: Dbid) -> PathBuf {
        self.dir.join("instances").join(format!("{dbid}.pid"))
    }

    fn write_pid_file(&self, dbid: Dbid, text: &str) -> Result<(), Error> {
        let path = self.pid_path(dbid);
        write_private(&path, text).map_err(|cause| Error::file("cannot be written", &path, cause))
    }

    /// Returns whether a process that an agent has started for an instance still runs. That proves
    /// that the host has not been off since.
    ///
    /// A process without a PID file does not count, because an administrator may have started it
    /// after a reboot. Nor does one that was killed and only waits to be reaped.
    pub(super) fn has_live_process(&self, dbid: Dbid) -> bool {
        self.read_pid(dbid).is_some_and(|pid| process::has_config(pid, &self.config_path(dbid)))
    }

    fn config_path(&self, dbid: Dbid) -> PathBuf {
        self.dir.join("instances").join(format!("{dbid}.toml"))
    }

    /// Returns the process of an instance, if it runs.
    fn find_process(&self, dbid: Dbid) -> Option<Pid> {
        self.read_pid(dbid).or_else(|| process::search(&self.config_path(dbid)))
    }

    /// Returns the process that was started for an instance, if it still runs.
    fn read_pid(&self, dbid: Dbid) -> Option<Pid> {
        process::named_in(&fs::read_to_string(self.pid_path(dbid)).ok()?)
    }
}

/// Returns the program of this process. If an upgrade has replaced it, this is the new one.
fn own_program() -> PathBuf {
    const DELETED: &str = " (deleted)";
    let running = PathBuf::from("/proc/self/exe");
    let Ok(path) = fs::read_link(&running) else { return running };
    let replaced = path.to_str().and_then(|path| path.strip_suffix(DELETED)).map(PathBuf::from);
    // Without a new program, the old one can still be started through the running process.
    replaced.unwrap_or(path).canonicalize().unwrap_or(running)
}

/// Returns the data directories that hold no instance that could start, and why.
pub(super) fn check(specs: &[(Dbid, InstanceSpec)]) -> BTreeMap<Dbid, String> {
    let find_problem = |(dbid, spec): &(Dbid, InstanceSpec)| {
        let dir = Path::new(&spec.data_dir);
        let reason = match super::inspection::read_replica(dir).map(|control| control.identity) {
            Ok(found) if found.instance == spec.instance => return None,
            Ok(found) => format!("{} belongs to instance {}", dir.display(), found.instance),
            Err(reason) => reason,
        };
        Some((*dbid, reason))
    };
    specs.iter().filter_map(find_problem).collect()
}

/// Returns whether the data directory holds another instance, as of an earlier cluster.
fn is_foreign(spec: &InstanceSpec) -> bool {
    let found = outrigger_replica::Replica::read_identity(Path::new(&spec.data_dir));
    found.is_ok_and(|found| found.instance != spec.instance)
}

fn spawn_named(dbid: Dbid, work: impl FnOnce() + Send + 'static) -> bool {
    std::thread::Builder::new().name(format!("watch-{dbid}")).spawn(work).is_ok()
}

/// Like [`exit_event`], but adds what the process could not report: an abort, or a problem with its
/// directory that is no reason to rebuild its data.
fn explain_exit(
    dbid: Dbid,
    status: io::Result<ExitStatus>,
    mut report: Option<ExitReport>,
    data_dir: &Path,
    log_path: &Path,
) -> AgentInput {
    if let Some(report) = &mut report
        && let Some(cause) = obstacles::missing_inodes(data_dir)
    {
        report.error = format!("{cause}: {}", report.error);
    }

    let has_aborted =
        status.as_ref().is_ok_and(|status| status.signal() == Some(Signal::ABORT.as_raw()));
    let mut event = exit_event(dbid, status, report);

    if let AgentInput::Exited { cause, text, .. } = &mut event {
        if has_aborted && let Some(reason) = obstacles::abort_message(log_path) {
            *text = format!("it aborted: {reason}");
        }
        if *cause == ExitCause::Failed
            && let Some(obstacle) = obstacles::find(data_dir)
        {
            *cause = ExitCause::Interrupted;
            *text = obstacle.to_string();
        }
        if *cause == ExitCause::Failed && is_vacant(data_dir) {
            *cause = ExitCause::NoData;
            *text = format!(
                "{} is missing or empty; mount its disk, or `outrigger recover` if that is lost",
                data_dir.display()
            );
        }
    }

    event
}

/// Returns whether no instance has ever written into a directory.
fn is_vacant(dir: &Path) -> bool {
    let entries = outrigger_node::internals::directory_entries(dir);
    entries.is_ok_and(|entries| entries.iter().all(|entry| entry.file_name() == "lost+found"))
}

/// Describes the exit of a process by its exit status and its own report.
fn exit_event(
    dbid: Dbid,
    status: io::Result<ExitStatus>,
    report: Option<ExitReport>,
) -> AgentInput {
    let (cause, summary) = match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(0), _) => (ExitCause::Completed, "it exited without an error".to_owned()),
            (Some(130), _) => (ExitCause::Interrupted, "it was interrupted".to_owned()),
            (Some(code), _) => (ExitCause::Failed, format!("it exited with code {code}")),
            (None, Some(signal)) => (ExitCause::Interrupted, format!("signal {signal} ended it")),
            (None, None) => (ExitCause::Failed, status.to_string()),
        },
        Err(error) => (ExitCause::Failed, format!("its exit status is not known: {error}")),
    };

    match report {
        Some(report) if cause == ExitCause::Failed => AgentInput::Exited {
            dbid,
            cause: report.cause(),
            text: format!("{summary}: {}", report.error),
        },
        // Only the process itself can find its data unfit. It may not even have been loaded.
        None if cause == ExitCause::Failed => {
            let text =
                format!("{summary} and gave no reason; see instances/{dbid}.log of its agent");
            AgentInput::Exited { dbid, cause: ExitCause::Interrupted, text }
        }
        _ => AgentInput::Exited { dbid, cause, text: summary },
    }
}

/// Parses a progress line of a rebuild.
fn progress(dbid: Dbid, line: &str) -> Option<AgentInput> {
    let value: serde_json::Value = serde_json::from_str(line).ok()?;
    let number = |key| value.get(key).and_then(serde_json::Value::as_u64);
    let done_bytes = number("done_bytes")?;
    let total_bytes = number("total_bytes")?;
    Some(AgentInput::RebuildProgress { dbid, done_bytes, total_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebuild_without_a_source_is_told_from_one_that_failed() {
        let no_source = Error::peer("h1:6000", "no base backup", "down", "");
        let taken_port = Error::peer("h1:6000", "cannot be bound", "in use", "free it")
            .with_kind(outrigger_node::ErrorKind::InUse);
        let corrupt = Error::new(outrigger_node::ErrorKind::InvalidData, "the store is corrupt");

        for (error, expected) in [
            (no_source, ExitCause::SourceUnavailable),
            (taken_port, ExitCause::Interrupted),
            (corrupt, ExitCause::Failed),
        ] {
            let line = serde_json::to_string(&ExitReport::of(&error)).unwrap();
            let status = ExitStatus::from_raw(2 << 8);
            let event = exit_event(Dbid(2), Ok(status), ExitReport::parse(&line));
            let AgentInput::Exited { cause, text, .. } = event else { panic!("{event:?}") };
            assert_eq!(cause, expected);
            assert!(text.ends_with(&error.to_string()), "{text}");
        }
    }

    #[test]
    fn the_pause_before_a_start_doubles_until_the_instance_has_run_for_a_while() {
        let mut starts = Starts { last: Instant::now(), backoff: START_BACKOFF, due: None };
        let pauses = [0, 0, 5, 0, 0, 0, 0, 0, 61, 0].map(|ran_seconds| {
            let ended = starts.last + Duration::from_secs(ran_seconds);
            starts.plan(ended);
            starts.last = starts.due.unwrap();
            (starts.last - ended).as_secs()
        });
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60, 1, 2]);
    }

    #[test]
    fn a_killed_process_is_no_failure_of_its_replica() {
        let event = exit_event(Dbid(2), Ok(ExitStatus::from_raw(9)), None);
        assert!(
            matches!(event, AgentInput::Exited { cause: ExitCause::Interrupted, .. }),
            "{event:?}"
        );
    }

    #[test]
    fn a_missing_library_is_no_failure_of_the_replica() {
        let event = exit_event(Dbid(2), Ok(ExitStatus::from_raw(127 << 8)), None);
        assert!(
            matches!(event, AgentInput::Exited { cause: ExitCause::Interrupted, .. }),
            "{event:?}"
        );
    }
}
