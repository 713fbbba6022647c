//! A running voter: a durable Paxos acceptor that also tracks the primary's liveness and commit
//! LSN.
//!
//! Time is an argument, so production and the simulators make the same decisions.

use std::time::Duration;

use outrigger_wal::{DurableMark, InstanceId, Micros};

use super::acceptor::Acceptor;
use super::file::VoterFile;
use super::message::{PaxosReply, PaxosRequest, VoterReply, VoterRequest};
use crate::config::ConfigError;

/// Shortest pause between a save and the next save of the commit LSN alone.
const COMMIT_SAVE_PAUSE: Duration = Duration::from_secs(1);
/// On a slow disk that pause is this multiple of the last save's duration. A voter answers nobody
/// while it saves, so it must not spend most of its time on commit LSNs.
const COMMIT_SAVE_PAUSE_FACTOR: u32 = 4;

/// The voter of an agent, or of a node of a group.
#[derive(Debug)]
pub struct Voter {
    file: VoterFile,
    /// When the primary was last heard; `None` if its connection has closed since.
    primary_heard: Option<Micros>,
    /// The candidate that holds this voter's promise and is still at work, and when it last asked.
    candidate: Option<(InstanceId, Micros)>,
    /// The highest commit LSN that a primary has sent. The file may hold a lower one, or a higher
    /// one that it has adopted from other voters.
    commit: DurableMark,
    next_commit_save: Micros,
}

impl Voter {
    /// Starts a voter. It gives the primary the usual time to make itself heard.
    #[must_use]
    pub const fn new(file: VoterFile, now: Micros) -> Self {
        let commit = file.acceptor().commit();
        Self { file, primary_heard: Some(now), candidate: None, commit, next_commit_save: now }
    }

    /// Handles one request. If that writes the file, `now_after_save` is asked for the time
    /// afterwards.
    ///
    /// # Errors
    /// An I/O error, as for [`VoterFile::handle`].
    ///
    /// # Durability
    /// What the reply promises or accepts is durable when this returns. A commit LSN becomes
    /// durable with a watch about a second later.
    pub fn handle(
        &mut self,
        now: Micros,
        request: &VoterRequest,
        now_after_save: impl FnOnce() -> Micros,
    ) -> Result<VoterReply, ConfigError> {
        let saves = self.file.saves();
        let may_save = self.may_save(now, request);
        let mut reply = self.file.handle(request)?;
        let config = &self.file.acceptor().accepted().config;
        let is_watching_primary = match (&request.request, &reply.reply) {
            (PaxosRequest::Watch { commit }, PaxosReply::Current { .. })
                if request.from == config.primary =>
            {
                if commit.epoch == config.epoch.number {
                    self.commit = self.commit.max(*commit);
                }
                true
            }
            _ => false,
        };
        if is_watching_primary && self.next_commit_save <= now {
            self.file.raise_commit(self.commit)?;
        }
        let mut finished = now;
        if self.file.saves() != saves {
            debug_assert!(may_save, "the voter saved although it had promised not to block");
            finished = now_after_save();
            let pause = finished.since(now).saturating_mul(COMMIT_SAVE_PAUSE_FACTOR);
            self.next_commit_save = finished.plus(pause.max(COMMIT_SAVE_PAUSE));
        }
        match reply.reply {
            PaxosReply::Promised { .. } => self.candidate = Some((request.from, finished)),
            PaxosReply::Accepted { .. } => {
                self.primary_heard = Some(finished);
                self.candidate = None;
            }
            _ if is_watching_primary => self.primary_heard = Some(finished),
            // A candidate that reads again has given up its round. After a tie nobody is at work,
            // so the next attempt need not wait for a timeout.
            PaxosReply::Current { .. } => {
                self.candidate.take_if(|(candidate, _)| *candidate == request.from);
            }
            _ => {}
        }
        reply.primary_silence_millis = self.silence_millis(finished);
        reply.commit = reply.commit.max(self.commit);

        if cfg!(debug_assertions) {
            self.check_invariants();
        }
        Ok(reply)
    }

    /// Returns for how long neither the primary nor a candidate has been heard.
    fn silence_millis(&self, now: Micros) -> u32 {
        let candidate_heard = self.candidate.map(|(_, heard)| heard);
        match self.primary_heard.max(candidate_heard) {
            Some(heard) => u32::try_from(now.since(heard).as_millis()).unwrap_or(u32::MAX),
            None => u32::MAX,
        }
    }

    /// Returns whether handling this request now may write the file.
    #[must_use]
    pub fn may_save(&self, now: Micros, request: &VoterRequest) -> bool {
        match request.request {
            PaxosRequest::Read => false,
            PaxosRequest::Watch { commit } => {
                self.next_commit_save <= now && self.commit.max(commit) > self.acceptor().commit()
            }
            _ => true,
        }
    }

    /// Records that the primary's connection to this voter has closed, which reveals a killed
    /// process at once.
    pub const fn primary_disconnected(&mut self) {
        self.primary_heard = None;
    }

    /// Adopts what other voters hold. Returns whether a value or a promise was new.
    ///
    /// # Errors
    /// An I/O error, as for [`VoterFile::handle`].
    pub fn catch_up(&mut self, others: &[Acceptor]) -> Result<bool, ConfigError> {
        self.file.catch_up(others)
    }

    /// Returns whether a write has failed, so that the voter no longer answers.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.file.has_failed()
    }

    /// Returns the durable state.
    #[must_use]
    pub const fn acceptor(&self) -> &Acceptor {
        self.file.acceptor()
    }
}
