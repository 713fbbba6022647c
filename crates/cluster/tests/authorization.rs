//! Tests of authorization: every command for every principal.

use bytes::Bytes;
use outrigger_cluster::internals::admin::{
    ArchiveRequest, ClusterSpec, HeartbeatSecret, LossPolicy, ReadId, Request, Task,
};
use outrigger_cluster::internals::{AgentRequest, Dbid};
use outrigger_net::Role;
use outrigger_net::internals::PeerIdentity;
use outrigger_net::internals::rpc::{Call, Encoding, Principal, Service};
use outrigger_replica::internals::generation::Fence;
use outrigger_wal::{ClusterId, InstanceId, ShardId};

const PRINCIPALS: [(Principal, char); 4] = [
    (Principal::Operator, 'o'),
    (Principal::Instance, 'i'),
    (Principal::Client, 'c'),
    (Principal::Agent, 'a'),
];

/// Returns the letters of the principals that may use the command.
fn allowed(service: Service) -> String {
    PRINCIPALS
        .iter()
        .filter(|(principal, _)| service.permits(*principal))
        .map(|(_, letter)| letter)
        .collect()
}

#[test]
fn each_principal_is_allowed_exactly_the_commands_of_the_table() {
    let shard = ShardId(1);
    let body = Bytes::new();
    let coordinator = [
        (Request::Promote { shard, loss: LossPolicy::None }, "o"),
        (Request::State, "oic"),
        (Request::LookUp { shard }, "oic"),
        (Request::CreateCluster(ClusterSpec::default()), "o"),
        (Request::Submit(Task::Stop), "o"),
        (Request::Cancel(Default::default()), "o"),
        (Request::Operations, "o"),
        (Request::RemoveHost { host: String::new() }, "o"),
        (Request::SetVote { host: String::new(), votes: true }, "o"),
        (Request::Archive(ArchiveRequest::Continue { id: ReadId(1) }), "o"),
        (Request::CheckVotes, "o"),
        (Request::Diagnostics, "o"),
        (Request::History { limit: 1 }, "o"),
        (Request::Set { key: "a".to_owned(), value: 1 }, "o"),
        (Request::Activate, "o"),
        (Request::Restore { body: body.clone() }, "o"),
        (Request::HeartbeatKey { key: HeartbeatSecret(1) }, "i"),
        (Request::Announce { addresses: Vec::new() }, "i"),
    ];
    for (request, letters) in &coordinator {
        assert_eq!(allowed(request.service()), *letters, "{request:?}");
    }

    let cluster = ClusterId(1);
    let coordinator_epoch = 1;
    let dbid = Dbid(1);
    let want = AgentRequest::SetDesiredStates {
        number: 1,
        cluster,
        coordinator_epoch,
        specs: [].into(),
        catalog_backup: Some(body.clone()),
    };

    let agent = [
        (AgentRequest::Claim { cluster, host: "h1".to_owned() }, "oi"),
        (want, "oi"),
        (AgentRequest::SetRunning { dbid, up: true }, "o"),
        (AgentRequest::LogEvent { text: String::new() }, "oi"),
        (AgentRequest::Certificate, "oi"),
        (AgentRequest::CheckDataDirs, "oi"),
        (AgentRequest::ReadVoter, "oia"),
        (AgentRequest::CreateVoter { body: body.clone() }, "oi"),
        (AgentRequest::Inspect, "o"),
        (AgentRequest::CheckNewDirs { dirs: Vec::new() }, "o"),
        (AgentRequest::Fence(Fence::default()), "o"),
        (AgentRequest::Readmit { cluster }, "oi"),
        (AgentRequest::Watch { known_revision: None }, "oi"),
    ];
    for (request, letters) in &agent {
        assert_eq!(allowed(request.service()), *letters, "{request:?}");
    }

    for (command, letters) in [
        (Service::Routes, "oic"),
        (Service::Rows, "oic"),
        (Service::MoveRows, "oi"),
        (Service::ReplicaReads, "oi"),
        (Service::Vote, "oi"),
        (Service::NodeAdmin, "o"),
        (Service::NodeBootstrap, "o"),
    ] {
        assert_eq!(allowed(command), letters, "{command:?}");
    }
}

#[test]
fn the_certificate_decides_and_not_the_claimed_role() {
    let name = || "x".to_owned();
    let certificates = [
        (PeerIdentity::Operator(name()), Principal::Operator),
        (PeerIdentity::Client(name()), Principal::Client),
        (PeerIdentity::Reader(name()), Principal::Client),
        (PeerIdentity::Host(name()), Principal::Agent),
        (PeerIdentity::Instance { id: InstanceId(1), host: name() }, Principal::Instance),
    ];

    for claimed in [Role::Operator, Role::Client, Role::Instance, Role::Primary] {
        for (identity, principal) in &certificates {
            assert_eq!(
                Principal::identify(Some(identity), claimed),
                *principal,
                "{identity} as {claimed:?}"
            );
        }
    }

    assert_eq!(Principal::identify(None, Role::Operator), Principal::Operator);
    assert_eq!(Principal::identify(None, Role::Client), Principal::Client);
    assert_eq!(Principal::identify(None, Role::Instance), Principal::Instance);
}

#[test]
fn a_request_cannot_travel_under_a_service_with_fewer_rights() {
    let stop = Request::Submit(Task::Stop).encode().unwrap();
    assert!(Request::decode_for(Service::ClusterAdmin, &stop).is_ok());
    assert!(Request::decode_for(Service::ClusterStatus, &stop).is_err());
}
