//! The check before a cluster starts: every shard needs a replica with every commit and an intact
//! data directory.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_replica::config::{Denial, DenialReason};

use super::agents::Agents;
use super::connections::Requester;
use super::event::Action;
use super::lifecycle::reissue;
use super::served_catalog::ServedCatalog;
use crate::agent::AgentRequest;
use crate::catalog::tables::{Dbid, DesiredState, Instance};
use crate::catalog::{CatalogState, Change};

/// A start that waits until the agents have checked the data directories.
#[derive(Debug)]
pub(super) struct StartCheck {
    requester: Requester,
    /// The hosts whose agents have not answered yet.
    hosts: BTreeSet<String>,
    unusable: BTreeMap<Dbid, Denial>,
}

impl StartCheck {
    /// Asks the agents of all hosts with data.
    pub(super) fn new(
        requester: Requester,
        catalog: &ServedCatalog,
        agents: &Agents,
        out: &mut Vec<Action>,
    ) -> Self {
        let (mut hosts, mut unusable) = (BTreeSet::new(), BTreeMap::new());
        let all: BTreeSet<String> = catalog.read(|state| {
            let data = state.instances.values().filter(|row| row.shard.0 >= 0);
            data.map(|row| row.host.clone()).collect()
        });
        for host in all {
            if agents.is_connected(&host) {
                let request = AgentRequest::CheckDataDirs;
                out.push(Action::AskAgent { host: host.clone(), request });
                hosts.insert(host);
            } else {
                unusable.extend(catalog.read(|state| unreachable_instances(state, &host)));
            }
        }
        Self { requester, hosts, unusable }
    }

    /// Records the instances of a host whose data directories are unusable.
    pub(super) fn host_checked(
        &mut self,
        host: &str,
        unusable: impl IntoIterator<Item = (Dbid, impl Into<Denial>)>,
    ) {
        if self.hosts.remove(host) {
            self.unusable.extend(unusable.into_iter().map(|(dbid, denial)| (dbid, denial.into())));
        }
    }

    /// Handles the loss of an agent's connection: it will not answer.
    pub(super) fn agent_disconnected(&mut self, host: &str, catalog: &ServedCatalog) {
        self.host_checked(host, catalog.read(|state| unreachable_instances(state, host)));
    }

    pub(super) fn is_complete(&self) -> bool {
        self.hosts.is_empty()
    }

    pub(super) const fn requester(&self) -> Requester {
        self.requester
    }

    /// Returns the changes that start the instances, or why the cluster cannot start.
    pub(super) fn result(&self, state: &CatalogState) -> Result<Vec<Change>, Denial> {
        if let Some(denial) = unavailable_shards(state, &self.unusable) {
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
    let (mut lines, mut reason) = (Vec::new(), DenialReason::Rejected);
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
