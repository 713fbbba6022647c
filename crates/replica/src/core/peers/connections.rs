//! Connections to the other replicas: dialling, timeouts, disconnects.
//!
//! Excluded replicas are not dialled.

use outrigger_net::internals::{PathMonitor, redial_delay};
use outrigger_net::{History, Sender, SenderStage, SessionId, ShardConfig, WelcomeOutcome};
use outrigger_wal::{InstanceId, Lsn, Micros};

use super::{Admission, ConnectedPeer, Peer, PeerConnection, Peers, may_connect};
use crate::core::catch_up_rounds::CatchUpRounds;
use crate::core::event::{Action, LinkId};
use crate::core::levels::Levels;
use crate::core::links::Links;
use crate::core::options::CoreOptions;
use crate::core::output::Output;
use crate::rules::Rule;

/// Connections that need something from the core.
#[derive(Default, Debug)]
pub(in crate::core) struct DueConnections {
    /// Connections to close, with the reason.
    pub(in crate::core) lost: Vec<(LinkId, &'static str)>,
    /// Connections that wait for a `Start` message, and where the two logs part.
    pub(in crate::core) start: Vec<(LinkId, Lsn)>,
}

impl Peers {
    /// Records that a connection was established. Returns the replica at its other end, if it is
    /// still wanted.
    pub(in crate::core) fn on_connected(
        &mut self,
        link: LinkId,
        session: SessionId,
        window: u64,
        config: Option<&ShardConfig>,
        now: Micros,
    ) -> Option<InstanceId> {
        let (instance, peer) = self.by_link(link)?;
        let replica = config.and_then(|config| config.replica(instance));
        peer.connection = PeerConnection::Connected(Box::new(ConnectedPeer {
            link,
            session,
            sender: Sender::new(instance, session, window, now),
            history: None,
            admission: Admission::NotStarted,
            catch_up_rounds: CatchUpRounds::default(),
            has_acked: false,
            requested_levels: Levels::default(),
            supports_read_index: false,
            pending_read_index: None,
            last_progress: now,
            path: PathMonitor::new(now, replica.is_some_and(|replica| replica.addresses.len() > 1)),
        }));
        Some(instance)
    }

    /// Records that a connection has closed, and schedules the next attempt. `end` is the end of
    /// the log, and `jitter` a random number. Returns the replica.
    pub(in crate::core) fn on_closed(
        &mut self,
        link: LinkId,
        config: Option<&ShardConfig>,
        end: Lsn,
        now: Micros,
        jitter: u64,
    ) -> Option<InstanceId> {
        let (instance, peer) = self.by_link(link)?;
        if peer.is_streaming() {
            let is_member = config.is_none_or(|config| config.is_member(instance));
            peer.on_stream_lost(now, end, is_member);
        }

        peer.left_for_base_backup = peer.awaits_base_backup();
        peer.failed_attempts = peer.failed_attempts.saturating_add(1);
        peer.connection =
            PeerConnection::Down(now.plus(redial_delay(peer.failed_attempts, jitter)));

        // S4: a join that was not requested yet is given up. After the request, the replica goes on
        // counting.
        let may_give_up = !self.rules.enforces(Rule::S4Abandon);
        self.change.take_if(|change| {
            change.joins == Some(instance) && (change.request.is_none() || may_give_up)
        });
        Some(instance)
    }

    /// Returns the connection of a replica that commits wait for, unless its stream has advanced
    /// within the grace period. `end` is the end of the log.
    pub(in crate::core) fn stalled_link(
        &self,
        instance: InstanceId,
        config: &ShardConfig,
        options: &CoreOptions,
        end: Lsn,
        now: Micros,
    ) -> Option<LinkId> {
        let peer = self.by_instance.get(&instance)?;
        let connection = peer.connection()?;
        let is_behind = self.counts(config, instance) && peer.observed_durable < end;
        if !is_behind {
            return None;
        }

        let stalled_at = if peer.is_streaming() { connection.last_progress } else { peer.lost_at };
        if now.since(stalled_at) < options.replica_grace {
            return None;
        }
        Some(connection.link)
    }

    /// Lets a disconnected replica count as absent at once.
    pub(in crate::core) fn end_grace(&mut self, instance: InstanceId) {
        if let Some(peer) = self.by_instance.get_mut(&instance) {
            peer.lost_at = Micros(0);
            peer.grace_until = Micros(0);
        }
    }

    /// Returns whether a replica waits to hear where streaming starts.
    pub(in crate::core) fn is_start_due(&self) -> bool {
        let is_due = |connection: &ConnectedPeer| {
            connection.admission == Admission::NotStarted && connection.history.is_some()
        };
        self.by_instance.values().filter_map(Peer::connection).any(is_due)
    }

