//! The transfer service, which serves a replica's log blocks and snapshot files to
//! [rebuilds](crate::rebuild), comparisons and [repairs](crate::repair).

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
