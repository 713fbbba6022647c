//! The layout of an existing cluster, as the placement planner expects it, and catalog rows for the
//! instances it plans.
//!
//! Hosts are ordered by their first shard, which is their order in the cluster file; hosts without
//! segments come last. Values that the catalog does not hold come from the settings `mirroring`,
//! `block_hosts`, `port_base` and `mirror_port_base`. Without these settings they follow from the
//! existing instances: mirrors listen above the highest port, in directories beside those of the
//! primaries.
//!
//! Only the ids of new instances are random. If a mirror is being replaced, the older one counts.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::{
    Directories, HOST_PLACEHOLDER, HostSpec, InstanceLocation, Layout, Mirroring, PlacedInstance,
    Ports, Role,
};
use outrigger_cluster::internals::{Dbid, DesiredState, Host, Instance, Rebuild};
use outrigger_input::split_address;
use outrigger_wal::{InstanceId, ShardId};

use super::page::{Label, Page, Row, UNTITLED};
use super::state::replicas::{CATALOG, Pair, ReplicaEntry, pairs};
use super::state::tables::mirroring;
use crate::Error;

const PLAN: &[Label] = &[
    ("Dbid", "dbid"),
    ("Content", "content"),
    ("Role", "role"),
    ("Host", "host"),
    ("Address", "address"),
    ("Port", "port"),
    ("Datadir", "datadir"),
];

/// A preferred primary, as far as the layout depends on it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Primary<'a> {
    shard: ShardId,
    data_dir: &'a str,
}

/// The preferred primaries of each host that has any, ordered by shard.
type PrimariesByHost<'a> = BTreeMap<&'a str, Vec<Primary<'a>>>;

/// Returns the layout that the cluster has now, so that the planner can extend it.
pub(super) fn existing_layout(state: &ClusterState) -> Layout {
    let primaries = primaries_by_host(state);
    let primaries_per_host = primaries.values().map(Vec::len).max().unwrap_or(0);
    let hosts = hosts(state, &primaries);
    let instances = instances(state);

    let ports = Ports {
        primaries: port_setting(state, "port_base")
            .unwrap_or_else(|| lowest_primary_port(&instances)),
        mirrors: port_setting(state, "mirror_port_base")
            .unwrap_or_else(|| free_port_base(&hosts, &instances, primaries_per_host)),
    };

    Layout {
        mirroring: mirroring(state).unwrap_or(Mirroring::Group),
        primaries_per_host,
        ports,
        directories: directories(state, &primaries),
        hosts,
        instances,
    }
}

/// Returns the hosts in the order of their first shard, and then those without segments by name.
fn hosts(state: &ClusterState, primaries: &PrimariesByHost<'_>) -> Vec<HostSpec> {
    let mut hosts: Vec<_> = state
        .hosts
        .iter()
        .map(|member| host_spec(&member.host, primaries.contains_key(member.host.name.as_str())))
        .collect();

    hosts.sort_by_key(|host| {
        let first = primaries.get(host.name.as_str()).and_then(|primaries| primaries.first());
        (first.is_none(), first.map(|primary| primary.shard), host.name.clone())
    });
    hosts
}

/// Returns a host of the catalog for the planner.
fn host_spec(row: &Host, carries_segments: bool) -> HostSpec {
    let agent = row.agent_addresses.first().and_then(|agent| split_address(agent));
    HostSpec {
        name: row.name.clone(),
        addresses: row.addresses.clone(),
        agent_port: agent.map(|(_, port)| port),
        rack: row.rack.clone(),
        storage: row.storage.clone(),
        carries_segments,
    }
}

/// Returns the acting primary and one mirror of each shard, ordered by dbid.
fn instances(state: &ClusterState) -> Vec<PlacedInstance> {
    let mut placed = Vec::new();
    for pair in pairs(state) {
        let primary = pair.replicas.iter().find(|replica| acts_as_primary(&pair, replica));
        placed.extend(primary.and_then(|primary| placed_as(primary, Role::Primary)));

        let mirrors = pair.remaining().filter(|replica| !acts_as_primary(&pair, replica));
        let oldest = mirrors.min_by_key(|replica| replica.dbid());
        placed.extend(oldest.and_then(|mirror| placed_as(mirror, Role::Mirror)));
    }

    placed.sort_by_key(|placed| placed.dbid);
    placed
}

/// A shard that has no configuration yet will start with its preferred primary.
fn acts_as_primary(pair: &Pair<'_>, replica: &ReplicaEntry<'_>) -> bool {
    if pair.state.is_some() { replica.is_primary() } else { replica.prefers_primary() }
}

fn placed_as(replica: &ReplicaEntry<'_>, role: Role) -> Option<PlacedInstance> {
    let dbid = replica.dbid()?;
    Some(PlacedInstance { dbid, shard: replica.shard, role, location: place_of(replica) })
}

pub(super) fn place_of(replica: &ReplicaEntry<'_>) -> InstanceLocation {
    InstanceLocation {
        host: replica.host().to_owned(),
        address: replica.address().to_owned(),
        port: replica.port(),
        data_dir: replica.data_dir().to_owned(),
    }
}

/// Returns the catalog's rows of the segments that should have this role.
fn segments_preferring(state: &ClusterState, role: Role) -> impl Iterator<Item = &Instance> {
    let rows = state.instances.iter().map(|instance| &instance.row);
    rows.filter(move |row| row.shard != CATALOG && row.preferred_role == role)
}

