//! Paxos acceptor: the promised epoch and the newest accepted value of one voter.
//!
//! - It neither promises nor accepts anything below its promised epoch.
//! - An (epoch, version) pair identifies one value forever.
//! - A repeated request gets the same reply.
//! - A voter that lost its file must not vote again under its old id. [`Acceptor::create`] is
//!   therefore only for new clusters, and [`Acceptor::join`] only for new ids.
//!
//! [`VoterFile`](super::VoterFile) stores the state; [`PaxosProposer`](super::PaxosProposer) counts
//! majorities.

use bytes::Bytes;
use outrigger_net::CodecError;
use outrigger_net::internals::rpc::{Codec, Encoding};
use outrigger_wal::{ClusterId, DurableMark, Epoch};
use serde::{Deserialize, Serialize};

use super::list::VoterId;
use super::message::{PaxosReply, PaxosRequest, RejectReason, VoterReply, VoterRequest};
use super::value::RegisterValue;
use crate::rules::{Rule, Rules};

const CODEC: Codec = Codec { version: 1 };

/// The durable state of one voter.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Acceptor {
    cluster: ClusterId,
    id: VoterId,
    promised: Epoch,
    accepted: RegisterValue,
    commit: DurableMark,
    #[serde(skip_serializing_if = "Option::is_none")]
    removals_seen: Option<u64>,
}

impl Acceptor {
    /// Creates a voter of a new cluster, which holds the same first value as all others.
    ///
    /// Never call this for an existing cluster: the promises of a lost voter are unknown.
    ///
    /// # Errors
    /// Fails if the list has no such voter, or if the value's primary is not in sync.
    pub fn create(
        cluster: ClusterId,
        id: VoterId,
        first: RegisterValue,
    ) -> Result<Self, CodecError> {
        if first.voters.addresses(id).is_none() {
            return Err(CodecError::Malformed { what: "a voter is missing from its own list" });
        }
        Self::join(cluster, id, first)
    }

    /// Creates a voter that will join an existing list. `accepted` is what any of its voters has
    /// accepted. The voter has no influence before a majority records a list with its id.
    ///
    /// The id must be random. With the id of a lost voter, this one would break the promises of the
    /// other.
    ///
    /// # Errors
    /// Fails if the value's primary is not in sync.
    pub fn join(
        cluster: ClusterId,
        id: VoterId,
        accepted: RegisterValue,
    ) -> Result<Self, CodecError> {
        let promised = accepted.config.epoch;
        let commit = DurableMark::NONE;
        Self { cluster, id, promised, accepted, commit, removals_seen: None }.validated()
    }

    /// Marks a new voter as that of a node which adds itself to its group. `count` is the
    /// [count of removals](super::Removals::count) in a value that is already recorded.
    #[must_use]
    pub fn with_removals_seen(self, count: u64) -> Self {
        Self { removals_seen: Some(count), ..self }
    }

    /// Handles one request. Returns the changed state, if any, and the reply.
    /// [`Voter`](super::Voter) adds what depends on time.
    ///
    /// # Durability
    /// ORDER: a reply is a promise. Send it only after the returned state is durable.
    #[must_use]
    pub fn step(&self, request: &VoterRequest, rules: Rules) -> (Option<Self>, VoterReply) {
        let (next, reply) = match self.misdirection(request) {
            Some(text) => {
                let is_replaced = request.cluster == self.cluster;
                let newest = is_replaced.then(|| self.accepted.clone());
                (None, PaxosReply::Misdirected { text, newest })
            }
            None => match &request.request {
                PaxosRequest::Read | PaxosRequest::Watch { .. } => {
                    let newest = self.accepted.clone();
                    (None, PaxosReply::Current { promised: self.promised, newest })
                }
                PaxosRequest::Prepare { epoch } => self.prepare(*epoch),
                PaxosRequest::Accept { value } => self.accept(value, rules),
            },
        };

        if cfg!(debug_assertions) {
            let after = next.as_ref().unwrap_or(self);
            after.check_follows(self, rules);
            after.check_reply(self, &reply);
        }

        let reply = VoterReply {
            cluster: self.cluster,
            voter: self.id,
            op: request.op,
            primary_silence_millis: 0,
            missed_epoch: None,
            commit: self.commit,
            reply,
        };
        (next, reply)
    }

    /// Returns the state with what other voters have accepted and promised. A voter that was
    /// restored from a disk snapshot thereby regains what it has forgotten.
    ///
    /// Any voter may do this at any time: it equals the late arrival of the others' requests.
    #[must_use]
    pub fn caught_up(&self, others: &[Self], rules: Rules) -> Self {
        let others = others.iter().filter(|other| other.cluster == self.cluster);
        let mut state = self.clone();

        // ORDER: values come first, because a promise refuses the values below it.
        for other in others.clone() {
            if let (Some(next), _) = state.accept(&other.accepted, rules) {
                state = next;
            }
        }
        for other in others {
            if let (Some(next), _) = state.prepare(other.promised) {
                state = next;
            }
        }
        state
    }

