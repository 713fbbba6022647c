//! Findings about hosts: their agents, and their networks.
//!
//! A host that is gone takes all its replicas with it. It gets one finding, which lists the
//! consequences as its effects, and its replicas get none of their own.

use outrigger_cluster::internals::DesiredState;
use outrigger_cluster::internals::admin::{HostState, InstanceState, Subject};

use super::Finding;
use super::evidence::Evidence;
use super::wording::{REPEAT_FORCED_RECOVERY, list};
use crate::cli::state::replicas::{CATALOG, ReplicaEntry};

impl Evidence<'_> {
    /// Reports the first thing that is wrong with a host.
    pub(super) fn host(&self, host: &HostState) -> Option<Finding> {
        if host.is_fenced {
            Some(self.fenced_host(host))
        } else if host.has_returned {
            Some(self.returned_host(host))
        } else if self.is_in_maintenance(host) {
            self.stopped_host(host)
        } else if host.agent_connected {
            refusing_agent(host)
        } else {
            Some(self.disconnected_host(host))
        }
    }

    fn fenced_host(&self, host: &HostState) -> Finding {
        let name = &host.host.name;
        let what = format!("host {name} is fenced");
        let why = "its agent runs no instances, because a forced recovery has not finished";

        let effects = self.effects(&self.replicas_on(name));
        Finding { effects, ..Finding::new(what, place(host), why, REPEAT_FORCED_RECOVERY) }
    }

    fn returned_host(&self, host: &HostState) -> Finding {
        let name = &host.host.name;
        let what = format!("host {name} has returned");
        let why = "its agent runs no instances, because a forced recovery named it as lost";

        let effects = self.effects(&self.replicas_on(name));
        Finding { effects, ..Finding::new(what, place(host), why, "`outrigger recover`") }
    }

    fn stopped_host(&self, host: &HostState) -> Option<Finding> {
        let name = &host.host.name;
        let replicas = self.replicas_on(name);
        let what = format!("host {name} is stopped");
        let why = "an administrator stopped it, or named it as lost";
        let next = format!("`outrigger start --host {name}`");

        let mut finding = Finding::new(what, place(host), why, next);
        finding.effects = self.effects(&replicas);
        finding.effects.extend(self.missing_vote(host));

        // The coordinator records the stop for each instance, and not for the host.
        let mut finding = self.with_incident(&Subject::Instance(replicas.last()?.dbid()?), finding);

        // The rows of a host that a new generation has left out look like those of a stopped one.
        if !host.agent_connected && self.is_after_forced_recovery() {
            why.clone_into(&mut finding.why);
            finding.next +=
                "; if the host is lost: `outrigger recover -p NEWHOST --cluster FILE.toml`";
        }
        Some(finding)
    }

    /// Reports a host whose agent is not connected. Its instances may or may not still answer.
    fn disconnected_host(&self, host: &HostState) -> Finding {
        let name = &host.host.name;
        let mut finding =
            if self.is_out_of_service(name) { self.silent_host(host) } else { silent_agent(host) };

        if let Some(refusal) = &host.refusal {
            finding.what = format!("the agent of {name} does not work with this coordinator");
            finding.why.clone_from(refusal);
            finding.next = "`outrigger version` shows the release of each process".to_owned();
        }
        finding.effects.extend(self.missing_vote(host));
        self.with_incident(&Subject::Host(name.clone()), finding)
    }

    fn silent_host(&self, host: &HostState) -> Finding {
        let name = &host.host.name;
        let replicas = self.replicas_on(name);

        // The catalog has the lowest id, so it is the highest only on a host without segments.
        let replace = match replicas.iter().map(|replica| replica.shard).max() {
            None => format!("remove-host {name}"),
            Some(CATALOG) => "standby remove".to_owned(),
            Some(_) => "recover -p NEWHOST --cluster FILE.toml".to_owned(),
        };
        let start = start_agent(name);
        let next = format!(
            "{start}, then `outrigger recover`; if the host is lost: `outrigger {replace}`"
        );

        let mut places = vec![place(host)];
        places.extend(replicas.iter().map(|replica| replica.name()));

        let what = format!("host {name} does not answer");
        let why = "it is down or cut off, or none of its processes runs";
        let mut finding = Finding::new(what, places.join(", "), why, next);

        // In a cluster that does not run, the replicas would be down anyway.
        if self.state.run_state.is_running() {
            finding.effects = self.effects(&replicas);
        }
        finding
    }

    /// Reports a host whose instances answer at only some of their addresses.
    pub(super) fn network(&self, host: &str) -> Option<Finding> {
        if self.is_out_of_service(host) {
            return None;
        }

        let affected: Vec<_> = self
            .instances_on(host)
            .filter(|instance| !instance.unreachable_addresses.is_empty())
            .collect();
        let subject = Subject::Network(affected.first()?.dbid);
        let silent = list(affected.iter().flat_map(|instance| &instance.unreachable_addresses));

        let what = format!("host {host} answers at only some of its addresses");
        let place = list(affected.iter().map(|instance| instance.label()));
        let why = format!("no answer from {silent}");
        let next = "check that network, and open these ports for TCP and UDP";
        Some(self.with_incident(&subject, Finding::new(what, place, why, next)))
    }

    /// Returns whether the host as a whole is the reason why its replicas are down.
    pub(super) fn is_out_of_service(&self, host: &str) -> bool {
        let is_fenced = self.host_state(host).is_some_and(|host| host.is_fenced);
        let has_cause = self.lacks_agent(host) || self.has_stopped_instance(host) || is_fenced;
        has_cause && !self.replicas().any(|replica| replica.host() == host && replica.is_alive())
    }

    pub(super) fn lacks_agent(&self, host: &str) -> bool {
        self.host_state(host).is_some_and(|host| !host.agent_connected)
    }

    /// Returns whether the host is out of service because an administrator has stopped it.
    fn is_in_maintenance(&self, host: &HostState) -> bool {
        let name = &host.host.name;

        // A host that was stopped may be switched off. But a recovery that is given up also stops
        // an instance, which must not hide the loss of its host, so all of them have to be stopped.
        let is_silence_expected = self.has_stopped_instance(name) && !self.should_run_any(name);

        (host.agent_connected || is_silence_expected)
            && host.refusal.is_none()
            && self.is_out_of_service(name)
    }

    /// Returns whether an instance of the host was stopped, while the cluster runs on.
    fn has_stopped_instance(&self, host: &str) -> bool {
        let mut instances = self.instances_on(host);
        self.state.run_state.is_running()
            && instances.any(|instance| instance.row.desired_state == DesiredState::Down)
    }

    fn should_run_any(&self, host: &str) -> bool {
        let mut instances =
            self.replicas_on(host).into_iter().filter_map(|replica| replica.instance);
        instances.any(|instance| instance.row.desired_state.should_run())
    }

    /// Returns the count of the votes, if this host has one that it cannot cast.
    fn missing_vote(&self, host: &HostState) -> Option<String> {
        let is_voter = self.state.votes.iter().any(|vote| vote.host == host.host.name);
        (is_voter && !host.agent_connected).then(|| self.state.vote_count().to_string())
    }

    fn host_state(&self, name: &str) -> Option<&HostState> {
        self.state.hosts.iter().find(|host| host.host.name == name)
    }

    fn instances_on(&self, host: &str) -> impl Iterator<Item = &InstanceState> {
        self.state.instances.iter().filter(move |instance| instance.row.host == host)
    }

    fn replicas_on(&self, host: &str) -> Vec<&ReplicaEntry<'_>> {
        self.replicas().filter(|replica| replica.host() == host).collect()
    }
}

fn refusing_agent(host: &HostState) -> Option<Finding> {
    let why = host.refusal.as_ref()?;
    let next = "if a newer coordinator exists, use that one; otherwise move agent-0 and agent-1 \
                out of the agent's directory, and `systemctl reload outrigger-agent`";
    Some(Finding::new("an agent refuses this coordinator", place(host), why, next))
}

fn silent_agent(host: &HostState) -> Finding {
    let name = &host.host.name;
    let what = format!("the agent of {name} does not answer");
    let why = "it has exited, or its port is closed; the host's instances still answer";
    Finding::new(what, place(host), why, start_agent(name))
}

fn start_agent(name: &str) -> String {
    format!("on {name}: `systemctl start outrigger-agent`")
}

fn place(host: &HostState) -> String {
    format!("host {} ({})", host.host.name, host.host.agent_addresses.join(", "))
}
