//! Runs this process's Paxos voter with a real clock and a file on disk.

use std::path::Path;
use std::time::Instant;

use outrigger_replica::internals::layout;
use outrigger_replica::internals::voters::{Acceptor, Voter, VoterFile, VoterReply, VoterRequest};
use outrigger_replica::internals::{ConfigError, FileSlots};
use outrigger_wal::Micros;

/// A vote and its file.
#[derive(Debug)]
pub struct VoterHost {
    voter: Voter,
    started: Instant,
}

/// Returns the storage of the vote in `dir`.
pub fn vote_slots(dir: &Path) -> Box<FileSlots> {
    Box::new(FileSlots::new(dir, layout::vote::VOTER))
}

fn since(started: Instant) -> Micros {
    Micros(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX))
}

impl VoterHost {
    /// Takes over an open file.
    pub fn new(file: VoterFile) -> Self {
        Self { voter: Voter::new(file, Micros(0)), started: Instant::now() }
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
        self.save(|voter| voter.catch_up(others))
    }

    /// Handles one request. What the reply promises or accepts is durable when this returns.
    pub fn handle(&mut self, request: &VoterRequest) -> Result<VoterReply, ConfigError> {
        let started = self.started;
        self.save(|voter| voter.handle(since(started), request, || since(started)))
    }

    fn save<T>(
        &mut self,
        change: impl FnOnce(&mut Voter) -> Result<T, ConfigError>,
    ) -> Result<T, ConfigError> {
        // Requests keep coming many times a second, and all of them get the same error.
        let had_failed = self.has_failed();
        let saved = change(&mut self.voter);
        if let Err(ConfigError::Refused(fault)) = &saved {
            outrigger_net::limited!(tracing::warn!(%fault, "cannot save the vote for the moment"));
        } else if !had_failed && let Err(error) = &saved {
            tracing::error!(
                %error,
                "cannot save the vote, so this process no longer votes; restart it"
            );
        }
        saved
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
