//! The server of transfers. It uses no clock, no thread and no socket.
//!
//! A session is one snapshot of the state, so all its responses belong to the same LSN. For a base
//! backup, the log is retained from before the snapshot was taken until the session ends. The
//! number of sessions and the memory of each are limited.
//!
//! A session never expires while its connection is open, because copying or verifying a large state
//! can take any time. The connection's keepalives reveal a client that has gone.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::ConnectionId;
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::blocks::{read_blocks, read_digests};
use super::chunk::{ChunkSource, SnapshotChunker};
use super::chunk_window::ChunkWindow;
use super::file_chunks::FileChunker;
use super::protocol::{MAX_CHUNK_BYTES, PART_BYTES};
use super::{
    OpenParams, SessionInfo, StateForm, TransferRequest, TransferResponse, TransferSource,
};
use crate::control::Identity;
use crate::core::{BackupGrant, BackupRefused};
use crate::store::{KeyRange, StoreError};

/// Snapshots for base backups at the same time. Further replicas have to wait.
const MAX_BACKUPS: usize = 2;
/// How long a snapshot outlives its connection, so that the client can continue on another one.
const RECONNECT_TIME: Duration = Duration::from_secs(60);
/// How long the log is retained for a replica that has its base backup and has disconnected.
const LOG_RETENTION: Duration = Duration::from_secs(1_800);
/// Approximate size of a window of a base backup, in bytes. The next one is prepared in advance.
const WINDOW_BYTES: u64 = 4 << 20;
const MIN_CHUNK_BYTES: u64 = 4096;

/// A response, or the refusal that takes its place.
type Answer<T = TransferResponse> = Result<T, TransferResponse>;

/// Answers the requests of those who read a replica.
pub struct TransferServer {
    identity: Identity,
    bytes_per_second: u64,
    sessions: BTreeMap<u64, Session>,
    next_session: u64,
    next_response_at: Micros,
}

struct Session {
    /// The instance that is rebuilt; `None` in a comparison.
    target: Option<InstanceId>,
    /// `None` once the snapshot is released or has failed.
    ranges: Option<Box<dyn ChunkSource>>,
    chunk_bytes: usize,
    window: u32,
    current: ChunkWindow,
    /// Hash of the whole state, if the current window is the last one.
    state_hash: Option<u128>,
    /// Why there is no next window.
    failed: Option<StoreError>,
    /// The next window, as far as it was prepared before the request for it.
    prefetched: ChunkWindow,
    client: Client,
}

/// Whether the client of a session is still there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    Connected(ConnectionId),
    GoneSince(Micros),
}

impl std::fmt::Debug for TransferServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TransferServer").field("sessions", &self.sessions.keys()).finish()
    }
}

impl TransferServer {
    /// Creates a server that sends all base backups together at no more than `bytes_per_second`; 0
    /// means no limit. `seed` must be random, so that a session of an earlier process is never
    /// mistaken for one of this process.
    #[must_use]
    pub const fn new(identity: Identity, seed: u64, bytes_per_second: u64) -> Self {
        Self {
            identity,
            bytes_per_second,
            sessions: BTreeMap::new(),
            next_session: seed,
            next_response_at: Micros(0),
        }
    }

    /// Answers a request. The session that it opens or uses belongs to `connection` from then on.
    pub fn answer(
        &mut self,
        now: Micros,
        connection: ConnectionId,
        source: &mut dyn TransferSource,
        request: &TransferRequest,
    ) -> TransferResponse {
        self.expire(now, source);

        let response =
            self.try_answer(connection, source, request).unwrap_or_else(|refusal| refusal);
        if let Some(target) = self.backup_target(request) {
            let bytes: u64 = response.raw_bytes().iter().map(|bytes| bytes.len() as u64).sum();
            source.count_sent(target, bytes);
            if let Some(micros) = bytes.saturating_mul(1_000_000).checked_div(self.bytes_per_second)
            {
                self.next_response_at =
                    self.next_response_at.max(now).plus(Duration::from_micros(micros));
            }
        }
        response
    }

    /// Returns when the rate limit permits an answer to this request.
    #[must_use]
    pub fn not_before(&self, request: &TransferRequest) -> Micros {
        if self.backup_target(request).is_some() { self.next_response_at } else { Micros(0) }
    }

    /// Records that a connection has closed, after which its sessions can expire.
    pub fn connection_closed(&mut self, now: Micros, connection: ConnectionId) {
        for session in self.sessions.values_mut() {
            if session.client == Client::Connected(connection) {
                session.client = Client::GoneSince(now);
            }
        }
    }

    /// Ends the sessions whose clients have not come back in time.
    pub fn expire(&mut self, now: Micros, source: &mut dyn TransferSource) {
        self.sessions.retain(|_, session| {
            let Client::GoneSince(closed_at) = session.client else { return true };

            let limit = if session.ranges.is_some() { RECONNECT_TIME } else { LOG_RETENTION };
            let is_alive = now.since(closed_at) < limit;
            if !is_alive && let Some(target) = session.target {
                tracing::info!(%target, "a base backup has expired; its log is no longer retained");
                source.retain_log(target, None);
            }
            is_alive
        });
    }

