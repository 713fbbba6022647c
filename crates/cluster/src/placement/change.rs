//! Changes of an existing layout: add mirrors, add hosts, move mirrors.
//!
//! Each change is a pure function. Its result satisfies [`Layout::check`], and all other instances
//! keep their location.

use std::collections::BTreeSet;

use super::error::PlacementError;
use super::layout::{
    CATALOG, Dbid, HOST_PLACEHOLDER, HostSpec, InstanceLocation, Layout, Mirroring, PlacedInstance,
    Role,
};
use super::plan::{place_mirrors, place_primaries};
use super::rules::{Occupant, check_collisions, check_hosts, check_location, check_pair, host_of};

/// A new location for a mirror.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MirrorMove {
    /// The mirror; it keeps its dbid.
    pub dbid: Dbid,
    pub to: InstanceLocation,
}

/// A layout with moved mirrors, and the moves that undo it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MovePlan {
    pub layout: Layout,
    /// Moves that restore the old layout.
    pub inverse: Vec<MirrorMove>,
    /// Mirrors that already are in the requested location.
    pub unchanged: Vec<Dbid>,
}

/// Adds a mirror for each shard of an unmirrored cluster.
///
/// # Errors
/// Fails if the cluster has mirrors, or if no such layout exists.
pub fn add_mirrors(layout: &Layout, mirroring: Mirroring) -> Result<Layout, PlacementError> {
    if mirroring == Mirroring::None {
        return Err(PlacementError::NoMirroringGiven);
    }
    if let Some(mirror) = layout.segments(Role::Mirror).first() {
        return Err(PlacementError::HasMirrors { shard: mirror.shard, dbid: mirror.dbid });
    }

    let mut after = layout.clone();
    after.mirroring = mirroring;
    let ring: Vec<&HostSpec> = layout.hosts.iter().filter(|host| host.carries_segments).collect();
    place_mirrors(&mut after, &ring, mirroring)?;
    after.check()?;
    Ok(after)
}

/// Adds hosts with primaries. In a mirrored cluster their mirrors are placed on the new hosts, too.
///
/// # Errors
/// Fails if there are too few new hosts for this mirroring, or if no such layout exists.
pub fn expand(
    layout: &Layout,
    hosts: &[HostSpec],
    mirroring: Mirroring,
) -> Result<Layout, PlacementError> {
    let has_mirrors = !layout.segments(Role::Mirror).is_empty();
    let wants_mirrors = mirroring != Mirroring::None;
    if has_mirrors && !wants_mirrors {
        return Err(PlacementError::ClusterHasMirrors);
    }
    if wants_mirrors && !has_mirrors {
        return Err(PlacementError::ClusterHasNoMirrors);
    }

    let mut after = layout.clone();
    after.hosts.extend_from_slice(hosts);
    check_hosts(&after.hosts)?;

    let ring: Vec<&HostSpec> = hosts.iter().filter(|host| host.carries_segments).collect();
    if ring.is_empty() {
        return Err(PlacementError::NoHosts);
    }

    place_primaries(&mut after, &ring)?;
    place_mirrors(&mut after, &ring, mirroring).map_err(reword_for_expansion)?;
    after.check()?;
    Ok(after)
}

/// Makes an error say that only the new hosts count, because they form a ring of their own.
fn reword_for_expansion(error: PlacementError) -> PlacementError {
    match error {
        PlacementError::TooFewHosts { mirroring, hosts } => {
            PlacementError::TooFewNewHosts { mirroring, hosts }
        }
        PlacementError::TooFewHostsToSpread { hosts, primaries } => {
            PlacementError::TooFewNewHostsToSpread { hosts, primaries }
        }
        other => other,
    }
}

/// Moves mirrors. The new mirror is built while the old one still runs, so no move may target a
/// location that another move vacates.
///
/// # Errors
/// Returns the first invalid move and the reason.
pub fn move_mirrors(layout: &Layout, moves: &[MirrorMove]) -> Result<MovePlan, PlacementError> {
    let mut after = layout.clone();
    let mut inverse = Vec::new();
    let mut unchanged = Vec::new();
    let mut named = BTreeSet::new();

    for MirrorMove { dbid, to } in moves {
        let mirror = movable(layout, *dbid)?;
        if !named.insert(*dbid) {
            return Err(PlacementError::DuplicateMove { dbid: *dbid });
        }

        let host = host_of(layout, to, || mirror.title())?;
        check_location(host, to, || mirror.title())?;
        if let Some(primary) = layout.replica(mirror.shard, Role::Primary) {
            check_pair(layout, primary, &to.host)?;
        }

        if mirror.location == *to {
            unchanged.push(*dbid);
            continue;
        }

        inverse.push(MirrorMove { dbid: *dbid, to: mirror.location.clone() });
        if let Some(moved) = after.instances.iter_mut().find(|placed| placed.dbid == *dbid) {
            moved.location = to.clone();
        }
    }

    // Both locations of a mirror are in use while it moves.
    let mut occupants: Vec<_> = layout.instances.iter().map(Occupant::of).collect();
    for MirrorMove { dbid, to } in moves.iter().filter(|moved| !unchanged.contains(&moved.dbid)) {
        occupants.push(Occupant { location: to, title: format!("the moved dbid {dbid}") });
    }
    check_collisions(layout, &occupants)?;

    after.check()?;
    Ok(MovePlan { layout: after, inverse, unchanged })
}

