//! Key-value service of an instance: answers clients from the local replica.
//!
//! - Writes of one connection enter the log in the order in which they arrive.
//! - A write is `Committed` once it is committed, applied, and took effect under its own sequence
//!   number.
//! - Reads see what is committed and applied on a serving primary, unless the request names another
//!   read level.
//! - Rows in buckets that the shard does not own are neither written nor shown.
//! - A shard that may have lost the release of a bucket takes no write until it is confirmed.
//! - A client that does not read its answers is told to retry. If it keeps sending, it is
//!   disconnected, so no client makes this process hold more than about 3 MiB.
//! - A request that waits for its answer ends with its connection. A write that is in the log
//!   continues.
//!
//! Scans and counts are in [`super::range_reads`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::ApplicationRequests;
use outrigger_cluster::record_commit;
use outrigger_net::internals::rpc::{
    ClientHandle, RequestHandler, Service as ServiceNumber, Services,
};
use outrigger_replica::{
    CommitOutcome, PendingCommit, ReadLevel, Replica, ReplicaError, Role, Status as ReplicaStatus,
    SyncLevel,
};
use outrigger_wal::Lsn;
use outrigger_wal::internals::format::record_frame_bytes;
use tokio::time::{Instant, sleep, timeout};

use super::admission::{Admission, AdmissionPermit};
use super::migration;
use super::promotion_queue::{Offer, PromotionQueue};
use super::protocol::{
    Answer, Change, CommitPosition, MAX_BODY_BYTES, ReplicaJoin, Request, Status, Truncation,
};
use super::range_reads::{RangeRead, RangeReads};
use crate::buckets::MapVersion;
use crate::store::{
    ClientId, Op, OwnershipVersion, Rows, Write, WriteStatus, is_confirmed, is_following,
};

/// A client with more unread answer bytes than this is told to retry.
const MAX_QUEUED_BYTES: u64 = 256 << 10;
/// A client with more unread answer bytes than this is disconnected. The limit leaves room for the
/// answer that exceeded the other limit, and for many requests to retry. Small answers take about
/// three times their size.
const MAX_UNREAD_BYTES: u64 = (512 << 10) + MAX_BODY_BYTES as u64;
/// Longest time that a read may wait for its data or scan rows, because others wait for its slot.
const MAX_READ_TIME: Duration = Duration::from_secs(60);
/// How long a request waits for a replica that is being promoted, and how often that replica is
/// checked.
const MAX_PROMOTION_WAIT: Duration = Duration::from_millis(100);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why a client may not write at all.
#[derive(Debug, thiserror::Error)]
enum WriterError {
    #[error("this client id is reserved; draw a random one")]
    ReservedId,
    #[error("this cluster follows an archive, and is read-only until `outrigger backup promote`")]
    SecondSite,
}

impl WriterError {
    fn into_refusal(self) -> Answer {
        Answer::Refused { text: self.to_string() }
    }
}

pub(crate) struct Service {
    requests_total: metrics::Counter,
    commit_seconds: metrics::Histogram,
    self_ref: Weak<Self>,
    replica: OnceLock<Replica>,
    rows: Arc<dyn Rows>,
    /// Separate limits, so that no write waits for a slot that a read holds.
    read_admission: Admission,
    write_admission: Admission,
    range_reads: RangeReads,
    promotion_queue: PromotionQueue<IncomingRequest>,
    /// Set once the shard is known not to follow an archive, so that writes can skip a lock.
    is_independent: AtomicBool,
    /// The last `recheck_epoch` that is known to be confirmed, for the same reason.
    confirmed_epoch: AtomicU64,
}

struct IncomingRequest {
    caller: ClientHandle,
    op: u64,
    request: Request,
    permit: AdmissionPermit,
}

impl Service {
    /// Creates a service over these rows. It answers after [`Service::set_replica`].
    pub(crate) fn new(rows: Arc<dyn Rows>) -> Arc<Self> {
        Arc::new_cyclic(|service| Self {
            requests_total: metrics::counter!("outrigger_replica_requests_total"),
            commit_seconds: metrics::histogram!("outrigger_commit_seconds"),
            self_ref: service.clone(),
            replica: OnceLock::new(),
            rows,
            read_admission: Admission::default(),
            write_admission: Admission::default(),
            range_reads: RangeReads::default(),
            promotion_queue: PromotionQueue::default(),
            is_independent: AtomicBool::new(false),
            confirmed_epoch: AtomicU64::new(0),
        })
    }

