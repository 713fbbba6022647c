//! Layout of a new cluster.
//!
//! Shards, dbids, addresses, ports and directories follow from the request and its order alone.
//! A *ring* is a list of hosts that mirror each other, and a *slot* is the position of an instance
//! among the primaries or the mirrors of its host. [The parent module](super) has the formulas.

use std::collections::BTreeMap;

use outrigger_wal::ShardId;

use super::error::PlacementError;
use super::layout::{
    CATALOG, Dbid, Directories, HostSpec, InstanceLocation, Layout, Mirroring, PlacedInstance,
    Ports, Role, instance_title,
};
use super::mirrors::partners;
use super::rules::{MAX_INSTANCES, MIN_PORT, check_hosts};

/// Location of the coordinator or the standby.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoordinatorPlacement {
    /// Name of the host.
    pub host: String,
    pub data_dir: String,
}

/// Request for a new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LayoutRequest {
    /// The hosts, in the order of placement.
    pub hosts: Vec<HostSpec>,
    /// Number of primaries on each host that carries segments.
    pub primaries_per_host: usize,
    /// Placement of the mirrors.
    pub mirroring: Mirroring,
    /// Location of the coordinator.
    pub coordinator: CoordinatorPlacement,
    /// Location of the standby, if any.
    pub standby: Option<CoordinatorPlacement>,
    /// Port of the coordinator and the standby.
    pub coordinator_port: u16,
    /// First ports of the segments.
    pub ports: Ports,
    /// Parent directories of the data directories.
    pub directories: Directories,
}

/// Plans the layout of a new cluster.
///
/// Shard i * K + k is the k-th primary of host i. The coordinator has dbid 1. Primaries follow in
/// the order of shards, then mirrors in the same order, then the standby.
///
/// # Errors
/// Returns why no such layout exists.
pub fn plan(request: &LayoutRequest) -> Result<Layout, PlacementError> {
    let primaries = request.primaries_per_host;
    check_hosts(&request.hosts)?;
    let ring: Vec<&HostSpec> = request.hosts.iter().filter(|host| host.carries_segments).collect();
    if ring.is_empty() {
        return Err(PlacementError::NoHosts);
    }
    if primaries == 0 {
        return Err(PlacementError::NoPrimaries);
    }

    let mut layout = Layout {
        hosts: request.hosts.clone(),
        mirroring: request.mirroring,
        primaries_per_host: primaries,
        ports: request.ports,
        directories: request.directories.clone(),
        instances: Vec::new(),
    };
    place_catalog_instance(&mut layout, request, &request.coordinator, Role::Primary)?;
    place_primaries(&mut layout, &ring)?;
    place_mirrors(&mut layout, &ring, request.mirroring)?;
    if let Some(standby) = &request.standby {
        place_catalog_instance(&mut layout, request, standby, Role::Mirror)?;
    }

    layout.check()?;
    Ok(layout)
}

fn place_catalog_instance(
    layout: &mut Layout,
    request: &LayoutRequest,
    placement: &CoordinatorPlacement,
    role: Role,
) -> Result<(), PlacementError> {
    let dbid = dbid(layout.next_dbid())?;

    // Like the two replicas of any shard, they prefer different networks.
    let network = match role {
        Role::Primary => 0,
        Role::Mirror => 1,
    };
    let Some(host) = layout.host(&placement.host) else {
        return Err(PlacementError::UnknownHost {
            what: instance_title(CATALOG, role),
            name: placement.host.clone(),
        });
    };

    let location = InstanceLocation {
        host: placement.host.clone(),
        address: host.address(network),
        port: request.coordinator_port,
        data_dir: placement.data_dir.clone(),
    };
    layout.instances.push(PlacedInstance { dbid, shard: CATALOG, role, location });
    Ok(())
}

