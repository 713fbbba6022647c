//! The forced recovery of a cluster, as a step function (S11).
//!
//! It asks every agent what it holds, shows a plan, fences the survivors, and creates a coordinator
//! with a vote and a catalog, much as `init` does. [`outrigger_replica::internals::generation`] decides who
//! survives and which logs go on. A command or the simulator only carries the requests.
//!
//! After any error the forced recovery is over. Another one may begin at any time, and continues
//! from whatever the hosts have recorded.

mod catalog;
mod empty_content;
mod error;
mod inventory;
mod risk;

use std::collections::{BTreeMap, BTreeSet};

use outrigger_archive::Location;
use outrigger_net::ShardConfig;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::generation::{
    Absence, Choice, ForcedRecovery, ForcedRecoveryError, ForcedRecoveryRequest, Progress,
};
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterId, VoterList};
use outrigger_replica::internals::{Rules, first_config};
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, MIN_SEGMENT_BYTES, ShardId};

use self::catalog::{ChosenCoordinator, choose_coordinator, recovered_catalog};
use self::empty_content::EmptyContent;
pub use self::error::ClusterRecoveryError;
use self::inventory::Inventory;
use self::risk::Candidate;
pub use self::risk::{ArchiveLead, ArchivedContent, ContentRisk, Survivor};
use crate::admin::Request;
use crate::agent::{AgentRequest, AgentResponse, InstanceSpec, NewDataDir};
use crate::archive::ArchiveSettings;
use crate::catalog::tables::{Dbid, Host, Instance};
use crate::catalog::{CatalogBackup, CatalogState, PartitionMap, encode_within};
use crate::config::settings::is_process_setting;
use crate::placement::CATALOG;

/// What an administrator asks for.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ForcedRecoveryOptions {
    /// Some agents of the cluster. The others are found through them.
    pub agents: Vec<Host>,
    /// The hosts that are off, and stay off.
    pub lost: BTreeSet<String>,
    /// Replicas of survivors whose logs must not count.
    pub excluded: BTreeSet<Dbid>,
    /// The host of the new coordinator. By default it is a survivor that had the coordinator or the
    /// standby, or else any survivor.
    pub host: Option<String>,
    /// Its directory, if that host had neither. By default it is named like the old one.
    pub data_dir: Option<String>,
    /// Whether a content may go on from a replica that is known to be out of sync.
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
}

/// What a forced recovery will do. Nothing has changed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForcedRecoveryPlan {
    /// The name of the cluster.
    pub name: String,
    pub generation: ClusterId,
    pub survivors: BTreeSet<String>,
    /// The row of the new coordinator.
    pub coordinator: Instance,
    /// The contents that may lose commits.
    pub at_risk: BTreeMap<ShardId, ContentRisk>,
    /// The new replicas of the contents that begin empty.
    pub empty_replicas: Vec<Instance>,
    pub archive: ArchiveSettings,
    /// Why the archive could not be read.
    pub archive_failure: Option<String>,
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

    /// Returns whether a content goes on from a replica that is known to be out of sync.
    #[must_use]
    pub fn has_stale_content(&self) -> bool {
        self.at_risk.values().any(ContentRisk::is_stale)
    }

    /// Returns the options of the command that this plan needs, if there are any.
    #[must_use]
    pub fn consent(&self) -> Option<String> {
        let mut options = Vec::new();
        if self.has_stale_content() {
            options.push("--accept-data-loss".to_owned());
        }

        let emptied: Vec<_> = self.emptied().iter().map(ShardId::to_string).collect();
        if !emptied.is_empty() {
            options.push(format!("--begin-empty {}", emptied.join(",")));
        }
        if options.is_empty() { None } else { Some(options.join(" ")) }
    }
}

/// The state with which a generation begins.
#[derive(Clone, PartialEq, Debug)]
pub struct ForcedRecoveryOutcome {
    /// Its first catalog.
    pub catalog: CatalogState,
    /// The replicas that stay out because they have commits which the chosen logs lack.
    pub diverged_replicas: Vec<Dbid>,
}

