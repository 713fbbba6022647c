//! Admission of connections, and the fence on every message (S0).
//!
//! A message of another cluster, shard or session is refused unread. A peer may know a higher
//! coordinator epoch, or a configuration that this catalog never recorded. Then this catalog has
//! lost changes: the peer is refused, and an alarm is raised. A lower epoch or version is no error,
//! because the instance has only missed an update, which it receives next.

use outrigger_net::internals::{LocalIdentity, check_hello};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role};
use outrigger_replica::internals::LinkId;
use outrigger_wal::{Epoch, InstanceId, LogId, ShardId};

use super::connections::Peer;
use super::event::{Action, AlarmKind, Event};
use super::served_catalog::ServedCatalog;
use super::{CATALOG, Coordinator};
use crate::failover::detect;

/// What follows from a peer that knows more than the catalog.
pub(super) const OUTDATED_CATALOG: &str = "the catalog of this coordinator lacks changes; unless \
    another coordinator serves, replace it with `outrigger standby activate --lost`";

/// Why a message is refused and its connection closed.
pub(super) struct Refusal {
    reason: RefusalReason,
    text: String,
    /// Whether the peer knows something that the catalog does not, which raises an alarm.
    contradicts_catalog: bool,
}

impl Coordinator {
    /// Handles a message. The first one on a connection must be `Hello`.
    pub(super) fn handle_frame(
        &mut self,
        link: LinkId,
        envelope: Envelope,
        message: Message,
        out: &mut Vec<Action>,
    ) {
        if self.catalog.epoch().is_none() {
            let text = "this coordinator does not serve yet".to_owned();
            self.refuse(link, &envelope, RefusalReason::NotReady, text, out);
            return;
        }

        let sender = match &message {
            Message::Hello { from, .. } => *from,
            _ => self.connections.peer(link).map(|peer| peer.instance).unwrap_or_default(),
        };
        let result = match self.connections.peer(link) {
            None => self.handle_hello(link, envelope, message, out),
            Some(peer) => fence(&self.catalog, &peer, &envelope)
                .and_then(|()| self.handle_message(link, peer, &envelope, message, out)),
        };
        let Err(refusal) = result else { return };

        if refusal.contradicts_catalog {
            self.handle_contradiction(sender, &envelope, &refusal, out);
        }
        self.refuse(link, &envelope, refusal.reason, refusal.text, out);
    }

    /// Raises an alarm about an instance that knows something that the catalog does not.
    fn handle_contradiction(
        &mut self,
        sender: InstanceId,
        envelope: &Envelope,
        refusal: &Refusal,
        out: &mut Vec<Action>,
    ) {
        // An instance that is ahead proves that the catalog lacks changes. An epoch with the same
        // number and another nonce does not.
        if refusal.reason != RefusalReason::EpochConflict {
            self.is_outdated = true;
        }
        self.note_contradiction(sender, envelope, out);

        let kind = match refusal.reason {
            RefusalReason::StaleVersion | RefusalReason::StaleEpoch => AlarmKind::Superseded,
            _ => AlarmKind::Other,
        };
        out.push(Action::Event(Event::Alarm { kind, text: refusal.text.clone() }));
    }

    /// Checks the first message of a connection, and admits its sender.
    fn handle_hello(
        &mut self,
        link: LinkId,
        mut envelope: Envelope,
        message: Message,
        out: &mut Vec<Action>,
    ) -> Result<(), Refusal> {
        let Message::Hello { role, from, .. } = message else {
            return refuse(
                RefusalReason::UnexpectedMessage,
                "the first message must be a Hello".to_owned(),
            );
        };

        let identity = *self.catalog.identity();
        let session = envelope.session;
        let shard = envelope.shard;
        let log = match role {
            Role::Instance => log_of(&self.catalog, shard, from)?,
            Role::Operator | Role::Client => {
                if shard != CATALOG {
                    let text = format!("this is content {CATALOG}, not {shard}");
                    return refuse(RefusalReason::WrongShard, text);
                }

                // A client need not know the exact id, which changes with each generation.
                if envelope.cluster.accepts(identity.cluster) {
                    envelope.cluster = identity.cluster;
                }
                LogId::default()
            }
            _ => {
                let text =
                    "the coordinator serves configurations only; it has no log stream".to_owned();
                return refuse(RefusalReason::NotInConfiguration, text);
            }
        };

        let local = LocalIdentity {
            cluster: identity.cluster,
            shard,
            instance: identity.instance,
            log,
            capabilities: Capabilities::CURRENT,
        };

        let chosen = check_hello(&local, &envelope, &message)
            .or_else(|(reason, text)| refuse(reason, text))?;
        let peer = Peer { role, shard, instance: from, session };
        fence(&self.catalog, &peer, &envelope)?;

        let welcome = Message::Welcome {
            from: identity.instance,
            protocol: chosen.protocol,
            capabilities: Capabilities::CURRENT,
            history: History::default(),
        };
        self.admit(link, peer, welcome, out);
        Ok(())
    }

    fn admit(&mut self, link: LinkId, peer: Peer, welcome: Message, out: &mut Vec<Action>) {
        let Peer { role, shard, instance, .. } = peer;
        if role == Role::Instance {
            // Only the newest connection of an instance counts.
            if let Some(old_link) = self.connections.to(shard, instance) {
                self.close_link(old_link, out);
            }
            out.push(Action::Event(Event::InstanceConnected { shard, instance }));
        }

        self.connections.insert(link, peer, self.now);
        self.send(link, welcome, out);

        // ORDER: detection comes after the welcome, because it may send a heartbeat request over
        // the connection.
        if role == Role::Instance {
            self.detect(detect::DetectorInput::Connected { instance }, out);
        }
    }

