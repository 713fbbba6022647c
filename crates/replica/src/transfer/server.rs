//! The server side of the transfer service, as a state machine without a clock, thread or socket.
//!
//! Each base backup has a transfer session, in which all responses come from the same snapshot. Log
//! retention starts before the snapshot is taken, and lasts until the session ends. The number of
//! sessions is limited, and each keeps only its list of files in memory.
//!
//! A snapshot may be a copy of a whole database, so sessions share one. A session also keeps its
//! snapshot if the base backup is refused at the last moment, because the client will ask again.
//! And a released snapshot is kept briefly, for other replicas that are between two attempts.
//!
//! A session never expires while its connection is open, because copying or verifying a large state
//! can take arbitrarily long. The connection's keepalives detect a dead client.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::ConnectionId;
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::blocks::{read_blocks, read_blocks_within, read_digests};
use super::served_snapshot::ServedSnapshot;
use super::{
    ChunkHash, OpenParams, SessionInfo, TransferRequest, TransferResponse, TransferSource,
};
use crate::control::Identity;
use crate::core::{BackupGrant, BackupRefused};
use crate::rules::Rules;
use crate::store::StoreError;

/// Snapshots for base backups at the same time. Further replicas have to wait.
const MAX_BACKUPS: usize = 2;
/// How often one replica gets the same snapshot. It may be asking again because it cannot use it.
const MAX_OPENINGS: u8 = 2;
/// How long a snapshot outlives its connection, so that the client can continue on another one.
const RECONNECT_TIME: Duration = Duration::from_secs(60);
/// How long a released snapshot is kept. A replica that was refused asks again much sooner.
const SPARE_TIME: Duration = Duration::from_secs(10);
/// How long the log is retained for a replica that has its base backup and has disconnected.
const LOG_RETENTION: Duration = Duration::from_secs(1_800);
/// Maximum size of the blocks in a response of a base backup. The log after a snapshot can be as
/// large as the state, and each response takes a round trip, so this nearly fills a message.
const BACKUP_LOG_BYTES: usize = 960 << 10;

/// A response, or the refusal that takes its place.
type Answer<T = TransferResponse> = Result<T, TransferResponse>;

/// Answers the requests of those who read a replica.
pub struct TransferServer {
    identity: Identity,
    bytes_per_second: u64,
    sessions: BTreeMap<u64, Session>,
    spare: Option<Spare>,
    next_session: u64,
    next_response_at: Micros,
}

/// The snapshot that was released last.
struct Spare {
    snapshot: ServedSnapshot,
    is_marked: bool,
    released_at: Micros,
}

