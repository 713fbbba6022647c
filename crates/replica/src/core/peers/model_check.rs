//! Hooks for the model checker.

use std::hash::{Hash, Hasher};

use outrigger_net::{SessionId, ShardConfig};
use outrigger_wal::Micros;

use super::{Admission, ConnectedPeer, Peer, PeerConnection, Peers};
use crate::core::event::LinkId;
use crate::core::model_check::EXPIRED;

impl Peers {
    /// Lets the next attempts to dial replicas become due. Returns false if there are none.
    pub(in crate::core) fn expire_redials(&mut self, now: Micros) -> bool {
        let mut any = false;
        for peer in self.by_instance.values_mut() {
            if let PeerConnection::Down(at) = &mut peer.connection
                && *at > now
            {
                *at = EXPIRED;
                any = true;
            }
        }

        any
    }

    /// Ends the grace periods of disconnected replicas. Returns false if there are none.
    pub(in crate::core) fn expire_grace(&mut self, config: Option<&ShardConfig>) -> bool {
        let mut any = false;
        for (instance, peer) in &mut self.by_instance {
            let is_member = config.is_some_and(|config| config.is_member(*instance));
            if is_member && !peer.is_present() && peer.lost_at > EXPIRED {
                peer.lost_at = EXPIRED;
                peer.grace_until = EXPIRED;
                any = true;
            }
        }

        any
    }

    /// Lets the next repetition of a request to the configuration store become due. Returns false
    /// if nothing was requested.
    pub(in crate::core) fn expire_change(&mut self) -> bool {
        match self.change.as_mut().and_then(|change| change.request.as_mut()) {
            Some(request) if request.sent_at > EXPIRED => {
                request.sent_at = EXPIRED;
                true
            }
            _ => false,
        }
    }

    pub(in crate::core) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.by_instance.values().filter_map(Peer::connection).map(ConnectedPeer::session)
    }

    /// Classifies a connection: 1 if it is being dialled, 2 if it is established, 0 if unknown.
    pub(in crate::core) fn link_kind(&self, link: LinkId) -> u8 {
        let peer = self.by_instance.values().find(|peer| peer.link() == Some(link));
        match peer.map(|peer| &peer.connection) {
            Some(PeerConnection::Dialling(_)) => 1,
            Some(PeerConnection::Connected(_)) => 2,
            _ => 0,
        }
    }

    /// Returns whether this primary has not tried yet to reach the one that it deposed.
    pub(in crate::core) fn is_dialling_deposed(&self) -> bool {
        self.by_instance.values().any(|peer| peer.is_deposed && peer.failed_attempts == 0)
    }

    pub(in crate::core) fn fingerprint<H: Hasher>(&self, into: &mut H) {
        for (instance, peer) in &self.by_instance {
            instance.hash(into);
            peer.fingerprint(into);
        }

        let change = self.change.as_ref();
        change.map(|change| (change.joins, change.leaves, change.awaits_newcomer)).hash(into);
        let request = change.and_then(|change| change.request.as_ref());
        request.map(|request| (request.base, &request.new, request.sent_at > EXPIRED)).hash(into);
    }
}

impl Peer {
    fn fingerprint<H: Hasher>(&self, into: &mut H) {
        (
            self.lost_at > EXPIRED,
            self.grace_until > EXPIRED,
            self.failed_attempts > 0,
            self.observed_durable,
            self.is_deposed,
            self.has_timed_out,
            self.integrity,
        )
            .hash(into);

        (self.observed_durable < self.catch_up_target).hash(into);

        match &self.connection {
            PeerConnection::Down(at) => (0u8, *at > EXPIRED).hash(into),
            PeerConnection::Dialling(_) => 1u8.hash(into),
            PeerConnection::Connected(connection) => {
                (2u8, connection.session, connection.admission).hash(into);
                connection.catch_up_rounds.fingerprint().hash(into);
                connection.sender.fingerprint(into);
                if connection.admission == Admission::NotStarted
                    && let Some(history) = &connection.history
                {
                    let start = history.start;
                    let end = history.end;
                    let hash = history.hash.0;
                    (start, end, hash, history.commit, history.followed_epoch).hash(into);
                    for entry in &history.epochs {
                        (entry.epoch, entry.start).hash(into);
                    }
                }
            }
        }
    }
}