    pub(crate) fn set_replica(&self, replica: &Replica) {
        // There is only one replica, so a second call changes nothing.
        drop(self.replica.set(replica.clone()));
    }

    /// Begins to carry out a request. An `Err` is an answer that is ready at once, whether or not
    /// it reports a failure.
    fn begin(
        &self,
        replica: &Replica,
        status: &ReplicaStatus,
        request: Request,
    ) -> Result<PendingAnswer, Answer> {
        let any_replica = matches!(request, Request::Status { .. } | Request::Read { .. });
        if status.serving_epoch.is_none() && !any_replica {
            let primary = status.config.as_ref().and_then(|config| config.replica(config.primary));
            let hint = primary.and_then(|replica| replica.addresses.first().cloned());
            return Err(Answer::NotPrimary { hint });
        }

        let read = |read| Ok(PendingAnswer::Read { applied: status.commit, read });
        match request {
            Request::Status { .. } => Err(Answer::Status(status_answer(status))),
            Request::BucketMap | Request::BucketOwners => {
                let text = "an instance has no bucket map; ask the coordinator".to_owned();
                Err(Answer::Failed { text })
            }
            Request::Get { key } => read(Read::Get(key)),
            Request::Read { key, consistency, timeout_millis } => {
                let level = consistency.read_level(replica.identity().shard);
                let level = level.map_err(|error| Answer::Refused { text: error.to_string() })?;
                let max_wait = Duration::from_millis(timeout_millis.into()).min(MAX_READ_TIME);
                Ok(PendingAnswer::ReadAtLevel { key, level, max_wait })
            }
            Request::Scan { from, limit, buckets } => {
                read(Read::Range(RangeRead::Scan { from, limit, buckets }))
            }
            Request::Count { buckets } => read(Read::Range(RangeRead::Count { buckets })),
            Request::WriteStatus { client, sequence, .. } => {
                read(Read::WriteStatus(client, sequence))
            }
            Request::Settle { client, sequence, .. } => {
                self.check_writer(replica, Some(client))
                    .map_err(|error| Answer::Failed { text: error.to_string() })?;
                let settle = Write { client, sequence, op: Op::Settle };
                append(replica, &[settle], client, sequence).map(AppendedWrite::into_settlement)
            }
            Request::Write { client, .. } | Request::WriteAtLevel { client, .. }
                if self.awaits_confirmation(replica, status) =>
            {
                // A second site is confirmed only after its promotion, so reject its clients first
                // instead of making them wait.
                self.check_writer(replica, client).map_err(WriterError::into_refusal)?;
                Err(Answer::Busy)
            }
            Request::Write { client, sequence, map_version, changes } => {
                self.write(replica, client, sequence, map_version, changes, None)
            }
            Request::WriteAtLevel { level, client, sequence, map_version, changes } => {
                self.write(replica, client, sequence, map_version, changes, Some(level))
            }
        }
    }

    /// Returns whether the log may still be missing the release of a bucket.
    fn awaits_confirmation(&self, replica: &Replica, status: &ReplicaStatus) -> bool {
        let epoch = status.config.as_ref().map_or(0, |config| config.recheck_epoch);
        if epoch <= self.confirmed_epoch.load(Ordering::Acquire) {
            return false;
        }

        let cluster = replica.identity().cluster;
        if is_confirmed(cluster, &*self.rows, epoch) {
            self.confirmed_epoch.store(epoch, Ordering::Release);
            return false;
        }
        true
    }

