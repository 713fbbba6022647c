//! The plan of a forced recovery: who survives, where the coordinator goes, and what may be lost.
//!
//! Planning changes nothing on any host. A plan that is known to give up acknowledged commits is
//! refused unless the [options](ForcedRecoveryOptions) accept that loss.

use std::collections::{BTreeMap, BTreeSet};

use outrigger_replica::internals::generation::{
    Absence, ForcedRecovery, ForcedRecoveryError, ForcedRecoveryRequest, Unavailable,
};
use outrigger_wal::{ClusterId, InstanceId, ShardId};

use super::empty_content::EmptyContent;
use super::new_coordinator::choose_coordinator;
use super::risk::{AbsentReplica, ContentRisk, Survivor};
use super::{Attempt, ClusterRecovery, ClusterRecoveryError};
use crate::archive::ArchiveSettings;
use crate::catalog::tables::{Dbid, Host, Instance};
use crate::catalog::{CatalogBackup, CatalogState, PartitionMap};
use crate::placement::CATALOG;

/// What an administrator asks for.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ForcedRecoveryOptions {
    /// Some agents of the cluster. The others are found through them.
    pub agents: Vec<Host>,
    /// The hosts that are off, and stay off.
    pub lost: BTreeSet<String>,
    /// Replicas on surviving hosts whose logs must not count.
    pub excluded: BTreeSet<Dbid>,
    /// The host of the new coordinator. By default it is a survivor that had the coordinator or the
    /// standby, or else any survivor.
    pub host: Option<String>,
    /// The directory of the new coordinator, if its host had neither the coordinator nor the
    /// standby. By default it is named like the old one.
    pub data_dir: Option<String>,
    /// Whether a content may continue from a replica that is known to be out of sync, or to differ.
    pub accepts_data_loss: bool,
    /// The contents that may begin empty, if they have no replica left.
    pub may_begin_empty: BTreeSet<ShardId>,
}

impl ForcedRecoveryOptions {
    outrigger_wal::setters! {
        with_agents(agents: Vec<Host>);
        with_lost(lost: BTreeSet<String>);
        with_excluded(excluded: BTreeSet<Dbid>);
        with_host(host: Option<String>);
        with_data_dir(data_dir: Option<String>);
        with_accepts_data_loss(accepts_data_loss: bool);
        with_may_begin_empty(may_begin_empty: BTreeSet<ShardId>);
    }

    /// Returns whether the administrator has accepted every known loss of this plan.
    pub(super) fn allow_losses_of(&self, plan: &ForcedRecoveryPlan) -> bool {
        let allows_stale_contents = self.accepts_data_loss || !plan.has_known_loss();
        allows_stale_contents && plan.emptied().is_subset(&self.may_begin_empty)
    }
}

/// What a forced recovery will do. Nothing has changed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForcedRecoveryPlan {
    /// The name of the cluster.
    pub name: String,
    /// The id of the new generation.
    pub generation: ClusterId,
    /// The hosts that take part.
    pub survivors: BTreeSet<String>,
    /// The row of the new coordinator.
    pub coordinator: Instance,
    /// The contents that may lose commits.
    pub at_risk: BTreeMap<ShardId, ContentRisk>,
    /// The new replicas of the contents that begin empty.
    pub empty_replicas: Vec<Instance>,
    pub archive: ArchiveSettings,
    /// Why the archive could not be read.
    pub archive_failure: Option<Unavailable>,
    /// Whether the contents are those of the key-value server.
    pub is_key_value: bool,
    /// Whether rows may have moved since a content that begins empty was last archived.
    pub may_have_moved_rows: bool,
}

impl ForcedRecoveryPlan {
    /// Returns the contents that begin empty.
    #[must_use]
    pub fn emptied(&self) -> BTreeSet<ShardId> {
        self.empty_replicas.iter().map(|row| row.shard).collect()
    }

