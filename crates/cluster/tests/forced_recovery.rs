//! Tests of the forced recovery of a cluster: its plan, its refusals, and its first catalog.
//!
//! The coordinator is on h1 and its standby on h2. Content 0 is on h1 and h2, content 1 on h2 and h3.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use outrigger_archive::internals::{Layout, RowMap};
use outrigger_archive::{Location, Time};
use outrigger_cluster::internals::admin::{OperationId, Request};
use outrigger_cluster::internals::placement::{MAX_INSTANCES, Role};
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, ArchiveLead, ArchiveSettings, ArchivedContent, CATALOG,
    CatalogBackup, CatalogError, CatalogState, Change, ClusterRecovery, ClusterRecoveryError,
    ClusterRunState, ControlState, DataDirState, Dbid, DesiredState, ForcedRecoveryAction,
    ForcedRecoveryInput, ForcedRecoveryOptions, ForcedRecoveryOutcome, ForcedRecoveryPlan, Host,
    InSyncSet, Instance, InstanceInventory, InstanceSpec, MoveProgress, PartitionMap, ProcessState,
    ShardEntry, StoredCatalogBackup, Survivor,
};
use outrigger_net::internals::rpc::{Codec, Encoding};
use outrigger_net::{ConfigVersion, History, ShardConfig};
use outrigger_replica::internals::generation::{
    Fence, FencedLog, ForcedRecoveryError, GenerationState, Unavailable,
};
use outrigger_replica::internals::{Rules, first_config};
use outrigger_replica::{Identity, Register};
use outrigger_wal::{ClusterId, DurableMark, Epoch, EpochEntry, InstanceId, LogId, Lsn, ShardId};

const CLUSTER: ClusterId = ClusterId(7);
/// The dbid, the content and the host of each instance.
const INSTANCES: [(u16, i32, u8); 6] =
    [(1, -1, 1), (2, 0, 1), (3, 1, 2), (4, 0, 2), (5, 1, 3), (6, -1, 2)];

struct Replica {
    label: ClusterId,
    history: History,
}

/// The agents that answer, as far as a forced recovery sees them.
struct Agents {
    rows: CatalogState,
    /// The encoded rows, once an agent was asked.
    backup: Option<Bytes>,
    generation_states: BTreeMap<String, GenerationState>,
    /// An instance without an entry has an empty directory.
    replicas: BTreeMap<u16, Replica>,
    /// The replicas whose files are completed while the plan is shown.
    late: BTreeMap<u16, Replica>,
    /// The checkpoint of the standby.
    checkpoint: Option<CatalogState>,
    /// The checkpoint that the standby writes when the fence stops it.
    late_checkpoint: Option<CatalogState>,
    archived: Result<BTreeMap<ShardId, ArchivedContent>, Unavailable>,
    /// The configurations in the control files.
    configs: BTreeMap<u16, ShardConfig>,
}

struct Recovered {
    plan: ForcedRecoveryPlan,
    outcome: ForcedRecoveryOutcome,
    body: Bytes,
}

/// Returns a log whose epochs have these numbers and starts.
fn log(epochs: &[(u64, u64)], end: u64, commit: u64) -> History {
    let entry = |&(number, start): &(u64, u64)| EpochEntry {
        epoch: Epoch { number, nonce: 1 },
        start: Lsn(start),
        instance: InstanceId(2),
    };
    let epochs = epochs.iter().map(entry).collect();
    History { epochs, end: Lsn(end), commit: Lsn(commit), ..History::default() }
}

fn rows() -> CatalogState {
    let mut state = CatalogState {
        cluster: Some(CLUSTER),
        run_state: ClusterRunState::Running,
        ..CatalogState::default()
    };

    for (dbid, shard, host) in INSTANCES {
        let name = format!("h{host}");
        let addresses = vec![format!("10.0.0.{host}")];
        let agent_addresses = vec![format!("10.0.0.{host}:6900")];
        let port = if shard < 0 { 5432 } else { 6000 + dbid };
        let row = Instance {
            shard: ShardId(shard),
            instance: InstanceId(dbid.into()),
            preferred_role: if dbid <= 3 { Role::Primary } else { Role::Mirror },
            host: name.clone(),
            addresses: vec![format!("10.0.0.{host}:{port}")],
            data_dir: format!("/data/{name}/{dbid}"),
            desired_state: DesiredState::Up,
            run: 3,
            max_rate_bytes: None,
            may_be_rebuilding: false,
        };
        state.instances.insert(Dbid(dbid), row);
        state
            .hosts
            .insert(name.clone(), Host { name, addresses, agent_addresses, ..Host::default() });
    }

    for (shard, primary) in [(ShardId(0), InstanceId(2)), (ShardId(1), InstanceId(3))] {
        let epoch = Epoch { number: 1, nonce: 1 };
        let config = ShardConfig { epoch, ..first_config(primary, Vec::new()) };
        let register = Register::from_parts(Some(config), BTreeMap::new());
        state.shards.insert(shard, ShardEntry { log: LogId(1), segment_bytes: 1 << 20, register });
    }

    let shards = [ShardId(0), ShardId(1)].into_iter().collect();
    let map = PartitionMap { version: 1, shards, moves: None, value: Bytes::from_static(b"map") };
    state.partition_map = Some(Arc::new(map));
    state.settings.insert("switchover_timeout".to_owned(), 777);
    state
}

