//! What the agents know while no coordinator answers: which processes run, and why others exited.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_cluster::internals::placement::CATALOG;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, CatalogBackup, DataDirState, DesiredState, Host,
    InstanceInventory, ProcessState, ask_agent,
};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_replica::internals::generation::GenerationState;

/// How long a process may fail to start before a command gives up. Its agent tries again meanwhile.
pub(crate) const EXITED_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The port at which agents are looked for if none is named.
const USUAL_AGENT_PORT: u16 = 7070;
/// Time limit of an agent's answer. All agents are asked at once.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The answers of the agents.
pub(crate) struct HostSurvey {
    /// Each host with its instances; `None` if its agent does not answer.
    pub(crate) hosts: Vec<(Host, Option<Vec<InstanceInventory>>)>,
    /// The newest backup of the catalog that an agent has.
    pub(crate) backup: CatalogBackup,
    /// The generation state of each agent that has answered, by its host.
    generation_states: BTreeMap<String, GenerationState>,
    /// The hosts that have the only vote, and have not heard all others since they booted.
    awaiting_generation_check: BTreeSet<String>,
    cluster: RpcClient,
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

        let known: Vec<_> = survey.backup.rows.hosts.values().cloned().collect();
        if !known.is_empty() {
            // A silent agent may have been named by an address alone.
            survey.hosts.retain(|(host, answer)| answer.is_some() || known.contains(host));
            let is_new =
                |host: &Host| survey.hosts.iter().all(|(asked, _)| asked.name != host.name);
            let others = known.into_iter().filter(is_new).collect();
            survey.add(others, limit).await;
        }