    /// Returns whether a content continues from a replica that is known to be out of sync.
    #[must_use]
    pub fn has_stale_content(&self) -> bool {
        self.at_risk.values().any(ContentRisk::is_stale)
    }

    /// Returns whether a content continues from a replica that is out of sync or differs.
    #[must_use]
    pub fn has_known_loss(&self) -> bool {
        self.at_risk.values().any(|risk| risk.is_stale() || risk.differs)
    }

    /// Returns the command-line options that accept the losses of this plan, if it has any.
    #[must_use]
    pub fn consent(&self) -> Option<String> {
        let mut options = Vec::new();
        if self.has_known_loss() {
            options.push("--accept-data-loss".to_owned());
        }

        let emptied: Vec<_> = self.emptied().iter().map(ShardId::to_string).collect();
        if !emptied.is_empty() {
            options.push(format!("--begin-empty {}", emptied.join(",")));
        }

        if options.is_empty() { None } else { Some(options.join(" ")) }
    }

    /// Returns the instances that the forced recovery creates, the coordinator first.
    pub(super) fn new_instances(&self) -> Vec<Instance> {
        std::iter::once(&self.coordinator).chain(&self.empty_replicas).cloned().collect()
    }
}

/// The contents of a cluster, divided by whether they have a replica left.
struct SurvivingContents {
    /// The forced recovery of the contents that have one.
    recovery: ForcedRecovery,
    /// The other contents, with what became of each replica.
    without_replica: BTreeMap<ShardId, Vec<AbsentReplica>>,
}

impl ClusterRecovery {
    /// Makes the plan from a complete survey.
    pub(super) fn plan(
        &mut self,
        layout: &CatalogBackup,
        archive: ArchiveSettings,
    ) -> Result<(Attempt, ForcedRecoveryPlan), ClusterRecoveryError> {
        let rows = &layout.rows;
        let SurvivingContents { recovery, without_replica } =
            self.plan_surviving_contents(layout)?;
        let survivors = recovery.survivors();

        let new_instance = InstanceId(self.random.u128(..));
        let coordinator = choose_coordinator(layout, survivors, &self.options, new_instance)?;

        let mut at_risk = self.assess_risks(&recovery, layout);
        let mut created = vec![coordinator.row.clone()];
        let mut emptied = BTreeMap::new();
        for (shard, absent) in without_replica {
            // A second site is a copy of its source, so none of its contents can begin empty.
            if archive.follow.is_some() {
                return Err(ClusterRecoveryError::SecondSite { shard });
            }

            let Self { inventory, random, .. } = self;
            let content = EmptyContent::place(shard, rows, &created, inventory, survivors, random)?;
            created.extend_from_slice(&content.replicas);
            emptied.insert(shard, content);

            let lead = self.archive_lead(shard, &[], recovery.fence().parent);
            let risk =
                ContentRisk { absent, survivor: Survivor::None, differs: false, archive: lead };
            at_risk.insert(shard, risk);
        }

        let plan = ForcedRecoveryPlan {
            name: rows.name.clone(),
            generation: recovery.fence().generation,
            survivors: survivors.clone(),
            coordinator: coordinator.row.clone(),
            at_risk: at_risk.clone(),
            empty_replicas: created.into_iter().filter(|row| row.shard != CATALOG).collect(),
            archive,
            archive_failure: self.archived.clone().and_then(Result::err),
            is_key_value: !rows.has_embedders_program(),
            may_have_moved_rows: emptied.keys().any(|shard| self.may_have_moved_rows(*shard, rows)),
        };

        let hosts = rows.hosts.keys().cloned().collect();
        let began_at = self.unix_seconds.saturating_mul(1_000_000);
        Ok((Attempt { recovery, coordinator, hosts, at_risk, emptied, began_at }, plan))
    }