/// Returns the rows after an expansion by content 2, which is to be created on h1 and h3.
fn expanded_rows() -> CatalogState {
    let mut state = rows();
    state.revision += 1;

    for (dbid, model) in [(7, 2), (8, 5)] {
        let row = Instance {
            shard: ShardId(2),
            instance: InstanceId(dbid.into()),
            addresses: vec![format!("10.0.0.9:{}", 6000 + dbid)],
            data_dir: format!("/data/{dbid}"),
            desired_state: DesiredState::New,
            ..state.instances[&Dbid(model)].clone()
        };
        state.instances.insert(Dbid(dbid), row);
    }
    state
}

fn without(lost: &[&str]) -> ForcedRecoveryOptions {
    let lost = lost.iter().map(|host| (*host).to_owned()).collect();
    ForcedRecoveryOptions::default().with_lost(lost)
}

/// Returns the rows after these members of content 0 were recorded, at the time 77.
fn rows_with_members(members: &[u16]) -> CatalogState {
    let members = members.iter().copied().map(Dbid).collect();
    let set = InSyncSet { members, version: ConfigVersion(5), since: 77 };
    CatalogState { in_sync_sets: [(ShardId(0), set)].into(), revision: 1, ..rows() }
}

impl Agents {
    /// Returns a cluster whose logs are all equal.
    fn answering(hosts: &[&str]) -> Self {
        let replica = || Replica { label: CLUSTER, history: log(&[(1, 0)], 100, 100) };
        Self {
            rows: rows(),
            backup: None,
            generation_states: hosts
                .iter()
                .map(|it| ((*it).to_owned(), GenerationState::new(CLUSTER)))
                .collect(),
            replicas: (2..=6).map(|dbid| (dbid, replica())).collect(),
            late: BTreeMap::new(),
            checkpoint: None,
            late_checkpoint: None,
            archived: Err(Unavailable::new("no answer")),
            configs: BTreeMap::new(),
        }
    }

    fn set_log(&mut self, dbid: u16, history: History) {
        self.replicas.get_mut(&dbid).unwrap().history = history;
    }

    fn recover(&mut self, lost: &[&str]) -> Result<Recovered, ClusterRecoveryError> {
        self.recover_with(without(lost))
    }

    /// Returns the plan of a forced recovery that is refused before it has fenced anything.
    fn refused_plan(&mut self, options: ForcedRecoveryOptions) -> ForcedRecoveryPlan {
        let refusal = self.recover_with(options).err();
        let Some(ClusterRecoveryError::NeedsConsent(plan)) = refusal else { panic!("{refusal:?}") };
        assert!(self.generation_states.values().all(GenerationState::is_active));
        *plan
    }

    /// Lets these hosts work in a generation, with its first catalog as their backup.
    fn enter(&mut self, recovered: Recovered, hosts: &[&str]) {
        let generation_state = GenerationState::new(recovered.plan.generation);
        self.generation_states =
            hosts.iter().map(|it| ((*it).to_owned(), generation_state.clone())).collect();
        self.rows = recovered.outcome.catalog;
        self.backup = None;
    }

