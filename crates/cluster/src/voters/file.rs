//! Durable acceptor: saves each change before it replies.
//!
//! A reply is sent only after both slots hold the new state. A voter whose file is lost or corrupt
//! does not vote. After a failed write it answers nothing until it is reopened. The decisions are
//! in [`Acceptor`](super::Acceptor).

use outrigger_replica::rules::Rules;

use super::acceptor::Acceptor;
use super::message::{VoterReply, VoterRequest};
use crate::dual_slot_file::{DualSlotFile, FileKind, SlotStorage};
use crate::error::Error;

/// The acceptor of one agent, stored in two slots in the agent's directory.
#[derive(Debug)]
pub struct VoterFile {
    acceptor: Acceptor,
    file: DualSlotFile,
    rules: Rules,
}

impl VoterFile {
    /// Creates the file of a new voter. Only `init` and the formation of a group may call this.
    ///
    /// # Errors
    /// [`Error::Exists`] if there is a file already, or an I/O error.
    ///
    /// # Durability
    /// The file is durable when this returns.
    pub fn create(
        slots: Box<dyn SlotStorage>,
        acceptor: Acceptor,
        rules: Rules,
    ) -> Result<Self, Error> {
        let (mut file, body) = DualSlotFile::open(slots, FileKind::Voter)?;
        if body.is_some() {
            return Err(Error::Exists { place: file.location() });
        }
        save(&mut file, &acceptor)?;
        Ok(Self { acceptor, file, rules })
    }

    /// Opens the file of an existing voter.
    ///
    /// # Errors
    /// [`Error::VoterLost`] if the file is missing, or an error if it is unreadable. This agent
    /// must not vote then.
    pub fn open(slots: Box<dyn SlotStorage>, rules: Rules) -> Result<Self, Error> {
        let (file, body) = DualSlotFile::open(slots, FileKind::Voter)?;
        let Some(body) = body else {
            return Err(Error::VoterLost { place: file.location() });
        };
        let malformed = |cause| Error::Malformed { place: file.location(), cause };
        let acceptor = Acceptor::decode(&body).map_err(malformed)?;
        Ok(Self { acceptor, file, rules })
    }

    /// Handles one request.
    ///
    /// # Errors
    /// An I/O error. The request must stay unanswered, and so must all others until the file is
    /// reopened.
    ///
    /// # Durability
    /// The state that the reply describes is durable when this returns.
    pub fn handle(&mut self, request: &VoterRequest) -> Result<VoterReply, Error> {
        let (next, reply) = self.acceptor.step(request, self.rules);
        // ORDER: save before replying. After a failed save the state on disk is unknown, so reads
        // fail too.
        match next {
            Some(next) => {
                save(&mut self.file, &next)?;
                self.acceptor = next;
            }
            None => self.file.check_writable()?,
        }
        Ok(reply)
    }

    /// Adopts what other voters have accepted and promised. Returns whether any of it was new.
    ///
    /// # Errors
    /// An I/O error, as for [`Self::handle`].
    pub fn catch_up(&mut self, others: &[Acceptor]) -> Result<bool, Error> {
        let next = self.acceptor.caught_up(others, self.rules);
        let is_new = next != self.acceptor;
        if is_new {
            save(&mut self.file, &next)?;
            self.acceptor = next;
        }
        Ok(is_new)
    }

    /// Durably assigns the copy of a voter to another cluster.
    ///
    /// # Errors
    /// An I/O error, as for [`Self::handle`].
    pub fn set_cluster(&mut self, cluster: outrigger_wal::ClusterId) -> Result<(), Error> {
        let next = self.acceptor.in_cluster(cluster);
        save(&mut self.file, &next)?;
        self.acceptor = next;
        Ok(())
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

fn save(file: &mut DualSlotFile, acceptor: &Acceptor) -> Result<(), Error> {
    let body =
        acceptor.encode().map_err(|cause| Error::Malformed { place: file.location(), cause })?;
    file.save(&body)
}
