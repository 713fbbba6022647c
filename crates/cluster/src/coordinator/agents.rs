//! The agents of all hosts: the specifications they get, and the statuses they report.
//!
//! An agent runs the instances of one host. The coordinator sends it a *specification* for each,
//! which says where it is and what state it should be in, and the agent reports their processes.
//! [`super::instance_specs`] derives the specifications from the catalog.
//!
//! # Guarantees
//! - Specifications are sent again until the agent accepts them, and after each new connection.
//! - An agent that follows a newer coordinator refuses them, which raises an alarm.
//! - A host that is out of reach counts as running its instances for a limited time, so that a
//!   shutdown does not miss them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_replica::internals::{Denial, DenialReason};
use outrigger_wal::{ClusterId, InstanceId, Micros};

use super::CATALOG;
use super::event::{Action, AlarmKind, Event};
use super::served_catalog::{Revision, ServedCatalog};
use crate::agent::{AgentRequest, InstanceSpec, InstanceStatus, ProcessState};
use crate::catalog::CatalogState;
use crate::catalog::tables::{Dbid, Instance};
use crate::failover::detect;

/// The pause before unaccepted specifications are sent again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long a shutdown waits for an agent to connect and report its instances.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The specifications for each host.
pub(super) type HostSpecs = BTreeMap<String, BTreeMap<Dbid, InstanceSpec>>;

/// The agent of a host.
#[derive(Debug, Default)]
struct Agent {
    connected: bool,
    /// When the connection was established or lost.
    connection_changed: Micros,
    /// The last reported status of each instance; `None` before the first report.
    statuses: Option<BTreeMap<Dbid, InstanceStatus>>,
    /// The last specifications for this agent.
    sent: Option<SentSpecs>,
    /// The text of the last refusal, so that it is reported once.
    last_refusal: Option<String>,
    /// Whether it has refused something since it last accepted specifications.
    is_refusing: bool,
    /// Whether it has returned after a forced recovery that left it out, and waits to be
    /// readmitted.
    has_returned: bool,
    /// Whether it has refused because it is fenced for a later generation.
    is_fenced: bool,
    /// The epoch of the coordinator that it follows, by its last status.
    followed_epoch: u64,
}

/// Specifications for an agent.
#[derive(Debug)]
struct SentSpecs {
    /// Their number, which the agent repeats when it accepts them.
    number: u64,
    specs: BTreeMap<Dbid, InstanceSpec>,
    /// The catalog backup that the agent stores.
    catalog_backup: Option<Bytes>,
    delivery: Delivery,
}

/// How far specifications have come on their way to an agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Unsent,
    /// They were last sent at this time, and the agent has not accepted them yet.
    SentAt(Micros),
    Accepted,
}

impl Delivery {
    /// Returns when the specifications are sent again, if they are on their way.
    fn retry_at(self) -> Option<Micros> {
        match self {
            Self::SentAt(sent_at) => Some(sent_at.plus(RETRY_PAUSE)),
            Self::Unsent | Self::Accepted => None,
        }
    }

    fn is_due(self, now: Micros) -> bool {
        self == Self::Unsent || self.retry_at().is_some_and(|retry_at| now >= retry_at)
    }
}

/// The agents by host.
#[derive(Debug, Default)]
pub(super) struct Agents {
    hosts: BTreeMap<String, Agent>,
    /// The addresses to which connections are kept.
    addresses: Vec<(String, Vec<String>)>,
    /// The revision of the catalog from which the current specifications were derived; `None` if
    /// anything else they depend on has changed.
    specs_revision: Option<Revision>,
    /// When the specifications must be derived again although nothing has changed.
    specs_expire: Option<Micros>,
    /// The revision of the catalog's rows in the backup that goes with the current specifications.
    backup_revision: u64,
    /// The number of the last specifications sent to an agent.
    last_specs_number: u64,
    /// When the epoch began.
    epoch_start: Micros,
}

impl Agents {
    /// Forgets all agents. A coordinator that does not serve gives no orders. It connects again in
    /// its next epoch.
    pub(super) fn disconnect(&mut self, now: Micros, out: &mut Vec<Action>) {
        self.hosts.clear();
        self.specs_revision = None;
        self.specs_expire = None;
        self.epoch_start = now;

        if !self.addresses.is_empty() {
            self.addresses.clear();
            out.push(Action::ConnectAgents { agents: Vec::new() });
        }
    }

