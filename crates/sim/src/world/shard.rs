//! A shard as the checker sees it: its nodes, and the configurations that were really recorded,
//! whatever its replicas believe.

use std::collections::BTreeMap;
use std::ops::Range;

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Identity;
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, Lsn, ShardId};

use super::generations::Inheritance;
use super::node::{CLUSTER, LOG, Node, SEGMENT_BYTES, instance};
use super::trace_format::format_config;
use super::{ControlPlane, World};
use crate::checker::{Checker, Shadow, Verdict};

pub(crate) struct Shard {
    pub(crate) id: ShardId,
    pub(crate) nodes: Range<usize>,
    pub(crate) checker: Checker,
    /// The recorded configuration. It has no replicas until the first one is recorded.
    pub(crate) config: ShardConfig,
    /// All configurations that were ever recorded, oldest first.
    pub(crate) history: Vec<RecordedConfig>,
    /// The number of acknowledged writes.
    pub(crate) commits: u64,
    pub(crate) generation: ClusterId,
    /// The logs with which replicas have left this generation.
    pub(super) departed: BTreeMap<usize, Shadow>,
    pub(super) inheritances: Vec<Inheritance>,
}

impl Shard {
    pub(super) fn new(id: ShardId, nodes: Range<usize>, generation: ClusterId) -> Self {
        let version = ConfigVersion(0);
        let primary = InstanceId::default();
        Self {
            id,
            nodes,
            checker: Checker::default(),
            config: ShardConfig { version, primary, ..first_config(0, |_| Vec::new()) },
            history: Vec::new(),
            commits: 0,
            generation,
            departed: BTreeMap::new(),
            inheritances: Vec::new(),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct RecordedConfig {
    pub(crate) coordinator_epoch: u64,
    pub(crate) config: ShardConfig,
}

/// Returns the key by which the configurations of one shard are ordered.
pub(crate) const fn config_order(config: &ShardConfig) -> (u64, ConfigVersion) {
    (config.epoch.number, config.version)
}

/// Returns a configuration in which the first `replicas` nodes are in sync and node 0 is primary.
pub(crate) fn first_config(
    replicas: usize,
    addresses: impl Fn(usize) -> Vec<String>,
) -> ShardConfig {
    let replicas = (0..replicas).map(|node| ReplicaInfo {
        instance: instance(node),
        addresses: addresses(node),
        is_member: true,
        excluded: false,
        kind: ReplicaKind::Full,
        durable: DurableMark::NONE,
        command_version: 0,
    });

    ShardConfig {
        version: ConfigVersion(1),
        epoch: Epoch::NONE,
        primary: instance(0),
        replicas: replicas.collect(),
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    }
}

/// Returns whether a member may be missing from the next configuration: the pair shrinks, or an
/// administrator has removed it, replaced it, or forced another one.
fn may_leave(before: &ShardConfig, after: &ShardConfig, member: InstanceId) -> bool {
    let is_pair = before.members().count() == 2;

    // The checker may never see a value that was recorded between the two.
    let is_next = after.version == before.version.next();

    (is_pair && before.min_in_sync == MinInSync::One)
        || before.kind(member) == Some(ReplicaKind::ReadReplica)
        || after.members().any(|other| before.displaced_by(other) == Some(member))
        || after.epoch != before.epoch
        || !is_next
}

impl<C: ControlPlane> World<C> {
    /// Adds a shard with one node on each of these hosts. The nodes have no files yet.
    pub(crate) fn add_shard(&mut self, id: ShardId, hosts: impl IntoIterator<Item = usize>) {
        let first = self.nodes.len();
        for (node, host) in (first..).zip(hosts) {
            let identity = Identity {
                cluster: CLUSTER,
                shard: id,
                instance: instance(node),
                log: LOG,
                segment_bytes: SEGMENT_BYTES,
            };
            let disk_seed = self.rng.fork("disk").next_u64() ^ (node as u64 + 1);
            let node = Node::new(identity, self.shards.len(), host, disk_seed);
            node.disk.set_latency(self.plan.topology.disk_latency(host));
            self.nodes.push(node);
        }

        self.shards.push(Shard::new(id, first..self.nodes.len(), CLUSTER));
    }

    /// Records the first configuration of shard 0, and creates the files of all its nodes.
    pub(crate) fn create_first_shard(&mut self, coordinator_epoch: u64, config: ShardConfig) {
        self.record_config(0, coordinator_epoch, config);
        for node in self.shards[0].nodes.clone() {
            self.create_files(node, self.is_member(node));
        }
    }

    /// Returns the shard of a node, in the generation in which the node has last run.
    pub(crate) fn shard_of(&self, node: usize) -> &Shard {
        self.shard_in(self.nodes[node].shard, self.nodes[node].identity.cluster)
    }

    pub(crate) fn shard_of_mut(&mut self, node: usize) -> &mut Shard {
        self.shard_in_mut(self.nodes[node].shard, self.nodes[node].identity.cluster)
    }

    pub(crate) fn node_of(&self, id: InstanceId) -> Option<usize> {
        (0..self.nodes.len()).find(|node| instance(*node) == id)
    }

    /// Returns the recorded primary of a shard.
    pub(crate) fn primary(&self, shard: usize) -> Option<usize> {
        self.node_of(self.shards[shard].config.primary)
    }

    /// Returns whether clients write to a shard. The only one without rows is a cluster's catalog.
    pub(crate) fn holds_rows(&self, shard: usize) -> bool {
        self.nodes[self.shards[shard].nodes.start].store.holds_rows()
    }

    /// Returns whether a node is in the recorded in-sync set.
    #[must_use]
    pub fn is_member(&self, node: usize) -> bool {
        self.shard_of(node).config.is_member(instance(node))
    }

    pub(crate) fn is_member_mirror(&self, node: usize) -> bool {
        self.is_member(node) && self.shard_of(node).config.primary != instance(node)
    }

    /// Passes a node's shadow to the checker of its shard, and records the verdict.
    pub(crate) fn check(
        &mut self,
        node: usize,
        check: impl FnOnce(&mut Checker, &Shadow) -> Verdict,
    ) {
        let node = &self.nodes[node];
        let earlier = self.earlier_generations.get_mut(&(node.shard, node.identity.cluster));
        let shard = earlier.unwrap_or(&mut self.shards[node.shard]);
        let verdict = check(&mut shard.checker, &node.shadow);
        self.record_verdict(verdict);
    }

    /// Notes that the control plane has recorded a configuration.
    pub(crate) fn record_config(
        &mut self,
        shard: usize,
        coordinator_epoch: u64,
        config: ShardConfig,
    ) {
        self.record_config_in(shard, self.shards[shard].generation, coordinator_epoch, config);
    }

    pub(crate) fn record_config_in(
        &mut self,
        shard: usize,
        generation: ClusterId,
        coordinator_epoch: u64,
        config: ShardConfig,
    ) {
        let id = self.shards[shard].id;
        self.trace(|| format!("shard {id} records {} in {generation}", format_config(&config)));
        self.mix_into_hash(shard, config.version.0);
        self.stats.configs += 1;

        let before =
            std::mem::replace(&mut self.shard_in_mut(shard, generation).config, config.clone());
        // No replica joins or leaves by the first configuration.
        let compared = if before.replicas.is_empty() { &[][..] } else { &config.replicas };
        for replica in compared {
            let was_in_sync = before.is_member(replica.instance);
            if !replica.is_member && was_in_sync {
                self.stats.in_sync_exits += 1;
                if !may_leave(&before, &config, replica.instance) {
                    self.record_violation(format!("a failure shrinks {}", format_config(&before)));
                }
            }

            if let Some(node) = self.node_of(replica.instance)
                && replica.is_member
                && !was_in_sync
                && self.nodes[node].identity.cluster == generation
            {
                self.stats.in_sync_joins += 1;
                // A replica cannot truncate its commits, so one that rejoins has no lost ones.
                // One that is forced to become the primary brings them back.
                let is_forced = config.accepted_loss != before.accepted_loss;
                self.nodes[node].shadow.holds_lost_commits &= is_forced;
            }
        }

        // The forced recovery, and not this check, accounts for what a generation lost when it
        // began.
        if let Some(loss) = config.accepted_loss
            && config.accepted_loss != before.accepted_loss
            && !before.replicas.is_empty()
            && let Some(node) = self.node_of(loss.instance)
        {
            self.stats.losses += 1;
            self.shard_of_mut(node).checker.announce_loss(loss.epoch, before.epoch);
            self.record_loss(node, loss.end);
        }

        let recorded = RecordedConfig { coordinator_epoch, config };
        self.shard_in_mut(shard, generation).history.push(recorded);
    }

    /// Notes that only the log of `node`, up to `end`, still counts as committed (S10).
    fn record_loss(&mut self, node: usize, end: Lsn) {
        self.check(node, |checker, shadow| {
            checker.record_loss(end, shadow);
            Ok(())
        });

        let generation = self.nodes[node].identity.cluster;
        for other in self.shard_of(node).nodes.clone().filter(|other| *other != node) {
            // A survivor has the id of the generation from its fence on, even if it has not run
            // since.
            let is_kin = self.nodes[other].identity.cluster == generation
                || self.label_of(other) == Some(generation);
            self.nodes[other].shadow.holds_lost_commits |= is_kin;
        }
    }
}
