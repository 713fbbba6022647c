//! Tests of the agent: which orders it executes, how often, and from whom.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use outrigger_cluster::internals::{
    Agent, AgentAction, AgentInput, AgentRequest, AgentResponse, AgentState, CATALOG,
    CatalogBackup, ControlState, DataDirState, Dbid, DesiredState, ExitCause, InstanceInventory,
    InstanceSpec, ProcessState, Rebuild, StoredCatalogBackup,
};
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::generation::{Fence, FencedLog, GenerationState};
use outrigger_replica::internals::voters::{Acceptor, RegisterValue, VoterId, VoterList};
use outrigger_replica::internals::{Denial, first_config};
use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

use crate::support::{self, CLUSTER};

const ONE: Dbid = Dbid(2);

/// All orders of a coordinator with this epoch for the host.
fn want_all(coordinator_epoch: u64, orders: Vec<(Dbid, InstanceSpec)>) -> AgentRequest {
    AgentRequest::SetDesiredStates {
        number: 7,
        cluster: CLUSTER,
        coordinator_epoch,
        specs: orders.into_iter().collect(),
        catalog_backup: None,
    }
}

fn order(wanted: DesiredState, run: u64) -> InstanceSpec {
    InstanceSpec {
        shard: ShardId(0),
        instance: InstanceId(0xA),
        log: LogId(1),
        segment_bytes: 1 << 20,
        addresses: vec!["127.0.0.2:7001".to_owned()],
        data_dir: "/data/gpseg0".to_owned(),
        desired_state: wanted,
        run,
        coordinators: vec!["127.0.0.1:7000".to_owned()],
        voters: Vec::new(),
        source: Vec::new(),
        max_rate_bytes: None,
        settings: BTreeMap::from([("replica_grace".to_owned(), 500)]),
        program: None,
    }
}

/// An agent with its disk, and the process operations it requested.
struct Host {
    agent: Agent,
    /// State that survives a crash.
    disk: AgentState,
    unsaved: Vec<(u64, AgentState)>,
    asked: Vec<String>,
    responses: Vec<(u64, AgentResponse)>,
    op: u64,
}

impl Host {
    fn new() -> Self {
        Self::with(AgentState::default())
    }

    fn with(disk: AgentState) -> Self {
        let agent = Agent::new(disk.clone());
        Self { agent, disk, unsaved: Vec::new(), asked: Vec::new(), responses: Vec::new(), op: 0 }
    }

    fn claimed() -> Self {
        let mut host = Self::new();
        host.ask(AgentRequest::Claim { cluster: CLUSTER, host: "sdw1".to_owned() });
        host
    }

    fn take(&mut self, actions: Vec<AgentAction>) {
        for action in actions {
            match action {
                AgentAction::Save { number, state } => self.unsaved.push((number, state)),
                AgentAction::Start { dbid, spec } => {
                    self.asked.push(format!("start {dbid} {:?}", spec.desired_state));
                }
                AgentAction::StartAgain { dbid } => self.asked.push(format!("pause {dbid}")),
                AgentAction::Stop { dbid } => self.asked.push(format!("stop {dbid}")),
                AgentAction::Remove { dbid, .. } => self.asked.push(format!("remove {dbid}")),
                AgentAction::CheckDataDirs { op, specs } => {
                    let unusable =
                        specs.iter().map(|(dbid, _)| (*dbid, "gone".to_owned())).collect();
                    self.step(AgentInput::DataDirsChecked { op, unusable });
                }
                AgentAction::InspectDataDirs { op, specs, .. } => {
                    let nothing = |(dbid, _)| (dbid, DataDirState::Empty);
                    self.step(AgentInput::DataDirsInspected {
                        op,
                        data: specs.into_iter().map(nothing).collect(),
                    });
                }
                AgentAction::Respond { op, response } => self.responses.push((op, response)),
            }
        }
    }

    fn step(&mut self, event: AgentInput) {
        let mut out = Vec::new();
        self.agent.step(event, &mut out);
        self.take(out);
    }

    fn save(&mut self) {
        while !self.unsaved.is_empty() {
            let (number, state) = self.unsaved.remove(0);
            self.disk = AgentState::decode(&state.encode().unwrap()).unwrap();
            self.step(AgentInput::Saved { number });
        }
    }

