//! Switchover: a planned change of primary that loses nothing (S9).
//!
//! The primary stops accepting appends, and waits until its whole log is committed and the chosen
//! mirror has stored and applied it. The primary then persists the end of its epoch, and only
//! afterwards announces that it has stepped down. Finally the configuration store records the new
//! primary.
//!
//! Until the primary ends its epoch, it can abandon the switchover and resume. Afterwards it can
//! serve only in a new epoch. Once the step-down is announced, nothing is sealed, committed or
//! served in the old epoch, even after a restart.

use std::time::Duration;

use outrigger_net::{ConfigVersion, Envelope, Message, ShardConfig};
use outrigger_wal::{Epoch, InstanceId, Micros};

use super::ReplicaCore;
use super::event::{Action, Event};
use super::peers::{ConnectedPeer, Peer, Peers};
use super::phase::Phase;
use crate::rules::Rule;

/// LIMIT: the longest pause of writes, whatever the request allows.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Request for a switchover (S9), or for a forced step-down in favour of a replica that may lack
/// commits (S10).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SwitchoverRequest {
    /// The replica that takes over. For a switchover it must be a member.
    pub to: InstanceId,
    /// Maximum pause of writes, at most one minute. If the switchover takes longer, it is abandoned
    /// and the primary continues.
    pub max_pause: Duration,
    /// The epoch that is to end. No other epoch is affected.
    pub epoch: Epoch,
    /// The configuration version that the request is based on. If it is not the current one, the
    /// request is refused.
    pub version: ConfigVersion,
    /// Epoch of the coordinator that sends the request.
    pub coordinator_epoch: u64,
}

impl SwitchoverRequest {
    /// Builds a request from a message that a mirror has forwarded.
    pub(super) const fn from_mirror(
        envelope: &Envelope,
        to: InstanceId,
        timeout_millis: u64,
    ) -> Self {
        Self {
            to,
            max_pause: Duration::from_millis(timeout_millis),
            epoch: envelope.epoch,
            version: envelope.version,
            coordinator_epoch: envelope.coordinator_epoch,
        }
    }
}

/// Senders of the request. Each one gets an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Requesters {
    config_store: bool,
    mirror: bool,
}

impl Requesters {
    pub(super) const CONFIG_STORE: Self = Self { config_store: true, mirror: false };
    pub(super) const MIRROR: Self = Self { config_store: false, mirror: true };

    /// Returns the answer to a request that was refused or has failed. A refusal would end the
    /// stream of a mirror, so the mirror gets none. The original sender has a deadline.
    const fn failure(self, to: InstanceId, reason: String) -> Action {
        if self.config_store {
            Action::SwitchoverFailed { to, reason }
        } else {
            Action::Event(Event::Refused { text: reason })
        }
    }
}

/// Switchover that is under way.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Switchover {
    to: InstanceId,
    max_pause: Duration,
    requesters: Requesters,
    stage: SwitchoverStage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SwitchoverStage {
    /// No appends are accepted. At this time the switchover is abandoned.
    Frozen(Micros),
    /// The control file of this generation ends the epoch and is being written. There is no way
    /// back.
    SteppingDown(u64),
    /// The epoch has ended. If no replica has taken over by this time, this one proposes a new
    /// epoch.
    SteppedDown(Micros),
}

impl Switchover {
    pub(super) const fn to(&self) -> InstanceId {
        self.to
    }

    /// Returns whether the epoch has ended, or may have ended durably.
    pub(super) const fn has_stepped_down(&self) -> bool {
        !matches!(self.stage, SwitchoverStage::Frozen(_))
    }

    /// Returns when the switchover must be continued. The successor is asked for its progress every
    /// `notice_delay`.
    pub(super) fn deadline(&self, peers: &Peers, notice_delay: Duration) -> Option<Micros> {
        match self.stage {
            SwitchoverStage::Frozen(until) => {
                let successor = peers.get(self.to).and_then(Peer::connection);
                let asked_at = successor.map(ConnectedPeer::last_sent_at);
                Some(asked_at.map_or(until, |at| at.plus(notice_delay).min(until)))
            }
            SwitchoverStage::SteppingDown(_) => None,
            SwitchoverStage::SteppedDown(until) => Some(until),
        }
    }
}

