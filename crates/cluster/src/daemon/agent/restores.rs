//! The processes that restore the data directories of a host.
//!
//! They exit with the agent. A new job first kills the processes of the old one.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use outrigger_archive::internals::restore::unstage;
use outrigger_node::Error;
use parking_lot::Mutex;

use super::children::instance_command;
use super::data_dirs::DataDirs;
use crate::archive::restore::{
    HostJob, HostProgress, RESTORE_COMMAND, RestoreProgress, RestoreTarget, Task,
};
use crate::config::AgentConfig;
use crate::daemon::exit_report::{self, ExitReport};
use crate::small_file::{load, save};

#[derive(Default)]
struct Process {
    child: Option<Child>,
    progress: RestoreProgress,
}

pub(super) struct Restores {
    dir: PathBuf,
    data_dirs: DataDirs,
    program: Vec<String>,
    processes: Vec<Arc<Mutex<Process>>>,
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

    pub(super) fn answer(&mut self, job: Option<HostJob>) -> Result<HostProgress, Error> {
        let path = self.dir.join("job");
        if let Some(job) = job {
            for RestoreTarget { data_dir: dir, .. } in &job.instances {
                self.data_dirs.check_permitted(dir)?;
                self.data_dirs.check_separate(dir)?;
            }

            if load(&path)?.as_ref() != Some(&job) {
                for process in self.processes.drain(..) {
                    cancel(&mut process.lock());
                }
                outrigger_node::internals::create_dir(&self.dir)?;
                save(&path, &job)?;
            }

            // Even a task that has succeeded runs again, because its directory may be gone.
            let old = std::mem::take(&mut self.processes);
            for (number, task) in job.tasks().enumerate() {
                let process = match old.get(number) {
                    Some(process) if process.lock().progress.outcome.is_none() => {
                        Arc::clone(process)
                    }
                    _ => self.start(&job, number, &task)?,
                };
                self.processes.push(process);
            }
        }

        Ok(HostProgress {
            job: load(&path)?,
            instances: self
                .processes
                .iter()
                .map(|process| process.lock().progress.clone())
                .collect(),
        })
    }

    /// Removes what an unfinished restore has staged, and forgets the job.
    pub(super) fn discard(&self) -> Result<(), Error> {
        let path = self.dir.join("job");
        for RestoreTarget { data_dir: dir, .. } in
            load::<HostJob>(&path)?.iter().flat_map(|job| &job.instances)
        {
            self.data_dirs.check_permitted(dir)?;
            unstage(dir)?;
        }
        outrigger_node::internals::remove_entry(&path)
    }

    fn start(
        &self,
        job: &HostJob,
        number: usize,
        task: &Task,
    ) -> Result<Arc<Mutex<Process>>, Error> {
        let path = self.dir.join(format!("task-{number}"));
        save(&path, task)?;
        let mut command = instance_command(&self.program, &job.program)?;
        command
            .args([RESTORE_COMMAND, "--config"])
            .arg(&path)
            .env_remove(super::NOTIFY_SOCKET)
            .args(["--die-with", &std::process::id().to_string()]);
        exit_report::request(command.stdin(Stdio::null()).stdout(Stdio::piped()));

        let process = Arc::<Mutex<Process>>::default();
        let watched = Arc::clone(&process);

        // The process dies with the thread that has started it.
        let thread = std::thread::Builder::new().name("restore".to_owned()).spawn(move || {
            let outcome = run(command, &watched);
            watched.lock().progress.outcome = Some(outcome);
        });
        thread.map_err(|cause| Error::file("cannot be started", &path, cause))?;
        Ok(process)
    }
}

fn cancel(process: &mut Process) {
    process.progress.outcome = Some(Err("another restore has replaced this one".to_owned()));
    if let Some(mut child) = process.child.take() {
        // Errors are ignored, because the process may have exited by itself.
        drop(child.kill().and_then(|()| child.wait()));
    }
}

fn run(mut command: Command, process: &Mutex<Process>) -> Result<(), String> {
    let output = {
        let mut process = process.lock();
        // The task may have been cancelled before this thread began to run.
        if let Some(Err(reason)) = &process.progress.outcome {
            return Err(reason.clone());
        }

        let child = command.spawn().map_err(|cause| {
            format!("{} cannot be started: {cause}", command.get_program().display())
        })?;
        process.child.insert(child).stdout.take()
    };

    let mut report = None;
    if let Some(output) = output {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            match line.parse() {
                Ok(bytes) => process.lock().progress.done_bytes = bytes,
                Err(_) => report = ExitReport::parse(&line).or(report),
            }
        }
    }

    let mut child = process.lock().child.take().ok_or("it was cancelled")?;
    let status = child.wait().map_err(|cause| cause.to_string())?;
    match report {
        Some(report) => Err(report.error),
        None if status.success() => Ok(()),
        None => Err(format!("its process has exited with {status}")),
    }
}
