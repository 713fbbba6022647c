//! Real processes: what a peer that may instruct an agent cannot make it do.

use std::time::Duration;

use outrigger_cluster::internals::placement::CATALOG;
use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, Dbid, DesiredState, InstanceSpec, ProcessState,
    ask_agent,
};
use outrigger_net::Role;
use outrigger_net::internals::rpc::{Encoding, RpcClient, RpcTarget};
use outrigger_replica::internals::generation::Fence;
use outrigger_replica::internals::voters::{Acceptor, PaxosRequest, VoterRequest};
use outrigger_testkit::eventually;
use outrigger_wal::{Epoch, InstanceId};

use crate::support::BINARY;
use crate::support::hosts::{Hosts, PATIENT};

/// Sends a request to the agent of `sdw2`.
fn ask(cluster: &Hosts, request: &AgentRequest) -> AgentResponse {
    let addresses = [cluster.localize("sdw2:7070")];
    let agent = AgentTarget::of_host(&RpcClient::new(None), "sdw2", &addresses);
    let runtime = outrigger_node::internals::build_runtime().unwrap();
    runtime.block_on(ask_agent(&agent, request, Duration::from_secs(30))).unwrap()
}

/// Sends specifications as a coordinator would whose epoch is higher by `epoch_step`.
fn instruct(cluster: &Hosts, epoch_step: u64, specs: Vec<(Dbid, InstanceSpec)>) -> AgentResponse {
    let AgentResponse::Inventory { generation_state, coordinator_epoch, .. } =
        ask(cluster, &AgentRequest::Inspect)
    else {
        panic!("no inventory");
    };

    let request = AgentRequest::SetDesiredStates {
        number: 1,
        cluster: generation_state.generation(),
        coordinator_epoch: coordinator_epoch.saturating_add(epoch_step),
        specs: specs.into_iter().collect(),
        catalog_backup: None,
    };
    ask(cluster, &request)
}

/// Has the agent carry out a changed copy of a real specification, and returns how that ends.
fn forge(cluster: &Hosts, dbid: u16, change: impl FnOnce(&mut InstanceSpec)) -> ProcessState {
    let instances = || match ask(cluster, &AgentRequest::Inspect) {
        AgentResponse::Inventory { instances, .. } => instances,
        other => panic!("{other:?}"),
    };
    let mut spec = instances().remove(0).spec;
    change(&mut spec);
    instruct(cluster, 0, vec![(Dbid(dbid), spec)]);
    eventually("the forged instance is removed or has exited", || {
        let forged = instances().into_iter().find(|instance| instance.dbid == Dbid(dbid)).unwrap();
        match forged.process {
            ProcessState::Removed | ProcessState::Exited { .. } => Some(forged.process),
            _ => None,
        }
    })
}

