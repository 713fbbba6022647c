//! How an agent leaves one generation of its cluster and enters the next (S11).
//!
//! A survivor is fenced by the forced recovery, and enters with the first orders of the new
//! generation. Any other agent stands down as soon as it hears of that generation, until it is
//! readmitted.

use outrigger_replica::internals::generation::{Fence, GenerationOutcome, GenerationState};
use outrigger_replica::internals::voters::Acceptor;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::ClusterId;

use super::{Agent, AgentAction, AgentResponse, AgentState, StopReason, deny};
use crate::catalog::tables::{Dbid, DesiredState};
use crate::placement::CATALOG;

/// The run number of an instance that has had no order in this generation.
pub(super) const NO_ORDER: u64 = 0;
/// One of several voters asks no further hosts than this, because all of a large cluster start at
/// once.
const MAX_PEERS_TO_ASK: usize = 16;

impl AgentState {
    /// Returns whether this vote is of the agent's generation. Any other one is never used again.
    #[must_use]
    pub fn owns_vote(&self, vote: &Acceptor) -> bool {
        vote.cluster() == self.cluster()
    }

    /// Returns whether the agent may answer a candidate with this vote.
    #[must_use]
    pub fn may_vote(&self, vote: &Acceptor) -> bool {
        self.owns_vote(vote) && self.generation_state.is_active()
    }

    /// Returns the addresses of the agents that this one asks before its first vote: the other
    /// voters, and further hosts, because all survivors may be among those. The only voter asks all.
    #[must_use]
    pub fn peers_to_ask(&self, vote: &Acceptor) -> Vec<Vec<String>> {
        let mut peers_to_ask: Vec<_> = vote.other_voters().map(Vec::from).collect();
        let limit = if peers_to_ask.is_empty() { usize::MAX } else { MAX_PEERS_TO_ASK };

        let backup = self
            .catalog_backup
            .as_ref()
            .and_then(|stored| stored.decode().ok())
            .unwrap_or_default();
        for host in backup.rows.hosts.into_values().filter(|host| host.name != self.host) {
            if peers_to_ask.len() < limit && !peers_to_ask.contains(&host.agent_addresses) {
                peers_to_ask.push(host.agent_addresses);
            }
        }
        peers_to_ask
    }
}

impl Agent {
    /// Keeps a host with the only vote from starting any process until it hears from all other
    /// hosts, or an administrator starts its coordinator. Call it before [`Self::start`].
    ///
    /// Such a host needs nobody's consent to serve, although a generation may have been started
    /// while it was off. What it has last recorded about the others proves nothing, because they may
    /// have returned since. A process that still runs shows that only the agent has restarted.
    pub fn require_generation_check(&mut self, vote: &Acceptor, is_running: impl Fn(Dbid) -> bool) {
        let has_only_vote = self.state.may_vote(vote) && vote.other_voters().next().is_none();
        let must_wait = has_only_vote && !self.state.specs.keys().copied().any(is_running);
        self.awaited_peers = if must_wait { self.state.peers_to_ask(vote).len() } else { 0 };
    }

    /// Returns whether the agent starts nothing before its peers have reported their generations.
    /// The driver keeps asking them meanwhile.
    #[must_use]
    pub const fn awaits_generation_check(&self) -> bool {
        self.awaited_peers > 0 && self.state.generation_state.is_active()
    }

    pub(super) fn on_peer_generations(
        &mut self,
        generation_states: &[GenerationState],
        out: &mut Vec<AgentAction>,
    ) {
        for generation_state in generation_states {
            self.hear_of(generation_state.latest_started(), out);
        }

        // Any silent host may have taken over, and those that answer may have been lost with this
        // one. A host that was reinstalled knows nothing, and a fenced one is about to take over.
        let own = self.state.cluster();
        let vouching = generation_states.iter().filter(|other| {
            other.generation().is_same_cluster(own)
                && other.last_fence().is_none_or(|fence| !fence.generation.is_later_than(own))
        });
        if vouching.count() >= self.awaited_peers {
            self.awaited_peers = 0;
        }
    }

    /// Records a fence. The answer follows when all processes have exited and the logs are read.
    pub(super) fn fence(&mut self, op: u64, fence: Fence, out: &mut Vec<AgentAction>) {
        if let Err(error) = self.state.generation_state.fence(fence, self.rules) {
            return deny(op, error.to_string(), out);
        }

        self.fence_requests.push_back(op);
        self.on_generation_state_changed(out);
    }

    pub(super) fn finish_fence(&mut self, op: u64) {
        if self.fence_requests.front() == Some(&op) {
            self.fence_requests.pop_front();
            self.is_fencing = false;
        }
    }