    /// Plans the forced recovery of the contents that have a replica left.
    ///
    /// All replicas of the other contents are excluded, so that files which turn up before the
    /// fence do not get the id of the new generation.
    fn plan_surviving_contents(
        &mut self,
        layout: &CatalogBackup,
    ) -> Result<SurvivingContents, ClusterRecoveryError> {
        let rows = &layout.rows;
        let mut request = ForcedRecoveryRequest {
            lost: self.options.lost.clone(),
            excluded: self.excluded_instances(rows)?,
        };
        let mut survey = self.inventory.survey(layout);
        let nonce = self.random.u32(..);

        let mut without_replica = self.uninitialized_without_replica(layout);
        for shard in without_replica.keys() {
            request.excluded.extend(rows.instances_of(*shard).map(|row| row.instance));
        }

        // The shared planner stops at the first content without a replica. So that content is taken
        // out, and the rest is planned again.
        let Self { unix_seconds, rules, .. } = *self;
        loop {
            match ForcedRecovery::plan(request.clone(), &survey, unix_seconds, nonce, rules) {
                Ok(recovery) => return Ok(SurvivingContents { recovery, without_replica }),
                Err(ForcedRecoveryError::NoReplica { shard, absent, .. }) => {
                    request.excluded.extend(rows.instances_of(shard).map(|row| row.instance));
                    survey.replicas.retain(|place| place.shard != shard);

                    let absent =
                        absent.into_iter().map(|(name, absence)| AbsentReplica { name, absence });
                    without_replica.insert(shard, absent.collect());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the contents that have to begin empty, among those that were just being created. The
    /// survey leaves these out, so the shared planner would not report them.
    fn uninitialized_without_replica(
        &self,
        layout: &CatalogBackup,
    ) -> BTreeMap<ShardId, Vec<AbsentReplica>> {
        let rows = &layout.rows;
        let lost = &self.options.lost;

        let mut without_replica = BTreeMap::new();
        for shard in self.inventory.uninitialized_shards(layout) {
            // An earlier forced recovery may have ended before the content began empty. Its
            // repetition has to show the same plan.
            let was_emptied = rows.emptied_shards.contains_key(&shard);
            let has_lost_all_hosts = rows.instances_of(shard).all(|row| lost.contains(&row.host));
            if was_emptied || has_lost_all_hosts {
                let absent = rows.instances_of(shard).map(|row| self.abandoned_replica(row));
                without_replica.insert(shard, absent.collect());
            }
        }
        without_replica
    }

    /// Describes a replica of a content that begins empty before it has had a primary.
    fn abandoned_replica(&self, row: &Instance) -> AbsentReplica {
        let absence = if self.options.lost.contains(&row.host) {
            Absence::HostLost
        } else {
            let reason = "an earlier forced recovery has abandoned its log".to_owned();
            Absence::Unreadable { reason }
        };
        AbsentReplica { name: row.host.clone(), absence }
    }

    /// Returns the ids of the replicas that the administrator has excluded by their dbids.
    fn excluded_instances(
        &self,
        rows: &CatalogState,
    ) -> Result<BTreeSet<InstanceId>, ClusterRecoveryError> {
        let mut excluded = BTreeSet::new();
        for &dbid in &self.options.excluded {
            let replica = rows.instances.get(&dbid).filter(|row| row.shard != CATALOG);
            excluded.insert(replica.ok_or(ClusterRecoveryError::NotAReplica { dbid })?.instance);
        }
        Ok(excluded)
    }

    /// Returns whether a content may have had other buckets at its last point in the archive.
    fn may_have_moved_rows(&self, shard: ShardId, rows: &CatalogState) -> bool {
        let Some(map) = &rows.partition_map else { return false };
        if map.moves.is_some() {
            return true;
        }

        let contents = self.archived.as_ref().and_then(|read| read.as_ref().ok());
        match contents.and_then(|contents| contents.get(&shard)?.layout) {
            Some(archived) => archived != crate::archive::layout(rows).fingerprint(),
            // Only a cluster's first map has a version below those of all epochs.
            None => map.version >= PartitionMap::first_version(1),
        }
    }
}
