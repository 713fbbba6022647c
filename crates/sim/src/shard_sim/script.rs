//! The queries and actions that scripted tests use on a shard.

use std::time::Duration;

use outrigger_net::ShardConfig;
use outrigger_replica::SwitchoverRequest;
use outrigger_replica::internals::{HostFault, Input};
use outrigger_wal::internals::format::COMPRESSION_NONE;
use outrigger_wal::{Block, InstanceId, Lsn, Micros};

use super::ShardSim;
use crate::clock::Pause;
use crate::disk::SimDisk;
use crate::stats::Stats;
use crate::world::{Packet, instance};

/// An acknowledgement to deliver again later.
#[derive(Clone, Debug)]
pub struct StaleAck(Packet);

impl ShardSim {
    /// Returns the simulated time.
    #[must_use]
    pub const fn now(&self) -> Micros {
        self.now
    }

    /// Returns the counters of this run.
    #[must_use]
    pub const fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the first violation of a safety or convergence property.
    #[must_use]
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Changes `retain_bytes` for the processes that start from now on.
    pub const fn set_retain_bytes(&mut self, bytes: u64) {
        self.plan.core.retain_bytes = bytes;
    }

    /// Returns the recorded configuration.
    #[must_use]
    pub fn config(&self) -> &ShardConfig {
        &self.shards[0].config
    }

    /// Returns all configurations that were ever recorded, oldest first.
    pub fn config_history(&self) -> impl Iterator<Item = &ShardConfig> {
        self.shards[0].history.iter().map(|recorded| &recorded.config)
    }

    /// Returns the end of the committed log.
    #[must_use]
    pub fn committed_end(&self) -> Lsn {
        self.shards[0].checker.committed_end()
    }

    /// Returns the durable end of a node's log.
    #[must_use]
    pub fn log_end(&self, node: usize) -> Lsn {
        self.nodes[node].shadow.durable
    }

    /// Returns the disk of a node.
    #[must_use]
    pub fn disk(&self, node: usize) -> &SimDisk {
        &self.nodes[node].disk
    }

    /// Returns the number of compressed blocks on a node's disk.
    #[must_use]
    pub fn compressed_blocks(&self, node: usize) -> usize {
        let mut disk = self.disk(node).duplicate(0).reopen();
        let start = self.core(node).map_or(Lsn::ZERO, |core| core.log().start());
        let blocks = outrigger_wal::internals::scan_blocks(&mut disk, start);
        let is_compressed = |block: &Block| block.header().compression != COMPRESSION_NONE;
        blocks.map_or(0, |blocks| blocks.flatten().filter(is_compressed).count())
    }

    /// Returns the number of the last epoch that the node reported to the configuration store.
    #[must_use]
    pub fn reported_epoch(&self, node: usize) -> u64 {
        self.control.store.register_with_reports().durable_floor(instance(node)).epoch
    }

    /// Delivers a configuration to a node, however old it is.
    pub fn deliver_config(&mut self, node: usize, config: ShardConfig) {
        self.deliver_config_from(node, self.control.store.epoch, config);
    }

    /// Delivers a configuration to a node as a message of the coordinator with this epoch.
    pub fn deliver_config_from(&mut self, node: usize, epoch: u64, config: ShardConfig) {
        self.deliver(node, Input::Config { config, coordinator_epoch: epoch });
    }

    /// Asks node `at`, the primary or the mirror, for a switchover to node `to`.
    pub fn request_switchover(
        &mut self,
        at: usize,
        to: usize,
        max_pause_millis: u64,
    ) -> SwitchoverRequest {
        let request = self.switchover_request(to, max_pause_millis, self.control.store.epoch);
        self.control.pending_switchover = Some(request);
        self.send_request(at, &Input::Switchover(request), &[]);
        request
    }

    /// Asks the primary to step down for node `to`, whose loss is accepted afterwards.
    pub fn request_step_down(&mut self, to: usize, max_pause_millis: u64) -> SwitchoverRequest {
        self.send_step_down(to, max_pause_millis, &[])
    }

    /// Delivers a switchover request to a node, however old it is.
    pub fn deliver_switchover(&mut self, node: usize, request: SwitchoverRequest) {
        self.deliver_request(node, Input::Switchover(request));
    }

    /// Delivers a step-down request to a node, however old it is.
    pub fn deliver_step_down(&mut self, node: usize, request: SwitchoverRequest) {
        self.deliver_request(node, Input::StepDown(request));
    }

    /// Tells a primary that the disk of the mirror with this id has failed.
    pub fn deliver_disk_verdict(&mut self, primary: usize, mirror: InstanceId) {
        self.deliver(primary, Input::MirrorDiskFailed(mirror));
    }

    /// Tells a replica what its host has noticed.
    pub fn deliver_host_fault(&mut self, node: usize, fault: HostFault) {
        self.deliver(node, Input::HostFault(Some(fault)));
    }

    /// Tells a replica that its store is corrupt.
    pub fn deliver_store_corruption(&mut self, node: usize) {
        self.deliver(node, Input::StoreCorruption(Some("a simulated bad row".to_owned())));
    }

    /// Returns the last acknowledgement from one node to another, to deliver it again later.
    #[must_use]
    pub fn last_ack(&self, from: usize, to: usize) -> Option<StaleAck> {
        self.network.last_acks.get(&(from, to)).cloned().map(StaleAck)
    }

    /// Delivers such an acknowledgement on the newest connection of the two nodes. Returns `false`
    /// if there is none.
    pub fn deliver_stale_ack(&mut self, from: usize, to: usize, ack: StaleAck) -> bool {
        let Some(end) = self.network.newest_connection(from, to) else { return false };
        self.receive(end, Some(ack.0));
        true
    }

    /// Pauses a node until it is resumed.
    pub fn pause_node(&mut self, node: usize) {
        self.nodes[node].clock.pause(self.now, Pause::Process);
    }

    /// Blocks all traffic from one node to another. The configuration store has the number after
    /// the last node.
    pub fn block(&mut self, from: usize, to: usize) {
        self.network.blocked.insert((from, to), Micros(u64::MAX));
    }

    /// Lets the traffic from one node to another pass again.
    pub fn unblock(&mut self, from: usize, to: usize) {
        self.network.blocked.remove(&(from, to));
    }

    /// Cuts every connection. Both ends learn of it within this time.
    pub fn cut_all_connections(&mut self, notice: Duration) {
        let longest_micros = u64::try_from(notice.as_micros()).unwrap_or(u64::MAX);
        for connection in self.network.open_connections() {
            self.cut(connection, 0..longest_micros.max(1));
        }
    }
}