    fn ask_unsaved(&mut self, request: AgentRequest) -> u64 {
        self.op += 1;
        let request = AgentRequest::decode(&request.encode().unwrap()).unwrap();
        self.step(AgentInput::Request { op: self.op, request });
        self.op
    }

    fn ask(&mut self, request: AgentRequest) -> Option<AgentResponse> {
        let op = self.ask_unsaved(request);
        self.save();
        let index = self.responses.iter().position(|(answered, _)| *answered == op)?;
        let response = self.responses.remove(index).1;
        Some(AgentResponse::decode(&response.encode().unwrap()).unwrap())
    }

    fn want(&mut self, epoch: u64, wanted: DesiredState, run: u64) -> Option<AgentResponse> {
        self.ask(want_all(epoch, vec![(ONE, order(wanted, run))]))
    }

    fn asked(&mut self) -> Vec<String> {
        std::mem::take(&mut self.asked)
    }

    fn process(&mut self) -> ProcessState {
        match self.agent.status() {
            AgentResponse::Status { instances, .. } => instances.first().unwrap().process.clone(),
            response => panic!("{response:?}"),
        }
    }
}

fn exited(cause: ExitCause) -> AgentInput {
    AgentInput::Exited { dbid: ONE, cause, text: "signal 9".to_owned() }
}

#[test]
fn a_process_is_restarted_once_and_only_by_the_newest_coordinator() {
    let restart = |coordinator_epoch| AgentRequest::Restart {
        cluster: CLUSTER,
        coordinator_epoch,
        dbid: ONE,
        pid: 77,
    };

    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.ask(restart(2));
    assert_eq!(host.asked(), ["start 2 Up"]);

    for event in [exited(ExitCause::Completed), AgentInput::Started { dbid: ONE, pid: 78 }] {
        host.ask(restart(3));
        host.ask(restart(3));
        host.step(event);
    }

    host.ask(restart(3));
    assert_eq!(host.asked(), ["stop 2", "start 2 Up"]);
}

#[test]
fn the_reason_of_an_exit_outlasts_the_next_start() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(exited(ExitCause::Interrupted));
    host.step(AgentInput::StartAgain { dbid: ONE });
    host.step(AgentInput::Started { dbid: ONE, pid: 78 });
    let AgentResponse::Status { instances, .. } = host.agent.status() else { panic!("no status") };
    assert_eq!(instances[0].last_exit.as_deref(), Some("signal 9"));
}

#[test]
fn a_late_order_does_not_undo_a_stop_with_the_same_run_number() {
    let mut host = Host::claimed();
    for (number, wanted) in [(8, DesiredState::Down), (7, DesiredState::Up)] {
        host.ask(AgentRequest::SetDesiredStates {
            number,
            cluster: CLUSTER,
            coordinator_epoch: 3,
            specs: [(ONE, order(wanted, 1))].into(),
            catalog_backup: Some(Bytes::from_static(b"catalog")),
        });
    }

    assert_eq!(host.disk.specs[&ONE].desired_state, DesiredState::Down);
    assert!(host.asked().is_empty());
}

#[test]
fn a_repeated_order_is_executed_once() {
    let mut host = Host::claimed();
    assert_eq!(
        host.want(3, DesiredState::New, 1),
        Some(AgentResponse::Accepted { number: Some(7) })
    );
    assert_eq!(host.asked(), ["start 2 New"]);

    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    for _ in 0..3 {
        assert_eq!(
            host.want(3, DesiredState::New, 1),
            Some(AgentResponse::Accepted { number: Some(7) })
        );
    }
    assert!(host.asked().is_empty());
    assert_eq!(host.process(), ProcessState::Running { pid: 77 });
}

