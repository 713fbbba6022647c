//! Forwards a write to the primary, and learns its outcome even if the primary never answers.
//!
//! The forwarding node tags the write with an id, and with the last epoch in which it may be
//! appended. The node then watches its own replica, where one of two things happens:
//!
//! - The replica applies a record with that id, which yields the reply.
//! - The replica applies the start of a later epoch. The write can then never appear, so it is safe
//!   to retry.
//!
//! The node also takes the reply from its own replica if the primary's does not fit into a message.

use bytes::Bytes;
use outrigger_replica::{ReadToken, Replica, SyncLevel};
use outrigger_wal::Lsn;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::forwarding::UNEXPECTED_ANSWER;
use super::protocol::{NAME_REUSED, NodeRequest, NodeResponse};
use crate::group::{Shared, WriteOptions};
use crate::state_machine::write::{Attempt, Write};
use crate::state_machine::{CommandEncoding, ReplicatedState, ReplyId, ReplyTicket, WriteName};

/// What the primary needs to know so that the forwarding node can find a write in its own log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Forwarding {
    pub(crate) reply: ReplyId,
    /// The primary refuses the write in any later epoch, because the sender may have retried it.
    /// It is `u64::MAX` if the sender does not rely on its log for the outcome.
    pub(crate) last_epoch: u64,
}

/// A write on its way to the primary. A batch encodes it with postcard, so its fields cannot change.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ForwardedWrite {
    pub(crate) name: Option<WriteName>,
    pub(crate) required_version: u32,
    pub(crate) forwarding: Option<Forwarding>,
    /// Whether the writer also waits until the sender has applied the write.
    pub(crate) awaits_apply: bool,
    pub(crate) command: Bytes,
}

impl ForwardedWrite {
    /// Returns the request for this write alone.
    pub(super) fn into_request(self, encoding: CommandEncoding) -> NodeRequest {
        let Self { name, required_version, forwarding, command, .. } = self;
        NodeRequest::Write { name, required_version, forwarding, encoding, command }
    }
}

/// Looks for a forwarded write in the log of this node.
struct LogWatch<R> {
    replica: Replica,
    ticket: ReplyTicket<R>,
    /// `None` if the log only supplies the reply of a write that the primary has confirmed.
    last_epoch: Option<u64>,
}

impl<S: ReplicatedState> Shared<S> {
    /// Makes one attempt to write a command through the primary.
    pub(crate) async fn forward_write(
        &self,
        Write { command, name, permit, .. }: Write<'_>,
        WriteOptions { required_version, waits_for_local_apply, .. }: WriteOptions,
        deadline: Instant,
    ) -> Attempt<S::Reply> {
        let watch = self.watch_log(name);
        let write = ForwardedWrite {
            name,
            required_version,
            forwarding: watch.as_ref().map(LogWatch::forwarding),
            awaits_apply: waits_for_local_apply,
            command: command.to_bytes(),
        };

        let answer = self.write_batches.forward(write, deadline, permit);
        let Some(mut watch) = watch else { return attempt_of::<S>(answer.await) };

        // The log is consulted only after the epoch has ended. Until then, the primary's answer is
        // faster and cheaper.
        let mut status = self.local.status.subscribe();
        let learned = async {
            let last_epoch = watch.last_epoch?;
            status.wait_for(|status| status.epoch > last_epoch).await.ok()?;
            watch.outcome().await
        };
        let attempt = tokio::select! {
            biased;
            answer = answer => attempt_of::<S>(answer),
            Some(outcome) = learned => return outcome,
        };

        let may_log_know_more = match attempt {
            Attempt::ReplyLost(_) => true,
            Attempt::InDoubt(_) => watch.last_epoch.is_some(),
            _ => false,
        };
        if !may_log_know_more {
            return attempt;
        }

        let learned = timeout_at(deadline, watch.outcome()).await;
        learned.ok().flatten().unwrap_or(attempt)
    }

