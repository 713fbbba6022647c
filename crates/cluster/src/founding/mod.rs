//! The founding of a cluster's next generation, as a step function (S11).
//!
//! It asks every agent what it holds, shows a plan, seals the survivors, and creates a coordinator
//! with a vote and a catalog, much as `init` does. [`outrigger_replica::generation`] decides who
//! survives and which logs go on. A command or the simulator only carries the requests.
//!
//! After any error the founding is over. Another one may begin at any time, and continues from
//! whatever the hosts have recorded.

mod catalog;
mod error;
mod inventory;

use std::collections::{BTreeMap, BTreeSet};

use outrigger_net::ShardConfig;
use outrigger_net::rpc::Encoding;
use outrigger_replica::generation::{Absence, Choice, Founding, FoundingRequest, Progress};
use outrigger_replica::voters::{Acceptor, RegisterValue, VoterId, VoterList};
use outrigger_replica::{Rules, first_config};
use outrigger_wal::format::MIN_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, Epoch, InstanceId, LogId, ShardId};

use self::catalog::{Seat, choose_seat, founded_catalog};
pub use self::error::ClusterFoundingError;
use self::inventory::Inventory;
use crate::admin::Request;
use crate::agent::{AgentRequest, AgentResponse, InstanceSpec};
use crate::catalog::tables::{Dbid, Host, Instance};
use crate::catalog::{CatalogBackup, CatalogState, encode_within};
use crate::config::settings::is_process_setting;
use crate::placement::CATALOG;

/// What an administrator asks for.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct FoundingOptions {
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
}

/// What a founding will do. Nothing has changed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundingPlan {
    /// The name of the cluster.
    pub name: String,
    pub generation: ClusterId,
    pub survivors: BTreeSet<String>,
    /// The row of the new coordinator.
    pub coordinator: Instance,
    /// The contents that may lose commits, each with the replicas that cannot vouch for theirs.
    pub at_risk: BTreeMap<ShardId, Vec<(String, Absence)>>,
}

/// The state with which a generation begins.
#[derive(Clone, PartialEq, Debug)]
pub struct FoundingOutcome {
    /// Its first catalog.
    pub catalog: CatalogState,
    /// The replicas that stay out because they have commits which the chosen logs lack.
    pub dissenters: Vec<Dbid>,
}

/// What the driver of a founding has to do next.
#[derive(Clone, PartialEq, Debug)]
pub enum FoundingAction {
    /// Send a request to the agents of these hosts, at once. A host whose name is one of its
    /// addresses stands for whichever agent answers there. [`FoundingInput::Answers`] follows.
    AskAgents { hosts: Vec<Host>, request: AgentRequest },
    /// Show the plan. [`FoundingInput::Confirmed`] follows if the administrator agrees.
    Confirm(Box<FoundingPlan>),
    /// Send a request to the new coordinator as soon as it serves. That is the last step.
    Restore { request: Request, outcome: Box<FoundingOutcome> },
}

/// The result of the last [`FoundingAction`].
#[derive(Clone, PartialEq, Debug)]
pub enum FoundingInput {
    /// The answer of each agent in the order of the hosts, or why there is none.
    Answers(Vec<Result<AgentResponse, String>>),
    Confirmed,
}

#[derive(Debug)]
enum Phase {
    Surveying,
    Confirming(Box<Attempt>),
    Sealing(Box<Attempt>),
    /// The coordinator's host is asked. These actions follow, the last one first.
    Creating(Vec<FoundingAction>),
    Ended,
}

/// A founding that has a plan.
#[derive(Debug)]
struct Attempt {
    founding: Founding,
    seat: Seat,
    /// The hosts of the layout that the plan was made from.
    hosts: BTreeSet<String>,
    /// The contents whose risk the plan has shown.
    at_risk: BTreeSet<ShardId>,
}

/// One attempt to found the next generation of a cluster. See the module documentation.
#[derive(Debug)]
pub struct ClusterFounding {
    options: FoundingOptions,
    unix_seconds: u64,
    random: fastrand::Rng,
    rules: Rules,
    inventory: Inventory,
    /// The hosts whose answers are awaited.
    asked: Vec<Host>,
    phase: Phase,
}

type Step = Result<FoundingAction, ClusterFoundingError>;

impl ClusterFounding {
    /// Begins a founding, and returns its first action. `seed` must be random.
    #[must_use]
    pub fn begin(
        options: FoundingOptions,
        unix_seconds: u64,
        seed: u64,
        rules: Rules,
    ) -> (Self, FoundingAction) {
        let agents = options.agents.clone();
        let mut founding = Self {
            inventory: Inventory::new(options.lost.clone()),
            options,
            unix_seconds,
            random: fastrand::Rng::with_seed(seed),
            rules,
            asked: Vec::new(),
            phase: Phase::Surveying,
        };
        let action = founding.ask(agents, AgentRequest::Inspect);
        (founding, action)
    }

