//! Simulated heartbeats: datagrams that are lost, delayed or duplicated, and the responses of
//! instances. The production detector evaluates them.

use outrigger_cluster::internals::{
    FlappingReplica, Heartbeat, HeartbeatRequest, Input, InstancePhase, Readiness, ReplicaProgress,
};
use outrigger_replica::{Role, Status};
use outrigger_wal::{Lsn, Micros};

use super::{Bug, ClusterSim};
use crate::world::{ProcessId, instance};

impl ClusterSim {
    pub(super) fn send_heartbeat_request(
        &mut self,
        coordinator: usize,
        address: &str,
        request: HeartbeatRequest,
    ) {
        if self.control.instances.iter().any(|instance| instance.address == address) {
            let from = self.process_id(coordinator);
            for delay in self.network.datagram_arrivals() {
                self.after(delay, move |world| world.deliver_heartbeat_request(from, request));
            }
        }
    }

    fn deliver_heartbeat_request(&mut self, from: ProcessId, request: HeartbeatRequest) {
        let Some(node) = self.node_of(request.to) else { return };
        let from_host = self.nodes[from.node].host;
        let host = self.nodes[node].host;
        let target = &self.control.hosts[host];
        let receiver = &self.control.instances[node];
        let passes = self.now < target.only_datagrams_until || self.can_reach(from_host, host);
        if !passes || self.now < target.datagrams_closed_until {
            return;
        }

        if receiver.frozen_liveness.is_some() || receiver.opening_since.is_some() {
            self.send_heartbeat(node, from, &request);
        } else if self.core(node).is_some() {
            self.run_in(node, move |world| world.send_heartbeat(node, from, &request));
        } else if self.can_reach(host, from_host) {
            // The host reports that no process listens on the port.
            let refused = Input::ConnectionRefused { instance: request.to };
            let delay = self.network.delay();
            self.after_if_alive(delay, from, move |world| {
                world.deliver_to_coordinator(from.node, refused);
            });
        }
    }

    /// Returns the heartbeat of a process that has opened its log or is reading it.
    pub(super) fn heartbeat(&self, node: usize, request: &HeartbeatRequest) -> Heartbeat {
        let own = &self.control.instances[node];
        let core = self.core(node);
        let status = core.map(Status::from);
        let identity = self.nodes[node].identity;
        let clock = &self.nodes[node].clock;
        let heard_at = core.and_then(|core| core.primary_heard_at());
        let flapping = core.and_then(|core| core.flapping());
        Heartbeat {
            cluster: identity.cluster,
            shard: identity.shard,
            instance: identity.instance,
            counter: request.counter,
            incarnation: own.incarnation,
            phase: match core.map(|core| core.role()) {
                None => InstancePhase::Recovering,
                Some(Role::Mirror) => InstancePhase::Mirror,
                Some(Role::Promoting) => InstancePhase::Promoting,
                Some(Role::Primary) => InstancePhase::Primary,
                Some(Role::Down) => InstancePhase::Down,
                Some(_) => InstancePhase::Waiting,
            },
            progress: status.as_ref().map(ReplicaProgress::of),
            oldest_write_micros: None,
            stream_age_micros: heard_at
                .map(|heard_at| micros_between(heard_at, clock.node_now(self.now))),
            replication_age_millis: core.and_then(|core| {
                let age = clock.node_now(self.now).since(core.replicated_at()?);
                Some(u32::try_from(age.as_millis()).unwrap_or(u32::MAX))
            }),
            probe_age_micros: Some(
                own.disk_hangs_since.map_or(1_000, |since| micros_between(since, self.now)),
            ),
            has_probe_failed: false,
            recovering_at: own.opening_since.map(|since| Lsn(micros_between(since, self.now) / 10)),
            flapping: flapping.map(|(replica, attempts)| FlappingReplica { replica, attempts }),
            liveness_counter: own.liveness_counter(self.now),
            free_mib: None,
            store_fault: None,
            readiness: status.map(|status| self.readiness(&status)).unwrap_or_default(),
            usage: outrigger_cluster::internals::Usage::NONE,
        }
    }

    fn readiness(&self, status: &Status) -> Readiness {
        if self.control.has_bug(Bug::TrustRole) {
            return Readiness { is_serving: status.role == Role::Primary, waits_for: None };
        }
        Readiness::of(status)
    }

    fn send_heartbeat(&mut self, node: usize, to: ProcessId, request: &HeartbeatRequest) {
        let mut heartbeat = self.heartbeat(node, request);
        if let Some(duplicate) = self.control.instances[node].duplicate_incarnation
            && self.faults.chance_per_mille(500)
        {
            self.stats.duplicate_answers += 1;
            heartbeat.incarnation = duplicate;
        }

        let host = self.nodes[node].host;
        let to_host = self.nodes[to.node].host;
        if !self.can_reach(host, to_host) {
            return;
        }

        for delay in self.network.datagram_arrivals() {
            self.after_if_alive(delay, to, move |world| {
                if world.can_reach(host, to_host) {
                    let input = Input::Heartbeat { from: instance(node), heartbeat };
                    world.deliver_to_coordinator(to.node, input);
                }
            });
        }
    }
}

/// Returns an age in the unit in which a heartbeat carries it.
fn micros_between(earlier: Micros, later: Micros) -> u64 {
    u64::try_from(later.since(earlier).as_micros()).unwrap_or(u64::MAX)
}
