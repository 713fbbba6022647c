//! Inputs, actions, events and options of the [`QuorumClient`](super::QuorumClient).

use std::time::Duration;

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_wal::{Epoch, InstanceId};

use super::list::{VoterChange, VoterId, VoterList};
use super::message::{VoterReply, VoterRequest};
use super::removals::NodeId;
use crate::config::Denial;
use crate::config::register::{DurableReport, Initiator};

/// Timing of a [`QuorumClient`](super::QuorumClient).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct QuorumOptions {
    /// Time after which a request is resent to voters that have not replied; default 200 ms.
    pub resend_interval: Duration,
    /// Time to wait for a majority; default 3 s. After it, an activation fails, whereas a primary
    /// that asks for a new epoch reports the missing voters and keeps asking.
    ///
    /// If the time runs out while voters are saving, their disks may be slow, so the next round
    /// gets twice as long, up to eight times this value. An operator's activation gets no such
    /// extension.
    pub quorum_timeout: Duration,
    /// Interval at which a coordinator asks the voters whether it was deposed, and tells them its
    /// commit LSN; default 1 s.
    pub watch_interval: Duration,
    /// Delay before a preempted candidate tries again, to which a random delay of up to the same
    /// length is added; default 50 ms.
    pub back_off: Duration,
    /// Maximum attempts of an activation against a competing candidate; default 5.
    pub max_attempts: u32,
    /// Silence of a primary after which an in-sync replica takes over by itself, if a majority of
    /// the voters does not hear the primary either; default `None`: only an operator activates a
    /// replica.
    pub takeover: Option<Duration>,
    /// Whether a primary that cannot work gives way, and mirrors take over in the order of their
    /// progress, as the nodes of a group do. It needs `takeover`; default `false`.
    pub is_group: bool,
}

impl QuorumOptions {
    outrigger_wal::setters! {
        with_resend_interval(resend_interval: Duration);
        with_quorum_timeout(quorum_timeout: Duration);
        with_watch_interval(watch_interval: Duration);
        with_back_off(back_off: Duration);
        with_max_attempts(max_attempts: u32);
        with_takeover(takeover: Option<Duration>);
        with_group(is_group: bool);
    }
}

impl Default for QuorumOptions {
    fn default() -> Self {
        Self {
            resend_interval: Duration::from_millis(200),
            quorum_timeout: Duration::from_secs(3),
            watch_interval: Duration::from_secs(1),
            back_off: Duration::from_millis(50),
            max_attempts: 5,
            takeover: None,
            is_group: false,
        }
    }
}

/// Input of a [`QuorumClient`](super::QuorumClient).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// The process's own replica asks for the recorded configuration.
    Read,
    /// The process's own replica, or an operator, proposes a change. A higher epoch is a start
    /// (S5); the same epoch is a change within it (S2, S4).
    Swap {
        /// The version to replace.
        seen: ConfigVersion,
        /// The whole configuration as it shall be afterwards.
        new: ShardConfig,
        /// The proposer.
        by: Initiator,
    },
    /// Changes the list of voters, if this process's replica is the primary. The result shows in
    /// [`QuorumClient::recorded_voters`](super::QuorumClient::recorded_voters).
    ChangeVoters(VoterChange),
    /// Notes in that list that the removal of the node with these ids has begun (S14).
    NoteRemoval(Vec<NodeId>),
    /// The voters to ask first, unless newer ones are known.
    Voters(VoterList),
    /// A catalog replica reports its durable LSN (S6).
    Report(DurableReport),
    /// An operator makes this process the coordinator.
    Activate {
        /// Request id, echoed in the result.
        op: u64,
    },
    /// How long the process's own replica has not heard its primary; `None` if it has no other
    /// primary.
    PrimarySilence(Option<Duration>),
    /// The primary has ended its epoch in favour of the process's own replica (S9).
    PrimarySteppedDown,
    /// A voter has replied.
    Reply(VoterReply),
    /// A voter cannot be reached at the moment.
    Unreachable(VoterId),
    /// The time of [`QuorumClient::deadline`](super::QuorumClient::deadline) has come.
    Tick,
}

/// Action that a [`QuorumClient`](super::QuorumClient) requests from its driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send this request to the voter that it names.
    Send(VoterRequest),
    /// Tell the process's own replica that this configuration is recorded.
    Recorded {
        /// The recorded configuration; its epoch is the coordinator's.
        config: ShardConfig,
    },
    /// Tell the process's own replica to step down in this epoch, if it has not done so, and close
    /// the connections to the voters, so that they need not wait for a silence.
    StepDown(Epoch),
    /// The activation is recorded.
    Activated {
        /// The `op` of the [`Input::Activate`] that this answers.
        op: u64,
        /// The configuration that a majority of the voters has accepted.
        config: ShardConfig,
        /// The message for the operator.
        text: String,
    },
    /// The activation was refused or timed out.
    Denied {
        /// The `op` of the [`Input::Activate`] that this answers.
        op: u64,
        /// The reason, and what to do next.
        denial: Denial,
    },
    /// Write this event to the log.
    Event(Event),
}

/// Event for the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// This client has recorded a configuration.
    Recorded {
        /// The version that a majority of the voters has accepted.
        version: ConfigVersion,
        /// The epoch of that configuration.
        epoch: Epoch,
    },
    /// No majority replies, so nothing can start or change. The client keeps asking.
    NoMajority {
        /// Number of voters that replied.
        answered: usize,
        /// Number of voters in the list.
        voters: usize,
        /// The voters that have not replied.
        missing: Vec<VoterId>,
    },
    /// The voters that reply do not know the epoch of a coordinator that a host has worked under.
    /// Their values are out of date, so no epoch can be recorded. The client keeps asking.
    OutdatedVoters {
        /// The situation, with the next step.
        text: String,
    },
    /// A voter has promised a higher or foreign epoch. This process takes a new epoch if it is
    /// still the primary.
    Preempted {
        /// The epoch that the voter has promised.
        by: Epoch,
    },
    /// This replica takes over, because a majority of the voters does not hear the primary.
    TakeoverStarted {
        /// The silent primary.
        from: InstanceId,
    },
    /// This replica tried to take over, but was refused or found no majority.
    TakeoverFailed {
        /// The explanation, for an administrator.
        text: String,
        /// Whether a rival has preempted it, for the first time since a primary last began to
        /// serve. That is normal in an election.
        is_first_race: bool,
    },
    /// Another instance is the coordinator.
    Deposed {
        /// The current coordinator.
        primary: InstanceId,
        /// The situation, with the next step.
        text: String,
    },
    /// This instance has no replica of the catalog.
    NotAReplica {
        /// The next step.
        text: String,
    },
    /// The process's own replica does not become the primary, because it lacks commits (S6).
    RolledBack {
        /// The reason, and what to do.
        text: String,
    },
    /// A change was refused.
    Refused {
        /// The explanation, for an administrator.
        text: String,
    },
    /// A voter refused a request that was not meant for it.
    Misdirected {
        /// The voter that the reply names as its sender.
        voter: VoterId,
        /// The mismatch.
        text: String,
    },
    /// A change is pending, and no majority has accepted it yet.
    Undecided,
}
