//! The check before a cluster starts.
//!
//! A cluster never serves only a part of its data. So each agent is first asked to check its data
//! directories, and nothing starts unless every shard has an in-sync replica whose directory is
//! intact.

use std::collections::BTreeMap;

use outrigger_replica::internals::{Denial, DenialReason};

use crate::agent::AgentRequest;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::agents::Agents;
use crate::coordinator::event::Action;
use crate::coordinator::replica_changes::reissue;

/// The agents that were asked to check their data directories.
#[derive(Debug, Default)]
pub(in crate::coordinator) struct StartCheck {
    /// The answer of each host; `None` until it arrives.
    answers: BTreeMap<String, Option<UnusableDirs>>,
}

/// The instances whose data directory is unusable, with the reason.
type UnusableDirs = BTreeMap<Dbid, String>;

impl StartCheck {
    pub(in crate::coordinator) fn answered(&mut self, host: &str, unusable: UnusableDirs) {
        self.answers.insert(host.to_owned(), Some(unusable));
    }

    /// Forgets the answer of an agent whose connection has changed, so that it is asked again.
    pub(in crate::coordinator) fn forget(&mut self, host: &str) {
        self.answers.remove(host);
    }

    /// Asks the agents that have not been asked. Returns the changes that start the instances, or
    /// why the cluster cannot start. The reason is [`DenialReason::NotReady`] if waiting may help.
    pub(super) fn advance(
        &mut self,
        state: &CatalogState,
        agents: &Agents,
        out: &mut Vec<Action>,
    ) -> Result<Vec<Change>, Denial> {
        let mut unusable = BTreeMap::new();
        let mut silent = None;
        for host in state.hosts.keys() {
            if !agents.is_connected(host) {
                unusable.extend(unreachable_instances(state, host));
                continue;
            }

            let answer = self.answers.entry(host.clone()).or_insert_with(|| {
                let request = AgentRequest::CheckDataDirs;
                out.push(Action::AskAgent { host: host.clone(), request });
                None
            });
            let Some(failures) = answer else {
                silent.get_or_insert(host);
                continue;
            };
            for (dbid, reason) in failures {
                unusable.insert(*dbid, reason.clone().into());
            }
        }

        if let Some(host) = silent {
            let text = format!("the agent of host {host} has not answered yet");
            return Err(Denial { reason: DenialReason::NotReady, text });
        }
        if let Some(denial) = unavailable_shards(state, &unusable) {
            return Err(denial);
        }

        Ok(start_orders(state))
    }
}

fn start_orders(state: &CatalogState) -> Vec<Change> {
    let mut changes = Vec::new();
    for (dbid, row) in state.instances.iter().filter(|(_, row)| is_started(state, row)) {
        // An instance that was never completed keeps its order, so that it is created again.
        let wanted =
            if row.desired_state.should_run() { row.desired_state } else { DesiredState::Up };
        changes.push(reissue(*dbid, row, wanted));
    }
    changes
}

/// Returns whether a cluster start includes this instance: it should run, or it has every commit.
fn is_started(state: &CatalogState, row: &Instance) -> bool {
    let shard = state.shards.get(&row.shard);
    let config = shard.and_then(|shard| shard.register.config());
    let is_in_sync = config.is_some_and(|config| config.is_member(row.instance));
    let is_needed = is_in_sync && row.desired_state != DesiredState::Removed;
    row.shard.0 >= 0 && (row.desired_state.should_run() || is_needed)
}

/// Returns the instances of a host whose agent does not answer.
fn unreachable_instances(state: &CatalogState, host: &str) -> Vec<(Dbid, Denial)> {
    let rows = state.instances.iter().filter(|(_, row)| row.host == host && row.shard.0 >= 0);
    let text = format!("the agent of host {host} is not connected");
    let denial = Denial { reason: DenialReason::NotReady, text };
    rows.map(|(dbid, _)| (*dbid, denial.clone())).collect()
}

/// Returns the shards without a replica that could serve, with reasons; `None` if there are none.
fn unavailable_shards(state: &CatalogState, unusable: &BTreeMap<Dbid, Denial>) -> Option<Denial> {
    let mut lines = Vec::new();
    let mut reason = DenialReason::Rejected;
    for (id, shard) in &state.shards {
        let Some(config) = shard.register.config() else { continue };
        let rows: Vec<_> = config.members().filter_map(|instance| state.row_of(instance)).collect();
        let can_start = rows.iter().any(|(dbid, row)| {
            row.desired_state != DesiredState::Removed && !unusable.contains_key(dbid)
        });
        if rows.is_empty() || can_start {
            continue;
        }

        let mut reasons = Vec::new();
        for (dbid, _) in &rows {
            let denial = unusable.get(dbid);
            if let Some(Denial { reason: DenialReason::NotReady, .. }) = denial {
                reason = DenialReason::NotReady;
            }
            let text = denial.map_or("", |denial| denial.text.as_str());
            reasons.push(format!("dbid {dbid}: {text}"));
        }
        lines.push(format!("content {id}: {}", reasons.join("; ")));
    }

    if lines.is_empty() {
        return None;
    }

    let text = format!(
        "there are not enough valid instances to start the cluster: {}; bring back one replica of \
         each content, then start again. If a content has no replica left, cancel the expansion \
         that added the content, or see `outrigger standby activate --lost [HOST,...] --dry-run`",
        lines.join(", ")
    );
    Some(Denial { reason, text })
}