    /// Dials replicas, finds silent and stalled connections, and determines where streaming starts.
    ///
    /// Streaming starts only with `own_history`, which a primary passes if [`Peers::is_start_due`].
    pub(in crate::core) fn poll_connections(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        end: Lsn,
        own_history: Option<&History>,
        links: &mut Links,
        output: &mut Output<'_>,
    ) -> DueConnections {
        let now = output.now;
        let mut dials = Vec::new();
        let mut lost = Vec::new();
        let mut stalled = Vec::new();
        let mut start = Vec::new();

        let joining = self.joining();
        for (instance, peer) in &mut self.by_instance {
            let counts = config.is_member(*instance) || joining == Some(*instance);
            let is_behind = counts && peer.observed_durable < end;
            let connection = match &mut peer.connection {
                PeerConnection::Connected(connection) => connection,
                PeerConnection::Down(at) if now >= *at && may_connect(config, *instance) => {
                    let link = links.open();
                    peer.connection = PeerConnection::Dialling(link);
                    let addresses = addresses(config, *instance);
                    dials.push(Action::Dial { link, peer: *instance, addresses, avoid: None });
                    continue;
                }
                _ => continue,
            };

            if !is_behind || connection.stage() != SenderStage::Streaming {
                connection.last_progress = now;
            } else if now.since(connection.last_progress) >= options.replica_stall_timeout {
                // The replica is alive but takes nothing, for example because its disk hangs.
                stalled.push((connection.link, "the replica acknowledges nothing new"));
                peer.has_timed_out = true;
                continue;
            }

            if now.since(connection.sender.last_received_at()) >= options.silence_timeout {
                lost.push((connection.link, "the replica does not answer"));
                peer.has_timed_out = true;
            } else if connection.admission == Admission::NotStarted
                && let Some(mine) = own_history
                && let Some(theirs) = &connection.history
            {
                connection.admission = Admission::DueAt(end);
                match connection.sender.on_welcome(mine, theirs) {
                    WelcomeOutcome::Start(at) => start.push((connection.link, at)),
                    WelcomeOutcome::NeedsBaseBackup { text, risk } => {
                        output.send_needs_base_backup(
                            connection.link,
                            connection.session,
                            text,
                            risk,
                        );
                    }
                }
            }
        }

        for dial in dials {
            output.push(dial);
        }
        lost.append(&mut stalled);
        DueConnections { lost, start }
    }

    /// Returns when the next connection attempt, timeout or repeated request is due.
    /// `has_stepped_down`: no change of the recorded set is requested any more.
    pub(in crate::core) fn deadline(
        &self,
        now: Micros,
        config: Option<&ShardConfig>,
        options: &CoreOptions,
        has_stepped_down: bool,
    ) -> Option<Micros> {
        let change = if has_stepped_down { None } else { self.change.as_ref() };
        let request = change.and_then(|change| change.request.as_ref());
        let retry = request.map(|request| request.sent_at.plus(options.config_retry_interval));

        let peer_deadlines = self.by_instance.iter().flat_map(|(instance, peer)| {
            let may_dial = || config.is_some_and(|config| may_connect(config, *instance));
            let connection_due = match &peer.connection {
                PeerConnection::Down(redial_at) if may_dial() => Some(*redial_at),
                PeerConnection::Down(_) | PeerConnection::Dialling(_) => None,
                PeerConnection::Connected(connection) => connection.deadline(now, options),
            };

            // A member that cannot leave stays absent, which must not make the driver spin.
            let is_member = config.is_some_and(|config| config.is_member(*instance));
            let grace_end = Some(peer.grace_end(options))
                .filter(|at| is_member && !peer.is_present() && *at > now);
            grace_end.into_iter().chain(connection_due)
        });
        peer_deadlines.chain(retry).min()
    }
}

impl ConnectedPeer {
    /// Returns when this connection counts as silent, or a message is due on it.
    fn deadline(&self, now: Micros, options: &CoreOptions) -> Option<Micros> {
        let silent_at = self.sender.last_received_at().plus(options.silence_timeout);
        let keepalive_at = self.last_sent_at().plus(options.keepalive_interval);
        let keepalive = if keepalive_at > now { Some(keepalive_at) } else { None };
        let commit_notice =
            self.sender.commit_due_since().map(|since| since.plus(options.commit_notice_delay));
        let path = self.path_deadline(now, options);

        [Some(silent_at), keepalive, commit_notice, path].into_iter().flatten().min()
    }
}

impl Peer {
    /// Judges a stream that ended. `end` is the end of the log.
    fn on_stream_lost(&mut self, now: Micros, end: Lsn, is_member: bool) {
        let PeerConnection::Connected(connection) = &self.connection else { return };
        let start = connection.sender.stream_start();
        let shipped_bytes = connection.sender.shipped_bytes();
        let is_caught_up = self.observed_durable >= self.catch_up_target;

        if is_caught_up || connection.sender.durable() > start {
            self.failed_attempts = 0;
            self.failed_streams = 0;
        } else {
            self.failed_streams = self.failed_streams.saturating_add(1);
        }

        // Only a replica that had caught up gets a new grace period. Otherwise a connection that
        // keeps breaking could delay commits for ever.
        if is_caught_up {
            self.lost_at = now;
            self.catch_up_target = end;
        }

        if !is_member {
            let earlier = &mut self.earlier_streams;
            earlier.from.get_or_insert(start);
            earlier.shipped_bytes = earlier.shipped_bytes.saturating_add(shipped_bytes);
        }
    }
}

/// Returns the addresses of a replica, in order of preference.
pub(super) fn addresses(config: &ShardConfig, instance: InstanceId) -> Vec<String> {
    config.replica(instance).map(|replica| replica.addresses.clone()).unwrap_or_default()
}