    /// Records a new or lost connection. Returns the instances of the host, as last reported.
    pub(super) fn set_connected(
        &mut self,
        host: &str,
        connected: bool,
        now: Micros,
    ) -> Vec<InstanceId> {
        self.specs_revision = None;
        let agent = self.hosts.entry(host.to_owned()).or_default();
        agent.connected = connected;
        agent.connection_changed = now;
        agent.sent = None;
        agent.last_refusal = None;
        agent.has_returned = false;
        agent.is_fenced = false;
        agent.followed_epoch = 0;

        agent.statuses.iter().flatten().map(|(_, status)| status.instance).collect()
    }

    /// Raises an alarm about an agent of an incompatible release. It counts as refusing until it
    /// connects again.
    pub(super) fn set_incompatible(&mut self, host: &str, cause: &str, out: &mut Vec<Action>) {
        let refusal =
            format!("it runs a release that is incompatible with the coordinator: {cause}");
        let text = format!("the agent of {host}: {refusal}");
        out.push(Action::Event(Event::Alarm { kind: AlarmKind::Other, text }));

        let agent = self.hosts.entry(host.to_owned()).or_default();
        agent.is_refusing = true;
        agent.last_refusal = Some(refusal);
    }

    /// Records that an agent has accepted the specifications with this number.
    pub(super) fn specs_accepted(&mut self, host: &str, number: u64) {
        let Some(agent) = self.hosts.get_mut(host) else { return };
        // A late response accepts earlier specifications, not the current ones.
        if let Some(sent) = &mut agent.sent
            && sent.number == number
        {
            sent.delivery = Delivery::Accepted;
            agent.is_refusing = false;
            agent.has_returned = false;
            agent.is_fenced = false;
        }
    }

    /// Raises an alarm about a refusal, once. An agent whose machine was replaced is claimed for
    /// its host again.
    pub(super) fn specs_refused(
        &mut self,
        cluster: ClusterId,
        host: &str,
        denial: Denial,
        out: &mut Vec<Action>,
    ) {
        let Denial { reason, text } = denial;
        if reason == DenialReason::Unclaimed {
            let request = AgentRequest::Claim { cluster, host: host.to_owned() };
            out.push(Action::AskAgent { host: host.to_owned(), request });
        }

        let agent = self.hosts.entry(host.to_owned()).or_default();
        match reason {
            DenialReason::Superseded => agent.has_returned = true,
            DenialReason::Fenced => agent.is_fenced = true,
            DenialReason::StaleEpoch => agent.is_fenced = false,
            _ => {}
        }
        if agent.sent.as_ref().is_some_and(|sent| sent.delivery != Delivery::Accepted) {
            agent.is_refusing = true;
        }
        if agent.last_refusal.as_ref() == Some(&text) {
            return;
        }

        let kind = match reason {
            DenialReason::StaleEpoch => AlarmKind::Superseded,
            _ => AlarmKind::Other,
        };
        out.push(Action::Event(Event::Alarm {
            kind,
            text: format!("the agent of {host}: {text}"),
        }));
        agent.last_refusal = Some(text);
    }

    /// S11: readmits the selected hosts, if they have returned after a forced recovery.
    pub(super) fn readmit_returned(
        &self,
        cluster: ClusterId,
        is_selected: impl Fn(&str) -> bool,
        out: &mut Vec<Action>,
    ) {
        for (host, agent) in &self.hosts {
            if agent.has_returned && is_selected(host) {
                let request = AgentRequest::Readmit { cluster };
                out.push(Action::AskAgent { host: host.clone(), request });
            }
        }
    }

