//! What is wrong with a cluster: a verdict, and one finding for each cause.
//!
//! `state`, `top`, the status page and the metrics all show an [`Assessment`], so they cannot
//! disagree. Whatever merely follows from a cause, as a failover does from a lost host, is an
//! effect within that finding.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;
use outrigger_cluster::internals::admin::{
    ClusterState, ConsistencyWarning, ConsistencyWarningKind, Diagnostics, HostState,
    InstanceCondition, InstanceState, Subject, VoteState, VoteStatus,
};
use outrigger_cluster::internals::{
    ArchiveReport, ClusterRunState, DesiredState, ProcessState, WaitReason,
};
use outrigger_node::internals::{EXPIRY_WARNING, Expiry};
use outrigger_replica::StoreCall;
use serde::Serialize;

use super::archive::{self, Problem};
use super::replicas::{CATALOG, Pair, ReplicaEntry, pairs};
use crate::cli::page::{Cell, Fact, Page};
use crate::cli::time::rough_duration;
use crate::cli::votes::status_text;

/// A list in a finding is cut off after this many entries, the contents of two large hosts.
const MAX_LISTED: usize = 32;

const WAIT: &str = "wait, then `outrigger state -e`";
const STOPPED: &str = "an administrator stopped it";
const REPEAT_FORCED_RECOVERY: &str =
    "repeat `outrigger standby activate --lost`, with the same hosts";
const ONE_DISK: &str = "to go on with one disk: `outrigger config --set min_in_sync=1`";

/// How urgently something needs an administrator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::cli) enum Level {
    Ok,
    Warning,
    Critical,
}

/// A cause, and what to do about it.
#[derive(Default, Debug, Serialize)]
pub(in crate::cli) struct Finding {
    pub(in crate::cli) what: String,
    #[serde(rename = "where")]
    pub(super) place: String,
    pub(super) since: Option<String>,
    pub(super) why: String,
    /// What follows from it, the worst first.
    pub(super) effects: Vec<String>,
    pub(super) next: String,
}

impl Finding {
    pub(in crate::cli) fn facts(&self) -> Vec<Fact> {
        let mut facts = vec![
            Fact::new("What", "what", &self.what),
            Fact::new("Where", "where", &self.place),
            Fact::new(
                "Since",
                "since",
                self.since.clone().map_or(Cell::Missing("unknown"), Cell::Text),
            ),
            Fact::new("Why", "why", &self.why),
        ];
        if !self.effects.is_empty() {
            facts.push(Fact::new("Means", "effects", Cell::Lines(self.effects.clone())));
        }

        facts.push(Fact::new("Next", "next", &self.next));
        facts
    }
}

#[derive(Debug, Serialize)]
pub(in crate::cli) struct Assessment {
    pub(in crate::cli) level: Level,
    /// One line with the name of the cluster and the worst fact about it.
    pub(in crate::cli) verdict: String,
    /// In the order in which an administrator should deal with them.
    pub(in crate::cli) findings: Vec<Finding>,
}

impl Assessment {
    /// `others` are findings that the coordinator cannot know of.
    pub(in crate::cli) fn new(
        state: &ClusterState,
        diagnostics: &Diagnostics,
        others: Vec<Finding>,
        now: SystemTime,
    ) -> Self {
        let pairs = pairs(state);
        let archive = ArchiveReport::of(diagnostics);
        let mut findings = Evidence { state, diagnostics, pairs: &pairs, now }.findings();
        for Problem { what, url, since, reason, next } in archive.iter().flat_map(archive::problems)
        {
            let since = Some(moment(UNIX_EPOCH + Duration::from_micros(since.0), now));
            findings.push(Finding { since, ..finding(what, url, reason, next) });
        }

        findings.extend(others);
        findings.extend(super::certificate_files::findings(state, diagnostics, now));
        findings.extend(diagnostics.certificates.iter().filter_map(|(host, report)| {
            certificate(&format!("host {host}"), &report.end.clone()?.into(), now)
        }));

        let data = || pairs.iter().filter(|pair| pair.shard != CATALOG);
        let is_stuck = is_catalog_stuck(state, &pairs);
        let waits_for_removal = |pair: &Pair<'_>| is_stuck && has_dead_member(pair);
        let unserved =
            contents(data().filter(|pair| !pair.takes_writes() || waits_for_removal(pair)));
        let unhealthy = state.unhealthy_shards();
        let unready = contents(data().filter(|pair| unhealthy.contains(&pair.shard)));
        let worst = single_copies(data())
            .or_else(|| Some(findings.first()?.what.clone()))
            .or_else(|| Some(format!("not every replica of {} is ready", unready?)));
        let (level, verdict) = if state.run_state == ClusterRunState::Stopped {
            (Level::Warning, "is stopped".into())
        } else if let Some(contents) = unserved {
            (Level::Critical, format!("is failing: no writes to {contents}"))
        } else if let Some(worst) = worst {
            (Level::Warning, format!("needs attention: {worst}"))
        } else {
            (Level::Ok, "is healthy".into())
        };

        let follows = archive.is_some_and(|report| report.settings.follow.is_some());
        let kind = if follows { ", a read-only second site," } else { "" };
        Self { level, verdict: format!("Cluster {}{kind} {verdict}", state.name), findings }
    }