#[test]
fn an_exited_instance_is_started_again_after_a_pause_or_by_the_next_order() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.step(exited(ExitCause::Interrupted));
    host.save();
    host.want(3, DesiredState::Up, 1);
    assert_eq!(host.asked(), ["start 2 Up", "pause 2"]);

    host.step(AgentInput::StartAgain { dbid: ONE });
    assert_eq!(host.asked(), ["start 2 Up"]);
    host.step(AgentInput::StartAgain { dbid: ONE });
    assert!(host.asked().is_empty(), "it is starting already");

    host.step(AgentInput::Started { dbid: ONE, pid: 78 });
    host.step(exited(ExitCause::Interrupted));
    assert_eq!(host.asked(), ["pause 2"]);
    assert_eq!(
        host.process(),
        ProcessState::Exited { cause: ExitCause::Interrupted, text: "signal 9".to_owned() }
    );

    host.want(3, DesiredState::Up, 2);
    assert_eq!(host.asked(), ["start 2 Up"]);

    // It is stopped, and its pause ends later.
    host.step(exited(ExitCause::Interrupted));
    host.want(3, DesiredState::Down, 2);
    host.step(AgentInput::StartAgain { dbid: ONE });
    assert_eq!(host.asked(), ["pause 2"]);
}

#[test]
fn a_late_order_with_a_lower_number_is_ignored() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 4);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.asked();
    assert_eq!(
        host.want(3, DesiredState::Down, 3),
        Some(AgentResponse::Accepted { number: Some(7) })
    );
    assert!(host.asked().is_empty());
}

#[test]
fn a_dbid_is_reused_only_after_its_instance_was_removed() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 9);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });

    let other = InstanceSpec { instance: InstanceId(0xB), ..order(DesiredState::New, 1) };
    let want = |host: &mut Host| host.ask(want_all(3, vec![(ONE, other.clone())]));
    host.asked();
    want(&mut host);
    assert!(host.asked().is_empty(), "the first instance still has its data there");

    host.want(3, DesiredState::Removed, 10);
    host.step(exited(ExitCause::Completed));
    host.step(AgentInput::Removed { dbid: ONE });
    host.save();
    host.asked();
    want(&mut host);
    assert_eq!(host.asked(), ["start 2 New"], "although its run number is lower");
}

#[test]
fn a_coordinator_with_a_lower_epoch_is_refused() {
    let mut host = Host::claimed();
    host.want(5, DesiredState::Up, 1);
    host.asked();

    let Some(AgentResponse::Denied(Denial { text, .. })) = host.want(4, DesiredState::Removed, 9)
    else {
        panic!()
    };

    assert!(text.contains("epoch 5"), "{text}");
    assert!(host.asked().is_empty());

    // The same holds after a restart of the agent.
    let mut host = Host::with(host.disk.clone());
    assert!(matches!(host.want(4, DesiredState::Removed, 9), Some(AgentResponse::Denied(_))));
}

#[test]
fn another_cluster_and_an_unclaimed_agent_are_refused() {
    let mut host = Host::new();
    assert!(matches!(host.want(3, DesiredState::Up, 1), Some(AgentResponse::Denied(_))));
    host.ask(AgentRequest::Claim { cluster: CLUSTER, host: "sdw1".to_owned() });

    let orders = vec![(ONE, order(DesiredState::Up, 1))];
    let foreign = AgentRequest::SetDesiredStates {
        number: 7,
        cluster: ClusterId(9),
        coordinator_epoch: 9,
        specs: orders.into_iter().collect(),
        catalog_backup: None,
    };
    assert!(matches!(host.ask(foreign), Some(AgentResponse::Denied(_))));

    let claim = |cluster, host: &str| AgentRequest::Claim { cluster, host: host.to_owned() };
    assert!(matches!(host.ask(claim(ClusterId(9), "sdw1")), Some(AgentResponse::Denied(_))));
    assert!(matches!(host.ask(claim(CLUSTER, "sdw2")), Some(AgentResponse::Denied(_))));
    assert_eq!(host.ask(claim(CLUSTER, "sdw1")), Some(AgentResponse::Accepted { number: None }));
    assert!(host.asked().is_empty());
}

#[test]
fn orders_are_durable_before_they_are_confirmed_or_executed() {
    let mut host = Host::claimed();
    let orders = vec![(ONE, order(DesiredState::Up, 1))];
    host.ask_unsaved(want_all(3, orders));
    assert!(host.responses.is_empty());
    assert!(host.asked.is_empty());
    host.save();
    assert_eq!(host.responses.len(), 1);
    assert_eq!(host.asked(), ["start 2 Up"]);
}

