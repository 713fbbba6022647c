//! The conditions that a running node reports in its status.
//!
//! Each is a type that programs can match on. With `Display` and with serde, each is a message for
//! an administrator.

use std::fmt::{self, Display, Formatter};

use outrigger_wal::Lsn;
use serde::{Serialize, Serializer};

/// What a node waits for before it can work.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Waiting {
    /// The class of what is missing.
    pub on: WaitingFor,
    /// The message, which names the nodes concerned and the next step if there is one.
    pub reason: String,
}

/// The class of a [`Waiting`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum WaitingFor {
    /// The node is empty, and waits for a bootstrap or for a group that expects it.
    Bootstrap,
    /// Other nodes do not answer, or cannot reach this one.
    Peers,
    /// No primary has recorded this node as a member yet.
    Admission,
    /// The node was removed from its group or named as lost, and takes part only if it is added
    /// again.
    Readmission,
    /// The node is fenced for the next generation of its group by an unfinished forced recovery.
    Generation,
    /// The node fetches the state from a primary or an archive, or waits for a primary that has it.
    State,
    /// The node may lack commits that it once held, so it counts in no election until it has caught
    /// up with a replica that has them.
    Commits,
    /// The node's files cannot be opened at present.
    Files,
    /// The store cannot serve yet: a reader still holds the old one, or it is opening or replaying.
    Store,
    /// The node is to become the primary, and first fetches the log that it lacks.
    Log,
    /// The node [adds itself](crate::NodeConfig::join) to a group, and cannot until somebody has
    /// changed something. It keeps trying.
    Join(JoinRefusal),
    /// A migration is running, or is about to.
    Migration,
    /// A command has failed again after a restart, and no replica has got past it. The node waits
    /// for a corrected program, or until an administrator skips the command. This is a
    /// [fault](crate::Condition::is_fault).
    Command,
}

/// Why a node cannot add itself to a group.
///
/// A node that was removed waits for [`WaitingFor::Readmission`] instead.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The primary has not set [`NodeConfig::join`](crate::NodeConfig::join).
    NotAccepted,
    /// The seeds belong to another group than the node's directory, or than
    /// [`NodeConfig::group`](crate::NodeConfig::group). Or a group that knows none of the seeds has
    /// a member at this address.
    WrongGroup,
    /// The seeds belong to different groups, or a second group has a member at this address.
    SeveralGroups,
    /// The group has another value for a setting on which all nodes must agree.
    Incompatible,
    /// The group has 32 nodes, including those that are down.
    Full,
}

/// Why the state of a node is not up to date. Its watchers should go to another node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Staleness {
    /// The node has heard no primary for several seconds. It is cut off, or the group has none.
    CutOff,
    /// The node has not applied what was committed several seconds ago. Its link, its disk or its
    /// `apply` is too slow.
    Lagging,
    /// The node gets the log, but its own requests have not reached the primary for several
    /// seconds. Its writes and its linearizable reads fail.
    Unanswered,
}

/// How the state of a node differed from that of others at their latest comparison, which follows
/// a snapshot of the primary. Such a node is not ready, and answers no linearizable read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StateMismatch {
    /// It differs from the primary's, and no majority of the replicas agrees on one state. The node
    /// keeps its state and its place, because either may be wrong.
    FromPrimary {
        /// Where the states were compared.
        at: Lsn,
    },
    /// It differs from the state of a majority. The node fetches theirs, and neither answers reads
    /// nor becomes primary meanwhile. It keeps its state if the others could elect no primary,
    /// or if it has just fetched their state and differs again.
    FromMajority {
        /// Where the states were compared.
        at: Lsn,
    },
    /// It may differ from the primary's, because `open` has converted the two databases to a new
    /// `STATE_VERSION` at different points of the log. The node fetches the primary's state as soon
    /// as the group can spare it.
    Converted {
        /// The later of those points.
        at: Lsn,
    },
}

/// Why a migration of a node's program has not run there yet. Neither is a fault.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum PendingMigration {
    /// Other replicas lack it, or do not answer.
    Upgrade {
        /// Their addresses.
        nodes: Vec<String>,
    },
    /// It is a local one, and the node waits for its turn.
    Turn,
}

/// What is wrong with the archive of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ArchiveFault {
    /// The node cannot archive at present. The message says since when, and why.
    Failing(String),
    /// The archive has no complete snapshot yet, so nothing can be restored from it.
    NothingRestorable,
}

/// A comparison that gave no verdict on a node's state, because other replicas ran another
/// [build](crate::NodeConfig::build) of the program. That is normal during an upgrade.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NotCompared {
    /// Where the states were hashed.
    pub at: Lsn,
    /// The addresses of replicas that ran another build.
    pub other_builds: Vec<String>,
}

impl Display for Waiting {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl Display for Staleness {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CutOff => "it has heard no primary for several seconds",
            Self::Lagging => "it has not applied what was committed several seconds ago",
            Self::Unanswered => "its requests have not reached the primary for several seconds",
        })
    }
}

impl Display for StateMismatch {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (at, other) = match self {
            Self::Converted { .. } => {
                return f.write_str(
                    "its database was converted to a new `STATE_VERSION` at another point of the \
                     log than the primary's, so it is about to be rebuilt",
                );
            }
            Self::FromPrimary { at } => (at, "the primary's"),
            Self::FromMajority { at } => (at, "that of a majority"),
        };
        write!(
            f,
            "its state at LSN {at} differs from {other}, so `apply` is not deterministic or a \
             state was changed from outside"
        )
    }
}

impl Display for PendingMigration {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Upgrade { nodes } => {
                write!(f, "its next migration waits for the upgrade of {}", nodes.join(" and "))
            }
            Self::Turn => f.write_str("it waits for its turn to run a local migration"),
        }
    }
}

impl Display for ArchiveFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Failing(message) => message,
            Self::NothingRestorable => {
                "nothing can be restored from its archive until the first snapshot is complete"
            }
        })
    }
}

impl Display for NotCompared {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "its state at LSN {} was not compared with {}, which ran another build of the program",
            self.at,
            self.other_builds.join(", ")
        )
    }
}

impl Serialize for Waiting {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for Staleness {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for StateMismatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for NotCompared {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