    /// Takes the result of the last action, and returns the next one.
    ///
    /// # Errors
    /// The founding has ended. Once it was confirmed, the survivors may be sealed, and run nothing
    /// until another founding succeeds.
    ///
    /// # Panics
    /// The input is not the one that the last action calls for.
    pub fn step(&mut self, input: FoundingInput) -> Step {
        match (std::mem::replace(&mut self.phase, Phase::Ended), input) {
            (Phase::Surveying, FoundingInput::Answers(answers)) => {
                self.inventory.add_survey(std::mem::take(&mut self.asked), answers)?;
                self.survey_or_plan()
            }
            (Phase::Confirming(attempt), FoundingInput::Confirmed) => Ok(self.seal(attempt)),
            (Phase::Sealing(attempt), FoundingInput::Answers(answers)) => {
                let answers = self.check_answers(answers)?;
                self.inventory.add_sealed(answers);
                self.choose(attempt)
            }
            (Phase::Creating(next), FoundingInput::Answers(answers)) => {
                self.check_answers(answers)?;
                Ok(self.create(next))
            }
            (phase, input) => panic!("{input:?} does not belong to {phase:?}"),
        }
    }

    fn ask(&mut self, hosts: Vec<Host>, request: AgentRequest) -> FoundingAction {
        self.asked.clone_from(&hosts);
        FoundingAction::AskAgents { hosts, request }
    }

    /// Returns the answers if every agent has done what it was asked for.
    fn check_answers(
        &mut self,
        answers: Vec<Result<AgentResponse, String>>,
    ) -> Result<Vec<AgentResponse>, ClusterFoundingError> {
        let check = |(Host { name: host, .. }, answer)| match answer {
            Ok(AgentResponse::Denied(denial)) => {
                Err(ClusterFoundingError::Interrupted { host, reason: denial.text })
            }
            Ok(response) => Ok(response),
            Err(reason) => Err(ClusterFoundingError::Interrupted { host, reason }),
        };
        std::mem::take(&mut self.asked).into_iter().zip(answers).map(check).collect()
    }

    /// Asks the hosts that the newest layout adds, or else makes the plan.
    fn survey_or_plan(&mut self) -> Step {
        let layout = self.inventory.layout()?;
        let further = self.inventory.unasked(&layout.rows);
        if !further.is_empty() {
            self.phase = Phase::Surveying;
            return Ok(self.ask(further, AgentRequest::Inspect));
        }

        let rows = &layout.rows;
        let request = FoundingRequest {
            lost: self.options.lost.clone(),
            excluded: self.excluded_instances(rows)?,
        };
        let survey = self.inventory.survey(&layout);
        let nonce = self.random.u32(..);
        let founding = Founding::plan(request, &survey, self.unix_seconds, nonce, self.rules)?;

        // This has to be refused before the seal, which stops the survivors.
        for shard in self.inventory.unborn_shards(&layout) {
            let mut replicas = rows.instances.values().filter(|row| row.shard == shard);
            if !replicas.any(|row| founding.survivors().contains(&row.host)) {
                return Err(ClusterFoundingError::NoPlace { shard });
            }
        }

        let new_instance = InstanceId(self.random.u128(..));
        let seat = choose_seat(&layout, founding.survivors(), &self.options, new_instance)?;
        let plan = FoundingPlan {
            name: rows.name.clone(),
            generation: founding.seal().generation,
            survivors: founding.survivors().clone(),
            coordinator: seat.row.clone(),
            at_risk: self.at_risk(&founding, &layout),
        };

        let at_risk = plan.at_risk.keys().copied().collect();
        let hosts = rows.hosts.keys().cloned().collect();
        self.phase = Phase::Confirming(Box::new(Attempt { founding, seat, hosts, at_risk }));
        Ok(FoundingAction::Confirm(Box::new(plan)))
    }

    fn excluded_instances(
        &self,
        rows: &CatalogState,
    ) -> Result<BTreeSet<InstanceId>, ClusterFoundingError> {
        let instance_of = |&dbid| match rows.instances.get(&dbid) {
            Some(row) if row.shard != CATALOG => Ok(row.instance),
            _ => Err(ClusterFoundingError::NotAReplica { dbid }),
        };
        self.options.excluded.iter().map(instance_of).collect()
    }

