//! Tests of the key-value protocol's encoding.

use outrigger_replica::ReadToken;
use outrigger_wal::{Epoch, Lsn};

use super::*;

fn requests() -> Vec<Request> {
    let key = Bytes::from_static(b"key");
    let put = Change::Put { key: key.clone(), value: Bytes::from_static(b"value") };
    let delete = Change::Delete { key: key.clone() };
    vec![
        Request::Write {
            client: Some(ClientId(7)),
            sequence: 1,
            map_version: Some(MapVersion(3)),
            changes: vec![put, delete],
        },
        Request::Write {
            client: Some(ClientId(u128::MAX)),
            sequence: u64::MAX,
            map_version: None,
            changes: vec![],
        },
        Request::Write { client: None, sequence: 0, map_version: None, changes: vec![] },
        Request::WriteAtLevel {
            level: SyncLevel::Applied,
            client: Some(ClientId(7)),
            sequence: 2,
            map_version: Some(MapVersion(3)),
            changes: vec![Change::Delete { key: key.clone() }],
        },
        Request::Get { key: key.clone() },
        Request::Read { key: key.clone(), consistency: ReadConsistency::Local, timeout_millis: 9 },
        Request::Read {
            key: key.clone(),
            consistency: ReadConsistency::AtLeast(Lsn(4096)),
            timeout_millis: 9,
        },
        Request::Read { key: key.clone(), consistency: token(), timeout_millis: 9 },
        Request::Read {
            key: key.clone(),
            consistency: ReadConsistency::Linearizable,
            timeout_millis: 9,
        },
        Request::Scan { from: Bytes::new(), limit: 9, buckets: None },
        Request::Scan { from: Bytes::new(), limit: 9, buckets: Some(some_buckets()) },
        Request::Count { buckets: None },
        Request::Count { buckets: Some(some_buckets()) },
        Request::Status { shard: None },
        Request::Status { shard: Some(ShardId(4)) },
        Request::WriteStatus {
            client: ClientId(1),
            sequence: 2,
            map_version: Some(MapVersion(3)),
            key: Some(key.clone()),
        },
        Request::Settle {
            client: ClientId(1),
            sequence: 2,
            map_version: Some(MapVersion(3)),
            key: Some(key),
        },
        Request::Settle { client: ClientId(1), sequence: 2, map_version: None, key: None },
        Request::BucketMap,
        Request::BucketOwners,
    ]
}

fn token() -> ReadConsistency {
    let epoch = Epoch { number: 3, nonce: 0xAB };
    ReadConsistency::Token(Token { shard: ShardId(2), write: ReadToken { epoch, end: Lsn(4200) } })
}

#[test]
fn a_printed_read_token_can_be_parsed() {
    let ReadConsistency::Token(printed) = token() else { unreachable!() };
    assert_eq!(format!("token={printed}").parse(), Ok(token()));
    assert_eq!("lsn=4096".parse(), Ok(ReadConsistency::AtLeast(Lsn(4096))));
    for text in ["", "lsn", "lsn=x", "token=3.ab.4200", "token=2:3.ab", "token=2:3.xy.1", "Local"] {
        assert!(text.parse::<ReadConsistency>().is_err(), "{text}");
    }
}

fn some_buckets() -> BucketSet {
    let mut set = BucketSet::EMPTY;
    for bucket in BucketCount::MAX.buckets().filter(|bucket| bucket.number() % 3 == 0) {
        set.insert(bucket);
    }
    set
}

fn answers() -> Vec<Answer> {
    let position =
        CommitPosition { shard: ShardId(2), epoch: Some(3), lsn: Lsn(4096), end: Lsn(4200) };
    let full = Status {
        epoch: 1,
        is_serving: true,
        commit: 2,
        applied: 3,
        durable: 4,
        end: 5,
        last_truncation: Some(Truncation { from: 6, to: 7, saved_bytes: 8 }),
        last_join: Some(ReplicaJoin {
            instance: InstanceId(9),
            from: 10,
            to: 11,
            stored_bytes: 12,
            wire_bytes: 13,
        }),
    };

    vec![
        Answer::Committed(position),
        Answer::TooLong { text: "no".to_owned() },
        Answer::Refused { text: "no".to_owned() },
        Answer::InDoubt(Some(position)),
        Answer::InDoubt(None),
        Answer::Committed(CommitPosition { epoch: None, ..position }),
        Answer::Unknown,
        Answer::TooOld,
        Answer::SessionEnded,
        Answer::NotPrimary { hint: None },
        Answer::NotPrimary { hint: Some("sdw1:7000".to_owned()) },
        Answer::Busy,
        Answer::Value(None),
        Answer::Value(Some(Bytes::from_static(b""))),
        Answer::Rows(vec![(Bytes::from_static(b"k"), Bytes::from_static(b"v"))]),
        Answer::Count(5),
        Answer::Status(Status::default()),
        Answer::Status(full),
        Answer::Failed { text: "x".repeat(1024) },
        Answer::Moved { map_version: Some(MapVersion(7)) },
        Answer::Moved { map_version: None },
        Answer::BucketMap { version: Some(MapVersion(7)), shards: 8 },
        Answer::BucketMap { version: None, shards: 0 },
        Answer::BucketOwners(None),
        Answer::BucketOwners(Some(BucketOwners(vec![ShardId(3); BucketCount::MIN.get()]))),
        Answer::LevelReached { position, epoch_nonce: 6, committed: false },
    ]
}