    pub(in crate::cli) fn is_wrong(&self) -> bool {
        self.level != Level::Ok
    }

    pub(super) fn add_findings(&self, page: &mut Page) {
        if !self.findings.is_empty() {
            let blocks = self.findings.iter().map(Finding::facts).collect();
            page.rule().line("What to do, in this order").blocks("findings", blocks);
        }
    }
}

/// Returns whether no configuration can change. The catalog's commits wait for a dead standby until
/// the voters have removed it.
fn is_catalog_stuck(state: &ClusterState, pairs: &[Pair<'_>]) -> bool {
    let mut catalog = pairs.iter().filter(|pair| pair.shard == CATALOG);
    state.is_outdated || (state.vote_count().spare().is_none() && catalog.any(has_dead_member))
}

fn has_dead_member(pair: &Pair<'_>) -> bool {
    pair.mirrors().any(|mirror| mirror.is_member() && !mirror.is_alive())
}

/// Adds the findings to the output of a command, and returns whether something is wrong.
pub(in crate::cli) fn add(
    page: &mut Page,
    state: &ClusterState,
    diagnostics: &Diagnostics,
) -> bool {
    let assessment = Assessment::new(state, diagnostics, Vec::new(), SystemTime::now());
    assessment.add_findings(page);
    assessment.is_wrong()
}

pub(super) fn finding(
    what: impl Into<String>,
    place: impl Into<String>,
    why: impl Into<String>,
    next: impl Into<String>,
) -> Finding {
    Finding {
        what: what.into(),
        place: place.into(),
        why: why.into(),
        next: next.into(),
        ..Finding::default()
    }
}

struct Evidence<'a> {
    state: &'a ClusterState,
    diagnostics: &'a Diagnostics,
    pairs: &'a [Pair<'a>],
    now: SystemTime,
}

