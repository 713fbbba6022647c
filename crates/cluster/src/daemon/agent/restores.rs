//! The processes that restore the data directories of a host from an archive.
//!
//! A restore gives each host a job, with one task for each data directory, and then polls the
//! agent for its progress. Each task runs in a process of the segments' program, which exits with
//! the agent. Repeating a job leaves its running tasks alone, whereas a different job kills them.

use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;

use outrigger_archive::internals::restore::unstage;
use outrigger_node::Error;
use outrigger_node::internals::{create_dir, remove_entry};
use parking_lot::Mutex;

use super::command::{self, SegmentProgram};
use super::data_dirs::DataDirs;
use crate::archive::restore::{HostJob, HostProgress, RESTORE_COMMAND, RestoreProgress, Task};
use crate::client::agent_rpc::AgentFailure;
use crate::config::AgentConfig;
use crate::daemon::exit_report::ExitReport;
use crate::small_file::{load, save};

pub(super) struct Restores {
    dir: PathBuf,
    data_dirs: DataDirs,
    /// The `program` of the agent's file.
    program: Vec<String>,
    /// The process of each task, in the order of the job.
    processes: Vec<TaskProcess>,
}

impl Restores {
    pub(super) fn new(config: &AgentConfig) -> Self {
        Self {
            dir: config.data_dir.join("restore"),
            data_dirs: DataDirs::new(config),
            program: config.program.clone(),
            processes: Vec::new(),
        }
    }

    /// Starts a job if one is given, and reports the progress of the current job.
    pub(super) fn answer(&mut self, job: Option<HostJob>) -> Result<HostProgress, Error> {
        if let Some(job) = job {
            self.check_dirs(&job)?;
            self.make_current(&job)?;
            self.start_tasks(&job)?;
        }

        Ok(HostProgress {
            job: self.current_job()?,
            instances: self.processes.iter().map(TaskProcess::progress).collect(),
        })
    }

    /// Removes what an unfinished restore has staged, and forgets the job.
    pub(super) fn discard(&self) -> Result<(), Error> {
        for target in self.current_job()?.iter().flat_map(|job| &job.instances) {
            self.data_dirs.check_permitted(&target.data_dir)?;
            unstage(&target.data_dir)?;
        }
        remove_entry(&self.job_path())
    }

    fn job_path(&self) -> PathBuf {
        self.dir.join("job")
    }

    fn current_job(&self) -> Result<Option<HostJob>, Error> {
        load(&self.job_path())
    }

    fn check_dirs(&self, job: &HostJob) -> Result<(), Error> {
        for target in &job.instances {
            self.data_dirs.check_permitted(&target.data_dir)?;
            self.data_dirs.check_separate(&target.data_dir)?;
        }
        Ok(())
    }

    /// Saves a job that differs from the current one, after killing the processes of that one.
    fn make_current(&mut self, job: &HostJob) -> Result<(), Error> {
        if self.current_job()?.as_ref() == Some(job) {
            return Ok(());
        }

        for process in self.processes.drain(..) {
            process.cancel();
        }
        create_dir(&self.dir)?;
        save(&self.job_path(), job)
    }

    /// Starts every task that is not running. Even one that has succeeded runs again, because its
    /// directory may be gone.
    fn start_tasks(&mut self, job: &HostJob) -> Result<(), Error> {
        let earlier = std::mem::take(&mut self.processes);
        for (number, task) in job.tasks().enumerate() {
            let process = match earlier.get(number) {
                Some(process) if process.is_running() => process.clone(),
                _ => self.start_task(job, number, &task)?,
            };
            self.processes.push(process);
        }
        Ok(())
    }

    fn start_task(&self, job: &HostJob, number: usize, task: &Task) -> Result<TaskProcess, Error> {
        let path = self.dir.join(format!("task-{number}"));
        save(&path, task)?;

        let mut command =
            SegmentProgram::choose(&self.program, job.program.as_deref()).command()?;
        command.args([RESTORE_COMMAND, "--config"]).arg(&path);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command::die_with_agent(&mut command);
        command::report_to_agent(&mut command);

        TaskProcess::start(command).map_err(|cause| Error::file("cannot be started", &path, cause))
    }
}

/// Why a task has not restored its directory.
#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error("another restore has replaced this one")]
    Replaced,
    #[error("it was cancelled")]
    Cancelled,
    #[error("{} cannot be started: {cause}", program.display())]
    NotStarted { program: PathBuf, cause: io::Error },
    #[error(transparent)]
    Wait(io::Error),
    #[error("{}", .0.error)]
    Reported(ExitReport),
    #[error("its process has exited with {0}")]
    Exited(ExitStatus),
}

/// The process of a task. It is shared with the thread that waits for it.
#[derive(Clone, Default)]
struct TaskProcess(Arc<Mutex<TaskState>>);

#[derive(Default)]
struct TaskState {
    child: Option<Child>,
    progress: RestoreProgress,
}

impl TaskState {
    fn finish(&mut self, outcome: Result<(), TaskError>) {
        self.progress.outcome = Some(outcome.map_err(AgentFailure::new));
    }
}

impl TaskProcess {
    fn start(command: Command) -> io::Result<Self> {
        let process = Self::default();
        let shared = process.clone();

        // The process dies with the thread that has started it, so that thread also waits for it.
        std::thread::Builder::new().name("restore".to_owned()).spawn(move || {
            let outcome = shared.run(command);
            shared.0.lock().finish(outcome);
        })?;
        Ok(process)
    }

    fn progress(&self) -> RestoreProgress {
        self.0.lock().progress.clone()
    }

    fn is_running(&self) -> bool {
        self.0.lock().progress.outcome.is_none()
    }

    fn cancel(&self) {
        let mut state = self.0.lock();
        state.finish(Err(TaskError::Replaced));
        if let Some(mut child) = state.child.take() {
            // Errors are ignored, because the process may have exited by itself.
            drop(child.kill().and_then(|()| child.wait()));
        }
    }

    fn run(&self, command: Command) -> Result<(), TaskError> {
        let report = self.spawn(command)?.and_then(|output| self.read_output(output));

        let mut child = self.0.lock().child.take().ok_or(TaskError::Cancelled)?;
        let status = child.wait().map_err(TaskError::Wait)?;
        match report {
            Some(report) => Err(TaskError::Reported(report)),
            None if status.success() => Ok(()),
            None => Err(TaskError::Exited(status)),
        }
    }

    /// Starts the process under the lock, so that a cancellation either finds it or prevents it.
    fn spawn(&self, mut command: Command) -> Result<Option<ChildStdout>, TaskError> {
        let mut state = self.0.lock();
        if state.progress.outcome.is_some() {
            return Err(TaskError::Replaced);
        }

        let child = command.spawn().map_err(|cause| TaskError::NotStarted {
            program: command.get_program().into(),
            cause,
        })?;
        Ok(state.child.insert(child).stdout.take())
    }

    /// Reads the output to its end. A line is either the number of bytes that are restored, or the
    /// exit report, which is returned.
    fn read_output(&self, output: ChildStdout) -> Option<ExitReport> {
        let mut report = None;
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            match line.parse() {
                Ok(bytes) => self.0.lock().progress.done_bytes = bytes,
                Err(_) => report = ExitReport::parse(&line).or(report),
            }
        }
        report
    }
}
