//! Faults for `bench chaos`: drawn from a seed, injected, and undone.
//!
//! When an injection returns, stopped processes run again and the network is restored. If the
//! coordinator was lost, its standby has taken over. Recovering replicas is left to the caller.

use std::time::Duration;

use fastrand::Rng;
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::{CATALOG, Role};
use outrigger_testkit::{Cluster, Endpoint, Error, signal};
use outrigger_wal::ShardId;
use rustix::process::{Pid, Signal};
use tokio::time::{Instant, sleep};

use super::HOSTS;
use crate::suites::cluster::{avoid_network, host_of, processes};

/// Time limit for a standby to become the coordinator.
const ACTIVATION_TIME: Duration = Duration::from_secs(30);
/// How long a flapping host is cut off, and how long it is back.
const FLAP_INTERVAL: Duration = Duration::from_millis(100);

/// Process or host that a fault hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Victim {
    Primary(ShardId),
    Mirror(ShardId),
    Coordinator,
    Standby,
    Agent(usize),
    Host(usize),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// SIGKILL.
    Kill(Victim),
    /// SIGSTOP, and SIGCONT after this time.
    Stop(Victim, Duration),
    /// A host is cut off from all others, in both directions.
    HostIsolated(usize, Duration),
    /// Packets from the first host to the second are dropped.
    OneWay(usize, usize, Duration),
    /// Packets from a host to all others are dropped.
    HostMuted(usize, Duration),
    /// A host is cut off and reconnected, again and again.
    HostFlapping(usize, Duration),
    /// The coordinator's host and these hosts cannot reach each other.
    CoordinatorPartition(Vec<usize>, Duration),
    /// A host loses one of its two networks.
    HostNetworkLoss(usize, u8, Duration),
    /// All hosts lose one of two networks. Meanwhile a primary fails over and recovers, and the
    /// standby replaces the coordinator. The network returns when every replica is in sync.
    NetworkLoss(u8, ShardId),
}

impl Fault {
    /// Draws a fault. `networks` is 0 for hosts on loopback, whose network cannot fail.
    pub(super) fn draw(rng: &mut Rng, networks: u8, longest_stop_ms: u64) -> Self {
        let hosts = usize::from(HOSTS);

        // Each host has the primary of one shard.
        let shard = ShardId(rng.u8(..HOSTS).into());
        if networks > 0 && rng.bool() {
            let duration = Duration::from_millis(rng.u64(200..=3_000));
            let host = rng.usize(..hosts);
            let kinds = if networks > 1 { 8 } else { 5 };
            return match rng.u8(..kinds) {
                0 => Self::HostIsolated(host, duration),
                1 => Self::OneWay(host, (host + 1 + rng.usize(..hosts - 1)) % hosts, duration),
                2 => Self::HostMuted(host, duration),
                3 => Self::HostFlapping(host, duration),
                4 => {
                    let first = rng.usize(..hosts);
                    let second = rng.usize(..hosts);
                    Self::CoordinatorPartition(vec![first, second], duration)
                }
                5 | 6 => Self::HostNetworkLoss(host, rng.u8(..2), duration),
                _ => Self::NetworkLoss(rng.u8(..2), shard),
            };
        }

        let victim = match rng.u8(..8) {
            0 | 1 => Victim::Primary(shard),
            2 | 3 => Victim::Mirror(shard),
            4 => Victim::Coordinator,
            5 => Victim::Standby,
            6 => Victim::Agent(rng.usize(..hosts)),
            _ => Victim::Host(rng.usize(..hosts)),
        };

        if rng.bool() {
            Self::Kill(victim)
        } else {
            Self::Stop(victim, Duration::from_millis(rng.u64(200..=longest_stop_ms)))
        }
    }

    /// Returns the name under which the report counts the fault.
    pub(super) fn name(&self) -> String {
        let name_of = |victim: &Victim| match victim {
            Victim::Primary(_) => "primary",
            Victim::Mirror(_) => "mirror",
            Victim::Coordinator => "coordinator",
            Victim::Standby => "standby",
            Victim::Agent(_) => "agent",
            Victim::Host(_) => "host",
        };

        match self {
            Self::Kill(victim) => format!("kill_{}", name_of(victim)),
            Self::Stop(victim, _) => format!("stop_{}", name_of(victim)),
            Self::HostIsolated(..) => "cut_off".to_owned(),
            Self::OneWay(..) => "one_way".to_owned(),
            Self::HostMuted(..) => "mute".to_owned(),
            Self::HostFlapping(..) => "flap".to_owned(),
            Self::CoordinatorPartition(..) => "from_coordinator".to_owned(),
            Self::HostNetworkLoss(..) => "one_network".to_owned(),
            Self::NetworkLoss(..) => "network".to_owned(),
        }
    }
}