/// What the driver of a forced recovery has to do next.
#[derive(Clone, PartialEq, Debug)]
pub enum ForcedRecoveryAction {
    /// Send a request to the agents of these hosts, at once. A host whose name is one of its
    /// addresses stands for whichever agent answers there. [`ForcedRecoveryInput::Answers`]
    /// follows.
    AskAgents { hosts: Vec<Host>, request: AgentRequest },
    /// Read the manifests of the archive, within a time limit. [`ForcedRecoveryInput::Archive`]
    /// follows.
    ReadArchive(Location),
    /// Show the plan. [`ForcedRecoveryInput::Confirmed`] follows if the administrator agrees.
    Confirm(Box<ForcedRecoveryPlan>),
    /// Send a request to the new coordinator as soon as it serves. That is the last step.
    Restore { request: Request, outcome: Box<ForcedRecoveryOutcome> },
}

/// The result of the last [`ForcedRecoveryAction`].
#[derive(Clone, PartialEq, Debug)]
pub enum ForcedRecoveryInput {
    /// The answer of each agent in the order of the hosts, or why there is none.
    Answers(Vec<Result<AgentResponse, String>>),
    /// The contents that the archive can restore, or why it cannot be read.
    Archive(Result<BTreeMap<ShardId, ArchivedContent>, String>),
    Confirmed,
}

#[derive(Debug)]
enum Phase {
    Surveying,
    /// A host checks its new directories. The instances of the other hosts follow.
    Checking {
        attempt: Box<Attempt>,
        plan: Box<ForcedRecoveryPlan>,
        unchecked: Vec<Instance>,
    },
    Confirming(Box<Attempt>),
    Fencing(Box<Attempt>),
    /// The coordinator's host is asked. These actions follow, the last one first.
    Creating(Vec<ForcedRecoveryAction>),
    Ended,
}

/// A forced recovery that has a plan.
#[derive(Debug)]
struct Attempt {
    recovery: ForcedRecovery,
    coordinator: ChosenCoordinator,
    /// The hosts of the layout that the plan was made from.
    hosts: BTreeSet<String>,
    /// The contents whose risk the plan has shown.
    at_risk: BTreeMap<ShardId, ContentRisk>,
    emptied: BTreeMap<ShardId, EmptyContent>,
    /// In microseconds UTC.
    began_at: u64,
}

/// One attempt to start the next generation of a cluster. See the module documentation.
#[derive(Debug)]
pub struct ClusterRecovery {
    options: ForcedRecoveryOptions,
    unix_seconds: u64,
    random: fastrand::Rng,
    rules: Rules,
    inventory: Inventory,
    /// What the archive holds, once it was asked.
    archived: Option<Result<BTreeMap<ShardId, ArchivedContent>, String>>,
    /// The hosts whose answers are awaited.
    asked: Vec<Host>,
    phase: Phase,
}

type Absences = Vec<(String, Absence)>;
type Step = Result<ForcedRecoveryAction, ClusterRecoveryError>;

impl ClusterRecovery {
    /// Begins a forced recovery, and returns its first action. `seed` must be random.
    #[must_use]
    pub fn begin(
        options: ForcedRecoveryOptions,
        unix_seconds: u64,
        seed: u64,
        rules: Rules,
    ) -> (Self, ForcedRecoveryAction) {
        let agents = options.agents.clone();
        let mut recovery = Self {
            inventory: Inventory::new(options.lost.clone()),
            options,
            unix_seconds,
            random: fastrand::Rng::with_seed(seed),
            rules,
            archived: None,
            asked: Vec::new(),
            phase: Phase::Surveying,
        };
        let action = recovery.ask(agents, AgentRequest::Inspect);
        (recovery, action)
    }

