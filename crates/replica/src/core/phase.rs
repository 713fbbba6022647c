//! Phases of a replica and the state of each.
//!
//! [`ReplicaCore`](super::ReplicaCore) accesses the fields of a phase directly. Components within a
//! phase, such as [`Peers`] and [`PrimaryStream`], keep their fields private.

use outrigger_net::ShardConfig;
use outrigger_wal::{Epoch, InstanceId, Lsn, Micros};

use super::event::LinkId;
use super::forced_step_down::ForcedStepDown;
use super::levels::LevelProgress;
use super::options::CoreOptions;
use super::peers::Peers;
use super::primary_stream::PrimaryStream;
use super::read_index::ReadIndex;
use super::switchover::Switchover;

/// Role of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Role {
    /// No configuration is known yet, or this replica is not part of it.
    Waiting,
    /// It follows a primary.
    Mirror,
    /// It is becoming primary.
    Promoting,
    /// The replica appends to the log in its own epoch, and streams it to the others.
    Primary,
    /// It failed permanently or was closed.
    Down,
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) enum Phase {
    /// No configuration is known yet, or this replica is not part of it.
    Waiting,
    /// It follows a primary or waits for one to connect.
    Mirror(MirrorState),
    /// A restarted primary has proposed a new epoch (S5).
    ProposingEpoch(ShardConfig),
    /// An epoch is recorded for it, and it looks for the best log among the members (S5).
    Electing(Election),
    Primary(PrimaryState),
    /// It failed permanently.
    Failed,
    /// It was closed in order.
    Closed,
}

impl Phase {
    pub(super) const fn role(&self) -> Role {
        match self {
            Self::Waiting => Role::Waiting,
            Self::Mirror(_) => Role::Mirror,
            Self::ProposingEpoch(_) | Self::Electing(_) => Role::Promoting,
            Self::Primary(_) => Role::Primary,
            Self::Failed | Self::Closed => Role::Down,
        }
    }

    /// Returns this phase, and leaves that of a mirror without a primary in its place.
    pub(super) fn take(&mut self) -> Self {
        std::mem::replace(self, Self::Mirror(MirrorState::default()))
    }

    pub(super) const fn is_down(&self) -> bool {
        matches!(self, Self::Failed | Self::Closed)
    }

    pub(super) const fn primary(&self) -> Option<&PrimaryState> {
        if let Self::Primary(primary) = self { Some(primary) } else { None }
    }

    pub(super) const fn primary_mut(&mut self) -> Option<&mut PrimaryState> {
        if let Self::Primary(primary) = self { Some(primary) } else { None }
    }

    /// Returns whether this replica is primary and its epoch has ended, or may have ended durably
    /// (S9).
    pub(super) fn has_stepped_down(&self) -> bool {
        self.primary().is_some_and(PrimaryState::has_stepped_down)
    }

    /// Returns the state of the primary, if it is primary in this epoch.
    pub(super) fn primary_in(&mut self, epoch: Epoch) -> Option<&mut PrimaryState> {
        self.primary_mut().filter(|primary| primary.epoch == epoch)
    }

    /// Returns the other replicas, if this one is primary or is about to become it.
    pub(super) const fn peers(&self) -> Option<&Peers> {
        match self {
            Self::Electing(election) => Some(&election.peers),
            Self::Primary(primary) => Some(&primary.peers),
            _ => None,
        }
    }

    pub(super) const fn peers_mut(&mut self) -> Option<&mut Peers> {
        match self {
            Self::Electing(election) => Some(&mut election.peers),
            Self::Primary(primary) => Some(&mut primary.peers),
            _ => None,
        }
    }

    pub(super) fn into_peers(self) -> Option<Peers> {
        match self {
            Self::Electing(election) => Some(election.peers),
            Self::Primary(primary) => Some(primary.peers),
            _ => None,
        }
    }

