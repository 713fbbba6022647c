//! How an agent leaves one generation of its cluster and enters the next (S11).
//!
//! A forced recovery starts a new generation from the hosts that have survived. What happens to an
//! agent depends on whether it was among them:
//!
//! - A survivor is fenced: it stops its processes, and then reports their logs. It enters the new
//!   generation when that generation's first orders arrive.
//! - Any other agent stands down as soon as it hears of the new generation: it stops its processes,
//!   and runs nothing until the coordinator readmits it.
//!
//! A host that was switched off has heard nothing. So an agent with a vote asks its peers for their
//! generations when it starts, which is the *generation check*.

use outrigger_replica::internals::generation::{Fence, GenerationOutcome, GenerationState};
use outrigger_replica::internals::voters::Acceptor;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::ClusterId;

use super::processes::LocalProcess;
use super::{Agent, AgentAction, AgentResponse, AgentState, NO_ORDER, deny};
use crate::catalog::tables::{Dbid, DesiredState};
use crate::placement::CATALOG;

/// How many hosts an agent asks if it is one of several voters. The limit matters because all hosts
/// of a large cluster may start at once.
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

    /// Returns the addresses of the agents that this one asks before its first vote.
    ///
    /// These are the other voters and some further hosts, because the survivors of a forced
    /// recovery need not include a voter. The only voter asks all hosts.
    #[must_use]
    pub fn peers_to_ask(&self, vote: &Acceptor) -> Vec<Vec<String>> {
        let mut peers_to_ask: Vec<_> = vote.other_voters().map(Vec::from).collect();
        let limit = if peers_to_ask.is_empty() { usize::MAX } else { MAX_PEERS_TO_ASK };

        let stored = self.catalog_backup.as_ref();
        let backup = stored.and_then(|stored| stored.decode().ok()).unwrap_or_default();
        let hosts = backup.rows.hosts.into_values();
        for host in hosts.filter(|host| Some(&host.name) != self.host.as_ref()) {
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

    /// Lets the agent start its processes without waiting for further peers.
    pub(super) const fn end_generation_check(&mut self) {
        self.awaited_peers = 0;
    }

    pub(super) fn on_peer_generations(
        &mut self,
        peers: &[GenerationState],
        out: &mut Vec<AgentAction>,
    ) {
        for peer in peers {
            self.stand_down_if_superseded(peer.latest_started(), out);
        }

        // Every peer has to confirm. A silent one may have taken over, and those that answer would
        // not know it if they were lost together with this host.
        let own = self.state.cluster();
        let confirmations = peers.iter().filter(|peer| confirms_generation(peer, own)).count();
        if confirmations >= self.awaited_peers {
            self.end_generation_check();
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

    /// Lets the next fence proceed, if the inspection `op` was that of a fence.
    pub(super) fn finish_fence(&mut self, op: u64) {
        if self.fence_requests.front() == Some(&op) {
            self.fence_requests.pop_front();
            self.is_fencing = false;
        }
    }

    /// Stops all processes, and then serves the next request for a fence.
    pub(super) fn stand_down(&mut self, out: &mut Vec<AgentAction>) {
        self.stop_all(out);

        // ORDER: a log is read only after its process has exited, so that it acknowledges no more.
        // Only a simulator that has switched this rule off skips the wait.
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

    /// Takes note of the generation from which orders have come. If the agent enters that
    /// generation, the caller saves the state together with the orders.
    pub(super) fn observe_generation(&mut self, started: ClusterId, out: &mut Vec<AgentAction>) {
        let mut generation_state = self.state.generation_state.clone();
        if generation_state.observe_generation(started) == GenerationOutcome::Entered
            && self.is_at_rest()
        {
            self.state.generation_state = generation_state;
            self.forget_old_generation(out);
        } else {
            self.stand_down_if_superseded(started, out);
        }
    }

    /// Stands down for good if a generation was started without this host.
    fn stand_down_if_superseded(&mut self, started: ClusterId, out: &mut Vec<AgentAction>) {
        let mut generation_state = self.state.generation_state.clone();
        if generation_state.observe_generation(started) == GenerationOutcome::Superseded
            && generation_state != self.state.generation_state
        {
            self.state.generation_state = generation_state;
            self.on_generation_state_changed(out);
        }
    }

    /// Enters a generation that was started without this host. This is refused until all processes
    /// of the old generation have exited.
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
            return Err(format!("this agent is in generation {own}, not {cluster}").into());
        }
        Ok(())
    }

    /// Checks that the agent is neither fenced nor left out of a later generation.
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
                "generation {started} was started without this host, which runs nothing until you \
                 run `outrigger recover`"
            );
            Err(Denial { reason: DenialReason::Superseded, text })
        }
    }

    /// Returns whether nothing runs, starts, or reads the data directories.
    fn is_at_rest(&self) -> bool {
        !self.is_fencing && self.processes.values().all(LocalProcess::is_idle)
    }

    fn on_generation_state_changed(&mut self, out: &mut Vec<AgentAction>) {
        self.advance_revision();
        self.save(out);
    }

    /// Drops the orders of the old generation, whose numbers mean nothing in the new one. The
    /// directories of the segments stay known, in case another forced recovery follows before the
    /// next orders.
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
        self.advance_revision();
        for op in std::mem::take(&mut self.fence_requests) {
            deny(op, "the new generation has already started", out);
        }
    }
}

/// Returns whether a peer's answer counts for the generation check of a host in generation `own`.
/// A peer that was reinstalled knows nothing, and a fenced one is about to take over.
fn confirms_generation(peer: &GenerationState, own: ClusterId) -> bool {
    peer.generation().is_same_cluster(own)
        && peer.last_fence().is_none_or(|fence| !fence.generation.is_later_than(own))
}
