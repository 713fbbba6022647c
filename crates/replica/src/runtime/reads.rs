//! Read consistency: waits until the local store shows the state that a read requires.
//!
//! The store reflects a prefix of the log, and that prefix never shrinks while the replica runs. A
//! read that carries the token of a write either sees that write or fails. This module only waits,
//! and the caller then queries the store directly.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use outrigger_wal::{Epoch, Lsn};

use super::driver::Shared;
use super::{Replica, ReplicaError};
use crate::commit_status::CommitStatus;
use crate::core::Input;

/// Identifies a write, so that later reads on any replica can require its effect.
///
/// ```
/// # use outrigger_replica::ReadToken;
/// # use outrigger_wal::{Epoch, Lsn};
/// let token = ReadToken { epoch: Epoch { number: 3, nonce: 0xAB }, end: Lsn(4200) };
/// assert_eq!(token.to_string(), "3.ab.4200");
/// assert_eq!("3.ab.4200".parse(), Ok(token));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReadToken {
    /// The epoch in which the write was appended.
    pub epoch: Epoch,
    /// The end of its last record.
    pub end: Lsn,
}

impl fmt::Display for ReadToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:x}.{}", self.epoch.number, self.epoch.nonce, self.end.0)
    }
}

/// The text is not a valid [`ReadToken`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a read token has the form EPOCH.NONCE.LSN, as the write printed it")]
pub struct InvalidToken;

impl FromStr for ReadToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let mut parts = text.split('.');
        let (Some(number), Some(nonce), Some(end), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(InvalidToken);
        };

        let number = number.parse().map_err(|_| InvalidToken)?;
        let nonce = u128::from_str_radix(nonce, 16).map_err(|_| InvalidToken)?;
        let end = Lsn(end.parse().map_err(|_| InvalidToken)?);
        Ok(Self { epoch: Epoch { number, nonce }, end })
    }
}

/// Consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ReadLevel {
    /// The state that is applied here. Any replica.
    Local,
    /// At least everything before this LSN. Any replica.
    AtLeast(Lsn),
    /// At least the write of this token and everything before it. Any replica. The read fails if a
    /// failover has lost the write.
    Token(ReadToken),
    /// Everything that was committed when the read arrived, whichever client wrote it. A node of a
    /// group asks its primary; any other replica has to be the primary.
    Linearizable,
}

impl Replica {
    /// Waits until the local store shows the state that `level` requires. Later reads from the
    /// store see that state or a newer one. Returns an LSN up to which everything is applied.
    ///
    /// # Errors
    /// - [`ReplicaError::Timeout`] if the state is not reached within `timeout`
    /// - [`ReplicaError::LostWrite`] or [`ReplicaError::UnknownWrite`] if the token's write is
    ///   lost, or cannot be checked
    /// - [`ReplicaError::NotPrimary`] for a linearizable read on a replica that does not serve, or
    ///   stops serving
    /// - [`ReplicaError::Down`] if the replica fails or is closed
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    pub async fn readable(&self, level: ReadLevel, timeout: Duration) -> Result<Lsn, ReplicaError> {
        let shared = &self.shared;
        let read = async {
            match level {
                ReadLevel::Local => Ok(shared.applied.reached()),
                ReadLevel::AtLeast(lsn) => self.applied(lsn).await,
                ReadLevel::Token(token) => self.wait_for_token(token).await,
                ReadLevel::Linearizable => {
                    let commit = confirm_primary(shared).await?;
                    self.applied(commit).await
                }
            }
        };

        self.within(timeout, read).await
    }

    /// Confirms that this replica is the primary, and returns an LSN that covers every commit so
    /// far. A read on any replica that has applied this LSN is linearizable. This is Raft's
    /// ReadIndex, and does not wait for the local store.
    ///
    /// # Errors
    /// [`ReplicaError::NotPrimary`], or [`ReplicaError::Timeout`] after `timeout`.
    ///
    /// # Cancel safety
    /// Dropping the future only ends the wait.
    #[doc(hidden)]
    pub async fn read_index(&self, timeout: Duration) -> Result<Lsn, ReplicaError> {
        self.within(timeout, confirm_primary(&self.shared)).await
    }

    /// Returns whether this replica has failed or was closed. Unlike the status, this takes no lock.
    #[doc(hidden)]
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        self.shared.applied.has_failed()
    }

    /// Tells the mirrors of this primary at once what is committed, because a reader waits on one.
    #[doc(hidden)]
    pub fn announce_commit(&self) {
        self.shared.push(Input::CommitAwaited);
    }

    async fn within(
        &self,
        timeout: Duration,
        read: impl Future<Output = Result<Lsn, ReplicaError>>,
    ) -> Result<Lsn, ReplicaError> {
        tokio::select! {
            biased;
            read = read => read,
            () = self.shared.links.sleep(timeout) => Err(ReplicaError::Timeout { waited: timeout }),
        }
    }

    async fn wait_for_token(&self, token: ReadToken) -> Result<Lsn, ReplicaError> {
        let ReadToken { epoch, end } = token;
        let Shared { applied, epoch_changes, .. } = &*self.shared;
        loop {
            // ORDER: read before the commit status, so that no epoch begins unnoticed between the
            // two.
            let (changes_seen, last_epoch_start) = self.shared.last_epoch();

            // ORDER: the applied LSN is read before the commit status too. A write that is applied
            // between the two must not look like one whose status only a later epoch can decide.
            let reached = applied.reached();
            match self.commit_status(epoch, end) {
                CommitStatus::Committed => return self.applied(end).await,
                // A restored log has the state of its source without its epochs, so only a log with
                // a part of the epoch proves a loss.
                CommitStatus::Lost if self.shared.has_epoch(epoch) => {
                    return Err(ReplicaError::LostWrite { epoch, end });
                }
                CommitStatus::Lost | CommitStatus::Unknown => {
                    return Err(ReplicaError::UnknownWrite { epoch, end });
                }
                CommitStatus::Pending => self.shared.wake_apply(),
            }

            // The status is final once the write itself is applied, or the first block of a later
            // epoch. Nothing less needs to wake this reader.
            let after_epoch_start = last_epoch_start.saturating_add(1);
            let next = Lsn(changes_seen).saturating_add(1);
            let target = if reached < after_epoch_start { after_epoch_start } else { end };
            let moved = if reached >= target {
                epoch_changes.wait(next).await
            } else {
                // A truncation can remove epochs. The awaited LSN may then never be reached.
                tokio::select! {
                    target = applied.wait(target) => target,
                    epoch = epoch_changes.wait(next) => epoch,
                }
            };
            moved.map_err(|error| ReplicaError::Down(error.to_string()))?;
        }
    }
}

/// Waits until this replica is confirmed to have been primary when this was called. Returns an LSN
/// that covers everything committed by then.
async fn confirm_primary(shared: &Arc<Shared>) -> Result<Lsn, ReplicaError> {
    let handle = shared.serving_handle().ok_or(ReplicaError::NotPrimary)?;
    let reads = handle.reads.fetch_add(1, Ordering::SeqCst).saturating_add(1);
    shared.push(Input::LinearizableReads { epoch: handle.epoch, count: reads });

    // This watermark counts reads, not bytes.
    let confirmed = handle.confirmed.wait(Lsn(reads)).await;
    confirmed.map_err(|_| ReplicaError::NotPrimary)?;

    // ORDER: read after the confirmation. Another replica may have shown a commit shortly before
    // this one publishes it.
    Ok(shared.commit())
}
