//! Property tests of the planner on random clusters: layouts obey every rule, only impossible
//! requests fail, and the failure impact is accurate.

use std::collections::BTreeSet;

use outrigger_cluster::internals::placement::{
    CATALOG, InstanceLocation, Layout, LayoutRequest, MirrorMove, Mirroring, Role, add_mirrors,
    expand, failure_impact, move_mirrors, plan, recovery_target,
};
use proptest::prelude::*;

use crate::placement::{host, layout_request, mirrors_on};

fn a_mirroring() -> impl Strategy<Value = Mirroring> {
    prop_oneof![
        Just(Mirroring::Group),
        Just(Mirroring::Spread),
        (0..5_usize).prop_map(|hosts| Mirroring::Block { hosts }),
        Just(Mirroring::Rack),
    ]
}

prop_compose! {
    /// A cluster whose hosts have 1 to 3 addresses, and usually a rack and a storage system.
    fn a_layout_request(most_hosts: usize, most_primaries: usize)(
        mirroring in a_mirroring(),
        primaries in 1..=most_primaries,
        hosts in prop::collection::vec((1..4_usize, 0..4_usize, 0..6_usize), 1..=most_hosts),
    ) -> LayoutRequest {
        let mut request = layout_request(hosts.len(), primaries, mirroring);
        request.standby = None;
        for (host, (addresses, rack, storage)) in request.hosts.iter_mut().zip(hosts) {
            host.addresses = (0..addresses).map(|index| format!("{}-{index}", host.name)).collect();
            host.rack = (rack > 0 || mirroring == Mirroring::Rack).then(|| format!("r{rack}"));
            host.storage = (storage < 3).then(|| format!("s{storage}"));
        }
        request
    }
}

/// Checks every rule with independent code.
fn assert_rules(layout: &Layout, mirrors_per_host: Option<usize>) {
    let mut ports = BTreeSet::new();
    for placed in &layout.instances {
        let host = layout.host(&placed.location.host).unwrap();
        assert!(
            ports.insert((&host.name, placed.location.port)),
            "port {} is used twice",
            placed.location.port
        );
        assert!(host.agent_port != Some(placed.location.port));
        assert!(host.addresses.contains(&placed.location.address));
    }

    for mirror in layout.segments(Role::Mirror) {
        let primary = layout.replica(mirror.shard, Role::Primary).unwrap();
        let primary_host = layout.host(&primary.location.host).unwrap();
        let mirror_host = layout.host(&mirror.location.host).unwrap();
        assert_ne!(primary_host.name, mirror_host.name);
        assert!(primary_host.storage.is_none() || primary_host.storage != mirror_host.storage);

        if layout.mirroring == Mirroring::Rack {
            assert_ne!(primary_host.rack, mirror_host.rack);
        }
    }

    if let Some(expected) = mirrors_per_host {
        for host in &layout.hosts {
            assert_eq!(mirrors_on(layout, &host.name), expected, "mirrors on {}", host.name);
        }
    }
}

/// Returns the hosts of a host's mirrors.
fn partners_of(layout: &Layout, host: &str) -> Vec<String> {
    let primaries = layout.segments(Role::Primary);
    let here = primaries.iter().filter(|primary| primary.location.host == host);
    here.map(|primary| layout.replica(primary.shard, Role::Mirror).unwrap().location.host.clone())
        .collect()
}

