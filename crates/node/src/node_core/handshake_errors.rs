//! Reports the peers with which a node cannot agree on TLS or on the protocol.
//!
//! To the decisions of a node, such a peer is one that does not answer. Its user needs the cause,
//! because waiting will not cure a wrong secret, an expired certificate or an incompatible release.

use std::collections::BTreeMap;

use super::NodeCore;
use crate::error::{Error, ErrorKind};

impl NodeCore {
    pub(super) fn on_handshake(&mut self, address: String, result: Result<(), Error>) {
        match result {
            // Two releases may agree on the handshake and on some requests, so that error only expires.
            Ok(()) if self.incompatible_peers().contains(&address) => {}
            Ok(()) => drop(self.handshake_errors.remove(&address)),
            Err(error) => self.handshake_errors.record(address, error, self.now),
        }
    }

    /// Returns the addresses of the peers that answer, but not in a way that this node can read.
    pub(super) fn incompatible_peers(&self) -> Vec<String> {
        let errors = self.handshake_errors.iter();
        let incompatible = errors.filter(|(_, error)| error.kind() == ErrorKind::NewerFormat);
        incompatible.map(|(address, _)| address.clone()).collect()
    }

    pub(super) fn shown_handshake_errors(&self) -> BTreeMap<String, Error> {
        let errors = self.handshake_errors.iter();
        errors.map(|(address, error)| (address.clone(), error.clone())).collect()
    }

    /// Puts the errors before the reason why the node waits, since they are its likely cause.
    pub(super) fn with_handshake_errors(&self, reason: String) -> String {
        self.handshake_errors
            .iter()
            .rfold(reason, |reason, (_, error)| format!("{error}; {reason}"))
    }
}

/// Describes a peer from which no description has arrived.
pub(super) fn explain_silence(address: &str, incompatible_peers: &[String]) -> String {
    if incompatible_peers.iter().any(|peer| peer == address) {
        format!("{address} is incompatible")
    } else {
        format!("{address} does not answer")
    }
}
