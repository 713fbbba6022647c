//! Each format equals the fixture of its version, and another version is refused by name.

use std::fs;
use std::path::Path;

use outrigger::OnDiskStateMachine;
use outrigger::store::StoreError;
use outrigger_replica::internals::format_check::samples;

use super::commit_wait::{connect_as, declare};
use super::first;
use super::retention::{policy, retain, with_archive};
use crate::log::{
    Command, CommitGuarantee, Mode, Order, PrimaryTask, Receipt, Refusal, State, TakeOverCheck,
    TaskHealth, WhenFull,
};
use crate::service::{Kind, Report, Request};
use crate::store::Store;
use crate::testing::SEGMENT;
use crate::version;

fn assert_fixture(name: &str, encoded: &[u8]) {
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/pg_state").join(name);
    if fs::read(&fixture).is_ok_and(|bytes| bytes == encoded) {
        return;
    }

    let actual = std::env::temp_dir().join(format!("outrigger-pg-{name}"));
    fs::write(&actual, encoded).unwrap();
    panic!("{actual:?} differs from {fixture:?}; a released format needs a new version to change");
}

/// Returns commands of every kind in version 1, and the state that they lead to.
fn history() -> (Vec<Command>, State) {
    let source = first().promote().commit(2, 100);
    let steps: [&dyn Fn(&State) -> Command; 15] = [
        &|_| Command::Generation(7),
        &|_| Command::Order(Order::Reset { resets: 0 }),
        &|_| Command::Order(Order::SetMode(Mode::Protect)),
        &|state| source.connect(state),
        &|state| source.append(state, source.end() - SEGMENT - 20),
        &|state| Command::CommitGuarantee {
            seen: state.revision().unwrap(),
            guarantee: CommitGuarantee::CommitLevel("off".into()),
            flushed: source.end(),
        },
        &|_| Command::TakeOverChecked { server: "b".into(), outcome: TakeOverCheck::Passed },
        &|_| retain(with_archive(&["b", "db"])),
        &|_| Command::Need { resets: 1, server: "b".into(), from: 0 },
        &|_| Command::Archived { resets: 1, end: SEGMENT, timeline: 2 },
        &|state| {
            let change = state.switchover_requests.announce(
                PrimaryTask::Archive,
                "n",
                5,
                TaskHealth::Failing,
            );
            Command::SwitchoverRequest(change.unwrap())
        },
        &|state| Command::Order(state.fence_order().unwrap()),
        &|state| Command::Order(Order::Unfence { session: state.session }),
        &|_| Command::Generation(u128::MAX),
        &|_| Command::NewestTimeline { generation: u128::MAX, timeline: 2 },
    ];

    let mut state = State::default();
    let mut commands = Vec::new();
    for step in steps {
        let command = step(&state);
        state.apply(&command).unwrap_or_else(|refusal| panic!("{command:?}: {refusal}"));
        commands.push(command);
    }
    (commands, state)
}

fn state_file(commands: Vec<Command>) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), &()).unwrap();

    let mut transaction = store.begin().unwrap();
    for command in commands {
        Store::apply(&mut transaction, command).unwrap().unwrap();
    }
    Store::set_node_entry(&mut transaction, b"key", Some(b"value")).unwrap();
    store.commit(transaction).unwrap();

    store.sync().unwrap();
    fs::read(dir.path().join("state")).unwrap()
}

fn open(state_file: &[u8]) -> Result<State, StoreError> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("state"), state_file).unwrap();
    Ok(Store::open(dir.path(), &())?.state())
}

#[test]
fn the_state_file_equals_its_fixture() {
    let bytes = state_file(history().0);
    assert_eq!(format!("{:?}", open(&bytes).unwrap()), format!("{:?}", history().1));
    assert_fixture("state-1", &bytes);
}

#[test]
fn version_2_of_the_state_file_adds_the_choices_and_the_former_sources() {
    let (mut commands, mut state) = history();
    let successor = first().promote().commit(2, 100).promote();
    let steps: [&dyn Fn(&State) -> Command; 3] = [
        &|_| declare("m", with_archive(&["b", "db"]), WhenFull::Discard, &["m"]),
        &|state| Command::Order(Order::Unfence { session: state.session }),
        &|state| connect_as("b", &successor, state),
    ];
    for step in steps {
        let command = step(&state);
        state.apply(&command).unwrap();
        commands.push(command);
    }

    let bytes = state_file(commands.clone());
    assert_eq!(format!("{:?}", open(&bytes).unwrap()), format!("{state:?}"));

    commands[history().0.len()] = retain(with_archive(&["b", "db"]));
    let version_1 = state_file(commands);
    let header = b"outrigger-pg\x02\x00";
    let committed = &version_1[header.len()..version_1.len() - 4];
    let waiting = b"\x01\x01m\x01\x01\x02db\x80\x80\x40";
    assert_eq!(bytes[..bytes.len() - 4], [&header[..], committed, waiting].concat());
}