    fn recover_with(
        &mut self,
        mut options: ForcedRecoveryOptions,
    ) -> Result<Recovered, ClusterRecoveryError> {
        options.agents = self.rows.hosts.values().cloned().collect();
        let (mut recovery, mut action) = ClusterRecovery::begin(options, 1_000, 1, Rules::all());

        let mut confirmed = None;
        loop {
            let input = match action {
                ForcedRecoveryAction::AskAgents { hosts, request } => {
                    let only_reads = matches!(
                        request,
                        AgentRequest::Inspect | AgentRequest::CheckNewDirs { .. }
                    );
                    assert!(only_reads || confirmed.is_some(), "{request:?}");
                    let answers = hosts.iter().map(|host| self.answer(&host.name, &request));
                    ForcedRecoveryInput::Answers(answers.collect())
                }
                ForcedRecoveryAction::ReadArchive(_) => {
                    ForcedRecoveryInput::Archive(self.archived.clone())
                }
                ForcedRecoveryAction::Confirm(plan) => {
                    assert_eq!(confirmed.replace(*plan), None, "the plan asks once");
                    self.replicas.append(&mut self.late);
                    self.checkpoint = self.late_checkpoint.take().or(self.checkpoint.take());
                    ForcedRecoveryInput::Confirmed
                }
                ForcedRecoveryAction::Restore { request: Request::Restore { body }, outcome } => {
                    return Ok(Recovered { plan: confirmed.unwrap(), outcome: *outcome, body });
                }
                other => panic!("{other:?}"),
            };
            action = recovery.step(input)?;
        }
    }

    fn answer(&mut self, host: &str, request: &AgentRequest) -> Result<AgentResponse, Unavailable> {
        let generation_state =
            self.generation_states.get_mut(host).ok_or_else(|| Unavailable::new("it is off"))?;
        match request {
            AgentRequest::Inspect => {}
            AgentRequest::CheckNewDirs { dirs } if dirs.iter().any(|dir| dir.path == "/used") => {
                return Ok(AgentResponse::Denied("/used is not empty".to_owned().into()));
            }
            AgentRequest::Fence(fence) => {
                generation_state.fence(fence.clone(), Rules::all()).unwrap()
            }
            _ => return Ok(AgentResponse::Accepted { number: Some(1) }),
        }

        let generation_state = generation_state.clone();
        let own = self.rows.instances.clone().into_iter().filter(|(_, row)| row.host == host);
        let instances =
            own.map(|(dbid, row)| self.inventory(dbid, &row, &generation_state)).collect();
        let backup = || CatalogBackup::from_state(&self.rows, InstanceId(1)).encode().unwrap();
        let body = self.backup.get_or_insert_with(backup).clone();
        Ok(AgentResponse::Inventory {
            awaits_generation_check: false,
            generation_state,
            host: Some(host.to_owned()),
            coordinator_epoch: 5,
            catalog_backup: Some(StoredCatalogBackup { coordinator_epoch: 5, number: 1, body }),
            instances,
        })
    }

    fn inventory(
        &mut self,
        dbid: Dbid,
        row: &Instance,
        generation_state: &GenerationState,
    ) -> InstanceInventory {
        let spec = InstanceSpec {
            shard: row.shard,
            instance: row.instance,
            log: LogId(fastrand::Rng::with_seed(row.shard.0.unsigned_abs().into()).u128(..)),
            segment_bytes: 1 << 20,
            addresses: row.addresses.clone(),
            data_dir: row.data_dir.clone(),
            desired_state: row.desired_state,
            run: row.run,
            coordinators: Vec::new(),
            voters: Vec::new(),
            source: Vec::new(),
            max_rate_bytes: None,
            settings: BTreeMap::new(),
            program: None,
        };

        let checkpoint = self.checkpoint.as_ref().filter(|_| row.shard == CATALOG);
        let image = checkpoint
            .map(|state| Codec { version: 1 }.encode_compressed(&(state, Lsn::ZERO)).unwrap());

        let data = self.replicas.get_mut(&dbid.0).map_or(DataDirState::Empty, |replica| {
            replica.label = generation_state.fenced_label(row.instance, replica.label);
            let is_fenced =
                generation_state.last_fence().is_some_and(|it| it.generation == replica.label);
            let history = replica.history.clone();
            let log = FencedLog { epoch: history.rank().epoch, history, ..FencedLog::default() };
            let InstanceSpec { shard, instance, log: log_id, segment_bytes, .. } = spec;

            DataDirState::Replica(Box::new(ControlState {
                identity: Identity {
                    cluster: replica.label,
                    shard,
                    instance,
                    log: log_id,
                    segment_bytes,
                },
                epoch: Epoch::NONE,
                coordinator_epoch: 5,
                is_lost: replica.history.is_lost,
                log: is_fenced.then_some(log),
                catalog_checkpoint: image,
                config: self.configs.get(&dbid.0).cloned(),
                end: Some(replica.history.rank()),
                last_upload: None,
            }))
        });
        InstanceInventory { dbid, spec, process: ProcessState::Stopped, data }
    }
}