    pub(super) fn has_returned(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|agent| agent.has_returned)
    }

    pub(super) fn is_fenced(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|agent| agent.is_fenced)
    }

    /// Forgets the instances of an agent that does not work in this generation. Its specifications
    /// are sent again, so that it says why.
    pub(super) fn forget_statuses(&mut self, host: &str) {
        let Some(agent) = self.hosts.get_mut(host) else { return };
        if agent.statuses.take().is_some() {
            agent.sent = None;
            self.specs_revision = None;
        }
    }

    pub(super) fn set_followed_epoch(&mut self, host: &str, epoch: u64) {
        self.hosts.entry(host.to_owned()).or_default().followed_epoch = epoch;
    }

    /// Returns why an agent refuses the coordinator of this epoch. An agent that follows a higher
    /// epoch counts at once, although it may not get another order for weeks.
    pub(super) fn refusal(&self, host: &str, epoch: u64) -> Option<String> {
        let agent = self.hosts.get(host)?;
        let followed = agent.followed_epoch;
        if followed > epoch {
            return Some(format!(
                "it follows a coordinator of epoch {followed}, but this one has epoch {epoch}"
            ));
        }

        if agent.is_refusing { agent.last_refusal.clone() } else { None }
    }

    /// Records the statuses of a host's instances. Returns the new exits among them, for failure
    /// detection.
    pub(super) fn set_statuses(
        &mut self,
        host: &str,
        instances: Vec<InstanceStatus>,
    ) -> Vec<detect::DetectorInput> {
        let agent = self.hosts.entry(host.to_owned()).or_default();

        // An idle agent repeats its statuses every second.
        if agent.statuses.as_ref().is_some_and(|known| known.values().eq(&instances)) {
            return Vec::new();
        }

        self.specs_revision = None;
        let before = agent.statuses.take().unwrap_or_default();

        let mut exits = Vec::new();
        for status in &instances {
            let previous = before.get(&status.dbid).map(|previous| &previous.process);
            if has_exited(status) && previous != Some(&status.process) {
                exits.push(detect::DetectorInput::Exited {
                    instance: status.instance,
                    incarnation: None,
                });
            }
        }

        agent.statuses = Some(instances.into_iter().map(|status| (status.dbid, status)).collect());
        exits
    }

    pub(super) fn is_connected(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|agent| agent.connected)
    }

    /// Returns whether an agent is connected and does not refuse its specifications. The newest
    /// ones may still be on their way.
    pub(super) fn is_cooperating(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|agent| agent.connected && !agent.is_refusing)
    }

    /// Returns whether an agent has accepted its current specifications.
    pub(super) fn has_accepted_specs(&self, host: &str) -> bool {
        let sent = self.hosts.get(host).and_then(|agent| agent.sent.as_ref());
        sent.is_some_and(|sent| sent.delivery == Delivery::Accepted)
    }

    /// Returns whether an agent has durably stored a backup with the present rows of the catalog.
    pub(super) fn has_stored_layout(&self, host: &str, state: &CatalogState) -> bool {
        self.backup_revision == state.revision && self.has_accepted_specs(host)
    }

    /// Returns the last status of an instance, also if its agent is disconnected now.
    pub(super) fn last_status(&self, dbid: Dbid, row: &Instance) -> Option<&InstanceStatus> {
        self.hosts.get(&row.host)?.statuses.as_ref()?.get(&dbid)
    }

    /// Returns the status of an instance if its agent is connected.
    pub(super) fn status(&self, dbid: Dbid, row: &Instance) -> Option<&InstanceStatus> {
        if self.is_connected(&row.host) { self.last_status(dbid, row) } else { None }
    }

    /// Returns whether an instance may have a process. If its agent is out of reach, it counts as
    /// stopped after a while, because it cannot be stopped.
    pub(super) fn may_have_process(&self, dbid: Dbid, row: &Instance, now: Micros) -> bool {
        let had_process = self.last_status(dbid, row).is_some_and(has_process);
        let agent = self.hosts.get(&row.host);
        let Some(expiry) = self.unknown_until(agent) else { return had_process };

        let has_reported = agent.is_some_and(|agent| agent.statuses.is_some());
        now < expiry && (had_process || !has_reported)
    }

    /// Returns until when the instances of a host count as running, if their state is unknown.
    fn unknown_until(&self, agent: Option<&Agent>) -> Option<Micros> {
        let since = match agent {
            Some(agent) if agent.connected && agent.statuses.is_some() => return None,
            Some(agent) => agent.connection_changed,
            None => self.epoch_start,
        };
        Some(since.plus(RECONNECT_TIMEOUT))
    }

    /// Returns whether any instance other than the coordinators is known to have a process.
    pub(super) fn has_data_process(&self, state: &CatalogState) -> bool {
        let mut data = state.instances.iter().filter(|(_, row)| row.shard != CATALOG);
        data.any(|(dbid, row)| self.status(*dbid, row).is_some_and(has_process))
    }

    /// Derives all specifications again in this step.
    pub(super) fn invalidate_specs(&mut self) {
        self.specs_revision = None;
    }

    /// Returns whether something other than the catalog has outdated the specifications.
    pub(super) const fn has_outdated_specs(&self) -> bool {
        self.specs_revision.is_none()
    }

    /// Returns whether the specifications must be derived again. They depend on the catalog, its
    /// configuration and the agents' statuses. Most steps change none of these.
    pub(super) fn needs_specs(&mut self, revision: Revision, now: Micros) -> bool {
        let expired = self.specs_expire.take_if(|expiry| *expiry <= now).is_some();
        let changed = self.specs_revision != Some(revision);
        self.specs_revision = Some(revision);
        changed || expired
    }

    /// Makes the specifications expire when the next unreachable host starts to count as stopped.
    pub(super) fn expire_specs(&mut self, state: &CatalogState, now: Micros) {
        let expiries =
            state.hosts.keys().filter_map(|host| self.unknown_until(self.hosts.get(host)));
        self.specs_expire = expiries.filter(|expiry| *expiry > now).min();
    }

    /// Keeps connections to the agents at these addresses.
    pub(super) fn connect(&mut self, agents: Vec<(String, Vec<String>)>, out: &mut Vec<Action>) {
        if agents != self.addresses {
            self.hosts.retain(|host, _| agents.iter().any(|(name, _)| name == host));
            self.addresses.clone_from(&agents);
            out.push(Action::ConnectAgents { agents });
        }
    }

    /// Replaces the specifications and the catalog backup of the connected agents.
    pub(super) fn set_specs(
        &mut self,
        specs: HostSpecs,
        catalog_backup: Option<&Bytes>,
        backup_revision: u64,
    ) {
        self.backup_revision = backup_revision;
        for (host, specs) in specs {
            let agent = self.hosts.get_mut(&host).filter(|agent| agent.connected);
            let Some(agent) = agent else { continue };
            if let Some(sent) = &agent.sent
                && sent.specs == specs
                && sent.catalog_backup.as_ref() == catalog_backup
            {
                continue;
            }

            self.last_specs_number = self.last_specs_number.saturating_add(1);
            agent.sent = Some(SentSpecs {
                number: self.last_specs_number,
                specs,
                catalog_backup: catalog_backup.cloned(),
                delivery: Delivery::Unsent,
            });
        }
    }

    /// Sends the specifications that no agent has accepted yet. A host that has returned is
    /// readmitted with them, once an administrator wants one of its instances to run.
    pub(super) fn send_specs(
        &mut self,
        catalog: &ServedCatalog,
        now: Micros,
        out: &mut Vec<Action>,
    ) {
        for (host, agent) in self.hosts.iter_mut().filter(|(_, agent)| agent.connected) {
            let Some(sent) = &mut agent.sent else { continue };
            if !sent.delivery.is_due(now) {
                continue;
            }

            let cluster = catalog.identity().cluster;
            let is_wanted = sent.specs.values().any(|spec| spec.desired_state.should_run());
            if agent.has_returned && is_wanted {
                let request = AgentRequest::Readmit { cluster };
                out.push(Action::AskAgent { host: host.clone(), request });
            }

            sent.delivery = Delivery::SentAt(now);
            let request = AgentRequest::SetDesiredStates {
                number: sent.number,
                cluster,
                coordinator_epoch: catalog.epoch_number(),
                specs: sent.specs.clone(),
                catalog_backup: sent.catalog_backup.clone(),
            };
            out.push(Action::AskAgent { host: host.clone(), request });
        }
    }

    /// Returns when specifications must be sent again.
    pub(super) fn deadline(&self) -> Option<Micros> {
        let connected = self.hosts.values().filter(|agent| agent.connected);
        let retries = connected.filter_map(|agent| agent.sent.as_ref()?.delivery.retry_at());
        retries.chain(self.specs_expire).min()
    }
}

const fn has_exited(status: &InstanceStatus) -> bool {
    match status.process {
        ProcessState::Exited { .. } => true,
        // In run 0 the agent is still saving the instance's first order.
        ProcessState::Stopped => status.run > 0,
        _ => false,
    }
}

const fn has_process(status: &InstanceStatus) -> bool {
    matches!(
        status.process,
        ProcessState::Running { .. } | ProcessState::Starting | ProcessState::Rebuilding { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of exits that a stopped instance with this run number causes.
    fn exits(run: u64) -> usize {
        let status = InstanceStatus {
            dbid: Dbid(2),
            shard: CATALOG,
            instance: InstanceId(2),
            run,
            process: ProcessState::Stopped,
            last_exit: None,
        };
        Agents::default().set_statuses("sdw1", vec![status]).len()
    }

    #[test]
    fn an_instance_that_was_never_started_has_not_ended() {
        assert_eq!((exits(0), exits(1)), (0, 1));
    }
}
