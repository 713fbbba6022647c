//! Decision tables of the handshake in docs/design/replication.md: one test for each row.

use outrigger_net::internals::{LocalIdentity, Negotiated, check_hello, check_welcome};
use outrigger_net::{Capabilities, Envelope, History, Message, RefusalReason, Role, SessionId};
use outrigger_wal::{ClusterId, InstanceId, LogId, ShardId};

use crate::samples::{self, LOG, MAX_BLOCK_BYTES, capabilities, envelope};

const PRIMARY: InstanceId = InstanceId(1);
const REPLICA: InstanceId = InstanceId(2);

fn identity(instance: InstanceId) -> LocalIdentity {
    LocalIdentity {
        cluster: envelope().cluster,
        shard: envelope().shard,
        instance,
        log: LOG,
        capabilities: capabilities(),
    }
}

struct Greeting {
    envelope: Envelope,
    role: Role,
    from: InstanceId,
    to: InstanceId,
    log: LogId,
    capabilities: Capabilities,
}

fn judge(
    local: &LocalIdentity,
    change: impl FnOnce(&mut Greeting),
) -> Result<Negotiated, RefusalReason> {
    let mut greeting = Greeting {
        envelope: envelope(),
        role: Role::Primary,
        from: PRIMARY,
        to: REPLICA,
        log: LOG,
        capabilities: capabilities(),
    };
    change(&mut greeting);

    let Greeting { envelope, role, from, to, log, capabilities } = greeting;
    let hello = Message::Hello { role, from, to, log, capabilities, history: History::default() };
    check_hello(local, &envelope, &hello).map_err(|(reason, text)| {
        assert!(!text.is_empty());
        reason
    })
}

fn refused(change: impl FnOnce(&mut Greeting)) -> RefusalReason {
    judge(&identity(REPLICA), change).unwrap_err()
}

#[test]
fn equal_peers_negotiate_their_common_capabilities() {
    let negotiated =
        Negotiated { protocol: 2, features: 7, block_format: 1, max_block_bytes: MAX_BLOCK_BYTES };
    assert_eq!(judge(&identity(REPLICA), |_| {}), Ok(negotiated));
}

#[test]
fn the_first_message_must_be_a_hello() {
    let judged = check_hello(&identity(REPLICA), &envelope(), &Message::Keepalive);
    assert_eq!(judged.unwrap_err().0, RefusalReason::UnexpectedMessage);
}

#[test]
fn another_cluster_is_refused() {
    assert_eq!(refused(|hello| hello.envelope.cluster = ClusterId(1)), RefusalReason::WrongCluster);
}

#[test]
fn another_shard_is_refused() {
    assert_eq!(refused(|hello| hello.envelope.shard = ShardId(5)), RefusalReason::WrongShard);
}

#[test]
fn a_message_for_another_instance_is_refused() {
    assert_eq!(refused(|hello| hello.to = InstanceId(9)), RefusalReason::WrongInstance);
    assert_eq!(refused(|hello| hello.to = InstanceId(0)), RefusalReason::WrongInstance);
    let client = |hello: &mut Greeting| {
        hello.role = Role::Client;
        hello.from = InstanceId(0);
        hello.to = InstanceId(0);
        hello.log = LogId(0);
    };
    assert!(judge(&identity(REPLICA), client).is_ok(), "a client may address any instance");
}

#[test]
fn an_instance_cannot_be_its_own_primary() {
    assert_eq!(refused(|hello| hello.from = REPLICA), RefusalReason::WrongInstance);
    assert_eq!(refused(|hello| hello.from = InstanceId(0)), RefusalReason::WrongInstance);
}

#[test]
fn another_log_is_refused_and_a_replica_without_a_log_adopts_it() {
    assert_eq!(refused(|hello| hello.log = LogId(5)), RefusalReason::WrongLog);
    assert_eq!(refused(|hello| hello.log = LogId(0)), RefusalReason::WrongLog);
    let other_log = |hello: &mut Greeting| {
        hello.role = Role::Instance;
        hello.log = LogId(5);
    };
    assert_eq!(refused(other_log), RefusalReason::WrongLog);
    let without = LocalIdentity { log: LogId(0), ..identity(REPLICA) };
    assert!(judge(&without, |_| {}).is_ok());
}

