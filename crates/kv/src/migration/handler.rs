//! An instance's side of a bucket migration: reads, writes and releases rows as the coordinator
//! requests.
//!
//! A step that is reported done is committed and applied here, and its effect was checked
//! afterwards. Rows are read from the applied state of a serving primary. No answer exceeds the
//! size of a message.
//!
//! The [module above](super) decides the order of the steps; the store decides which of them
//! have an effect.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::internals::rpc::ClientHandle;
use outrigger_replica::{PendingCommit, Replica};
use outrigger_wal::Lsn;

use super::{Changes, MigrationReply, MigrationRequest};
use crate::buckets::Bucket;
use crate::protocol::{BucketSet, PAGE_BYTES, next_key};
use crate::store::{
    BucketOwnership, MoveToken, Op, Ownership, OwnershipChange, Rows, Write, confirmation,
};

/// The number of rows that one scan reads.
const SCAN_BATCH_ROWS: usize = 256;
/// An answer is sent after this many scans, even if they found no row of the wanted buckets.
const MAX_SCANS: usize = 16;
const MAX_PAGE_ROWS: usize = 1024;
/// Changed keys that are fetched at once.
const MAX_CHANGED_KEYS: usize = 256;

/// Rows, and the key from which to continue.
type Page = (Vec<(Bytes, Bytes)>, Option<Bytes>);

/// Why a step cannot be carried out now.
struct MigrationError(String);

/// Carries out a migration request in the background, and responds.
pub(crate) fn handle(
    replica: &Replica,
    rows: &Arc<dyn Rows>,
    caller: &ClientHandle,
    op: u64,
    body: &Bytes,
) {
    let request = match MigrationRequest::decode(body) {
        Ok(request) => request,
        Err(error) => {
            caller.respond(op, MigrationReply::Failed { text: error.to_string() }.encode());
            return;
        }
    };

    let handler = MigrationHandler { replica: replica.clone(), rows: Arc::clone(rows) };
    let caller = caller.clone();
    replica.spawn(async move {
        let reply = match handler.execute(request).await {
            Ok(reply) => reply,
            Err(MigrationError(text)) => MigrationReply::Failed { text },
        };
        caller.respond(op, reply.encode());
    });
}

struct MigrationHandler {
    replica: Replica,
    rows: Arc<dyn Rows>,
}

fn migration_error(error: impl std::fmt::Display) -> MigrationError {
    MigrationError(error.to_string())
}

impl MigrationHandler {
    fn ownership(&self) -> &BucketOwnership {
        self.rows.bucket_ownership()
    }

    async fn execute(&self, request: MigrationRequest) -> Result<MigrationReply, MigrationError> {
        if self.replica.status().serving_epoch.is_none() {
            return Err(MigrationError("this replica is not serving".to_owned()));
        }

        match request {
            MigrationRequest::SetOwnership { buckets, change } => {
                self.change_ownership(&buckets, change).await
            }
            MigrationRequest::DeleteRows { buckets, token, from } => {
                self.delete_rows(&buckets, token, &from).await
            }
            MigrationRequest::TrackChanges { buckets, token } => {
                self.track_changes(&buckets, token).await
            }
            MigrationRequest::ReadRows { buckets, from } => {
                self.wait_applied().await?;
                let (rows, next) = self.scan_page(&bucket_set(&buckets), &from)?;
                Ok(MigrationReply::Rows { rows, next })
            }
            MigrationRequest::ReadChanges { token } => self.changed_rows(token).await,
            MigrationRequest::WriteRows { token, rows } => {
                self.write_rows(token, rows).await?;
                Ok(MigrationReply::Done)
            }
            MigrationRequest::ReadOwnership => {
                self.wait_applied().await?;
                Ok(ownership_reply(self.ownership()))
            }
            MigrationRequest::Confirm { recheck_epoch } => {
                let record = confirmation(self.replica.identity().cluster, recheck_epoch);
                let record = record.encode().map_err(migration_error)?;
                let appended = self.replica.append_batch(&[record]).map_err(migration_error)?;
                self.wait_committed(vec![appended]).await?;
                Ok(MigrationReply::Done)
            }
        }
    }

    /// Waits until everything that is committed is applied. Returns the LSN up to which it is.
    async fn wait_applied(&self) -> Result<Lsn, MigrationError> {
        self.replica.applied(self.replica.status().commit).await.map_err(migration_error)
    }

    /// Waits until all these records are committed and applied.
    async fn wait_committed(&self, appended: Vec<PendingCommit>) -> Result<(), MigrationError> {
        let mut end = Lsn::ZERO;
        // Waiting for the last record is not enough: it may be committed in a new epoch that has
        // lost an earlier record.
        for pending in appended {
            end = end.max(pending.end());
            if !pending.committed().await.is_committed() {
                return Err(MigrationError("the epoch has ended".to_owned()));
            }
        }

        self.replica.applied(end).await.map_err(migration_error)?;
        Ok(())
    }