    /// Stops all processes, and then serves the next request for a fence.
    pub(super) fn stand_down(&mut self, out: &mut Vec<AgentAction>) {
        for (dbid, local) in &mut self.processes {
            if local.process.is_running() && local.stop.is_none() {
                local.stop = Some(StopReason::Specification);
                out.push(AgentAction::Stop { dbid: *dbid });
            }
        }

        // ORDER: a log is read only after its process has exited, so that it acknowledges no more.
        let skips_wait =
            self.state.generation_state.allows_replicas(self.rules) && !self.is_fencing;
        if (self.is_at_rest() || skips_wait)
            && let Some(&op) = self.fence_requests.front()
        {
            self.is_fencing = true;
            let fenced = Some(self.state.generation_state.clone());
            out.push(AgentAction::InspectDataDirs { op, specs: self.specs(), fenced });
        }
    }

    /// Handles orders of a generation that may be another one than the agent's. If it enters that
    /// generation, the caller saves the state together with the orders.
    pub(super) fn observe_generation(&mut self, started: ClusterId, out: &mut Vec<AgentAction>) {
        let mut generation_state = self.state.generation_state.clone();
        if generation_state.observe_generation(started) == GenerationOutcome::Entered
            && self.is_at_rest()
        {
            self.state.generation_state = generation_state;
            self.forget_old_generation(out);
        } else {
            self.hear_of(started, out);
        }
    }

    /// Stands down for good if a generation was started without this host.
    fn hear_of(&mut self, started: ClusterId, out: &mut Vec<AgentAction>) {
        let mut generation_state = self.state.generation_state.clone();
        if generation_state.observe_generation(started) == GenerationOutcome::Superseded
            && generation_state != self.state.generation_state
        {
            self.state.generation_state = generation_state;
            self.on_generation_state_changed(out);
        }
    }

    pub(super) fn readmit(&mut self, op: u64, cluster: ClusterId, out: &mut Vec<AgentAction>) {
        if self.is_at_rest() && self.state.generation_state.readmit(cluster) {
            self.forget_old_generation(out);
        }

        match self.check_generation(cluster) {
            Ok(()) => self.respond_when_saved(op, AgentResponse::Accepted { number: None }, out),
            Err(denial) => deny(op, denial, out),
        }
    }

    /// Checks that the agent works in the generation `cluster`.
    pub(super) fn check_generation(&self, cluster: ClusterId) -> Result<(), Denial> {
        let own = self.state.cluster();
        let started = self.state.generation_state.latest_started();
        if started.is_later_than(cluster) {
            let text = format!("generation {cluster} was replaced by {started}");
            return Err(Denial { reason: DenialReason::StaleEpoch, text });
        }

        self.check_active()?;
        if cluster != own {
            return Err(format!("this agent is of generation {own}, not {cluster}").into());
        }
        Ok(())
    }

    pub(super) fn check_active(&self) -> Result<(), Denial> {
        let generation_state = &self.state.generation_state;
        let started = generation_state.latest_started();
        let fence =
            generation_state.last_fence().filter(|fence| fence.generation.is_later_than(started));

        if let Some(fence) = fence {
            let text = format!(
                "this host is fenced for generation {} by an unfinished forced recovery; repeat \
                 `outrigger standby activate --lost`",
                fence.generation
            );
            Err(Denial { reason: DenialReason::Fenced, text })
        } else if generation_state.is_active() {
            Ok(())
        } else {
            let text = format!(
                "this host was lost when generation {started} was started, and runs nothing until \
                 `outrigger recover`"
            );
            Err(Denial { reason: DenialReason::Superseded, text })
        }
    }

    /// Returns whether nothing runs, starts, or reads the data directories.
    fn is_at_rest(&self) -> bool {
        !self.is_fencing
            && self.processes.values().all(|local| !local.busy && !local.process.is_running())
    }

    fn on_generation_state_changed(&mut self, out: &mut Vec<AgentAction>) {
        self.revision = self.revision.saturating_add(1);
        self.save(out);
    }

    /// Drops the orders of the old generation, whose numbers mean nothing in the new one. The
    /// places of the replicas stay known, in case another forced recovery follows before the next
    /// orders.
    fn forget_old_generation(&mut self, out: &mut Vec<AgentAction>) {
        let state = &mut self.state;
        state.specs.retain(|_, spec| spec.shard != CATALOG);
        for spec in state.specs.values_mut() {
            spec.desired_state = DesiredState::Down;
            spec.run = NO_ORDER;
        }

        state.done = state.specs.keys().map(|dbid| (*dbid, NO_ORDER)).collect();
        state.coordinator_epoch = 0;
        if let Some(stored) = &mut state.catalog_backup {
            stored.coordinator_epoch = 0;
            stored.number = 0;
        }

        self.processes.clear();
        self.revision = self.revision.saturating_add(1);
        for op in std::mem::take(&mut self.fence_requests) {
            deny(op, "the generation was started meanwhile", out);
        }
    }
}