#[cfg(feature = "model")]
impl Switchover {
    /// Lets the current deadline pass. Returns false if there is none, or if it has passed already.
    pub(super) fn expire(&mut self) -> bool {
        match &mut self.stage {
            SwitchoverStage::Frozen(until) | SwitchoverStage::SteppedDown(until) => {
                std::mem::replace(until, Micros(0)) > Micros(0)
            }
            SwitchoverStage::SteppingDown(_) => false,
        }
    }

    /// Returns everything that determines how the switchover continues.
    pub(super) fn fingerprint(&self, behind: impl Fn(u64) -> u64) -> (InstanceId, u8, u64) {
        let stage = match self.stage {
            SwitchoverStage::Frozen(until) => u64::from(until > Micros(0)),
            SwitchoverStage::SteppingDown(generation) => behind(generation).saturating_add(4),
            SwitchoverStage::SteppedDown(until) => 2 | u64::from(until > Micros(0)),
        };

        let requesters =
            u8::from(self.requesters.config_store) | u8::from(self.requesters.mirror) << 1;
        (self.to, requesters, stage)
    }
}

/// Why a replica refuses a switchover or a forced step-down.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepDownRefusal {
    #[error("the request comes from coordinator epoch {theirs}, but epoch {ours} is known here")]
    DeposedCoordinator { theirs: u64, ours: u64 },
    #[error(
        "the request is for epoch {} and configuration version {}, but epoch {epoch} and \
         version {} are current",
        request.epoch, request.version.0, version.0
    )]
    Outdated { request: SwitchoverRequest, epoch: Epoch, version: ConfigVersion },
    #[error("this replica is not the primary")]
    NotPrimary,
    #[error("this replica does not serve as primary")]
    NotServing,
    #[error("the primary does not stream to this replica")]
    NotFollowing,
    #[error("this replica is shutting down")]
    Closing,
    #[error("this replica is down and cannot persist a step-down")]
    Down,
    #[error("epoch {known} is already accepted here")]
    EpochSuperseded { known: Epoch },
    #[error("this replica is accepting another configuration; retry")]
    Reconfiguring,
    #[error("this replica is truncating its log; retry")]
    Truncating,
    #[error("this replica has not begun its epoch; retry")]
    EpochNotBegun,
    #[error("this replica is about to start a new epoch; retry")]
    ProposingEpoch,
    #[error("a switchover to instance {to} is already under way")]
    UnderWay { to: InstanceId },
    #[error("instance {to} is not an in-sync mirror")]
    SuccessorNotInSync { to: InstanceId },
    #[error("the primary does not stream to instance {to}")]
    SuccessorNotStreaming { to: InstanceId },
    #[error("instance {to} has lost log, and has not caught up yet")]
    SuccessorLostLog { to: InstanceId },
}

impl ReplicaCore {
    /// Returns whether this replica has ended its epoch in a switchover, and still waits for its
    /// successor.
    #[must_use]
    pub fn has_switched_over(&self) -> bool {
        self.phase.has_stepped_down()
    }

    /// Handles a request for a switchover, as the primary or as the mirror that is to take over.
    pub(super) fn on_switchover_request(
        &mut self,
        request: SwitchoverRequest,
        requesters: Requesters,
        out: &mut Vec<Action>,
    ) {
        let result = match &self.phase {
            Phase::Mirror(_) if request.to == self.instance() => {
                self.forward_switchover(request, out)
            }
            _ => self.begin_switchover(request, requesters, out),
        };
        if let Err(reason) = result {
            out.push(requesters.failure(request.to, reason.to_string()));
        }
    }

