//! Tests of the acceptor: promises, accepted values and rejections, its encoding and its file.

use outrigger_net::internals::rpc::Encoding;
use outrigger_net::{CodecError, ConfigVersion, ShardConfig};
use outrigger_replica::internals::voters::{
    Acceptor, PaxosReply, PaxosRequest, RegisterValue, RejectReason, VoterFile, VoterId, VoterList,
    VoterReply, VoterRequest,
};
use outrigger_replica::internals::{ConfigError, MemorySlots, Rules};
use outrigger_wal::{ClusterId, DurableMark, Epoch, Lsn};
use proptest::prelude::*;

use crate::configs::{self, A, B, CLUSTER, epoch, next, pair};

fn value(config: ShardConfig) -> RegisterValue {
    RegisterValue { config, voters: VoterList::new(vec![vec!["host:1".to_owned()]; 3]) }
}

/// Holds version 5 of epoch 1.
fn voter() -> Acceptor {
    Acceptor::create(CLUSTER, VoterId(1), value(pair())).unwrap()
}

fn request(operation: PaxosRequest) -> VoterRequest {
    VoterRequest { cluster: CLUSTER, voter: VoterId(1), from: A, op: 9, request: operation }
}

fn step(voter: &mut Acceptor, operation: PaxosRequest) -> (bool, PaxosReply) {
    let (next, response) = voter.step(&request(operation), Rules::all());
    assert_eq!((response.op, response.voter, response.cluster), (9, VoterId(1), CLUSTER));
    let changed = next.is_some();
    if let Some(next) = next {
        *voter = next;
    }
    (changed, response.reply)
}

fn promise(voter: &mut Acceptor, epoch: Epoch) -> (bool, PaxosReply) {
    step(voter, PaxosRequest::Prepare { epoch })
}

fn accept(voter: &mut Acceptor, config: &ShardConfig) -> (bool, PaxosReply) {
    step(voter, PaxosRequest::Accept { value: value(config.clone()) })
}

fn reject_reason(reply: &PaxosReply) -> Option<RejectReason> {
    match reply {
        PaxosReply::Rejected { reason, .. } => Some(*reason),
        _ => None,
    }
}

#[test]
fn a_read_returns_the_accepted_value_and_changes_nothing() {
    let mut voter = voter();
    let (changed, reply) = step(&mut voter, PaxosRequest::Read);
    assert_eq!(
        (changed, reply),
        (false, PaxosReply::Current { promised: epoch(1), newest: value(pair()) })
    );
}

#[test]
fn a_repeated_prepare_gets_the_same_promise() {
    let mut voter = voter();
    let promised = PaxosReply::Promised { epoch: epoch(4), newest: value(pair()) };
    assert_eq!(promise(&mut voter, epoch(4)), (true, promised.clone()));
    assert_eq!(promise(&mut voter, epoch(4)), (false, promised), "a duplicate changes nothing");
    assert_eq!(voter.promised(), epoch(4));
}

#[test]
fn lower_epochs_and_foreign_nonces_are_rejected() {
    let mut voter = voter();
    assert!(promise(&mut voter, epoch(4)).0);
    let foreign = Epoch { number: 4, nonce: 1 };
    let rows = [(epoch(3), RejectReason::LowerEpoch), (foreign, RejectReason::ForeignNonce)];

    for (epoch_asked, refusal) in rows {
        let (changed, reply) = promise(&mut voter, epoch_asked);
        assert_eq!((changed, reject_reason(&reply)), (false, Some(refusal)));
        let late = next(&pair(), |new| new.epoch = epoch_asked);
        let (changed, reply) = accept(&mut voter, &late);
        assert_eq!((changed, reject_reason(&reply)), (false, Some(refusal)));

        let current =
            PaxosReply::Rejected { reason: refusal, promised: epoch(4), newest: value(pair()) };
        assert_eq!(reply, current, "a rejection names the current epoch and value");
    }

    let (_, reply) = accept(&mut voter, &next(&pair(), |_| {}));
    assert_eq!(
        reject_reason(&reply),
        Some(RejectReason::LowerEpoch),
        "a late accept request of the previous epoch"
    );
}

