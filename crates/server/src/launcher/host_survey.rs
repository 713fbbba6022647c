//! What the agents know while no coordinator answers: which processes run, and why others exited.
//!
//! Every agent keeps a backup of the catalog, so a single agent that answers leads to all others.
//! [`HostSurvey::diagnosis`] turns their answers into the reason why no coordinator serves, and the
//! command that helps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_cluster::internals::placement::CATALOG;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, CatalogBackup, DataDirState, DesiredState, Host,
    InstanceInventory, ProcessState, ask_agent,
};
use outrigger_input::{join_address, split_address};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_replica::internals::generation::GenerationState;
use tokio::task::JoinSet;

/// How long a process may fail to start before a command gives up. Its agent tries again meanwhile.
pub(crate) const EXITED_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The port at which agents are looked for if none is named.
const USUAL_AGENT_PORT: u16 = 7070;
/// Time limit of an agent's answer. All agents are asked at once.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The answers of the agents.
pub(crate) struct HostSurvey {
    /// In the order of their names.
    pub(crate) hosts: Vec<SurveyedHost>,
    /// The newest backup of the catalog that an agent has.
    pub(crate) backup: CatalogBackup,
    /// The generation state of each agent that has answered, by its host.
    generation_states: BTreeMap<String, GenerationState>,
    /// The hosts that have the only vote, and have not heard all others since they booted.
    awaiting_generation_check: BTreeSet<String>,
    cluster: RpcClient,
}

/// A host whose agent was asked.
pub(crate) struct SurveyedHost {
    pub(crate) host: Host,
    /// `None` if the agent does not answer.
    pub(crate) instances: Option<Vec<InstanceInventory>>,
}

impl SurveyedHost {
    pub(crate) const fn has_answered(&self) -> bool {
        self.instances.is_some()
    }
}

impl HostSurvey {
    /// Asks these agents, and then the others that they know.
    pub(crate) async fn ask(client: &RpcClient, hosts: Vec<Host>) -> Self {
        Self::ask_within(client, hosts, AGENT_TIMEOUT).await
    }

    /// As [`Self::ask`], for a decision that should wait for a slow agent.
    pub(crate) async fn ask_within(client: &RpcClient, hosts: Vec<Host>, limit: Duration) -> Self {
        let mut survey = Self {
            hosts: Vec::new(),
            backup: CatalogBackup::default(),
            generation_states: BTreeMap::new(),
            awaiting_generation_check: BTreeSet::new(),
            cluster: client.for_cluster(outrigger_wal::ClusterId::default()),
        };
        survey.add(hosts, limit).await;

        let mut known: Vec<_> = survey.backup.rows.hosts.values().cloned().collect();
        if !known.is_empty() {
            // A silent agent may have been named by an address alone. The catalog has its real
            // name.
            survey.hosts.retain(|asked| asked.has_answered() || known.contains(&asked.host));
            known.retain(|host| survey.all_hosts().all(|asked| asked.name != host.name));
            survey.add(known, limit).await;
        }

        survey.hosts.sort_by(|left, right| left.host.name.cmp(&right.host.name));
        survey.hosts.dedup_by(|left, right| left.host.name == right.host.name);
        survey
    }

    /// Asks the agents on the hosts of these coordinators, at their usual port.
    pub(crate) async fn beside(client: &RpcClient, coordinators: &str) -> Option<Self> {
        let places: Vec<_> =
            coordinators.split(',').filter_map(|address| split_address(address.trim())).collect();
        let hosts = places.iter().map(|(host, _)| Host {
            name: (*host).to_owned(),
            agent_addresses: vec![join_address(host, USUAL_AGENT_PORT)],
            ..Host::default()
        });

        let survey = Self::ask(client, hosts.collect()).await;
        // The agents of another cluster on the same hosts have their coordinator at another port.
        let is_ours = survey
            .coordinators()
            .filter_map(|(_, instance)| split_address(instance.spec.addresses.first()?))
            .any(|(_, port)| places.iter().any(|(_, wanted)| *wanted == port));
        is_ours.then_some(survey)
    }

