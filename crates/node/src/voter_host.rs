//! The voter of this process, with the clock that it needs.

use std::path::Path;
use std::time::Instant;

use outrigger_replica::voters::{Acceptor, Voter, VoterFile, VoterReply, VoterRequest};
use outrigger_replica::{ConfigError, FileSlots};
use outrigger_wal::Micros;
use tokio::sync::watch;

/// A vote and its file.
#[derive(Debug)]
pub struct VoterHost {
    voter: Voter,
    started: Instant,
    /// The error after which the voter no longer answers.
    failure: watch::Sender<Option<ConfigError>>,
}

/// Returns the storage of the vote in `dir`.
pub fn vote_slots(dir: &Path) -> Box<FileSlots> {
    Box::new(FileSlots::new(dir, "voter"))
}

fn since(started: Instant) -> Micros {
    Micros(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX))
}

impl VoterHost {
    /// Takes over an open file.
    pub fn new(file: VoterFile) -> Self {
        Self {
            voter: Voter::new(file, Micros(0)),
            started: Instant::now(),
            failure: watch::Sender::default(),
        }
    }

    /// Makes the voter publish there the error after which it no longer answers.
    pub(crate) fn report_failure_to(&mut self, failure: watch::Sender<Option<ConfigError>>) {
        self.failure = failure;
    }

    /// Returns the vote as it is on disk.
    pub const fn acceptor(&self) -> &Acceptor {
        self.voter.acceptor()
    }

    /// Returns whether the file could not be written, after which the voter stays silent.
    pub fn has_failed(&self) -> bool {
        self.voter.has_failed()
    }

    /// Adopts what other voters have accepted and promised. Returns whether any of it was new.
    pub fn catch_up(&mut self, others: &[Acceptor]) -> Result<bool, ConfigError> {
        self.voter.catch_up(others).inspect_err(|error| self.on_error(error))
    }

    /// Handles one request. What the reply promises or accepts is durable when this returns.
    pub fn handle(&mut self, request: &VoterRequest) -> Result<VoterReply, ConfigError> {
        let reply = self.voter.handle(since(self.started), request, || since(self.started));
        reply.inspect_err(|error| self.on_error(error))
    }

    fn on_error(&self, error: &ConfigError) {
        // Requests keep coming many times a second, and all of them get the same error.
        if self.failure.borrow().is_some() {
            return;
        }

        tracing::error!(
            %error,
            "cannot save the vote, so this process no longer votes; restart it"
        );
        self.failure.send_replace(Some(error.clone()));
    }

    /// Handles a request unless that may wait for the disk or fails. Nearly all requests only show
    /// that the primary is alive, and a switch to another thread would cost more than they do.
    pub(crate) fn try_handle(&mut self, request: &VoterRequest) -> Option<VoterReply> {
        let now = since(self.started);
        if self.voter.may_save(now, request) {
            return None;
        }
        // After an error the caller repeats the request with `handle`, which reports it.
        self.voter.handle(now, request, || now).ok()
    }

    /// Records that the primary's connection to this voter has closed.
    pub const fn primary_disconnected(&mut self) {
        self.voter.primary_disconnected();
    }
}