/// Places primaries on each host of the ring. Shards and dbids continue after the existing ones.
pub(super) fn place_primaries(
    layout: &mut Layout,
    ring: &[&HostSpec],
) -> Result<(), PlacementError> {
    let found = ring.len().saturating_mul(layout.primaries_per_host);
    if found > MAX_INSTANCES {
        return Err(PlacementError::TooMany { what: "primaries", found, most: MAX_INSTANCES });
    }

    let primaries = layout.segments(Role::Primary);
    let mut shard = primaries.last().map_or(0, |last| last.shard.0 + 1);
    let mut number = layout.next_dbid();
    for host in ring {
        for slot in 0..layout.primaries_per_host {
            let id = ShardId(shard);
            let location = InstanceLocation {
                host: host.name.clone(),
                address: host.address(slot),
                port: port(layout.ports.primaries, slot, &host.name, Role::Primary, id)?,
                data_dir: layout.directories.of(Role::Primary, slot, &host.name, id),
            };

            let placed =
                PlacedInstance { dbid: dbid(number)?, shard: id, role: Role::Primary, location };
            layout.instances.push(placed);
            shard += 1;
            number += 1;
        }
    }

    Ok(())
}

/// Places a mirror for each primary on the hosts of the ring, within the ring.
pub(super) fn place_mirrors(
    layout: &mut Layout,
    ring: &[&HostSpec],
    mirroring: Mirroring,
) -> Result<(), PlacementError> {
    let partners = partners(ring, layout.primaries_per_host, mirroring)?;
    if mirroring == Mirroring::None {
        return Ok(());
    }

    let mirrors = assign_mirrors(layout, ring, &partners)?;
    let numbers = layout.next_dbid()..;
    let mut slots = vec![0; ring.len()];
    for (number, AssignedMirror { shard, primary_network, partner }) in numbers.zip(mirrors) {
        let host = ring[partner];
        let slot = slots[partner];
        let location = InstanceLocation {
            host: host.name.clone(),
            // Use the other network, so that one switch cannot disconnect both replicas.
            address: host.address(primary_network + 1),
            port: port(layout.ports.mirrors, slot, &host.name, Role::Mirror, shard)?,
            data_dir: layout.directories.of(Role::Mirror, slot, &host.name, shard),
        };

        let placed = PlacedInstance { dbid: dbid(number)?, shard, role: Role::Mirror, location };
        layout.instances.push(placed);
        slots[partner] += 1;
    }

    Ok(())
}

/// A mirror that has a host, but no port or directory yet.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AssignedMirror {
    shard: ShardId,
    /// The index of the network that its primary prefers.
    primary_network: usize,
    /// The position of its host in the ring.
    partner: usize,
}

/// Gives the k-th primary of each host that host's k-th partner. Returns the mirrors in the order
/// of their shards.
fn assign_mirrors(
    layout: &Layout,
    ring: &[&HostSpec],
    partners: &[Vec<usize>],
) -> Result<Vec<AssignedMirror>, PlacementError> {
    let mut by_host: BTreeMap<&str, Vec<&PlacedInstance>> = BTreeMap::new();
    for primary in layout.segments(Role::Primary) {
        by_host.entry(&primary.location.host).or_default().push(primary);
    }

    let expected = layout.primaries_per_host;
    let mut mirrors = Vec::new();
    for (host, partners) in ring.iter().zip(partners) {
        let primaries = by_host.remove(host.name.as_str()).unwrap_or_default();
        if primaries.len() != expected {
            let host = host.name.clone();
            return Err(PlacementError::UnevenPrimaries { host, found: primaries.len(), expected });
        }

        for (primary, &partner) in primaries.into_iter().zip(partners) {
            let primary_network = host.address_index(&primary.location.address);
            mirrors.push(AssignedMirror { shard: primary.shard, primary_network, partner });
        }
    }

    mirrors.sort_unstable();
    Ok(mirrors)
}

/// Returns the dbid with this number, unless the cluster would have too many instances.
fn dbid(number: u32) -> Result<Dbid, PlacementError> {
    let found = number as usize;
    match u16::try_from(number) {
        Ok(number) if found <= MAX_INSTANCES => Ok(Dbid(number)),
        _ => Err(PlacementError::TooMany { what: "instances", found, most: MAX_INSTANCES }),
    }
}

/// Returns the port of a slot. `host`, `role` and `shard` only name the instance in the error.
fn port(
    base: u16,
    slot: usize,
    host: &str,
    role: Role,
    shard: ShardId,
) -> Result<u16, PlacementError> {
    let found = usize::from(base) + slot;
    u16::try_from(found).map_err(|_| PlacementError::PortRange {
        what: instance_title(shard, role),
        host: host.to_owned(),
        port: found,
        least: MIN_PORT,
    })
}
