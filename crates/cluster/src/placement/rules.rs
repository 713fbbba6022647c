//! Rules for every layout, whether planned or changed by hand.
//!
//! In a valid layout, two replicas of a shard share neither a host nor a known storage system, nor
//! a rack with rack mirroring. No two instances share a port or a directory. Hosts may have
//! different numbers of mirrors, because administrators may move them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Component, Path};

use super::error::PlacementError;
use super::layout::{CATALOG, HostSpec, InstanceLocation, Layout, Mirroring, PlacedInstance, Role};
use super::mirrors::are_independent;

/// Lowest port for instances; lower ones are reserved for the system.
pub(crate) const MIN_PORT: u16 = 1024;
/// LIMIT: maximum number of hosts in a layout.
pub(crate) const MAX_HOSTS: usize = 1000;
/// LIMIT: maximum number of instances, because a new generation gets its whole catalog in one
/// record.
pub const MAX_INSTANCES: usize = 2560;

impl Layout {
    /// Checks all rules.
    ///
    /// # Errors
    /// Returns the first violation, with its location and the next step.
    pub fn check(&self) -> Result<(), PlacementError> {
        check_hosts(&self.hosts)?;
        check_directories(self)?;
        let found = self.instances.len();
        if found > MAX_INSTANCES {
            return Err(PlacementError::TooMany { what: "instances", found, most: MAX_INSTANCES });
        }

        check_roles(self)?;
        for placed in &self.instances {
            let host = host_of(self, &placed.location, || placed.title())?;
            check_location(host, &placed.location, || placed.title())?;
        }

        check_pairs(self)?;
        let occupants: Vec<_> = self.instances.iter().map(Occupant::of).collect();
        check_collisions(self, &occupants)
    }
}

/// Returns the host of a location. `what` names the instance in the error.
pub(super) fn host_of<'a>(
    layout: &'a Layout,
    place: &InstanceLocation,
    what: impl Fn() -> String,
) -> Result<&'a HostSpec, PlacementError> {
    layout
        .host(&place.host)
        .ok_or_else(|| PlacementError::UnknownHost { what: what(), name: place.host.clone() })
}

/// Checks names and addresses of the hosts.
pub(super) fn check_hosts(hosts: &[HostSpec]) -> Result<(), PlacementError> {
    if hosts.len() > MAX_HOSTS {
        return Err(PlacementError::TooMany { what: "hosts", found: hosts.len(), most: MAX_HOSTS });
    }

    let mut names = BTreeSet::new();
    let mut owners: BTreeMap<&str, &str> = BTreeMap::new();
    for host in hosts {
        let name = host.name.clone();
        if !is_valid_host_name(&name) {
            return Err(PlacementError::InvalidHostName { name });
        }
        if !names.insert(&host.name) {
            return Err(PlacementError::DuplicateHost { name });
        }
        if host.addresses.is_empty() {
            return Err(PlacementError::NoAddress { host: name });
        }

        for address in &host.addresses {
            if let Some(first) = owners.insert(address, &host.name) {
                return Err(PlacementError::DuplicateAddress {
                    address: address.clone(),
                    first: first.to_owned(),
                    second: name,
                });
            }
        }
    }

    Ok(())
}

/// Returns whether a name is safe as a component of a path.
fn is_valid_host_name(name: &str) -> bool {
    let is_plain = name.chars().all(|char| char.is_ascii_alphanumeric() || "._-".contains(char));
    is_plain && !name.is_empty() && !name.starts_with('.')
}

fn check_directories(layout: &Layout) -> Result<(), PlacementError> {
    let directories = &layout.directories;
    check_directory_count(layout, "primaries", directories.primaries.len())?;

    // A cluster without mirrors needs no directories for them.
    if directories.mirrors.is_empty() && layout.segments(Role::Mirror).is_empty() {
        return Ok(());
    }
    check_directory_count(layout, "mirrors", directories.mirrors.len())
}

/// Checks that there is one parent directory for all slots of a host, or one for each.
fn check_directory_count(
    layout: &Layout,
    what: &'static str,
    found: usize,
) -> Result<(), PlacementError> {
    let primaries = layout.primaries_per_host;
    if found != 1 && found != primaries {
        return Err(PlacementError::DirectoryCount { what, found, primaries });
    }
    Ok(())
}

/// Checks that dbids are unique, and that each shard has one primary and at most one mirror.
fn check_roles(layout: &Layout) -> Result<(), PlacementError> {
    let mut numbers = BTreeSet::new();
    let mut roles = BTreeMap::new();
    for placed in &layout.instances {
        if !numbers.insert(placed.dbid) {
            return Err(PlacementError::DuplicateDbid { dbid: placed.dbid });
        }
        if let Some(one) = roles.insert((placed.shard, placed.role), placed.dbid) {
            return Err(PlacementError::DuplicateRole {
                shard: placed.shard,
                one,
                other: placed.dbid,
            });
        }
    }

    for &(shard, _) in roles.keys() {
        if !roles.contains_key(&(shard, Role::Primary)) {
            return Err(PlacementError::NoPrimary { shard });
        }
    }

    Ok(())
}

