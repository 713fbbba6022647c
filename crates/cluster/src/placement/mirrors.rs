//! Hosts of mirrors, for each kind of mirroring: group, spread, block and rack.
//!
//! A mirror never shares a host or a known storage system with its primary. With rack mirroring it
//! is also in another rack. Every host takes as many mirrors as it gives away.

use super::error::PlacementError;
use super::layout::{HostSpec, Mirroring};
use super::matching::arrange;

/// Returns, for each host of the ring, the ring positions of its mirrors' hosts, by slot.
///
/// # Errors
/// Returns why no such arrangement exists.
pub(super) fn partners(
    ring: &[&HostSpec],
    primaries: usize,
    mirroring: Mirroring,
) -> Result<Vec<Vec<usize>>, PlacementError> {
    if mirroring == Mirroring::None {
        return Ok(vec![Vec::new(); ring.len()]);
    }
    if ring.len() < 2 {
        return Err(PlacementError::TooFewHosts {
            mirroring: mirroring.to_string(),
            hosts: ring.len(),
        });
    }

    match mirroring {
        Mirroring::Spread if ring.len() <= primaries => {
            Err(PlacementError::TooFewHostsToSpread { hosts: ring.len(), primaries })
        }
        Mirroring::Spread => {
            let is_allowed =
                |host: usize, partner: usize| are_independent(ring[host], ring[partner]);
            arrange(ring.len(), primaries, 1, &is_allowed)
                .map_err(|host| explain_failure(ring, host, mirroring, primaries))
        }
        Mirroring::Block { hosts } => blocks(ring, primaries, hosts),
        Mirroring::Rack => {
            if let Some(host) = ring.iter().find(|host| host.rack.is_none()) {
                return Err(PlacementError::NoRack { host: host.name.clone() });
            }
            on_one_partner(ring, primaries, mirroring, |host, partner| {
                are_independent(host, partner) && host.rack != partner.rack
            })
        }
        _ => on_one_partner(ring, primaries, mirroring, are_independent),
    }
}

/// Returns whether two hosts share neither their disks nor a known storage system.
pub(super) fn are_independent(host: &HostSpec, partner: &HostSpec) -> bool {
    host.name != partner.name && (host.storage.is_none() || host.storage != partner.storage)
}

/// Places all mirrors of a host on one other host.
fn on_one_partner(
    ring: &[&HostSpec],
    primaries: usize,
    mirroring: Mirroring,
    is_allowed: impl Fn(&HostSpec, &HostSpec) -> bool,
) -> Result<Vec<Vec<usize>>, PlacementError> {
    let found = arrange(ring.len(), 1, 1, &|host, partner| is_allowed(ring[host], ring[partner]))
        .map_err(|host| explain_failure(ring, host, mirroring, 1))?;
    let repeated = |hosts: Vec<usize>| hosts.into_iter().cycle().take(primaries).collect();
    Ok(found.into_iter().map(repeated).collect())
}

/// Places the mirrors of a host on the other hosts of its block, as evenly as their storage systems
/// allow.
fn blocks(
    ring: &[&HostSpec],
    primaries: usize,
    block: usize,
) -> Result<Vec<Vec<usize>>, PlacementError> {
    if block < 2 {
        return Err(PlacementError::BlockSize { hosts: block });
    }
    if !ring.len().is_multiple_of(block) {
        return Err(PlacementError::BlockHosts { hosts: ring.len(), block });
    }

    let mirroring = Mirroring::Block { hosts: block };
    let mut all = Vec::with_capacity(ring.len());
    for (number, hosts) in ring.chunks(block).enumerate() {
        let is_allowed = |host: usize, partner: usize| are_independent(hosts[host], hosts[partner]);
        let even = primaries.div_ceil(block - 1);
        let mut found = Err(0);
        for max_per_partner in even..=primaries {
            found = arrange(block, primaries, max_per_partner, &is_allowed);
            if found.is_ok() {
                break;
            }
        }

        let found = found.map_err(|host| explain_failure(hosts, host, mirroring, 1))?;
        let in_ring = |of_host: Vec<usize>| {
            of_host.into_iter().map(|partner| number * block + partner).collect::<Vec<_>>()
        };
        all.extend(found.into_iter().map(in_ring));
    }

    Ok(all)
}

/// Explains why a host has no partner. `needed` is the number of partners it needs.
fn explain_failure(
    ring: &[&HostSpec],
    host: usize,
    mirroring: Mirroring,
    needed: usize,
) -> PlacementError {
    let of = ring.len();
    let too_large = |name: &dyn Fn(&HostSpec) -> Option<String>| {
        ring.iter().filter_map(|host| name(host)).find_map(|found| {
            let hosts = ring.iter().filter(|host| name(host).as_ref() == Some(&found)).count();
            if hosts * 2 > of { Some((found, hosts)) } else { None }
        })
    };

    if let Some((storage, hosts)) = too_large(&|host| host.storage.clone()) {
        return PlacementError::StorageTooLarge { storage, hosts, of };
    }
    if mirroring == Mirroring::Rack
        && let Some((rack, hosts)) = too_large(&|host| host.rack.clone())
    {
        return PlacementError::RackTooLarge { rack, hosts, of };
    }

    for host in ring {
        let Some(storage) = host.storage.clone() else { continue };
        let others = ring.iter().filter(|other| are_independent(host, other)).count();
        if others < needed {
            return PlacementError::StorageLeavesTooFew {
                host: host.name.clone(),
                storage,
                others,
                needed,
            };
        }
    }

    PlacementError::NoPartner { host: ring[host].name.clone() }
}