    /// Prepares one chunk that will be requested soon, while no request is waiting. Returns `false`
    /// if there is nothing to prepare.
    pub fn prefetch(&mut self) -> bool {
        self.sessions.values_mut().any(|session| session.window > 0 && session.prefetch())
    }

    /// Returns the instance whose base backup gets data from this request.
    fn backup_target(&self, request: &TransferRequest) -> Option<InstanceId> {
        let (TransferRequest::ReadChunk { session, .. }
        | TransferRequest::ReadBlocks { session: Some(session), .. }) = request
        else {
            return None;
        };
        self.sessions.get(session)?.target
    }

    fn try_answer(
        &mut self,
        connection: ConnectionId,
        source: &mut dyn TransferSource,
        request: &TransferRequest,
    ) -> Answer {
        Ok(match *request {
            TransferRequest::Summary => TransferResponse::Summary(source.summary()),
            TransferRequest::History(replica) => match source.grant(replica) {
                Ok(grant) => TransferResponse::History(grant.into()),
                Err(refused) => TransferResponse::retry_later(refused),
            },
            TransferRequest::CorruptRanges => {
                TransferResponse::CorruptRanges(source.corrupt_ranges())
            }
            TransferRequest::BlockDigests { from, to, depth } => {
                read_digests(source, from, to, depth)
            }
            TransferRequest::ReadBlocks { session, range } => {
                if let Some(session) = session {
                    self.session(connection, session)?;
                }
                read_blocks(source, range)
            }
            TransferRequest::RequestFingerprints => {
                let at = source.request_fingerprints().map_err(TransferResponse::refused)?;
                TransferResponse::FingerprintsRequested(at)
            }
            TransferRequest::Fingerprint => {
                // ORDER: the LSN is read first, or a round that begins in between would look missed.
                let applied = source.summary().applied;
                TransferResponse::Fingerprint { applied, round: source.fingerprint_round() }
            }
            TransferRequest::OpenBackup(params) => self.open_backup(connection, source, &params)?,
            TransferRequest::ListRanges { session, window } => {
                self.session(connection, session)?.list_ranges(window)?
            }
            TransferRequest::ReadChunk { session, window, index, offset } => {
                self.session(connection, session)?.read_chunk(window, index, offset)
            }
            TransferRequest::ReleaseSnapshot { session } => {
                let session = self.session(connection, session)?;
                session.ranges = None;
                session.current = ChunkWindow::default();
                session.prefetched = ChunkWindow::default();
                TransferResponse::Done
            }
        })
    }

    fn session(&mut self, connection: ConnectionId, id: u64) -> Answer<&mut Session> {
        let gone = || TransferResponse::SessionGone("this session has ended".to_owned());
        let session = self.sessions.get_mut(&id).ok_or_else(gone)?;
        session.client = Client::Connected(connection);
        Ok(session)
    }

    fn add_session(
        &mut self,
        connection: ConnectionId,
        target: Option<InstanceId>,
        ranges: Box<dyn ChunkSource>,
        chunk_bytes: usize,
    ) -> u64 {
        self.next_session = self.next_session.wrapping_add(1);
        let session = Session {
            target,
            ranges: Some(ranges),
            chunk_bytes,
            window: 0,
            current: ChunkWindow::default(),
            state_hash: None,
            failed: None,
            prefetched: ChunkWindow::default(),
            client: Client::Connected(connection),
        };
        self.sessions.insert(self.next_session, session);
        self.next_session
    }

    fn open_backup(
        &mut self,
        connection: ConnectionId,
        source: &mut dyn TransferSource,
        params: &OpenParams,
    ) -> Answer {
        let Identity { cluster, shard, log, .. } = self.identity;
        if (params.cluster, params.shard, params.log) != (cluster, shard, log) {
            return Err(TransferResponse::refused(format!(
                "this is log {log} of shard {shard} in cluster {cluster}, but the request is for \
                 another one"
            )));
        }

        // A new base backup replaces an earlier one of the same instance.
        self.sessions.retain(|_, session| session.target != Some(params.target));
        let opened = self.start_backup(connection, source, params);
        if opened.is_err() {
            source.retain_log(params.target, None);
        }
        opened
    }

