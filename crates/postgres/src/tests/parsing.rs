//! Tests that input from servers, clients and administrators is parsed correctly and never causes a
//! panic.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use outrigger_input::{Table, key_table};

use super::inputs::run_inputs;
use crate::config::Config;
use crate::log::{Command, CommitGuarantee, History, Mode, Order, State, WhenFull};
use crate::protocol::Endpoint;
use crate::store::write_file;
use crate::testing::{
    Postgres, SEGMENT, block_on, fuzz_client, fuzz_records, fuzz_server, fuzz_state, receive,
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
fn a_file_that_every_user_can_read_may_not_have_a_password() {
    // Every user can reach this directory, unlike some values of `TMPDIR`.
    let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
    let read = |conninfo: &str, mode| {
        let keys = "address = 'a:1'\npeers = ['a:1']\ndata_dir = '/data'\nplaintext = true";
        fs::write(&file, format!("{keys}\npostgresql = '{conninfo}'")).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        Config::read(file.path()).map(drop).map_err(|error| format!("{error:#}"))
    };

    assert_eq!(read("host=a", 0o644), Ok(()));
    for conninfo in ["host=a password=x", "postgresql://ann:x@a"] {
        assert_eq!(read(conninfo, 0o640), Ok(()));
        assert!(read(conninfo, 0o644).unwrap_err().contains("every user of this machine"));
    }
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

#[test]
fn a_wrong_value_is_refused_with_its_key_and_line() {
    let valid =
        "address = 'a:1'\npeers = ['a:1']\nplaintext = true\ndata_dir = 'd'\npostgresql = ''\n";
    assert_eq!(Config::parse(valid).unwrap().node.settings.retain_bytes, 0);

    for wrong in [
        "takeover = 3",
        "takeover = '0s'",
        "max_log_bytes = '8GB'",
        "metrics = 'http://a:2'",
        "admin_tls = '~/tls'",
        "name = 'Group'",
        "peers = ['a:1', 'b']",
        "peers = ['a:1', 'b:65535']",
        "postgresql = 'host=a,,b'",
    ] {
        let (key, _) = wrong.split_once(' ').unwrap();
        let others: Vec<_> = valid.lines().filter(|line| !line.starts_with(key)).collect();
        let error = Config::parse(&format!("\n{wrong}\n{}", others.join("\n"))).map(drop);
        let error = error.unwrap_err().to_string();
        assert!(error.contains(&format!("line 2: {key}: ")), "{error}");
    }
}

#[test]
fn the_spaces_in_a_list_of_servers_are_no_part_of_their_names() {
    let servers = Endpoint::parse_in("host='a, b'", [].into()).unwrap();
    assert_eq!(servers[1].to_string(), "b:5432");
}

#[test]
fn the_page_after_an_abandoned_record_is_recognized_by_the_flag_of_its_version() {
    let mut source = Postgres::default().commit(1, 100).crash().commit(2, 100);
    for page in source.bytes.chunks_mut(8192) {
        page[..2].copy_from_slice(&0xD121_u16.to_le_bytes());
        page[2] = page[2] & 3 | (page[2] & 8) >> 1;
    }

    let mut state = State::default();
    state.apply(&Command::Order(Order::SetMode(Mode::Protect))).unwrap();
    state.apply(&source.connect(&state)).unwrap();
    let stored = source.append(&state, u64::MAX);
    let Command::Append { session, position, bytes } = stored.clone() else { unreachable!() };

    // A stored command keeps the outcome that it had when it was written.
    assert!(state.clone().apply(&stored).is_err());
    let receipt = state.apply(&Command::AppendByMagic { session, position, bytes }).unwrap();
    assert_eq!(receipt.acknowledged, source.end());
}

/// With `UPDATE_DOCS=1`, the table is written instead of compared.
#[test]
fn the_reference_of_the_keys_is_derived_from_their_definitions() {
    let mut keys = Config::keys();
    keys.truncate(keys.len() - outrigger::NodeConfig::keys().len());

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/settings.md");
    let page = fs::read_to_string(path).unwrap();
    let (before, rest) = page.split_at(page.find("\n## Tuning\n").unwrap());
    let (before, _) = before.rsplit_once("---|\n").unwrap();
    let derived = format!("{before}---|\n{}{rest}", key_table(keys));

    if std::env::var_os("UPDATE_DOCS").is_some() {
        return fs::write(path, derived).unwrap();
    }
    assert_eq!(page, derived, "run this test with UPDATE_DOCS=1");
}
