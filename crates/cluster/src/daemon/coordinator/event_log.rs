//! What a coordinator process tells administrators: events, incidents, and why it does not serve.
//!
//! [`Journal`] finds most events by comparing each state of the cluster with the one before. This
//! module adds the two that concern the process itself: its activation, and the failure of its
//! disk. The event loop sends each event to the process's log, the history and the agents
//! concerned.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrigger_net::ShardConfig;
use outrigger_node::internals::HANG_LIMIT;
use outrigger_wal::{InstanceId, Micros, Shortage};

use crate::admin::{
    CertificateReport, ClusterState, Diagnostics, Incident, InstanceState, Journal, Notice, Subject,
};
use crate::catalog::CatalogState;
use crate::catalog::tables::Dbid;
use crate::coordinator::CATALOG;

pub(super) struct EventLog {
    own: InstanceId,
    journal: Journal,
    /// Whether something has happened that the journal should see soon.
    pub(super) is_stale: bool,
    /// Whether this process's log ends below the durable floor that the voters have recorded.
    pub(super) is_below_floor: bool,
    /// The administrator who has asked this standby to become the coordinator.
    pub(super) activated_by: Option<String>,
    /// What the agent of each host has last reported about its certificate files.
    pub(super) certificates: BTreeMap<String, CertificateReport>,
    /// The newest known configuration of the catalog.
    config: Option<ShardConfig>,
    /// The last other process that was the coordinator. It is cleared once the activation of this
    /// process has been reported.
    replaced: Option<InstanceId>,
    /// Set while this process's disk accepts no writes.
    disk_failure: Option<Incident>,
    is_disk_failure_reported: bool,
}

impl EventLog {
    pub(super) fn new(own: InstanceId) -> Self {
        Self {
            own,
            journal: Journal::default(),
            is_stale: false,
            is_below_floor: false,
            activated_by: None,
            certificates: BTreeMap::new(),
            config: None,
            replaced: None,
            disk_failure: None,
            is_disk_failure_reported: false,
        }
    }

    /// Records a configuration of the catalog, unless a newer one is known.
    pub(super) fn set_config(&mut self, config: Option<&ShardConfig>) {
        let Some(config) = config else { return };
        if self.config.as_ref().is_some_and(|known| known.version >= config.version) {
            return;
        }

        if config.primary != self.own {
            self.replaced = Some(config.primary);
        }
        self.config = Some(config.clone());
    }

    /// Records for how long this process's disk has accepted no write, and what it lacks.
    pub(super) fn set_disk_state(&mut self, wait: Duration, shortage: Option<Shortage>) {
        // A lack of descriptors is no incident of the disk, unless it holds up a write for long.
        if wait <= HANG_LIMIT && shortage != Some(Shortage::DiskSpace) {
            self.disk_failure = None;
            return;
        }

        self.disk_failure.get_or_insert_with(|| Incident {
            since_seconds: since_unix_epoch().saturating_sub(wait).as_secs(),
            is_inherited: false,
            cause: Some(match shortage {
                Some(Shortage::DiskSpace) => "it is full".to_owned(),
                Some(shortage) => shortage.to_string(),
                None => "it hangs or fails".to_owned(),
            }),
        });
    }

    /// Returns whether an event is being held back until its cause is known.
    pub(super) const fn has_pending(&self) -> bool {
        self.journal.has_pending()
    }

    /// Forgets the incidents, because this process does not serve.
    pub(super) fn clear(&mut self) {
        self.journal = Journal::default();
    }

    /// Takes the present state, and returns the events to report.
    pub(super) fn observe(&mut self, state: ClusterState) -> Vec<Notice> {
        let mut notices = Vec::from_iter(self.take_activation(&state));
        notices.extend(self.take_disk_change(&state));
        notices.extend(self.journal.observe(state, Micros::from_elapsed(since_unix_epoch())));
        notices
    }

    pub(super) fn record_death(&mut self, instance: InstanceId) {
        self.journal.record_death(instance, Micros::from_elapsed(since_unix_epoch()));
    }

    /// Reports that this process's disk has failed or recovered. All agents get the event, because
    /// this host's own logs may lie on the same disk.
    fn take_disk_change(&mut self, state: &ClusterState) -> Option<Notice> {
        let own = find_instance(state, self.own)?;
        let has_failed = self.disk_failure.is_some();
        if self.is_disk_failure_reported == has_failed {
            return None;
        }
        self.is_disk_failure_reported = has_failed;

        let change = match &self.disk_failure {
            Some(Incident { cause: Some(cause), .. }) => format!("accepts no writes: {cause}"),
            Some(_) => "accepts no writes".to_owned(),
            None => "accepts writes again".to_owned(),
        };
        let text = format!("the disk of the coordinator, {}, {change}", own.label());
        Some(Notice { dbid: own.dbid, hosts: all_hosts(state), text })
    }