/// Searches exhaustively for an arrangement: `need` partners for each host, each of which takes
/// `need` mirrors, at most `together` of one host.
fn exists(request: &LayoutRequest, hosts: &[usize], need: usize, together: usize) -> bool {
    fn search(
        may: &dyn Fn(usize, usize) -> bool,
        state: (usize, usize, usize),
        taken: &mut Vec<usize>,
        here: &mut Vec<usize>,
        need: usize,
        together: usize,
    ) -> bool {
        let (current, slot, from) = state;
        if current == taken.len() {
            return true;
        }
        if slot == need {
            return search(may, (current + 1, 0, 0), taken, &mut Vec::new(), need, together);
        }

        (from..taken.len()).any(|other| {
            let count = here.iter().filter(|chosen| **chosen == other).count();
            if !may(current, other) || taken[other] == need || count == together {
                return false;
            }

            taken[other] += 1;
            here.push(other);
            let found = search(may, (current, slot + 1, other), taken, here, need, together);
            here.pop();
            taken[other] -= 1;
            found
        })
    }

    let may = |primary_host: usize, mirror_host: usize| {
        let primary_host = &request.hosts[hosts[primary_host]];
        let mirror_host = &request.hosts[hosts[mirror_host]];
        primary_host.name != mirror_host.name
            && (primary_host.storage.is_none() || primary_host.storage != mirror_host.storage)
            && (request.mirroring != Mirroring::Rack || primary_host.rack != mirror_host.rack)
    };
    search(&may, (0, 0, 0), &mut vec![0; hosts.len()], &mut Vec::new(), need, together)
}

