//! Requests that remove a host, or give and take its vote. The list of voters follows the catalog
//! afterwards ([`super::votes`]).

use outrigger_replica::internals::{Denial, DenialReason};

use super::change_batches::BatchOrder;
use super::connections::Requester;
use super::event::Action;
use super::votes::{set_should_vote, should_vote};
use super::{CATALOG, Coordinator};
use crate::catalog::tables::DesiredState;
use crate::catalog::{CatalogState, Change};

/// What happens to the vote of a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum VoteChange {
    Give,
    Take,
}

impl Coordinator {
    /// Gives a host a vote, or takes it.
    pub(super) fn set_vote(
        &mut self,
        requester: Requester,
        host: &str,
        votes: bool,
        out: &mut Vec<Action>,
    ) {
        let change = if votes { VoteChange::Give } else { VoteChange::Take };
        if let Err(denial) = self.catalog.read(|state| self.check_vote(state, host, change)) {
            return self.deny(requester, denial, out);
        }

        let text = format!("host {host} {} vote", if votes { "gets a" } else { "loses its" });
        self.submit_and_answer(vec![set_should_vote(host, Some(votes))], requester, text, out);
    }

    /// Removes a host that has no replicas.
    pub(super) fn remove_host(&mut self, requester: Requester, host: &str, out: &mut Vec<Action>) {
        let mut changes = match self.catalog.read(|state| self.host_removal(state, host)) {
            Ok(changes) => changes,
            Err(denial) => return self.deny(requester, denial, out),
        };
        let text = format!("host {host} was removed");
        changes.push(Change::Note { dbid: None, text: text.clone() });

        let id = self.batches.insert(BatchOrder::Sequential, changes, Some(requester), text);
        self.advance_batch(id, out);
    }

    fn host_removal(&self, state: &CatalogState, host: &str) -> Result<Vec<Change>, Denial> {
        let mut changes = Vec::new();
        for (dbid, row) in state.instances.iter().filter(|(_, row)| row.host == host) {
            if row.desired_state != DesiredState::Removed {
                let advice = if row.instance == self.catalog.identity().instance {
                    "the coordinator; move it with `outrigger standby activate`"
                } else if row.shard == CATALOG {
                    "the standby; remove it with `outrigger standby remove`"
                } else {
                    "a replica; move it with `outrigger recover -p HOST`, after `outrigger stop \
                     --host` if the host still runs"
                };
                return Err(format!("host {host} still has dbid {dbid}, {advice}").into());
            }

            let config = self.catalog.config_in(state, row.shard);
            let is_named = config.is_some_and(|config| config.replica(row.instance).is_some());
            if is_named || self.agents.is_connected(host) {
                let text = format!("dbid {dbid} on host {host} is still being removed; try again");
                return Err(Denial { reason: DenialReason::NotReady, text });
            }

            // The agent is gone, so it will never report that the data is removed.
            changes.push(Change::RemoveInstance { dbid: *dbid });
        }

        self.check_vote(state, host, VoteChange::Take)?;
        changes.push(Change::RemoveHost { name: host.to_owned() });
        if should_vote(state, host).is_some() {
            changes.push(set_should_vote(host, None));
        }
        Ok(changes)
    }

    /// Checks whether the list of voters can have this host, or do without it.
    fn check_vote(
        &self,
        state: &CatalogState,
        host: &str,
        change: VoteChange,
    ) -> Result<(), Denial> {
        let placement = self.vote_placement(state);
        let count = placement.count(None);
        let text = if !state.hosts.contains_key(host) {
            format!("there is no host {host:?}")
        } else if !state.run_state.is_running() {
            "the cluster is not up; `outrigger start` brings it up".to_owned()
        } else if count.spare().is_none() {
            format!(
                "{count}. Start the missing agents; if they are lost for good, run `outrigger \
                 standby activate --lost HOST,...`"
            )
        } else if change == VoteChange::Give && !self.agents.is_connected(host) {
            format!("the agent of host {host} is not connected; start it first")
        } else if change == VoteChange::Take && !placement.can_spare(host) {
            format!(
                "without the vote of host {host}, no majority would be left; see `outrigger votes`"
            )
        } else {
            return Ok(());
        };
        Err(text.into())
    }
}
