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
/// LIMIT: maximum number of instances, because a new generation gets its whole catalog in one record.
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
        check_collisions(
            self,
            self.instances.iter().map(|placed| (&placed.location, placed.title())),
        )
    }
}

/// Returns the host of a location.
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
        let is_plain =
            |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
        if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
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

fn check_directories(layout: &Layout) -> Result<(), PlacementError> {
    let primaries = layout.primaries_per_host;
    let check_count = |what, found: usize| {
        let is_right = found == 1 || found == primaries;
        if is_right {
            Ok(())
        } else {
            Err(PlacementError::DirectoryCount { what, found, primaries })
        }
    };
    check_count("primaries", layout.directories.primaries.len())?;

    // A cluster without mirrors needs no directories for them.
    match layout.directories.mirrors.len() {
        0 if layout.segments(Role::Mirror).is_empty() => Ok(()),
        found => check_count("mirrors", found),
    }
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
    let of_role = |role| layout.instances.iter().filter(move |placed| placed.role == role);
    let primaries: BTreeMap<_, _> =
        of_role(Role::Primary).map(|primary| (primary.shard, primary)).collect();
    for mirror in of_role(Role::Mirror) {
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
    other: &str,
) -> Result<(), PlacementError> {
    let shard = placed.shard;
    let unknown =
        |name: &str| PlacementError::UnknownHost { what: placed.title(), name: name.to_owned() };
    let host = layout.host(&placed.location.host).ok_or_else(|| unknown(&placed.location.host))?;
    let other = layout.host(other).ok_or_else(|| unknown(other))?;
    if host.name == other.name {
        return Err(PlacementError::SameHost { shard, host: host.name.clone() });
    }

    let one = host.name.clone();
    let name = other.name.clone();
    match (&host.storage, &host.rack) {
        (Some(storage), _) if !are_independent(host, other) => {
            let storage = storage.clone();
            Err(PlacementError::SameStorage { shard, one, other: name, storage })
        }
        (_, Some(rack))
            if layout.mirroring == Mirroring::Rack
                && shard != CATALOG
                && host.rack == other.rack =>
        {
            let rack = rack.clone();
            Err(PlacementError::SameRack { shard, one, other: name, rack })
        }
        _ => Ok(()),
    }
}

/// Checks that no two locations share a port or a directory.
pub(super) fn check_collisions<'a>(
    layout: &Layout,
    places: impl Iterator<Item = (&'a InstanceLocation, String)>,
) -> Result<(), PlacementError> {
    let mut ports: BTreeMap<(&str, u16), String> = BTreeMap::new();
    for host in &layout.hosts {
        if let Some(port) = host.agent_port {
            ports.insert((&host.name, port), "the agent".to_owned());
        }
    }

    // A loopback address belongs to this machine, so all hosts that have one share their files.
    let mut machines: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for host in &layout.hosts {
        let machine = if is_loopback(host) { None } else { Some(host.name.as_str()) };
        machines.insert(&host.name, machine);
    }

    let mut paths = Vec::new();
    for (place, title) in places {
        if let Some(one) = ports.insert((&place.host, place.port), title.clone()) {
            return Err(PlacementError::PortTaken {
                host: place.host.clone(),
                port: place.port,
                one,
                other: title,
            });
        }
        let machine = machines.get(place.host.as_str()).copied().flatten();
        paths.push((machine, Path::new(&place.data_dir), place, title));
    }

    // Paths compare by component, so the contents of a directory sort right after it.
    paths.sort_by_key(|&(machine, path, ..)| (machine, path));
    for neighbours in paths.windows(2) {
        let [(machine, path, place, title), (other_machine, other_path, other, other_title)] =
            neighbours
        else {
            continue;
        };
        if machine == other_machine && other_path.starts_with(path) {
            return Err(PlacementError::DirectoryTaken {
                host: place.host.clone(),
                path: place.data_dir.clone(),
                one: title.clone(),
                other_path: other.data_dir.clone(),
                other: other_title.clone(),
            });
        }
    }

    Ok(())
}

fn is_loopback(host: &HostSpec) -> bool {
    host.addresses.iter().any(|address| {
        address == "localhost" || address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    })
}
