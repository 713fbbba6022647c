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
        Mirroring::Spread => on_independent_hosts(ring, primaries, 1)
            .map_err(|host| explain_failure(ring, host, mirroring, primaries)),
        Mirroring::Block { hosts } => blocks(ring, primaries, hosts),
        Mirroring::Rack => {
            if let Some(host) = ring.iter().find(|host| host.rack.is_none()) {
                return Err(PlacementError::NoRack { host: host.name.clone() });
            }
            on_one_partner(ring, primaries, mirroring, |host, partner| {
                are_independent(host, partner) && host.rack != partner.rack
            })
        }
        Mirroring::Group | Mirroring::None => {
            on_one_partner(ring, primaries, mirroring, are_independent)
        }
    }
}

/// Returns whether these are two different hosts that share no known storage system.
pub(super) fn are_independent(host: &HostSpec, partner: &HostSpec) -> bool {
    host.name != partner.name && (host.storage.is_none() || host.storage != partner.storage)
}

/// Places the mirrors of each host on hosts that are independent of it, with at most
/// `max_per_partner` on any one of them. The error is the first host for which that fails.
fn on_independent_hosts(
    hosts: &[&HostSpec],
    primaries: usize,
    max_per_partner: usize,
) -> Result<Vec<Vec<usize>>, usize> {
    arrange(hosts.len(), primaries, max_per_partner, &|host, partner| {
        are_independent(hosts[host], hosts[partner])
    })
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

    // Each host has got one partner, which takes all its slots.
    Ok(found.iter().map(|partner| partner.repeat(primaries)).collect())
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
        let found = within_block(hosts, primaries)
            .map_err(|host| explain_failure(hosts, host, mirroring, 1))?;

        // Positions in the block become positions in the ring.
        let start = number * block;
        for partners in found {
            all.push(partners.iter().map(|partner| start + partner).collect());
        }
    }

    Ok(all)
}

/// Arranges the mirrors of one block. It tries an even spread first, and then allows ever more
/// mirrors on one partner. The error is the first host without a partner in the last attempt.
fn within_block(hosts: &[&HostSpec], primaries: usize) -> Result<Vec<Vec<usize>>, usize> {
    let even = primaries.div_ceil(hosts.len() - 1);
    for max_per_partner in even..primaries {
        if let Ok(found) = on_independent_hosts(hosts, primaries, max_per_partner) {
            return Ok(found);
        }
    }
    on_independent_hosts(hosts, primaries, primaries)
}

/// Explains why a host has no partner. `needed` is the number of partners it needs.
fn explain_failure(
    ring: &[&HostSpec],
    host: usize,
    mirroring: Mirroring,
    needed: usize,
) -> PlacementError {
    let of = ring.len();
    if let Some((storage, hosts)) = shared_by_majority(ring, |host| host.storage.as_ref()) {
        return PlacementError::StorageTooLarge { storage, hosts, of };
    }
    if mirroring == Mirroring::Rack
        && let Some((rack, hosts)) = shared_by_majority(ring, |host| host.rack.as_ref())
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

/// Returns the rack or storage system that more than half of the hosts share, and their number. The
/// other hosts are then too few to take all their mirrors.
fn shared_by_majority(
    ring: &[&HostSpec],
    name_of: fn(&HostSpec) -> Option<&String>,
) -> Option<(String, usize)> {
    ring.iter().filter_map(|host| name_of(host)).find_map(|name| {
        let hosts = ring.iter().filter(|host| name_of(host) == Some(name)).count();
        (hosts * 2 > ring.len()).then(|| (name.clone(), hosts))
    })
}
