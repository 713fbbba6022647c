//! Effect of losing hosts on a layout, as planned or as it is now.
//!
//! Every instance in the layout is assumed to be able to take over. To describe a running cluster,
//! the caller leaves out the instances that are down or not in sync. How likely hosts are to fail
//! together is not considered.

use std::collections::BTreeMap;

use outrigger_wal::ShardId;

use super::layout::{CATALOG, Layout, Role};

/// Effect of losing any one host, or any two.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailureImpact {
    /// Effect of losing each host that holds data, in the order of hosts.
    pub host_losses: Vec<HostLoss>,
    /// Hosts whose loss alone destroys every replica of a shard.
    pub fatal_hosts: Vec<DataLoss<String>>,
    /// Pairs of hosts whose joint loss destroys every replica of a shard, while neither loss alone
    /// does.
    pub fatal_pairs: Vec<DataLoss<(String, String)>>,
    /// Maximum number of primaries on one host, now or after the loss of another host.
    pub most_acting_primaries: usize,
}

/// Effect of losing one host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostLoss {
    pub host: String,
    /// Number of data primaries on each remaining host, in the order of hosts.
    pub load: Vec<Load>,
}

/// Number of primaries on a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Load {
    pub host: String,
    /// Number before the loss.
    pub before: usize,
    /// Number after the loss.
    pub after: usize,
}

/// Hosts, and the shards that are lost together with them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataLoss<H> {
    /// The host or hosts.
    pub hosts: H,
    /// Shards without any replica left; -1 is the catalog.
    pub shards: Vec<ShardId>,
}

/// The hosts of each shard's replicas, as positions in [`Layout::hosts`]. The host of the acting
/// primary comes first.
type ReplicaHosts = BTreeMap<ShardId, Vec<usize>>;

/// Computes the effect of losing hosts.
#[must_use]
pub fn failure_impact(layout: &Layout) -> FailureImpact {
    let replicas = replica_hosts(layout);
    let host_losses = host_losses(layout, &replicas);

    let FatalLosses { by_host, by_pair } = fatal_losses(&replicas);
    let mut fatal_hosts = Vec::new();
    for (host, shards) in by_host {
        fatal_hosts.push(DataLoss { hosts: host_name(layout, host), shards });
    }

    let mut fatal_pairs = Vec::new();
    for ((first, second), shards) in by_pair {
        let hosts = (host_name(layout, first), host_name(layout, second));
        fatal_pairs.push(DataLoss { hosts, shards });
    }

    let loads = host_losses.iter().flat_map(|loss| &loss.load);
    let most_acting_primaries = match loads.map(|load| load.after.max(load.before)).max() {
        Some(most) => most,
        // A single host has no survivors, and all the primaries.
        None => replicas.keys().filter(|shard| **shard != CATALOG).count(),
    };

    FailureImpact { host_losses, fatal_hosts, fatal_pairs, most_acting_primaries }
}

fn replica_hosts(layout: &Layout) -> ReplicaHosts {
    let hosts = layout.hosts.iter().enumerate();
    let positions: BTreeMap<&str, usize> =
        hosts.map(|(position, host)| (host.name.as_str(), position)).collect();

    let mut replicas = ReplicaHosts::new();
    for role in [Role::Primary, Role::Mirror] {
        for placed in layout.with_role(role) {
            // A host that the layout does not list gets a position that no other one has.
            let position = positions.get(placed.location.host.as_str()).copied();
            replicas.entry(placed.shard).or_default().push(position.unwrap_or(usize::MAX));
        }
    }
    replicas
}

fn host_name(layout: &Layout, position: usize) -> String {
    layout.hosts.get(position).map(|host| host.name.clone()).unwrap_or_default()
}

/// Returns, for each host that holds data, how its primaries would move to the other hosts.
fn host_losses(layout: &Layout, replicas: &ReplicaHosts) -> Vec<HostLoss> {
    let mut primaries = vec![0_usize; layout.hosts.len()];
    let mut holds_data = vec![false; layout.hosts.len()];

    // For each lost host: the hosts that take over its primaries, and how many.
    let mut successors: Vec<BTreeMap<usize, usize>> = vec![BTreeMap::new(); layout.hosts.len()];
    for (_, hosts) in replicas.iter().filter(|(shard, _)| **shard != CATALOG) {
        for host in hosts {
            if let Some(holds_data) = holds_data.get_mut(*host) {
                *holds_data = true;
            }
        }

        if let Some(count) = hosts.first().and_then(|primary| primaries.get_mut(*primary)) {
            *count += 1;
        }

        if let [primary, mirror, ..] = hosts.as_slice()
            && primary != mirror
            && let Some(successors) = successors.get_mut(*primary)
        {
            *successors.entry(*mirror).or_default() += 1;
        }
    }

    let data_hosts: Vec<_> = (0..layout.hosts.len()).filter(|host| holds_data[*host]).collect();
    let mut losses = Vec::new();
    for &lost in &data_hosts {
        let mut load = Vec::new();
        for &survivor in data_hosts.iter().filter(|host| **host != lost) {
            let promoted = successors[lost].get(&survivor).copied().unwrap_or(0);
            load.push(Load {
                host: layout.hosts[survivor].name.clone(),
                before: primaries[survivor],
                after: primaries[survivor] + promoted,
            });
        }
        losses.push(HostLoss { host: layout.hosts[lost].name.clone(), load });
    }

    losses
}

/// The shards that lose all replicas with one host, or with two. Hosts are given by their
/// positions.
struct FatalLosses {
    by_host: BTreeMap<usize, Vec<ShardId>>,
    by_pair: BTreeMap<(usize, usize), Vec<ShardId>>,
}

fn fatal_losses(replicas: &ReplicaHosts) -> FatalLosses {
    let mut by_host: BTreeMap<usize, Vec<ShardId>> = BTreeMap::new();
    let mut by_pair: BTreeMap<(usize, usize), Vec<ShardId>> = BTreeMap::new();
    for (shard, hosts) in replicas {
        let mut hosts = hosts.clone();
        hosts.sort_unstable();
        hosts.dedup();

        match hosts.as_slice() {
            [host] => by_host.entry(*host).or_default().push(*shard),
            [first, second] => by_pair.entry((*first, *second)).or_default().push(*shard),
            _ => {}
        }
    }

    // A pair is not worth listing if one of its hosts is fatal alone.
    by_pair
        .retain(|(first, second), _| !by_host.contains_key(first) && !by_host.contains_key(second));
    FatalLosses { by_host, by_pair }
}