/// Injects a fault and undoes it. Returns whether the standby was activated.
pub(super) async fn inject(
    fault: &Fault,
    cluster: &mut Cluster,
    state: &ClusterState,
    rng: &mut Rng,
) -> Result<bool, Error> {
    let coordinator = host_of(cluster, state, CATALOG, Role::Primary).ok_or("no coordinator")?;
    let standby = host_of(cluster, state, CATALOG, Role::Mirror).ok_or("no standby")?;
    let namespaces = cluster.spec.namespaces;
    let net = || namespaces.ok_or("hosts on loopback cannot be cut off");

    let mut activated = false;
    match fault {
        Fault::Kill(victim) => {
            signal(&pids(cluster, state, *victim), Signal::KILL);
            sleep(Duration::from_millis(rng.u64(100..=1_000))).await;
            activated = takes_coordinator(*victim, coordinator);
            if activated {
                cluster.activate_standby(standby, ACTIVATION_TIME).await?;
            }
        }
        Fault::Stop(victim, duration) => {
            let stopped = pids(cluster, state, *victim);
            signal(&stopped, Signal::STOP);
            let deadline = Instant::now() + *duration;
            activated = takes_coordinator(*victim, coordinator) && rng.bool();

            if activated {
                sleep(Duration::from_millis(rng.u64(100..=500))).await;
                cluster.activate_standby(standby, ACTIVATION_TIME).await?;
            }

            tokio::time::sleep_until(deadline).await;
            signal(&stopped, Signal::CONT);
        }
        Fault::HostIsolated(host, duration) => {
            net()?.isolate_host(*host)?;
            sleep(*duration).await;
        }
        Fault::OneWay(from, to, duration) => {
            net()?.drop_packets(Endpoint::Host(*from), Endpoint::Host(*to), None)?;
            sleep(*duration).await;
        }
        Fault::HostMuted(host, duration) => {
            net()?.drop_packets(Endpoint::Host(*host), Endpoint::Others, None)?;
            sleep(*duration).await;
        }
        Fault::HostFlapping(host, duration) => {
            let deadline = Instant::now() + *duration;
            while Instant::now() < deadline {
                net()?.isolate_host(*host)?;
                sleep(FLAP_INTERVAL).await;
                net()?.restore()?;
                sleep(FLAP_INTERVAL).await;
            }
        }
        Fault::CoordinatorPartition(others, duration) => {
            for other in others.iter().filter(|other| **other != coordinator) {
                net()?.separate(Endpoint::Host(coordinator), Endpoint::Host(*other), None)?;
            }
            sleep(*duration).await;
        }
        Fault::HostNetworkLoss(host, network, duration) => {
            net()?.separate(Endpoint::Host(*host), Endpoint::Others, Some(*network))?;
            sleep(*duration).await;
        }
        Fault::NetworkLoss(network, shard) => {
            net()?.drop_network(*network)?;
            let all_coordinators = avoid_network(cluster, *network);
            signal(&pids(cluster, state, Victim::Primary(*shard)), Signal::KILL);

            let state = cluster.recover(ACTIVATION_TIME).await?;
            signal(&pids(cluster, &state, Victim::Coordinator), Signal::KILL);
            cluster.activate_standby(standby, ACTIVATION_TIME).await?;
            cluster.start_coordinators().await?;
            cluster.recover(ACTIVATION_TIME).await?;
            cluster.coordinators = all_coordinators;
            activated = true;
        }
    }

    if let Some(namespaces) = namespaces {
        namespaces.restore()?;
    }
    Ok(activated)
}

/// Whether the coordinator is lost with the victim.
fn takes_coordinator(victim: Victim, coordinator: usize) -> bool {
    victim == Victim::Coordinator || victim == Victim::Host(coordinator)
}

fn pids(cluster: &Cluster, state: &ClusterState, victim: Victim) -> Vec<Pid> {
    match victim {
        Victim::Primary(shard) => processes(cluster, state, shard, Role::Primary),
        Victim::Mirror(shard) => processes(cluster, state, shard, Role::Mirror),
        Victim::Coordinator => processes(cluster, state, CATALOG, Role::Primary),
        Victim::Standby => processes(cluster, state, CATALOG, Role::Mirror),
        Victim::Agent(host) => cluster.agent_processes(host),
        Victim::Host(host) => cluster.host_processes(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_draws_the_same_faults() {
        let list = |seed| {
            let mut rng = Rng::with_seed(seed);
            (0..200).map(|_| Fault::draw(&mut rng, 2, 3_000)).collect::<Vec<_>>()
        };
        assert_eq!(list(7), list(7));
        assert_ne!(list(7), list(8));

        let names: std::collections::BTreeSet<_> = list(7).iter().map(Fault::name).collect();
        assert!(names.len() >= 16, "{names:?}");
    }
}