    /// Takes the result of the last action, and returns the next one.
    ///
    /// # Errors
    /// The forced recovery has ended. Once it was confirmed, the survivors may be fenced, and run
    /// nothing until another forced recovery succeeds.
    ///
    /// # Panics
    /// The input is not the one that the last action calls for.
    pub fn step(&mut self, input: ForcedRecoveryInput) -> Step {
        match (std::mem::replace(&mut self.phase, Phase::Ended), input) {
            (Phase::Surveying, ForcedRecoveryInput::Answers(answers)) => {
                self.inventory.add_survey(std::mem::take(&mut self.asked), answers)?;
                self.survey_or_plan()
            }
            (Phase::Surveying, ForcedRecoveryInput::Archive(archived)) => {
                self.archived = Some(archived);

                // ORDER: the logs are read after the archive, which would otherwise seem to be ahead
                // of a primary that still commits.
                let survivors = self.inventory.forget_survivors();
                self.phase = Phase::Surveying;
                Ok(self.ask(survivors, AgentRequest::Inspect))
            }
            (
                Phase::Checking { attempt, plan, unchecked },
                ForcedRecoveryInput::Answers(answers),
            ) => {
                self.check_accepted(answers)?;
                self.check_plan(attempt, plan, unchecked)
            }
            (Phase::Confirming(attempt), ForcedRecoveryInput::Confirmed) => Ok(self.fence(attempt)),
            (Phase::Fencing(attempt), ForcedRecoveryInput::Answers(answers)) => {
                let answers = self.check_answers(answers)?;
                self.inventory.add_fenced(answers);
                self.choose(attempt)
            }
            (Phase::Creating(next), ForcedRecoveryInput::Answers(answers)) => {
                self.check_accepted(answers)?;
                Ok(self.create(next))
            }
            (phase, input) => panic!("{input:?} does not belong to {phase:?}"),
        }
    }

    fn ask(&mut self, hosts: Vec<Host>, request: AgentRequest) -> ForcedRecoveryAction {
        self.asked.clone_from(&hosts);
        ForcedRecoveryAction::AskAgents { hosts, request }
    }

    /// Checks that every agent has confirmed that it did what it was asked for.
    fn check_accepted(
        &mut self,
        answers: Vec<Result<AgentResponse, String>>,
    ) -> Result<(), ClusterRecoveryError> {
        let hosts = self.asked.clone();
        for (host, answer) in hosts.into_iter().zip(self.check_answers(answers)?) {
            if !matches!(answer, AgentResponse::Accepted { .. }) {
                let reason = "its agent sent an unexpected answer".to_owned();
                return Err(ClusterRecoveryError::Interrupted { host: host.name, reason });
            }
        }
        Ok(())
    }

    /// Returns the answers if every agent has answered, and none has refused.
    fn check_answers(
        &mut self,
        answers: Vec<Result<AgentResponse, String>>,
    ) -> Result<Vec<AgentResponse>, ClusterRecoveryError> {
        let check = |(Host { name: host, .. }, answer)| match answer {
            Ok(AgentResponse::Denied(denial)) => {
                Err(ClusterRecoveryError::Interrupted { host, reason: denial.text })
            }
            Ok(response) => Ok(response),
            Err(reason) => Err(ClusterRecoveryError::Interrupted { host, reason }),
        };
        std::mem::take(&mut self.asked).into_iter().zip(answers).map(check).collect()
    }

    /// Asks the hosts that the newest layout adds and its archive, or else makes the plan.
    fn survey_or_plan(&mut self) -> Step {
        let layout = self.inventory.layout()?;
        let further = self.inventory.unasked(&layout.rows);
        if !further.is_empty() {
            self.phase = Phase::Surveying;
            return Ok(self.ask(further, AgentRequest::Inspect));
        }

        let archive = ArchiveSettings::of(&layout.rows).unwrap_or_else(|error| {
            self.archived = Some(Err(error.to_string()));
            ArchiveSettings::default()
        });
        if let Some(location) = &archive.location
            && self.archived.is_none()
        {
            self.phase = Phase::Surveying;
            return Ok(ForcedRecoveryAction::ReadArchive(location.clone()));
        }
        self.plan(&layout, archive)
    }