struct Session {
    /// The instance that is rebuilt.
    target: InstanceId,
    /// `None` once it is released.
    snapshot: Option<ServedSnapshot>,
    /// Whether the snapshot has the marker of a corrupt store.
    is_marked: bool,
    /// How often the target was given this snapshot.
    openings: u8,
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
    /// mistaken for one of this process, and so that nobody can predict a [`ChunkHash`].
    #[must_use]
    pub const fn new(identity: Identity, seed: u64, bytes_per_second: u64) -> Self {
        Self {
            identity,
            bytes_per_second,
            sessions: BTreeMap::new(),
            spare: None,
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
            self.try_answer(now, connection, source, request).unwrap_or_else(|refusal| refusal);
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

    /// Ends the sessions whose clients have not come back in time, or whose snapshots are revoked.
    pub fn expire(&mut self, now: Micros, source: &mut dyn TransferSource) {
        self.spare.take_if(|spare| now.since(spare.released_at) >= SPARE_TIME);
        self.sessions.retain(|_, Session { target, snapshot, client, .. }| {
            let is_revoked = snapshot.as_ref().is_some_and(ServedSnapshot::is_revoked);
            let limit = if snapshot.is_some() { RECONNECT_TIME } else { LOG_RETENTION };
            let is_abandoned = matches!(*client, Client::GoneSince(at) if now.since(at) >= limit);
            if !is_revoked && !is_abandoned {
                return true;
            }

            tracing::info!(%target, "a base backup has expired; its log is no longer retained");
            source.retain_log(*target, None);
            false
        });
    }

    /// Returns the instance whose base backup gets data from this request.
    fn backup_target(&self, request: &TransferRequest) -> Option<InstanceId> {
        let (TransferRequest::ReadChunk { session, .. }
        | TransferRequest::ReadBlocks { session: Some(session), .. }) = request
        else {
            return None;
        };
        Some(self.sessions.get(session)?.target)
    }

    fn try_answer(
        &mut self,
        now: Micros,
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
            // It has to wait for other replicas, so the host answers it without this server.
            TransferRequest::ReadIndex => TransferResponse::refused("no replica runs here"),
            TransferRequest::CorruptRanges => {
                TransferResponse::CorruptRanges(source.corrupt_ranges())
            }
            TransferRequest::BlockDigests { from, to, depth } => {
                read_digests(source, from, to, depth)
            }
            TransferRequest::ReadBlocks { session: None, range } => read_blocks(source, range),
            TransferRequest::ReadBlocks { session: Some(session), range } => {
                self.session(connection, session)?;
                read_blocks_within(source, range, BACKUP_LOG_BYTES)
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
            TransferRequest::OpenSnapshot { target, applied } => {
                self.open_snapshot(connection, source, target, applied)?
            }
            TransferRequest::ListFiles { session, from } => {
                TransferResponse::Files(self.snapshot(connection, session)?.list(from))
            }
            TransferRequest::ReadChunk { session, range, ref known } => {
                let snapshot = self.snapshot(connection, session)?;
                let bytes = snapshot.read(range).map_err(|error| refusal(&error, &error))?;
                let hash = ChunkHash::of(session, &bytes);
                let bytes = if known.contains(&hash) { Bytes::new() } else { bytes };
                TransferResponse::Chunk { range, hash, bytes }
            }
            TransferRequest::ReleaseSnapshot { session } => {
                self.release_snapshot(now, connection, source, session)?
            }
        })
    }

    fn session(&mut self, connection: ConnectionId, id: u64) -> Answer<&mut Session> {
        let gone = || TransferResponse::SessionGone("this session has ended".to_owned());
        let session = self.sessions.get_mut(&id).ok_or_else(gone)?;
        session.client = Client::Connected(connection);
        Ok(session)
    }

    fn snapshot(&mut self, connection: ConnectionId, id: u64) -> Answer<&mut ServedSnapshot> {
        let gone = || TransferResponse::SessionGone("this snapshot was released".to_owned());
        self.session(connection, id)?.snapshot.as_mut().ok_or_else(gone)
    }

    /// Releases a snapshot that has been copied. The copy must not be installed if the store has
    /// turned out to be corrupt meanwhile, because it lacks the marker (S13).
    fn release_snapshot(
        &mut self,
        now: Micros,
        connection: ConnectionId,
        source: &dyn TransferSource,
        id: u64,
    ) -> Answer {
        let session = self.session(connection, id)?;
        if session.snapshot.is_some()
            && !session.is_marked
            && let Some(reason) = source.store_corruption()
        {
            return Err(TransferResponse::refused(format!(
                "its store was found to be corrupt during the transfer ({reason})"
            )));
        }

        // A revocable snapshot would keep its store from closing when the primary steps down.
        let is_marked = session.is_marked;
        if let Some(snapshot) = session.snapshot.take().filter(|it| !it.is_revocable()) {
            self.spare = Some(Spare { snapshot, is_marked, released_at: now });
        }
        Ok(TransferResponse::Done)
    }

    fn open_snapshot(
        &mut self,
        connection: ConnectionId,
        source: &mut dyn TransferSource,
        target: InstanceId,
        applied: Lsn,
    ) -> Answer {
        if let Some(reason) = source.store_corruption() {
            return Err(TransferResponse::refused(format!("its store is corrupt ({reason})")));
        }
        if source.summary().applied < applied {
            return Err(TransferResponse::retry_later(format!("it has not applied LSN {applied}")));
        }

        // ORDER: earlier snapshots are dropped first, so that the store can reuse their files.
        if self.sessions.extract_if(.., |_, session| session.target == target).count() > 0 {
            source.retain_log(target, None);
        }
        self.spare = None;

        source.checkpoint().map_err(TransferResponse::refused)?;
        let snapshot = source.snapshot().and_then(|snapshot| ServedSnapshot::new(snapshot, None));
        let snapshot = snapshot.map_err(TransferResponse::refused)?;
        let files = snapshot.list(0);

        self.next_session = self.next_session.wrapping_add(1);
        let client = Client::Connected(connection);
        let session =
            Session { target, snapshot: Some(snapshot), is_marked: false, openings: 0, client };
        self.sessions.insert(self.next_session, session);
        Ok(TransferResponse::SnapshotOpened { session: self.next_session, files })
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
        let target = params.target;
        let earlier = self.sessions.extract_if(.., |_, session| session.target == target).next();

        // A replica that returns may have found the spare unusable.
        if earlier.as_ref().is_some_and(|(_, session)| session.snapshot.is_none()) {
            self.spare = None;
        }
        let mut session = earlier
            .map(|(_, session)| session)
            .filter(|session| session.snapshot.is_some() && session.openings < MAX_OPENINGS);

        let opened = self.start_backup(connection, source, params, &mut session);
        let will_be_used = match &opened {
            Ok(_) => true,
            Err(refusal) => matches!(refusal, TransferResponse::Refused { retryable: true, .. }),
        };
        let Some(mut session) = session.filter(|_| will_be_used) else {
            source.retain_log(target, None);
            return opened.map(|info| TransferResponse::BackupOpened(Box::new(info)));
        };

        self.next_session = self.next_session.wrapping_add(1);
        session.openings += u8::from(opened.is_ok());
        session.client = Client::Connected(connection);
        self.sessions.insert(self.next_session, session);

        let info = SessionInfo { session: self.next_session, ..opened? };
        Ok(TransferResponse::BackupOpened(Box::new(info)))
    }

    /// Leaves a session with a snapshot in `session`, which may hold an earlier one of the target.
    fn start_backup(
        &mut self,
        connection: ConnectionId,
        source: &mut dyn TransferSource,
        params: &OpenParams,
        session: &mut Option<Session>,
    ) -> Answer<SessionInfo> {
        let target = params.target;
        let segment_bytes = self.identity.segment_bytes;
        grant(source, target)?;

        let corruption = source.store_corruption();
        if let Some(reason) = &corruption
            && !params.old_store.may_copy_corrupt_source(Rules::all())
        {
            return Err(TransferResponse::refused(format!(
                "its store is corrupt ({reason}), so this replica keeps its own, which may have \
                 the only good copy of some data; make a replica with a sound store the primary, \
                 or move this replica's directory away to copy the corrupt store"
            )));
        }

        let backups = self.sessions.values().filter(|session| session.snapshot.is_some());
        if backups.count() >= MAX_BACKUPS {
            return Err(TransferResponse::retry_later(format!(
                "{MAX_BACKUPS} replicas already take a base backup from this one, which is the limit"
            )));
        }

        // ORDER: the whole log is retained before the snapshot is taken, so that no part that
        // belongs to it is recycled meanwhile.
        let start = source.retain_log(target, Some(Lsn::ZERO));
        let is_marked = corruption.is_some();
        let share = |snapshot: &ServedSnapshot, has_marker: bool| {
            let is_continued = log_start(snapshot.at(), segment_bytes) >= start;
            (is_continued && has_marker == is_marked).then(|| snapshot.share())
        };
        let reuse = |other: &Session| share(other.snapshot.as_ref()?, other.is_marked);

        // The spare is not left in place, so that an outdated one frees its space for a new one.
        let spare = self.spare.take().and_then(|spare| share(&spare.snapshot, spare.is_marked));
        let own = session.take().and_then(|own| Some((reuse(&own)?, own.openings)));
        let shared = || self.sessions.values().rev().find_map(reuse).or(spare);
        let (snapshot, openings) = match own.or_else(|| Some((shared()?, 0))) {
            Some(reused) => reused,
            None => (self.take_snapshot(source, start, corruption)?, 0),
        };

        let at = snapshot.at();
        let file_count = snapshot.files.len();
        let state_bytes = snapshot.total_bytes();
        let client = Client::Connected(connection);
        *session = Some(Session { target, snapshot: Some(snapshot), is_marked, openings, client });

        // ORDER: after the snapshot, so that the committed log covers it. This also checks the
        // in-sync set once more.
        let BackupGrant {
            epoch,
            version,
            coordinator_epoch,
            commit,
            log_end,
            readers_need,
            epochs,
            ..
        } = grant(source, target)?;
        let replay_from = log_start(at, segment_bytes);
        if replay_from < start || commit < at {
            return Err(TransferResponse::retry_later(format!(
                "the log begins at LSN {start} and is committed up to {commit}, so it does not \
                 cover the state at {at}"
            )));
        }

        let retained_from = log_start(readers_need, segment_bytes).max(start);
        let from = after_corruption(source, retained_from, segment_bytes).min(replay_from);

        // Log that is too far behind the end is not retained.
        if source.retain_log(target, Some(from)) > from {
            return Err(TransferResponse::retry_later(format!(
                "the log from LSN {from} on was recycled meanwhile"
            )));
        }

        tracing::info!(%target, %at, state_bytes, log_start = %from, "started a base backup");
        Ok(SessionInfo {
            session: 0,
            state_lsn: at,
            log_start: from,
            log_end,
            commit,
            segment_bytes,
            epoch,
            version,
            coordinator_epoch,
            epochs,
            file_count,
            state_bytes,
        })
    }

    /// Takes a snapshot that the log from `start` on continues.
    fn take_snapshot(
        &self,
        source: &mut dyn TransferSource,
        start: Lsn,
        corruption: Option<String>,
    ) -> Answer<ServedSnapshot> {
        if log_start(source.store().checkpointed(), self.identity.segment_bytes) < start {
            // The snapshot may be this checkpoint, and on an idle replica no other would follow.
            source.checkpoint().map_err(TransferResponse::retry_later)?;
        }

        let snapshot = source.snapshot().map_err(|error| {
            refusal(&error, format_args!("its store cannot supply a snapshot: {error}"))
        })?;
        ServedSnapshot::new(snapshot, corruption).map_err(TransferResponse::refused)
    }
}

/// Refuses a request because of an error of the store. The client may ask again if the store would.
fn refusal(error: &StoreError, reason: impl std::fmt::Display) -> TransferResponse {
    let retryable = matches!(error, StoreError::TryAgain { .. } | StoreError::Cancelled);
    TransferResponse::Refused { retryable, reason: reason.to_string() }
}

/// Returns the first segment from `from` on after which no repair has failed. The replica that is
/// being rebuilt may have had the only other copy, so waiting for the repair might never end.
fn after_corruption(source: &dyn TransferSource, from: Lsn, segment_bytes: u64) -> Lsn {
    let corrupt_end = source.corrupt_ranges().iter().map(|range| range.to).max();
    let Some(end) = corrupt_end.filter(|end| *end > from) else { return from };

    tracing::warn!(%from, %end, "a base backup leaves out retained log, because it is corrupt");
    log_start(end, segment_bytes).saturating_add(segment_bytes)
}

/// Returns the start of the segment with the last byte before `at`.
fn log_start(at: Lsn, segment_bytes: u64) -> Lsn {
    let segment = at.0.saturating_sub(1).checked_div(segment_bytes).unwrap_or_default();
    Lsn(segment.saturating_mul(segment_bytes))
}

fn grant(source: &mut dyn TransferSource, to: InstanceId) -> Answer<BackupGrant> {
    source.grant(to).map_err(|error| TransferResponse::Refused {
        retryable: error != BackupRefused::SameInstance,
        reason: error.to_string(),
    })
}