impl Recovered {
    fn config(&self, shard: i32) -> &ShardConfig {
        self.outcome.catalog.shards[&ShardId(shard)].register.config().unwrap()
    }

    fn row(&self, dbid: u16) -> &Instance {
        &self.outcome.catalog.instances[&Dbid(dbid)]
    }

    fn at_risk(&self) -> Vec<i32> {
        self.plan.at_risk.keys().map(|shard| shard.0).collect()
    }
}

#[test]
fn the_plan_lists_exactly_the_contents_with_a_replica_that_cannot_vouch_for_its_commits() {
    assert_eq!(Agents::answering(&["h1", "h2", "h3"]).recover(&[]).unwrap().at_risk(), [0; 0]);
    assert_eq!(Agents::answering(&["h2", "h3"]).recover(&["h1"]).unwrap().at_risk(), [0]);

    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    agents.replicas.remove(&5);
    assert_eq!(agents.recover(&[]).unwrap().at_risk(), [1]);
}

#[test]
fn the_plan_lists_a_new_content_that_only_a_checkpoint_knows() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.checkpoint = Some(expanded_rows());
    assert_eq!(agents.recover(&["h1"]).unwrap().at_risk(), [0, 2]);
}

#[test]
fn an_unfinished_expansion_is_an_operation_of_the_new_generation() {
    let moving = Some(MoveProgress { moved: 8, planned: 512 });
    for (shards, moves, operations) in [(0..2, None, 0), (0..2, moving, 1), (0..1, None, 1)] {
        let mut catalog =
            Agents::answering(&["h2", "h3"]).recover(&["h1"]).unwrap().outcome.catalog;
        let shards = shards.map(ShardId).collect();
        let map = PartitionMap { version: 1, shards, moves, value: Bytes::new() };
        catalog.partition_map = Some(Arc::new(map));

        let body = Codec { version: 1 }.encode_compressed(&(catalog, Lsn::ZERO)).unwrap();
        let mut restored = CatalogState::default();
        restored.apply(1, &Change::Restore { body }, Rules::all()).unwrap();
        assert_eq!(restored.operations.len(), operations);
    }
}

fn restored(body: Bytes) -> CatalogState {
    let mut state = CatalogState::default();
    state.apply(1, &Change::Restore { body }, Rules::all()).unwrap();
    state
}

#[test]
fn a_cancelled_expansion_stays_cancelled_in_a_new_generation() {
    // Rows are being copied to content 1, and content 2 is only planned.
    let mut expanding = expanded_rows();
    let map = Arc::make_mut(expanding.partition_map.as_mut().unwrap());
    map.moves = Some(MoveProgress { moved: 0, planned: 512 });
    let expanding =
        restored(Codec { version: 1 }.encode_compressed(&(expanding, Lsn::ZERO)).unwrap());

    let mut cancelled = expanding.clone();
    cancelled.apply(2, &Change::CancelExpansion(OperationId(1)), Rules::all()).unwrap();

    for (rows, checkpoint) in [(cancelled.clone(), rows()), (expanding, cancelled.clone())] {
        let mut agents =
            Agents { rows, checkpoint: Some(checkpoint), ..Agents::answering(&["h2", "h3"]) };
        let state = restored(agents.recover(&["h1"]).unwrap().body);

        assert_eq!(state.operations, cancelled.operations);
        assert_eq!(state.last_operation, OperationId(1));
        assert!(!state.shards.contains_key(&ShardId(2)));
        assert!(!state.has_inherited_expansion);
    }
}

#[test]
fn contents_wait_for_a_recheck_only_if_the_cluster_has_begun_an_expansion() {
    let finished = CatalogState { has_expanded: true, ..rows() };
    for (rows, waits) in [(rows(), false), (expanded_rows(), true), (finished, true)] {
        let mut agents = Agents::answering(&["h2", "h3"]);
        agents.rows = rows;

        let recovered = agents.recover(&["h1"]).unwrap();
        let config = recovered.config(0);
        assert_eq!(config.recheck_epoch, if waits { config.epoch.number } else { 0 });
    }
}