    /// Refuses a message, and closes its connection.
    fn refuse(
        &mut self,
        link: LinkId,
        envelope: &Envelope,
        reason: RefusalReason,
        text: String,
        out: &mut Vec<Action>,
    ) {
        out.push(Action::Event(Event::Refused { text: text.clone() }));
        let envelope = self.catalog.envelope(envelope.shard, envelope.session);
        out.push(Action::Send { link, envelope, message: Message::Refuse { reason, text } });
        self.close_link(link, out);
    }
}

/// Returns the log of a shard if the instance has a replica of it.
fn log_of(catalog: &ServedCatalog, shard: ShardId, instance: InstanceId) -> Result<LogId, Refusal> {
    if shard == CATALOG {
        return match catalog.own_config() {
            Some(own) if own.replica(instance).is_some() => Ok(catalog.identity().log),
            _ => {
                let text = format!("instance {instance} has no replica of the catalog");
                refuse(RefusalReason::NotInConfiguration, text)
            }
        };
    }

    catalog.read(|state| {
        let Some(row) = state.shards.get(&shard) else {
            let text = format!("there is no content {shard} in this cluster");
            return refuse(RefusalReason::WrongShard, text);
        };

        let replica = row.register.config().and_then(|config| config.replica(instance));
        if replica.is_none() {
            let text = format!("instance {instance} has no replica of content {shard}");
            return refuse(RefusalReason::NotInConfiguration, text);
        }
        Ok(row.log)
    })
}

/// S0: checks the envelope of a message.
fn fence(catalog: &ServedCatalog, peer: &Peer, envelope: &Envelope) -> Result<(), Refusal> {
    check_destination(catalog, peer, envelope)?;
    if peer.role == Role::Instance {
        check_not_ahead(catalog, peer, envelope)?;
    }
    Ok(())
}

/// Refuses a message that is meant for another cluster, shard or session.
fn check_destination(
    catalog: &ServedCatalog,
    peer: &Peer,
    envelope: &Envelope,
) -> Result<(), Refusal> {
    let cluster = catalog.identity().cluster;
    let is_accepted_client = peer.role != Role::Instance && envelope.cluster.accepts(cluster);
    if envelope.cluster != cluster && !is_accepted_client {
        let text = format!("this is cluster {cluster}, not {}", envelope.cluster);
        return refuse(RefusalReason::WrongCluster, text);
    }
    if envelope.shard != peer.shard {
        let text = format!("the connection is for content {}, not {}", peer.shard, envelope.shard);
        return refuse(RefusalReason::WrongShard, text);
    }
    if envelope.session != peer.session {
        return refuse(
            RefusalReason::UnexpectedMessage,
            "the message belongs to another session".to_owned(),
        );
    }
    Ok(())
}

/// Refuses an instance that knows a coordinator, configuration or epoch that the catalog does not.
fn check_not_ahead(
    catalog: &ServedCatalog,
    peer: &Peer,
    envelope: &Envelope,
) -> Result<(), Refusal> {
    let own = catalog.epoch_number();
    let advice = OUTDATED_CATALOG;
    if envelope.coordinator_epoch > own {
        let text = format!(
            "{} follows a coordinator of epoch {}, but this one has epoch {own}: {advice}",
            peer.instance, envelope.coordinator_epoch
        );
        return contradict(RefusalReason::StaleCoordinator, text);
    }

    let config = match catalog.config(peer.shard) {
        Some(config) => config,
        None if peer.shard == CATALOG => return Ok(()),
        // Its expansion was cancelled, and another one may use its number again.
        None => {
            return refuse(
                RefusalReason::WrongShard,
                format!("content {} was removed", peer.shard),
            );
        }
    };
    if envelope.version > config.version {
        let text = format!(
            "{} has configuration version {}, but the newest one recorded here is {}: {advice}",
            peer.instance, envelope.version.0, config.version.0
        );
        return contradict(RefusalReason::StaleVersion, text);
    }

    if envelope.epoch.number > config.epoch.number {
        let text = format!(
            "{} is in epoch {}, but the newest one recorded here is {}: {advice}",
            peer.instance, envelope.epoch, config.epoch
        );
        return contradict(RefusalReason::StaleEpoch, text);
    }

    if are_rival_epochs(envelope.epoch, config.epoch) {
        let text = format!(
            "{} is in epoch {}, but {} is recorded: two primaries share an epoch number",
            peer.instance, envelope.epoch, config.epoch
        );
        return contradict(RefusalReason::EpochConflict, text);
    }
    Ok(())
}

/// Returns whether two primaries have chosen the same epoch number.
///
/// No primary has epoch 0. The catalog records it without a nonce until the first primary of a
/// shard begins, whereas a log that was seeded from an archive has the hash of its history there.
pub(super) const fn are_rival_epochs(known: Epoch, recorded: Epoch) -> bool {
    known.number > 0 && known.number == recorded.number && known.nonce != recorded.nonce
}

pub(super) const fn refuse<T>(reason: RefusalReason, text: String) -> Result<T, Refusal> {
    Err(Refusal { reason, text, contradicts_catalog: false })
}

const fn contradict(reason: RefusalReason, text: String) -> Result<(), Refusal> {
    Err(Refusal { reason, text, contradicts_catalog: true })
}