    /// Prepares to find a write in the local log. Returns `None` if this node receives no log.
    fn watch_log(&self, name: Option<WriteName>) -> Option<LogWatch<S::Reply>> {
        let running = self.running()?;
        let config = self.local.shard_config()?;
        config.replica(self.local.instance)?;

        // A named write is safe to retry at once, which is faster than waiting for its outcome.
        // And the local log cannot prove a sync level that demands more than a commit.
        let settles_outcome = name.is_none() && self.local.config.sync_level == SyncLevel::Durable;

        // A replica may follow a new epoch long before it hears of it from the voters.
        let replica = running.member.replica().clone();
        let last_epoch =
            settles_outcome.then(|| config.epoch.number.max(replica.status().epoch.number));
        Some(LogWatch { replica, ticket: S::replies(&running.store).reserve(None), last_epoch })
    }
}

impl<R> LogWatch<R> {
    fn forwarding(&self) -> Forwarding {
        Forwarding { reply: self.ticket.id(), last_epoch: self.last_epoch.unwrap_or(u64::MAX) }
    }

    /// Waits until the log shows the outcome. Returns `None` if the replica closes first.
    ///
    /// It may be cancelled and called again, but not once it has returned an outcome.
    async fn outcome(&mut self) -> Option<Attempt<R>> {
        let mut applied = Lsn::ZERO;
        loop {
            // ORDER: the position is read before the reply. A reply is delivered before its record
            // counts as applied, so no write up to this position can be missed.
            applied = self.replica.applied(applied.saturating_add(1)).await.ok()?;

            if let Some((reply, end)) = self.ticket.try_take() {
                return Some(match self.replica.epoch_at(end) {
                    Some(epoch) => Attempt::applied(reply, ReadToken { epoch, end }),
                    None => Attempt::ReplyLost("its epoch is no longer known".to_owned()),
                });
            }
            if let Some(last_epoch) = self.last_epoch
                && self.replica.epoch_at(applied).is_some_and(|epoch| epoch.number > last_epoch)
            {
                return Some(Attempt::NotWritten("it was lost in a failover".to_owned()));
            }
        }
    }
}

fn attempt_of<S: ReplicatedState>(response: NodeResponse) -> Attempt<S::Reply> {
    match response {
        NodeResponse::Written(reply, token) => match S::CODEC.reply.decode(&reply) {
            Ok(reply) => Attempt::Replied(reply, token.into()),
            Err(error) => Attempt::ReplyLost(format!("its reply cannot be decoded: {error}")),
        },
        NodeResponse::ReplyLost(reason) => Attempt::ReplyLost(reason),
        NodeResponse::Overloaded => Attempt::Overloaded,
        NodeResponse::SessionEnded => Attempt::SessionEnded,
        NodeResponse::Refused(reason) if reason == NAME_REUSED => Attempt::NameReused,
        NodeResponse::Refused(reason) => Attempt::InvalidCommand(reason),
        NodeResponse::OlderReplica { required, lowest } => {
            Attempt::OlderReplica { required, lowest }
        }
        NodeResponse::TooLarge { bytes, limit } => Attempt::TooLarge { bytes, limit },
        NodeResponse::NotWritten(reason) => Attempt::NotWritten(reason),
        NodeResponse::InDoubt(reason) => Attempt::InDoubt(reason),
        _ => Attempt::InDoubt(UNEXPECTED_ANSWER.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Epoch;

    use super::*;
    use crate::OnDisk;
    use crate::state_machine::on_disk_tests::Accounts;

    #[test]
    fn a_write_that_the_primary_has_confirmed_is_not_in_doubt_if_its_reply_cannot_be_decoded() {
        let token = ReadToken { epoch: Epoch::default(), end: Lsn(1) };
        let response = NodeResponse::Written(Bytes::new(), token.into());
        assert!(matches!(attempt_of::<OnDisk<Accounts>>(response), Attempt::ReplyLost(_)));
    }
}
