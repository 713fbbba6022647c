//! A complete run: a phase with faults, one in which a host stays dead, and one with all hosts in
//! which the cluster must converge.
//!
//! The cluster has converged when all of this holds:
//! - One coordinator serves, and its standby is in sync.
//! - Every process runs as its agent was ordered to run it, and the orders match the catalog.
//! - Every shard serves. Its replicas are in sync, equal, and know the newest configuration.
//! - All agents and instances know the coordinator's epoch, and the cluster status reports no
//!   problem.
//! - Acknowledged writes exist, and new writes commit.

use outrigger_cluster::agent::ProcessState;
use outrigger_wal::Micros;

use super::fault_table::Counts;
use super::{ClusterPlan, ClusterSim};

/// The time limit for convergence, in simulated microseconds.
const CONVERGE_MICROS: u64 = 90_000_000;
/// The maximum number of events of a run.
const MAX_EVENTS: u64 = 8_000_000;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct ClusterOutcome {
    /// The counters.
    pub counts: Counts,
    /// Equal for two runs of one plan.
    pub trace_hash: u64,
    /// The first violated property.
    pub violation: Option<String>,
}

/// Runs a plan to its end. With `traced`, prints every event to standard error.
#[must_use]
pub fn run_cluster(plan: ClusterPlan, traced: bool) -> ClusterOutcome {
    match ClusterSim::new(plan) {
        Ok(cluster) => (if traced { cluster.with_trace() } else { cluster }).run(),
        Err(text) => {
            let violation = Some(format!("cannot create the cluster: {text}"));
            ClusterOutcome { counts: Counts::default(), trace_hash: 0, violation }
        }
    }
}

impl ClusterSim {
    /// Runs the plan to its end.
    #[must_use]
    pub fn run(mut self) -> ClusterOutcome {
        self.start();
        let until = self.now.plus(self.plan.fault_micros);
        self.run_until(until);
        self.survive_outage();
        self.heal();
        self.converge();
        if self.plan.has_restored_standby && !self.has_lost_catalog_records {
            self.survive_restored_standby();
        }
        ClusterOutcome {
            trace_hash: self.trace_hash(),
            counts: self.counts,
            violation: self.violation,
        }
    }

    pub(super) fn run_until(&mut self, until: Micros) {
        while self.violation.is_none() && self.queue.next_at().is_some_and(|at| at <= until) {
            let Some((at, event)) = self.queue.pop() else { return };
            self.now = self.now.max(at);
            self.counts.events += 1;
            self.handle_event(event);
            if self.counts.events > MAX_EVENTS {
                self.record_violation("the run has too many events and does not end".to_owned());
            }
        }
        self.now = self.now.max(until);
    }

    pub(super) fn converge(&mut self) {
        let began = self.now;
        let deadline = began.plus(CONVERGE_MICROS);
        let before: Vec<u64> = self.groups.iter().map(|group| group.commits).collect();
        while self.violation.is_none() {
            if self.has_lost_catalog_records {
                // The cluster cannot converge on records that the catalog has lost. Only the safety
                // properties are checked. A forced activation may also end only now.
                self.counts.count("runs that end with lost catalog records");
                let until = self.now.plus(8_000_000);
                return self.run_until(until);
            }
            let until = self.now.plus(250_000);
            self.run_until(until);
            let wrote =
                self.data_groups().all(|group| self.groups[group].commits > before[group] + 2);
            if wrote && self.now.since(began) > 1_500_000 {
                self.clients_stopped = true;
            }
            match self.unconverged_reason() {
                None if wrote && self.are_clients_idle() => return,
                why if self.now >= deadline => {
                    let why = why.unwrap_or_else(|| "no new write was committed".to_owned());
                    self.record_violation(format!("the cluster does not converge: {why}"));
                }
                _ => {}
            }
        }
    }

    fn are_clients_idle(&self) -> bool {
        self.clients_stopped && self.clients.iter().all(|client| client.client.in_flight == 0)
    }

    /// Returns why the cluster has not converged yet.
    fn unconverged_reason(&self) -> Option<String> {
        let serving: Vec<usize> = self.groups[0]
            .members
            .iter()
            .filter(|at| {
                let runtime = self.nodes[**at].runtime.as_ref();
                runtime.is_some_and(|runtime| runtime.coordinator.serving().is_some())
            })
            .copied()
            .collect();
        let [at] = serving[..] else {
            return Some(format!("{} coordinators serve", serving.len()));
        };
        let coordinator = &self.nodes[at].runtime.as_ref()?.coordinator;
        let epoch = coordinator.serving()?.number;
        (0..self.groups.len())
            .find_map(|group| self.unconverged_group_reason(group, epoch))
            .or_else(|| self.catalog_mismatch(at, epoch))
    }

