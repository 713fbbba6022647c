//! An instance's side of a [comparison of states](crate::fingerprints).

use std::sync::{Arc, Weak};

use outrigger_node::internals::{Release, ReplicaHost};
use tokio::runtime::Handle;

use crate::fingerprints::{FingerprintReport, FingerprintRequest};

/// Carries out the coordinator's requests for fingerprints.
pub(crate) struct FingerprintResponder {
    host: Weak<ReplicaHost>,
    runtime: Handle,
}

impl FingerprintResponder {
    /// Must be called within a tokio runtime.
    pub(crate) fn new(host: &Arc<ReplicaHost>) -> Self {
        Self { host: Arc::downgrade(host), runtime: Handle::current() }
    }

    /// Calls `reply` on another thread, unless the replica has closed or its build is not known.
    pub(crate) fn respond(
        &self,
        request: FingerprintRequest,
        reply: impl FnOnce(FingerprintReport) + Send + 'static,
    ) {
        let host = self.host.clone();

        // Both hashing the executable and a checkpoint wait for the disk.
        self.runtime.spawn_blocking(move || {
            if let Some(report) = host.upgrade().and_then(|host| carry_out(&host, request)) {
                reply(report);
            }
        });
    }
}

fn carry_out(host: &ReplicaHost, request: FingerprintRequest) -> Option<FingerprintReport> {
    let build = Release::own_build().ok()?;
    let replica = host.replica();
    let store = host.store()?;

    let mut mark = None;
    match request {
        FingerprintRequest::Report => {}
        FingerprintRequest::Begin => mark = replica.request_fingerprints().ok(),
        // The replica reports an error of its store by itself.
        FingerprintRequest::Checkpoint => drop(replica.checkpoint(&*store)),
    }

    // ORDER: the LSN is read first, or a round that begins in between would look missed.
    let applied = replica.status().applied;
    let round = replica.fingerprint_rounds().borrow().clone();
    let is_busy = store.is_busy();
    Some(FingerprintReport { build, is_busy, mark, applied, at: round.at, fingerprint: round.own })
}