    /// Reports, once, that this process has replaced another coordinator.
    fn take_activation(&mut self, state: &ClusterState) -> Option<Notice> {
        let is_primary = self.config.as_ref()?.primary == self.own;
        let administrator = self.activated_by.take();
        if !is_primary {
            return None;
        }

        let old = find_instance(state, self.replaced.take()?)?;
        let new = find_instance(state, self.own)?;

        let cause = match administrator {
            Some(name) => format!("{name} asked for it"),
            None => "the old coordinator had stopped serving".to_owned(),
        };
        let text = format!(
            "standby activated: {} replaces {} as the coordinator: {cause}",
            new.label(),
            old.label()
        );
        Some(Notice { dbid: new.dbid, hosts: all_hosts(state), text })
    }

    /// Records why the standby cannot continue from its log.
    pub(super) fn set_standby_cause(&mut self, catalog: &CatalogState, text: &str) {
        for (dbid, row) in &catalog.instances {
            if row.shard == CATALOG && row.instance != self.own {
                self.journal.set_cause(*dbid, format!("it cannot follow the coordinator: {text}"));
            }
        }
    }

    /// Returns what is wrong in the cluster, since when, and why.
    pub(super) fn diagnostics(
        &self,
        catalog: &CatalogState,
        archive: Option<bytes::Bytes>,
    ) -> Diagnostics {
        let mut incidents = self.journal.incidents();
        for (subject, incident) in &mut incidents {
            if let Subject::Instance(dbid) = subject
                && is_excluded(catalog, *dbid)
            {
                complete_from_history(incident, catalog, *dbid);
            }
        }

        if let Some(incident) = &self.disk_failure {
            incidents.insert(Subject::CoordinatorDisk, incident.clone());
        }

        let mut certificates = self.certificates.clone();
        certificates.retain(|host, _| catalog.hosts.contains_key(host));
        Diagnostics { incidents, certificates, archive }
    }

    /// Returns why this process does not serve, and what helps.
    pub(super) fn why_not_serving(&self) -> String {
        let as_standby = self.config.as_ref().filter(|config| config.primary != self.own);
        let addresses = as_standby.and_then(|config| {
            first_address(config, config.primary).zip(first_address(config, self.own))
        });

        match addresses {
            Some((primary, own)) => format!(
                "it is the standby of {primary} (if that host is lost: `outrigger \
                 standby activate --standby {own}`)"
            ),
            None if self.is_below_floor => {
                "its catalog lacks changes that the voters know it has made, which happens if its \
                 disk was rolled back or a copy of its machine has run; activate the standby, or \
                 else see \"Copies of machines\" in docs/operating/runbook.md for `outrigger \
                 standby activate --lost`"
                    .to_owned()
            }
            None => "it does not serve before a majority of the agents has answered it".to_owned(),
        }
    }
}

fn find_instance(state: &ClusterState, id: InstanceId) -> Option<&InstanceState> {
    state.instances.iter().find(|instance| instance.row.instance == id)
}

fn all_hosts(state: &ClusterState) -> Vec<String> {
    state.hosts.iter().map(|entry| entry.host.name.clone()).collect()
}

/// Returns whether the configuration of its shard excludes this instance.
fn is_excluded(catalog: &CatalogState, dbid: Dbid) -> bool {
    let Some(row) = catalog.instances.get(&dbid) else { return false };
    let config = catalog.shards.get(&row.shard).and_then(|entry| entry.register.config());
    config.is_some_and(|config| config.is_excluded(row.instance))
}

/// Fills in what the journal has not seen from the instance's last entry in the history. An
/// incident may have begun under an earlier coordinator, and the journal is kept only in memory.
fn complete_from_history(incident: &mut Incident, catalog: &CatalogState, dbid: Dbid) {
    let Some(last) = catalog.history.iter().rfind(|entry| entry.dbid == Some(dbid)) else { return };
    if incident.is_inherited {
        incident.since_seconds = Duration::from_micros(last.at).as_secs();
    }
    incident.cause.get_or_insert_with(|| last.description.clone());
}

/// Returns the address under which administrators are shown a replica.
pub(super) fn first_address(config: &ShardConfig, instance: InstanceId) -> Option<&str> {
    config.replica(instance)?.addresses.first().map(String::as_str)
}

/// Returns the time of the wall clock, or zero if that is set before 1970.
pub(super) fn since_unix_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