    /// Returns why the replicas of one shard have not converged yet.
    fn unconverged_group_reason(&self, group: usize, epoch: u64) -> Option<String> {
        let group = &self.groups[group];
        let shard = group.shard;
        let Some(config) = group.config.as_ref() else {
            return Some(format!("shard {shard} was not created"));
        };
        let at = self.node_of(config.primary)?;
        let primary = &self.nodes[at].replica;
        if !primary.is_serving() {
            return Some(format!("the primary p{at} of shard {shard} is not serving"));
        }
        let member = &primary.process.as_ref()?.core;
        let (end, hash) = (member.log().end(), member.log().hash());
        for at in &group.members {
            let node = &self.nodes[*at].replica;
            let Some(process) = &node.process else { return Some(format!("p{at} is down")) };
            let member = &process.core;
            if !config.is_in_sync(node.instance) {
                let excluded = config.is_excluded(node.instance);
                return Some(format!(
                    "p{at} is not in sync ({:?}, excluded: {excluded})",
                    member.role()
                ));
            }
            if node.config().map(|known| known.version) != Some(config.version) {
                return Some(format!("p{at} does not know configuration {}", config.version.0));
            }
            if shard.0 >= 0 && member.control().coordinator_epoch != epoch {
                let known = member.control().coordinator_epoch;
                return Some(format!("p{at} knows coordinator epoch {known}, not {epoch}"));
            }
            if (member.log().end(), member.log().hash()) != (end, hash) {
                return Some(format!("the log of p{at} ends at {}, not {end}", member.log().end()));
            }
            let (commit, applied) = (member.commit(), node.store.applied());
            if commit != end || applied != end {
                return Some(format!("p{at} committed {commit}, applied {applied} of {end}"));
            }
            if !node.store.equals(&primary.store) {
                return Some(format!("the store of p{at} differs"));
            }
        }
        let records = primary.store.records();
        let missing =
            group.checker.acked().iter().find(|(at, digest)| records.get(at) != Some(digest));
        if let Some((at, _)) = missing {
            return Some(format!("the write acknowledged at {at} is missing"));
        }
        if group.checker.committed_end() != end {
            return Some(format!("{end} of shard {shard} is not committed"));
        }
        let rows = primary.store.as_rows()?.rows();
        (rows.as_ref() != Ok(&group.checker.rows()))
            .then(|| format!("the rows of shard {shard} differ from the writes that took effect"))
    }

    /// Returns where the agents differ from the catalog.
    fn catalog_mismatch(&self, at: usize, epoch: u64) -> Option<String> {
        let state = self.nodes[at].runtime.as_ref()?.coordinator.cluster_state();
        if !state.run_state.is_running() {
            return Some(format!("the cluster is {:?}", state.run_state));
        }
        if let Some(shard) = state.shards.iter().find(|shard| shard.note != "ok") {
            return Some(format!("shard {}: {}", shard.shard, shard.note));
        }
        let votes = state.vote_count();
        if votes.voting < votes.voters {
            return Some(votes.to_string());
        }
        if let Some(caveat) = state.caveats.first() {
            return Some(caveat.text.clone());
        }
        for instance in &state.instances {
            let (dbid, row) = (instance.dbid, &instance.row);
            if !matches!(instance.process, Some(ProcessState::Running { .. })) {
                return Some(format!("dbid {dbid} has the process state {:?}", instance.process));
            }
            if row.shard.0 >= 0 && instance.health_text != "up" {
                return Some(format!("dbid {dbid} has the health {}", instance.health_text));
            }
            let host = self.hosts.iter().find(|host| host.name == row.host)?;
            let Some(agent) = &host.agent else {
                return Some(format!("no agent runs on {}", row.host));
            };
            let memory = agent.state();
            if memory.coordinator_epoch != epoch {
                let known = memory.coordinator_epoch;
                return Some(format!("{} knows coordinator epoch {known}, not {epoch}", row.host));
            }
            let order = memory.specs.get(&dbid)?;
            if !order.desired_state.should_run() || (row.shard.0 >= 0 && order.run != row.run) {
                return Some(format!(
                    "dbid {dbid} has order {} ({:?})",
                    order.run, order.desired_state
                ));
            }
            if !self.nodes.iter().any(|node| node.dbid == dbid && node.has_process()) {
                return Some(format!("dbid {dbid} has no running process"));
            }
        }
        None
    }
}
