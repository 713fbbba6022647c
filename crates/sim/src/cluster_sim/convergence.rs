//! What a cluster must reach after its last fault, beside the convergence of each shard.
//!
//! One coordinator serves, and all agents and instances know its epoch. Every process runs as its
//! agent was ordered to run it, the orders match the catalog, and the cluster status reports no
//! problem.

use outrigger_cluster::internals::ProcessState;

use super::{CATALOG_NODES, ClusterSim};
use crate::world::instance;

impl ClusterSim {
    pub(super) fn unconverged_coordinator_reason(&self) -> Option<String> {
        let serving: Vec<_> =
            CATALOG_NODES.filter_map(|node| Some((node, self.coordinator_epoch(node)?))).collect();
        let [(coordinator, epoch)] = serving[..] else {
            return Some(format!("{} coordinators serve", serving.len()));
        };

        let is_member =
            |node: &usize| self.shards[self.nodes[*node].shard].config.is_member(instance(*node));
        for node in (CATALOG_NODES.end..self.nodes.len()).filter(is_member) {
            let known = self.core(node).map_or(0, |core| core.control().coordinator_epoch);
            if known != epoch {
                return Some(format!("n{node} knows coordinator epoch {known}, not {epoch}"));
            }
        }

        if let Some(host) =
            (0..self.host_count).find(|host| !self.generation_state_of(*host).is_active())
        {
            return Some(format!("h{host} works in no generation"));
        }

        let state =
            self.control.instances[coordinator].runtime.as_ref()?.coordinator.cluster_state();
        if !state.run_state.is_running() {
            return Some(format!("the cluster is {:?}", state.run_state));
        }
        if let Some(shard) = state.shards.iter().find(|shard| !shard.problems.is_empty()) {
            return Some(format!("shard {}: {}", shard.shard, shard.note));
        }
        if let Some(operation) = state.operations.first() {
            return Some(format!("{operation:?} has no outcome"));
        }

        let votes = state.vote_count();
        if votes.voting < votes.voters {
            return Some(votes.to_string());
        }
        if let Some(warning) = state.consistency_warnings.first() {
            return Some(warning.text.clone());
        }

        for instance in &state.instances {
            let dbid = instance.dbid;
            let row = &instance.row;
            if !matches!(instance.process, Some(ProcessState::Running { .. })) {
                return Some(format!("dbid {dbid} has the process state {:?}", instance.process));
            }
            if row.shard.0 >= 0 && instance.health_text != "up" {
                return Some(format!("dbid {dbid} has the health {}", instance.health_text));
            }

            let node = self.node_of(row.instance)?;
            if self.control.instances[node].has_wrong_state
                || state.state_mismatch(row.instance).is_some()
            {
                return Some(format!("dbid {dbid} differs from its primary"));
            }

            let Some(agent) = &self.control.hosts[self.nodes[node].host].agent else {
                return Some(format!("no agent runs on {}", row.host));
            };

            let known = agent.state().coordinator_epoch;
            if known != epoch {
                return Some(format!("{} knows coordinator epoch {known}, not {epoch}", row.host));
            }

            let order = agent.state().specs.get(&dbid)?;
            if !order.desired_state.should_run() || (row.shard.0 >= 0 && order.run != row.run) {
                return Some(format!(
                    "dbid {dbid} has order {} ({:?})",
                    order.run, order.desired_state
                ));
            }

            if !self.is_up(node) {
                return Some(format!("dbid {dbid} has no running process"));
            }
        }

        None
    }
}
