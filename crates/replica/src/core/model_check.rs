//! Hooks for the model checker: independent clones, timers on demand, and fingerprints.
//!
//! The model checker has no clock: it passes the same time to every step, and fires timers
//! explicitly. It also controls the random numbers, so that two paths to the same state draw the
//! same values.
//!
//! Replicas with equal fingerprints behave alike from then on, if their disks and connection ids
//! agree as well. Shipped builds do not contain this module.

use std::hash::{Hash, Hasher};

use outrigger_net::SessionId;
use outrigger_wal::Micros;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ReplicaCore;
use super::event::LinkId;
use super::peers::Peers;
use super::phase::{Election, Phase};
use super::switchover::Switchover;

/// Timer that a model can let expire.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Timer {
    /// The next attempt to dial a replica.
    Redial,
    /// The grace period of a disconnected replica (S2).
    Grace,
    /// The next repetition of a request to the configuration store.
    RetryConfig,
    /// The next report of the durable LSN.
    Report,
    /// The deadline of a switchover, or of the successor's takeover (S9).
    Switchover,
}

/// A time that lies in the past of every model.
pub(super) const EXPIRED: Micros = Micros(0);

impl ReplicaCore {
    /// Returns an independent replica in the same state.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let mut duplicate = self.clone();
        duplicate.log.detach();
        duplicate
    }

    /// Restarts the random numbers. Each pair of `seed` and `stream` gives a sequence of its own.
    pub fn set_random_state(&mut self, seed: u64, stream: u64) {
        self.random = Self::generator(seed, stream);
    }

    /// Returns the first number drawn after [`ReplicaCore::set_random_state`] with these arguments.
    /// A stream session id would be its upper half.
    #[must_use]
    pub fn random_after(seed: u64, stream: u64) -> u128 {
        Self::generator(seed, stream).u128(..)
    }

    fn generator(seed: u64, stream: u64) -> fastrand::Rng {
        fastrand::Rng::with_seed(xxh3_64_with_seed(&stream.to_le_bytes(), seed))
    }

    /// Forgets closed connections. No message may arrive on them any more.
    pub fn forget_closed_links(&mut self) {
        self.links.forget_closed();
    }

    /// Lets a timer expire. Returns false if nothing waits for it.
    pub fn expire_timer(&mut self, timer: Timer) -> bool {
        match timer {
            Timer::Redial => {
                self.phase.peers_mut().is_some_and(|peers| peers.expire_redials(self.now))
            }
            Timer::Grace => {
                let config = self.config.as_deref();
                self.phase.peers_mut().is_some_and(|peers| peers.expire_grace(config))
            }
            Timer::RetryConfig => {
                let is_waiting = matches!(self.phase, Phase::Waiting | Phase::ProposingEpoch(_));
                if !is_waiting {
                    return self.phase.peers_mut().is_some_and(Peers::expire_change);
                }

                let is_due = self.config_requested_at > Some(EXPIRED);
                if is_due {
                    self.config_requested_at = Some(EXPIRED);
                }
                is_due
            }
            Timer::Report => {
                self.reported_at = EXPIRED;
                true
            }
            Timer::Switchover => self
                .phase
                .primary_mut()
                .and_then(|primary| primary.switchover.as_mut())
                .is_some_and(Switchover::expire),
        }
    }

    /// Appends the ids of all open stream sessions to `into`.
    pub fn sessions(&self, into: &mut Vec<SessionId>) {
        if let Some(stream) = self.phase.stream() {
            into.push(stream.session());
        }
        if let Some(peers) = self.phase.peers() {
            into.extend(peers.sessions());
        }
    }

    /// Classifies a connection: 1 for a mirror that is being dialled, 2 for a connected mirror, 3
    /// for the primary, 0 for an unknown one.
    #[must_use]
    pub fn link_kind(&self, link: LinkId) -> u8 {
        if self.phase.stream().is_some_and(|stream| stream.link() == link) {
            return 3;
        }
        self.phase.peers().map_or(0, |peers| peers.link_kind(link))
    }

    /// Returns whether this primary has not tried yet to reach the one that it deposed.
    #[must_use]
    pub fn is_dialling_deposed_replica(&self) -> bool {
        self.phase.peers().is_some_and(Peers::is_dialling_deposed)
    }

    /// Hashes everything that determines the further behaviour.
    pub fn fingerprint<H: Hasher>(&self, into: &mut H) {
        self.control_fingerprint(into);
        self.control_writer.fingerprint(into);
        self.log.fingerprint(into);
        self.truncating_for.hash(into);
        (self.commit, self.primary_marks, self.checkpointed).hash(into);
        self.apply_queue.applied().hash(into);
        self.config.hash(into);

        for (generation, config) in &self.pending_configs {
            (self.generations_behind(*generation), config).hash(into);
        }

        (
            self.pending_configs.len(),
            self.config_requested_at > Some(EXPIRED),
            self.reported_at > EXPIRED,
        )
            .hash(into);

        (self.history, self.is_log_compared, self.is_closing).hash(into);
        self.phase_fingerprint(into);
    }

    /// Returns how many generations of the control file must be written until this one is durable.
    const fn generations_behind(&self, generation: u64) -> u64 {
        self.control_writer.generations_behind(generation)
    }

    /// Omits the log that other replicas still need, because a model recycles none.
    fn control_fingerprint<H: Hasher>(&self, into: &mut H) {
        let control = &self.control;
        (control.epoch, control.stepped_down_epoch, control.coordinator_epoch, control.version)
            .hash(into);
        (control.durable, control.commit, control.has_joined, control.is_lost).hash(into);
        control
            .truncation
            .map(|truncation| (truncation.to, truncation.hash.map(|hash| hash.0)))
            .hash(into);

        for entry in &control.epochs {
            (entry.epoch, entry.start).hash(into);
        }
    }

    fn phase_fingerprint<H: Hasher>(&self, into: &mut H) {
        let behind = |generation| self.generations_behind(generation);

        std::mem::discriminant(&self.phase).hash(into);
        match &self.phase {
            Phase::Waiting | Phase::Failed | Phase::Closed => {}
            Phase::Mirror(mirror) => {
                if let Some(stream) = &mirror.stream {
                    stream.fingerprint(behind, into);
                }
            }
            Phase::ProposingEpoch(config) => config.hash(into),
            Phase::Electing(election) => self.election_fingerprint(election, into),
            Phase::Primary(primary) => {
                (primary.epoch, primary.first_block_end, behind(primary.generation)).hash(into);

                primary.peers.fingerprint(into);
                let switchover = primary.switchover.as_ref();
                switchover.map(|switchover| switchover.fingerprint(behind)).hash(into);
            }
        }
    }

    fn election_fingerprint<H: Hasher>(&self, election: &Election, into: &mut H) {
        (election.epoch, self.generations_behind(election.generation), election.origin).hash(into);
        election.peers.fingerprint(into);
        if let Some(adoption) = &election.adoption {
            let truncation = adoption
                .truncation
                .map(|marked| (marked.to, self.generations_behind(marked.generation)));
            let link = election.peers.get(adoption.from).and_then(|peer| peer.link());
            let is_connected = link == Some(adoption.link);
            (adoption.from, is_connected, adoption.end, truncation, adoption.requested_to)
                .hash(into);
        }
    }
}
