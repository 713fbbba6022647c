//! The vote of a node. It answers candidates without the node's core, and tells that what it saves.

use outrigger_replica::ConfigError;
use outrigger_replica::voters::{Acceptor, VoterReply, VoterRequest};
use parking_lot::Mutex;

use super::inbox::Inbox;
use crate::error::{Error, ErrorKind};
use crate::node_core::Input;
use crate::voter_host::VoterHost;

pub(crate) struct LocalVote {
    /// `None` until the node enters a group, and after it was closed. A save holds the lock.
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
        let mut slot = self.host.lock();
        self.inbox.send(Input::VoteChanged(Box::new(host.acceptor().clone())));
        *slot = Some(host);
    }

    /// Answers a request, unless that would wait for the disk or `may_answer` forbids it. That is
    /// told whether the request comes from the primary.
    pub(crate) fn try_handle(
        &self,
        request: &VoterRequest,
        may_answer: impl FnOnce(bool) -> bool,
    ) -> Option<VoterReply> {
        let mut slot = self.host.try_lock()?;
        let host = slot.as_mut()?;
        if may_answer(is_from_primary(host, request)) { host.try_handle(request) } else { None }
    }

    /// Answers a request, and blocks until the answer is durable.
    pub(crate) fn handle(&self, request: &VoterRequest) -> Option<Vote> {
        self.change(|host| {
            let reply = host.handle(request)?;
            Ok(Vote { reply, is_for_primary: is_from_primary(host, request) })
        })
    }

    /// Adopts what other votes hold, and blocks until that is durable.
    pub(crate) fn catch_up(&self, others: &[Acceptor]) {
        self.change(|host| host.catch_up(others));
    }

    /// Stops voting for good.
    pub(crate) fn close(&self) {
        drop(self.host.lock().take());
    }

    /// Returns the durable state, and blocks while that is being written.
    pub(crate) fn acceptor(&self) -> Option<Acceptor> {
        self.host.lock().as_ref().map(|host| host.acceptor().clone())
    }

    fn change<T>(
        &self,
        change: impl FnOnce(&mut VoterHost) -> Result<T, ConfigError>,
    ) -> Option<T> {
        let mut slot = self.host.lock();
        let host = slot.as_mut().filter(|host| !host.has_failed())?;
        let before = host.acceptor().clone();
        let changed = change(host);

        // ORDER: the core is told under the lock, so it knows at least what any reply has shown.
        let after = host.acceptor();
        if after.promised() != before.promised() || after.accepted() != before.accepted() {
            self.inbox.send(Input::VoteChanged(Box::new(after.clone())));
        }
        if let Err(error) = &changed {
            self.inbox.send(Input::VoteFailed(Error::caused_by(ErrorKind::System, error.clone())));
        }
        changed.ok()
    }
}

fn is_from_primary(host: &VoterHost, request: &VoterRequest) -> bool {
    request.from == host.acceptor().accepted().config.primary
}