    /// Returns the state with a higher commit LSN, if this one is higher.
    pub(super) fn with_commit(&self, commit: DurableMark) -> Option<Self> {
        (commit > self.commit).then(|| Self { commit, ..self.clone() })
    }

    /// Returns the addresses of the other voters that this one knows.
    pub fn other_voters(&self) -> impl Iterator<Item = &[String]> {
        let voters = &self.accepted.voters;
        voters.voter_ids().filter(|voter| *voter != self.id).filter_map(|id| voters.addresses(id))
    }

    /// Returns [`VoterReply::missed_epoch`] for a host that has worked under this epoch.
    #[must_use]
    pub fn missed_epoch(&self, followed: u64) -> Option<u64> {
        (followed > self.accepted.config.epoch.number).then_some(followed)
    }

    fn prepare(&self, epoch: Epoch) -> (Option<Self>, PaxosReply) {
        if let Some(reason) = self.reject_reason(epoch) {
            return (None, self.rejected(reason));
        }
        let newest = self.accepted.clone();
        let next = (epoch != self.promised).then(|| Self { promised: epoch, ..self.clone() });
        (next, PaxosReply::Promised { epoch, newest })
    }

    fn accept(&self, value: &RegisterValue, rules: Rules) -> (Option<Self>, PaxosReply) {
        let config = &value.config;
        let accepted = &self.accepted.config;
        if let Some(reason) = self.reject_reason(config.epoch) {
            let is_rule_off =
                reason == RejectReason::LowerEpoch && !rules.enforces(Rule::S8OldEpoch);
            if !is_rule_off {
                return (None, self.rejected(reason));
            }
        }

        if config.epoch == accepted.epoch {
            if config.version < accepted.version {
                return (None, self.rejected(RejectReason::LowerVersion));
            }
            let is_conflicting = config.version == accepted.version && *value != self.accepted;
            if is_conflicting && rules.enforces(Rule::S8OneOpen) {
                return (None, self.rejected(RejectReason::ConflictingValue));
            }
        }

        // Accepting implies promising. If this voter never saw the prepare request, a majority had
        // promised before the value was proposed.
        let promised =
            if config.epoch.number < self.promised.number { self.promised } else { config.epoch };
        let next = Self { promised, accepted: value.clone(), ..self.clone() };
        let reply = PaxosReply::Accepted { epoch: config.epoch, version: config.version };
        if next == *self { (None, reply) } else { (Some(next), reply) }
    }

    /// Returns why this epoch can no longer be promised or accepted.
    const fn reject_reason(&self, epoch: Epoch) -> Option<RejectReason> {
        if epoch.number < self.promised.number {
            Some(RejectReason::LowerEpoch)
        } else if epoch.number == self.promised.number && epoch.nonce != self.promised.nonce {
            Some(RejectReason::ForeignNonce)
        } else {
            None
        }
    }

    fn rejected(&self, reason: RejectReason) -> PaxosReply {
        PaxosReply::Rejected { reason, promised: self.promised, newest: self.accepted.clone() }
    }

    fn misdirection(&self, request: &VoterRequest) -> Option<String> {
        if request.cluster != self.cluster {
            let theirs = request.cluster;
            let ours = self.cluster;
            return Some(format!("this voter belongs to cluster {ours}, not to {theirs}"));
        }
        if request.voter != self.id {
            let theirs = request.voter;
            let ours = self.id;
            return Some(format!("this is voter {ours}, not voter {theirs}"));
        }
        None
    }

    /// Returns the same promise and value for the cluster that a copy of this voter joins. The
    /// commit LSN is dropped, because the catalog may have been copied earlier than this voter.
    pub(super) fn in_cluster(&self, cluster: ClusterId) -> Self {
        Self { cluster, commit: DurableMark::NONE, ..self.clone() }
    }

    /// Returns the voter's cluster.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the voter's id.
    #[must_use]
    pub const fn id(&self) -> VoterId {
        self.id
    }

    /// Returns the promised epoch; lower ones are rejected.
    #[must_use]
    pub const fn promised(&self) -> Epoch {
        self.promised
    }

    /// Returns the newest accepted value.
    #[must_use]
    pub const fn accepted(&self) -> &RegisterValue {
        &self.accepted
    }

    /// Returns the highest commit LSN that the voter has saved, with its epoch (S6).
    #[must_use]
    pub const fn commit(&self) -> DurableMark {
        self.commit
    }

    /// Returns what [`Self::with_removals_seen`] has set. Any other vote cannot add its node.
    #[must_use]
    pub const fn removals_seen(&self) -> Option<u64> {
        self.removals_seen
    }

    fn validated(self) -> Result<Self, CodecError> {
        let accepted = &self.accepted.config;
        if !accepted.is_member(accepted.primary) {
            return Err(CodecError::Malformed { what: "the primary is not in sync" });
        }
        if accepted.epoch.number > self.promised.number {
            return Err(CodecError::Malformed {
                what: "the accepted value is above the promised epoch",
            });
        }
        Ok(self)
    }
}

impl Encoding for Acceptor {
    fn encode(&self) -> Result<Bytes, CodecError> {
        CODEC.encode(self)
    }

    fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        CODEC.decode::<Self>(bytes)?.validated()
    }
}
