//! Why a node has failed, and whether a restart can help.

use outrigger_wal::Lsn;

use crate::error::{Error, ErrorKind};

/// Why a node has stopped for good.
///
/// A failed node has closed its replica, so it answers no reads and another node takes over.
/// [`Failure::can_restart_help`] tells a program whether to start it again or to alert an
/// administrator. It serializes as its message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// A read, a write or a sync failed, or the system refused something else. A restart may help.
    #[error(transparent)]
    System(Error),
    /// The node's vote could not be saved. A restart may help.
    #[error("cannot save the vote: {0}")]
    Vote(Error),
    /// A command cannot be decoded, or `apply` has failed or panicked. A node that is started again
    /// meets the same command. If no replica can apply it, the node then
    /// [waits](crate::WaitingFor::Command) for a corrected program, or until the command is skipped.
    #[error("{message}")]
    Command {
        /// The LSN of the command.
        lsn: Lsn,
        /// What went wrong.
        message: String,
    },
    /// The files or the configuration cannot be used, and no other replica can replace them.
    #[error(transparent)]
    Unusable(Error),
    /// The directory holds commits that the group lacks. Do not delete it.
    #[error(
        "this node holds commits that the primary at {primary} lacks, and may be their last copy, \
         so its files are kept as they are ({reason}); save what you need from its directory, then \
         move it away and start the node again with an empty one"
    )]
    HasOnlyCopy {
        /// The address of the primary.
        primary: String,
        /// How the logs differ.
        reason: String,
    },
    /// Another node runs with a copy of this directory.
    #[error(
        "another node runs with a copy of these files, and two of them would lose data; remove the \
         directory of the copy, and start it again with an empty one"
    )]
    Copied,
    /// The directory is from before the group grew, and the node has served with it. Its vote was
    /// discarded, because it had forgotten promises.
    #[error(
        "this node was rolled back to before {member} was added, and lacks later writes; move its \
         directory away, and start it again with the other members among its peers"
    )]
    RolledBack {
        /// The address of the member that proved it.
        member: String,
    },
}

impl Failure {
    /// Returns whether the node may work again after a restart, with nothing else changed.
    #[must_use]
    pub const fn can_restart_help(&self) -> bool {
        matches!(self, Self::System(_) | Self::Vote(_))
    }

    /// Classifies an error of creating, opening or closing the node's files.
    pub(super) const fn of_files(error: Error) -> Self {
        match error.kind() {
            ErrorKind::System | ErrorKind::InUse | ErrorKind::Archive => Self::System(error),
            _ => Self::Unusable(error),
        }
    }
}

impl serde::Serialize for Failure {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