        survey.hosts.sort_by(|(left, _), (right, _)| left.name.cmp(&right.name));
        survey.hosts.dedup_by(|(left, _), (right, _)| left.name == right.name);
        survey
    }

    /// Asks the agents on the hosts of these coordinators, at their usual port.
    pub(crate) async fn beside(client: &RpcClient, coordinators: &str) -> Option<Self> {
        let places: Vec<_> =
            coordinators.split(',').filter_map(|address| address.trim().rsplit_once(':')).collect();
        let hosts = places.iter().map(|(host, _)| Host {
            name: (*host).to_owned(),
            agent_addresses: vec![format!("{host}:{USUAL_AGENT_PORT}")],
            ..Host::default()
        });

        let survey = Self::ask(client, hosts.collect()).await;
        // The agents of another cluster on the same hosts have their coordinator at another port.
        let is_ours = survey
            .coordinators()
            .filter_map(|(_, instance)| instance.spec.addresses.first()?.rsplit_once(':'))
            .any(|(_, port)| places.iter().any(|place| place.1 == port));
        is_ours.then_some(survey)
    }

    async fn add(&mut self, hosts: Vec<Host>, limit: Duration) {
        let ask = |host: Host| {
            let agent = AgentTarget::at(&self.cluster, &host.agent_addresses);
            async move { (ask_agent(&agent, &AgentRequest::Inspect, limit).await, host) }
        };
        let asked: tokio::task::JoinSet<_> = hosts.into_iter().map(ask).collect();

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
                self.hosts.push((host, None));
                continue;
            };

            let order = |backup: &CatalogBackup| (backup.rows.cluster, backup.rows.revision);
            if let Some(Ok(backup)) = catalog_backup.map(|stored| stored.decode())
                && order(&backup) > order(&self.backup)
            {
                self.backup = backup;
            }

            let host = if name.is_empty() { host } else { Host { name, ..host } };
            if awaits_generation_check {
                self.awaiting_generation_check.insert(host.name.clone());
            }
            self.generation_states.insert(host.name.clone(), generation_state);
            self.hosts.push((host, Some(instances)));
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
        self.hosts.iter().flat_map(|(_, found)| found).flatten()
    }

    /// Returns the coordinator and the standby, as far as their agents answer.
    pub(crate) fn coordinators(&self) -> impl Iterator<Item = (&Host, &InstanceInventory)> {
        let hosts = self.hosts.iter();
        let all = hosts
            .flat_map(|(host, found)| found.iter().flatten().map(move |instance| (host, instance)));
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

    /// Returns whether the agent of this host starts nothing, and another one shows that it is right
    /// to wait: a later generation was started, or is being started.
    pub(crate) fn must_keep_waiting(&self, host: &Host) -> bool {
        let Some(own) = self.generation_states.get(&host.name) else { return false };
        let mut fences = self.generation_states.values().filter_map(GenerationState::last_fence);
        let is_being_replaced =
            fences.any(|fence| fence.generation.is_later_than(own.generation()));
        self.awaits_generation_check(host) && (is_being_replaced || self.is_left_out(host))
    }

    pub(crate) fn awaits_generation_check(&self, host: &Host) -> bool {
        self.awaiting_generation_check.contains(&host.name)
    }

    /// Describes the risk of starting a host that has not heard all others since it booted.
    pub(crate) fn lone_start_risk(&self) -> Option<String> {
        let hosts = self.hosts.iter().map(|(host, _)| host);
        let mut waiting = hosts.clone().filter(|host| self.awaits_generation_check(host));
        let name = &waiting.find(|host| !self.must_keep_waiting(host))?.name;

        // If all hosts answer here, it is unknown which of them the waiting one cannot reach.
        let has_silent = self.hosts.iter().any(|(_, answer)| answer.is_none());
        let unheard = self.hosts.iter().filter(|(_, answer)| answer.is_none() || !has_silent);
        let others = unheard.map(|(host, _)| host.name.as_str()).filter(|other| other != name);
        Some(format!(
            "since it booted, {name} has not heard from {}, which may have taken over; in that \
             case {name} would serve old rows, and the writes that it acknowledges would be lost",
            others.collect::<Vec<_>>().join(", ")
        ))
    }

    /// Returns the command that forces a recovery without the hosts that do not answer.
    pub(crate) fn forced_recovery_command(&self) -> String {
        if self.hosts.is_empty() {
            return "`outrigger standby activate --lost HOST,... --cluster FILE.toml`".to_owned();
        }

        let silent = self.hosts.iter().filter(|(_, answer)| answer.is_none());
        let lost: Vec<_> = silent.map(|(host, _)| host.name.as_str()).collect();
        format!("`{}`", format!("outrigger standby activate --lost {}", lost.join(",")).trim_end())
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
        self.coordinators().min_by_key(|(_, instance)| Some(instance.dbid) == acting)
    }

    /// Returns whether the coordinator's process has exited by itself.
    pub(crate) fn has_coordinator_exited(&self) -> bool {
        self.acting()
            .is_some_and(|(_, instance)| matches!(instance.process, ProcessState::Exited { .. }))
    }

    /// Returns why no coordinator serves, and what to type; `None` if the agents do not tell.
    pub(crate) fn diagnosis(&self) -> Option<String> {
        let silent: Vec<_> = self
            .hosts
            .iter()
            .filter(|(_, answer)| answer.is_none())
            .map(|(host, _)| host)
            .collect();
        let names = silent.iter().map(|host| host.name.as_str()).collect::<Vec<_>>().join(", ");

        let command = self.forced_recovery_command();
        if self
            .generation_states
            .values()
            .any(|generation_state| generation_state.last_fence().is_some())
        {
            return Some(format!("a forced recovery has not finished: {command}"));
        }

        if let Some(risk) = self.lone_start_risk() {
            return Some(format!(
                "{risk}. It starts once it reaches all agents; or, if you are sure that no host \
                 has taken over: `outrigger start`"
            ));
        }

        let Some((_, any_coordinator)) = self.coordinators().next() else {
            let has_catalog = !self.backup.rows.hosts.is_empty() && !silent.is_empty();
            return has_catalog.then(|| {
                format!(
                    "no host with the catalog answers; start the agent of {names}, or if the \
                     hosts are off for good: {command}"
                )
            });
        };

        let voters = &any_coordinator.spec.voters;
        let lost = silent.iter().filter(|host| voters.contains(&host.agent_addresses)).count();
        let all = voters.len();
        let left = voters.len().saturating_sub(lost);
        if lost > 0 && left <= all / 2 && !self.has_coordinator_exited() {
            return Some(format!(
                "a coordinator needs {} of {all} voting agents, and has {left}; start the agents \
                 of {names}, or if the hosts are off for good: {command}",
                all / 2 + 1
            ));
        }

        let Some((host, coordinator)) = self.acting() else {
            let addresses = self.standby()?.1.spec.addresses.join(",");
            let activate = format!("`outrigger standby activate --standby {addresses}`");
            return Some(if silent.is_empty() {
                format!("no agent has the coordinator any more: {activate}")
            } else {
                format!(
                    "the coordinator's host does not answer; start the agent of {names}, or if \
                     the host is lost: {activate}"
                )
            });
        };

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
}
