//! Durable acceptor: saves each change before it replies.
//!
//! A reply is sent only after the new state is durable in both file slots. A voter whose file is
//! missing or corrupt does not vote. After a failed write, the voter answers no requests until its
//! file is reopened. The Paxos logic is in [`Acceptor`](super::Acceptor).

use outrigger_net::internals::rpc::Encoding;
use outrigger_wal::DurableMark;

use super::acceptor::Acceptor;
use super::message::{VoterReply, VoterRequest};
use crate::config::ConfigError;
use crate::config::dual_slot_file::{DualSlotFile, FileKind, SlotStorage};
use crate::rules::Rules;

/// The acceptor of one agent, stored in two file slots in the agent's directory.
#[derive(Debug)]
pub struct VoterFile {
    acceptor: Acceptor,
    file: DualSlotFile,
    rules: Rules,
    saves: u64,
}

impl VoterFile {
    /// Creates the file of a new voter. It takes the place of a vote of an earlier generation in one
    /// step.
    ///
    /// # Errors
    /// [`ConfigError::Exists`] if there is any other vote, or an I/O error.
    ///
    /// # Durability
    /// The file is durable when this returns.
    pub fn create(
        slots: Box<dyn SlotStorage>,
        acceptor: Acceptor,
        rules: Rules,
    ) -> Result<Self, ConfigError> {
        let (mut file, body) = DualSlotFile::open(slots, FileKind::Voter)?;
        let is_earlier = |old: Acceptor| acceptor.cluster().is_later_than(old.cluster());
        if body.is_some_and(|body| !Acceptor::decode(&body).is_ok_and(is_earlier)) {
            return Err(ConfigError::Exists { place: file.location() });
        }
        save(&mut file, &acceptor)?;
        Ok(Self { acceptor, file, rules, saves: 0 })
    }

    /// Opens the file of an existing voter.
    ///
    /// # Errors
    /// [`ConfigError::VoterLost`] if the file is missing, or an error if it is unreadable. This agent
    /// must not vote then.
    pub fn open(slots: Box<dyn SlotStorage>, rules: Rules) -> Result<Self, ConfigError> {
        let (file, body) = DualSlotFile::open(slots, FileKind::Voter)?;
        let Some(body) = body else {
            return Err(ConfigError::VoterLost { place: file.location() });
        };
        let unreadable = |cause| ConfigError::Unreadable { place: file.location(), cause };
        let acceptor = Acceptor::decode(&body).map_err(unreadable)?;
        Ok(Self { acceptor, file, rules, saves: 0 })
    }

    /// Handles one request.
    ///
    /// # Errors
    /// An I/O error. The request must stay unanswered. So must all others until the file is
    /// reopened, unless the error is [`ConfigError::Refused`], after which nothing has changed.
    ///
    /// # Durability
    /// The state that the reply describes is durable when this returns.
    pub fn handle(&mut self, request: &VoterRequest) -> Result<VoterReply, ConfigError> {
        let (next, reply) = self.acceptor.step(request, self.rules);
        // ORDER: save before replying. After a failed save the state on disk is unknown, so reads
        // fail too.
        match next {
            Some(next) => self.replace(next)?,
            None => self.file.check_writable()?,
        }
        Ok(reply)
    }

    /// Saves a commit LSN, unless the file has that one or a higher one.
    pub(super) fn raise_commit(&mut self, commit: DurableMark) -> Result<(), ConfigError> {
        match self.acceptor.with_commit(commit) {
            Some(next) => self.replace(next),
            None => Ok(()),
        }
    }

    fn replace(&mut self, next: Acceptor) -> Result<(), ConfigError> {
        save(&mut self.file, &next)?;
        self.acceptor = next;
        self.saves = self.saves.wrapping_add(1);
        Ok(())
    }

    /// Returns how often the state has changed since the file was opened.
    pub(super) const fn saves(&self) -> u64 {
        self.saves
    }

    /// Adopts what other voters have accepted and promised, and their commit LSN. Returns whether a
    /// value or a promise was new.
    ///
    /// # Errors
    /// An I/O error, as for [`Self::handle`].
    pub fn catch_up(&mut self, others: &[Acceptor]) -> Result<bool, ConfigError> {
        let next = self.acceptor.caught_up(others, self.rules);
        if cfg!(debug_assertions) {
            next.check_follows(&self.acceptor, self.rules);
        }

        let is_new = next != self.acceptor;
        if is_new {
            self.replace(next)?;
        }
        let others = others.iter().filter(|other| other.cluster() == self.acceptor.cluster());
        self.raise_commit(others.map(Acceptor::commit).max().unwrap_or_default())?;
        Ok(is_new)
    }

    /// Durably assigns the copy of a voter to another cluster.
    ///
    /// # Errors
    /// An I/O error, as for [`Self::handle`].
    pub fn set_cluster(&mut self, cluster: outrigger_wal::ClusterId) -> Result<(), ConfigError> {
        self.replace(self.acceptor.in_cluster(cluster))
    }

    /// Returns whether a write has failed, so that the voter no longer answers.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.file.check_writable().is_err()
    }

    /// Returns the current state.
    #[must_use]
    pub const fn acceptor(&self) -> &Acceptor {
        &self.acceptor
    }
}

fn save(file: &mut DualSlotFile, acceptor: &Acceptor) -> Result<(), ConfigError> {
    let body = acceptor
        .encode()
        .map_err(|cause| ConfigError::Unwritable { place: file.location(), cause })?;
    file.save(&body)
}
