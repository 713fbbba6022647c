//! An administrator's access to the archive through the coordinator, for a machine that has neither
//! the mount, the credentials nor the key.
//!
//! The coordinator reads and decrypts objects, and the command does the rest. It never writes an
//! object for a caller: the few changes that commands make are requests of their own.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_archive::ArchiveError;
use outrigger_archive::internals::{Archive, Condition, Inventory, Listed, Objects, Version};
use outrigger_net::internals::rpc::{self, RpcClient};
use outrigger_node::internals::{build_runtime, random};
use parking_lot::Mutex;

use crate::admin::{Answer, ArchiveChange, ArchiveRequest, ObjectRead, ReadId, Request};
use crate::client::admin_rpc;

type Result<T> = std::result::Result<T, ArchiveError>;

/// An answer must fit into a frame, so objects travel in parts. A shorter part is the last one.
const PART_BYTES: usize = 512 << 10;
/// The reads whose remaining parts the coordinator keeps in memory.
const MAX_OPEN_READS: usize = 8;

impl ArchiveChange {
    /// Makes this change to an archive.
    pub fn apply(&self, archive: &Archive) -> Result<()> {
        match self {
            Self::DeletePoint(name) => {
                archive.delete_point(name)?;
            }
            Self::RequestSnapshots => {
                for manifest in Inventory::read(archive)?.shards() {
                    archive.request_snapshot(manifest.shard)?;
                }
            }
            Self::Suspect(lost) => archive.suspect(lost)?,
            Self::AcceptLosses => archive.accept_losses()?,
        }
        Ok(())
    }
}

/// The side of the relay that runs in the coordinator.
#[derive(Default)]
pub(super) struct RelayServer {
    /// The least recently used comes first.
    open_reads: Mutex<VecDeque<OpenRead>>,
}

/// A read whose result has not been sent completely.
struct OpenRead {
    id: ReadId,
    unsent: Bytes,
}

impl RelayServer {
    pub(super) fn serve(&self, archive: &Archive, request: ArchiveRequest) -> Result<Bytes> {
        match request {
            ArchiveRequest::Change(change) => {
                change.apply(archive)?;
                Ok(Bytes::new())
            }
            ArchiveRequest::Read { id, objects } => {
                let names: Vec<_> =
                    objects.iter().map(|object| (object.name.as_str(), object.max_bytes)).collect();
                let unsent = rpc::encode(&archive.read_decrypted(&names)?).map_err(failed)?;
                Ok(self.next_part(OpenRead { id, unsent }))
            }
            ArchiveRequest::Continue { id } => {
                let read = self.take_read(id).ok_or_else(|| {
                    failed(
                        "the coordinator has discarded an unfinished read of the archive; repeat \
                         the command",
                    )
                })?;
                Ok(self.next_part(read))
            }
            ArchiveRequest::CountUnfollowed => Err(failed("this cluster follows no archive")),
        }
    }

    fn take_read(&self, id: ReadId) -> Option<OpenRead> {
        let mut open_reads = self.open_reads.lock();
        let index = open_reads.iter().position(|read| read.id == id)?;
        open_reads.remove(index)
    }

    /// Splits off the next part of a read, and keeps the rest.
    fn next_part(&self, mut read: OpenRead) -> Bytes {
        let part = read.unsent.split_to(read.unsent.len().min(PART_BYTES));

        // The command asks again after every full part, even if nothing is left.
        let mut open_reads = self.open_reads.lock();
        if part.len() == PART_BYTES {
            open_reads.push_back(read);
        }
        if open_reads.len() > MAX_OPEN_READS {
            open_reads.pop_front();
        }
        part
    }
}

/// The side of the relay that runs in a command. Its calls block.
#[derive(Debug)]
pub struct Relay {
    pub client: RpcClient,
    /// As for [`admin_rpc::ask_coordinator`].
    pub address: String,
    pub max_wait: Duration,
}

impl Relay {
    /// Returns the cluster's archive, for reading.
    #[must_use]
    pub fn into_archive(self) -> Archive {
        Archive::new(Arc::new(self), None)
    }

    /// Sends one request.
    pub fn ask(&self, request: ArchiveRequest) -> Result<Bytes> {
        let Self { client, address, max_wait } = self;
        let request = Request::Archive(request);

        // If no answer comes, the archive's storage is a likelier cause than the coordinator. So
        // this limit expires before that of the request, whose error would blame the coordinator.
        let asked = admin_rpc::ask_coordinator(client, address, &request, *max_wait * 2);
        let limited = async { tokio::time::timeout(*max_wait, asked).await };
        let answer = build_runtime().map_err(failed)?.block_on(limited).map_err(|_| {
            ArchiveError::Unavailable(format!("no answer through {address} within {max_wait:?}"))
        })?;

        match answer.map_err(failed)? {
            Answer::Archive(part) => Ok(part),
            Answer::Denied(denial) => Err(failed(denial.text)),
            _ => Err(failed("unexpected answer from the coordinator")),
        }
    }

    /// Reads objects, each given by its name and the most bytes to read of it.
    fn fetch(&self, names: &[(&str, u64)]) -> Result<Vec<Option<Bytes>>> {
        let id = ReadId(random().map_err(failed)?);
        let objects = names
            .iter()
            .map(|&(name, max_bytes)| ObjectRead { name: name.to_owned(), max_bytes })
            .collect();

        let mut parts = vec![self.ask(ArchiveRequest::Read { id, objects })?];
        while parts.last().is_some_and(|part| part.len() == PART_BYTES) {
            parts.push(self.ask(ArchiveRequest::Continue { id })?);
        }
        rpc::decode(&parts.concat()).map_err(failed)
    }
}

/// The limit of a read that has none.
const WHOLE_OBJECT: u64 = u64::MAX;

const READ_ONLY: &str = "the coordinator only reads objects by their names";

impl Objects for Relay {
    fn read(&self, name: &str) -> Result<Option<(Bytes, Version)>> {
        let object = self.fetch(&[(name, WHOLE_OBJECT)])?.pop().flatten();
        Ok(object.map(|bytes| (bytes, Version::default())))
    }

    fn read_many(&self, names: &[(&str, u64)]) -> Vec<Result<Option<Bytes>>> {
        match self.fetch(names) {
            Ok(mut objects) => {
                objects.resize(names.len(), None);
                objects.into_iter().map(Ok).collect()
            }
            Err(error) => vec![Err(error); names.len()],
        }
    }

    fn write(&self, _: &str, _: Bytes, _: Condition) -> Result<bool> {
        Err(failed(READ_ONLY))
    }

    fn list(&self, _: &str, _: &mut dyn FnMut(Listed)) -> Result<()> {
        Err(failed(READ_ONLY))
    }

    fn delete(&self, _: Vec<String>) -> Result<()> {
        Err(failed(READ_ONLY))
    }
}

fn failed(cause: impl std::fmt::Display) -> ArchiveError {
    ArchiveError::Local(cause.to_string())
}
