//! Tests of layout changes: expansions, added mirrors and moved mirrors.

use outrigger_cluster::internals::placement::{
    Dbid, HostSpec, InstanceLocation, Layout, MirrorMove, Mirroring, PlacementError, Role,
    add_mirrors, expand, move_mirrors, plan, recovery_target,
};
use outrigger_wal::ShardId;

use crate::placement::{host, layout_request, mirrors_on, pairs};

fn hosts(names: &[&str]) -> Vec<HostSpec> {
    names.iter().map(|name| host(name)).collect()
}

fn group_layout() -> Layout {
    plan(&layout_request(4, 2, Mirroring::Group)).unwrap()
}

fn mirror(layout: &Layout, shard: i32) -> (Dbid, InstanceLocation) {
    let found = layout.replica(ShardId(shard), Role::Mirror).unwrap();
    (found.dbid, found.location.clone())
}

#[test]
fn mirrors_added_later_match_the_initial_plan() {
    for mirroring in [Mirroring::Group, Mirroring::Spread, Mirroring::Block { hosts: 2 }] {
        let bare = plan(&layout_request(4, 3, Mirroring::None)).unwrap();
        let later = add_mirrors(&bare, mirroring).unwrap();
        assert_eq!(pairs(&later), pairs(&plan(&layout_request(4, 3, mirroring)).unwrap()));
        assert_eq!(later.mirroring, mirroring);
        assert!(later.instances.starts_with(&bare.instances), "nothing else changes");
        let again = add_mirrors(&later, mirroring).unwrap_err();
        assert!(matches!(again, PlacementError::HasMirrors { shard: ShardId(0), .. }), "{again}");
    }

    let bare = plan(&layout_request(4, 4, Mirroring::None)).unwrap();
    assert!(matches!(
        add_mirrors(&bare, Mirroring::Spread),
        Err(PlacementError::TooFewHostsToSpread { .. })
    ));
    assert_eq!(add_mirrors(&bare, Mirroring::None).unwrap_err(), PlacementError::NoMirroringGiven);
}

#[test]
fn mirrors_are_not_added_to_hosts_with_unequal_numbers_of_primaries() {
    let mut bare = plan(&layout_request(4, 2, Mirroring::None)).unwrap();
    bare.instances.retain(|placed| placed.shard != ShardId(3));
    let refusal = add_mirrors(&bare, Mirroring::Group).unwrap_err();
    assert_eq!(
        refusal,
        PlacementError::UnevenPrimaries { host: "h1".to_owned(), found: 1, expected: 2 }
    );
}

#[test]
fn an_expansion_forms_its_own_ring_and_moves_nothing() {
    let before = group_layout();
    let after = expand(&before, &hosts(&["n0", "n1"]), Mirroring::Group).unwrap();
    assert!(after.instances.starts_with(&before.instances));

    let as_named = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
        pairs.iter().map(|(from, to)| ((*from).to_owned(), (*to).to_owned())).collect()
    };
    let expected = as_named(&[("n0", "n1"), ("n0", "n1"), ("n1", "n0"), ("n1", "n0")]);
    assert_eq!(pairs(&after)[8..], expected);
    assert_eq!(mirrors_on(&after, "n0"), 2);

    let spread = expand(&before, &hosts(&["n0", "n1", "n2"]), Mirroring::Spread).unwrap();
    assert_eq!(pairs(&spread)[8..10], as_named(&[("n0", "n1"), ("n0", "n2")]));

    // A second expansion continues with the next numbers.
    let twice = expand(&after, &hosts(&["n2", "n3"]), Mirroring::Group).unwrap();
    assert_eq!(twice.instances.last().unwrap().dbid, Dbid(2 + 2 * 16));
}

#[test]
fn an_expansion_that_is_too_small_is_refused() {
    let before = group_layout();
    let few = expand(&before, &hosts(&["n0"]), Mirroring::Group).unwrap_err();
    assert!(matches!(few, PlacementError::TooFewNewHosts { hosts: 1, .. }), "{few}");

    let few = expand(&before, &hosts(&["n0", "n1"]), Mirroring::Spread).unwrap_err();
    assert_eq!(few, PlacementError::TooFewNewHostsToSpread { hosts: 2, primaries: 2 });
    let none = expand(&before, &[], Mirroring::Group).unwrap_err();
    assert_eq!(none, PlacementError::NoHosts);

    let known = expand(&before, &hosts(&["n0", "h1"]), Mirroring::Group).unwrap_err();
    assert_eq!(known, PlacementError::DuplicateHost { name: "h1".to_owned() });
    let bare = expand(&before, &hosts(&["n0", "n1"]), Mirroring::None).unwrap_err();
    assert_eq!(bare, PlacementError::ClusterHasMirrors);
}