    async fn change_ownership(
        &self,
        buckets: &[Bucket],
        change: OwnershipChange,
    ) -> Result<MigrationReply, MigrationError> {
        let records = buckets.iter().map(|bucket| {
            Write::unnamed(Op::ChangeOwnership { bucket: bucket.number(), change })
                .encode()
                .map_err(migration_error)
        });

        let records = records.collect::<Result<Vec<_>, _>>()?;

        // ORDER: freeze the buckets before the record is appended and until it is applied. A write
        // after the record has no effect, but a client that does not wait for a commit would be
        // told that it was accepted.
        let _frozen = self.ownership().freeze(buckets.iter().map(|bucket| bucket.number()), change);
        if !records.is_empty() {
            let appended = self.replica.append_batch(&records).map_err(migration_error)?;
            self.wait_committed(vec![appended]).await?;
        }

        // Only the resulting state matters, because an earlier request or a later attempt may have
        // produced it.
        let is_applied = |bucket: &Bucket| match (self.ownership().get(bucket.number()), change) {
            (
                Some(Ownership::NotOwned { token: current, .. }),
                OwnershipChange::Release { token, .. } | OwnershipChange::Receive { token },
            ) => current == token,
            (Some(Ownership::OwnedSince(_)), OwnershipChange::Acquire { .. }) => true,
            _ => false,
        };

        match buckets.iter().find(|bucket| !is_applied(bucket)) {
            None => Ok(MigrationReply::Done),
            Some(bucket) => Err(MigrationError(format!(
                "bucket {} is in another state here: {:?}",
                bucket.number(),
                self.ownership().get(bucket.number())
            ))),
        }
    }

    async fn track_changes(
        &self,
        buckets: &[Bucket],
        token: MoveToken,
    ) -> Result<MigrationReply, MigrationError> {
        self.ownership()
            .track_changes(token, buckets.iter().map(|bucket| bucket.number()).collect());

        // ORDER: a record that was being applied when tracking began is not tracked. It must be
        // visible before any row is read, so wait until a record after it is applied. This shard
        // receives no rows under this token, so that record has no effect.
        let marker = Op::MoveRow { token, key: Bytes::new(), value: None };
        let record = Write::unnamed(marker).encode().map_err(migration_error)?;
        let appended = self.replica.append(&record).map_err(migration_error)?;
        self.wait_committed(vec![appended]).await?;
        Ok(MigrationReply::Done)
    }

    /// Returns some rows of these buckets, and the key from which to continue.
    fn scan_page(&self, buckets: &BucketSet, from: &[u8]) -> Result<Page, MigrationError> {
        let mut page = Vec::new();
        let mut bytes = 0_usize;
        let mut from = Bytes::copy_from_slice(from);
        for _ in 0..MAX_SCANS {
            let rows = self.rows.scan(&from, SCAN_BATCH_ROWS).map_err(migration_error)?;
            if rows.is_empty() {
                return Ok((page, None));
            }

            for (key, value) in rows {
                let next = next_key(&key);
                if buckets.contains_key(&key) {
                    bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
                    if page.len() >= MAX_PAGE_ROWS || (!page.is_empty() && bytes > PAGE_BYTES) {
                        return Ok((page, Some(from)));
                    }
                    page.push((key, value));
                }
                from = next;
            }
        }

        Ok((page, Some(from)))
    }

    async fn changed_rows(&self, token: MoveToken) -> Result<MigrationReply, MigrationError> {
        let applied = self.wait_applied().await?;
        let (keys, remaining) = self
            .ownership()
            .take_changed(token, applied, MAX_CHANGED_KEYS)
            .map_err(migration_error)?;
        let mut rows: Changes = Vec::new();
        let mut bytes = 0_usize;
        let mut postponed = Vec::new();

        for key in keys {
            let is_page_full = !postponed.is_empty() || bytes > PAGE_BYTES;
            if is_page_full {
                postponed.push(key);
                continue;
            }

            let value = self.rows.get(&key).map_err(migration_error)?;
            let size = key.len().saturating_add(value.as_ref().map_or(0, Bytes::len));
            if !rows.is_empty() && bytes.saturating_add(size) > PAGE_BYTES {
                postponed.push(key);
                continue;
            }

            bytes = bytes.saturating_add(size);
            rows.push((key, value));
        }

        let remaining = remaining.saturating_add(postponed.len());
        self.ownership().put_back(token, postponed);
        Ok(MigrationReply::Changes { rows, left: u32::try_from(remaining).unwrap_or(u32::MAX) })
    }

    async fn delete_rows(
        &self,
        buckets: &[Bucket],
        token: MoveToken,
        from: &[u8],
    ) -> Result<MigrationReply, MigrationError> {
        let (rows, next) = self.scan_page(&bucket_set(buckets), from)?;
        self.write_rows(token, rows.into_iter().map(|(key, _)| (key, None)).collect()).await?;
        Ok(MigrationReply::Deleted { next })
    }

    async fn write_rows(&self, token: MoveToken, rows: Changes) -> Result<(), MigrationError> {
        let mut appended = Vec::with_capacity(rows.len());
        let mut keys = Vec::with_capacity(rows.len());
        for (key, value) in rows {
            keys.push(key.clone());
            let record = Write::unnamed(Op::MoveRow { token, key, value })
                .encode()
                .map_err(migration_error)?;
            appended.push(self.replica.append(&record).map_err(migration_error)?);
        }

        self.wait_committed(appended).await?;

        // A token never becomes valid again. So if it is valid now, every row above was accepted.
        if !keys.iter().all(|key| self.ownership().accepts_moved_row(key, token)) {
            let reason = "another attempt has begun, or this shard owns the rows";
            return Err(MigrationError(reason.to_owned()));
        }
        Ok(())
    }
}

pub(super) fn ownership_reply(ownership: &BucketOwnership) -> MigrationReply {
    let listed = ownership.list().into_iter();
    let buckets = listed.filter_map(|(number, ownership)| Some((Bucket::new(number)?, ownership)));
    MigrationReply::Ownership { buckets: buckets.collect() }
}

fn bucket_set(buckets: &[Bucket]) -> BucketSet {
    let mut set = BucketSet::EMPTY;
    for bucket in buckets {
        set.insert(*bucket);
    }
    set
}
