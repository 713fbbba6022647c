//! The plan of `outrigger recover`: which replicas are recovered, and where.
//!
//! 1. The replicas come from the file of `-i`, or else are all that have failed.
//! 2. With `-p`, those of each failed host are assigned to one of the named hosts.
//! 3. Each replica that moves gets a new row for the catalog, and the resulting layout is checked.
//!
//! Planning changes nothing. A replica that is already being replaced is followed, not replaced
//! again. Only `-p` gives up a replacement, if it has failed and its host is not named.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::path::Path;

use outrigger_cluster::internals::admin::{
    ClusterState, PlannedRecovery, Replacement, ReplicaPlan, Task,
};
use outrigger_cluster::internals::placement::{
    HostSpec, InstanceLocation, Layout, MirrorMove, move_mirrors, recovery_target,
};
use outrigger_cluster::internals::{Dbid, Host, Instance};

use super::selection::{
    Recovery, RestartReason, Target, failed_replacement, failed_replicas, mirror_needs_recovery,
};
use super::{Recover, file};
use crate::Error;
use crate::cli::hosts::{hosts_from_file, new_hosts};
use crate::cli::input_file;
use crate::cli::layout::{existing_layout, new_row, place_of, with_dbids};
use crate::cli::state::replicas::{CATALOG, Pair, ReplicaEntry, pairs};

