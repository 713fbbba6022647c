//! The voter of this process: its durable state, and when it last heard the primary.

use std::time::Instant;

use outrigger_cluster::Error;
use outrigger_cluster::voters::{Acceptor, PaxosRequest, VoterFile, VoterReply, VoterRequest};

#[derive(Debug)]
pub(crate) struct VoterHost {
    file: VoterFile,
    /// When the primary, or a candidate that asked for promises, was last heard.
    heard: Instant,
    /// Whether the primary's connection has ended since.
    is_disconnected: bool,
}

impl VoterHost {
    pub(crate) fn new(file: VoterFile) -> Self {
        Self { file, heard: Instant::now(), is_disconnected: false }
    }

    pub(crate) const fn acceptor(&self) -> &Acceptor {
        self.file.acceptor()
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.file.has_failed()
    }

    /// Adopts what other voters have accepted and promised. Returns whether any of it was new.
    pub(crate) fn catch_up(&mut self, others: &[Acceptor]) -> Result<bool, Error> {
        self.file.catch_up(others)
    }

    /// Handles one request. The state that the reply describes is durable when this returns.
    pub(crate) fn handle(&mut self, request: &VoterRequest) -> Result<VoterReply, Error> {
        let mut reply = self.file.handle(request)?;
        let is_candidate = matches!(request.request, PaxosRequest::Prepare { .. });
        if is_candidate || request.from == self.acceptor().accepted().config.primary {
            self.heard = Instant::now();
            self.is_disconnected = false;
        }
        let silence = u32::try_from(self.heard.elapsed().as_millis()).unwrap_or(u32::MAX);
        reply.primary_silence_millis = if self.is_disconnected { u32::MAX } else { silence };
        Ok(reply)
    }

    /// Records that the primary's connection to this voter has ended. A process that was killed is
    /// noticed at once by this.
    pub(crate) const fn primary_disconnected(&mut self) {
        self.is_disconnected = true;
    }
}
