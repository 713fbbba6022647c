//! The plan of `outrigger recover`.
//!
//! Planning changes nothing. A replica that is already being replaced is followed, not replaced
//! again. Only `-p` gives up a replacement, if it has failed and its host is not named.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use outrigger_cluster::internals::admin::{
    ClusterState, InstanceCondition, PlannedRecovery, RecoverMode, Replacement, ReplicaPlan, Task,
};
use outrigger_cluster::internals::placement::{
    HostSpec, InstanceLocation, MirrorMove, Role, move_mirrors, recovery_target,
};
use outrigger_cluster::internals::{Dbid, Host, Instance, ProcessState};
use outrigger_wal::{InstanceId, ShardId};

use super::lost_commits::warn_of_lost_commits;
use super::{Recover, file};
use crate::Error;
use crate::cli::hosts::{hosts_from_file, new_hosts};
use crate::cli::layout::{existing_layout, new_row, place_of, with_dbids};
use crate::cli::page::{Fact, Page, UNTITLED};
use crate::cli::state::replicas::{CATALOG, Pair, ReplicaEntry, pairs};

/// A replica, and what will be done with it.
#[derive(Clone, Debug)]
struct Item {
    shard: ShardId,
    mode: RecoverMode,
    instance: InstanceId,
    dbid: Dbid,
    preferred: Role,
    place: InstanceLocation,
    source: Option<InstanceLocation>,
    /// Where the replica moves to; `None` if it is recovered in place.
    target: Option<Target>,
    /// The recovery has already begun.
    in_progress: bool,
    /// Why its process is restarted, although it runs.
    restart_reason: Option<&'static str>,
}

#[derive(Clone, Debug)]
struct Target {
    place: InstanceLocation,
    /// The new instance, once it has a row.
    instance: Option<InstanceId>,
}

/// The replicas to recover, and the catalog entries that this needs.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    items: Vec<Item>,
    /// Replacements that failed before they were in sync.
    abandoned: Vec<Item>,
    /// A standby that is started again.
    standby: Option<Item>,
    /// Hosts that are not in the catalog yet.
    pub(super) hosts: Vec<Host>,
    /// Rows for the replicas in new places.
    pub(super) rows: Vec<(Dbid, Instance)>,
    pub(super) warnings: Vec<String>,
}

impl Plan {
    /// Returns the plan for the given options.
    ///
    /// # Errors
    /// A file is invalid, a host does not exist, or a replica cannot be placed there.
    pub(super) fn new(recover: &Recover, state: &ClusterState) -> Result<Self, Error> {
        let (catalog, pairs): (Vec<_>, Vec<_>) =
            pairs(state).into_iter().partition(|pair| pair.shard == CATALOG);
        let mut plan = match &recover.input {
            Some(path) => Self::from_file(path, &pairs)?,
            None => Self::from_failed(recover, &pairs),
        };
        if recover.input.is_none() && recover.onto.is_empty() {
            plan.standby = Self::from_failed(recover, &catalog).items.pop();
        }

        let mut known = Vec::new();
        if let Some(path) = &recover.client.address.file {
            known = hosts_from_file(path)?.1;
        }

        if !recover.onto.is_empty() {
            let retried = plan.take_failed_replacements(recover, &pairs);
            plan.place_onto(recover, state, &known)?;
            plan.items.extend(retried);
        }

        plan.make_rows(recover, state, known)?;
        Ok(plan)
    }