    /// Returns the stream from the primary, if this replica is a mirror and has one.
    pub(super) const fn stream(&self) -> Option<&PrimaryStream> {
        if let Self::Mirror(mirror) = self { mirror.stream.as_ref() } else { None }
    }

    pub(super) const fn stream_mut(&mut self) -> Option<&mut PrimaryStream> {
        if let Self::Mirror(mirror) = self { mirror.stream.as_mut() } else { None }
    }

    /// Returns the stream from the primary, if it uses this connection.
    pub(super) fn stream_on(&mut self, link: LinkId) -> Option<&mut PrimaryStream> {
        self.stream_mut().filter(|stream| stream.link() == link)
    }

    /// Returns when a connection, a change of the recorded set or a step-down must be continued.
    pub(super) fn deadline(
        &self,
        now: Micros,
        config: Option<&ShardConfig>,
        options: &CoreOptions,
    ) -> Option<Micros> {
        match self {
            Self::Mirror(mirror) => mirror.forced_step_down.as_ref().map(ForcedStepDown::deadline),
            Self::Electing(election) => {
                let has_stepped_down = false;
                election.peers.deadline(now, config, options, has_stepped_down)
            }
            Self::Primary(primary) => {
                let peers = &primary.peers;
                let has_stepped_down = primary.has_stepped_down();
                let connections = peers.deadline(now, config, options, has_stepped_down);
                let switchover = primary
                    .switchover
                    .as_ref()
                    .and_then(|switchover| switchover.deadline(peers, options.commit_notice_delay));
                [connections, switchover].into_iter().flatten().min()
            }
            _ => None,
        }
    }

    pub(super) const fn take_stream(&mut self) -> Option<PrimaryStream> {
        if let Self::Mirror(mirror) = self { mirror.stream.take() } else { None }
    }
}

#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct MirrorState {
    pub(super) stream: Option<PrimaryStream>,
    /// Set after an administrator forced this primary to step down (S10).
    pub(super) forced_step_down: Option<ForcedStepDown>,
}

/// State of a candidate: its epoch is recorded, and has not begun.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Election {
    pub(super) epoch: Epoch,
    /// Generation of the control file that holds the epoch.
    pub(super) generation: u64,
    pub(super) peers: Peers,
    /// The tail that is fetched from another replica.
    pub(super) adoption: Option<TailAdoption>,
    pub(super) origin: Origin,
}

/// What a candidate was before. That decides about grace periods and counters, not about safety.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Origin {
    Mirror,
    /// It was the recorded primary, and has proposed the epoch itself.
    Primary,
}

/// Log tail that a candidate takes over from another replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct TailAdoption {
    pub(super) from: InstanceId,
    pub(super) link: LinkId,
    pub(super) end: Lsn,
    /// Set while the local log has yet to be truncated where it diverges from that tail.
    pub(super) truncation: Option<MarkedTruncation>,
    /// The end of the part that was requested last.
    pub(super) requested_to: Option<Lsn>,
}

/// A truncation that may begin once its mark is durable (S7).
#[derive(Clone, Copy, Debug)]
pub(super) struct MarkedTruncation {
    pub(super) to: Lsn,
    /// Generation of the control file that holds the mark.
    pub(super) generation: u64,
}

#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct PrimaryState {
    pub(super) epoch: Epoch,
    /// End of the epoch's first block.
    pub(super) first_block_end: Lsn,
    /// Generation of the control file that lists the epoch. Nothing is served before it is durable.
    /// Acknowledged records are then known to belong to this epoch even if the epoch's first block
    /// becomes corrupt.
    pub(super) generation: u64,
    pub(super) peers: Peers,
    pub(super) has_announced_serving: bool,
    /// A switchover that is under way (S9).
    pub(super) switchover: Option<Switchover>,
    pub(super) levels: LevelProgress,
    pub(super) read_index: ReadIndex,
}

impl PrimaryState {
    fn has_stepped_down(&self) -> bool {
        self.switchover.as_ref().is_some_and(Switchover::has_stepped_down)
    }
}