#[test]
fn a_content_that_never_had_a_primary_needs_no_replica_in_a_repeated_forced_recovery() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.rows = expanded_rows();
    let first = agents.recover(&["h1"]).unwrap();
    assert!(first.outcome.catalog.has_inherited_expansion);

    // The command dies after the agents have stored its layout, and before any replica starts.
    agents.enter(first, &["h2", "h3"]);

    assert_eq!(agents.recover(&["h1"]).unwrap().config(2).primary, InstanceId(8));
}

#[test]
fn a_forced_recovery_ends_if_the_fence_shows_a_content_at_risk_that_the_plan_did_not_list() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.late_checkpoint = Some(expanded_rows());

    let refusal = agents.recover(&["h1"]).err();
    assert_eq!(refusal, Some(ClusterRecoveryError::UnplannedContent { shard: ShardId(2) }));

    let repeated = agents.recover(&["h1"]).unwrap();
    assert_eq!(repeated.at_risk(), [0, 2]);
    let history = &repeated.outcome.catalog.history;
    assert!(format!("{history:?}").contains("may have lost commits: 0, 2"), "{history:?}");
}

#[test]
fn a_later_epoch_wins_against_a_longer_log_and_against_the_preferred_role() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.set_log(3, log(&[(1, 0)], 300, 100));
    agents.set_log(5, log(&[(1, 0), (4, 100)], 200, 200));

    let recovered = agents.recover(&["h1"]).unwrap();
    let config = recovered.config(1);
    assert_eq!(config.members().collect::<Vec<_>>(), [InstanceId(5)]);
    assert!(config.primary == InstanceId(5) && config.epoch.number > 4);
    assert_eq!(recovered.row(3).desired_state, DesiredState::Up);
}

#[test]
fn the_replicas_of_a_lost_host_stay_out_and_the_standby_gives_its_place_to_the_coordinator() {
    let recovered = Agents::answering(&["h2", "h3"]).recover(&["h1"]).unwrap();

    assert_eq!(recovered.plan.coordinator.data_dir, "/data/h2/6");
    assert!(recovered.config(0).is_excluded(InstanceId(2)));
    for lost in [1, 2] {
        assert_eq!(recovered.row(lost).desired_state, DesiredState::Down);
    }
    assert_eq!(recovered.outcome.catalog.settings["switchover_timeout"], 777);
}

#[test]
fn a_host_without_a_replica_of_the_catalog_can_have_the_coordinator() {
    let options = ForcedRecoveryOptions::default().with_host(Some("h3".to_owned()));
    let recovered = Agents::answering(&["h1", "h2", "h3"]).recover_with(options).unwrap();

    let coordinator = recovered.row(7);
    assert_eq!((coordinator.shard, coordinator.data_dir.as_str()), (CATALOG, "/data/h3/1"));
    assert_eq!(coordinator.addresses, ["10.0.0.3:5432"]);
}

#[test]
fn nothing_is_fenced_unless_every_host_answers_or_is_named_and_every_content_has_a_replica() {
    let refusal = |hosts: &[&str], lost: &[&str]| {
        let mut agents = Agents::answering(hosts);
        let Err(ClusterRecoveryError::ForcedRecovery(error)) = agents.recover(lost) else {
            panic!()
        };
        assert!(agents.generation_states.values().all(GenerationState::is_active));
        error
    };

    assert!(matches!(refusal(&["h2", "h3"], &[]), ForcedRecoveryError::Silent { .. }));
    assert!(matches!(refusal(&["h1", "h2", "h3"], &["h1"]), ForcedRecoveryError::Answers { .. }));
    assert!(matches!(
        refusal(&["h2", "h3"], &["h1", "h9"]),
        ForcedRecoveryError::UnknownHost { .. }
    ));

    let options = without(&["h1", "h2"]).with_accepts_data_loss(true);
    let plan = Agents::answering(&["h3"]).refused_plan(options);
    assert_eq!(plan.consent().unwrap(), "--begin-empty 0");
}

#[test]
fn nothing_is_fenced_if_all_hosts_of_a_new_content_are_lost() {
    let mut agents = Agents::answering(&["h2"]);
    agents.rows = expanded_rows();

    assert_eq!(agents.refused_plan(without(&["h1", "h3"])).emptied(), [ShardId(2)].into());
}

#[test]
fn nothing_is_fenced_if_the_coordinator_cannot_be_created_in_its_directory() {
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    let options = without(&[]).with_data_dir(Some("/used".to_owned()));

    assert!(agents.recover_with(options).err().unwrap().to_string().contains("/used is not empty"));
    assert!(agents.generation_states.values().all(GenerationState::is_active));
}

