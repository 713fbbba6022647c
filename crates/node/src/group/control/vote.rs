//! The vote of a node: its durable share of the group's configuration register.
//!
//! The vote answers requests without going through the core, because saving an answer waits for the
//! disk. It notifies the core of every change that it saves.

use outrigger_replica::internals::ConfigError;
use outrigger_replica::internals::voters::{Acceptor, VoterReply, VoterRequest};
use outrigger_wal::Shortage;
use parking_lot::Mutex;

use super::inbox::Inbox;
use crate::error::{Error, ErrorKind};
use crate::node_core::Input;
use crate::voter_host::VoterHost;

pub(crate) struct LocalVote {
    /// `None` before the node joins a group, and after the vote is closed. The lock is held while
    /// the vote is saved.
    pub(crate) host: Mutex<Option<VoterHost>>,
    inbox: Inbox,
}

pub(crate) struct Vote {
    pub(crate) reply: VoterReply,
    pub(crate) is_for_primary: bool,
}

impl LocalVote {
    pub(crate) const fn new(host: Option<VoterHost>, inbox: Inbox) -> Self {
        Self { host: Mutex::new(host), inbox }
    }

    pub(crate) fn install(&self, host: VoterHost) {
        let mut guard = self.host.lock();
        self.inbox.send(Input::VoteChanged(Box::new(host.acceptor().clone())));
        *guard = Some(host);
    }

    /// Answers a request, unless that would wait for the disk or `may_answer` returns `false`. The
    /// argument of `may_answer` is whether the request comes from the primary.
    pub(crate) fn try_handle(
        &self,
        request: &VoterRequest,
        may_answer: impl FnOnce(bool) -> bool,
    ) -> Option<VoterReply> {
        let mut guard = self.host.try_lock()?;
        let host = guard.as_mut()?;
        if may_answer(is_from_primary(host, request)) { host.try_handle(request) } else { None }
    }

    /// Answers a request, and blocks until the answer is durable. There is no answer while the
    /// operating system refuses to open the vote's files, and the sender asks again.
    pub(crate) fn handle(&self, request: &VoterRequest) -> Option<Vote> {
        self.change(|host| {
            let reply = host.handle(request)?;
            Ok(Vote { reply, is_for_primary: is_from_primary(host, request) })
        })?
        .ok()
    }

    /// Adopts what other votes hold, and blocks until that is durable.
    pub(crate) fn catch_up(&self, others: &[Acceptor]) {
        // The caller relies on the result, so a refusal is waited out. The lock is free meanwhile,
        // and closing the vote ends the wait.
        while let Some(Err(ConfigError::Refused(_))) = self.change(|host| host.catch_up(others)) {
            std::thread::sleep(Shortage::RETRY_DELAY);
        }
    }

    /// Stops voting until another vote is installed.
    pub(crate) fn close(&self) {
        drop(self.host.lock().take());
    }

    /// Returns the durable state. This blocks while the vote is being saved.
    pub(crate) fn acceptor(&self) -> Option<Acceptor> {
        self.host.lock().as_ref().map(|host| host.acceptor().clone())
    }

    fn change<T>(
        &self,
        change: impl FnOnce(&mut VoterHost) -> Result<T, ConfigError>,
    ) -> Option<Result<T, ConfigError>> {
        let mut guard = self.host.lock();
        let host = guard.as_mut().filter(|host| !host.has_failed())?;
        let before = host.acceptor().clone();
        let changed = change(host);

        // ORDER: the core is notified under the lock, so it learns of a change before any reply
        // that reveals the change.
        let after = host.acceptor();
        if after.promised() != before.promised() || after.accepted() != before.accepted() {
            self.inbox.send(Input::VoteChanged(Box::new(after.clone())));
        }
        if let Err(error) = &changed
            && !matches!(error, ConfigError::Refused(_))
        {
            self.inbox.send(Input::VoteFailed(Error::caused_by(ErrorKind::System, error.clone())));
        }
        Some(changed)
    }
}

fn is_from_primary(host: &VoterHost, request: &VoterRequest) -> bool {
    request.from == host.acceptor().accepted().config.primary
}
