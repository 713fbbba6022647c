//! The service that reads a replica for others: blocks of its log, and the files of a snapshot.
//! [Rebuilds](crate::rebuild), comparisons and [repairs](crate::repair) are its clients.

pub(crate) mod blocks;
pub(crate) mod chunk;
pub(crate) mod protocol;
mod served_snapshot;
mod server;
mod source;

pub use blocks::read_blocks;
pub use chunk::{ChunkHash, ChunkRange, ListedFile};
pub use protocol::{
    BlockDigest, BlockRange, OpenParams, ReadDepth, ReplicaSummary, SessionInfo, TransferRequest,
    TransferResponse, UnreadableBlock,
};
pub use server::TransferServer;
pub use source::{LogSource, ReplicaSource, TransferSource};
