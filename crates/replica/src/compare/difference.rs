//! The first difference between two replicas, with a description.

use outrigger_wal::{LogId, Lsn};

use crate::transfer::BlockDigest;

/// The first difference between two replicas. In each array, element 0 belongs to the first
/// replica.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Difference {
    /// The replicas belong to different logs.
    DifferentLogs {
        /// The id of each replica's log.
        logs: [LogId; 2],
    },
    /// The logs diverge with the block at `at`. Everything before it is equal.
    Block {
        /// Start of the block.
        at: Lsn,
        /// The two blocks; `None` if that log ends at `at`.
        blocks: [Option<BlockDigest>; 2],
    },
    /// The logs have diverged, but the first different block was recycled.
    Recycled {
        /// Start of the log that begins later. The logs diverged there or earlier.
        before: Lsn,
    },
    /// One replica cannot read a block that the other one has. The logs are equal up to there.
    Corrupt {
        /// The replica that cannot read it: 0 or 1.
        replica: usize,
        /// Start of the block.
        at: Lsn,
        /// Why the block cannot be read.
        cause: String,
    },
}

impl Difference {
    /// Describes the difference, with these names for the replicas.
    #[must_use]
    pub fn describe(&self, names: [&str; 2]) -> String {
        let [first, second] = names;
        match self {
            Self::DifferentLogs { logs: [first_log, second_log] } => {
                format!("{first} has log {first_log}, but {second} has log {second_log}")
            }
            Self::Block { at, blocks: [first_block, second_block] } => format!(
                "the logs diverge at LSN {at}; the first different block has {} on {first}, {} on \
                 {second}",
                describe_block(first_block.as_ref()),
                describe_block(second_block.as_ref())
            ),
            Self::Recycled { before } => format!(
                "the logs diverged at LSN {before} or earlier; one of them now begins there, and \
                 the first different block was recycled"
            ),
            Self::Corrupt { replica, at, cause } => format!(
                "the block at LSN {at} is corrupt on {}: {cause}",
                if *replica == 0 { first } else { second }
            ),
        }
    }
}

fn describe_block(digest: Option<&BlockDigest>) -> String {
    match digest {
        Some(digest) => format!("{} bytes of epoch {}", digest.stored_bytes, digest.epoch),
        None => "none".to_owned(),
    }
}
