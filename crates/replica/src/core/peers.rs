//! The other replicas, as a primary sees them: connections, acknowledgements, the recorded set.
//!
//! [`Peers`] bases its decisions on its own state and the recorded configuration. It emits messages
//! itself, and returns to the core any work that needs other state, such as reading the log.
//!
//! - `connections`: dialling, timeouts and disconnects
//! - `address_failover`: switching between the addresses of a replica
//! - `handshake`: handshake responses and acknowledgements
//! - `answers`: the log histories that a candidate has collected (S5)
//! - `log_streams`: sending blocks
//! - `membership`: changes of the recorded set (S2, S4)
//! - `quorum`: the position that a majority has reached
//! - `progress`: the commit LSN (S1), sync levels and linearizable reads
//! - `status`: the state of each stream, for administrators

mod address_failover;
mod answers;
mod connections;
mod handshake;
mod log_streams;
mod membership;
#[cfg(feature = "model")]
mod model_check;
mod progress;
mod quorum;
mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger_net::internals::PathMonitor;
use outrigger_net::{History, Message, ReplicaInfo, Sender, SenderStage, SessionId, ShardConfig};
use outrigger_wal::{InstanceId, Lsn, Micros};

pub(super) use membership::{LEFT, OwnProgress};
pub use status::{StreamState, StreamStatus};

use super::catch_up_rounds::CatchUpRounds;
use super::event::{Action, LinkId};
use super::levels::Levels;
use super::links::Links;
use super::output::Output;
use crate::rules::{Rule, Rules};
use membership::SetChange;

/// The other replicas of the shard.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Peers {
    /// This replica itself. It has no entry.
    me: InstanceId,
    by_instance: BTreeMap<InstanceId, Peer>,
    rules: Rules,
    change: Option<SetChange>,
}

/// Another replica.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Peer {
    connection: PeerConnection,
    /// Connection attempt to another address of a replica that stopped answering.
    spare_link: Option<LinkId>,
    /// When the connection was first tried, or first lost since the replica had caught up.
    lost_at: Micros,
    /// Before this time the replica does not count as absent. It may be starting, like this
    /// process, and has not connected yet.
    grace_until: Micros,
    /// End of the log at `lost_at`. The grace period starts again only after the replica has
    /// reached it.
    catch_up_target: Lsn,
    /// Failed or lost connections since one of them made progress.
    failed_attempts: u32,
    /// Lost connections since then that had begun to stream.
    failed_streams: u32,
    /// Its durable LSN, as acknowledged in this epoch (S1).
    observed_durable: Lsn,
    /// Number of the last linearizable read that it confirmed.
    confirmed_reads: u64,
    /// It is the deposed primary and unreachable, so it gets no grace period. Cleared when it
    /// streams.
    is_deposed: bool,
    /// It was deposed after it had been silent for the whole grace period.
    was_silent: bool,
    /// It has timed out, as a mirror or as the deposed primary. Cleared when it streams.
    has_timed_out: bool,
    /// It needed a base backup when it last answered. A replica is closed while it fetches one.
    left_for_base_backup: bool,
    /// Catch-up progress on earlier connections.
    earlier_streams: CatchUpProgress,
    integrity: Integrity,
}

/// Whether a replica still holds everything that it has acknowledged (S6).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Integrity {
    Intact,
    /// It lacks log that it is known to have held, and has not persisted that yet.
    LossFound,
    /// It has persisted that it is lost.
    Lost,
}

/// The exchange by which a replica that counts learns that it has caught up (S4, S6).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Admission {
    /// It has not been told where to start.
    NotStarted,
    /// `Join` is sent when it holds the log up to this LSN.
    DueAt(Lsn),
    Sent,
    Confirmed,
}

/// Log sent to a replica on broken connections before it was a member.
#[derive(Clone, Copy, Default, Debug)]
struct CatchUpProgress {
    /// Where streaming began on the first of them.
    from: Option<Lsn>,
    shipped_bytes: u64,
}

