//! How an agent leaves one generation of its cluster and enters the next (S11).
//!
//! A survivor is fenced by the forced recovery, and enters with the first orders of the new
//! generation. Any other agent stands down as soon as it hears of that generation, until it is
//! readmitted.

use outrigger_net::rpc::Encoding;
use outrigger_replica::generation::{Fence, Meeting, Standing};
use outrigger_replica::voters::Acceptor;
use outrigger_replica::{Denial, DenialReason};
use outrigger_wal::ClusterId;

use super::{Agent, AgentAction, AgentResponse, AgentState, StopReason, deny};
use crate::catalog::CatalogBackup;
use crate::catalog::tables::{Dbid, DesiredState};
use crate::placement::CATALOG;

/// The run number of an instance that has had no order in this generation.
pub(super) const NO_ORDER: u64 = 0;
/// One of several voters asks no further hosts than this, because all of a large cluster start at
/// once.
const MAX_WITNESSES: usize = 16;

impl AgentState {
    /// Returns whether this vote is of the agent's generation. Any other one is never used again.
    #[must_use]
    pub fn owns_vote(&self, vote: &Acceptor) -> bool {
        vote.cluster() == self.cluster()
    }

    /// Returns whether the agent may answer a candidate with this vote.
    #[must_use]
    pub fn may_vote(&self, vote: &Acceptor) -> bool {
        self.owns_vote(vote) && self.standing.is_active()
    }

    /// Returns the addresses of the agents that this one asks before its first vote: the other
    /// voters, and further hosts, because all survivors may be among those. The only voter asks all.
    #[must_use]
    pub fn witnesses(&self, vote: &Acceptor) -> Vec<Vec<String>> {
        let mut witnesses: Vec<_> = vote.other_voters().map(Vec::from).collect();
        let limit = if witnesses.is_empty() { usize::MAX } else { MAX_WITNESSES };

        let backup = CatalogBackup::decode(&self.catalog_backup.body).unwrap_or_default();
        for host in backup.rows.hosts.into_values().filter(|host| host.name != self.host) {
            if witnesses.len() < limit && !witnesses.contains(&host.agent_addresses) {
                witnesses.push(host.agent_addresses);
            }
        }
        witnesses
    }
}

impl Agent {
    /// Keeps a host with the only vote from starting any process until it hears from all other
    /// hosts, or an administrator starts its coordinator. Call it before [`Self::start`].
    ///
    /// Such a host needs nobody's consent to serve, although a generation may have been started
    /// while it was off. What it has last recorded about the others proves nothing, because they may
    /// have returned since. A process that still runs shows that only the agent has restarted.
    pub fn require_witness(&mut self, vote: &Acceptor, is_running: impl Fn(Dbid) -> bool) {
        let has_only_vote = self.state.may_vote(vote) && vote.other_voters().next().is_none();
        let must_wait = has_only_vote && !self.state.specs.keys().copied().any(is_running);
        self.awaited_witnesses = if must_wait { self.state.witnesses(vote).len() } else { 0 };
    }

    /// Returns whether the agent starts nothing before its witnesses answer. The driver keeps
    /// asking them meanwhile.
    #[must_use]
    pub const fn awaits_witness(&self) -> bool {
        self.awaited_witnesses > 0 && self.state.standing.is_active()
    }

    pub(super) fn hear_witnesses(&mut self, standings: &[Standing], out: &mut Vec<AgentAction>) {
        for standing in standings {
            self.hear_of(standing.latest_started(), out);
        }

        // Any silent host may have taken over, and those that answer may have been lost with this
        // one. A host that was reinstalled knows nothing, and a fenced one is about to take over.
        let own = self.state.cluster();
        let vouching = standings.iter().filter(|other| {
            other.generation().is_same_cluster(own)
                && other.last_fence().is_none_or(|fence| !fence.generation.is_later_than(own))
        });
        if vouching.count() >= self.awaited_witnesses {
            self.awaited_witnesses = 0;
        }
    }

    /// Records a fence. The answer follows when all processes have exited and the logs are read.
    pub(super) fn fence(&mut self, op: u64, fence: Fence, out: &mut Vec<AgentAction>) {
        if let Err(error) = self.state.standing.fence(fence, self.rules) {
            return deny(op, error.to_string(), out);
        }

        self.fence_requests.push_back(op);
        self.on_standing_changed(out);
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
        let skips_wait = self.state.standing.allows_replicas(self.rules) && !self.is_fencing;
        if (self.is_at_rest() || skips_wait)
            && let Some(&op) = self.fence_requests.front()
        {
            self.is_fencing = true;
            let fenced = Some(self.state.standing.clone());
            out.push(AgentAction::InspectDataDirs { op, specs: self.specs(), fenced });
        }
    }

    /// Handles orders of a generation that may be another one than the agent's. If it enters that
    /// generation, the caller saves the state together with the orders.
    pub(super) fn meet(&mut self, started: ClusterId, out: &mut Vec<AgentAction>) {
        let mut standing = self.state.standing.clone();
        if standing.meet(started) == Meeting::Entered && self.is_at_rest() {
            self.state.standing = standing;
            self.forget_old_generation(out);
        } else {
            self.hear_of(started, out);
        }
    }

    /// Stands down for good if a generation was started without this host.
    fn hear_of(&mut self, started: ClusterId, out: &mut Vec<AgentAction>) {
        let mut standing = self.state.standing.clone();
        if standing.meet(started) == Meeting::Superseded && standing != self.state.standing {
            self.state.standing = standing;
            self.on_standing_changed(out);
        }
    }

    pub(super) fn readmit(&mut self, op: u64, cluster: ClusterId, out: &mut Vec<AgentAction>) {
        if self.is_at_rest() && self.state.standing.readmit(cluster) {
            self.forget_old_generation(out);
        }

        match self.check_generation(cluster) {
            Ok(()) => self.respond_when_saved(op, AgentResponse::Accepted { number: 0 }, out),
            Err(denial) => deny(op, denial, out),
        }
    }

    /// Checks that the agent works in the generation `cluster`.
    pub(super) fn check_generation(&self, cluster: ClusterId) -> Result<(), Denial> {
        let own = self.state.cluster();
        let started = self.state.standing.latest_started();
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
        let standing = &self.state.standing;
        let started = standing.latest_started();
        let fence = standing.last_fence().filter(|fence| fence.generation.is_later_than(started));

        if let Some(fence) = fence {
            let text = format!(
                "this host is fenced for generation {} by an unfinished forced recovery; repeat \
                 `outrigger standby activate --lost`",
                fence.generation
            );
            Err(Denial { reason: DenialReason::Fenced, text })
        } else if standing.is_active() {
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

    fn on_standing_changed(&mut self, out: &mut Vec<AgentAction>) {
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
        state.catalog_backup.coordinator_epoch = 0;
        state.catalog_backup.number = 0;

        self.processes.clear();
        self.revision = self.revision.saturating_add(1);
        for op in std::mem::take(&mut self.fence_requests) {
            deny(op, "the generation was started meanwhile", out);
        }
    }
}