    /// Forwards a request to the primary.
    fn forward_switchover(
        &mut self,
        request: SwitchoverRequest,
        out: &mut Vec<Action>,
    ) -> Result<(), StepDownRefusal> {
        self.fence_coordinator(request)?;
        check_current(request, self.control.epoch, self.config.as_deref())?;
        let stream = self.phase.stream().filter(|stream| stream.is_following(self.control.epoch));
        let stream = stream.ok_or(StepDownRefusal::NotFollowing)?;
        let timeout_millis = u64::try_from(request.max_pause.as_millis()).unwrap_or(u64::MAX);
        stream.send(Message::Switchover { to: request.to, timeout_millis }, &mut self.output(out));
        Ok(())
    }

    /// S0: refuses requests of a deposed coordinator.
    pub(super) fn fence_coordinator(
        &mut self,
        request: SwitchoverRequest,
    ) -> Result<(), StepDownRefusal> {
        let theirs = request.coordinator_epoch;
        let ours = self.control.coordinator_epoch;
        if theirs < ours {
            self.counters.refusals = self.counters.refusals.saturating_add(1);
            return Err(StepDownRefusal::DeposedCoordinator { theirs, ours });
        }

        if theirs > ours {
            self.control.coordinator_epoch = theirs;
            self.control_writer.persist();
        }
        Ok(())
    }

    fn begin_switchover(
        &mut self,
        request: SwitchoverRequest,
        requesters: Requesters,
        out: &mut Vec<Action>,
    ) -> Result<(), StepDownRefusal> {
        self.fence_coordinator(request)?;
        if let Phase::Primary(primary) = &mut self.phase
            && let Some(switchover) = primary.switchover.as_mut()
            && switchover.to == request.to
            && primary.epoch == request.epoch
        {
            // A repeated request does not prolong the pause.
            switchover.requesters.config_store |= requesters.config_store;
            switchover.requesters.mirror |= requesters.mirror;
            if matches!(switchover.stage, SwitchoverStage::SteppedDown(_)) {
                self.announce_step_down(requesters, out);
            }
            return Ok(());
        }

        check_current(request, self.control.epoch, self.config.as_deref())?;
        if self.serving_epoch().is_none() {
            return Err(StepDownRefusal::NotServing);
        }
        if self.is_closing {
            return Err(StepDownRefusal::Closing);
        }

        check_successor(request.to, self.config.as_deref(), self.phase.peers())?;
        let max_pause = request.max_pause.min(MAX_PAUSE);
        if let Some(primary) = self.phase.primary_mut() {
            if let Some(active) = &primary.switchover {
                return Err(StepDownRefusal::UnderWay { to: active.to });
            }
            let stage = SwitchoverStage::Frozen(self.now.plus(max_pause));
            primary.switchover = Some(Switchover { to: request.to, max_pause, requesters, stage });
        }

        self.log.freeze();
        Ok(())
    }

    /// Continues a switchover as far as possible.
    pub(super) fn poll_switchover(&mut self, out: &mut Vec<Action>) {
        let Phase::Primary(primary) = &mut self.phase else { return };
        let Some(switchover) = primary.switchover.as_mut() else { return };
        let to = switchover.to;
        match switchover.stage {
            SwitchoverStage::Frozen(until) => {
                let peers = &primary.peers;
                let end = self.log.end();
                let is_committed = self.commit == end && self.log.appender().end() == end;
                if let Err(reason) = check_successor(to, self.config.as_deref(), Some(peers)) {
                    self.abort_switchover(reason.to_string(), out);
                } else if self.now >= until {
                    // This comes first: after a suspension of this process, nobody may wait for the
                    // switchover any more.
                    let reason = format!("instance {to} did not catch up in time");
                    self.abort_switchover(reason, out);
                } else if is_committed && peers.get(to).is_some_and(|peer| peer.has_applied(end)) {
                    self.persist_step_down(out);
                } else {
                    // Ask the mirror to report its applied LSN. Otherwise it would do so only with
                    // its next acknowledgement.
                    let delay = self.options.commit_notice_delay;
                    let mut output = self.output(out);
                    if let Some(connection) =
                        self.phase.peers_mut().and_then(|peers| peers.connected(to))
                    {
                        connection.notify_commit(delay, delay, &mut output);
                    }
                }
            }
            SwitchoverStage::SteppingDown(generation)
                if self.control_writer.is_persisted(generation) =>
            {
                let until = self.now.plus(switchover.max_pause.saturating_mul(2));
                switchover.stage = SwitchoverStage::SteppedDown(until);
                let requesters = switchover.requesters;
                let epoch = self.control.epoch;
                let at = self.log.end();
                out.push(Action::Event(Event::SwitchedOver { epoch, at, to }));
                self.announce_step_down(requesters, out);
            }
            SwitchoverStage::SteppedDown(until) if self.now >= until => {
                self.step_down("no replica took over after the switchover", out);
                self.propose_epoch_if_primary(out);
            }
            SwitchoverStage::SteppingDown(_) | SwitchoverStage::SteppedDown(_) => {}
        }
    }