#[test]
fn only_a_survivor_that_is_known_to_be_out_of_sync_needs_consent() {
    let with = |rows| Agents { rows, ..Agents::answering(&["h2", "h3"]) };
    let survivor = |plan: ForcedRecoveryPlan| plan.at_risk[&ShardId(0)].survivor;
    assert_eq!(survivor(with(rows()).recover(&["h1"]).unwrap().plan), Survivor::Unknown);

    let mut agents = with(rows_with_members(&[2, 4]));
    assert_eq!(survivor(agents.recover(&["h1"]).unwrap().plan), Survivor::InSync);

    let mut agents = with(rows_with_members(&[2]));
    let plan = agents.refused_plan(without(&["h1"]));
    assert_eq!(survivor(plan), Survivor::OutOfSync { since: Some(77) });
    agents.recover_with(without(&["h1"]).with_accepts_data_loss(true)).unwrap();
}

#[test]
fn a_mirror_that_differs_needs_consent_although_it_is_in_sync() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.rows = rows_with_members(&[2, 4]);
    agents.rows.settings.insert(format!("state_mismatch.{:032x}", 4), 4096);

    let plan = agents.refused_plan(without(&["h1"]));
    assert!(plan.at_risk[&ShardId(0)].differs);
    assert_eq!(plan.consent().unwrap(), "--accept-data-loss");
    agents.recover_with(without(&["h1"]).with_accepts_data_loss(true)).unwrap();
}

#[test]
fn a_replica_may_know_better_than_the_agents_that_it_is_out_of_sync() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.rows = rows_with_members(&[2, 4]);
    let alone = agents.rows.shards[&ShardId(0)].register.config().unwrap().clone();
    agents.configs.insert(4, ShardConfig { version: ConfigVersion(6), ..alone });

    let plan = agents.refused_plan(without(&["h1"]));
    assert_eq!(plan.at_risk[&ShardId(0)].survivor, Survivor::OutOfSync { since: None });
}

#[test]
fn a_forced_recovery_ends_if_the_fence_shows_a_loss_that_nobody_has_accepted() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.late_checkpoint = Some(rows_with_members(&[2]));

    let refusal = agents.recover(&["h1"]).err();
    assert_eq!(refusal, Some(ClusterRecoveryError::UnplannedLoss { shard: ShardId(0) }));
}

#[test]
fn an_archive_that_is_ahead_needs_consent_and_one_that_is_unreachable_does_not() {
    let with_archive = |end: Option<u64>| {
        let location = Some(Location { url: "file:///archive".to_owned(), key_file: None });
        let mut agents = Agents::answering(&["h2", "h3"]);
        agents.rows = rows_with_members(&[2, 4]);
        agents.rows.archive_settings =
            Some(ArchiveSettings { location, ..Default::default() }.encode());

        if let Some(end) = end {
            let end = DurableMark { epoch: 1, lsn: Lsn(end) };
            let content =
                ArchivedContent { generation: CLUSTER, end, point: Time(9), layout: None };
            agents.archived = Ok([(ShardId(0), content)].into());
        }
        agents
    };
    let lead = |plan: ForcedRecoveryPlan| plan.at_risk[&ShardId(0)].archive;

    assert_eq!(lead(with_archive(None).recover(&["h1"]).unwrap().plan), ArchiveLead::Unknown);
    assert_eq!(lead(with_archive(Some(100)).recover(&["h1"]).unwrap().plan), ArchiveLead::NoMore);
    let plan = with_archive(Some(101)).refused_plan(without(&["h1"]));
    assert_eq!(lead(plan), ArchiveLead::More { point: Time(9) });
}

fn emptying(lost: &[&str]) -> ForcedRecoveryOptions {
    without(lost).with_may_begin_empty([ShardId(0), ShardId(1)].into())
}

#[test]
fn only_a_content_without_a_replica_begins_empty_and_a_repetition_keeps_its_place() {
    let mut agents = Agents::answering(&["h3"]);
    let first = agents.recover_with(emptying(&["h1", "h2"])).unwrap();
    assert_eq!(first.plan.emptied(), [ShardId(0)].into());

    let new = first.row(8).clone();
    assert_eq!((new.data_dir.as_str(), new.desired_state), ("/data/h3/2", DesiredState::New));
    assert_eq!(first.config(0).primary, new.instance);

    agents.enter(first, &["h3"]);
    let second = agents.recover_with(emptying(&["h1", "h2"])).unwrap();
    assert_eq!(second.config(0).primary, new.instance);
    assert_eq!(second.plan.emptied(), [ShardId(0)].into(), "the plan warns again");
}

