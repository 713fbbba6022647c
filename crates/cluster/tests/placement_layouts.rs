//! Tests of the planned layouts for each kind of mirroring, of invalid requests, and of the effect
//! of losing hosts.

use outrigger_cluster::internals::placement::{
    CoordinatorPlacement, DataLoss, Dbid, HostSpec, Layout, LayoutRequest, Mirroring,
    PlacementError, Role, failure_impact, plan,
};
use outrigger_wal::ShardId;

use crate::placement::{host, layout_request, mirrors_on, pairs};

/// Returns the mirror hosts of each host's primaries, by slot, as host numbers.
fn partners(layout: &Layout, primaries: usize) -> Vec<Vec<usize>> {
    let number = |name: &str| layout.hosts.iter().position(|host| host.name == name).unwrap();
    let pairs = pairs(layout);
    for (shard, (primary, _)) in pairs.iter().enumerate() {
        assert_eq!(number(primary), shard / primaries, "content {shard} is on its host");
    }

    pairs
        .chunks(primaries)
        .map(|of_host| of_host.iter().map(|(_, mirror)| number(mirror)).collect())
        .collect()
}

fn with_storage(mut request: LayoutRequest, storage: &[Option<&str>]) -> LayoutRequest {
    for (host, storage) in request.hosts.iter_mut().zip(storage) {
        host.storage = storage.map(str::to_owned);
    }
    request.standby = None;
    request
}

fn with_racks(mut request: LayoutRequest, racks: &[&str]) -> LayoutRequest {
    for (host, rack) in request.hosts.iter_mut().zip(racks) {
        host.rack = Some((*rack).to_owned());
    }
    request
}

#[test]
fn group_puts_all_mirrors_of_a_host_on_the_next_one() {
    let layout = plan(&layout_request(4, 4, Mirroring::Group)).unwrap();
    assert_eq!(partners(&layout, 4), [[1; 4], [2; 4], [3; 4], [0; 4]]);
}

#[test]
fn spread_puts_the_kth_mirror_on_the_kth_next_host() {
    let layout = plan(&layout_request(5, 4, Mirroring::Spread)).unwrap();
    let expected = [[1, 2, 3, 4], [2, 3, 4, 0], [3, 4, 0, 1], [4, 0, 1, 2], [0, 1, 2, 3]];
    assert_eq!(partners(&layout, 4), expected);
}

#[test]
fn spread_needs_more_hosts_than_primaries_per_host() {
    let refusal = plan(&layout_request(4, 4, Mirroring::Spread)).unwrap_err();
    assert_eq!(refusal, PlacementError::TooFewHostsToSpread { hosts: 4, primaries: 4 });
    assert!(refusal.to_string().contains("4 hosts, 4 primaries per host"), "{refusal}");
    plan(&layout_request(5, 4, Mirroring::Spread)).unwrap();
}

#[test]
fn block_spreads_mirrors_evenly_within_each_block() {
    // Example of the administrator's guide: four hosts in a block, eight primaries on each host.
    // After a loss no host serves more than 8 + 3.
    let layout = plan(&layout_request(8, 8, Mirroring::Block { hosts: 4 })).unwrap();
    let partners = partners(&layout, 8);
    assert_eq!(partners[0], [1, 2, 3, 1, 2, 3, 1, 2]);
    assert_eq!(partners[5], [6, 7, 4, 6, 7, 4, 6, 7]);
    assert_eq!(failure_impact(&layout).most_acting_primaries, 11);

    let of = |hosts, block| {
        plan(&layout_request(hosts, 2, Mirroring::Block { hosts: block })).unwrap_err()
    };
    assert_eq!(of(6, 4), PlacementError::BlockHosts { hosts: 6, block: 4 });
    assert_eq!(of(6, 1), PlacementError::BlockSize { hosts: 1 });
    assert_eq!(of(6, 0), PlacementError::BlockSize { hosts: 0 });
}

#[test]
fn rack_goes_to_the_next_host_of_another_rack() {
    let rack = |racks: &[&str]| plan(&with_racks(layout_request(4, 2, Mirroring::Rack), racks));
    assert_eq!(
        partners(&rack(&["r1", "r1", "r2", "r2"]).unwrap(), 2),
        [[2; 2], [3; 2], [0; 2], [1; 2]]
    );
    assert_eq!(
        partners(&rack(&["r1", "r2", "r1", "r2"]).unwrap(), 2),
        [[1; 2], [2; 2], [3; 2], [0; 2]]
    );

    let large = PlacementError::RackTooLarge { rack: "r1".to_owned(), hosts: 3, of: 4 };
    assert_eq!(rack(&["r1", "r1", "r1", "r2"]).unwrap_err(), large);
    let unnamed = plan(&layout_request(4, 2, Mirroring::Rack)).unwrap_err();
    assert_eq!(unnamed, PlacementError::NoRack { host: "h0".to_owned() });
}

