//! The error of an exchange with one of several servers, which says which server failed.

use outrigger_net::internals::rpc::RpcError;
use outrigger_wal::ShardId;

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ServerError {
    #[error("no address given")]
    NoAddress,
    #[error("content {0} has no primary")]
    NoPrimary(ShardId),
    /// `server` is a description such as "the coordinator at cdw:7000".
    #[error("{server}: {cause}")]
    Failed { server: String, cause: RpcError },
    #[error("{server} runs an incompatible release: {cause}")]
    Incompatible { server: String, cause: RpcError },
}

impl ServerError {
    pub(crate) fn at(role: &str, address: &str, cause: RpcError) -> Self {
        let server = format!("{role} at {address}");
        if cause.is_incompatible() {
            return Self::Incompatible { server, cause };
        }
        Self::Failed { server, cause }
    }

    pub(crate) fn of_primary(shard: ShardId, cause: impl Into<RpcError>) -> Self {
        Self::Failed { server: format!("the primary of content {shard}"), cause: cause.into() }
    }
}