/// The replicas to recover, and the catalog entries that this needs.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    pub(super) recoveries: Vec<Recovery>,
    /// Replacements that failed before they were in sync, and are removed.
    pub(super) abandoned: Vec<Recovery>,
    /// A standby that is started again.
    pub(super) standby: Option<Recovery>,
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
    pub(super) fn new(options: &Recover, state: &ClusterState) -> Result<Self, Error> {
        let (catalog, pairs): (Vec<_>, Vec<_>) =
            pairs(state).into_iter().partition(|pair| pair.shard == CATALOG);
        let mut plan = match &options.input {
            Some(path) => Self::from_file(path, &pairs)?,
            None => Self { recoveries: failed_replicas(options, &pairs), ..Self::default() },
        };

        // The standby is only recovered in place; `standby remove` and `standby init` move it.
        if options.input.is_none() && options.onto.is_empty() {
            plan.standby = failed_replicas(options, &catalog).pop();
        }

        // The cluster file may list hosts that the catalog does not have yet.
        let listed_hosts = match &options.client.address.file {
            Some(path) => hosts_from_file(path)?.1,
            None => Vec::new(),
        };

        if !options.onto.is_empty() {
            let retried = plan.take_failed_replacements(&options.onto, &pairs);
            plan.place_onto(&options.onto, state, &listed_hosts)?;
            plan.recoveries.extend(retried);
        }

        plan.add_moved_replicas(state, listed_hosts, options.max_rate_bytes())?;
        Ok(plan)
    }

    fn from_file(path: &Path, pairs: &[Pair<'_>]) -> Result<Self, Error> {
        let mut plan = Self::default();
        for entry in input_file::read(path, file::parse)? {
            let found =
                replicas(pairs).find(|(_, replica)| entry.failed.matches(&place_of(replica)));
            let Some((pair, replica)) = found else {
                return Err(Error::config(path, entry.line, "there is no such instance"));
            };
            if replica.is_primary() {
                let cause = "this instance is the acting primary; only mirrors can be recovered";
                return Err(Error::config(path, entry.line, cause));
            }

            let Some(mut recovery) = Recovery::of(pair, replica, entry.mode) else { continue };
            if let Some(target) = entry.target {
                recovery.in_progress = false;
                recovery.target = Some(Target { place: resolve(target, pairs), instance: None });
            } else if !mirror_needs_recovery(pair, replica) {
                // The coordinator never replaces the files of a healthy replica, even for `F`.
                plan.warnings
                    .push(format!("line {}: this instance is in sync; nothing to do", entry.line));
                continue;
            }

            plan.recoveries.push(recovery);
        }

        Ok(plan)
    }

    /// Takes the failed replacements out of the plan. Those on the hosts of `onto` are returned, to
    /// be tried again, and the others are abandoned.
    fn take_failed_replacements(&mut self, onto: &[String], pairs: &[Pair<'_>]) -> Vec<Recovery> {
        let failed: Vec<_> =
            pairs.iter().filter_map(|pair| failed_replacement(pair, onto)).collect();
        let taken = self.recoveries.extract_if(.., |recovery| failed.contains(&recovery.instance));
        let (retried, abandoned) = taken.partition(|recovery| onto.contains(&recovery.place.host));
        self.abandoned = abandoned;

        // A replica whose replacement is abandoned needs another one.
        for recovery in &mut self.recoveries {
            if self.abandoned.iter().any(|replacement| replacement.shard == recovery.shard) {
                recovery.target = None;
                recovery.in_progress = false;
            }
        }
        retried
    }

    /// Assigns the failed hosts, in the order of their names, to the hosts of `onto`.
    fn place_onto(
        &mut self,
        onto: &[String],
        state: &ClusterState,
        listed_hosts: &[(HostSpec, Host)],
    ) -> Result<(), Error> {
        // A replica that is catching up in place has no reason to move.
        self.recoveries.retain(|recovery| !recovery.in_progress || recovery.target.is_some());

        let failed_hosts: BTreeSet<String> =
            self.recoveries.iter().map(|recovery| recovery.place.host.clone()).collect();
        if failed_hosts.len() > onto.len() {
            let count = failed_hosts.len();
            let names = Vec::from_iter(failed_hosts).join(", ");
            let cause = format!(
                "instances on {count} hosts have failed ({names}); name one target host for each"
            );
            return Err(Error::option("-p", cause));
        }
        for extra in onto.iter().skip(failed_hosts.len()) {
            self.warnings.push(format!("host {extra} is not needed"));
        }

        let layout = existing_layout(state);
        for (from, name) in failed_hosts.iter().zip(onto) {
            let listed = listed_hosts.iter().map(|(host, _)| host).find(|host| host.name == *name);
            let host = layout.host(name).or(listed).ok_or_else(|| unknown_host(name))?;
            self.move_replicas(from, host, &layout)?;
        }
        Ok(())
    }

    /// Gives a place on `onto` to each failed replica of the host `from` that has no target yet.
    fn move_replicas(&mut self, from: &str, onto: &HostSpec, layout: &Layout) -> Result<(), Error> {
        let moving: Vec<_> = self
            .recoveries
            .iter_mut()
            .filter(|recovery| recovery.place.host == from && recovery.target.is_none())
            .collect();
        let dbids: Vec<_> = moving.iter().map(|recovery| recovery.dbid).collect();

        let moved = recovery_target(layout, &dbids, onto).map_err(Error::refused)?;
        for recovery in moving {
            let placed = moved.layout.instance(recovery.dbid);
            recovery.target =
                placed.map(|placed| Target { place: placed.location.clone(), instance: None });
        }
        Ok(())
    }

    /// Checks the new places against the existing layout, and adds their hosts and rows.
    fn add_moved_replicas(
        &mut self,
        state: &ClusterState,
        listed_hosts: Vec<(HostSpec, Host)>,
        max_rate_bytes: Option<NonZeroU64>,
    ) -> Result<(), Error> {
        let moves: Vec<_> = self.recoveries.iter().filter_map(new_move).collect();
        if moves.is_empty() {
            return Ok(());
        }

        let (mut specs, hosts): (Vec<_>, Vec<_>) = listed_hosts
            .into_iter()
            .filter(|(host, _)| moves.iter().any(|mirror| mirror.to.host == host.name))
            .unzip();
        let mut layout = existing_layout(state);
        specs.retain(|host| layout.host(&host.name).is_none());
        layout.hosts.extend(specs);

        move_mirrors(&layout, &moves).map_err(Error::refused)?;
        self.hosts = new_hosts(state, hosts);

        let mut rows = Vec::new();
        for recovery in &mut self.recoveries {
            if let Some(Target { place, instance }) = &mut recovery.target
                && instance.is_none()
            {
                let row = new_row(recovery.shard, recovery.preferred_role, place, &layout)?;
                *instance = Some(row.instance);
                rows.push(Instance { max_rate_bytes, ..row });
            }
        }

        self.rows = with_dbids(state, rows);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recoveries.is_empty() && self.abandoned.is_empty() && self.standby.is_none()
    }

    /// Returns whether the plan does more than follow what has already begun, or start a standby
    /// that does not run.
    pub(super) fn changes_something(&self) -> bool {
        !self.abandoned.is_empty()
            || self.recoveries.iter().any(|recovery| !recovery.in_progress)
            || self.restarts().next().is_some()
    }

    /// Returns the replicas whose processes must exit before they can be recovered in place.
    pub(super) fn restarts(&self) -> impl Iterator<Item = (&Recovery, RestartReason)> {
        self.recoveries
            .iter()
            .chain(&self.standby)
            .filter(|recovery| recovery.target.is_none())
            .filter_map(|recovery| Some((recovery, recovery.restart_reason?)))
    }

    /// Returns the task that has the coordinator carry out this plan.
    pub(super) fn into_task(self, max_rate_bytes: Option<NonZeroU64>) -> Task {
        let mut plan = ReplicaPlan { max_rate_bytes, ..ReplicaPlan::default() };
        plan.removed = self.abandoned.iter().map(|recovery| recovery.instance).collect();
        plan.hung = self.restarts().map(|(recovery, _)| recovery.instance).collect();

        let mut in_place = BTreeMap::new();
        for recovery in self.recoveries.iter().chain(&self.standby) {
            let Some(Target { instance: Some(new), .. }) = recovery.target else {
                in_place.insert(recovery.instance, recovery.mode);
                continue;
            };

            plan.replaced.push(Replacement { old: recovery.instance, new });

            // A replacement that an earlier command has added continues from where it is.
            let exists_already = self.rows.iter().all(|(_, row)| row.instance != new);
            if exists_already {
                in_place.entry(new).or_default();
            }
        }

        plan.recovered = in_place
            .into_iter()
            .map(|(instance, mode)| PlannedRecovery { instance, mode })
            .collect();
        plan.added.hosts = self.hosts;
        plan.added.rows = self.rows.into_iter().collect();
        plan.into()
    }
}

/// Returns every replica with its shard.
fn replicas<'a, 'state>(
    pairs: &'a [Pair<'state>],
) -> impl Iterator<Item = (&'a Pair<'state>, &'a ReplicaEntry<'state>)> {
    pairs.iter().flat_map(|pair| pair.replicas.iter().map(move |replica| (pair, replica)))
}

/// Completes a place from the file. If that names no host, the host is that of a replica with the
/// same address, or else is called like the address.
fn resolve(written: file::Location, pairs: &[Pair<'_>]) -> InstanceLocation {
    let file::Location { host, address, port, data_dir } = written;
    let host = host.unwrap_or_else(|| {
        let neighbour = replicas(pairs).find(|(_, replica)| replica.address() == address);
        neighbour.map_or(address.as_str(), |(_, replica)| replica.host()).to_owned()
    });
    InstanceLocation { host, address, port, data_dir }
}

/// Returns the move of a replica whose replacement does not exist yet.
fn new_move(recovery: &Recovery) -> Option<MirrorMove> {
    let Some(Target { place, instance: None }) = &recovery.target else { return None };
    Some(MirrorMove { dbid: recovery.dbid, to: place.clone() })
}

pub(super) fn unknown_host(name: &str) -> Error {
    let cause =
        format!("there is no host {name:?}; if it is new, give --cluster a file that lists it");
    Error::option("-p", cause)
}