#[test]
fn a_mirror_never_shares_its_primarys_storage_system() {
    let storage = [Some("a"), Some("a"), Some("b"), Some("b")];
    let layout = plan(&with_storage(layout_request(4, 3, Mirroring::Group), &storage)).unwrap();
    assert_eq!(partners(&layout, 3), [[2; 3], [3; 3], [0; 3], [1; 3]]);

    let of = |mirroring, primaries, storage: &[Option<&str>]| {
        plan(&with_storage(layout_request(storage.len(), primaries, mirroring), storage))
            .unwrap_err()
    };
    let too_large = PlacementError::StorageTooLarge { storage: "a".to_owned(), hosts: 3, of: 4 };
    let storage = [Some("a"), Some("a"), None, Some("a")];
    assert_eq!(of(Mirroring::Group, 2, &storage), too_large);
    assert_eq!(of(Mirroring::Block { hosts: 4 }, 2, &storage), too_large);

    let storage = [Some("a"), Some("a"), None, None];
    let few = PlacementError::StorageLeavesTooFew {
        host: "h0".to_owned(),
        storage: "a".to_owned(),
        others: 2,
        needed: 3,
    };
    assert_eq!(of(Mirroring::Spread, 3, &storage), few);
}

#[test]
fn mirrors_need_a_second_host() {
    for mirroring in [Mirroring::Group, Mirroring::Spread, Mirroring::Rack] {
        let refusal = plan(&layout_request(1, 1, mirroring)).unwrap_err();
        assert!(matches!(refusal, PlacementError::TooFewHosts { hosts: 1, .. }), "{refusal}");
    }

    let alone = plan(&layout_request(1, 3, Mirroring::None)).unwrap();
    assert_eq!(alone.instances.len(), 4);
    let impact = failure_impact(&alone);
    assert_eq!(impact.most_acting_primaries, 3);
    assert_eq!(impact.fatal_hosts.len(), 1);
    assert_eq!(plan(&layout_request(0, 1, Mirroring::None)).unwrap_err(), PlacementError::NoHosts);
    assert_eq!(
        plan(&layout_request(2, 0, Mirroring::Group)).unwrap_err(),
        PlacementError::NoPrimaries
    );
}

#[test]
fn the_standby_is_on_another_host_with_other_storage() {
    let mut same = layout_request(2, 1, Mirroring::None);
    same.standby =
        Some(CoordinatorPlacement { host: "h0".to_owned(), data_dir: "/data/standby".to_owned() });

    let shard = ShardId(-1);
    assert_eq!(plan(&same).unwrap_err(), PlacementError::SameHost { shard, host: "h0".to_owned() });
    let mut shared = layout_request(2, 1, Mirroring::None);
    for host in &mut shared.hosts {
        host.storage = Some("san".to_owned());
    }

    assert!(matches!(
        plan(&shared).unwrap_err(),
        PlacementError::SameStorage { shard: ShardId(-1), .. }
    ));

    let mut unknown = layout_request(2, 1, Mirroring::None);
    unknown.coordinator.host = "mdw".to_owned();
    assert!(matches!(plan(&unknown).unwrap_err(), PlacementError::UnknownHost { .. }));
}

#[test]
fn hosts_without_segments_hold_only_the_catalog() {
    let mut wanted = layout_request(4, 2, Mirroring::Group);
    wanted.hosts[0].carries_segments = false;
    wanted.hosts[1].carries_segments = false;
    let layout = plan(&wanted).unwrap();
    let on =
        |name: &str| layout.instances.iter().filter(|placed| placed.location.host == name).count();
    assert_eq!(["h0", "h1", "h2", "h3"].map(on), [1, 1, 4, 4]);
}

#[test]
fn dbids_addresses_ports_and_directories_follow_the_host_order() {
    let layout = plan(&layout_request(2, 2, Mirroring::Group)).unwrap();
    let rows: Vec<_> = layout
        .instances
        .iter()
        .map(|placed| {
            let place = &placed.location;
            let role = if placed.role == Role::Primary { 'p' } else { 'm' };
            let dbid = placed.dbid;
            let shard = placed.shard;
            let port = place.port;
            format!("{dbid} {shard} {role} {} {port} {}", place.address, place.data_dir)
        })
        .collect();

    assert_eq!(
        rows,
        [
            "1 -1 p h0-a 5432 /data/catalog",
            "2 0 p h0-a 6000 /data/primary/gpseg0",
            "3 1 p h0-b 6001 /data/primary/gpseg1",
            "4 2 p h1-a 6000 /data/primary/gpseg2",
            "5 3 p h1-b 6001 /data/primary/gpseg3",
            "6 0 m h1-b 6500 /data/mirror/gpseg0",
            "7 1 m h1-a 6501 /data/mirror/gpseg1",
            "8 2 m h0-b 6500 /data/mirror/gpseg2",
            "9 3 m h0-a 6501 /data/mirror/gpseg3",
            "10 -1 m h1-b 5432 /data/catalog",
        ]
    );
}

