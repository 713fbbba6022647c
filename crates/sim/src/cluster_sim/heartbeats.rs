//! Simulated heartbeats: datagrams that are lost, delayed or duplicated, and the responses of
//! instances. The production detector evaluates them.

use outrigger_cluster::coordinator;
use outrigger_net::heartbeat::{
    FlappingReplica, Heartbeat, HeartbeatRequest, InstancePhase, ReplicaProgress,
};
use outrigger_net::shard_config::ConfigVersion;
use outrigger_replica::core::Role;
use outrigger_wal::{InstanceId, Lsn};

use super::ClusterSim;
use super::event::{CoordinatorInput, Event, NodeInput};
use crate::shard_sim::queue::Life;

impl ClusterSim {
    /// Sends a heartbeat request from a coordinator to an instance.
    pub(super) fn send_heartbeat_request(
        &mut self,
        from: usize,
        address: &str,
        request: HeartbeatRequest,
    ) {
        if self.nodes.iter().all(|node| node.address != address) {
            return;
        }
        let life = self.nodes[from].replica.life;
        for micros in self.message_delays() {
            self.schedule_in(micros, Event::HeartbeatRequest { from, life, request });
        }
    }

    pub(super) fn deliver_heartbeat_request(
        &mut self,
        from: usize,
        life: Life,
        request: HeartbeatRequest,
    ) {
        let Some(at) = self.node_of(request.to) else { return };
        let (here, there) = (self.nodes[from].host, self.nodes[at].host);
        let is_closed = self.datagrams_closed.get(&there).is_some_and(|until| self.now < *until);
        let passes = self.only_datagrams.get(&there).is_some_and(|until| self.now < *until);
        if is_closed || !(passes || self.can_reach(here, there)) {
            return;
        }
        let node = &self.nodes[at];
        if node.frozen_liveness.is_some() {
            return self.answer_heartbeat_request(at, from, life, &request);
        }
        if node.replica.process.is_some() {
            return self.deliver(at, NodeInput::HeartbeatRequest { from, life, request });
        }
        if let Some(since) = node.opening_since {
            let read = self.now.since(since) / 10;
            let heartbeat = Heartbeat {
                phase: InstancePhase::Recovering,
                recovering_at: Some(Lsn(read)),
                ..self.base_heartbeat(at, &request)
            };
            return self.send_heartbeat(at, from, life, heartbeat);
        }
        // The host reports that no process listens on the port.
        if self.can_reach(there, here) {
            let micros = self.network.delay();
            let instance = request.to;
            self.schedule_in(micros, Event::ConnectionRefused { to: from, life, instance });
        }
    }

    fn base_heartbeat(&self, at: usize, request: &HeartbeatRequest) -> Heartbeat {
        let node = &self.nodes[at];
        Heartbeat {
            cluster: node.replica.identity.cluster,
            shard: node.replica.identity.shard,
            instance: node.replica.instance,
            counter: request.counter,
            incarnation: node.incarnation,
            phase: InstancePhase::Waiting,
            progress: None,
            oldest_write_micros: None,
            stream_age_micros: None,
            probe_age_micros: node
                .disk_hangs_since
                .map_or(Some(1_000), |since| Some(self.now.since(since))),
            recovering_at: None,
            flapping: None,
            liveness_counter: node.liveness_counter(self.now),
            free_mib: None,
        }
    }

    /// Returns the heartbeat of an open instance.
    pub(super) fn open_heartbeat(
        &self,
        at: usize,
        request: &HeartbeatRequest,
    ) -> Option<Heartbeat> {
        let now = self.nodes[at].replica.clock.node_now(self.now);
        let core = &self.nodes[at].replica.process.as_ref()?.core;
        let phase = match core.role() {
            Role::Mirror => InstancePhase::Mirror,
            Role::Promoting => InstancePhase::Promoting,
            Role::Primary => InstancePhase::Primary,
            Role::Down => InstancePhase::Down,
            _ => InstancePhase::Waiting,
        };
        let progress = ReplicaProgress {
            epoch: core.epoch(),
            version: core.config().map_or(ConfigVersion(0), |config| config.version),
            durable: core.log().durable(),
            commit: core.commit(),
            applied: core.applied(),
        };
        let flapping =
            core.flapping().map(|(replica, attempts)| FlappingReplica { replica, attempts });
        Some(Heartbeat {
            phase,
            progress: Some(progress),
            stream_age_micros: core.primary_heard_at().map(|heard| now.since(heard)),
            flapping,
            ..self.base_heartbeat(at, request)
        })
    }

    /// Sends the heartbeat of an open instance.
    pub(super) fn answer_heartbeat_request(
        &mut self,
        at: usize,
        from: usize,
        life: Life,
        request: &HeartbeatRequest,
    ) {
        let Some(heartbeat) = self.open_heartbeat(at, request) else { return };
        if let Some(clone) = self.nodes[at].duplicate_incarnation
            && self.faults.chance(500)
        {
            self.counts.count_row(56);
            let heartbeat = Heartbeat { incarnation: clone, ..heartbeat };
            return self.send_heartbeat(at, from, life, heartbeat);
        }
        self.send_heartbeat(at, from, life, heartbeat);
    }

    fn send_heartbeat(&mut self, at: usize, to: usize, life: Life, heartbeat: Heartbeat) {
        let from = self.nodes[at].replica.instance;
        if !self.can_reach(self.nodes[at].host, self.nodes[to].host) {
            return;
        }
        for micros in self.message_delays() {
            self.schedule_in(
                micros,
                Event::Heartbeat { to, life, from, heartbeat: Box::new(heartbeat) },
            );
        }
    }

    pub(super) fn deliver_heartbeat(
        &mut self,
        to: usize,
        life: Life,
        from: InstanceId,
        heartbeat: Heartbeat,
    ) {
        let Some(at) = self.node_of(from) else { return };
        if self.is_alive(to, life) && self.can_reach(self.nodes[at].host, self.nodes[to].host) {
            let heartbeat = coordinator::Input::Heartbeat { from, heartbeat };
            self.deliver(to, NodeInput::Coordinator(CoordinatorInput::Coordinator(heartbeat)));
        }
    }

    pub(super) fn deliver_connection_refused(
        &mut self,
        to: usize,
        life: Life,
        instance: InstanceId,
    ) {
        if self.is_alive(to, life) {
            let refused = coordinator::Input::ConnectionRefused { instance };
            self.deliver(to, NodeInput::Coordinator(CoordinatorInput::Coordinator(refused)));
        }
    }
}