impl Evidence<'_> {
    fn findings(&self) -> Vec<Finding> {
        let state = self.state;
        // ORDER: consistency warnings come first, because a recovery may discard what they are
        // about.
        let mut found: Vec<_> = state
            .consistency_warnings
            .iter()
            .filter_map(|warning| self.consistency_warning(warning))
            .collect();
        found.extend(self.lost_majority());
        found.extend(self.coordinator_disk());
        found.extend(state.hosts.iter().filter_map(|host| self.host(host)));
        found.extend(state.votes.iter().filter_map(|vote| self.vote(vote)));

        if let Some(cluster) = self.cluster() {
            found.push(cluster);
            return found;
        }

        let data = || self.pairs.iter().filter(|pair| pair.shard != CATALOG);
        found.extend(data().filter_map(|pair| self.shard(pair)));
        found.extend(data().flat_map(|pair| self.unready_replicas(pair)));
        found.extend(self.instances());
        found.extend(state.instances.iter().filter_map(Self::store));
        found.extend(state.hosts.iter().filter_map(|host| self.network(&host.host.name)));
        found.extend(self.roles());
        found
    }

    /// Adds what the coordinator remembers: the beginning, and perhaps a better cause.
    fn explain(&self, subject: &Subject, finding: Finding) -> Finding {
        let Some(incident) = self.diagnostics.incident(subject) else { return finding };
        let since = moment(UNIX_EPOCH + Duration::from_secs(incident.since_seconds), self.now);
        let earlier = if incident.is_inherited { " or earlier" } else { "" };
        let why = incident.cause.clone().unwrap_or(finding.why);
        Finding { since: Some(since + earlier), why, ..finding }
    }

    fn replicas(&self) -> impl Iterator<Item = &ReplicaEntry<'_>> {
        self.pairs.iter().flat_map(Pair::remaining)
    }

    fn lacks_agent(&self, host: &str) -> bool {
        self.state.hosts.iter().any(|member| member.host.name == host && !member.agent_connected)
    }

    /// Returns whether an administrator has stopped the host, while the cluster runs on.
    fn is_stopped(&self, host: &str) -> bool {
        let mut here = self.state.instances.iter().filter(|instance| instance.row.host == host);
        self.state.run_state.is_running()
            && here.any(|instance| instance.row.desired_state == DesiredState::Down)
    }

    /// Returns whether the host as a whole is the reason why its replicas are down.
    fn is_away(&self, host: &str) -> bool {
        let is_fenced = self.state.hosts.iter().any(|it| it.host.name == host && it.is_fenced);
        (self.lacks_agent(host) || self.is_stopped(host) || is_fenced)
            && !self.replicas().any(|replica| replica.host() == host && replica.is_alive())
    }

    /// Returns what follows from the absence of these replicas.
    fn effects(&self, absent: &[&ReplicaEntry<'_>]) -> Vec<String> {
        let has = |shard| absent.iter().any(|replica| replica.shard == shard);
        let hit = || self.pairs.iter().filter(|pair| pair.shard != CATALOG && has(pair.shard));
        let mut effects = Vec::new();
        for Pair { shard, .. } in hit().filter(|pair| pair.is_below_min_in_sync()) {
            effects.push(format!("content {shard} takes no writes; {ONE_DISK}"));
        }

        effects.extend(single_copies(hit()));
        for pair in hit().filter(|pair| pair.is_changing()) {
            effects.push(format!("content {}: {}", pair.shard, pair.note()));
        }

        let taken_over = hit().filter(|pair| pair.is_served_by_mirror() && pair.is_available());
        if let Some(contents) = contents(taken_over) {
            let back = "once in sync, `outrigger recover -r` switches back";
            effects.push(format!("mirrors have taken over {contents}; {back}"));
        }

        if has(CATALOG) {
            effects.push("no standby can replace the coordinator".to_owned());
        }
        effects
    }

    fn host(&self, host: &HostState) -> Option<Finding> {
        let name = &host.host.name;
        let place = format!("host {name} ({})", host.host.agent_addresses.join(", "));
        let here: Vec<_> = self.replicas().filter(|replica| replica.host() == name).collect();
        let lacks_vote =
            !host.agent_connected && self.state.votes.iter().any(|vote| vote.host == *name);
        let votes = lacks_vote.then(|| self.state.vote_count().to_string());

        if host.is_fenced {
            let why = "a forced recovery has not finished, so it runs nothing";
            let found =
                finding(format!("host {name} is fenced"), place, why, REPEAT_FORCED_RECOVERY);
            return Some(Finding { effects: self.effects(&here), ..found });
        }

        if host.has_returned {
            let why = "it was named as lost when this generation was started, so it runs nothing";
            let found =
                finding(format!("host {name} has returned"), place, why, "`outrigger recover`");
            return Some(Finding { effects: self.effects(&here), ..found });
        }

        // A recovery that is given up stops one instance, which must not hide the loss of its host.
        let mut rows =
            here.iter().flat_map(|replica| replica.instance).map(|instance| &instance.row);
        let may_be_off = self.is_stopped(name) && !rows.any(|row| row.desired_state.should_run());
        if (host.agent_connected || may_be_off) && host.refusal.is_none() && self.is_away(name) {
            let next = format!("`outrigger start --host {name}`");
            let why = "an administrator stopped it, or named it as lost";
            let mut found = finding(format!("host {name} is stopped"), place, why, next);
            found.effects.extend(self.effects(&here).into_iter().chain(votes));
            let mut found = self.explain(&Subject::Instance(here.last()?.dbid()?), found);

            // The rows of a host that a new generation has left out look like those of a stopped one.
            if !host.agent_connected && self.state.cluster != self.state.cluster.first_generation()
            {
                why.clone_into(&mut found.why);
                found.next.push_str(
                    "; if the host is lost: `outrigger recover -p NEWHOST --cluster FILE.toml`",
                );
            }
            return Some(found);
        }

        if host.agent_connected {
            let next = "if a newer coordinator exists, use that one; otherwise move agent-0 and \
                        agent-1 out of the agent's directory, and \
                        `systemctl reload outrigger-agent`";
            let why = host.refusal.as_ref()?;
            return Some(finding("an agent refuses this coordinator", place, why, next));
        }

        let start = format!("on {name}: `systemctl start outrigger-agent`");
        let mut found = if self.is_away(name) {
            let replace = match here.iter().map(|replica| replica.shard).max() {
                None => format!("remove-host {name}"),
                Some(CATALOG) => "standby remove".to_owned(),
                Some(_) => "recover -p NEWHOST --cluster FILE.toml".to_owned(),
            };

            let next = format!(
                "{start}, then `outrigger recover`; if the host is lost: `outrigger {replace}`"
            );
            let place =
                here.iter().fold(place, |all, replica| format!("{all}, {}", replica.name()));
            let why = "it is down or cut off, or none of its processes runs";
            let found = finding(format!("host {name} does not answer"), place, why, next);
            let is_running = self.state.run_state.is_running();
            Finding { effects: if is_running { self.effects(&here) } else { Vec::new() }, ..found }
        } else {
            let why = "it has exited, or its port is closed; the host's instances still answer";
            finding(format!("the agent of {name} does not answer"), place, why, start)
        };

        if let Some(refusal) = &host.refusal {
            found.why.clone_from(refusal);
        }
        found.effects.extend(votes);
        Some(self.explain(&Subject::Host(name.clone()), found))
    }

    fn lost_majority(&self) -> Option<Finding> {
        let votes = self.state.vote_count();
        if votes.voters == 0 || votes.spare().is_some() {
            return None;
        }

        let silent = self.state.hosts.iter().filter(|host| !host.agent_connected);
        let silent: Vec<_> = silent.map(|host| host.host.name.as_str()).collect();
        let next = format!(
            "start the missing agents; if their hosts are off for good: `outrigger standby \
             activate --lost {}`",
            silent.join(",")
        );
        Some(finding(
            "no majority of the votes is left",
            list(silent.iter()),
            votes.to_string(),
            next,
        ))
    }

    fn vote(&self, vote: &VoteState) -> Option<Finding> {
        let host = &vote.host;
        let next = match vote.status {
            VoteStatus::Voting => return None,
            _ if self.lacks_agent(host) => return None,
            VoteStatus::Lost => "it gets a new one; if not, its agent's log says why".to_owned(),
            VoteStatus::Unreachable => {
                format!("start its agent, or `outrigger votes --take {host}`")
            }
        };

        let what = self.state.vote_count().to_string();
        let found = finding(what, format!("host {host}"), status_text(vote.status), next);
        Some(self.explain(&Subject::Vote(host.clone()), found))
    }

    fn coordinator_disk(&self) -> Option<Finding> {
        self.diagnostics.incident(&Subject::CoordinatorDisk)?;
        let catalog = self.pairs.iter().find(|pair| pair.shard == CATALOG)?;
        let standby =
            catalog.mirrors().find(|mirror| mirror.is_member()).and_then(|mirror| mirror.instance);
        let way_out = standby.and_then(|instance| instance.row.addresses.first()).map(|address| {
            format!("; if that takes long: `outrigger standby activate --standby {address}`")
        });
        let what = "the coordinator's disk accepts no writes, so failovers wait";
        let next = format!("check the disk and its free space{}", way_out.unwrap_or_default());
        let found = finding(what, catalog.primary()?.place(), "", next);
        Some(self.explain(&Subject::CoordinatorDisk, found))
    }

    fn cluster(&self) -> Option<Finding> {
        let (why, next) = match &self.state.run_state {
            ClusterRunState::Creating
                if self.state.cluster != self.state.cluster.first_generation() =>
            {
                let why = "its forced recovery was interrupted".to_owned();
                (why, REPEAT_FORCED_RECOVERY)
            }
            ClusterRunState::Creating if !self.state.instances.is_empty() => {
                ("its creation is not complete".to_owned(), "`outrigger init FILE.toml`")
            }
            ClusterRunState::Stopped => (STOPPED.into(), "`outrigger start`"),
            ClusterRunState::ShutDown { reason } => {
                (format!("it shut down automatically: {reason}"), "`outrigger start`")
            }
            _ => return None,
        };
        let found = finding("the cluster is down", "all hosts", why, next);
        Some(self.explain(&Subject::Cluster, found))
    }

    /// A double fault has two causes and a remedy of its own. Any other trouble of a shard is a
    /// finding only if no replica explains it.
    fn shard(&self, pair: &Pair<'_>) -> Option<Finding> {
        let shard = pair.shard;
        let (what, next) = if pair.is_double_fault() {
            let last = format!("`outrigger promote --content {shard} --accept-data-loss`");
            let next = format!(
                "`outrigger recover`; only if no in-sync replica will return: {last}; if no \
                 replica at all will: `outrigger standby activate --lost [HOST,...] --dry-run`"
            );
            ("serves no requests", next)
        } else if !pair.is_complete() {
            return None;
        } else if pair.is_below_min_in_sync() {
            ("takes no writes", format!("`outrigger recover`; {ONE_DISK}"))
        } else if pair.is_changing() {
            let next = format!("{WAIT}; if it lasts, check the votes and the coordinator's disk");
            ("has a change in progress", next)
        } else {
            return None;
        };

        let place = list(pair.replicas.iter().map(ReplicaEntry::label));
        let found = finding(format!("content {shard} {what}"), place, pair.note(), next);
        Some(self.explain(&Subject::Shard(shard), found))
    }

    /// Returns a finding for each replica that answers, but reports that it cannot do its work.
    fn unready_replicas(&self, pair: &Pair<'_>) -> Vec<Finding> {
        let replicas = pair.remaining().filter(|replica| {
            replica.is_alive() && replica.condition() != InstanceCondition::Suspect
        });
        replicas.filter_map(|replica| self.unready_replica(pair, replica)).collect()
    }

    fn unready_replica(&self, pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> Option<Finding> {
        let readiness = replica.readiness();
        let shard = pair.shard;
        let host = replica.host();

        // A mirror that is missing, a change of primary and a failing store have findings of their
        // own, which name the cause of such a wait.
        let is_explained = match readiness.waits_for {
            Some(WaitReason::Mirror) => !pair.is_complete() || pair.is_below_min_in_sync(),
            Some(WaitReason::Apply) => replica.instance?.store_fault.is_some(),
            Some(_) => false,
            None => !pair.is_complete() || pair.is_changing() || pair.is_double_fault(),
        };
        let is_starting = replica.is_primary() && !replica.is_serving();
        if is_explained || !(replica.is_waiting() || is_starting) {
            return None;
        }

        let what = if !replica.is_primary() {
            format!("the mirror of content {shard} could not take over")
        } else if is_starting {
            format!("content {shard} does not serve")
        } else {
            format!("content {shard} takes no writes")
        };
        let why = match readiness.waits_for {
            Some(reason) => reason.to_string(),
            None => pair.note().to_owned(),
        };
        let has_mirrors = self.pairs.iter().any(|it| it.shard != CATALOG && it.replicas.len() > 1);
        let next = match readiness.waits_for {
            _ if readiness.is_held_by_old_store() && has_mirrors => {
                "end that work, or let `outrigger recover` restart the instance".to_owned()
            }
            _ if readiness.is_held_by_old_store() => {
                "end that work, or run `outrigger restart`".to_owned()
            }
            Some(WaitReason::Repair) => {
                format!("`outrigger wal salvage DATADIR` on {host} shows what is readable")
            }
            Some(WaitReason::Shortage) => format!("free some space or descriptors on {host}"),
            _ => format!("{WAIT}; if it lasts, see the instance's log on {host}"),
        };

        let found = finding(what, replica.place(), "", next);
        Some(Finding { why, ..self.explain(&Subject::Instance(replica.dbid()?), found) })
    }

    /// Replicas of a host that are out for the same reason, as after its reboot, share a finding.
    fn instances(&self) -> Vec<Finding> {
        let mut groups: Vec<(_, Finding, Vec<_>)> = Vec::new();
        for replica in self.replicas().filter(|replica| !self.is_away(replica.host())) {
            let Some(found) = self.instance(replica) else { continue };
            let key = (replica.host(), found.what.clone(), found.why.clone());
            match groups.iter_mut().find(|(known, ..)| *known == key) {
                Some((_, _, replicas)) => replicas.push(replica),
                None => groups.push((key, found, vec![replica])),
            }
        }

        let merge = |(_, found, replicas): (_, Finding, Vec<&ReplicaEntry<'_>>)| {
            let place =
                replicas.iter().map(|replica| replica.place()).collect::<Vec<_>>().join("; ");
            let what = match replicas.len() {
                1 => found.what,
                count => format!("{}; the same holds for {} more", found.what, count - 1),
            };
            Finding { what, place, effects: self.effects(&replicas), ..found }
        };
        groups.into_iter().map(merge).collect()
    }

    fn instance(&self, replica: &ReplicaEntry<'_>) -> Option<Finding> {
        let host = replica.host();
        if replica.is_unlinked() {
            return self.broken_link(replica);
        }

        let is_standby = replica.shard == CATALOG;
        let name = match (is_standby, replica.is_primary()) {
            (true, true) => return None,
            (true, false) => "the standby coordinator".to_owned(),
            (false, true) => format!("a primary on {host}"),
            (false, false) => format!("a replica on {host}"),
        };

        let (what, next) = if replica.is_down() {
            let first = match replica.process() {
                _ if self.lacks_agent(host) => format!("start the agent of {host}, then "),
                Some(ProcessState::Exited { .. }) => format!("remove the cause on {host}, then "),
                _ => String::new(),
            };

            let replace = "`outrigger standby remove`, then `outrigger standby init --host HOST`";
            let next = match (is_standby, replica.process()) {
                (true, Some(ProcessState::Running { .. })) => {
                    format!("`outrigger recover`; if it stays out: {replace}")
                }
                (true, _) => format!("{first}`outrigger start`; or {replace}"),
                (false, _) => format!("{first}`outrigger recover`"),
            };

            let runs = matches!(replica.process(), Some(ProcessState::Running { .. }))
                && replica.condition() != InstanceCondition::Dead;
            match (runs, replica.is_member() && !is_standby) {
                (true, true) => (
                    "has no connection to the coordinator",
                    format!("if it lasts, check that {host} reaches the coordinator's TCP port"),
                ),
                (true, false) => ("runs, but is left out", next),
                (false, _) => ("is down", next),
            }
        } else if !replica.is_member() || replica.is_recovering() {
            ("is catching up", WAIT.to_owned())
        } else if replica.condition() == InstanceCondition::Suspect {
            ("is late with its heartbeats", WAIT.to_owned())
        } else {
            return None;
        };

        let found = finding(format!("{name} {what}"), replica.place(), replica.symptom(), next);
        Some(self.explain(&Subject::Instance(replica.dbid().unwrap_or_default()), found))
    }

    fn broken_link(&self, mirror: &ReplicaEntry<'_>) -> Option<Finding> {
        let primary = self.pairs.iter().find(|pair| pair.shard == mirror.shard)?.primary()?;
        let from = primary.host();
        let to = mirror.host();

        let what = format!("the link from a primary on {from} to its mirror on {to} is broken");
        let next = format!(
            "check that {from} reaches the mirror's TCP port on {to}; the mirror then catches up \
             by itself"
        );

        // The cause that the coordinator remembers may be that of an earlier outage.
        let why = "both answer the coordinator, but the mirror hears nothing from its primary";
        let found = finding(what, mirror.place(), why, next);
        let since = self.explain(&Subject::Instance(mirror.dbid()?), Finding::default()).since;
        Some(Finding { since, ..found })
    }

    fn store(instance: &InstanceState) -> Option<Finding> {
        let fault = instance.store_fault?;
        let what = format!("the store of dbid {} cannot {}", instance.dbid, fault.call);
        let why = match fault.call {
            StoreCall::Verify if fault.calls_for_switchover => "they are corrupt",
            StoreCall::Apply => "its disk is full",
            _ => "its log and its `/health` have the error",
        };
        let next = if fault.calls_for_switchover {
            "a sound mirror in sync takes over by itself, and `outrigger recover` then rebuilds \
             this replica; if no replica is sound, all keep their files: restore a backup, or \
             repair one store and delete its `outrigger-damaged`"
        } else {
            "remove the cause; the instance tries again by itself"
        };
        Some(finding(what, instance.label(), why, next))
    }

    fn network(&self, host: &str) -> Option<Finding> {
        if self.is_away(host) {
            return None;
        }

        let here = self.state.instances.iter().filter(|instance| instance.row.host == host);
        let hit: Vec<_> =
            here.filter(|instance| !instance.unreachable_addresses.is_empty()).collect();
        let subject = Subject::Network(hit.first()?.dbid);

        let what = format!("host {host} is reachable on some of its paths only");
        let silent = list(hit.iter().flat_map(|instance| &instance.unreachable_addresses));
        let next = "check that network, and open these ports for TCP and UDP";
        let place = list(hit.iter().map(|instance| instance.label()));
        Some(self.explain(&subject, finding(what, place, format!("no answer from {silent}"), next)))
    }

    /// Switched roles are a finding of their own once nothing else is left of their cause.
    fn roles(&self) -> Option<Finding> {
        let switched =
            || self.pairs.iter().filter(|pair| pair.is_served_by_mirror() && pair.is_ready());
        let what = format!("primary and mirror of {} have switched roles", contents(switched())?);
        let place = list(switched().filter_map(Pair::primary).map(ReplicaEntry::label));
        let why = "see `outrigger catalog gp_configuration_history`";
        let found = finding(what, place, why, "`outrigger recover -r`");
        Some(self.explain(&Subject::Roles(switched().next()?.shard), found))
    }

    fn consistency_warning(&self, warning: &ConsistencyWarning) -> Option<Finding> {
        let (what, next) = match warning.kind {
            // It follows every activation with a lost host, and needs nothing. The history has it.
            ConsistencyWarningKind::NotCompared => return None,
            ConsistencyWarningKind::BelowFloor => {
                ("a replica lacks commits", "bring the host of the other replica back")
            }
            ConsistencyWarningKind::HasLostCommits => (
                "acknowledged rows are not served",
                "move its data directory aside and keep it, then `outrigger recover -F`",
            ),
            ConsistencyWarningKind::EpochConflict => (
                "two primaries have served",
                "move its data directory aside and keep it, then `outrigger recover -F`",
            ),
            ConsistencyWarningKind::AheadOfCatalog => (
                "this coordinator is out of date",
                "start the host of the newer coordinator; if there is none, `outrigger standby \
                 activate --lost` with the hosts that are off for good",
            ),
        };

        let replica = warning
            .dbid
            .and_then(|dbid| self.replicas().find(|replica| replica.dbid() == Some(dbid)));
        let place = replica.map(ReplicaEntry::place).unwrap_or_default();
        let since =
            Some(moment(UNIX_EPOCH + Duration::from_micros(warning.since_micros), self.now));
        Some(Finding { since, ..finding(what, place, &warning.text, next) })
    }
}

pub(super) fn certificate(place: &str, expiry: &Expiry, now: SystemTime) -> Option<Finding> {
    if !expiry.is_near(now) {
        return None;
    }

    let renewal = match expiry.party() {
        Some((kind, name)) => format!(
            "run `outrigger cert DIR --{kind} {name}`, and copy DIR/{kind}-{name} over the \
             old files"
        ),
        None => "create another authority with `outrigger cert NEWDIR`, and change to it".into(),
    };
    let next = format!("{renewal}; nothing needs a restart");

    let since = Some(moment((expiry.at - EXPIRY_WARNING).max(UNIX_EPOCH), now));
    let why = "from that date on, new connections are refused";
    Some(Finding { since, ..finding(expiry.to_string(), place, why, next) })
}

fn single_copies<'a>(pairs: impl Iterator<Item = &'a Pair<'a>>) -> Option<String> {
    let contents = contents(pairs.filter(|pair| pair.has_single_copy_left()))?;
    Some(format!("a single copy is left of {contents}"))
}

/// Returns `content 1` or `contents 1, 2`; `None` for no pairs.
fn contents<'a>(pairs: impl Iterator<Item = &'a Pair<'a>>) -> Option<String> {
    match &pairs.map(|pair| pair.shard).collect::<Vec<_>>()[..] {
        [] => None,
        [shard] => Some(format!("content {shard}")),
        shards => Some(format!("contents {}", list(shards.iter()))),
    }
}

pub(super) fn list(items: impl Iterator<Item = impl ToString>) -> String {
    let items: Vec<_> = items.map(|item| item.to_string()).collect();
    match items.split_at_checked(MAX_LISTED) {
        Some((shown, rest)) if rest.len() > 1 => {
            format!("{} and {} more", shown.join(", "), rest.len())
        }
        _ => items.join(", "),
    }
}

/// Formats a time in the past as the logs do, with its age.
pub(super) fn moment(at: SystemTime, now: SystemTime) -> String {
    let age = rough_duration(now.duration_since(at).unwrap_or_default());
    format!("{} ({age} ago)", format_rfc3339_seconds(at.min(now)))
}