#[test]
#[ignore = "slow"]
fn a_forged_removal_deletes_neither_other_files_nor_a_running_replica() {
    let cluster = Hosts::cluster(2, 2, PATIENT);
    cluster.shell("mkdir -p /data/other/store && touch /data/other/store/photo").ok();
    forge(&cluster, 100, |spec| {
        spec.desired_state = DesiredState::Removed;
        spec.data_dir = cluster.localize("/data/other");
    });
    assert!(cluster.path("data/other/store/photo").exists());

    let process = forge(&cluster, 101, |spec| spec.desired_state = DesiredState::Removed);
    assert!(matches!(process, ProcessState::Exited { .. }), "{process:?}");
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_peer_chooses_neither_keys_of_a_file_nor_arguments_of_a_program() {
    let cluster = Hosts::cluster(2, 2, PATIENT);
    forge(&cluster, 100, |spec| {
        spec.settings.insert("plaintext = true\ncache_bytes".into(), 1);
    });
    let file = cluster.shell("cat /data/sdw2/agent/instances/100.toml").ok();
    assert!(!file.contains("plaintext = true"), "{file}");

    // The whole text is taken as one path, which the error names.
    let program = format!("{BINARY} cert");
    let process = forge(&cluster, 101, |spec| spec.program = Some(program.clone()));
    assert!(format!("{process:?}").contains(&format!("{program}: ")), "{process:?}");
}

#[test]
#[ignore = "slow"]
fn no_peer_can_use_up_the_epochs_of_an_agent_or_of_its_voter() {
    let cluster = Hosts::cluster(3, 3, PATIENT);
    let answer = instruct(&cluster, u64::MAX, Vec::new());
    assert!(matches!(answer, AgentResponse::Denied(_)), "{answer:?}");

    let voter = || match ask(&cluster, &AgentRequest::ReadVoter) {
        AgentResponse::Voted { body: Some(body), .. } => Acceptor::decode(&body).unwrap(),
        other => panic!("{other:?}"),
    };
    eventually("the voter has promised an epoch", || voter().promised().number > 0);

    let before = voter();
    let request = VoterRequest {
        cluster: before.cluster(),
        voter: before.id(),
        from: InstanceId(7),
        op: 1,
        request: PaxosRequest::Prepare { epoch: Epoch { number: u64::MAX, nonce: 1 } },
    };

    let target = RpcTarget {
        addresses: vec![cluster.localize("sdw2:7070")],
        cluster: before.cluster(),
        shard: CATALOG,
        instance: InstanceId::default(),
        role: Role::Operator,
    };

    let client = RpcClient::new(None).for_cluster(before.cluster());
    let vote = client.call(&target, &request, Duration::from_secs(30));
    drop(outrigger_node::internals::build_runtime().unwrap().block_on(vote).unwrap());
    assert_eq!(voter().promised(), before.promised());
}

#[test]
#[ignore = "slow"]
fn an_agent_that_follows_a_forged_epoch_is_named_and_can_be_reset() {
    let mut cluster = Hosts::cluster(3, 3, PATIENT);
    instruct(&cluster, 1000, Vec::new());
    cluster.wait_for_state("-e", "an agent refuses this coordinator");

    // The instances of a test die with their agent, so they need a recovery.
    cluster.kill_host(2);
    cluster.shell("mv /data/sdw2/agent/agent-? /data/sdw2/etc/").ok();
    cluster.start_agent(2);
    eventually("the cluster is recovered", || {
        cluster.ask("recover -a");
        cluster.ask("recover -r -a");
        cluster.ask("state -e").code == Some(0)
    });
    cluster.ask("restart -a").ok();
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn a_new_generation_ends_a_forged_epoch() {
    let mut cluster = Hosts::cluster(2, 2, PATIENT);
    instruct(&cluster, 1000, Vec::new());
    cluster.kill(1);
    cluster.ask_until_ok("standby activate --agent sdw1:7070 -a --lost");
    eventually("every agent obeys the coordinator", || {
        !cluster.ask("state -e").out.contains("refuses")
    });
    cluster.ask("restart -a").ok();
    cluster.write(20);
    cluster.assert_all_rows();
}

#[test]
#[ignore = "slow"]
fn the_advice_for_a_fenced_host_is_to_repeat_the_forced_recovery() {
    let cluster = Hosts::cluster(2, 2, PATIENT);
    let AgentResponse::Inventory { generation_state, .. } = ask(&cluster, &AgentRequest::Inspect)
    else {
        panic!("no inventory");
    };

    // The forced recovery has got no further than this host.
    let parent = generation_state.generation();
    let fence = Fence { parent, generation: parent.next_generation(1, 0), ..Fence::default() };
    ask(&cluster, &AgentRequest::Fence(fence));

    cluster.wait_for_state("-e", "repeat `outrigger standby activate --lost`");
    let report = cluster.ask("state -e").out;
    assert!(!report.contains("agent-0"), "{report}");

    cluster.ask("standby activate --cluster cluster.toml -a --lost").ok();
    cluster.assert_all_rows();
}
