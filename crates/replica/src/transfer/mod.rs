//! The transfer service, which serves a replica's log blocks and snapshot files to
//! [rebuilds](crate::rebuild), comparisons and [repairs](crate::repair).

pub(crate) mod blocks;
pub(crate) mod chunk;
pub(crate) mod protocol;
mod served_snapshot;
mod server;
mod source;

pub use blocks::read_blocks;
pub(crate) use chunk::ChunkHash;
pub use chunk::{ChunkRange, ListedFile};
pub(crate) use protocol::{BlockDigest, ReadDepth, UnreadableBlock};
pub use protocol::{
    BlockRange, OpenParams, ReplicaSummary, SessionInfo, TransferRequest, TransferResponse,
};
pub use server::TransferServer;
pub use source::{LogSource, ReplicaSource, TransferSource};
