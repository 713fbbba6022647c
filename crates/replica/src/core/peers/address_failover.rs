//! Failover between the addresses of one replica.
//!
//! If a replica stops answering at one address but answers at another, the primary starts a new
//! stream session there, from the end of the replica's log. Late acknowledgements on the old
//! connection belong to a closed session, and do not count towards commits (S1).
//!
//! A hung disk does not cause an address failover, because the probe is a `Commit` message, which a
//! replica answers without disk I/O. `outrigger_net::path_monitor` decides when a path has failed.

use std::time::Duration;

use outrigger_net::internals::{PathAction, PathOptions};
use outrigger_net::{SenderStage, ShardConfig};
use outrigger_wal::{InstanceId, Micros};

use super::connections::addresses;
use super::{ConnectedPeer, Peer, PeerConnection, Peers};
use crate::core::event::{Action, LinkId};
use crate::core::links::Links;
use crate::core::options::CoreOptions;
use crate::core::output::Output;

impl Peers {
    /// Probes silent replicas, and dials other addresses of those that do not answer.
    pub(in crate::core) fn poll_paths(
        &mut self,
        config: &ShardConfig,
        options: &CoreOptions,
        links: &mut Links,
        output: &mut Output<'_>,
    ) {
        let now = output.now;
        let options = path_options(options);
        let mut dials = Vec::new();
        for (instance, peer) in &mut self.by_instance {
            // Before it streams, a replica finishes its writes and truncates its log. Its silence
            // means nothing then.
            let PeerConnection::Connected(connection) = &mut peer.connection else { continue };
            if connection.stage() != SenderStage::Streaming {
                connection.path.on_received(now);
                continue;
            }

            match connection.path.next_action(now, &options) {
                PathAction::Probe => {
                    connection.path.on_probe_sent(now);
                    connection.notify_commit(Duration::ZERO, Duration::ZERO, output);
                }
                PathAction::TryAlternative => {
                    connection.path.on_alternative_started();
                    let link = links.open();
                    peer.spare_link = Some(link);
                    let addresses = addresses(config, *instance);
                    let avoid = Some(connection.link);
                    dials.push(Action::Dial { link, peer: *instance, addresses, avoid });
                }
                PathAction::Wait(_) => {}
            }
        }

        for dial in dials {
            output.push(dial);
        }
    }

    fn by_spare_link(&mut self, link: LinkId) -> Option<(InstanceId, &mut Peer)> {
        let mut peers = self.by_instance.iter_mut();
        peers
            .find(|(_, peer)| peer.spare_link == Some(link))
            .map(|(instance, peer)| (*instance, peer))
    }

    /// Handles a connection to another address. If the current connection is still silent, it is to
    /// be closed and replaced: returns the replica and that connection.
    pub(in crate::core) fn on_spare_connected(
        &mut self,
        link: LinkId,
        now: Micros,
        options: &CoreOptions,
    ) -> Option<(InstanceId, LinkId)> {
        let (replica, peer) = self.by_spare_link(link)?;
        peer.spare_link = None;
        let connection = peer.connected()?;
        let fails_over = connection.path.on_alternative_answered(now, &path_options(options));
        fails_over.then_some((replica, connection.link))
    }

    /// Continues with the connection to another address, now that the silent one is closed.
    pub(in crate::core) fn replace_connection(&mut self, replica: InstanceId, link: LinkId) {
        if let Some(peer) = self.by_instance.get_mut(&replica) {
            peer.connection = PeerConnection::Dialling(link);
        }
    }

    /// Handles a failed connection to another address. Returns false if `link` was not such a
    /// connection.
    pub(in crate::core) fn on_spare_failed(
        &mut self,
        link: LinkId,
        now: Micros,
        options: &CoreOptions,
    ) -> bool {
        let Some((_, peer)) = self.by_spare_link(link) else { return false };
        peer.spare_link = None;
        if let Some(connection) = peer.connected() {
            connection.path.on_alternative_failed(now, &path_options(options));
        }
        true
    }
}

impl ConnectedPeer {
    /// Returns when the path of this connection must be checked again.
    pub(super) fn path_deadline(&self, now: Micros, options: &CoreOptions) -> Option<Micros> {
        if self.stage() != SenderStage::Streaming {
            return None;
        }

        match self.path.next_action(now, &path_options(options)) {
            PathAction::Wait(at) => Some(at),
            // Both are done within the current step.
            PathAction::Probe | PathAction::TryAlternative => None,
        }
    }
}

fn path_options(options: &CoreOptions) -> PathOptions {
    PathOptions::default()
        .with_quiet(options.keepalive_interval)
        .with_probe_timeout(options.path_timeout)
        .with_retry_delay(options.path_timeout)
}