    fn plan(&mut self, layout: &CatalogBackup, archive: ArchiveSettings) -> Step {
        let rows = &layout.rows;
        let (recovery, without_replica) = self.plan_surviving_contents(layout)?;
        let survivors = recovery.survivors();
        let new_instance = InstanceId(self.random.u128(..));
        let coordinator = choose_coordinator(layout, survivors, &self.options, new_instance)?;

        let mut at_risk = self.at_risk(&recovery, layout);
        let mut created = vec![coordinator.row.clone()];
        let mut emptied = BTreeMap::new();
        for (shard, absent) in without_replica {
            if archive.follow.is_some() {
                return Err(ClusterRecoveryError::SecondSite { shard });
            }

            let Self { inventory, random, .. } = self;
            let content = EmptyContent::place(shard, rows, &created, inventory, survivors, random)?;
            created.extend_from_slice(&content.replicas);
            emptied.insert(shard, content);

            let archive = self.archive_lead(shard, &[], recovery.fence().parent);
            at_risk.insert(shard, ContentRisk { absent, survivor: Survivor::None, archive });
        }

        let plan = ForcedRecoveryPlan {
            name: rows.name.clone(),
            generation: recovery.fence().generation,
            survivors: survivors.clone(),
            coordinator: coordinator.row.clone(),
            at_risk: at_risk.clone(),
            empty_replicas: created.iter().filter(|row| row.shard != CATALOG).cloned().collect(),
            archive,
            archive_failure: self.archived.clone().and_then(Result::err),
            is_key_value: !rows.has_embedders_program(),
            may_have_moved_rows: emptied.keys().any(|shard| self.may_have_moved_rows(*shard, rows)),
        };

        let hosts = rows.hosts.keys().cloned().collect();
        let began_at = self.unix_seconds.saturating_mul(1_000_000);
        let attempt = Attempt { recovery, coordinator, hosts, at_risk, emptied, began_at };
        self.check_plan(Box::new(attempt), Box::new(plan), created)
    }

    /// Plans the forced recovery for the contents that have a replica left, and returns the others
    /// too.
    fn plan_surviving_contents(
        &mut self,
        layout: &CatalogBackup,
    ) -> Result<(ForcedRecovery, BTreeMap<ShardId, Absences>), ClusterRecoveryError> {
        let replicas_of =
            |shard| layout.rows.instances.values().filter(move |row| row.shard == shard);
        let mut request = ForcedRecoveryRequest {
            lost: self.options.lost.clone(),
            excluded: self.excluded_instances(&layout.rows)?,
        };
        let mut survey = self.inventory.survey(layout);
        let nonce = self.random.u32(..);

        let absence_of = |row: &Instance| {
            let reason = "an earlier forced recovery has given its log up".to_owned();
            let is_lost = self.options.lost.contains(&row.host);
            (
                row.host.clone(),
                if is_lost { Absence::HostLost } else { Absence::Unreadable { reason } },
            )
        };

        // If a forced recovery has ended before a content began empty, its repetition shows the
        // same plan.
        let mut without_replica = BTreeMap::new();
        for shard in self.inventory.uninitialized_shards(layout) {
            if layout.rows.emptied_shards.contains_key(&shard)
                || replicas_of(shard).all(|row| request.lost.contains(&row.host))
            {
                request.excluded.extend(replicas_of(shard).map(|row| row.instance));
                without_replica.insert(shard, replicas_of(shard).map(absence_of).collect());
            }
        }

        loop {
            match ForcedRecovery::plan(
                request.clone(),
                &survey,
                self.unix_seconds,
                nonce,
                self.rules,
            ) {
                Err(ForcedRecoveryError::NoReplica { shard, absent, .. }) => {
                    // Files that turn up before the fence must not get the new generation's id.
                    request.excluded.extend(replicas_of(shard).map(|row| row.instance));
                    survey.replicas.retain(|place| place.shard != shard);
                    without_replica.insert(shard, absent);
                }
                planned => return Ok((planned?, without_replica)),
            }
        }
    }

    /// Has the next host check its new directories, or else shows a plan that the options allow.
    // ORDER: these refusals come before the fence, which stops the survivors.
    fn check_plan(
        &mut self,
        attempt: Box<Attempt>,
        plan: Box<ForcedRecoveryPlan>,
        mut unchecked: Vec<Instance>,
    ) -> Step {
        if let Some(host) = unchecked.first().and_then(|row| self.inventory.reached_at(&row.host)) {
            let own = unchecked.extract_if(.., |row| row.host == host.name);
            let dirs =
                own.map(|row| NewDataDir { instance: row.instance, path: row.data_dir }).collect();
            self.phase = Phase::Checking { attempt, plan, unchecked };
            return Ok(self.ask(vec![host], AgentRequest::CheckNewDirs { dirs }));
        }

        if (plan.has_stale_content() && !self.options.accepts_data_loss)
            || !plan.emptied().is_subset(&self.options.may_begin_empty)
        {
            return Err(ClusterRecoveryError::NeedsConsent(plan));
        }

        self.phase = Phase::Confirming(attempt);
        Ok(ForcedRecoveryAction::Confirm(plan))
    }

