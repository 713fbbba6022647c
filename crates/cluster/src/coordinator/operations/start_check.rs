//! The check before a cluster starts: every shard needs a replica with every commit and an intact
//! data directory.

use std::collections::BTreeMap;

use outrigger_replica::config::{Denial, DenialReason};

use crate::agent::AgentRequest;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};
use crate::coordinator::agents::Agents;
use crate::coordinator::event::Action;
use crate::coordinator::replica_changes::reissue;

/// The agents that were asked to check their data directories, with their answers.
#[derive(Debug, Default)]
pub(in crate::coordinator) struct StartCheck(BTreeMap<String, Option<Vec<(Dbid, String)>>>);

impl StartCheck {
    pub(in crate::coordinator) fn answered(&mut self, host: &str, unusable: Vec<(Dbid, String)>) {
        self.0.insert(host.to_owned(), Some(unusable));
    }

    /// Has the agent of a host asked again, because its connection has changed.
    pub(in crate::coordinator) fn forget(&mut self, host: &str) {
        self.0.remove(host);
    }

    /// Returns the changes that start the instances, or why the cluster cannot start, or not yet.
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

            let answer = self.0.entry(host.clone()).or_insert_with(|| {
                let request = AgentRequest::CheckDataDirs;
                out.push(Action::AskAgent { host: host.clone(), request });
                None
            });
            silent = silent.or(answer.is_none().then_some(host));
            unusable.extend(answer.iter().flatten().map(|(dbid, why)| (*dbid, why.clone().into())));
        }

        if let Some(host) = silent {
            let text = format!("the agent of host {host} has not answered yet");
            return Err(Denial { reason: DenialReason::NotReady, text });
        }
        if let Some(denial) = unavailable_shards(state, &unusable) {
            return Err(denial);
        }

        // An instance that was never completed is created again.
        let up = |wanted: DesiredState| if wanted.should_run() { wanted } else { DesiredState::Up };
        let rows = state.instances.iter().filter(|(_, row)| is_started(state, row));
        Ok(rows.map(|(dbid, row)| reissue(*dbid, row, up(row.desired_state))).collect())
    }
}

/// Returns whether a cluster start includes this instance: it should run, or it has every commit.
fn is_started(state: &CatalogState, row: &Instance) -> bool {
    let shard = state.shards.get(&row.shard);
    let config = shard.and_then(|shard| shard.register.config());
    let whole = config.is_some_and(|config| config.is_in_sync(row.instance));
    row.shard.0 >= 0
        && (row.desired_state.should_run() || (whole && row.desired_state != DesiredState::Removed))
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
        let rows: Vec<_> =
            config.in_sync_set().filter_map(|instance| state.row_of(instance)).collect();
        let startable = |row: &(Dbid, &Instance)| {
            row.1.desired_state != DesiredState::Removed && !unusable.contains_key(&row.0)
        };
        if rows.is_empty() || rows.iter().any(startable) {
            continue;
        }

        let reasons: Vec<_> = rows
            .iter()
            .map(|(dbid, _)| {
                let denial = unusable.get(dbid);
                if let Some(Denial { reason: DenialReason::NotReady, .. }) = denial {
                    reason = DenialReason::NotReady;
                }
                format!("dbid {dbid}: {}", denial.map_or("", |denial| denial.text.as_str()))
            })
            .collect();
        lines.push(format!("content {id}: {}", reasons.join("; ")));
    }

    (!lines.is_empty()).then(|| {
        let text = format!(
            "there are not enough valid instances to start the cluster: {}; bring back one \
             replica of each content, then start again",
            lines.join(", ")
        );
        Denial { reason, text }
    })
}
