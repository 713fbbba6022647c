//! Effect of losing hosts on a layout, as planned or as it is now.
//!
//! It counts the instances in the layout. Leave out those that could not take over, because they
//! are down or not in sync. The result then describes the cluster as it is. How likely hosts fail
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

/// Computes the effect of losing hosts.
#[must_use]
pub fn failure_impact(layout: &Layout) -> FailureImpact {
    let positions: BTreeMap<&str, usize> = layout
        .hosts
        .iter()
        .enumerate()
        .map(|(position, host)| (host.name.as_str(), position))
        .collect();
    let position_of = |host: &str| positions.get(host).copied().unwrap_or(usize::MAX);

    // Hosts of each shard's replicas, as positions in the order of hosts; the acting primary's host
    // comes first.
    let mut replicas: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
    for role in [Role::Primary, Role::Mirror] {
        for placed in layout.instances.iter().filter(|placed| placed.role == role) {
            replicas.entry(placed.shard).or_default().push(position_of(&placed.location.host));
        }
    }

    let host_losses = host_losses(layout, &replicas);
    let (alone, pairs) = data_losses(&replicas);
    let name = |position: usize| {
        layout.hosts.get(position).map(|host| host.name.clone()).unwrap_or_default()
    };

    let fatal_hosts =
        alone.into_iter().map(|(host, shards)| DataLoss { hosts: name(host), shards }).collect();
    let fatal_pairs = pairs
        .into_iter()
        .map(|((first, second), shards)| DataLoss { hosts: (name(first), name(second)), shards })
        .collect();

    let loads = host_losses.iter().flat_map(|loss| &loss.load);
    let most_acting_primaries = match loads.map(|load| load.after.max(load.before)).max() {
        Some(most) => most,
        // A single host has no survivors, and all the primaries.
        None => replicas.keys().filter(|shard| **shard != CATALOG).count(),
    };

    FailureImpact { host_losses, fatal_hosts, fatal_pairs, most_acting_primaries }
}

fn host_losses(layout: &Layout, replicas: &BTreeMap<ShardId, Vec<usize>>) -> Vec<HostLoss> {
    let mut before = vec![0_usize; layout.hosts.len()];
    let mut holds_data = vec![false; layout.hosts.len()];

    // For each lost host: the hosts that take over its primaries, and how many.
    let mut successors: Vec<BTreeMap<usize, usize>> = vec![BTreeMap::new(); layout.hosts.len()];
    for (_, hosts) in replicas.iter().filter(|(shard, _)| **shard != CATALOG) {
        for host in hosts {
            if let Some(holds_data) = holds_data.get_mut(*host) {
                *holds_data = true;
            }
        }

        if let Some(count) = hosts.first().and_then(|primary| before.get_mut(*primary)) {
            *count += 1;
        }

        if let [primary, mirror, ..] = hosts.as_slice()
            && primary != mirror
            && let Some(successors) = successors.get_mut(*primary)
        {
            *successors.entry(*mirror).or_default() += 1;
        }
    }

    let data_hosts = || (0..layout.hosts.len()).filter(|host| holds_data[*host]);
    let mut losses = Vec::new();
    for lost in data_hosts() {
        let mut load = Vec::new();
        for survivor in data_hosts().filter(|host| *host != lost) {
            let promoted = successors[lost].get(&survivor).copied().unwrap_or(0);
            load.push(Load {
                host: layout.hosts[survivor].name.clone(),
                before: before[survivor],
                after: before[survivor] + promoted,
            });
        }
        losses.push(HostLoss { host: layout.hosts[lost].name.clone(), load });
    }

    losses
}

type ByHost = BTreeMap<usize, Vec<ShardId>>;
type ByPair = BTreeMap<(usize, usize), Vec<ShardId>>;

fn data_losses(replicas: &BTreeMap<ShardId, Vec<usize>>) -> (ByHost, ByPair) {
    let mut alone = ByHost::new();
    let mut pairs = ByPair::new();
    for (shard, hosts) in replicas {
        let mut hosts = hosts.clone();
        hosts.sort_unstable();
        hosts.dedup();

        match hosts.as_slice() {
            [host] => alone.entry(*host).or_default().push(*shard),
            [first, second] => pairs.entry((*first, *second)).or_default().push(*shard),
            _ => {}
        }
    }

    pairs.retain(|(first, second), _| !alone.contains_key(first) && !alone.contains_key(second));
    (alone, pairs)
}