    fn excluded_instances(
        &self,
        rows: &CatalogState,
    ) -> Result<BTreeSet<InstanceId>, ClusterRecoveryError> {
        let instance_of = |&dbid| match rows.instances.get(&dbid) {
            Some(row) if row.shard != CATALOG => Ok(row.instance),
            _ => Err(ClusterRecoveryError::NotAReplica { dbid }),
        };
        self.options.excluded.iter().map(instance_of).collect()
    }

    fn at_risk(
        &self,
        recovery: &ForcedRecovery,
        layout: &CatalogBackup,
    ) -> BTreeMap<ShardId, ContentRisk> {
        let rows = &layout.rows;
        let mut absent: BTreeMap<_, _> =
            recovery.absent().iter().map(|(place, absence)| (place.instance, absence)).collect();

        // The backup may be a moment older than the first commit of a content.
        let uninitialized = self.inventory.uninitialized_shards(layout);
        for row in rows.instances.values().filter(|row| uninitialized.contains(&row.shard)) {
            if self.options.lost.contains(&row.host) {
                absent.insert(row.instance, &Absence::HostLost);
            }
        }

        let mut absences: BTreeMap<_, Absences> = BTreeMap::new();
        let mut candidates: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (&dbid, row) in &rows.instances {
            let absence = absent.get(&row.instance).copied();
            if let Some(absence) = absence {
                absences.entry(row.shard).or_default().push((row.label(dbid), absence.clone()));
            }

            if matches!(absence, None | Some(Absence::Incomplete | Absence::OtherGeneration))
                && !uninitialized.contains(&row.shard)
                && let Some(control) = self.inventory.control(row)
            {
                let candidate = Candidate { dbid, control, is_intact: absence.is_none() };
                candidates.entry(row.shard).or_default().push(candidate);
            }
        }

        let parent = recovery.fence().parent;
        let assess = |(shard, absent)| {
            let candidates = candidates.remove(&shard).unwrap_or_default();
            let recorded = rows.in_sync_sets.get(&shard).filter(|_| rows.cluster == Some(parent));
            let survivor = Survivor::of(&candidates, recorded);
            let archive = self.archive_lead(shard, &candidates, parent);
            (shard, ContentRisk { absent, survivor, archive })
        };
        absences.into_iter().map(assess).collect()
    }

