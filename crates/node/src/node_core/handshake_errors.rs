//! Reports the peers with which a node cannot agree on TLS.
//!
//! To the decisions of a node, such a peer is one that does not answer. Its user needs the cause,
//! because waiting will not cure a wrong secret or an expired certificate.

use std::collections::BTreeMap;

use super::NodeCore;
use crate::error::Error;

impl NodeCore {
    pub(super) fn on_handshake(&mut self, address: String, result: Result<(), Error>) {
        match result {
            Ok(()) => drop(self.handshake_errors.remove(&address)),
            Err(error) => self.handshake_errors.record(address, error, self.now),
        }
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
