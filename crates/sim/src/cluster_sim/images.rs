//! Agents and replicas that are put back from images.
//!
//! An image is put back only if something is left that shows its age: another voter, a control file
//! on the host, or a recorded durable floor. Without any of them no rule can prevent a loss.

use bytes::Bytes;
use outrigger_replica::config::dual_slot_file::MemorySlots;
use outrigger_replica::config::voters::{Acceptor, Voter, VoterFile};
use outrigger_replica::control::ControlFile;
use outrigger_wal::disk::DiskExt as _;

use super::ClusterSim;
use super::replica_store::ReplicaStore;
use crate::checker::Shadow;
use crate::disk::{FaultRates, SimDisk};

/// The images of a run.
#[derive(Default)]
pub(super) struct Images {
    agent: Option<AgentImage>,
    replica: Option<ReplicaImage>,
    /// One replica goes back in a run: the other one then has the commits.
    has_restored_replica: bool,
}

struct AgentImage {
    host: usize,
    state: Bytes,
    voter: Acceptor,
}

struct ReplicaImage {
    at: usize,
    disk: SimDisk,
    store: ReplicaStore,
    shadow: Shadow,
}

impl Images {
    /// Drops the image of an agent, because a voter that could show its age is lost.
    pub(super) fn forget_agent(&mut self) {
        self.agent = None;
    }
}

impl ClusterSim {
    pub(super) fn inject_images(&mut self) {
        if self.plan.has_restored_voter {
            return self.advance_restored_voter();
        }
        if self.faults.chance(self.plan.faults.image) {
            let (host, at) = (self.random_host(), self.random_data_node());
            self.take_agent_image(host);
            self.take_replica_image(at);
            if self.can_agent_catch_up() {
                self.restore_agent();
            }
        }
        self.restore_replica();
    }

    /// Returns the highest epoch of a coordinator in the control files of a host's instances.
    pub(super) fn instances_epoch(&self, host: usize) -> u64 {
        let nodes = self.nodes.iter().filter(|node| node.host == host && node.group > 0);
        let files = nodes.map(|node| {
            // The read must not disturb the disk of a running process.
            let disk = node.replica.disk.duplicate(0);
            disk.kill();
            disk.set_faults(FaultRates::default());
            ControlFile::read(&mut disk.reopen().blocking())
        });
        files.flatten().map(|(_, control)| control.coordinator_epoch).max().unwrap_or(0)
    }

    /// Plays a fixed scenario. The coordinator's host fails, and the standby takes over. Then the
    /// standby is cut off, the third agent is put back, and the old coordinator returns.
    fn advance_restored_voter(&mut self) {
        let Some(image) = &self.images.agent else {
            if self.serving_coordinator() == Some(0) && self.groups[1].commits > 0 {
                self.take_agent_image(2);
                self.cut_power(0, 4_000_000);
            }
            return;
        };
        let epoch = self.groups[0].config.as_ref().map_or(0, |config| config.epoch.number);
        let is_known = self.instances_epoch(2) == epoch && epoch > image.voter.promised().number;
        if is_known && self.serving_coordinator() == Some(1) && !self.hosts[0].is_up {
            for other in [0, 2] {
                self.block_direction(1, other, 8_000_000);
                self.block_direction(other, 1, 8_000_000);
            }
            self.restore_agent();
            self.plan.has_restored_voter = false;
        }
    }

    fn take_agent_image(&mut self, host: usize) {
        // An older image would start its instances twice, which only a real disk's lock refuses.
        let orders = self.hosts[host].agent.as_ref().map_or(0, |agent| agent.state().specs.len());
        let voter = self.hosts[host].voter.as_ref().filter(|_| orders == self.nodes_on(host).len());
        if let (None, Some(voter)) = (&self.images.agent, voter) {
            let (state, voter) = (self.hosts[host].agent_state.clone(), voter.acceptor().clone());
            self.images.agent = Some(AgentImage { host, state, voter });
        }
    }

    /// Returns whether the image lacks votes, and another voter that answers has all of them.
    fn can_agent_catch_up(&self) -> bool {
        let Some(AgentImage { host, voter: old, .. }) = &self.images.agent else { return false };
        let Some(now) = self.hosts[*host].voter.as_ref().map(Voter::acceptor) else {
            return false;
        };
        let knows =
            |it: &Acceptor| it.promised() == now.promised() && it.accepted() == now.accepted();
        !knows(old) && self.answering_voters(*host, old).iter().any(knows)
    }