#[test]
fn a_restarted_agent_resumes_from_its_saved_state() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.save();

    // The instance survived; it is recognized and not started again.
    let mut again = Host::with(host.disk.clone());
    let mut out = Vec::new();
    again.agent.start(&[(ONE, 77)], &mut out);
    again.take(out);
    assert!(again.asked().is_empty());
    assert_eq!(again.process(), ProcessState::Running { pid: 77 });

    // The host was rebooted.
    let mut again = Host::with(host.disk.clone());
    let mut out = Vec::new();
    again.agent.start(&[], &mut out);
    again.take(out);
    assert_eq!(again.asked(), ["start 2 Up"]);
}

#[test]
fn a_durable_order_is_executed_after_a_restart() {
    let mut host = Host::claimed();
    let orders = vec![(ONE, order(DesiredState::Up, 1))];
    host.ask_unsaved(want_all(3, orders));

    let (_, state) = host.unsaved.remove(0);
    let mut again = Host::with(state);
    let mut out = Vec::new();
    again.agent.start(&[], &mut out);
    again.take(out);
    assert_eq!(again.asked(), ["start 2 Up"]);
}

#[test]
fn a_running_instance_is_stopped_for_a_rebuild_and_started_afterwards() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.save();
    host.asked();
    host.want(3, DesiredState::Rebuild(Rebuild::Full), 2);
    assert_eq!(host.asked(), ["stop 2"]);

    host.step(exited(ExitCause::Completed));
    host.save();
    assert_eq!(host.asked(), ["start 2 Rebuild(Full)"]);

    host.step(AgentInput::RebuildProgress { dbid: ONE, done_bytes: 5, total_bytes: 10 });
    assert_eq!(host.process(), ProcessState::Rebuilding { done_bytes: 5, total_bytes: 10 });
    host.step(exited(ExitCause::Completed));
    host.save();
    assert_eq!(host.asked(), ["start 2 Up"]);

    host.step(AgentInput::Started { dbid: ONE, pid: 78 });
    host.save();
    assert_eq!(host.process(), ProcessState::Running { pid: 78 });
}

#[test]
fn a_failed_rebuild_does_not_start_the_instance() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Rebuild(Rebuild::Full), 1);
    assert_eq!(host.asked(), ["start 2 Rebuild(Full)"]);

    host.step(AgentInput::RebuildProgress { dbid: ONE, done_bytes: 5, total_bytes: 10 });
    host.step(exited(ExitCause::Interrupted));
    host.save();
    assert!(host.asked().is_empty());
    assert!(matches!(host.process(), ProcessState::Exited { .. }));
}

#[test]
fn a_removed_instance_is_stopped_and_deleted_once() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.save();
    host.want(3, DesiredState::Removed, 2);
    host.step(exited(ExitCause::Completed));
    host.save();
    host.step(AgentInput::Removed { dbid: ONE });
    host.save();
    host.want(3, DesiredState::Removed, 2);
    assert_eq!(host.asked(), ["start 2 Up", "stop 2", "remove 2"]);
    assert_eq!(host.process(), ProcessState::Removed);
}

#[test]
fn an_interrupted_removal_is_finished_after_a_restart() {
    // The agent was killed after the order, before the coordinator learned that the data was
    // removed. The restarted agent believed that everything was done and never reported it, so the
    // row stayed in the catalog forever.
    let mut host = Host::claimed();
    host.want(3, DesiredState::Removed, 1);
    host.save();
    assert_eq!(host.asked(), ["remove 2"]);

    let mut host = Host::with(host.disk.clone());
    let mut out = Vec::new();
    host.agent.start(&[], &mut out);
    host.take(out);
    host.save();
    assert_eq!(host.asked(), ["remove 2"]);

    host.step(AgentInput::Removed { dbid: ONE });
    assert_eq!(host.process(), ProcessState::Removed);
}