/// Finds locations for failed mirrors on another host, which may be new to the cluster. This is
/// `outrigger recover -p`.
///
/// An existing host of this name keeps its definition. Each mirror gets the lowest free port from
/// the cluster's lowest segment port on. Its directory stays the same, except that
/// [`HOST_PLACEHOLDER`] stands for the new host.
///
/// # Errors
/// Returns why the mirrors cannot run there.
pub fn recovery_target(
    layout: &Layout,
    failed: &[Dbid],
    onto: &HostSpec,
) -> Result<MovePlan, PlacementError> {
    let mut with_host = layout.clone();
    if layout.host(&onto.name).is_none() {
        with_host.hosts.push(onto.clone());
        check_hosts(&with_host.hosts)?;
    }
    let host = layout.host(&onto.name).unwrap_or(onto);

    let lowest = lowest_segment_port(layout);
    let mut taken = ports_in_use(layout, host);
    let mut moves = Vec::new();
    for dbid in failed {
        let mirror = movable(layout, *dbid)?;
        let Some(port) = (lowest..=u16::MAX).find(|port| !taken.contains(port)) else {
            let most = usize::from(u16::MAX - lowest) + 1;
            return Err(PlacementError::TooMany { what: "ports", found: taken.len() + 1, most });
        };
        taken.insert(port);

        let to = InstanceLocation {
            host: host.name.clone(),
            // The mirror prefers another network than its primary.
            address: host.address(network_of_primary(layout, mirror).unwrap_or(0) + 1),
            port,
            data_dir: data_dir(layout, mirror, host),
        };
        moves.push(MirrorMove { dbid: *dbid, to });
    }

    move_mirrors(&with_host, &moves)
}

/// Returns the lowest port that a primary or a mirror has on any host.
fn lowest_segment_port(layout: &Layout) -> u16 {
    let segments = layout.instances.iter().filter(|placed| placed.shard != CATALOG);
    segments.map(|placed| placed.location.port).min().unwrap_or(layout.ports.primaries)
}

/// Returns the ports of a host's instances and of its agent.
fn ports_in_use(layout: &Layout, host: &HostSpec) -> BTreeSet<u16> {
    let instances = layout.instances.iter().filter(|placed| placed.location.host == host.name);
    instances.map(|placed| placed.location.port).chain(host.agent_port).collect()
}

/// Returns the index of the network that the primary of this mirror prefers.
fn network_of_primary(layout: &Layout, mirror: &PlacedInstance) -> Option<usize> {
    let primary = &layout.replica(mirror.shard, Role::Primary)?.location;
    Some(layout.host(&primary.host)?.address_index(&primary.address))
}

/// Returns the mirror with this dbid if it may move.
fn movable(layout: &Layout, dbid: Dbid) -> Result<&PlacedInstance, PlacementError> {
    let placed = layout.instance(dbid).ok_or(PlacementError::NoInstance { dbid })?;
    if placed.shard == CATALOG {
        return Err(PlacementError::CatalogInstance { dbid });
    }
    if placed.role == Role::Primary {
        return Err(PlacementError::ActsAsPrimary { dbid, shard: placed.shard });
    }
    Ok(placed)
}

/// Returns the mirror's data directory on another host.
fn data_dir(layout: &Layout, mirror: &PlacedInstance, onto: &HostSpec) -> String {
    let path = &mirror.location.data_dir;
    let directories = layout.directories.mirrors.iter().chain(&layout.directories.primaries);

    for directory in directories.filter(|directory| directory.contains(HOST_PLACEHOLDER)) {
        if let Some(rest) = path.strip_prefix(&parent_on(directory, &mirror.location.host)) {
            return format!("{}{rest}", parent_on(directory, &onto.name));
        }
    }

    path.clone()
}

/// Returns a parent directory as it is named on this host, with one trailing slash.
fn parent_on(directory: &str, host: &str) -> String {
    format!("{}/", directory.replace(HOST_PLACEHOLDER, host).trim_end_matches('/'))
}