/// Connection to another replica.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
enum PeerConnection {
    /// There is none. The next attempt is due at this time.
    Down(Micros),
    Dialling(LinkId),
    Connected(Box<ConnectedPeer>),
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct ConnectedPeer {
    link: LinkId,
    session: SessionId,
    sender: Sender,
    /// The history of its log, from its `Welcome`.
    history: Option<History>,
    admission: Admission,
    catch_up_rounds: CatchUpRounds,
    /// Its applied LSN is unknown until it has acknowledged something.
    has_acked: bool,
    /// The received and applied LSNs that it was already asked to report.
    requested_levels: Levels,
    supports_read_index: bool,
    /// Number of the last read in the request that it has not answered yet.
    pending_read_index: Option<u64>,
    /// When the replica was last up to date or acknowledged something new.
    last_progress: Micros,
    /// Whether it answers at this address.
    path: PathMonitor,
}

impl Peers {
    /// Creates the state of all replicas except `me`. None of them is connected.
    pub(super) fn new(me: InstanceId, config: &ShardConfig, rules: Rules, now: Micros) -> Self {
        let others = others(me, config).map(|replica| (replica.instance, Peer::new(now)));
        Self { me, by_instance: others.collect(), rules, change: None }
    }

    /// Lets no replica count as absent before this time, because all of them may have been started
    /// together.
    pub(super) fn extend_grace(&mut self, until: Micros) {
        for peer in self.by_instance.values_mut() {
            peer.grace_until = until;
        }
    }

    /// Marks the replica whose primary role this one takes over. `was_silent`: its keepalive had
    /// been overdue for the whole grace period.
    pub(super) fn set_deposed(&mut self, primary: InstanceId, was_silent: bool) {
        if let Some(peer) = self.by_instance.get_mut(&primary) {
            peer.is_deposed = true;
            peer.was_silent = was_silent;
            peer.has_timed_out |= was_silent;
        }
    }

    /// Starts the grace period of every replica.
    pub(super) fn restart_grace(&mut self, now: Micros) {
        for peer in self.by_instance.values_mut() {
            peer.lost_at = now;
        }
    }

    /// Returns the other replicas of a configuration.
    pub(super) fn others<'c>(
        &self,
        config: &'c ShardConfig,
    ) -> impl Iterator<Item = &'c ReplicaInfo> + use<'c> {
        others(self.me, config)
    }

    pub(super) fn get(&self, instance: InstanceId) -> Option<&Peer> {
        self.by_instance.get(&instance)
    }

    /// Returns when the last message has arrived on any of the open connections.
    pub(super) fn last_heard_at(&self) -> Option<Micros> {
        let connections = self.by_instance.values().filter_map(Peer::connection);
        connections.map(|connection| connection.sender.last_received_at()).max()
    }

    pub(super) fn connected(&mut self, instance: InstanceId) -> Option<&mut ConnectedPeer> {
        self.by_instance.get_mut(&instance)?.connected()
    }

    /// Returns the replica at the other end of a connection that is being established or used.
    pub(super) fn by_link(&mut self, link: LinkId) -> Option<(InstanceId, &mut Peer)> {
        let mut peers = self.by_instance.iter_mut();
        peers.find(|(_, peer)| peer.link() == Some(link)).map(|(instance, peer)| (*instance, peer))
    }

    /// `end` is the end of the log, and `is_electing` what the replica's phase says.
    pub(super) fn check_invariants(&self, end: Lsn, is_electing: bool) {
        assert!(!self.by_instance.contains_key(&self.me), "a replica is its own peer");
        assert!(!is_electing || self.change.is_none(), "S5: a candidate changes the recorded set");

        for (instance, peer) in &self.by_instance {
            if is_electing {
                assert!(!peer.is_streaming(), "S5: {instance} streams before the log is complete");
            }
            if self.rules.enforces(Rule::S1Session) {
                assert!(peer.observed_durable <= end, "S1: {instance} counts for log it never got");
            }
        }
    }

    pub(super) fn links(&self) -> Vec<LinkId> {
        self.by_instance.values().filter_map(Peer::link).collect()
    }

    /// Closes all connections, because this replica is no longer primary.
    pub(super) fn hang_up(self, links: &mut Links, out: &mut Vec<Action>) {
        for (instance, peer) in self.by_instance {
            if let Some(link) = peer.spare_link {
                out.push(Action::Hangup(link));
            }
            if let Some(link) = peer.link() {
                out.push(Action::Hangup(link));
                links.on_closed(link, instance);
            }
        }
    }
}

impl Peer {
    fn new(now: Micros) -> Self {
        Self {
            connection: PeerConnection::Down(now),
            spare_link: None,
            lost_at: now,
            grace_until: Micros(0),
            catch_up_target: Lsn::ZERO,
            failed_attempts: 0,
            failed_streams: 0,
            observed_durable: Lsn::ZERO,
            confirmed_reads: 0,
            is_deposed: false,
            was_silent: false,
            has_timed_out: false,
            left_for_base_backup: false,
            earlier_streams: CatchUpProgress { from: None, shipped_bytes: 0 },
            integrity: Integrity::Intact,
        }
    }