    async fn add(&mut self, hosts: Vec<Host>, limit: Duration) {
        let mut asked = JoinSet::new();
        for host in hosts {
            let agent = AgentTarget::at(&self.cluster, &host.agent_addresses);
            asked.spawn(
                async move { (ask_agent(&agent, &AgentRequest::Inspect, limit).await, host) },
            );
        }

        for (answer, host) in asked.join_all().await {
            let Ok(AgentResponse::Inventory {
                host: name,
                generation_state,
                catalog_backup,
                instances,
                awaits_generation_check,
                ..
            }) = answer
            else {
                self.hosts.push(SurveyedHost { host, instances: None });
                continue;
            };

            if let Some(Ok(backup)) = catalog_backup.map(|stored| stored.decode())
                && is_newer(&backup, &self.backup)
            {
                self.backup = backup;
            }

            let host = Host { name: name.unwrap_or(host.name), ..host };
            if awaits_generation_check {
                self.awaiting_generation_check.insert(host.name.clone());
            }
            self.generation_states.insert(host.name.clone(), generation_state);
            self.hosts.push(SurveyedHost { host, instances: Some(instances) });
        }
    }

    /// Describes what the archive lacks of a stopped cluster.
    pub(crate) fn unarchived(&self) -> Vec<String> {
        if !self.hosts.is_empty() && self.backup.rows.hosts.is_empty() {
            return vec![
                "no agent has sent the catalog, so an archive may lack commits".to_owned(),
            ];
        }
        outrigger_cluster::internals::unarchived(
            &self.backup.rows,
            &Vec::from_iter(self.instances()),
        )
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &InstanceInventory> {
        self.hosts.iter().flat_map(|asked| &asked.instances).flatten()
    }

    pub(crate) fn all_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().map(|asked| &asked.host)
    }

    /// Returns the hosts whose agents do not answer.
    fn silent_hosts(&self) -> Vec<&Host> {
        self.hosts.iter().filter(|asked| !asked.has_answered()).map(|asked| &asked.host).collect()
    }

    /// Returns the coordinator and the standby, as far as their agents answer.
    pub(crate) fn coordinators(&self) -> impl Iterator<Item = (&Host, &InstanceInventory)> {
        let all = self.hosts.iter().flat_map(|SurveyedHost { host, instances }| {
            instances.iter().flatten().map(move |instance| (host, instance))
        });
        all.filter(|(host, instance)| {
            instance.spec.shard == CATALOG
                && instance.spec.desired_state != DesiredState::Removed
                && !self.is_left_out(host)
        })
    }

    /// Returns whether a later generation than the host's was started.
    fn is_left_out(&self, host: &Host) -> bool {
        let Some(own) = self.generation_states.get(&host.name) else { return false };
        self.generation_states
            .values()
            .any(|other| other.latest_started().is_later_than(own.generation()))
    }

    /// Returns whether the agent of this host starts nothing, and another one shows that it is
    /// right to wait: a later generation was started, or is being started.
    pub(crate) fn must_keep_waiting(&self, host: &Host) -> bool {
        let Some(own) = self.generation_states.get(&host.name) else { return false };
        let mut fences = self.generation_states.values().filter_map(GenerationState::last_fence);
        let is_being_replaced =
            fences.any(|fence| fence.generation.is_later_than(own.generation()));
        self.awaits_generation_check(host) && (is_being_replaced || self.is_left_out(host))
    }

    /// Returns whether the agent of this host starts nothing until it has heard from all others,
    /// because they may have forced a recovery without it.
    pub(crate) fn awaits_generation_check(&self, host: &Host) -> bool {
        self.awaiting_generation_check.contains(&host.name)
    }

    /// Describes the risk of starting a host that has not heard all others since it booted.
    pub(crate) fn lone_start_risk(&self) -> Option<String> {
        let waiting = self
            .all_hosts()
            .find(|host| self.awaits_generation_check(host) && !self.must_keep_waiting(host))?;
        let name = &waiting.name;

        // If all hosts answer here, it is unknown which of them the waiting one cannot reach.
        let mut unheard = self.silent_hosts();
        if unheard.is_empty() {
            unheard.extend(self.all_hosts());
        }
        unheard.retain(|host| host.name != *name);

        Some(format!(
            "since it booted, {name} has not heard from {}, which may have taken over; in that \
             case {name} would serve old rows, and the writes that it acknowledges would be lost",
            join_names(&unheard, ", ")
        ))
    }

    /// Returns the command that forces a recovery without the hosts that do not answer.
    pub(crate) fn forced_recovery_command(&self) -> String {
        if self.hosts.is_empty() {
            return "`outrigger standby activate --lost HOST,... --cluster FILE.toml`".to_owned();
        }

        let lost = join_names(&self.silent_hosts(), ",");
        let command = format!("outrigger standby activate --lost {lost}");
        format!("`{}`", command.trim_end())
    }

    /// Returns the coordinator according to the newest control file, if its agent answers.
    fn acting(&self) -> Option<(&Host, &InstanceInventory)> {
        let configs = self.coordinators().filter_map(|(_, instance)| match &instance.data {
            DataDirState::Replica(control) => control.config.as_ref(),
            _ => None,
        });
        let newest = configs.max_by_key(|config| config.version);
        self.coordinators().find(|(_, instance)| {
            newest.is_none_or(|config| config.primary == instance.spec.instance)
        })
    }

