//! Signals that end a benchmark.

use std::fmt;

use outrigger_testkit::{Error, ensure};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Stop {
    /// SIGTERM.
    Terminated,
    /// SIGINT, which Ctrl-C sends.
    Interrupted,
}

/// Catches SIGTERM and SIGINT from now on. The returned function blocks until one has arrived.
pub(crate) fn catch_stop() -> Result<impl FnOnce() -> Stop, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let within_runtime = runtime.enter();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    drop(within_runtime);

    Ok(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => Stop::Terminated,
                _ = interrupt.recv() => Stop::Interrupted,
            }
        })
    })
}

/// Has the kernel kill this process when its parent exits.
pub(crate) fn die_with(parent: u32) -> Result<(), Error> {
    set_parent_process_death_signal(Some(Signal::KILL))?;

    // The parent may have exited before the call above.
    ensure(getppid() == Pid::from_raw(parent.cast_signed()), "the parent process has exited")
}

/// The error with which a benchmark ends after Ctrl-C.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("interrupted; all files of the benchmark are removed")
    }
}

impl std::error::Error for Interrupted {}