    pub(super) fn link(&self) -> Option<LinkId> {
        match &self.connection {
            PeerConnection::Down(_) => None,
            PeerConnection::Dialling(link) => Some(*link),
            PeerConnection::Connected(connection) => Some(connection.link),
        }
    }

    pub(super) fn connected(&mut self) -> Option<&mut ConnectedPeer> {
        match &mut self.connection {
            PeerConnection::Connected(connection) => Some(connection),
            _ => None,
        }
    }

    /// Returns the connection, if it is established.
    pub(super) fn connection(&self) -> Option<&ConnectedPeer> {
        match &self.connection {
            PeerConnection::Connected(connection) => Some(connection),
            _ => None,
        }
    }

    pub(super) fn is_streaming(&self) -> bool {
        self.connection().is_some_and(|connection| connection.stage() == SenderStage::Streaming)
    }

    /// Returns whether the replica is waiting for a base backup, or is presumably fetching one.
    fn awaits_base_backup(&self) -> bool {
        match self.connection().filter(|connection| connection.history.is_some()) {
            Some(connection) => connection.stage() == SenderStage::NeedsBaseBackup,
            None => self.left_for_base_backup,
        }
    }

    /// Returns the durable LSN that the replica acknowledged in this epoch.
    pub(super) const fn observed_durable(&self) -> Lsn {
        self.observed_durable
    }

    /// Returns whether the log up to `end` is durable and applied at the replica.
    pub(super) fn has_applied(&self, end: Lsn) -> bool {
        self.observed_durable >= end
            && self.connection().is_some_and(|connection| connection.applied() >= end)
    }

    /// Returns whether the replica has reported an applied LSN more than `max_bytes` below
    /// `applied`.
    fn exceeds_apply_lag(&self, applied: Lsn, max_bytes: u64) -> bool {
        self.connection().is_some_and(|connection| {
            connection.has_acked && applied.since(connection.applied()) > max_bytes
        })
    }

    /// Returns the history of the replica's log, if it has sent it on its current connection.
    pub(super) fn answer(&self) -> Option<&History> {
        self.connection()?.history.as_ref()
    }

    /// Returns whether the replica holds everything that it has acknowledged, as far as is known.
    pub(super) fn is_intact(&self) -> bool {
        self.integrity == Integrity::Intact
    }

    /// Returns whether the replica has persisted that it counts.
    pub(super) fn has_joined(&self) -> bool {
        self.connection().is_some_and(|connection| connection.admission == Admission::Confirmed)
    }

    fn catch_up_rounds(&self) -> Option<&CatchUpRounds> {
        self.connection().map(|connection| &connection.catch_up_rounds)
    }

    /// Returns whether the replica holds what was committed at most `limit` ago.
    fn is_caught_up(&self, now: Micros, limit: Duration) -> bool {
        self.catch_up_rounds()
            .is_some_and(|catch_up_rounds| catch_up_rounds.is_caught_up(now, limit))
    }
}

impl ConnectedPeer {
    pub(super) const fn link(&self) -> LinkId {
        self.link
    }

    pub(super) const fn stage(&self) -> SenderStage {
        self.sender.stage()
    }

    /// Returns the LSN up to which the replica has reported to have applied records.
    pub(super) const fn applied(&self) -> Lsn {
        self.sender.applied()
    }

    pub(super) const fn last_sent_at(&self) -> Micros {
        self.sender.last_sent_at()
    }

    pub(super) fn send(&self, message: Message, output: &mut Output<'_>) {
        output.send(self.link, self.session, message);
    }

    /// Announces the commit LSN, unless the replica has learned it within `delay` or a message
    /// within `quiet`. Returns whether a message was sent.
    pub(super) fn notify_commit(
        &mut self,
        delay: Duration,
        quiet: Duration,
        output: &mut Output<'_>,
    ) -> bool {
        let Output { now, commit, retain_from, .. } = *output;
        let Some(message) = self.sender.due_commit(now, commit, retain_from, delay, quiet) else {
            return false;
        };

        self.send(message, output);
        true
    }
}

/// Returns all replicas except `me`.
fn others(me: InstanceId, config: &ShardConfig) -> impl Iterator<Item = &ReplicaInfo> {
    config.replicas.iter().filter(move |replica| replica.instance != me)
}

/// Returns whether the primary connects to a replica: it must be configured and not excluded.
fn may_connect(config: &ShardConfig, instance: InstanceId) -> bool {
    config.replica(instance).is_some_and(|replica| !replica.excluded)
}