#[test]
fn a_plan_says_whether_an_emptied_content_was_archived_under_another_map() {
    let may_have_moved_rows = |version, archived_map: Option<&str>| {
        let location = Some(Location { url: "file:///archive".to_owned(), key_file: None });
        let mut agents = Agents::answering(&["h3"]);
        agents.rows.archive_settings =
            Some(ArchiveSettings { location, ..Default::default() }.encode());
        Arc::make_mut(agents.rows.partition_map.as_mut().unwrap()).version = version;

        if let Some(value) = archived_map {
            let map = Some(RowMap { version: 1, moves: None, value: value.into() });
            let layout =
                Some(Layout { shards: [0, 1].into(), map, is_key_value: true }.fingerprint());
            let end = DurableMark { epoch: 1, lsn: Lsn(100) };
            let content = ArchivedContent { generation: CLUSTER, end, point: Time(9), layout };
            agents.archived = Ok([(ShardId(0), content)].into());
        }
        agents.refused_plan(without(&["h1", "h2"])).may_have_moved_rows
    };

    let later = PartitionMap::first_version(1);
    assert!(may_have_moved_rows(later, Some("older map")));
    assert!(may_have_moved_rows(later, None));
    assert!(!may_have_moved_rows(later, Some("map")));
    assert!(!may_have_moved_rows(1, None));
}

#[test]
fn no_later_forced_recovery_counts_an_old_replica_of_a_content_that_has_begun_empty() {
    let mut agents = Agents::answering(&["h3"]);
    let first = agents.recover_with(emptying(&["h1", "h2"])).unwrap();

    // The new primary serves, the old hosts return, and then its own host is lost.
    agents.enter(first, &["h1", "h2"]);
    agents.rows.shards = rows().shards;

    let plan = agents.refused_plan(without(&["h3"]));
    assert_eq!(plan.at_risk[&ShardId(0)].survivor, Survivor::None);
}

#[test]
fn an_excluded_replica_does_not_count_however_good_its_log_is() {
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    agents.set_log(5, log(&[(1, 0), (9, 100)], 900, 900));

    let options = ForcedRecoveryOptions::default().with_excluded([Dbid(5)].into());
    let recovered = agents.recover_with(options).unwrap();
    assert_eq!(recovered.config(1).primary, InstanceId(3));
    assert_eq!(recovered.at_risk(), [1]);
    assert_eq!(agents.replicas[&5].label, CLUSTER);
}

#[test]
fn a_survivor_with_commits_that_the_best_log_lacks_stays_in_its_generation() {
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    agents.set_log(3, log(&[(1, 0)], 300, 300));
    agents.set_log(5, log(&[(1, 0), (2, 100)], 200, 200));

    let recovered = agents.recover(&[]).unwrap();
    assert_eq!(recovered.outcome.diverged_replicas, [Dbid(3)]);
    assert_eq!(recovered.row(3).desired_state, DesiredState::Down);
    assert_eq!(agents.replicas[&3].label, CLUSTER);
}

#[test]
fn a_replica_that_catches_up_while_the_plan_is_shown_is_compared_like_any_other() {
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    agents.set_log(5, log(&[(1, 0), (2, 100)], 200, 200));
    agents.late = agents.replicas.split_off(&5);

    assert_eq!(agents.recover(&[]).unwrap().config(1).primary, InstanceId(5));
}

#[test]
fn a_replica_that_the_fence_did_not_read_never_takes_the_new_id() {
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    agents.replicas.remove(&5);
    agents.recover(&[]).unwrap();

    // The first fence, which did not exclude it, arrives once more over the other network.
    let generation_state = agents.generation_states.get_mut("h3").unwrap();
    let first =
        Fence { excluded: BTreeSet::new(), ..generation_state.last_fence().unwrap().clone() };
    generation_state.fence(first, Rules::all()).unwrap();
    assert_eq!(generation_state.fenced_label(InstanceId(5), CLUSTER), CLUSTER);
}