fn is_possible(request: &LayoutRequest) -> bool {
    let all: Vec<_> = (0..request.hosts.len()).collect();
    let primaries = request.primaries_per_host;
    match request.mirroring {
        Mirroring::Spread => all.len() > 1 && exists(request, &all, primaries, 1),
        Mirroring::Block { hosts } => {
            hosts > 1
                && all.len() > 1
                && all.len().is_multiple_of(hosts)
                && all.chunks(hosts).all(|block| exists(request, block, primaries, primaries))
        }
        _ => all.len() > 1 && exists(request, &all, 1, 1),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn every_plan_keeps_every_rule(request in a_layout_request(24, 6)) {
        let Ok(layout) = plan(&request) else { return Ok(()) };
        assert_rules(&layout, Some(request.primaries_per_host));
        prop_assert_eq!(layout.check(), Ok(()));
        prop_assert_eq!(plan(&request).unwrap(), layout.clone(), "planning is deterministic");
        for host in &layout.hosts {
            let mut partners = partners_of(&layout, &host.name);
            partners.sort();
            let mirrors = partners.len();
            partners.dedup();
            match request.mirroring {
                Mirroring::Spread => prop_assert_eq!(partners.len(), mirrors, "each mirror on another host"),
                Mirroring::Group | Mirroring::Rack => prop_assert_eq!(partners.len(), 1),
                Mirroring::Block { hosts } => {
                    let block = |name: &str| {
                        layout.hosts.iter().position(|host| host.name == name).unwrap() / hosts
                    };
                    prop_assert!(partners.iter().all(|partner| block(partner) == block(&host.name)));
                }
                _ => {}
            }
        }
    }

    #[test]
    fn a_pair_uses_two_networks_if_the_mirrors_host_has_them(request in a_layout_request(12, 5)) {
        let Ok(layout) = plan(&request) else { return Ok(()) };
        for mirror in layout.segments(Role::Mirror) {
            let primary = layout.replica(mirror.shard, Role::Primary).unwrap();
            let network = |place: &InstanceLocation| {
                let host = layout.host(&place.host).unwrap();
                host.addresses.iter().position(|address| *address == place.address).unwrap()
            };
            if layout.host(&mirror.location.host).unwrap().addresses.len() > 1 {
                prop_assert_ne!(network(&primary.location), network(&mirror.location));
            }
        }
    }

    #[test]
    fn only_impossible_layouts_are_refused(request in a_layout_request(6, 3)) {
        let planned = plan(&request);
        prop_assert_eq!(planned.is_ok(), is_possible(&request), "{:?}", planned.map(|_| ()));
    }

    #[test]
    fn the_failure_impact_matches_a_simulated_loss(request in a_layout_request(8, 4)) {
        let Ok(layout) = plan(&request) else { return Ok(()) };
        let impact = failure_impact(&layout);
        let left = |lost: &[&str], role| {
            let all = layout.segments(role);
            all.into_iter().filter(|placed| !lost.contains(&placed.location.host.as_str())).collect::<Vec<_>>()
        };
        let shards = layout.segments(Role::Primary).len();
        let mut most = 0;
        for loss in &impact.host_losses {
            let lost = [loss.host.as_str()];
            for load in &loss.load {
                let own = left(&lost, Role::Primary);
                let heirs = left(&lost, Role::Mirror);
                let served = own.iter().filter(|placed| placed.location.host == load.host).count()
                    + heirs
                        .iter()
                        .filter(|placed| placed.location.host == load.host)
                        .filter(|placed| own.iter().all(|primary| primary.shard != placed.shard))
                        .count();
                prop_assert_eq!(load.after, served);
                most = most.max(served);
            }
        }
        prop_assert_eq!(impact.most_acting_primaries, most);
        prop_assert_eq!(impact.fatal_hosts.len(), 1, "the coordinator's host, because there is no \
                                                    standby");
        for first in &layout.hosts {
            for second in layout.hosts.iter().filter(|second| first.name < second.name) {
                let lost = [first.name.as_str(), second.name.as_str()];
                let mut alive: BTreeSet<_> =
                    left(&lost, Role::Primary).iter().map(|placed| placed.shard).collect();
                alive.extend(left(&lost, Role::Mirror).iter().map(|placed| placed.shard));
                let is_fatal = alive.len() < shards;
                let is_named = impact.fatal_pairs.iter().any(|fatal| {
                    lost.contains(&fatal.hosts.0.as_str()) && lost.contains(&fatal.hosts.1.as_str())
                });
                let catalog = &layout.replica(CATALOG, Role::Primary).unwrap().location.host;
                prop_assert_eq!(is_named, is_fatal && !lost.contains(&catalog.as_str()));
            }
        }
    }

    #[test]
    fn changes_keep_the_rules_and_every_other_instance(
        request in a_layout_request(10, 4),
        further in 0..6_usize,
        mirroring in a_mirroring(),
        pick in any::<prop::sample::Index>(),
    ) {
        let Ok(layout) = plan(&request) else { return Ok(()) };
        let mut hosts: Vec<_> = (0..further).map(|index| host(&format!("n{index}"))).collect();
        for (index, host) in hosts.iter_mut().enumerate() {
            host.rack = Some(format!("n{}", index % 2));
        }
        if let Ok(after) = expand(&layout, &hosts, mirroring) {
            assert_rules(&after, Some(request.primaries_per_host));
            prop_assert!(after.instances.starts_with(&layout.instances));
        }
        let mut bare = layout.clone();
        bare.instances.retain(|placed| placed.shard == CATALOG || placed.role == Role::Primary);
        if let Ok(after) = add_mirrors(&bare, mirroring) {
            assert_rules(&after, Some(request.primaries_per_host));
            prop_assert!(after.instances.starts_with(&bare.instances));
        }
        let mirrors = layout.segments(Role::Mirror);
        let mirror = pick.get(&mirrors);
        for onto in &layout.hosts {
            let Ok(found) = recovery_target(&layout, &[mirror.dbid], onto) else { continue };
            assert_rules(&found.layout, None);
            let back = move_mirrors(&found.layout, &found.inverse).unwrap();
            prop_assert_eq!(&back.layout, &layout);
        }
    }

    #[test]
    fn any_move_keeps_the_rules_or_is_refused_and_can_be_undone(
        request in a_layout_request(6, 3),
        moves in prop::collection::vec(
            (any::<prop::sample::Index>(), any::<prop::sample::Index>(), 5998..6008_u16, 0..4_u8),
            1..5,
        ),
    ) {
        let Ok(layout) = plan(&request) else { return Ok(()) };
        let mirrors = layout.segments(Role::Mirror);
        let moves: Vec<_> = moves
            .into_iter()
            .map(|(which, host, port, dir)| {
                let host = host.get(&layout.hosts);
                let name = host.name.clone();
        let address = host.addresses[0].clone();
                let data_dir = format!("/data/mirror/gpseg{dir}");
                let to = InstanceLocation { host: name, address, port, data_dir };
                MirrorMove { dbid: which.get(&mirrors).dbid, to }
            })
            .collect();
        if let Ok(moved) = move_mirrors(&layout, &moves) {
            assert_rules(&moved.layout, None);
            let back = move_mirrors(&moved.layout, &moved.inverse).unwrap();
            prop_assert_eq!(back.layout, layout);
        }
    }
}