#[test]
fn an_unmirrored_cluster_expands_without_mirrors() {
    let bare = plan(&layout_request(2, 2, Mirroring::None)).unwrap();
    let after = expand(&bare, &hosts(&["n0"]), Mirroring::None).unwrap();
    assert_eq!(after.segments(Role::Primary).len(), 6);
    assert_eq!(
        expand(&bare, &hosts(&["n0", "n1"]), Mirroring::Group).unwrap_err(),
        PlacementError::ClusterHasNoMirrors
    );
}

#[test]
fn the_inverse_moves_undo_a_mirror_move() {
    let before = group_layout();
    let (dbid, old) = mirror(&before, 0);
    let to = InstanceLocation {
        host: "h2".to_owned(),
        address: "h2-a".to_owned(),
        port: 6510,
        ..old.clone()
    };

    let moved = move_mirrors(&before, &[MirrorMove { dbid, to: to.clone() }]).unwrap();
    assert_eq!(moved.layout.instance(dbid).unwrap().location, to);
    assert_eq!(moved.inverse, [MirrorMove { dbid, to: old.clone() }]);
    assert_eq!(move_mirrors(&moved.layout, &moved.inverse).unwrap().layout, before);

    let idle = move_mirrors(&before, &[MirrorMove { dbid, to: old }]).unwrap();
    assert_eq!((idle.layout, idle.inverse, idle.unchanged), (before, vec![], vec![dbid]));
}

#[test]
fn an_unsafe_mirror_move_is_refused() {
    let before = group_layout();
    let (dbid, old) = mirror(&before, 0);
    let to = |change: &dyn Fn(&mut InstanceLocation)| {
        let mut to = InstanceLocation {
            host: "h2".to_owned(),
            address: "h2-a".to_owned(),
            port: 6510,
            ..old.clone()
        };
        change(&mut to);
        move_mirrors(&before, &[MirrorMove { dbid, to }]).map(|_| ()).unwrap_err()
    };

    let onto = |host: &'static str| {
        to(&|place| {
            place.host = host.to_owned();
            place.address = format!("{host}-a");
        })
    };
    assert_eq!(onto("h0"), PlacementError::SameHost { shard: ShardId(0), host: "h0".to_owned() });
    assert!(matches!(onto("h9"), PlacementError::UnknownHost { .. }));
    assert!(matches!(
        to(&|place| place.address = "h1-a".to_owned()),
        PlacementError::AddressNotOnHost { .. }
    ));
    assert!(matches!(to(&|place| place.port = 6000), PlacementError::PortTaken { .. }));
    assert!(matches!(to(&|place| place.port = 7070), PlacementError::PortTaken { .. }));
    assert!(matches!(to(&|place| place.port = 80), PlacementError::PortRange { .. }));
    assert!(matches!(
        to(&|place| place.data_dir = "/data/primary/gpseg4".to_owned()),
        PlacementError::DirectoryTaken { .. }
    ));
    assert!(matches!(
        to(&|place| place.data_dir = "mirror".to_owned()),
        PlacementError::DirectoryPath { .. }
    ));

    let refused = |moves: &[MirrorMove]| move_mirrors(&before, moves).map(|_| ()).unwrap_err();
    let there = MirrorMove { dbid, to: old.clone() };
    assert_eq!(refused(&[there.clone(), there]), PlacementError::DuplicateMove { dbid });

    let with = |dbid: u16| refused(&[MirrorMove { dbid: Dbid(dbid), to: old.clone() }]);
    assert_eq!(with(99), PlacementError::NoInstance { dbid: Dbid(99) });
    assert_eq!(with(1), PlacementError::CatalogInstance { dbid: Dbid(1) });
    assert_eq!(with(18), PlacementError::CatalogInstance { dbid: Dbid(18) });
    assert_eq!(with(2), PlacementError::ActsAsPrimary { dbid: Dbid(2), shard: ShardId(0) });
}

#[test]
fn a_location_stays_taken_until_its_mirror_has_moved() {
    // The new mirror is built while the old one still runs, so both exist for a while.
    let before = group_layout();
    let (moved_dbid, old) = mirror(&before, 0);
    let (other, target) = mirror(&before, 2);
    let moves = [
        MirrorMove {
            dbid: moved_dbid,
            to: InstanceLocation { data_dir: old.data_dir.clone(), ..target.clone() },
        },
        MirrorMove {
            dbid: other,
            to: InstanceLocation {
                port: 6900,
                data_dir: "/data/other/gpseg2".to_owned(),
                ..target
            },
        },
    ];
    let refusal = move_mirrors(&before, &moves).unwrap_err();
    assert!(matches!(refusal, PlacementError::PortTaken { .. }), "{refusal}");
}