    /// Recovers in place every replica that is not in sync, does not run, is held by its old store,
    /// or has an unsound one.
    fn from_failed(recover: &Recover, pairs: &[Pair<'_>]) -> Self {
        let mode = if recover.full { RecoverMode::Full } else { RecoverMode::Auto };

        let mut items = Vec::new();
        for pair in
            pairs.iter().filter(|pair| recover.shard.is_none_or(|wanted| wanted == pair.shard.0))
        {
            // A primary that nobody can replace is started again. It is left out if a file is
            // written or a host is given, because only mirrors can move.
            let moves = !recover.onto.is_empty() || recover.output.is_some();
            if let Some(primary) = pair.primary()
                && !moves
                && (!primary.is_alive() || needs_restart(primary))
            {
                items.extend(item(pair, primary, RecoverMode::Auto));
            }

            for mirror in pair.mirrors() {
                // The host of a held replica works, so `-p` has no reason to move it.
                let is_wanted = if needs_restart(mirror) {
                    recover.onto.is_empty()
                } else {
                    needs_recovery(mirror) || is_unsound_mirror(pair, mirror)
                };
                if is_wanted {
                    items.extend(item(pair, mirror, mode));
                }
            }
        }
        Self { items, ..Self::default() }
    }

    fn from_file(path: &std::path::Path, pairs: &[Pair<'_>]) -> Result<Self, Error> {
        let wrong = |line, cause| Error::config(path, line, cause);
        let text = std::fs::read_to_string(path)
            .map_err(|cause| Error::file("cannot be read", path, cause))?;
        let entries = file::parse(&text).map_err(|(line, cause)| wrong(line, cause))?;

        let mut plan = Self::default();
        for entry in entries {
            let replicas = pairs
                .iter()
                .flat_map(|pair| pair.replicas.iter().map(move |replica| (pair, replica)));
            let found =
                replicas.clone().find(|(_, replica)| entry.failed.matches(&place_of(replica)));
            let Some((pair, replica)) = found else {
                return Err(wrong(entry.line, "there is no such instance".to_owned()));
            };
            if replica.is_primary() {
                return Err(wrong(
                    entry.line,
                    "it acts as primary; only mirrors can be recovered".to_owned(),
                ));
            }

            let Some(mut item) = item(pair, replica, entry.mode) else { continue };
            if let Some(target) = entry.target {
                let host = target.host.clone().unwrap_or_else(|| {
                    let same =
                        replicas.clone().find(|(_, other)| other.address() == target.address);
                    same.map_or(target.address.clone(), |(_, other)| other.host().to_owned())
                });

                let place = InstanceLocation {
                    host,
                    address: target.address,
                    port: target.port,
                    data_dir: target.data_dir,
                };
                item.in_progress = false;
                item.target = Some(Target { place, instance: None });
            } else if !needs_recovery(replica)
                && !needs_restart(replica)
                && !is_unsound_mirror(pair, replica)
            {
                // The coordinator never replaces the files of a healthy replica, even for `F`.
                plan.warnings.push(format!("line {}: it is in sync; nothing to do", entry.line));
                continue;
            }

            plan.items.push(item);
        }

        Ok(plan)
    }

    /// Abandons the failed replacements, and returns those whose hosts are named again instead.
    fn take_failed_replacements(&mut self, recover: &Recover, pairs: &[Pair<'_>]) -> Vec<Item> {
        let failed: Vec<_> =
            pairs.iter().filter_map(|pair| failed_replacement(pair, &recover.onto)).collect();
        let taken = self.items.extract_if(.., |item| failed.contains(&item.instance));
        let (retried, abandoned) = taken.partition(|item| recover.onto.contains(&item.place.host));
        self.abandoned = abandoned;

        for item in &mut self.items {
            if self.abandoned.iter().any(|newer| newer.shard == item.shard) {
                item.target = None;
                item.in_progress = false;
            }
        }
        retried
    }

    /// Assigns the failed replicas of each host to another host.
    fn place_onto(
        &mut self,
        recover: &Recover,
        state: &ClusterState,
        known: &[(HostSpec, Host)],
    ) -> Result<(), Error> {
        let layout = existing_layout(state);
        self.items.retain(|item| !item.in_progress || item.target.is_some());
        let failed: BTreeSet<String> =
            self.items.iter().map(|item| item.place.host.clone()).collect();
        if failed.len() > recover.onto.len() {
            return Err(Error::Option {
                option: "-p",
                cause: format!(
                    "instances on {} hosts have failed ({}); name as many hosts",
                    failed.len(),
                    failed.into_iter().collect::<Vec<_>>().join(", ")
                ),
            });
        }

        for extra in recover.onto.iter().skip(failed.len()) {
            self.warnings.push(format!("host {extra} is not needed"));
        }

        for (from, onto) in failed.iter().zip(&recover.onto) {
            let host = layout
                .host(onto)
                .or_else(|| known.iter().map(|(host, _)| host).find(|host| host.name == *onto));
            let host = host.ok_or_else(|| no_host(onto))?;
            let dbids: Vec<_> = self
                .items
                .iter()
                .filter(|item| item.place.host == *from && item.target.is_none())
                .map(|item| item.dbid)
                .collect();

            let moved = recovery_target(&layout, &dbids, host).map_err(Error::refused)?;
            for item in self.items.iter_mut().filter(|item| dbids.contains(&item.dbid)) {
                let placed = moved.layout.instance(item.dbid);
                item.target =
                    placed.map(|placed| Target { place: placed.location.clone(), instance: None });
            }
        }

        Ok(())
    }

    /// Creates rows for the replicas that move, and checks them against the existing layout.
    fn make_rows(
        &mut self,
        recover: &Recover,
        state: &ClusterState,
        known: Vec<(HostSpec, Host)>,
    ) -> Result<(), Error> {
        let targets = |item: &Item| match &item.target {
            Some(Target { place, instance: None }) => {
                Some(MirrorMove { dbid: item.dbid, to: place.clone() })
            }
            _ => None,
        };
        let moves: Vec<_> = self.items.iter().filter_map(targets).collect();
        if moves.is_empty() {
            return Ok(());
        }

        let mut layout = existing_layout(state);
        let names: BTreeSet<&str> = moves.iter().map(|mirror| mirror.to.host.as_str()).collect();
        let (planned, rows): (Vec<_>, Vec<_>) =
            known.into_iter().filter(|(host, _)| names.contains(host.name.as_str())).unzip();
        let fresh = planned.into_iter().filter(|host| layout.host(&host.name).is_none());
        let fresh: Vec<_> = fresh.collect();
        layout.hosts.extend(fresh);

        move_mirrors(&layout, &moves).map_err(Error::refused)?;
        self.hosts = new_hosts(state, rows);

        let mut made = Vec::new();
        for item in &mut self.items {
            if let Some(Target { place, instance }) = &mut item.target
                && instance.is_none()
            {
                let row = new_row(item.shard, item.preferred, place, &layout)?;
                *instance = Some(row.instance);
                made.push(Instance {
                    max_rate_bytes: recover.max_rate.and_then(NonZeroU64::new),
                    ..row
                });
            }
        }

        self.rows = with_dbids(state, made);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.abandoned.is_empty() && self.standby.is_none()
    }

    /// Returns whether the plan does more than follow what has already begun.
    pub(super) fn changes_something(&self) -> bool {
        !self.abandoned.is_empty() || self.items.iter().any(|item| !item.in_progress)
    }

    pub(super) fn into_task(self, max_rate_bytes: Option<NonZeroU64>) -> Task {
        let mut plan = ReplicaPlan { max_rate_bytes, ..ReplicaPlan::default() };
        plan.removed = self.abandoned.iter().map(|item| item.instance).collect();
        plan.hung = self.hung().map(|item| item.instance).collect();

        let mut recovered = BTreeMap::new();
        for item in self.items.iter().chain(&self.standby) {
            let Some(Target { instance: Some(new), .. }) = item.target else {
                recovered.insert(item.instance, item.mode);
                continue;
            };

            plan.replaced.push(Replacement { old: item.instance, new });
            if self.rows.iter().all(|(_, row)| row.instance != new) {
                recovered.entry(new).or_default();
            }
        }

        plan.recovered = recovered
            .into_iter()
            .map(|(instance, mode)| PlannedRecovery { instance, mode })
            .collect();
        plan.added.hosts = self.hosts;
        plan.added.rows = self.rows.into_iter().collect();
        plan.into()
    }

    /// Returns the replicas whose processes must exit before they can be recovered in place.
    fn hung(&self) -> impl Iterator<Item = &Item> {
        let items = self.items.iter().chain(&self.standby);
        items.filter(|item| item.restart_reason.is_some() && item.target.is_none())
    }

    /// Returns the plan in the form of WarehousePG's gprecoverseg.
    pub(super) fn page(&self, state: &ClusterState) -> Page {
        let mut page = Page::default();
        for Item { dbid, shard, place, .. } in &self.abandoned {
            let host = &place.host;
            page.line(format!(
                "content {shard}: the failed replacement dbid {dbid} on {host} is removed"
            ));
        }

        if let Some(Item { place, .. }) = &self.standby {
            page.line(format!("the standby on {} is started again", place.host));
        }

        for Item { dbid, restart_reason, .. } in self.hung() {
            let reason = restart_reason.unwrap_or_default();
            page.line(format!("dbid {dbid} runs, but {reason}; its process is restarted"));
        }

        let count = self.items.len();
        for (index, item) in self.items.iter().enumerate() {
            page.line(format!("Recovery {} of {count}", index + 1)).rule();
            page.facts("", UNTITLED, facts(item)).rule();
        }

        warn_of_lost_commits(&mut page, state, self.items.iter().map(|item| item.dbid));
        page
    }

    /// Returns the file for `-i`. Lines of hosts whose agents are not connected are commented out.
    pub(super) fn to_file(&self, state: &ClusterState) -> String {
        let mut text =
            String::from("# [I|F|]HOST|ADDRESS|PORT|DATADIR [HOST|ADDRESS|PORT|DATADIR]\n");
        for item in &self.items {
            let is_connected = state
                .hosts
                .iter()
                .any(|member| member.host.name == item.place.host && member.agent_connected);
            let mark =
                if is_connected { "" } else { "# the agent of this host is not connected: " };
            let letter = match item.mode {
                RecoverMode::Auto => "I",
                RecoverMode::Full => "F",
            };

            let target = match &item.target {
                Some(target) => format!(" {}", file::format_place(&target.place)),
                None => String::new(),
            };
            let place = file::format_place(&item.place);
            text.push_str(&format!("{mark}{letter}|{place}{target}\n"));
        }

        text
    }
}

/// Returns whether a replica is out of sync or not running. Its recovery may have begun.
fn needs_recovery(replica: &ReplicaEntry<'_>) -> bool {
    // The standby of a lost host enters the configuration of a new generation only when it runs.
    let is_known = replica.status.is_some() || replica.shard == CATALOG;
    !replica.is_being_removed() && is_known && (!replica.is_member() || !replica.is_alive())
}

fn needs_restart(replica: &ReplicaEntry<'_>) -> bool {
    !replica.is_being_removed() && replica.readiness().is_held_by_old_store()
}

/// Returns whether a mirror's store is corrupt or supplies no snapshot, unlike its primary's.
fn is_unsound_mirror(pair: &Pair<'_>, mirror: &ReplicaEntry<'_>) -> bool {
    let is_unsound = |replica: &ReplicaEntry<'_>| {
        let fault = replica.instance.and_then(|instance| instance.store_fault);
        fault.is_some_and(|fault| fault.calls_for_switchover)
    };
    is_unsound(mirror)
        && !mirror.is_being_removed()
        && pair.primary().is_some_and(|primary| primary.is_alive() && !is_unsound(primary))
}

/// Returns the newer of two mirrors if it has failed, and the primary can do without it. A mirror
/// on one of the `named` hosts counts as failed whenever it is not recovering.
fn failed_replacement(pair: &Pair<'_>, named: &[String]) -> Option<InstanceId> {
    let mirrors: Vec<_> = pair.mirrors().filter(|mirror| !mirror.is_being_removed()).collect();
    if mirrors.len() < 2 {
        return None;
    }

    let newer = mirrors.iter().max_by_key(|mirror| mirror.dbid())?;
    let has_failed = newer.is_excluded()
        || matches!(newer.process(), None | Some(ProcessState::Exited { .. }))
        || named.iter().any(|host| host == newer.host());
    let is_idle = !newer.is_member() && !newer.is_recovering();
    (has_failed && is_idle && pair.primary()?.is_alive()).then(|| newer.id())
}

fn item(pair: &Pair<'_>, replica: &ReplicaEntry<'_>, mode: RecoverMode) -> Option<Item> {
    let mode = if needs_restart(replica) && replica.is_member() {
        // Nothing is wrong with its files.
        RecoverMode::Auto
    } else if is_unsound_mirror(pair, replica) {
        RecoverMode::Full
    } else {
        mode
    };

    // A replica with a higher dbid is already replacing this one.
    let newer = pair.mirrors().filter(|other| {
        let replaces = other.dbid() > replica.dbid() && !replica.is_primary();
        replaces && !other.is_being_removed() && !replica.is_recovering()
    });
    let newer = newer.max_by_key(|other| other.dbid());

    let counts_as_dead = replica.condition() == InstanceCondition::Dead
        || (pair.shard == CATALOG && !replica.is_alive());
    let is_running = matches!(replica.process(), Some(ProcessState::Running { .. }));
    let restart_reason = if counts_as_dead && is_running {
        Some("counts as dead")
    } else if needs_restart(replica) {
        Some("is held by its old store")
    } else {
        None
    };
    let is_catching_up = replica.is_recovering() && restart_reason.is_none();

    Some(Item {
        shard: pair.shard,
        mode: if newer.is_some() { RecoverMode::Full } else { mode },
        instance: replica.id(),
        dbid: replica.dbid()?,
        preferred: replica.preferred_role(),
        place: place_of(replica),
        source: if replica.is_primary() { None } else { pair.primary().map(place_of) },
        target: newer.map(|other| Target { place: place_of(other), instance: Some(other.id()) }),
        in_progress: newer.is_some() || (is_catching_up && mode == RecoverMode::Auto),
        restart_reason,
    })
}

fn facts(item: &Item) -> Vec<Fact> {
    let mode = match (&item.target, item.mode) {
        (Some(_), _) | (None, RecoverMode::Full) => "Full",
        (None, RecoverMode::Auto) => "Incremental",
    };

    let mut facts = vec![
        Fact::new("Synchronization mode", "mode", mode),
        Fact::new("Failed instance host", "failed_host", &item.place.host),
        Fact::new("Failed instance address", "failed_address", &item.place.address),
        Fact::new("Failed instance directory", "failed_datadir", &item.place.data_dir),
        Fact::new("Failed instance port", "failed_port", u64::from(item.place.port)),
    ];

    if let Some(source) = &item.source {
        facts.extend([
            Fact::new("Recovery Source instance host", "source_host", &source.host),
            Fact::new("Recovery Source instance address", "source_address", &source.address),
            Fact::new("Recovery Source instance directory", "source_datadir", &source.data_dir),
            Fact::new("Recovery Source instance port", "source_port", u64::from(source.port)),
        ]);
    }

    match &item.target {
        None => facts.push(Fact::new("Recovery Target", "target", "in-place")),
        Some(Target { place: to, .. }) => facts.extend([
            Fact::new("Recovery Target instance host", "target_host", &to.host),
            Fact::new("Recovery Target instance address", "target_address", &to.address),
            Fact::new("Recovery Target instance directory", "target_datadir", &to.data_dir),
            Fact::new("Recovery Target instance port", "target_port", u64::from(to.port)),
        ]),
    }

    if item.in_progress {
        facts.push(Fact::new("Already in progress", "begun", true));
    }
    facts
}

pub(super) fn no_host(name: &str) -> Error {
    let cause =
        format!("there is no host {name:?}; if it is new, give --cluster a file that lists it");
    Error::Option { option: "-p", cause }
}