#[test]
fn ports_that_collide_or_do_not_exist_are_refused() {
    let with = |primaries, mirrors| {
        let mut request = layout_request(4, 4, Mirroring::Group);
        request.ports.primaries = primaries;
        request.ports.mirrors = mirrors;
        plan(&request).unwrap_err()
    };
    assert!(matches!(with(6000, 6003), PlacementError::PortTaken { port: 6003, .. }));
    assert!(matches!(with(5430, 6500), PlacementError::PortTaken { port: 5432, .. }));
    assert!(matches!(with(7068, 6500), PlacementError::PortTaken { port: 7070, .. }));
    assert!(matches!(with(1000, 6500), PlacementError::PortRange { port: 1000, .. }));
    assert!(matches!(with(6000, 65_533), PlacementError::PortRange { port: 65_536, .. }));
}

#[test]
fn directories_that_collide_are_refused() {
    let with = |change: &dyn Fn(&mut LayoutRequest)| {
        let mut request = layout_request(2, 2, Mirroring::Group);
        change(&mut request);
        plan(&request).map(|_| ())
    };

    let loopback = |request: &mut LayoutRequest| {
        for (index, host) in request.hosts.iter_mut().enumerate() {
            host.addresses = vec![format!("127.0.0.{}", index + 1)];
        }
        request.standby = None;
    };

    // One directory for both is fine on different machines, as in WarehousePG: shard 0 exists on
    // two hosts.
    with(&|request| request.directories.mirrors = vec!["/data/primary".to_owned()]).unwrap();

    let refusal = with(&|request| {
        loopback(request);
        request.directories.mirrors = vec!["/data/primary".to_owned()];
    });
    assert!(matches!(refusal.unwrap_err(), PlacementError::DirectoryTaken { .. }));

    with(&|request| {
        loopback(request);
        request.directories.primaries = vec!["/data/{host}".to_owned()];
        request.directories.mirrors = vec!["/data/{host}".to_owned()];
    })
    .unwrap();

    let refusal = with(&|request| request.coordinator.data_dir = "/data/primary/".to_owned());
    assert!(
        matches!(refusal.unwrap_err(), PlacementError::DirectoryTaken { .. }),
        "one directory contains the \
        other"
    );

    let refusal = with(&|request| request.directories.primaries = vec!["/data/../x".to_owned()]);
    assert!(matches!(refusal.unwrap_err(), PlacementError::DirectoryPath { .. }));
    let refusal = with(&|request| request.directories.primaries = vec!["data".to_owned()]);
    assert!(matches!(refusal.unwrap_err(), PlacementError::DirectoryPath { .. }));

    let refusal = with(&|request| request.directories.mirrors = vec!["/a".to_owned(); 3]);
    assert!(matches!(refusal.unwrap_err(), PlacementError::DirectoryCount { found: 3, .. }));
}

#[test]
fn ambiguous_hosts_are_refused() {
    let with = |change: &dyn Fn(&mut Vec<HostSpec>)| {
        let mut request = layout_request(2, 1, Mirroring::Group);
        change(&mut request.hosts);
        plan(&request).unwrap_err()
    };

    let twice = with(&|hosts| hosts.push(host("h0")));
    assert_eq!(twice, PlacementError::DuplicateHost { name: "h0".to_owned() });
    for name in ["", "../x", "a b", ".hidden", "a/b"] {
        let refusal = with(&|hosts| hosts[0].name = name.to_owned());
        assert_eq!(refusal, PlacementError::InvalidHostName { name: name.to_owned() });
    }

    let refusal = with(&|hosts| hosts[1].addresses.clear());
    assert_eq!(refusal, PlacementError::NoAddress { host: "h1".to_owned() });
    let refusal = with(&|hosts| hosts[1].addresses = vec!["h0-b".to_owned()]);
    assert!(matches!(refusal, PlacementError::DuplicateAddress { .. }));

    let refusal = with(&|hosts| {
        hosts.extend((0..1000).map(|index| host(&format!("x{index}"))));
    });
    assert!(matches!(refusal, PlacementError::TooMany { what: "hosts", .. }));
}