    fn restore_agent(&mut self) {
        let Some(AgentImage { host, state, voter }) = self.images.agent.take() else { return };
        self.trace(|| format!("the agent of h{host} is put back from an image"));
        self.counts.count_row(61);
        self.kill_agent(host);
        let slots = MemorySlots::default();
        if let Err(error) = VoterFile::create(Box::new(slots.clone()), voter, self.plan.rules()) {
            return self.record_violation(error.to_string());
        }
        let known_epoch = self.instances_epoch(host);
        let this = &mut self.hosts[host];
        (this.agent_state, this.voter_slots) = (state, slots);
        this.highest_obeyed_epoch = known_epoch;
        let life = this.life + 1;
        // No fault may hide the other voters in between.
        let rate = std::mem::take(&mut self.plan.kill_agent_saving_per_mille);
        self.start_agent(host);
        self.catch_up_voter(host, life);
        self.plan.kill_agent_saving_per_mille = rate;
    }

    fn take_replica_image(&mut self, at: usize) {
        if self.images.replica.is_none() && !self.images.has_restored_replica {
            self.images.replica = self.image_of(at);
        }
    }

    fn image_of(&mut self, at: usize) -> Option<ReplicaImage> {
        let replica = &self.nodes[at].replica;
        let store = replica.process.as_ref().and_then(|_| replica.store.after_crash().ok())?;
        let (disk, shadow) =
            (replica.disk.duplicate(self.faults.next_u64()), replica.shadow.clone());
        let report = disk.power_cut();
        self.mix_into_hash(10, at, report.in_flight);
        Some(ReplicaImage { at, disk, store, shadow })
    }

    /// Plays a fixed scenario in a cluster that has converged. The coordinator dies, and its
    /// standby is restored from a disk snapshot and activated. The voters must refuse that, and the
    /// cluster must converge again when the coordinator returns.
    pub(super) fn survive_restored_standby(&mut self) {
        let Some(coordinator) = self.serving_coordinator() else { return };
        let standby = 1 - coordinator;
        let Some(image) = self.image_of(standby) else { return };
        // The catalog records the progress of the shards, and the voters learn its commit LSN.
        self.resume_clients();
        self.run_until(self.now.plus(4_000_000));
        self.outage.nodes.insert(coordinator);
        self.kill(coordinator);
        self.restore_image(image);
        self.counts.count_row(67);
        self.start_catalog_node(standby);
        self.run_until(self.now.plus(1_000_000));
        self.activate(standby, false);
        self.run_until(self.now.plus(1_500_000));
        self.outage.nodes.clear();
        self.start_catalog_node(coordinator);
        self.converge();
    }

    /// Puts a replica back, if the catalog has recorded that it had more. Often all hosts lose
    /// power first, so that nothing but that record knows it.
    fn restore_replica(&mut self) {
        let Some(image) = &self.images.replica else { return };
        let node = &self.nodes[image.at];
        let (group, instance) = (&self.groups[node.group], node.replica.instance);
        let is_below_floor = |catalog: &usize| {
            let store = self.nodes[*catalog].replica.store.as_catalog();
            let floor = store.and_then(|store| {
                store.catalog.read(|state| {
                    Some(state.shards.get(&group.shard)?.register.durable_floor(instance))
                })
            });
            floor.is_some_and(|floor| {
                floor.epoch == image.shadow.epoch && floor.lsn > image.shadow.durable
            })
        };
        // An accepted loss gives up the commits or the floors that this relies on.
        let may_lose = self.plan.faults.accept_loss > 0 || self.plan.faults.force_activation > 0;
        let is_mirrored = group.config.as_ref().is_some_and(|it| it.in_sync_set().count() > 1);
        if may_lose || !is_mirrored || !self.groups[0].members.iter().any(is_below_floor) {
            return;
        }
        let Some(image) = self.images.replica.take() else { return };
        if self.faults.chance(500) {
            self.reboot_all();
        }
        self.restore_image(image);
        self.images.has_restored_replica = true;
        self.counts.count_row(63);
    }

    fn restore_image(&mut self, image: ReplicaImage) {
        let ReplicaImage { at, disk, store, mut shadow } = image;
        self.kill(at);
        let replica = &mut self.nodes[at].replica;
        shadow.rolled_back_from = replica.shadow.durable;
        (replica.disk, replica.store, replica.shadow) = (disk, store, shadow);
        self.restore_disk(at);
        self.trace(|| format!("p{at} is put back from an image"));
    }
}