#[test]
fn a_replica_of_an_earlier_generation_stays_there_if_one_of_the_last_turns_up() {
    let last = CLUSTER.next_generation(500, 1);
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    agents.rows.cluster = Some(last);
    agents
        .generation_states
        .values_mut()
        .for_each(|generation_state| *generation_state = GenerationState::new(last));
    for dbid in [2, 4, 5] {
        agents.replicas.get_mut(&dbid).unwrap().label = last;
    }
    agents.late = agents.replicas.split_off(&5);

    let options = without(&[]).with_accepts_data_loss(true);
    assert_eq!(agents.recover_with(options).unwrap().config(1).primary, InstanceId(5));
    assert_eq!(agents.replicas[&3].label, CLUSTER);
}

#[test]
fn a_second_forced_recovery_goes_on_from_the_fences_of_an_interrupted_one() {
    let mut agents = Agents::answering(&["h2", "h3"]);
    agents.set_log(5, log(&[(1, 0)], 200, 100));

    // No agent here enters a generation.
    let first = agents.recover(&["h1"]).unwrap();
    let second = agents.recover(&["h1"]).unwrap();
    assert!(second.plan.generation.is_later_than(first.plan.generation));
    assert_eq!(second.at_risk(), [0]);
    assert_eq!(second.config(1).primary, InstanceId(5));
}

#[test]
fn the_partition_map_gets_a_version_above_those_of_all_earlier_coordinators() {
    let recovered = Agents::answering(&["h2", "h3"]).recover(&["h1"]).unwrap();
    let map = recovered.outcome.catalog.partition_map.as_ref().unwrap();
    assert_eq!(map.version + 1, PartitionMap::first_version(6));
}

#[test]
fn the_first_catalog_is_restored_once_and_only_into_its_own_generation() {
    let Recovered { plan, outcome, body } =
        Agents::answering(&["h2", "h3"]).recover(&["h1"]).unwrap();
    let empty = |cluster| CatalogState { cluster: Some(cluster), ..CatalogState::default() };
    let restore = Change::Restore { body: body.clone() };

    let mut state = empty(plan.generation);
    state.apply(9, &restore, Rules::all()).unwrap();
    assert_eq!(state.shards, outcome.catalog.shards);
    assert!(state.history.iter().all(|row| row.at == 9));
    assert_eq!(state.apply(10, &restore, Rules::all()), Err(CatalogError::NotEmpty));

    let foreign = empty(CLUSTER).apply(9, &restore, Rules::all());
    assert!(matches!(foreign, Err(CatalogError::WrongCluster { .. })));

    for len in (0..body.len()).step_by(311) {
        let truncated = Change::Restore { body: body.slice(..len) };
        let mut empty = CatalogState::default();
        assert_eq!(empty.apply(9, &truncated, Rules::all()), Err(CatalogError::NotACatalog));
        assert_eq!(empty, CatalogState::default());
    }
}

#[test]
#[ignore = "slow"]
fn the_catalog_of_the_largest_cluster_fits_into_its_backup_and_its_first_record() {
    let mut agents = Agents::answering(&["h1", "h2", "h3"]);
    let mut random = fastrand::Rng::with_seed(1);
    let model = agents.rows.instances[&Dbid(2)].clone();
    let hosts = u16::try_from(MAX_INSTANCES / 16).unwrap();

    for dbid in 7..=u16::try_from(MAX_INSTANCES).unwrap() {
        let content = (dbid - 3) / 2;
        let is_mirror = dbid % 2 == 0;
        let host = format!("warehouse-segment-{}", (content / 8 + u16::from(is_mirror)) % hosts);
        let (role, port) = if is_mirror { (Role::Mirror, 8000) } else { (Role::Primary, 6000) };
        let addresses = |port| [1, 2].map(|network| format!("{host}-{network}.example.com:{port}"));

        let row = Instance {
            shard: ShardId(content.into()),
            instance: InstanceId(random.u128(..)),
            preferred_role: role,
            host: host.clone(),
            addresses: addresses(port + content % 8).into(),
            data_dir: format!("/data{}/{role:?}/gpseg{content}", content % 4),
            ..model.clone()
        };
        agents.rows.instances.insert(Dbid(dbid), row);

        let history = log(&[(1, 0)], random.u64(1 << 30..1 << 40), 100);
        agents.replicas.insert(dbid, Replica { label: CLUSTER, history });
        agents.generation_states.insert(host.clone(), GenerationState::new(CLUSTER));
        let agent_addresses = addresses(7070).into();
        agents
            .rows
            .hosts
            .insert(host.clone(), Host { name: host, agent_addresses, ..Host::default() });
    }

    let recovered = agents.recover(&[]).unwrap();
    assert_eq!(recovered.outcome.catalog.instances.len(), MAX_INSTANCES);
}