#[test]
fn encoding_round_trips() {
    for request in requests() {
        assert_eq!(Request::decode(request.encode().unwrap()), Ok(request));
    }
    for answer in answers() {
        assert_eq!(Answer::decode(answer.encode().unwrap()), Ok(answer));
    }
}

#[test]
fn truncated_and_overlong_messages_are_refused() {
    for body in requests().iter().map(|request| request.encode().unwrap()) {
        for len in 0..body.len() {
            assert!(Request::decode(body.slice(..len)).is_err());
        }
        let longer = Bytes::from([&body[..], &[0]].concat());
        assert!(Request::decode(longer).is_err());
    }

    for body in answers().iter().map(|answer| answer.encode().unwrap()) {
        for len in 0..body.len() {
            assert!(Answer::decode(body.slice(..len)).is_err());
        }
        let longer = Bytes::from([&body[..], &[0]].concat());
        assert_eq!(Answer::decode(longer), Err(CodecError::Trailing));
    }
}

#[test]
#[ignore = "slow"]
fn a_changed_byte_never_decodes_to_the_same_request_and_never_panics() {
    for request in requests() {
        let body = request.encode().unwrap();
        for at in 0..body.len() {
            for byte in 0..=255 {
                let mut changed = body.to_vec();
                changed[at] = byte;
                let same = changed == body;
                if let Ok(found) = Request::decode(changed.into()) {
                    assert_eq!(found == request, same);
                }
            }
        }
    }
}

#[test]
fn another_version_is_reported() {
    for found in [0, PROTOCOL.version - 1, PROTOCOL.version + 1] {
        let other = Bytes::from(vec![found, 4]);
        assert_eq!(
            Request::decode(other),
            Err(CodecError::UnknownVersion { found, known: PROTOCOL.version })
        );
    }
}

#[test]
fn a_bucket_set_contains_what_was_inserted() {
    let set = some_buckets();
    for bucket in BucketCount::MAX.buckets() {
        assert_eq!(set.contains(bucket), bucket.number() % 3 == 0);
    }
}

#[test]
fn oversized_values_are_not_encoded() {
    let value = Bytes::from(vec![0; MAX_VALUE_BYTES + 1]);
    let put = Change::Put { key: Bytes::new(), value };
    let write = Request::Write {
        client: Some(ClientId(1)),
        sequence: 1,
        map_version: Some(MapVersion(1)),
        changes: vec![put],
    };
    assert!(matches!(write.encode(), Err(CodecError::TooLong { .. })));
}

#[test]
fn a_receiver_enforces_the_limits_that_a_sender_ignores() {
    let receive = |changes| {
        let write = Request::Write {
            client: Some(ClientId(1)),
            sequence: 1,
            map_version: Some(MapVersion(1)),
            changes,
        };
        Request::decode(PROTOCOL.encode(&write))
    };
    let put = |key_bytes, value_bytes| Change::Put {
        key: vec![0; key_bytes].into(),
        value: vec![0; value_bytes].into(),
    };

    assert!(receive(vec![put(MAX_KEY_BYTES, MAX_VALUE_BYTES)]).is_ok());
    assert!(receive(vec![put(MAX_KEY_BYTES + 1, 0)]).is_err());
    assert!(receive(vec![put(0, MAX_VALUE_BYTES + 1)]).is_err());

    assert!(receive(vec![put(0, 0); MAX_ROWS]).is_ok());
    // `TooLong` would mean that the whole list was built before it was refused.
    assert!(matches!(receive(vec![put(0, 0); MAX_ROWS + 1]), Err(CodecError::Malformed { .. })));
}

#[test]
fn a_length_that_the_bytes_do_not_back_allocates_nothing() {
    // Each of these ends with a length of 0. An allocation of the new one would abort the process.
    let answers = [
        Answer::Rows(Vec::new()),
        Answer::Value(Some(Bytes::new())),
        Answer::Failed { text: String::new() },
    ];

    for answer in answers {
        let mut body = answer.encode().unwrap().to_vec();
        assert_eq!(body.pop(), Some(0));
        body.extend(postcard::to_vec(&(1_u64 << 56)).unwrap());
        assert_eq!(Answer::decode(body.into()), Err(CodecError::Short));
    }
}

#[test]
fn a_long_reason_is_truncated_between_two_characters() {
    let body = Answer::Failed { text: "€".repeat(1000) }.encode().unwrap();
    assert_eq!(Answer::decode(body), Ok(Answer::Failed { text: "€".repeat(341) }));

    let body = Answer::NotPrimary { hint: Some("€".repeat(1000)) }.encode().unwrap();
    assert_eq!(Answer::decode(body), Ok(Answer::NotPrimary { hint: Some("€".repeat(341)) }));
}