#[test]
fn a_watcher_is_notified_only_of_changes() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    let Some(AgentResponse::Status { revision, .. }) =
        host.ask(AgentRequest::Watch { known_revision: None })
    else {
        panic!()
    };

    assert_eq!(host.ask(AgentRequest::Watch { known_revision: Some(revision) }), None);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    let (_, response) = host.responses.pop().unwrap();
    let AgentResponse::Status { revision: later, instances, .. } = response else { panic!() };

    assert!(later > revision);
    assert_eq!(instances[0].process, ProcessState::Running { pid: 77 });
}

#[test]
fn an_administrator_may_start_only_coordinators_directly() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    assert!(matches!(
        host.ask(AgentRequest::SetRunning { dbid: ONE, up: false }),
        Some(AgentResponse::Denied(_))
    ));

    let orders =
        vec![(Dbid(1), InstanceSpec { shard: ShardId(-1), ..order(DesiredState::Down, 7) })];
    host.ask(want_all(3, orders));
    host.asked();
    assert_eq!(
        host.ask(AgentRequest::SetRunning { dbid: Dbid(1), up: true }),
        Some(AgentResponse::Accepted { number: None })
    );
    assert_eq!(host.asked(), ["start 1 Up"]);
}

#[test]
fn a_removed_standby_never_touches_the_directory_of_its_successor() {
    let standby = |wanted, id| InstanceSpec {
        shard: ShardId(-1),
        instance: InstanceId(id),
        ..order(wanted, 2)
    };
    let mut host = Host::claimed();
    host.ask(want_all(3, vec![(ONE, standby(DesiredState::Removed, 0xA))]));
    host.step(AgentInput::Removed { dbid: ONE });
    host.ask(want_all(3, vec![(Dbid(9), standby(DesiredState::Up, 0xB))]));
    assert_eq!(host.asked(), ["remove 2", "start 9 Up"]);
    host.ask(AgentRequest::SetRunning { dbid: ONE, up: true });
    assert_eq!(host.asked(), [""; 0]);

    let mut restarted = Host::with(host.disk.clone());
    let mut out = Vec::new();
    restarted.agent.start(&[], &mut out);
    restarted.take(out);
    restarted.save();
    assert_eq!(restarted.asked(), ["start 9 Up"]);
}

#[test]
fn only_data_directories_of_stopped_instances_are_checked() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.save();
    assert_eq!(
        host.ask(AgentRequest::CheckDataDirs),
        Some(AgentResponse::DataDirsChecked { unusable: BTreeMap::new() })
    );

    host.step(exited(ExitCause::Interrupted));
    let unusable = BTreeMap::from([(ONE, "gone".to_owned())]);
    assert_eq!(
        host.ask(AgentRequest::CheckDataDirs),
        Some(AgentResponse::DataDirsChecked { unusable })
    );
}

// Catalog backups.

fn stored_backup(host: &Host) -> (u64, u64, &'static [u8]) {
    let StoredCatalogBackup { coordinator_epoch, number, body } =
        host.agent.state().catalog_backup.clone().unwrap();
    let known: [&'static [u8]; 3] = [b"one", b"two", b"three"];
    let body = known.into_iter().find(|text| body == *text).unwrap();
    (coordinator_epoch, number, body)
}

fn store_backup(host: &mut Host, coordinator_epoch: u64, number: u64, body: Option<&'static [u8]>) {
    host.ask_unsaved(AgentRequest::SetDesiredStates {
        number,
        cluster: CLUSTER,
        coordinator_epoch,
        specs: BTreeMap::new(),
        catalog_backup: body.map(Bytes::from_static),
    });
    host.save();
}

#[test]
fn the_newest_catalog_backup_is_kept() {
    let mut host = Host::claimed();
    store_backup(&mut host, 3, 5, Some(b"one"));
    store_backup(&mut host, 3, 4, Some(b"two"));
    assert_eq!(stored_backup(&host), (3, 5, &b"one"[..]), "a late backup is ignored");

    store_backup(&mut host, 3, 6, None);
    assert_eq!(stored_backup(&host), (3, 5, &b"one"[..]), "an order without one keeps it");
    store_backup(&mut host, 4, 1, Some(b"two"));
    assert_eq!(stored_backup(&host), (4, 1, &b"two"[..]), "a new epoch restarts the numbers");

    store_backup(&mut host, 3, 9, Some(b"three"));
    assert_eq!(stored_backup(&host), (4, 1, &b"two"[..]), "a deposed coordinator is refused");
    let body = host.agent.state().encode().unwrap();
    assert_eq!(&AgentState::decode(&body).unwrap(), host.agent.state(), "the backup is saved");
}

#[test]
fn an_inspection_reports_everything_and_changes_nothing() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    store_backup(&mut host, 3, 8, Some(b"one"));

    let before = host.agent.state().clone();
    let Some(AgentResponse::Inventory { instances, catalog_backup: kept, .. }) =
        host.ask(AgentRequest::Inspect)
    else {
        panic!()
    };

    assert_eq!((instances.len(), kept.unwrap().number), (1, 8));
    assert_eq!(host.agent.state(), &before);
}