#[test]
fn accepting_a_higher_epoch_promises_it() {
    let mut voter = voter();
    let config = next(&pair(), |new| new.epoch = epoch(7));
    let accepted = PaxosReply::Accepted { epoch: epoch(7), version: ConfigVersion(6) };
    assert_eq!(accept(&mut voter, &config), (true, accepted.clone()));
    assert_eq!((voter.promised(), &voter.accepted().config), (epoch(7), &config));
    assert_eq!(accept(&mut voter, &config), (false, accepted), "duplicate");
}

#[test]
fn epoch_and_version_identify_one_value_forever() {
    let mut voter = voter();
    let six = next(&pair(), |new| new.replicas[1].is_member = false);
    let seven = next(&six, |_| {});
    assert!(accept(&mut voter, &six).0);

    let other = next(&pair(), |_| {});
    let (changed, reply) = accept(&mut voter, &other);
    assert_eq!((changed, reject_reason(&reply)), (false, Some(RejectReason::ConflictingValue)));
    assert!(accept(&mut voter, &seven).0);

    let (changed, reply) = accept(&mut voter, &six);
    assert_eq!(
        (changed, reject_reason(&reply)),
        (false, Some(RejectReason::LowerVersion)),
        "a late accept request"
    );
}

#[test]
fn a_misdirected_request_changes_nothing() {
    let voter = voter();
    let promise = || request(PaxosRequest::Prepare { epoch: epoch(9) });
    let replaced = voter.step(&VoterRequest { voter: VoterId(2), ..promise() }, Rules::all()).1;
    let newest = Some(value(pair()));
    assert!(
        matches!(replaced.reply, PaxosReply::Misdirected { newest: got, .. } if got == newest),
        "a candidate with an old list learns the new one"
    );

    let strangers = [
        (VoterRequest { cluster: ClusterId(0xBAD), ..promise() }, "belongs to cluster"),
        (VoterRequest { voter: VoterId(2), ..promise() }, "this is voter 1"),
    ];

    for (request, text) in strangers {
        let (next, response) = voter.step(&request, Rules::all());
        assert_eq!(next, None);
        assert!(
            matches!(response.reply, PaxosReply::Misdirected { text: got, .. } if got.contains(text))
        );
    }
}

#[test]
fn an_acceptor_needs_a_place_in_the_list_and_a_valid_value() {
    assert!(Acceptor::create(CLUSTER, VoterId(3), value(pair())).is_err());
    let unsound = ShardConfig { primary: configs::C, ..pair() };
    assert!(Acceptor::create(CLUSTER, VoterId(0), value(unsound)).is_err());
}

#[test]
fn promises_survive_a_restart() {
    let slots = MemorySlots::default();
    let boxed = || Box::new(slots.clone());
    let mut file = VoterFile::create(boxed(), voter(), Rules::all()).unwrap();
    let response = file.handle(&request(PaxosRequest::Prepare { epoch: epoch(4) })).unwrap();
    assert_eq!(response.reply, PaxosReply::Promised { epoch: epoch(4), newest: value(pair()) });

    let again = VoterFile::open(boxed(), Rules::all()).unwrap();
    assert_eq!(again.acceptor(), file.acceptor());
    assert_eq!(again.acceptor().promised(), epoch(4));

    let twice = VoterFile::create(boxed(), voter(), Rules::all());
    assert!(matches!(twice, Err(ConfigError::Exists { .. })));
}

#[test]
fn a_voter_that_lost_its_file_does_not_vote() {
    let lost = VoterFile::open(Box::new(MemorySlots::default()), Rules::all());
    assert!(matches!(lost, Err(ConfigError::VoterLost { .. })));
    let slots = MemorySlots::default();
    drop(VoterFile::create(Box::new(slots.clone()), voter(), Rules::all()).unwrap());

    for slot in [0, 1] {
        slots.set(slot, Some(bytes::Bytes::from_static(b"rot")));
    }

    let rotten = VoterFile::open(Box::new(slots), Rules::all());
    assert!(matches!(rotten, Err(ConfigError::Corrupt { .. })));
}

