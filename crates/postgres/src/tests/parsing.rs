//! Tests that input from servers, clients and administrators is parsed correctly and never causes a
//! panic.

use super::inputs::run_inputs;
use crate::config::Config;
use crate::log::{CommitGuarantee, History, State, WhenFull};
use crate::protocol::Endpoint;
use crate::store::write_file;
use crate::testing::{
    SEGMENT, block_on, fuzz_client, fuzz_records, fuzz_server, fuzz_state, receive,
};

#[test]
fn no_bytes_from_a_server_or_a_client_cause_a_panic() {
    run_inputs("pg_records", 3_000, 100, fuzz_records);
    run_inputs("pg_client", 10_000, 1_000, fuzz_client);
    run_inputs("pg_server", 10_000, 1_000, fuzz_server);
}

#[test]
fn no_bytes_from_a_disk_or_another_node_cause_a_panic() {
    run_inputs("pg_state", 10_000, 1_000, fuzz_state);
}

#[test]
fn the_corpus_of_the_client_reaches_the_state_machine() {
    let mut state = State::default();
    block_on(receive(include_bytes!("../../../../fuzz/corpus/pg_client/stream"), &mut state)).ok();
    assert_eq!(state.receipt().end, SEGMENT + 48);
}

#[test]
fn the_guarantee_follows_from_the_names_of_the_standbys() {
    for (names, connected, guarantee) in [
        ("ANY 1 (outrigger)", "b", CommitGuarantee::InGroup),
        ("\"Outrigger\"", "", CommitGuarantee::InGroup),
        ("FIRST 2 (b, outrigger)", "b", CommitGuarantee::InGroup),
        ("outrigger", "outrigger", CommitGuarantee::InGroupOrOnStandby),
        ("outrigger, \"b, (c)\"", "", CommitGuarantee::InGroupOrOnStandby),
        ("ANY 1 (a, b, outrigger)", "b", CommitGuarantee::InGroupOrOnStandby),
        ("ANY 1 (b, c, outrigger)", "b c", CommitGuarantee::TooManyStandbys),
        ("ANY 1 (b, outrigger)", "b b", CommitGuarantee::TooManyStandbys),
        ("1 (a, b, c, outrigger)", "", CommitGuarantee::TooManyStandbys),
        ("outrigger, *", "", CommitGuarantee::Wildcard),
        ("outrigger2", "", CommitGuarantee::NotNamed),
        ("", "", CommitGuarantee::NotNamed),
    ] {
        let connected = Vec::from_iter(connected.split_whitespace().map(str::to_owned));
        assert_eq!(CommitGuarantee::of(names, "outrigger", &connected, 2), guarantee, "{names}");
    }
}

#[test]
fn a_timeline_that_a_standby_never_reached_holds_no_log() {
    let history = History::parse(3, "1\t0/900\tx\n\n2\t0/500\tx\n".into()).unwrap();
    assert_eq!([0x500, 0x501, 0xA00].map(|position| history.timeline_before(position)), [1, 3, 3]);
    assert_eq!(
        [1, 2, 4].map(|timeline| history.file(timeline)),
        [None, Some("1\t0/900\tx\n"), None]
    );
    assert!(History::parse(2, "2\t0/900\tx\n".into()).is_err());
}

#[test]
fn uris_and_keywords_mean_the_same_and_override_the_environment() {
    let environment =
        [("PGUSER", "eve"), ("PGPASSWORD", "other"), ("PGHOST", "c"), ("PGPORT", "9")];
    let parse = |text| {
        Endpoint::parse_in(
            text,
            environment.map(|(name, value)| (name.into(), value.into())).into(),
        )
    };

    for text in [
        "postgres://ann:a%20sslmode%3D'@a:1,b:2?sslmode=verify-full&sslrootcert=/my%20root",
        r"host=a,b port = 1,2 password='a sslmode=\'' sslmode = verify-full sslrootcert=/my\ root user=ann",
    ] {
        let servers = parse(text).unwrap();
        assert_eq!(Vec::from_iter(servers.iter().map(ToString::to_string)), ["a:1", "b:2"]);
        let found =
            ["user", "password", "sslmode", "sslrootcert"].map(|key| servers[1].setting(key));
        assert_eq!(found, ["ann", "a sslmode='", "verify-full", "/my root"].map(Some));
    }

    let default = parse("").unwrap().remove(0);
    assert_eq!((&*default.to_string(), default.user()), ("c:9", "eve"));
    for wrong in ["sslmode=yes", "host=a,b,c port=1,2", "hots=a", "password='a"] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn the_first_matching_line_of_the_password_file_counts() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pgpass");
    write_file(&path, b"b:*:*:*:no\na:5432:replication:ann:x\\:y\n*:*:*:ann:last\n").unwrap();
    let conninfo = format!("host=a user=ann passfile={}", path.display());
    let server = Endpoint::parse_in(&conninfo, [].into()).unwrap().remove(0);

    assert_eq!(server.password("replication").unwrap(), b"x:y");
    assert_eq!(server.password("postgres").unwrap(), b"last");
}

#[test]
fn the_packaged_file_is_valid_and_a_misspelled_key_is_not() {
    let text = &include_str!("../../../../deploy/outrigger-pg.toml").replace("HOST", "db1");
    Config::parse(text).unwrap();
    assert!(Config::parse(&format!("{text}\nmax_log_byte = 1")).is_err());
}

#[test]
fn commits_wait_at_the_limit_unless_the_file_chooses_discarding() {
    let text = &include_str!("../../../../deploy/outrigger-pg.toml").replace("HOST", "db1");
    let parse = |line| Config::parse(&format!("{text}\n{line}")).map(|config| config.when_full);
    assert_eq!(parse("").unwrap(), WhenFull::Wait);
    assert_eq!(parse("when_full = 'discard'").unwrap(), WhenFull::Discard);
    assert!(parse("when_full = 'drop'").is_err());
}

#[test]
fn an_archive_command_that_only_pretends_is_refused() {
    let text = &include_str!("../../../../deploy/outrigger-pg.toml").replace("HOST", "db1");
    let parse = |command| Config::parse(&format!("{text}\narchive_command = '{command}'"));
    assert!(parse("true").is_err_and(|error| error.to_string().contains("remove the key")));
    assert!(parse("cp %p /archive").is_ok());
}
