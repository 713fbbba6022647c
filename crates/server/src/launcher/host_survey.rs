//! What the agents know while no coordinator answers: which processes run, and why others exited.

use std::time::Duration;

use outrigger_cluster::placement::CATALOG;
use outrigger_cluster::{
    AgentRequest, AgentResponse, AgentTarget, CatalogBackup, DataDirState, DesiredState, Host,
    InstanceInventory, ProcessState, ask_agent,
};
use outrigger_net::rpc::{Encoding, RpcClient};

/// How long a process may fail to start before a command gives up. Its agent tries again meanwhile.
pub(crate) const EXITED_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit of an agent's answer. All agents are asked at once.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The answers of the agents.
pub(crate) struct HostSurvey {
    /// Each host with its instances; `None` if its agent does not answer.
    pub(crate) hosts: Vec<(Host, Option<Vec<InstanceInventory>>)>,
    /// The newest backup of the catalog that an agent has.
    pub(crate) backup: CatalogBackup,
    /// The coordinator's epoch and the number of that backup, by which backups are ordered.
    backup_age: (u64, u64),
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
            backup_age: (0, 0),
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

    async fn add(&mut self, hosts: Vec<Host>, limit: Duration) {
        let ask = |host: Host| {
            let agent = AgentTarget::at(&self.cluster, &host.agent_addresses);
            async move { (ask_agent(&agent, &AgentRequest::Inspect, limit).await, host) }
        };
        let asked: tokio::task::JoinSet<_> = hosts.into_iter().map(ask).collect();

        for (answer, host) in asked.join_all().await {
            let Ok(AgentResponse::Inventory { host: name, catalog_backup, instances, .. }) = answer
            else {
                self.hosts.push((host, None));
                continue;
            };

            let age = (catalog_backup.coordinator_epoch, catalog_backup.number);
            if age > self.backup_age
                && let Ok(backup) = CatalogBackup::decode(&catalog_backup.body)
            {
                self.backup = backup;
                self.backup_age = age;
            }

            let host = if name.is_empty() { host } else { Host { name, ..host } };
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
        outrigger_cluster::unarchived(&self.backup.rows, &Vec::from_iter(self.instances()))
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &InstanceInventory> {
        self.hosts.iter().flat_map(|(_, found)| found).flatten()
    }

    /// Returns the coordinator and the standby, as far as their agents answer.
    pub(crate) fn coordinators(&self) -> impl Iterator<Item = (&Host, &InstanceInventory)> {
        let hosts = self.hosts.iter();
        let all = hosts
            .flat_map(|(host, found)| found.iter().flatten().map(move |instance| (host, instance)));
        all.filter(|(_, instance)| {
            instance.spec.shard == CATALOG && instance.spec.desired_state != DesiredState::Removed
        })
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

    /// Returns the standby's addresses, or else those of a coordinator that may have been replaced.
    pub(crate) fn standby(&self) -> Option<String> {
        let acting = self.acting().map(|(_, instance)| instance.dbid);
        let (_, standby) =
            self.coordinators().min_by_key(|(_, instance)| Some(instance.dbid) == acting)?;
        Some(standby.spec.addresses.join(","))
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

        let voters = &self.backup.voters;
        let lost = silent.iter().filter(|host| voters.contains(&host.agent_addresses)).count();
        let all = voters.len();
        let left = voters.len().saturating_sub(lost);
        if lost > 0 && left <= all / 2 && !self.has_coordinator_exited() {
            return Some(format!(
                "a coordinator needs {} of {all} voting agents, and has {left}; start the agents \
                 of {names}",
                all / 2 + 1
            ));
        }

        let Some((host, coordinator)) = self.acting() else {
            let activate = format!("`outrigger activate-standby --standby {}`", self.standby()?);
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