    /// Rejects writes at a second site, and clients that use the follower's reserved ids.
    fn check_writer(&self, replica: &Replica, client: Option<ClientId>) -> Result<(), WriterError> {
        if client.is_some_and(ClientId::is_reserved) {
            return Err(WriterError::ReservedId);
        }

        if !self.is_independent.load(Ordering::Relaxed) {
            if is_following(replica.identity().cluster, &*self.rows) {
                return Err(WriterError::SecondSite);
            }
            self.is_independent.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn write(
        &self,
        replica: &Replica,
        client: Option<ClientId>,
        sequence: u64,
        map_version: Option<MapVersion>,
        changes: Vec<Change>,
        level: Option<SyncLevel>,
    ) -> Result<PendingAnswer, Answer> {
        self.check_writer(replica, client).map_err(WriterError::into_refusal)?;

        // The guard is held until the record is in the log, so that if the shard reacquires the
        // bucket under a later map, the acquisition is logged after this record.
        let keys = changes.iter().map(Change::key);
        let Some((_guard, ownership)) = self.rows.bucket_ownership().may_write(keys, map_version)
        else {
            return Err(Answer::Moved { map_version: None });
        };

        // Copied, because a slice would keep the whole request in memory until it is answered.
        let first_key = changes.first().map(|change| Bytes::copy_from_slice(change.key()));
        let client = client.unwrap_or(ClientId::NONE);
        let writes: Vec<_> = changes
            .into_iter()
            .map(|change| Write { client, sequence, op: to_op(change) })
            .collect();
        let appended = append(replica, &writes, client, sequence)?;
        let first_row = OwnedRow { key: first_key.unwrap_or_default(), version: ownership };
        Ok(appended.into_write(first_row, level))
    }

    /// Answers a request now, or in the background once its data is there.
    fn process(
        self: Arc<Self>,
        replica: &Replica,
        status: &ReplicaStatus,
        incoming: IncomingRequest,
    ) {
        let IncomingRequest { caller, op, request, permit } = incoming;
        match self.begin(replica, status, request) {
            Err(answer) => {
                // ORDER: a router sends its next request as soon as it has an answer.
                drop(permit);
                respond(&caller, op, &answer);
            }
            Ok(pending_answer) => {
                let replica_ref = replica.clone();
                replica.spawn(async move {
                    let answer = tokio::select! {
                        biased;
                        answer = self.finish(&replica_ref, pending_answer) => answer,
                        // The client has disconnected.
                        () = caller.closed() => return,
                    };

                    drop(permit);

                    // A read can be repeated, so it may be refused here. The result of a write is
                    // always reported.
                    let is_repeatable = matches!(answer, Answer::Rows(_) | Answer::Value(_));
                    if is_repeatable && caller.queued_bytes() > MAX_QUEUED_BYTES {
                        respond(&caller, op, &Answer::Busy);
                    } else {
                        respond(&caller, op, &answer);
                    }
                });
            }
        }
    }

    /// Processes the queued requests once this replica serves, will not serve, or
    /// [`MAX_PROMOTION_WAIT`] is over.
    async fn process_queued(self: Arc<Self>, replica: Replica) {
        let deadline = Instant::now() + MAX_PROMOTION_WAIT;
        while is_promoting(&replica.status()) && Instant::now() < deadline {
            sleep(PROMOTION_POLL_INTERVAL).await;
        }
        self.promotion_queue.drain(|incoming| {
            Arc::clone(&self).process(&replica, &replica.status(), incoming);
        });
    }

    async fn finish(&self, replica: &Replica, pending_answer: PendingAnswer) -> Answer {
        match pending_answer {
            PendingAnswer::Read { applied, read } => {
                match timeout(MAX_READ_TIME, replica.applied(applied)).await {
                    Ok(Ok(_)) => self.read(replica, read).await,
                    Ok(Err(error)) => read_error_answer(&error),
                    Err(_) => Answer::Failed {
                        text:
                            "committed data was not applied in time; check whether the instance's \
                             disk is full"
                                .to_owned(),
                    },
                }
            }
            PendingAnswer::ReadAtLevel { key, level, max_wait } => {
                match replica.readable(level, max_wait).await {
                    Ok(_) => self.get(&key),
                    Err(error) => read_error_answer(&error),
                }
            }
            PendingAnswer::Write { appended, ownership, level } => {
                self.finish_write(replica, appended, ownership, level).await
            }
        }
    }

    async fn finish_write(
        &self,
        replica: &Replica,
        appended: AppendedWrite,
        ownership: Option<OwnedRow>,
        level: Option<SyncLevel>,
    ) -> Answer {
        let AppendedWrite { pending, client, sequence, last_record_bytes, at } = appended;
        let pending = pending.with_level(level.unwrap_or_default());
        let (epoch, end) = match pending.committed().await {
            CommitOutcome::Committed { epoch, end } | CommitOutcome::Accepted { epoch, end } => {
                (epoch, end)
            }
            CommitOutcome::InDoubt { epoch, end } => {
                let position = commit_position(replica, Some(epoch.number), end, last_record_bytes);
                return Answer::InDoubt(Some(position));
            }
        };

        let latency = at.elapsed();
        self.commit_seconds.record(latency);
        record_commit(latency);

        let position = commit_position(replica, Some(epoch.number), end, last_record_bytes);
        let epoch_nonce = epoch.nonce;
        if level.is_some_and(|level| level < SyncLevel::Durable) {
            // Whether the write takes effect is decided when it is applied, and this client
            // does not wait for that. But it has to learn that its session has ended, or
            // all its further writes would be dropped.
            return match self.rows.write_status(client, sequence) {
                WriteStatus::SessionEnded { at } if at < end => Answer::SessionEnded,
                _ => Answer::LevelReached { position, epoch_nonce, committed: false },
            };
        }

        if replica.applied(end).await.is_err() {
            return Answer::InDoubt(Some(position));
        }

        let committed = match level {
            Some(_) => Answer::LevelReached { position, epoch_nonce, committed: true },
            None => Answer::Committed(position),
        };
        match self.rows.write_status(client, sequence) {
            WriteStatus::Applied { end: applied_end } if applied_end == end => committed,
            // Without a client session, nothing records whether the write came before its bucket
            // was released. That is certain only if the ownership has not changed.
            _ if client == ClientId::NONE => match ownership {
                Some(row) if self.has_moved(&row) => Answer::InDoubt(Some(position)),
                _ => committed,
            },
            // The write was logged after its bucket was released, so it had no effect.
            WriteStatus::Unknown if ownership.is_some() => Answer::Moved { map_version: None },
            // The session ended only after this record, which may have taken effect.
            WriteStatus::SessionEnded { at } if at >= end => Answer::TooOld,
            // This was a settlement or a duplicate write, so the outcome of the first record
            // applies.
            write_status => write_status_answer(replica, write_status),
        }
    }

    fn has_moved(&self, row: &OwnedRow) -> bool {
        let ownership = self.rows.bucket_ownership();
        !ownership.is_unchanged_since(row.version) && ownership.may_read(&row.key).is_none()
    }

    async fn read(&self, replica: &Replica, read: Read) -> Answer {
        match read {
            Read::Get(key) => self.get(&key),
            Read::WriteStatus(client, sequence) => {
                write_status_answer(replica, self.rows.write_status(client, sequence))
            }
            Read::Range(range_read) => {
                let epoch_before = replica.status().serving_epoch;
                let read =
                    timeout(MAX_READ_TIME, self.range_reads.execute(&self.rows, range_read)).await;

                // A scan takes time. If the replica stopped serving meanwhile, its rows may be
                // outdated.
                if epoch_before.is_none() || replica.status().serving_epoch != epoch_before {
                    return Answer::NotPrimary { hint: None };
                }

                read.unwrap_or_else(|_| Answer::Failed {
                    text: format!(
                        "reading the rows took longer than {} s; request fewer rows, or retry \
                         when fewer clients scan",
                        MAX_READ_TIME.as_secs()
                    ),
                })
            }
        }
    }

    fn get(&self, key: &[u8]) -> Answer {
        let ownership = self.rows.bucket_ownership();
        let Some(version) = ownership.may_read(key) else {
            return Answer::Moved { map_version: None };
        };

        let value = self.rows.get(key);
        if !ownership.is_unchanged_since(version) {
            return Answer::Moved { map_version: None };
        }

        match value {
            Ok(value) => Answer::Value(value),
            Err(error) => Answer::Failed { text: error.to_string() },
        }
    }
}

impl ApplicationRequests for Service {
    fn set_replica(
        &self,
        replica: &Replica,
        _: outrigger_cluster::internals::Announcer,
        _: outrigger_cluster::internals::PortSecurity,
    ) {
        Self::set_replica(self, replica);
    }

    fn services(self: Arc<Self>) -> Services {
        let service = Arc::clone(&self);
        let moves = move |caller: &ClientHandle, op, body: Bytes| match service.replica.get() {
            Some(replica) if caller.queued_bytes() <= MAX_UNREAD_BYTES => {
                migration::handle(replica, &service.rows, caller, op, &body)
            }
            _ => caller.hang_up(),
        };
        Services::default()
            .serve_encoded(ServiceNumber::Rows, self)
            .serve_encoded(ServiceNumber::MoveRows, Arc::new(moves))
    }
}

impl RequestHandler for Service {
    fn request(&self, caller: &ClientHandle, op: u64, body: Bytes) {
        if caller.queued_bytes() > MAX_UNREAD_BYTES {
            return caller.hang_up();
        }
        let (Some(service), Some(replica)) = (self.self_ref.upgrade(), self.replica.get()) else {
            return respond(caller, op, &Answer::NotPrimary { hint: None });
        };

        self.requests_total.increment(1);
        let body_bytes = body.len();
        let request = match Request::accept(body, caller.peer_identity()) {
            Ok(request) => request,
            Err(answer) => return respond(caller, op, &answer),
        };
        let admission =
            if request.is_write() { &self.write_admission } else { &self.read_admission };

        if caller.queued_bytes() > MAX_QUEUED_BYTES {
            return respond(caller, op, &Answer::Busy);
        }
        let Some(permit) = admission.admit(caller.id()) else {
            return respond(caller, op, &Answer::Busy);
        };

        let status = replica.status();

        // Any replica answers a read at a level, so it need not wait for a promotion.
        let any_replica = matches!(request, Request::Read { .. });
        let incoming = IncomingRequest { caller: caller.clone(), op, request, permit };
        if any_replica {
            return service.process(replica, &status, incoming);
        }

        match self.promotion_queue.offer(incoming, body_bytes, is_promoting(&status)) {
            Offer::NotQueued(incoming) => service.process(replica, &status, incoming),
            Offer::Full(_) => respond(caller, op, &Answer::NotPrimary { hint: None }),
            Offer::QueuedFirst => replica.spawn(service.process_queued(replica.clone())),
            Offer::Queued => {}
        }
    }
}

/// Request that is answered once the log or the store has advanced.
enum PendingAnswer {
    Read {
        applied: Lsn,
        read: Read,
    },
    /// Reads a row as soon as this replica satisfies the read level.
    ReadAtLevel {
        key: Bytes,
        level: ReadLevel,
        max_wait: Duration,
    },
    Write {
        appended: AppendedWrite,
        /// `None` for a settlement, which has no row.
        ownership: Option<OwnedRow>,
        /// Sync level that the client waits for, if it named one.
        level: Option<SyncLevel>,
    },
}

/// The first row of a write, and the version of the ownership under which the write was accepted.
struct OwnedRow {
    key: Bytes,
    version: OwnershipVersion,
}

/// Write that is in the log and not decided.
struct AppendedWrite {
    at: Instant,
    pending: PendingCommit,
    client: ClientId,
    sequence: u64,
    /// Size of the last record's frame.
    last_record_bytes: u64,
}

impl AppendedWrite {
    const fn into_settlement(self) -> PendingAnswer {
        PendingAnswer::Write { appended: self, ownership: None, level: None }
    }

    const fn into_write(self, first_row: OwnedRow, level: Option<SyncLevel>) -> PendingAnswer {
        PendingAnswer::Write { appended: self, ownership: Some(first_row), level }
    }
}

enum Read {
    Get(Bytes),
    Range(RangeRead),
    WriteStatus(ClientId, u64),
}

/// Whether the replica is being promoted. A refused client would soon return.
const fn is_promoting(status: &ReplicaStatus) -> bool {
    matches!(status.role, Role::Promoting | Role::Primary)
        && status.serving_epoch.is_none()
        && status.switchover_target.is_none()
}

fn status_answer(status: &ReplicaStatus) -> Status {
    Status {
        epoch: status.epoch.number,
        is_serving: status.serving_epoch.is_some(),
        commit: status.commit.0,
        applied: status.applied.0,
        durable: status.durable.0,
        end: status.end.0,
        last_truncation: status.last_truncation.map(|removed| Truncation {
            from: removed.from.0,
            to: removed.to.0,
            saved_bytes: removed.bytes,
        }),
        last_join: status.last_join.map(|join| ReplicaJoin {
            instance: join.replica,
            from: join.from.0,
            to: join.to.0,
            stored_bytes: join.stored_bytes,
            wire_bytes: join.wire_bytes,
        }),
    }
}

fn read_error_answer(error: &ReplicaError) -> Answer {
    let text = error.to_string();
    match error {
        // The client repeats the read at the next primary.
        ReplicaError::NotPrimary | ReplicaError::Down(_) => Answer::NotPrimary { hint: Some(text) },
        ReplicaError::LostWrite { .. } | ReplicaError::UnknownWrite { .. } => {
            Answer::Refused { text }
        }
        _ => Answer::Failed { text },
    }
}

fn to_op(change: Change) -> Op {
    match change {
        Change::Put { key, value } => Op::Put { key, value },
        Change::Delete { key } => Op::Delete { key },
    }
}

fn append(
    replica: &Replica,
    writes: &[Write],
    client: ClientId,
    sequence: u64,
) -> Result<AppendedWrite, Answer> {
    let refused = |text: String| Answer::Refused { text };
    let records: Vec<Bytes> = writes
        .iter()
        .map(Write::encode)
        .collect::<Result<_, _>>()
        .map_err(|error| refused(error.to_string()))?;

    let last_record_bytes = records.last().map_or(0, |record| record_frame_bytes(record.len()));
    if records.is_empty() {
        return Err(refused("the write contains no changes".to_owned()));
    }

    match replica.append_batch(&records) {
        Ok(pending) => {
            Ok(AppendedWrite { at: Instant::now(), pending, client, sequence, last_record_bytes })
        }
        Err(ReplicaError::NotPrimary) => Err(Answer::NotPrimary { hint: None }),
        Err(ReplicaError::Log(outrigger_wal::Error::Full { .. })) => Err(Answer::Busy),
        Err(error @ ReplicaError::ReadOnly(_)) => Err(Answer::Failed { text: error.to_string() }),
        Err(ReplicaError::Log(error @ outrigger_wal::Error::RecordTooLarge { .. })) => {
            Err(Answer::TooLong { text: error.to_string() })
        }
        // The log was closed while the write was pending. Another primary will serve.
        Err(_) => Err(Answer::NotPrimary { hint: None }),
    }
}

fn commit_position(
    replica: &Replica,
    epoch: Option<u64>,
    end: Lsn,
    last_record_bytes: u64,
) -> CommitPosition {
    let lsn = Lsn(end.0.saturating_sub(last_record_bytes));
    CommitPosition { shard: replica.identity().shard, epoch, lsn, end }
}

/// Reports the status of a write. The client computes where its last record starts.
fn write_status_answer(replica: &Replica, write_status: WriteStatus) -> Answer {
    match write_status {
        WriteStatus::Unknown => Answer::Unknown,
        WriteStatus::TooOld => Answer::TooOld,
        WriteStatus::SessionEnded { .. } => Answer::SessionEnded,
        WriteStatus::Refused { .. } => {
            Answer::Refused { text: "the write was settled before it arrived".to_owned() }
        }
        WriteStatus::Applied { end } => {
            let epoch = replica.epoch_at(end).map(|epoch| epoch.number);
            Answer::Committed(commit_position(replica, epoch, end, 0))
        }
    }
}

pub(crate) fn respond(caller: &ClientHandle, op: u64, answer: &Answer) {
    let encoded = match answer.encode() {
        Err(too_long) => Answer::Failed { text: too_long.to_string() }.encode(),
        encoded => encoded,
    };
    match encoded {
        Ok(body) => caller.respond(op, body),
        Err(error) => tracing::error!(%error, "an answer cannot be encoded, and is not sent"),
    }
}

#[cfg(test)]
mod tests {
    use outrigger_net::internals::rpc::{PendingResponse, RpcConnection, RpcTarget};
    use outrigger_replica::{ClientService, LocalCluster, StateStore, StoreError};
    use outrigger_testkit::eventually_async;
    use outrigger_wal::MIN_SEGMENT_BYTES;
    use outrigger_wal::{ClusterId, ShardId};
    use parking_lot::Mutex;
    use tempfile::TempDir;

    use super::*;
    use crate::admission::MAX_PER_CONNECTION;
    use crate::protocol::{BucketSet, ReadConsistency};
    use crate::store::{BucketOwnership, MemoryStore};

    /// Longer than any operation that completes.
    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// Rows that can be scanned only while nobody holds the gate.
    #[derive(Default)]
    struct BlockingRows {
        rows: Arc<MemoryStore>,
        scan_gate: Mutex<()>,
    }

    impl Rows for BlockingRows {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
            self.rows.get(key)
        }

        fn scan(&self, from: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
            let _open = self.scan_gate.lock();
            self.rows.scan(from, limit)
        }

        fn count(&self) -> Result<u64, StoreError> {
            let _open = self.scan_gate.lock();
            self.rows.count()
        }

        fn write_status(&self, client: ClientId, sequence: u64) -> WriteStatus {
            self.rows.write_status(client, sequence)
        }

        fn bucket_ownership(&self) -> &BucketOwnership {
            self.rows.bucket_ownership()
        }
    }

    /// The only replica of a shard, with its service.
    struct TestInstance {
        runtime: tokio::runtime::Runtime,
        rows: Arc<BlockingRows>,
        service: Arc<Service>,
        replica: Replica,
        _home: TempDir,
    }

    impl TestInstance {
        fn open() -> Self {
            let home = tempfile::tempdir().unwrap();
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let rows = Arc::new(BlockingRows::default());
            let service = Service::new(Arc::clone(&rows) as Arc<dyn Rows>);
            let front = ClientService::Requests(Arc::new(Arc::clone(&service).services()));
            let local =
                LocalCluster::for_shard(ClusterId(7), ShardId(0), MIN_SEGMENT_BYTES).unwrap();

            let store = Arc::clone(&rows.rows) as Arc<dyn StateStore>;
            let replica = local.open_with(&home.path().join("copy"), store, front).unwrap();
            service.set_replica(&replica);
            assert!(replica.wait_serving(TEST_TIMEOUT));
            Self { runtime, rows, service, replica, _home: home }
        }

        fn connect(&self) -> RpcConnection {
            self.connect_as(outrigger_net::Role::Client)
        }

        fn connect_as(&self, role: outrigger_net::Role) -> RpcConnection {
            let target = RpcTarget {
                addresses: vec![self.replica.local_addr().to_string()],
                cluster: ClusterId(7),
                shard: ShardId(0),
                instance: self.replica.instance(),
                role,
            };
            self.runtime.block_on(RpcConnection::connect(&target, None)).unwrap()
        }

        fn answer(&self, pending: PendingResponse) -> Answer {
            Answer::decode(self.runtime.block_on(pending.wait()).unwrap()).unwrap()
        }

        fn request(&self, connection: &RpcConnection, request: &Request) -> Answer {
            self.answer(send(connection, request))
        }
    }

    impl Drop for TestInstance {
        fn drop(&mut self) {
            self.replica.close().ok();
        }
    }

    fn send(connection: &RpcConnection, request: &Request) -> PendingResponse {
        connection.request(ServiceNumber::Rows, request.encode().unwrap()).unwrap()
    }

    fn put(key: &Bytes) -> Request {
        let change = Change::Put { key: key.clone(), value: Bytes::from_static(b"x") };
        Request::Write {
            client: Some(ClientId(1)),
            sequence: 1,
            map_version: None,
            changes: vec![change],
        }
    }

    #[test]
    fn writes_wait_for_the_confirmation_of_the_last_loss() {
        let instance = TestInstance::open();
        let waits = |recheck_epoch| {
            let mut status = ReplicaStatus::clone(&instance.replica.status());
            Arc::make_mut(status.config.as_mut().unwrap()).recheck_epoch = recheck_epoch;

            let write = put(&Bytes::from_static(b"key"));
            matches!(instance.service.begin(&instance.replica, &status, write), Err(Answer::Busy))
        };
        assert_eq!([0, 2, 3].map(waits), [false, true, true]);

        let connection = instance.connect_as(outrigger_net::Role::Operator);
        let confirm = migration::MigrationRequest::Confirm { recheck_epoch: 2 };
        let pending = connection.request(ServiceNumber::MoveRows, confirm.encode()).unwrap();
        instance.runtime.block_on(pending.wait()).unwrap();
        assert_eq!([0, 2, 3].map(waits), [false, false, true]);
    }

    #[test]
    fn a_write_with_client_id_zero_has_no_name() {
        let instance = TestInstance::open();
        let connection = instance.connect();
        let key = Bytes::from_static(b"key");
        let zero = ClientId(0);

        // Each write takes effect, although all have the same sequence number.
        for (client, value) in [(Some(zero), "a"), (Some(zero), "b"), (None, "c"), (None, "d")] {
            let changes = vec![Change::Put { key: key.clone(), value: value.into() }];
            let write = Request::Write { client, sequence: 1, map_version: None, changes };
            assert!(matches!(instance.request(&connection, &write), Answer::Committed(_)));

            let get = Request::Get { key: key.clone() };
            assert_eq!(instance.request(&connection, &get), Answer::Value(Some(value.into())));
        }

        let status =
            Request::WriteStatus { client: zero, sequence: 1, map_version: None, key: None };
        assert_eq!(instance.request(&connection, &status), Answer::Unknown);
        let settle = Request::Settle { client: zero, sequence: 1, map_version: None, key: None };
        assert!(matches!(instance.request(&connection, &settle), Answer::Refused { .. }));
    }

    #[test]
    fn a_write_of_another_cluster_is_not_called_lost() {
        let instance = TestInstance::open();
        let own = instance.replica.serving_epoch().unwrap();
        let epoch = outrigger_wal::Epoch { nonce: own.nonce ^ 1, ..own };
        let write = outrigger_replica::ReadToken { epoch, end: Lsn(9000) };
        let consistency =
            ReadConsistency::Token(crate::protocol::Token { shard: ShardId(0), write });
        let read = Request::Read { key: Bytes::new(), consistency, timeout_millis: u32::MAX };
        let answer = instance.request(&instance.connect(), &read);
        assert!(format!("{answer:?}").contains("another cluster"), "{answer:?}");
    }

    #[test]
    fn range_reads_do_not_delay_other_requests() {
        let instance = TestInstance::open();
        let connection = instance.connect();
        let key = Bytes::from_static(b"key");
        let gate = instance.rows.scan_gate.lock();
        let pending = [
            Request::Count { buckets: None },
            Request::Count { buckets: Some(BucketSet::EMPTY) },
            Request::Scan { from: Bytes::new(), limit: 1, buckets: None },
        ];

        let pending = pending.map(|request| send(&connection, &request));

        // These run on the network thread, which also handles acknowledgements and keepalives.
        assert!(matches!(instance.request(&connection, &put(&key)), Answer::Committed(_)));
        let value = Bytes::from_static(b"x");
        let get = Request::Get { key: key.clone() };
        assert_eq!(instance.request(&connection, &get), Answer::Value(Some(value.clone())));

        drop(gate);
        let answers = pending.map(|pending| instance.answer(pending));
        assert_eq!(answers, [Answer::Count(1), Answer::Count(0), Answer::Rows(vec![(key, value)])]);
    }

    #[test]
    fn waiting_reads_block_nobody_and_end_with_their_connection() {
        let instance = TestInstance::open();
        let greedy = instance.connect();
        let other = instance.connect();
        let key = Bytes::from_static(b"key");
        let consistency = ReadConsistency::AtLeast(Lsn(u64::MAX));
        let never = Request::Read { key: key.clone(), consistency, timeout_millis: u32::MAX };
        let pending: Vec<_> = (0..MAX_PER_CONNECTION).map(|_| send(&greedy, &never)).collect();

        assert_eq!(instance.request(&greedy, &never), Answer::Busy);
        assert_eq!(instance.service.read_admission.count(), MAX_PER_CONNECTION);

        // The same connection can still write, and other connections can read.
        assert!(matches!(instance.request(&greedy, &put(&key)), Answer::Committed(_)));
        let value = Some(Bytes::from_static(b"x"));
        assert_eq!(instance.request(&other, &Request::Get { key }), Answer::Value(value));
        drop((greedy, pending));
        let are_released = async || instance.service.read_admission.count() == 0;
        instance.runtime.block_on(eventually_async("the waiting reads are released", are_released));
    }
}