#[test]
fn inspection_replies_round_trip_and_truncated_ones_are_refused() {
    let config = support::pair();
    let accepted = ControlState {
        last_upload: None,
        end: None,
        identity: outrigger_replica::Identity {
            cluster: CLUSTER,
            shard: ShardId(0),
            instance: InstanceId(0xA),
            log: LogId(1),
            segment_bytes: 1 << 20,
        },
        epoch: config.epoch,
        coordinator_epoch: 9,
        is_lost: false,
        log: Some(FencedLog::default()),
        catalog_checkpoint: Some(Bytes::from_static(b"image")),
        config: Some(config),
    };

    let data = [
        DataDirState::Empty,
        DataDirState::Unreadable { reason: "corrupt".to_owned() },
        DataDirState::Replica(Box::new(ControlState { config: None, ..accepted.clone() })),
        DataDirState::Replica(Box::new(accepted)),
    ];

    let inventory = |data| InstanceInventory {
        dbid: ONE,
        spec: order(DesiredState::Up, 1),
        process: ProcessState::Running { pid: 1 },
        data,
    };

    let response = AgentResponse::Inventory {
        awaits_generation_check: false,
        generation_state: GenerationState::new(CLUSTER),
        host: Some("h1".to_owned()),
        coordinator_epoch: 9,
        catalog_backup: Some(StoredCatalogBackup {
            coordinator_epoch: 9,
            number: 2,
            body: Bytes::from_static(b"rows"),
        }),
        instances: data.into_iter().map(inventory).collect(),
    };

    let bytes = response.encode().unwrap();
    assert_eq!(AgentResponse::decode(&bytes).unwrap(), response);
    for len in 0..bytes.len() {
        assert!(AgentResponse::decode(&bytes.slice(..len)).is_err());
    }

    for request in [AgentRequest::Inspect, AgentRequest::Readmit { cluster: CLUSTER }] {
        assert_eq!(AgentRequest::decode(&request.encode().unwrap()).unwrap(), request);
    }
}

#[test]
fn a_running_rebuild_is_stopped_for_the_next_order() {
    for next in [DesiredState::Down, DesiredState::Removed, DesiredState::Rebuild(Rebuild::Full)] {
        let mut host = Host::claimed();
        host.want(3, DesiredState::Rebuild(Rebuild::Full), 1);
        host.step(AgentInput::RebuildProgress { dbid: ONE, done_bytes: 5, total_bytes: 10 });
        host.save();
        assert_eq!(host.asked(), ["start 2 Rebuild(Full)"]);
        host.want(3, next, 2);
        assert_eq!(host.asked(), ["stop 2"], "{next:?}");
    }
}

fn fence_for(generation: ClusterId) -> AgentRequest {
    let excluded = BTreeSet::new();
    AgentRequest::Fence(Fence { parent: CLUSTER, generation, excluded, adopted: BTreeMap::new() })
}