/// Checks a location by itself: address, port and directory.
pub(super) fn check_location(
    host: &HostSpec,
    place: &InstanceLocation,
    what: impl Fn() -> String,
) -> Result<(), PlacementError> {
    if !host.addresses.contains(&place.address) {
        return Err(PlacementError::AddressNotOnHost {
            what: what(),
            host: place.host.clone(),
            address: place.address.clone(),
        });
    }
    if place.port < MIN_PORT {
        let host = place.host.clone();
        let port = usize::from(place.port);
        return Err(PlacementError::PortRange { what: what(), host, port, least: MIN_PORT });
    }

    let path = Path::new(&place.data_dir);
    let steps_back = path.components().any(|part| part == Component::ParentDir);
    let cause = if !path.is_absolute() {
        "it must be an absolute path"
    } else if steps_back {
        "it must not contain '..'"
    } else if place.data_dir.chars().any(char::is_control) {
        "it must not contain control characters"
    } else {
        return Ok(());
    };
    Err(PlacementError::DirectoryPath { what: what(), path: place.data_dir.clone(), cause })
}

/// Checks that no single loss destroys both replicas of a shard.
fn check_pairs(layout: &Layout) -> Result<(), PlacementError> {
    let primaries: BTreeMap<_, _> =
        layout.with_role(Role::Primary).map(|primary| (primary.shard, primary)).collect();
    for mirror in layout.with_role(Role::Mirror) {
        if let Some(primary) = primaries.get(&mirror.shard) {
            check_pair(layout, primary, &mirror.location.host)?;
        }
    }
    Ok(())
}

/// Checks whether a host may hold the other replica of this instance's shard.
pub(super) fn check_pair(
    layout: &Layout,
    placed: &PlacedInstance,
    other_host: &str,
) -> Result<(), PlacementError> {
    let shard = placed.shard;
    let host = host_of(layout, &placed.location, || placed.title())?;
    let Some(other) = layout.host(other_host) else {
        let name = other_host.to_owned();
        return Err(PlacementError::UnknownHost { what: placed.title(), name });
    };

    if host.name == other.name {
        return Err(PlacementError::SameHost { shard, host: host.name.clone() });
    }

    if let Some(storage) = &host.storage
        && !are_independent(host, other)
    {
        return Err(PlacementError::SameStorage {
            shard,
            one: host.name.clone(),
            other: other.name.clone(),
            storage: storage.clone(),
        });
    }

    // The mirroring applies to segments only, so the standby may be in the coordinator's rack.
    let needs_other_rack = layout.mirroring == Mirroring::Rack && shard != CATALOG;
    if let Some(rack) = &host.rack
        && needs_other_rack
        && host.rack == other.rack
    {
        return Err(PlacementError::SameRack {
            shard,
            one: host.name.clone(),
            other: other.name.clone(),
            rack: rack.clone(),
        });
    }

    Ok(())
}

/// A location, and the name in messages of the instance that uses it.
pub(super) struct Occupant<'a> {
    pub(super) location: &'a InstanceLocation,
    pub(super) title: String,
}

impl<'a> Occupant<'a> {
    pub(super) fn of(placed: &'a PlacedInstance) -> Self {
        Self { location: &placed.location, title: placed.title() }
    }
}

/// Checks that no two locations share a port or a directory.
pub(super) fn check_collisions(
    layout: &Layout,
    occupants: &[Occupant<'_>],
) -> Result<(), PlacementError> {
    check_ports_differ(layout, occupants)?;
    check_directories_differ(layout, occupants)
}

fn check_ports_differ(layout: &Layout, occupants: &[Occupant<'_>]) -> Result<(), PlacementError> {
    let mut users: BTreeMap<(&str, u16), &str> = BTreeMap::new();
    for host in &layout.hosts {
        if let Some(port) = host.agent_port {
            users.insert((&host.name, port), "the agent");
        }
    }

    for Occupant { location, title } in occupants {
        if let Some(earlier) = users.insert((&location.host, location.port), title) {
            return Err(PlacementError::PortTaken {
                host: location.host.clone(),
                port: location.port,
                one: earlier.to_owned(),
                other: title.clone(),
            });
        }
    }
    Ok(())
}

/// Checks that no data directory is, or contains, another one on the same machine.
fn check_directories_differ(
    layout: &Layout,
    occupants: &[Occupant<'_>],
) -> Result<(), PlacementError> {
    // A loopback address belongs to this machine, so all hosts that have one share their files.
    // They are grouped under `None`, and every other host under its name.
    let remote_hosts = layout.hosts.iter().filter(|host| !is_loopback(host));
    let remote_hosts: BTreeSet<&str> = remote_hosts.map(|host| host.name.as_str()).collect();
    let mut machines: BTreeMap<Option<&str>, Vec<&Occupant<'_>>> = BTreeMap::new();
    for occupant in occupants {
        let machine = remote_hosts.get(occupant.location.host.as_str()).copied();
        machines.entry(machine).or_default().push(occupant);
    }

    for mut occupants in machines.into_values() {
        // Paths compare by component, so the contents of a directory sort right after it.
        occupants.sort_by_key(|occupant| Path::new(&occupant.location.data_dir));

        for (one, next) in occupants.iter().zip(occupants.iter().skip(1)) {
            if Path::new(&next.location.data_dir).starts_with(&one.location.data_dir) {
                return Err(PlacementError::DirectoryTaken {
                    host: one.location.host.clone(),
                    path: one.location.data_dir.clone(),
                    one: one.title.clone(),
                    other_path: next.location.data_dir.clone(),
                    other: next.title.clone(),
                });
            }
        }
    }
    Ok(())
}

fn is_loopback(host: &HostSpec) -> bool {
    host.addresses.iter().any(|address| {
        address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    })
}