    fn at_risk(
        &self,
        founding: &Founding,
        layout: &CatalogBackup,
    ) -> BTreeMap<ShardId, Vec<(String, Absence)>> {
        let rows = &layout.rows;
        let mut absent: BTreeMap<_, _> =
            founding.absent().iter().map(|(place, absence)| (place.instance, absence)).collect();

        // The backup may be a moment older than the first commit of a content.
        let unborn = self.inventory.unborn_shards(layout);
        for row in rows.instances.values().filter(|row| unborn.contains(&row.shard)) {
            if self.options.lost.contains(&row.host) {
                absent.insert(row.instance, &Absence::HostLost);
            }
        }

        let mut at_risk: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (dbid, row) in &rows.instances {
            if let Some(&absence) = absent.get(&row.instance) {
                at_risk.entry(row.shard).or_default().push((row.label(*dbid), absence.clone()));
            }
        }
        at_risk
    }

    fn seal(&mut self, attempt: Box<Attempt>) -> FoundingAction {
        let survivors = attempt.founding.survivors().iter();
        let hosts = survivors.filter_map(|name| self.inventory.reached_at(name)).collect();
        let request = AgentRequest::Seal(attempt.founding.seal().clone());

        self.phase = Phase::Sealing(attempt);
        self.ask(hosts, request)
    }

    fn choose(&mut self, mut attempt: Box<Attempt>) -> Step {
        // The old coordinator may have recorded more since the plan.
        let layout = self.inventory.layout()?;
        if let Some(host) = layout.rows.hosts.keys().find(|host| !attempt.hosts.contains(*host)) {
            let reason = "it was added to the cluster after the plan".to_owned();
            return Err(ClusterFoundingError::Interrupted { host: host.clone(), reason });
        }

        let mut at_risk = self.at_risk(&attempt.founding, &layout).into_keys();
        if let Some(shard) = at_risk.find(|shard| !attempt.at_risk.contains(shard)) {
            return Err(ClusterFoundingError::UnplannedContent { shard });
        }

        match attempt.founding.choose(&self.inventory.survey(&layout))? {
            Progress::SealAgain => Ok(self.seal(attempt)),
            Progress::Chosen(choices) => {
                let actions = self.creation(&attempt, layout.rows, &choices)?;
                Ok(self.create(actions))
            }
        }
    }

    fn create(&mut self, mut actions: Vec<FoundingAction>) -> FoundingAction {
        let next = actions.pop().unwrap_or_else(|| unreachable!("the last action has no answer"));
        if let FoundingAction::AskAgents { hosts, .. } = &next {
            self.asked.clone_from(hosts);
        }
        self.phase = Phase::Creating(actions);
        next
    }

    /// Returns the actions that create the coordinator, its vote and its catalog, the last one
    /// first. The first one founds the generation.
    fn creation(
        &mut self,
        attempt: &Attempt,
        layout: CatalogState,
        choices: &BTreeMap<ShardId, Choice>,
    ) -> Result<Vec<FoundingAction>, ClusterFoundingError> {
        let Attempt { founding, seat, .. } = attempt;
        let cluster = founding.seal().generation;
        let known_epochs = choices.values().map(|choice| choice.log.coordinator_epoch);
        let epoch = known_epochs.fold(self.inventory.coordinator_epoch(), u64::max);
        let catalog =
            founded_catalog(layout, &self.inventory, attempt, choices, epoch, &mut self.random)?;

        let voter = catalog.hosts.get(&seat.row.host).map(|host| host.agent_addresses.clone());
        let voters = vec![voter.unwrap_or_default()];
        let first = RegisterValue {
            config: ShardConfig {
                epoch: Epoch { number: epoch, nonce: 0 },
                ..first_config(seat.row.instance, seat.row.addresses.clone())
            },
            voters: VoterList::new(voters.clone()),
        };
        let vote = Acceptor::create(cluster, VoterId(0), first)?.encode()?;

        let orders = AgentRequest::SetDesiredStates {
            number: 1,
            cluster,
            coordinator_epoch: 0,
            specs: vec![(seat.dbid, self.coordinator_spec(&catalog, &seat.row, voters))],
            catalog_backup: CatalogBackup::from_state(&catalog, seat.row.instance).encode()?,
        };

        let rows = catalog.instances.iter();
        let dissenters = rows.filter(|(_, row)| founding.dissenters().contains(&row.instance));
        let dissenters = dissenters.map(|(dbid, _)| *dbid).collect();

        let hosts: Vec<_> = self.inventory.reached_at(&seat.row.host).into_iter().collect();
        let ask = |request| FoundingAction::AskAgents { hosts: hosts.clone(), request };
        let restore = FoundingAction::Restore {
            request: Request::Restore { body: encode_within(catalog.clone())? },
            outcome: Box::new(FoundingOutcome { catalog, dissenters }),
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
            max_rate_bytes: 0,
            settings: settings.map(|(name, value)| (name.clone(), *value)).collect(),
            program: Vec::new(),
        }
    }
}