#[test]
fn a_state_file_of_another_version_is_refused_and_not_taken_for_corrupt() {
    let mut bytes = state_file(history().0);
    bytes["outrigger-pg".len()] = 99;
    assert!(matches!(open(&bytes), Err(StoreError::Corrupt { .. })));

    let (content, checksum) = bytes.split_last_chunk_mut().unwrap();
    *checksum = crc32c::crc32c(content).to_le_bytes();
    let error = open(&bytes).unwrap_err();
    assert!(!matches!(error, StoreError::Corrupt { .. }));
    assert!(error.to_string().contains("has version 99"), "{error}");
}

#[test]
fn the_commands_and_their_replies_equal_their_fixture() {
    type Exchange = (Vec<Command>, Vec<Result<Receipt, Refusal>>);
    let (commands, state) = history();
    let exchange: Exchange = (commands, vec![Ok(state.receipt()), Err(Refusal::Stale)]);

    let bytes = postcard::to_vec(&exchange).unwrap();
    let decoded: Exchange = postcard::from_bytes(&bytes).unwrap();
    assert_eq!(format!("{decoded:?}"), format!("{exchange:?}"));
    assert_fixture("commands-1", &bytes);
}

#[test]
fn version_2_of_the_commands_adds_declare() {
    let command = declare("m", policy(&["b"]), WhenFull::Wait, &["m"]);
    let expected = b"\x0b\x01m\x80\x80\x80\x02\x00\x01\x01b\x00\x01\x01m";
    assert_eq!(postcard::to_vec(&command).unwrap(), expected);
}

#[test]
fn version_3_of_the_commands_adds_append_by_magic() {
    let command = Command::AppendByMagic { session: 1, position: 2, bytes: b"wal"[..].into() };
    assert_eq!(postcard::to_vec(&command).unwrap(), b"\x0c\x01\x02\x03wal");
}

#[test]
fn every_refusal_equals_its_fixture() {
    let mut text = String::new();
    for (_, answer) in samples::<Result<u64, Refusal>>() {
        let for_commands = serde_json::to_string(&answer).unwrap();
        let for_nodes = postcard::to_vec(&answer).unwrap();
        text += &format!("{for_commands}\n{}\n", for_nodes.escape_ascii());
    }

    // Versions 2 and 3 of the commands add no refusal.
    assert_fixture(&format!("refusals-1-{}", version::REQUESTS), text.as_bytes());
}

#[test]
fn the_requests_and_their_answers_equal_their_fixture() {
    let (_, state) = history();
    let mut lines = Vec::new();
    for request in [
        Request::Report,
        Request::State,
        Request::WatchedFrom,
        Request::Init,
        Request::Order(state.fence_order().unwrap()),
        Request::TakeOverChecked { started_at: "1".into(), outcome: TakeOverCheck::Passed },
    ] {
        let query = request.to_query().unwrap();
        assert_eq!(Request::from_query(&query).unwrap().unwrap().to_query().unwrap(), query);
        lines.push(query);
    }

    let mut report = Report { servers: vec![first().server()], ..Report::default() };
    report.add(Kind::NotProtected, "subject", "message");
    lines.push(serde_json::to_string(&report).unwrap());
    lines.push(serde_json::to_string(&(&state, "outrigger")).unwrap());
    for reply in [Ok(state.receipt()), Err(Refusal::Stale)] {
        lines.push(serde_json::to_string(&reply).unwrap());
    }

    let text = lines.join("\n") + "\n";
    assert_fixture(&format!("requests-{}", version::REQUESTS), text.as_bytes());
}

#[test]
fn a_request_of_another_version_is_refused_even_if_it_could_be_read() {
    let error = Request::from_query("OUTRIGGER 99 \"Init\"").unwrap_err();
    assert!(error.to_string().contains("version 99"), "{error}");
}
