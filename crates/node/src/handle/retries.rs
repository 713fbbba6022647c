//! The retry loop for writes, which also chooses the error that the caller finally gets.
//!
//! A write that may already have taken effect is retried only if it belongs to a client session,
//! because it could otherwise be applied twice.

use tokio::time::{Instant, sleep_until};

use super::Written;
use crate::overload::Limit;
use crate::state_machine::WriteName;
use crate::state_machine::write::{Attempt, WriteError};

/// `attempt` returns an error if no further attempt can be made, as when the node has closed.
pub(crate) async fn write_with_retries<R, F: Future<Output = Result<Attempt<R>, WriteError>>>(
    name: Option<WriteName>,
    deadline: Instant,
    writes: &Limit,
    mut attempt: impl FnMut() -> F,
) -> Result<Written<R>, WriteError> {
    let mut may_be_written = false;
    loop {
        let attempt = match attempt().await {
            Ok(attempt) => attempt,
            Err(error) if !may_be_written => return Err(error),
            Err(committed @ WriteError::NotAppliedLocally { .. }) => return Err(committed),
            Err(WriteError::Closed { reason }) => return Err(WriteError::InDoubt { reason }),
            Err(_) => {
                let reason = "the epoch of its guard has ended".to_owned();
                return Err(WriteError::InDoubt { reason });
            }
        };

        let reason = match attempt {
            Attempt::Replied(reply, token) => return Ok(Written { reply, token }),
            Attempt::Overloaded if !may_be_written => return Err(WriteError::Overloaded),
            Attempt::Overloaded => "the primary is overloaded".to_owned(),
            Attempt::ReplyLost(reason) => return Err(WriteError::ReplyLost { reason }),
            Attempt::SessionEnded => return Err(WriteError::SessionEnded),
            Attempt::NameReused => return Err(WriteError::NameReused),
            Attempt::InvalidCommand(reason) if !may_be_written => {
                return Err(WriteError::InvalidCommand { reason });
            }
            Attempt::OlderReplica { required, lowest } if !may_be_written => {
                return Err(WriteError::OlderReplica { required, lowest });
            }
            Attempt::OlderReplica { lowest, .. } => {
                format!("a node has gone back to version {lowest} of the commands")
            }
            Attempt::TooLarge { bytes, limit } if !may_be_written => {
                return Err(WriteError::TooLarge { bytes, limit });
            }
            Attempt::TooLarge { limit, .. } => {
                format!("the new primary accepts commands of only {limit} bytes")
            }
            Attempt::NotWritten(reason) | Attempt::InvalidCommand(reason) => reason,
            Attempt::InDoubt(reason) => {
                may_be_written = true;
                reason
            }
        };

        // Without a name, a write that may have taken effect must not be repeated.
        if Instant::now() >= deadline || (may_be_written && name.is_none()) {
            return Err(if may_be_written {
                WriteError::InDoubt { reason }
            } else {
                WriteError::NotWritten { reason }
            });
        }
        sleep_until(deadline.min(Instant::now() + writes.retry_interval())).await;
    }
}
