//! Remembers the peers with which a node cannot agree on TLS.
//!
//! To the decisions of a node, such a peer is one that does not answer. Its user needs the cause,
//! because waiting will not cure a wrong secret or an expired certificate.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use outrigger_net::rpc::RpcError;
use parking_lot::Mutex;

use crate::error::{Error, ErrorKind};

/// How long an error is shown unless it recurs. A node repeats its attempts far more often for as
/// long as it needs a peer, and never learns that a peer which it no longer needs was repaired.
const SHOWN_FOR: Duration = Duration::from_secs(10);

/// The latest failed handshake with each address that this node has dialled.
#[derive(Default, Debug)]
pub(crate) struct HandshakeErrors(Mutex<BTreeMap<String, (Error, Instant)>>);

impl HandshakeErrors {
    /// Records the outcome of an attempt to reach the peer at these addresses.
    pub(crate) fn record<T>(&self, addresses: &[String], outcome: &Result<T, RpcError>) {
        use outrigger_net::Error::{NotAFrame, TlsHandshake};

        let Some(address) = addresses.first() else { return };
        match outcome {
            Ok(_) => drop(self.0.lock().remove(address)),
            // A peer that demands TLS answers plaintext with something that is not a frame.
            Err(RpcError::Transport(cause))
                if matches!(**cause, TlsHandshake { .. } | NotAFrame { .. }) =>
            {
                let message = format!("the handshake with {address} failed: {cause}");
                let error = Error::new(ErrorKind::Refused, message);
                self.0.lock().insert(address.clone(), (error, Instant::now()));
            }
            Err(_) => {}
        }
    }

    pub(crate) fn current(&self) -> BTreeMap<String, Error> {
        let mut errors = self.0.lock();
        errors.retain(|_, (_, failed_at)| failed_at.elapsed() < SHOWN_FOR);
        errors.iter().map(|(address, (error, _))| (address.clone(), error.clone())).collect()
    }

    /// Puts the current errors before the reason why a node waits, since they are its likely cause.
    pub(crate) fn explain(&self, reason: String) -> String {
        self.current().values().rfold(reason, |reason, error| format!("{error}; {reason}"))
    }
}