#[test]
fn protocols_need_one_in_common_and_the_highest_is_taken() {
    assert_eq!(
        refused(|hello| hello.capabilities.protocols = (3, 9)),
        RefusalReason::NoCommonVersion
    );
    assert_eq!(
        refused(|hello| hello.capabilities.protocols = (0, 0)),
        RefusalReason::NoCommonVersion
    );
    assert_eq!(
        refused(|hello| hello.capabilities.protocols = (2, 1)),
        RefusalReason::NoCommonVersion
    );

    for (range, best) in [((0, 1), 1), ((2, 9), 2), ((1, 1), 1)] {
        let negotiated =
            judge(&identity(REPLICA), |hello| hello.capabilities.protocols = range).unwrap();
        assert_eq!(negotiated.protocol, best);
    }
}

#[test]
fn a_required_feature_must_be_known_to_both_and_an_optional_one_need_not() {
    assert_eq!(
        refused(|hello| hello.capabilities.required_features = 9),
        RefusalReason::UnknownFeature
    );
    let poor = |hello: &mut Greeting| {
        hello.capabilities.required_features = 0;
        hello.capabilities.optional_features = 6;
    };
    assert_eq!(refused(poor), RefusalReason::UnknownFeature, "required by this side");

    let rich =
        judge(&identity(REPLICA), |hello| hello.capabilities.optional_features = 0xF0).unwrap();
    assert_eq!(rich.features, 1);
}

#[test]
fn block_formats_need_one_in_common_where_blocks_will_flow() {
    assert_eq!(
        refused(|hello| hello.capabilities.block_formats = (2, 3)),
        RefusalReason::NoCommonFormat
    );
    let client = |hello: &mut Greeting| {
        hello.role = Role::Client;
        hello.log = LogId(0);
        hello.capabilities.block_formats = (0, 0);
    };
    assert_eq!(judge(&identity(REPLICA), client).unwrap().block_format, 0);
}

#[test]
fn blocks_above_the_local_limit_are_refused() {
    assert_eq!(
        refused(|hello| hello.capabilities.max_block_bytes = MAX_BLOCK_BYTES + 1),
        RefusalReason::BlocksTooLarge
    );
    assert_eq!(
        refused(|hello| hello.capabilities.max_block_bytes = 4095),
        RefusalReason::BlocksTooLarge
    );
    let negotiated =
        judge(&identity(REPLICA), |hello| hello.capabilities.max_block_bytes = 8192).unwrap();
    assert_eq!(negotiated.max_block_bytes, 8192);
}

fn answer(change: impl FnOnce(&mut Envelope, &mut Message)) -> Result<Negotiated, RefusalReason> {
    let mut welcome = Message::Welcome {
        from: REPLICA,
        protocol: 2,
        capabilities: capabilities(),
        history: History::default(),
    };

    let mut answered = envelope();
    change(&mut answered, &mut welcome);
    check_welcome(&identity(PRIMARY), &envelope(), &samples::hello(1), &answered, &welcome)
        .map_err(|(reason, _)| reason)
}

#[test]
fn a_welcome_is_checked_like_a_hello() {
    assert_eq!(answer(|_, _| {}).unwrap().protocol, 2);
    assert_eq!(answer(|_, m| *m = Message::Keepalive), Err(RefusalReason::UnexpectedMessage));
    assert_eq!(
        answer(|envelope, _| envelope.cluster = ClusterId(1)),
        Err(RefusalReason::WrongCluster)
    );
    assert_eq!(answer(|envelope, _| envelope.shard = ShardId(1)), Err(RefusalReason::WrongShard));
    assert_eq!(
        answer(|envelope, _| envelope.session = SessionId(1)),
        Err(RefusalReason::UnexpectedMessage)
    );

    let set = |id| {
        move |_: &mut Envelope, m: &mut Message| {
            if let Message::Welcome { from, .. } = m {
                *from = InstanceId(id);
            }
        }
    };
    assert_eq!(answer(set(9)), Err(RefusalReason::WrongInstance));
}

#[test]
fn a_welcome_must_choose_the_best_protocol_in_common() {
    let choose = |version| {
        move |_: &mut Envelope, m: &mut Message| {
            if let Message::Welcome { protocol, .. } = m {
                *protocol = version;
            }
        }
    };
    for version in [0, 1, 3] {
        assert_eq!(answer(choose(version)), Err(RefusalReason::NoCommonVersion));
    }
}

#[test]
fn a_replica_must_accept_blocks_as_large_as_the_primary_sends() {
    let cap = |bytes| {
        move |_: &mut Envelope, m: &mut Message| {
            if let Message::Welcome { capabilities, .. } = m {
                capabilities.max_block_bytes = bytes;
            }
        }
    };
    assert_eq!(answer(cap(u32::MAX)).unwrap().max_block_bytes, MAX_BLOCK_BYTES);
    assert_eq!(answer(cap(MAX_BLOCK_BYTES - 1)), Err(RefusalReason::BlocksTooLarge));
}