    fn abort_switchover(&mut self, reason: String, out: &mut Vec<Action>) {
        let Some(primary) = self.phase.primary_mut() else { return };
        let Some(switchover) = primary.switchover.take() else { return };
        self.log.thaw();
        out.push(switchover.requesters.failure(switchover.to, reason));
    }

    fn persist_step_down(&mut self, out: &mut Vec<Action>) {
        let Phase::Primary(primary) = &mut self.phase else { return };
        let Some(switchover) = primary.switchover.as_mut() else { return };
        if !self.rules.enforces(Rule::S9StepDown) {
            // Seeded bug: the step-down is announced, but does not happen.
            let requesters = switchover.requesters;
            self.announce_step_down(requesters, out);
            self.abort_switchover("the primary continues to serve".to_owned(), out);
            return;
        }

        // ORDER: sealing stops before the epoch ends, and the end is durable before it is
        // announced.
        self.log.end_epoch();
        self.control.stepped_down_epoch = self.control.epoch;
        switchover.stage = SwitchoverStage::SteppingDown(self.control_writer.persist());
    }

    /// Tells these senders of the request that the epoch has ended.
    fn announce_step_down(&mut self, requesters: Requesters, out: &mut Vec<Action>) {
        let epoch = self.control.epoch;
        let at = self.log.end();
        if requesters.config_store {
            out.push(Action::SteppedDown { epoch, at });
        }

        if requesters.mirror
            && let Some(primary) = self.phase.primary()
            && let Some(switchover) = &primary.switchover
            && let Some(connection) = primary.peers.get(switchover.to).and_then(Peer::connection)
        {
            connection.send(Message::SteppedDown { epoch, at }, &mut self.output(out));
        }
    }
}

/// Refuses requests that are based on another epoch or configuration than the current ones.
fn check_current(
    request: SwitchoverRequest,
    epoch: Epoch,
    config: Option<&ShardConfig>,
) -> Result<(), StepDownRefusal> {
    let version = config.map_or(ConfigVersion::NONE, |config| config.version);
    if request.epoch != epoch || request.version != version {
        return Err(StepDownRefusal::Outdated { request, epoch, version });
    }
    Ok(())
}

/// Refuses a successor that is not an in-sync mirror, or to which the primary does not stream.
fn check_successor(
    to: InstanceId,
    config: Option<&ShardConfig>,
    peers: Option<&Peers>,
) -> Result<(), StepDownRefusal> {
    let is_member_mirror = match (config, peers) {
        (Some(config), Some(peers)) => {
            peers.others(config).any(|replica| replica.instance == to && replica.is_member)
        }
        _ => false,
    };
    if !is_member_mirror {
        return Err(StepDownRefusal::SuccessorNotInSync { to });
    }

    let peer = peers.and_then(|peers| peers.get(to));
    if !peer.is_some_and(Peer::is_streaming) {
        return Err(StepDownRefusal::SuccessorNotStreaming { to });
    }
    if !peer.is_some_and(Peer::is_intact) {
        return Err(StepDownRefusal::SuccessorLostLog { to });
    }
    Ok(())
}