#[test]
fn a_voter_stops_answering_after_a_failed_save() {
    let slots = MemorySlots::default();
    let mut file = VoterFile::create(Box::new(slots.clone()), voter(), Rules::all()).unwrap();
    slots.fail_after(Some(1));
    assert!(file.handle(&request(PaxosRequest::Prepare { epoch: epoch(4) })).is_err());

    slots.fail_after(None);
    assert!(file.handle(&request(PaxosRequest::Read)).is_err(), "its last promise is unknown");
    let again = VoterFile::open(Box::new(slots), Rules::all()).unwrap();
    assert_eq!(again.acceptor().promised(), epoch(4), "the newer slot counts");
}

fn sample_replies() -> Vec<VoterReply> {
    let replies = vec![
        PaxosReply::Current { promised: epoch(2), newest: value(pair()) },
        PaxosReply::Promised { epoch: epoch(2), newest: value(pair()) },
        PaxosReply::Accepted { epoch: epoch(2), version: ConfigVersion(8) },
        PaxosReply::Rejected {
            reason: RejectReason::ConflictingValue,
            promised: epoch(2),
            newest: value(pair()),
        },
        PaxosReply::Misdirected { text: "no".to_owned(), newest: None },
        PaxosReply::Misdirected { text: String::new(), newest: Some(value(pair())) },
    ];

    let response = |reply| VoterReply {
        cluster: CLUSTER,
        voter: VoterId(2),
        op: 77,
        primary_silence_millis: 12,
        missed_epoch: Some(7),
        commit: DurableMark { epoch: 2, lsn: Lsn(4_096) },
        reply,
    };
    replies.into_iter().map(response).collect()
}

#[test]
fn messages_round_trip_and_trailing_bytes_are_refused() {
    let operations = [
        PaxosRequest::Read,
        PaxosRequest::Watch { commit: DurableMark { epoch: 2, lsn: Lsn(4_096) } },
        PaxosRequest::Prepare { epoch: epoch(3) },
        PaxosRequest::Accept { value: value(next(&pair(), |new| new.primary = B)) },
    ];

    for operation in operations {
        let bytes = request(operation.clone()).encode().unwrap();
        assert_eq!(VoterRequest::decode(&bytes), Ok(request(operation)));
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(VoterRequest::decode(&longer.into()), Err(CodecError::Trailing));
    }

    for response in sample_replies() {
        let bytes = response.encode().unwrap();
        assert_eq!(VoterReply::decode(&bytes), Ok(response));
        let newer = [&[9], &bytes[1..]].concat().into();
        let refused =
            CodecError::UnknownVersion { found: 9, known: outrigger_net::internals::rpc::VERSION };
        assert_eq!(VoterReply::decode(&newer), Err(refused));
    }

    let bytes = voter().encode().unwrap();
    assert_eq!(Acceptor::decode(&bytes), Ok(voter()));
}

proptest! {
    #[test]
    fn what_a_decoder_accepts_survives_another_encoding(
        bytes in proptest::collection::vec(any::<u8>(), 0..200),
        at in any::<prop::sample::Index>(),
        flip in 1_u8..,
    ) {
        let check_round_trip = |bytes: &[u8]| {
            let bytes = &bytes::Bytes::copy_from_slice(bytes);
            if let Ok(request) = VoterRequest::decode(bytes) {
                assert_eq!(VoterRequest::decode(&request.encode().unwrap()), Ok(request));
            }
            if let Ok(response) = VoterReply::decode(bytes) {
                assert_eq!(VoterReply::decode(&response.encode().unwrap()), Ok(response));
            }
            if let Ok(voter) = Acceptor::decode(bytes) {
                assert_eq!(Acceptor::decode(&voter.encode().unwrap()), Ok(voter));
            }
        };
        check_round_trip(&bytes);
        let mut good: Vec<_> = sample_replies().iter().map(|response| response.encode().unwrap().to_vec()).collect();
        good.push(voter().encode().unwrap().to_vec());
        for mut bytes in good {
            let at = at.index(bytes.len());
            bytes[at] ^= flip;
            check_round_trip(&bytes);
            check_round_trip(&bytes[..at]);
        }
    }
}
