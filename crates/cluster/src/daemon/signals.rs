//! Signals that stop a process cleanly.

use std::io;

use outrigger_node::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signal that was received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// SIGTERM.
    Terminated,
    /// SIGINT, sent by Ctrl-C.
    Interrupted,
}

/// Receives SIGTERM and SIGINT. While this exists they no longer kill the process by themselves.
#[derive(Debug)]
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    pub fn new() -> Result<Self, Error> {
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal.
    ///
    /// # Cancel safety
    /// No signal is lost if the future is dropped.
    pub async fn next(&mut self) -> Stop {
        tokio::select! {
            _ = self.terminate.recv() => Stop::Terminated,
            _ = self.interrupt.recv() => Stop::Interrupted,
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal, Error> {
    signal(kind).map_err(|cause| {
        Error::system("signal handlers cannot be installed", cause, "check the limit of open files")
    })
}

/// Has the kernel kill this process (SIGKILL) when its parent process exits.
///
/// # Errors
/// The operating system refuses, or the parent has already exited.
pub fn die_with(parent: u32) -> Result<(), Error> {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};

    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| die_with_error(error.into()))?;

    // The parent may have exited before the call above, in which case no signal will come.
    let is_alive = getppid().is_some_and(|pid| pid.as_raw_nonzero().get().unsigned_abs() == parent);
    if !is_alive {
        return Err(die_with_error(io::Error::other("the parent has already exited")));
    }
    Ok(())
}

fn die_with_error(cause: io::Error) -> Error {
    Error::system("this process cannot be tied to its parent", cause, "start it without --die-with")
}