#[test]
fn a_fence_is_answered_only_when_no_instance_runs_and_the_old_coordinator_is_refused_then() {
    let mut host = Host::claimed();
    host.want(3, DesiredState::Up, 1);
    host.step(AgentInput::Started { dbid: ONE, pid: 77 });
    host.save();
    host.asked();
    host.responses.clear();

    host.step(AgentInput::Request { op: 90, request: fence_for(CLUSTER.next_generation(1, 0)) });
    assert!(host.asked().is_empty(), "the fence is not durable yet");
    host.save();
    assert_eq!(host.asked(), ["stop 2"]);
    assert!(host.responses.is_empty());

    host.step(AgentInput::Exited { dbid: ONE, cause: ExitCause::Completed, text: String::new() });
    assert!(matches!(host.responses[..], [(90, AgentResponse::Inventory { .. })]));

    let late = host.ask(want_all(3, vec![(ONE, order(DesiredState::Up, 2))]));
    assert!(matches!(late, Some(AgentResponse::Denied(_))), "{late:?}");
    assert!(host.asked().is_empty());
}

const TWO_HOSTS: &[&str] = &["sdw1", "sdw2"];

/// Starts the agent of sdw1, which has the coordinator and the only vote among these hosts.
fn start_only_voter(hosts: &[&str], found: &[(Dbid, u32)]) -> Host {
    let mut backup = CatalogBackup::default();
    backup.rows.hosts =
        hosts.iter().map(|&name| (name.to_owned(), support::fleet::host(name))).collect();

    let mut disk = Host::claimed().disk;
    let body = backup.encode().unwrap();
    disk.catalog_backup = Some(StoredCatalogBackup { coordinator_epoch: 0, number: 0, body });
    disk.specs.insert(ONE, InstanceSpec { shard: CATALOG, ..order(DesiredState::Up, 1) });
    disk.done.insert(ONE, 1);

    let config = first_config(InstanceId(0xA), vec!["sdw1:7000".to_owned()]);
    let voters = VoterList::new([vec!["sdw1:7070".to_owned()]]);
    let vote = Acceptor::create(CLUSTER, VoterId(0), RegisterValue { config, voters }).unwrap();

    let mut host = Host::with(disk);
    let mut out = Vec::new();
    host.agent.require_generation_check(&vote, |_| !found.is_empty());
    host.agent.start(found, &mut out);
    host.take(out);
    host
}

#[test]
fn the_only_voter_starts_nothing_until_another_host_shows_that_it_has_not_taken_over() {
    let later = CLUSTER.next_generation(1, 0);
    let mut fenced = GenerationState::new(CLUSTER);
    let fence = Fence { parent: CLUSTER, generation: later, ..Fence::default() };
    fenced.fence(fence, outrigger_replica::internals::Rules::all()).unwrap();

    for (answers, starts) in [
        (vec![], false),
        (vec![GenerationState::default()], false),
        (vec![fenced], false),
        (vec![GenerationState::new(later)], false),
        (vec![GenerationState::new(CLUSTER)], true),
    ] {
        let mut host = start_only_voter(TWO_HOSTS, &[]);
        host.step(AgentInput::PeerGenerations(answers.clone()));
        host.save();
        assert_eq!(!host.asked.is_empty(), starts, "{answers:?}");
    }
}

#[test]
fn an_administrator_can_start_the_only_voter_alone() {
    let mut host = start_only_voter(TWO_HOSTS, &[]);
    host.ask(AgentRequest::SetRunning { dbid: ONE, up: true });
    assert_eq!(host.asked, ["start 2 Up"]);
}

#[test]
fn the_only_host_and_one_that_has_kept_running_skip_the_generation_check() {
    assert_eq!(start_only_voter(&["sdw1"], &[]).asked, ["start 2 Up"]);
    assert!(!start_only_voter(TWO_HOSTS, &[(ONE, 7)]).agent.awaits_generation_check());
}

#[test]
fn hosts_that_were_lost_with_the_only_voter_do_not_let_it_start() {
    for count in [3, 20] {
        let names: Vec<_> = (1..=count).map(|number| format!("sdw{number}")).collect();
        let mut host = start_only_voter(&names.iter().map(String::as_str).collect::<Vec<_>>(), &[]);

        host.step(AgentInput::PeerGenerations(vec![GenerationState::new(CLUSTER); count - 2]));
        assert!(host.asked.is_empty(), "the silent one of {count} hosts may have taken over");

        host.step(AgentInput::PeerGenerations(vec![GenerationState::new(CLUSTER); count - 1]));
        assert_eq!(host.asked, ["start 2 Up"]);
    }
}
