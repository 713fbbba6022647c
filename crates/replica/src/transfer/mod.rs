//! The service that reads a replica for others: blocks of its log, and its state as ranges of pairs
//! or as files. [Rebuilds](crate::rebuild), comparisons and
//! [repairs](crate::repair) are its clients.

pub(crate) mod blocks;
pub(crate) mod chunk;
mod chunk_window;
pub(crate) mod file_chunks;
pub(crate) mod protocol;
mod server;
mod source;

pub use blocks::read_blocks;
pub use chunk::{RangeDigest, RangeHash};
pub use protocol::{
    BlockDigest, BlockRange, OpenParams, ReadDepth, ReplicaSummary, SessionInfo, StateForm,
    TransferRequest, TransferResponse, UnreadableBlock,
};
pub use server::TransferServer;
pub use source::{LogSource, ReplicaSource, TransferSource};