#[test]
fn group_doubles_the_load_of_one_host_and_loses_data_with_two_neighbours() {
    let mut wanted = layout_request(4, 4, Mirroring::Group);
    wanted.standby = None;
    let impact = failure_impact(&plan(&wanted).unwrap());
    let load = |lost: usize| -> Vec<usize> {
        impact.host_losses[lost].load.iter().map(|load| load.after).collect()
    };
    assert_eq!([load(0), load(1), load(2), load(3)], [[8, 4, 4], [4, 8, 4], [4, 4, 8], [8, 4, 4]]);
    assert_eq!(impact.most_acting_primaries, 8);

    let pairs: Vec<_> = impact
        .fatal_pairs
        .iter()
        .map(|fatal| format!("{} {} {:?}", fatal.hosts.0, fatal.hosts.1, fatal.shards))
        .collect();

    // Pairs with h0 are missing: without a standby, the loss of h0 alone destroys the catalog.
    assert_eq!(pairs, ["h1 h2 [4, 5, 6, 7]", "h2 h3 [8, 9, 10, 11]"]);
    let alone = DataLoss { hosts: "h0".to_owned(), shards: vec![ShardId(-1)] };
    assert_eq!(impact.fatal_hosts, [alone]);
}

#[test]
fn spread_shares_the_load_and_loses_data_with_any_second_host() {
    let impact = failure_impact(&plan(&layout_request(5, 4, Mirroring::Spread)).unwrap());
    for loss in &impact.host_losses {
        assert!(loss.load.iter().all(|load| load.after == 5), "{loss:?}");
    }
    assert_eq!((impact.most_acting_primaries, impact.fatal_pairs.len()), (5, 10));
    assert!(impact.fatal_hosts.is_empty());
}

#[test]
fn the_failure_impact_after_a_failover_counts_acting_primaries() {
    let mut layout = plan(&layout_request(4, 2, Mirroring::Group)).unwrap();
    // h0 is lost. Its mirrors on h1 act as primaries, and its own replicas cannot take over.
    let lost: Vec<Dbid> = layout
        .instances
        .iter()
        .filter(|placed| placed.location.host == "h0")
        .map(|placed| placed.dbid)
        .collect();

    for placed in &mut layout.instances {
        if placed.location.host == "h1" && placed.role == Role::Mirror {
            placed.role = Role::Primary;
        }
    }

    layout.instances.retain(|placed| !lost.contains(&placed.dbid));
    let impact = failure_impact(&layout);
    let fatal: Vec<_> = impact.fatal_hosts.iter().map(|fatal| fatal.hosts.as_str()).collect();

    // h1 has the only replicas of shards 0 and 1 and of the catalog; h3 has those of 6 and 7.
    assert_eq!(fatal, ["h1", "h3"]);
    assert_eq!(impact.fatal_hosts[0].shards, [-1, 0, 1].map(ShardId));
    assert_eq!(
        impact.host_losses.iter().map(|loss| loss.host.as_str()).collect::<Vec<_>>(),
        ["h1", "h2", "h3"]
    );

    let h1_lost = &impact.host_losses[0];
    assert_eq!(h1_lost.load.iter().map(|load| load.after).collect::<Vec<_>>(), [4, 2]);
    assert_eq!(impact.most_acting_primaries, 4);
}

#[test]
fn every_host_has_as_many_mirrors_as_primaries() {
    for (hosts, primaries, mirroring) in [
        (6, 5, Mirroring::Spread),
        (6, 5, Mirroring::Group),
        (6, 5, Mirroring::Block { hosts: 3 }),
        (12, 7, Mirroring::Block { hosts: 4 }),
    ] {
        let layout = plan(&layout_request(hosts, primaries, mirroring)).unwrap();
        for host in &layout.hosts {
            assert_eq!(mirrors_on(&layout, &host.name), primaries, "{mirroring} {}", host.name);
        }
    }
}

#[test]
fn hundreds_of_hosts_on_shared_storage_are_planned() {
    for (mirroring, systems) in [
        (Mirroring::Spread, 2),
        (Mirroring::Spread, 30),
        (Mirroring::Group, 2),
        (Mirroring::Block { hosts: 300 }, 2),
    ] {
        let mut wanted = layout_request(300, 4, mirroring);
        wanted.standby = None;
        for (index, host) in wanted.hosts.iter_mut().enumerate() {
            host.storage = Some(format!("s{}", index * systems / 300));
        }
        let layout = plan(&wanted).unwrap();
        assert!(layout.hosts.iter().all(|host| mirrors_on(&layout, &host.name) == 4));
    }
}

#[test]
fn more_instances_than_the_catalog_can_hold_are_refused() {
    for (primaries, mirroring) in [(2, Mirroring::Group), (3, Mirroring::None)] {
        let refusal = plan(&layout_request(1000, primaries, mirroring)).map(|_| ()).unwrap_err();
        assert!(matches!(refusal, PlacementError::TooMany { most: 2560, .. }), "{refusal}");
    }
}
