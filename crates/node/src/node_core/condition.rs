//! The one list of everything that is out of the ordinary on a node. Readiness, the reports for
//! administrators and the metrics all derive from it.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use outrigger_replica::{RetentionWarning, StoreFault};

use super::conditions::{
    ArchiveFault, NotCompared, PendingMigration, Staleness, StateMismatch, Waiting, WaitingFor,
};
use super::failure::Failure;
use super::readiness::Readiness;
use super::status::NodeStatus;
use crate::error::Error;
use crate::state_machine::CopyProgress;

/// Something out of the ordinary on a node, from [`NodeStatus::conditions`]. The field of
/// [`NodeStatus`] with the same name explains it. It is displayed as a message for an administrator.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Condition {
    /// The node has failed.
    Failed(Failure),
    /// The disk is full, or the operating system lacks something else.
    Paused(Error),
    /// A call of the store fails.
    StoreFault(StoreFault),
    /// The state differs from that of other replicas.
    StateMismatch(StateMismatch),
    /// A migration has failed, and was undone.
    MigrationFailure(String),
    /// The state is not up to date.
    Stale(Staleness),
    /// The archive fails, or restores nothing.
    ArchiveFault(ArchiveFault),
    /// The certificate files cannot be reloaded.
    CertificateFault(String),
    /// Two groups claim the same address.
    AddressConflict(Error),
    /// The handshake with a peer fails.
    HandshakeError(Error),
    /// The time of the commands is ahead of the node's clock by this much.
    TimeAhead(Duration),
    /// The node waits for something before it can work.
    Waiting(Waiting),
    /// The node makes or fetches a copy of the state.
    Copy(CopyProgress),
    /// A migration has yet to run.
    PendingMigration(PendingMigration),
    /// The latest comparison could not check the state.
    NotCompared(NotCompared),
    /// The log that the state retains is close to its limit, beyond it, or partly missing.
    Retention(RetentionWarning),
}

impl Condition {
    /// Every value of [`Self::kind`].
    pub(crate) const KINDS: [&str; 16] = [
        "failed",
        "paused",
        "store_fault",
        "state_mismatch",
        "migration_failure",
        "stale",
        "archive_fault",
        "certificate_fault",
        "address_conflict",
        "handshake_error",
        "time_ahead",
        "waiting",
        "copy",
        "pending_migration",
        "not_compared",
        "retention",
    ];

    /// Returns the name of the variant in snake case, as metrics and JSON have it.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        Self::KINDS[match self {
            Self::Failed(_) => 0,
            Self::Paused(_) => 1,
            Self::StoreFault(_) => 2,
            Self::StateMismatch(_) => 3,
            Self::MigrationFailure(_) => 4,
            Self::Stale(_) => 5,
            Self::ArchiveFault(_) => 6,
            Self::CertificateFault(_) => 7,
            Self::AddressConflict(_) => 8,
            Self::HandshakeError(_) => 9,
            Self::TimeAhead(_) => 10,
            Self::Waiting(_) => 11,
            Self::Copy(_) => 12,
            Self::PendingMigration(_) => 13,
            Self::NotCompared(_) => 14,
            Self::Retention(_) => 15,
        }]
    }

    /// Returns whether something is wrong, so that an alert is due if it lasts. The other
    /// conditions are part of every start, rebuild or upgrade.
    #[must_use]
    pub const fn is_fault(&self) -> bool {
        match self {
            Self::Waiting(waiting) => matches!(waiting.on, WaitingFor::Command),
            Self::Copy(_) | Self::PendingMigration(_) | Self::NotCompared(_) => false,
            _ => true,
        }
    }

    /// Returns why a node with this condition is not ready, if it is not. Of several reasons, the
    /// one with the lowest rank explains most.
    pub(super) const fn unreadiness(&self) -> Option<(u8, Readiness)> {
        Some(match self {
            Self::Failed(_) => (0, Readiness::Stopped),
            Self::StoreFault(fault) if fault.is_corruption() => (1, Readiness::Impaired),
            Self::Waiting(_) => (2, Readiness::Waiting),
            Self::Paused(_) | Self::StateMismatch(_) => (3, Readiness::Impaired),
            Self::Stale(_) => (4, Readiness::Stale),
            _ => return None,
        })
    }
}

impl Display for Condition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(failure) => failure.fmt(f),
            Self::Paused(error) | Self::AddressConflict(error) | Self::HandshakeError(error) => {
                error.fmt(f)
            }
            Self::StoreFault(fault) => fault.fmt(f),
            Self::StateMismatch(mismatch) => mismatch.fmt(f),
            Self::MigrationFailure(cause) => write!(
                f,
                "{cause}; it was undone, and is tried again after a restart of the node that \
                 reports it"
            ),
            Self::Stale(staleness) => staleness.fmt(f),
            Self::ArchiveFault(fault) => fault.fmt(f),
            Self::CertificateFault(cause) => f.write_str(cause),
            Self::TimeAhead(lead) => write!(
                f,
                "the time of the commands is {} s ahead of its clock; either the clock of a \
                 primary has jumped ahead, or this one is behind",
                lead.as_secs()
            ),
            Self::Waiting(waiting) => waiting.fmt(f),
            Self::Copy(progress) => progress.fmt(f),
            Self::PendingMigration(pending) => pending.fmt(f),
            Self::NotCompared(reason) => reason.fmt(f),
            Self::Retention(warning) => warning.fmt(f),
        }
    }
}

impl NodeStatus {
    /// Returns everything that is out of the ordinary, the most serious first. The list of a healthy
    /// node is empty.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        // A node that waits is stale for that reason, and its reason names its handshake errors.
        let is_waiting = self.waiting.is_some();
        let stale = self.stale.filter(|_| !is_waiting);
        let handshake_errors = self.handshake_errors.values().filter(|_| !is_waiting);

        let mut conditions = Vec::new();
        conditions.extend(self.failed.clone().map(Condition::Failed));
        conditions.extend(self.paused.clone().map(Condition::Paused));
        conditions.extend(self.store_fault.clone().map(Condition::StoreFault));
        conditions.extend(self.state_mismatch.map(Condition::StateMismatch));
        conditions.extend(self.migration_failure.clone().map(Condition::MigrationFailure));
        conditions.extend(stale.map(Condition::Stale));
        conditions.extend(self.retention.map(Condition::Retention));
        conditions.extend(self.archive_fault.clone().map(Condition::ArchiveFault));
        conditions.extend(self.certificate_fault.clone().map(Condition::CertificateFault));
        conditions.extend(self.address_conflict.clone().map(Condition::AddressConflict));
        conditions.extend(handshake_errors.cloned().map(Condition::HandshakeError));
        conditions.extend(self.time_ahead.map(Condition::TimeAhead));
        conditions.extend(self.waiting.clone().map(Condition::Waiting));
        conditions.extend(self.copy.map(Condition::Copy));
        conditions.extend(self.pending_migration.clone().map(Condition::PendingMigration));
        conditions.extend(self.not_compared.clone().map(Condition::NotCompared));
        conditions
    }
}