fn primaries_by_host(state: &ClusterState) -> PrimariesByHost<'_> {
    let mut by_host = PrimariesByHost::new();
    for row in segments_preferring(state, Role::Primary) {
        let primary = Primary { shard: row.shard, data_dir: &row.data_dir };
        by_host.entry(&row.host).or_default().push(primary);
    }

    for primaries in by_host.values_mut() {
        primaries.sort_unstable();
    }
    by_host
}

/// Returns a port from the settings; `None` if it is not set.
fn port_setting(state: &ClusterState, name: &str) -> Option<u16> {
    u16::try_from(*state.settings.get(name)?).ok().filter(|port| *port > 0)
}

fn lowest_primary_port(instances: &[PlacedInstance]) -> u16 {
    let primaries =
        instances.iter().filter(|placed| placed.shard != CATALOG && placed.role == Role::Primary);
    primaries.map(|placed| placed.location.port).min().unwrap_or(0)
}

/// Returns the lowest port above all segments from which `count` consecutive ports are free on
/// every host.
fn free_port_base(hosts: &[HostSpec], instances: &[PlacedInstance], count: usize) -> u16 {
    let data = instances.iter().filter(|placed| placed.shard != CATALOG);
    let highest = data.map(|placed| placed.location.port).max().unwrap_or(0);
    let taken: BTreeSet<u16> = instances
        .iter()
        .map(|placed| placed.location.port)
        .chain(hosts.iter().filter_map(|host| host.agent_port))
        .collect();

    let count = u16::try_from(count).unwrap_or(u16::MAX);
    (highest.saturating_add(1)..u16::MAX)
        .find(|&base| are_free(&taken, base, count))
        .unwrap_or(u16::MAX)
}

fn are_free(taken: &BTreeSet<u16>, base: u16, count: u16) -> bool {
    base.checked_add(count).is_some_and(|end| taken.range(base..end).next().is_none())
}

/// Returns the directories in which a host has its primaries and its mirrors. A list has one
/// directory for each segment of a host, or a single one for all of them.
fn directories(state: &ClusterState, by_host: &PrimariesByHost<'_>) -> Directories {
    // Only the host with the most primaries shows the directory of each of them.
    let mut primaries = Vec::new();
    if let Some((host, of_host)) = by_host.iter().max_by_key(|(_, of_host)| of_host.len()) {
        primaries.extend(of_host.iter().map(|primary| template_of(primary.data_dir, host)));
    }

    let mut mirrors: Vec<_> = match segments_preferring(state, Role::Mirror).next() {
        Some(first) => segments_preferring(state, Role::Mirror)
            .filter(|row| row.host == first.host)
            .map(|row| template_of(&row.data_dir, &row.host))
            .collect(),
        None => primaries.iter().map(|directory| mirror_directory_beside(directory)).collect(),
    };
    if mirrors.len() != primaries.len() {
        mirrors.truncate(1);
    }

    Directories { primaries: one_if_all_equal(primaries), mirrors: one_if_all_equal(mirrors) }
}

fn one_if_all_equal(mut directories: Vec<String>) -> Vec<String> {
    if directories.windows(2).all(|pair| pair[0] == pair[1]) {
        directories.truncate(1);
    }
    directories
}

/// Returns the parent of a data directory, with the name of the host replaced by its placeholder.
fn template_of(data_dir: &str, host: &str) -> String {
    let parent = data_dir.trim_end_matches('/').rsplit_once('/').map_or("", |(parent, _)| parent);
    let parts = parent.split('/');
    let parts =
        parts.map(|part| if part == host && !host.is_empty() { HOST_PLACEHOLDER } else { part });
    parts.collect::<Vec<_>>().join("/")
}

/// Returns the directory for the mirrors of the primaries in `directory`.
fn mirror_directory_beside(directory: &str) -> String {
    match directory.rsplit_once('/') {
        Some((above, "primary")) => format!("{above}/mirror"),
        _ => format!("{directory}/mirror"),
    }
}

/// Returns the row of a new replica, which will be rebuilt from its primary.
///
/// # Errors
/// No random numbers are available.
pub(super) fn new_row(
    shard: ShardId,
    preferred: Role,
    place: &InstanceLocation,
    layout: &Layout,
) -> Result<Instance, Error> {
    Ok(Instance {
        shard,
        instance: InstanceId(outrigger_node::internals::random()?),
        preferred_role: preferred,
        host: place.host.clone(),
        addresses: layout.addresses(place),
        data_dir: place.data_dir.clone(),
        desired_state: DesiredState::Rebuild(Rebuild::Full),
        run: 1,
        max_rate_bytes: None,
        may_be_rebuilding: false,
    })
}

/// Adds a table of new instances to a plan.
pub(super) fn add_instances(plan: &mut Page, rows: &[(Dbid, Instance)]) {
    plan.rows("instances", UNTITLED, PLAN, rows.iter().map(plan_row).collect());
}

fn plan_row((dbid, row): &(Dbid, Instance)) -> Row {
    let role = if row.preferred_role == Role::Primary { "primary" } else { "mirror" };
    Row::new([
        (*dbid).into(),
        row.shard.into(),
        role.into(),
        row.host.as_str().into(),
        row.address().into(),
        row.port().into(),
        row.data_dir.as_str().into(),
    ])
}

/// Numbers the rows, starting with the next free dbid.
pub(super) fn with_dbids(state: &ClusterState, rows: Vec<Instance>) -> Vec<(Dbid, Instance)> {
    let highest = state.instances.iter().map(|instance| instance.dbid.0).max().unwrap_or(0);
    (highest.saturating_add(1)..).map(Dbid).zip(rows).collect()
}