    fn start_backup(
        &mut self,
        connection: ConnectionId,
        source: &mut dyn TransferSource,
        params: &OpenParams,
    ) -> Answer {
        let target = params.target;
        let segment_bytes = self.identity.segment_bytes;
        grant(source, target)?;

        let backups = self
            .sessions
            .values()
            .filter(|session| session.target.is_some() && session.ranges.is_some());
        if backups.count() >= MAX_BACKUPS {
            return Err(TransferResponse::retry_later(format!(
                "{MAX_BACKUPS} replicas already take a base backup from this one, which is the limit"
            )));
        }

        // ORDER: the whole log is retained before the snapshot is taken, so that no part that
        // belongs to it is recycled meanwhile.
        let start = source.retain_log(target, Some(Lsn::ZERO));
        let (at, ranges) = open_state(source, params.form).map_err(TransferResponse::refused)?;

        // ORDER: after the snapshot, so that the committed log covers it. This also checks the
        // in-sync set once more.
        let BackupGrant { epoch, version, coordinator_epoch, commit, log_end, epochs, .. } =
            grant(source, target)?;
        let segment = at.0.saturating_sub(1).checked_div(segment_bytes).unwrap_or_default();
        let from = Lsn(segment.saturating_mul(segment_bytes));
        if from < start || commit < at {
            return Err(TransferResponse::retry_later(format!(
                "the log begins at LSN {start} and is committed up to {commit}, so it does not \
                 cover the state at {at}"
            )));
        }

        // Log that is too far behind the end is not retained.
        if source.retain_log(target, Some(from)) > from {
            return Err(TransferResponse::retry_later(format!(
                "the log from LSN {from} on was recycled meanwhile"
            )));
        }

        let chunk_bytes = u64::from(params.chunk_bytes).clamp(MIN_CHUNK_BYTES, MAX_CHUNK_BYTES);
        let chunk_bytes = usize::try_from(chunk_bytes).unwrap_or(PART_BYTES);
        tracing::info!(%target, %at, "started a base backup");
        Ok(TransferResponse::BackupOpened(Box::new(SessionInfo {
            session: self.add_session(connection, Some(target), ranges, chunk_bytes),
            state_lsn: at,
            log_start: from,
            log_end,
            commit,
            segment_bytes,
            epoch,
            version,
            coordinator_epoch,
            epochs,
            approximate_bytes: source.store().approximate_bytes().unwrap_or_default(),
        })))
    }
}

impl Session {
    /// Adds a chunk to the next window. Returns `false` if that is complete.
    fn prefetch(&mut self) -> bool {
        let Some(ranges) = &mut self.ranges else { return false };

        // Two replicas that are compared must list the same ranges, however far each has
        // prefetched.
        let limit = if self.target.is_some() { WINDOW_BYTES } else { 1 };
        match self.prefetched.grow(&mut **ranges, self.chunk_bytes, limit) {
            Ok(has_grown) => has_grown,
            Err(error) => {
                // Nothing can follow this chunk, because the iterator has ended.
                self.ranges = None;
                self.failed = Some(error);
                false
            }
        }
    }

    fn list_ranges(&mut self, window: u32) -> Answer {
        let is_next = self.window.checked_add(1) == Some(window);
        // Any prepared chunks are enough, because more are prepared while those are fetched.
        if is_next && self.prefetched.chunks.is_empty() {
            while self.prefetch() {}
        }

        if let Some(error) = &self.failed {
            return Err(TransferResponse::refused(error));
        }

        match &self.ranges {
            Some(ranges) if is_next => {
                // ORDER: the hash is noted before more chunks are prepared, so that a repeated
                // request for this window gets the same response.
                self.window = window;
                self.state_hash = ranges.state_hash();
                self.current = std::mem::take(&mut self.prefetched);
            }
            Some(_) if window == self.window && window > 0 => {}
            _ => {
                return Err(TransferResponse::SessionGone(format!(
                    "window {window} is not available"
                )));
            }
        }

        let ranges = self.current.chunks.iter().map(|chunk| chunk.digest.clone()).collect();
        Ok(TransferResponse::Ranges { window, ranges, state_hash: self.state_hash })
    }

    fn read_chunk(&self, window: u32, index: u16, offset: u64) -> TransferResponse {
        let chunk = match self.current.chunks.get(usize::from(index)) {
            Some(chunk) if window == self.window => chunk,
            _ => {
                let reason = format!("range {index} of window {window} is not available");
                return TransferResponse::SessionGone(reason);
            }
        };

        let len = chunk.encoded.len();
        let begin = usize::try_from(offset).unwrap_or(usize::MAX).min(len);
        let bytes = chunk.encoded.slice(begin..begin.saturating_add(PART_BYTES).min(len));
        TransferResponse::ChunkPart { window, index, offset, bytes }
    }
}

/// Returns the LSN of the current state, and its chunks.
fn open_state(
    source: &mut dyn TransferSource,
    form: StateForm,
) -> Result<(Lsn, Box<dyn ChunkSource>), StoreError> {
    let StateForm::Files { is_resumed } = form else {
        let snapshot = source.store().snapshot(&KeyRange::all())?;
        return Ok((snapshot.at(), Box::new(SnapshotChunker::new(snapshot))));
    };
    let files = source.store().files()?.ok_or(StoreError::Unsupported { what: "offer files" })?;
    Ok((files.at(), Box::new(FileChunker::new(files, is_resumed))))
}

fn grant(source: &mut dyn TransferSource, to: InstanceId) -> Answer<BackupGrant> {
    source.grant(to).map_err(|error| TransferResponse::Refused {
        retryable: error != BackupRefused::SameInstance,
        reason: error.to_string(),
    })
}