    fn archive_lead(
        &self,
        shard: ShardId,
        candidates: &[Candidate<'_>],
        parent: ClusterId,
    ) -> ArchiveLead {
        let archived = match &self.archived {
            Some(Ok(contents)) => contents.get(&shard),
            Some(Err(_)) => return ArchiveLead::Unknown,
            None => None,
        };
        archived.map_or(ArchiveLead::NotArchived, |it| ArchiveLead::of(*it, candidates, parent))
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

    fn fence(&mut self, attempt: Box<Attempt>) -> ForcedRecoveryAction {
        let survivors = attempt.recovery.survivors().iter();
        let hosts = survivors.filter_map(|name| self.inventory.reached_at(name)).collect();
        let request = AgentRequest::Fence(attempt.recovery.fence().clone());

        self.phase = Phase::Fencing(attempt);
        self.ask(hosts, request)
    }

    fn choose(&mut self, mut attempt: Box<Attempt>) -> Step {
        // The old coordinator may have recorded more since the plan.
        let layout = self.inventory.layout()?;
        if let Some(host) = layout.rows.hosts.keys().find(|host| !attempt.hosts.contains(*host)) {
            let reason = "it was added to the cluster after the plan".to_owned();
            return Err(ClusterRecoveryError::Interrupted { host: host.clone(), reason });
        }

        for (shard, risk) in self.at_risk(&attempt.recovery, &layout) {
            if !attempt.at_risk.contains_key(&shard) {
                return Err(ClusterRecoveryError::UnplannedContent { shard });
            }

            // The fence itself makes replicas leave their sets, which is no news.
            if let Survivor::OutOfSync { since: Some(since) } = risk.survivor
                && since < attempt.began_at
                && !self.options.accepts_data_loss
                && !attempt.emptied.contains_key(&shard)
            {
                return Err(ClusterRecoveryError::UnplannedLoss { shard });
            }
        }

        let mut fenced = self.inventory.survey(&layout);
        fenced.replicas.retain(|place| !attempt.emptied.contains_key(&place.shard));
        match attempt.recovery.choose(&fenced)? {
            Progress::FenceAgain => Ok(self.fence(attempt)),
            Progress::Chosen(choices) => {
                let actions = self.creation(&attempt, layout.rows, &choices)?;
                Ok(self.create(actions))
            }
        }
    }

    fn create(&mut self, mut actions: Vec<ForcedRecoveryAction>) -> ForcedRecoveryAction {
        let next = actions.pop().unwrap_or_else(|| unreachable!("the last action has no answer"));
        if let ForcedRecoveryAction::AskAgents { hosts, .. } = &next {
            self.asked.clone_from(hosts);
        }
        self.phase = Phase::Creating(actions);
        next
    }

    /// Returns the actions that create the coordinator, its vote and its catalog, the last one
    /// first. The first one starts the generation.
    fn creation(
        &mut self,
        attempt: &Attempt,
        layout: CatalogState,
        choices: &BTreeMap<ShardId, Choice>,
    ) -> Result<Vec<ForcedRecoveryAction>, ClusterRecoveryError> {
        let Attempt { recovery, coordinator, .. } = attempt;
        let cluster = recovery.fence().generation;
        let known_epochs = choices.values().map(|choice| choice.log.coordinator_epoch);
        let epoch = known_epochs.fold(self.inventory.coordinator_epoch(), u64::max);
        let catalog =
            recovered_catalog(layout, &self.inventory, attempt, choices, epoch, &mut self.random)?;

        let voter =
            catalog.hosts.get(&coordinator.row.host).map(|host| host.agent_addresses.clone());
        let voters = vec![voter.unwrap_or_default()];
        let first = RegisterValue {
            config: ShardConfig {
                epoch: Epoch { number: epoch, nonce: 0 },
                ..first_config(coordinator.row.instance, coordinator.row.addresses.clone())
            },
            voters: VoterList::new(voters.clone()),
        };
        let vote = Acceptor::create(cluster, VoterId(0), first)?.encode()?;

        let orders = AgentRequest::SetDesiredStates {
            number: 1,
            cluster,
            coordinator_epoch: 0,
            specs: [(coordinator.dbid, self.coordinator_spec(&catalog, &coordinator.row, voters))]
                .into(),
            catalog_backup: Some(
                CatalogBackup::from_state(&catalog, coordinator.row.instance).encode()?,
            ),
        };

        let rows = catalog.instances.iter();
        let diverged_replicas =
            rows.filter(|(_, row)| recovery.diverged_replicas().contains(&row.instance));
        let diverged_replicas = diverged_replicas.map(|(dbid, _)| *dbid).collect();

        let hosts: Vec<_> = self.inventory.reached_at(&coordinator.row.host).into_iter().collect();
        let ask = |request| ForcedRecoveryAction::AskAgents { hosts: hosts.clone(), request };
        let restore = ForcedRecoveryAction::Restore {
            request: Request::Restore { body: encode_within(catalog.clone())? },
            outcome: Box::new(ForcedRecoveryOutcome { catalog, diverged_replicas }),
        };
        Ok(vec![restore, ask(AgentRequest::CreateVoter { body: vote }), ask(orders)])
    }

    fn coordinator_spec(
        &mut self,
        catalog: &CatalogState,
        row: &Instance,
        voters: Vec<Vec<String>>,
    ) -> InstanceSpec {
        let settings =
            catalog.settings.iter().filter(|(name, _)| is_process_setting(CATALOG, name));
        InstanceSpec {
            shard: CATALOG,
            instance: row.instance,
            log: LogId(self.random.u128(..)),
            segment_bytes: MIN_SEGMENT_BYTES,
            addresses: row.addresses.clone(),
            data_dir: row.data_dir.clone(),
            desired_state: row.desired_state,
            run: row.run,
            coordinators: row.addresses.clone(),
            voters,
            source: Vec::new(),
            max_rate_bytes: None,
            settings: settings.map(|(name, value)| (name.clone(), *value)).collect(),
            program: Vec::new(),
        }
    }
}
