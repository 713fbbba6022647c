//! Linearizable reads on a mirror, which asks its primary how far the log is committed, and waits
//! until it has applied that much (ReadIndex, section 6.4 of Ongaro's dissertation on Raft).
//!
//! A read may use the answer to any request that was sent after the read had arrived. So reads wait
//! together for the next request, in a *round*. A task of the node sends that request, because a
//! reader that is no longer polled would hold up all the others.

use std::sync::Arc;
use std::time::Duration;

use outrigger_replica::{ReadToken, Replica};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::forwarding::{LATE_ANSWER, UNEXPECTED_ANSWER};
use super::protocol::{NodeRequest, NodeResponse};
use crate::group::Shared;
use crate::state_machine::ReplicatedState;
use crate::{Error, ErrorKind};

/// While this many requests are unanswered, a round collects further reads.
const ROUNDS_IN_FLIGHT: usize = 2;
/// It does so for no longer than this, because the primary may be far away, or frozen.
const MAX_COLLECTING: Duration = Duration::from_millis(1);

/// `None` until the primary has answered.
type Round = watch::Receiver<Option<NodeResponse>>;

pub(crate) struct ReadIndexRounds {
    /// The round whose request has not been sent yet.
    open: Mutex<Option<Round>>,
    in_flight: Semaphore,
}

impl Default for ReadIndexRounds {
    fn default() -> Self {
        Self { open: Mutex::default(), in_flight: Semaphore::new(ROUNDS_IN_FLIGHT) }
    }
}

impl<S: ReplicatedState> Shared<S> {
    /// Returns a token that covers everything that was committed when this was called.
    pub(crate) async fn ask_read_index(&self, deadline: Instant) -> Result<ReadToken, Error> {
        let mut round = self.read_index.open.lock().get_or_insert_with(|| self.round()).clone();

        let reason = match timeout_at(deadline, round.wait_for(Option::is_some)).await {
            Ok(Ok(answer)) => match &*answer {
                Some(NodeResponse::ReadIndex(token)) => return Ok((*token).into()),
                Some(NodeResponse::NotWritten(reason) | NodeResponse::InDoubt(reason)) => {
                    reason.clone()
                }
                Some(NodeResponse::Overloaded) => "too many reads are waiting on it".to_owned(),
                _ => UNEXPECTED_ANSWER.to_owned(),
            },
            Ok(Err(_)) => "this node is closing".to_owned(),
            Err(_) => LATE_ANSWER.to_owned(),
        };

        let message = format!("no primary has confirmed what is committed: {reason}");
        Err(Error::new(ErrorKind::Unreachable, message))
    }

    fn round(&self) -> Round {
        let (answer, round) = watch::channel(None);
        let rounds = Arc::clone(&self.read_index);
        let forwarder = Arc::clone(&self.forwarder);
        let local = Arc::clone(&self.local);

        self.control.handle().spawn(async move {
            let _turn = timeout(MAX_COLLECTING, rounds.in_flight.acquire()).await;

            // ORDER: no read joins the round once its request may have been sent.
            rounds.open.lock().take();

            let deadline = Instant::now() + local.config.write_timeout;
            let request = NodeRequest::ReadIndex;
            tokio::select! {
                response = forwarder.forward(&local, &request, deadline, None) => {
                    answer.send_replace(Some(response));
                }
                () = answer.closed() => {}
            }
        });
        round
    }
}

/// Answers [`NodeRequest::ReadIndex`]. The answer includes the epoch, because a mirror whose log
/// has diverged could reach the same LSN with different records.
pub(super) async fn read_index(replica: &Replica, limit: Duration) -> NodeResponse {
    let end = match replica.read_index(limit).await {
        Ok(end) => end,
        Err(error) => return NodeResponse::NotWritten(error.to_string()),
    };
    replica.announce_commit();

    match replica.epoch_at(end) {
        Some(epoch) => NodeResponse::ReadIndex(ReadToken { epoch, end }.into()),
        None => NodeResponse::NotWritten("its log is empty".to_owned()),
    }
}