#[test]
fn group_becomes_spread_by_moves() {
    let before = plan(&layout_request(4, 3, Mirroring::Group)).unwrap();
    let wanted = plan(&layout_request(4, 3, Mirroring::Spread)).unwrap();
    let moves: Vec<_> = wanted
        .segments(Role::Mirror)
        .into_iter()
        .map(|mirror| {
            let to = InstanceLocation {
                port: mirror.location.port + 1000,
                data_dir: format!("/moved/gpseg{}", mirror.shard),
                ..mirror.location.clone()
            };
            MirrorMove { dbid: mirror.dbid, to }
        })
        .collect();

    let moved = move_mirrors(&before, &moves).unwrap();
    assert_eq!(pairs(&moved.layout), pairs(&wanted));
    assert_eq!(move_mirrors(&moved.layout, &moved.inverse).unwrap().layout, before);
}

#[test]
fn failed_mirrors_go_to_the_lowest_free_ports_of_another_host() {
    let layout = group_layout();
    let failed = [mirror(&layout, 0).0, mirror(&layout, 1).0];
    let found = recovery_target(&layout, &failed, &host("spare")).unwrap();
    let places: Vec<_> = failed.iter().map(|dbid| found.layout.instance(*dbid).unwrap()).collect();
    let ports: Vec<_> = places.iter().map(|placed| placed.location.port).collect();
    assert_eq!(ports, [6000, 6001]);
    assert_eq!(places[0].location.address, "spare-b", "another network than the primary's");
    assert_eq!(places[0].location.data_dir, "/data/mirror/gpseg0");

    let found = recovery_target(&layout, &failed, &host("h2")).unwrap();
    let ports: Vec<_> =
        failed.iter().map(|dbid| found.layout.instance(*dbid).unwrap().location.port).collect();
    assert_eq!(ports, [6002, 6003], "after the ports of its own primaries");

    let refusal = recovery_target(&layout, &failed, &host("h0")).unwrap_err();
    assert!(matches!(refusal, PlacementError::SameHost { .. }), "{refusal}");
}

#[test]
fn a_failed_former_primary_can_be_relocated() {
    let mut layout = group_layout();
    let shard = ShardId(0);
    for placed in layout.instances.iter_mut().filter(|placed| placed.shard == shard) {
        placed.role = if placed.role == Role::Primary { Role::Mirror } else { Role::Primary };
    }

    let dbid = mirror(&layout, 0).0;
    let acting = layout.replica(shard, Role::Primary).unwrap().location.host.clone();
    assert_eq!(dbid, Dbid(2));

    let onto = layout.host(&acting).unwrap().clone();
    assert!(matches!(
        recovery_target(&layout, &[dbid], &onto),
        Err(PlacementError::SameHost { .. })
    ));

    let found = recovery_target(&layout, &[dbid], &host("h3")).unwrap();
    assert_eq!(found.layout.instance(dbid).unwrap().location.data_dir, "/data/primary/gpseg0");
}

#[test]
fn the_host_placeholder_keeps_directories_apart_on_one_machine() {
    let mut wanted = layout_request(3, 1, Mirroring::Group);
    for (index, host) in wanted.hosts.iter_mut().enumerate() {
        host.addresses = vec![format!("127.0.0.{}", index + 1)];
    }

    wanted.standby = None;
    wanted.directories.primaries = vec!["/data/{host}/primary".to_owned()];
    wanted.directories.mirrors = vec!["/data/{host}/mirror".to_owned()];

    let layout = plan(&wanted).unwrap();
    let dbid = mirror(&layout, 0).0;
    let found = recovery_target(&layout, &[dbid], &wanted.hosts[2]).unwrap();
    assert_eq!(found.layout.instance(dbid).unwrap().location.data_dir, "/data/h2/mirror/gpseg0");
}

#[test]
fn rack_mirroring_never_puts_both_replicas_into_one_rack() {
    let mut wanted = layout_request(4, 2, Mirroring::Rack);
    for (index, host) in wanted.hosts.iter_mut().enumerate() {
        host.rack = Some(format!("r{}", index % 2));
    }

    let layout = plan(&wanted).unwrap();
    let (dbid, _) = mirror(&layout, 0);
    let refusal = recovery_target(&layout, &[dbid], &wanted.hosts[2]).unwrap_err();
    assert!(matches!(refusal, PlacementError::SameRack { .. }), "{refusal}");
    recovery_target(&layout, &[dbid], &wanted.hosts[3]).unwrap();
}
