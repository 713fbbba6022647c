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
use outrigger_wal::{InstanceId, ShardId};

use super::page::{Cell, Label, Page, Row, UNTITLED};
use super::state::replicas::{CATALOG, ReplicaEntry, pairs};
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

pub(super) fn existing_layout(state: &ClusterState) -> Layout {
    let instances = instances(state);
    let first: BTreeMap<&str, ShardId> = first_shards(state);
    let mut hosts: Vec<HostSpec> = state
        .hosts
        .iter()
        .map(|member| host(&member.host, first.contains_key(member.host.name.as_str())))
        .collect();

    hosts.sort_by_key(|host| match first.get(host.name.as_str()) {
        Some(shard) => (0, *shard, String::new()),
        None => (1, CATALOG, host.name.clone()),
    });

    let primaries_per_host = primaries_by_host(state).values().map(Vec::len).max().unwrap_or(0);
    let data = || instances.iter().filter(|placed| placed.shard != CATALOG);
    let lowest = data().filter(|placed| placed.role == Role::Primary);
    let lowest = lowest.map(|placed| placed.location.port).min().unwrap_or(0);
    let port = |name, other| match u16::try_from(state.settings.get(name).copied().unwrap_or(0)) {
        Ok(port) if port > 0 => port,
        _ => other,
    };

    let after = free_port_base(&hosts, &instances, primaries_per_host);
    Layout {
        mirroring: mirroring(state).unwrap_or(Mirroring::Group),
        primaries_per_host,
        ports: Ports {
            primaries: port("port_base", lowest),
            mirrors: port("mirror_port_base", after),
        },
        directories: directories(state, primaries_per_host),
        hosts,
        instances,
    }
}

/// Returns a host of the catalog for the planner.
fn host(row: &Host, segments: bool) -> HostSpec {
    let agent = row.agent_addresses.first().and_then(|agent| agent.rsplit_once(':'));
    HostSpec {
        name: row.name.clone(),
        addresses: row.addresses.clone(),
        agent_port: agent.and_then(|(_, port)| port.parse().ok()),
        rack: row.rack.clone(),
        storage: row.storage.clone(),
        carries_segments: segments,
    }
}

fn instances(state: &ClusterState) -> Vec<PlacedInstance> {
    let mut placed = Vec::new();
    for pair in pairs(state) {
        let acts = |replica: &ReplicaEntry<'_>| match pair.state {
            Some(_) => replica.is_primary(),
            None => replica.prefers_primary(),
        };
        let mut add = |replica: Option<&ReplicaEntry<'_>>, role| {
            if let Some(replica) = replica
                && let Some(dbid) = replica.dbid()
            {
                placed.push(PlacedInstance {
                    dbid,
                    shard: pair.shard,
                    role,
                    location: place_of(replica),
                });
            }
        };
        add(pair.replicas.iter().find(|replica| acts(replica)), Role::Primary);

        let mirrors =
            pair.replicas.iter().filter(|replica| !acts(replica) && !replica.is_being_removed());
        add(mirrors.min_by_key(|replica| replica.dbid()), Role::Mirror);
    }

    placed.sort_by_key(|placed| placed.dbid);
    placed
}

pub(super) fn place_of(replica: &ReplicaEntry<'_>) -> InstanceLocation {
    InstanceLocation {
        host: replica.host().to_owned(),
        address: replica.address().to_owned(),
        port: replica.port(),
        data_dir: replica.data_dir().to_owned(),
    }
}

/// Returns the shards of which each host is the preferred primary, with their data directories.
fn primaries_by_host(state: &ClusterState) -> BTreeMap<&str, Vec<(ShardId, &str)>> {
    let mut slots: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    let rows = state.instances.iter().map(|instance| &instance.row);
    for row in rows.filter(|row| row.shard != CATALOG && row.preferred_role == Role::Primary) {
        slots.entry(&row.host).or_default().push((row.shard, row.data_dir.as_str()));
    }

    for of_host in slots.values_mut() {
        of_host.sort_unstable();
    }
    slots
}

fn first_shards(state: &ClusterState) -> BTreeMap<&str, ShardId> {
    let slots = primaries_by_host(state).into_iter();
    slots.filter_map(|(host, slots)| Some((host, slots.first()?.0))).collect()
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
    let is_free = |base: &u16| {
        base.checked_add(count).is_some_and(|end| taken.range(*base..end).next().is_none())
    };
    (highest.saturating_add(1)..u16::MAX).find(is_free).unwrap_or(u16::MAX)
}

fn directories(state: &ClusterState, slots_per_host: usize) -> Directories {
    let of_hosts = primaries_by_host(state);
    let fullest = of_hosts.iter().max_by_key(|(_, slots)| slots.len());
    let (name, slots) = fullest.map_or(("", &[][..]), |(name, slots)| (name, &slots[..]));
    let primaries: Vec<_> =
        slots.iter().map(|(_, dir)| with_host_placeholder(directory_of(dir), name)).collect();

    let rows = state.instances.iter().map(|instance| &instance.row);
    let first_mirror =
        rows.clone().find(|row| row.shard != CATALOG && row.preferred_role == Role::Mirror);
    let mut mirrors: Vec<_> = match first_mirror {
        Some(first) => {
            let here = rows.filter(|row| {
                row.host == first.host && row.shard != CATALOG && row.preferred_role == Role::Mirror
            });
            here.map(|row| with_host_placeholder(directory_of(&row.data_dir), &row.host)).collect()
        }
        None => primaries.iter().map(|directory| mirror_directory_beside(directory)).collect(),
    };
    if mirrors.len() != slots_per_host {
        mirrors.truncate(1);
    }

    let collapse_equal = |mut directories: Vec<String>| {
        if directories.windows(2).all(|pair| pair[0] == pair[1]) {
            directories.truncate(1);
        }
        directories
    };
    Directories { primaries: collapse_equal(primaries), mirrors: collapse_equal(mirrors) }
}

fn directory_of(dir: &str) -> &str {
    dir.trim_end_matches('/').rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// Replaces the name of the host in a directory by its placeholder.
fn with_host_placeholder(directory: &str, host: &str) -> String {
    let parts = directory.split('/');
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
        u64::from(dbid.0).into(),
        Cell::Signed(i64::from(row.shard.0)),
        role.into(),
        row.host.as_str().into(),
        row.address().into(),
        u64::from(row.port()).into(),
        row.data_dir.as_str().into(),
    ])
}

/// Numbers the rows, starting with the next free dbid.
pub(super) fn with_dbids(state: &ClusterState, rows: Vec<Instance>) -> Vec<(Dbid, Instance)> {
    let highest = state.instances.iter().map(|instance| instance.dbid.0).max().unwrap_or(0);
    (highest.saturating_add(1)..).map(Dbid).zip(rows).collect()
}