    /// Returns the standby, or else a coordinator that may have been replaced.
    pub(crate) fn standby(&self) -> Option<(&Host, &InstanceInventory)> {
        let acting = self.acting().map(|(_, instance)| instance.dbid);
        self.coordinators()
            .find(|(_, instance)| Some(instance.dbid) != acting)
            .or_else(|| self.coordinators().next())
    }

    /// Returns whether the coordinator's process has exited by itself.
    pub(crate) fn has_coordinator_exited(&self) -> bool {
        self.acting()
            .is_some_and(|(_, instance)| matches!(instance.process, ProcessState::Exited { .. }))
    }

    /// Returns why no coordinator serves, and what to type; `None` if the agents do not tell.
    pub(crate) fn diagnosis(&self) -> Option<String> {
        if self.generation_states.values().any(|state| state.last_fence().is_some()) {
            let command = self.forced_recovery_command();
            return Some(format!("a forced recovery has not finished: {command}"));
        }

        if let Some(risk) = self.lone_start_risk() {
            return Some(format!(
                "{risk}. It starts once it reaches all agents; or, if you are sure that no host \
                 has taken over: `outrigger start`"
            ));
        }

        let Some((_, any_coordinator)) = self.coordinators().next() else {
            return self.diagnose_missing_catalog();
        };
        if let Some(diagnosis) = self.diagnose_missing_majority(&any_coordinator.spec.voters) {
            return Some(diagnosis);
        }

        match self.acting() {
            Some((host, coordinator)) => diagnose_process(host, coordinator),
            None => self.diagnose_missing_coordinator(),
        }
    }

    /// Neither the coordinator nor the standby is on a host that answers.
    fn diagnose_missing_catalog(&self) -> Option<String> {
        let silent = self.silent_hosts();
        if self.backup.rows.hosts.is_empty() || silent.is_empty() {
            return None;
        }

        Some(format!(
            "neither the coordinator's nor the standby's host answers; start the agent of {}, or \
             if the hosts are off for good: {}",
            join_names(&silent, ", "),
            self.forced_recovery_command()
        ))
    }

    /// Too few of the `voters` answer. A coordinator that has exited has a more precise reason.
    fn diagnose_missing_majority(&self, voters: &[Vec<String>]) -> Option<String> {
        let silent = self.silent_hosts();
        let lost = silent.iter().filter(|host| voters.contains(&host.agent_addresses)).count();
        let all = voters.len();
        let left = all.saturating_sub(lost);
        let majority = all / 2 + 1;
        if lost == 0 || left >= majority || self.has_coordinator_exited() {
            return None;
        }

        Some(format!(
            "a coordinator needs {majority} of {all} voting agents, and has {left}; start the \
             agents of {}, or if the hosts are off for good: {}",
            join_names(&silent, ", "),
            self.forced_recovery_command()
        ))
    }

    /// Only the standby is on a host that answers.
    fn diagnose_missing_coordinator(&self) -> Option<String> {
        let (_, standby) = self.standby()?;
        let addresses = standby.spec.addresses.join(",");
        let activate = format!("`outrigger standby activate --standby {addresses}`");

        let silent = self.silent_hosts();
        if silent.is_empty() {
            return Some(format!("no agent has the coordinator any more: {activate}"));
        }
        Some(format!(
            "the coordinator's host does not answer; start the agent of {}, or if the host is \
             lost: {activate}",
            join_names(&silent, ", ")
        ))
    }
}

/// The coordinator's agent answers, so it knows if the process has exited or was stopped.
fn diagnose_process(host: &Host, coordinator: &InstanceInventory) -> Option<String> {
    let start = format!("`outrigger start --agent {}`", host.agent_addresses.first()?);
    let subject = format!("the coordinator (dbid {} on {})", coordinator.dbid, host.name);
    match &coordinator.process {
        ProcessState::Exited { text, .. } => {
            Some(format!("{subject} is down: {text}; remove the cause, then {start}"))
        }
        ProcessState::Stopped => Some(format!("{subject} was stopped; start it with {start}")),
        _ => None,
    }
}

/// Orders backups by their generation first, and by their revision within one generation.
fn is_newer(backup: &CatalogBackup, other: &CatalogBackup) -> bool {
    (backup.rows.cluster, backup.rows.revision) > (other.rows.cluster, other.rows.revision)
}

fn join_names(hosts: &[&Host], separator: &str) -> String {
    hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(separator)
}
