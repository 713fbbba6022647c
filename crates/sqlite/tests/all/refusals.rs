//! What a command may do, and what becomes of one that may not.

use outrigger_node::{Failure, check_on_disk};
use outrigger_sqlite::{Database, RefusalKind};

use super::*;

struct Shop;

impl Release for Shop {
    const MIGRATIONS: &'static [Migration] = &[
        Migration::sql(
            "CREATE TABLE users (
                id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, since DEFAULT CURRENT_TIMESTAMP);
            CREATE TABLE orders (
                buyer REFERENCES users, payer REFERENCES users DEFERRABLE INITIALLY DEFERRED,
                amount CHECK (amount > 0));
            CREATE TABLE tokens (name, secret DEFAULT (randomblob(16)));
            CREATE VIRTUAL TABLE notes USING fts5(body);",
        ),
        Migration::index("CREATE INDEX users_by_day ON users (date(since))"),
    ];
}

const NAMES: &str = "SELECT name FROM users ORDER BY name";

#[test]
fn a_refused_command_is_undone_and_says_why() {
    let site = Site::new(1);
    let node = site.bootstrap::<Shop>().remove(0);
    write(&node, "INSERT INTO users (name) VALUES ('ada')").unwrap();

    for (sql, kind, message) in [
        ("INSERT INTO users (name) VALUES ('ada')", RefusalKind::Duplicate, "users.name"),
        ("INSERT OR ROLLBACK INTO users (name) VALUES ('ada')", RefusalKind::Duplicate, "UNIQUE"),
        ("INSERT INTO users (name) VALUES (NULL)", RefusalKind::Constraint, "NOT NULL"),
        ("INSERT INTO users (id, name) VALUES ('x', 'x')", RefusalKind::InvalidValue, "mismatch"),
        ("INSERT INTO orders (amount) VALUES (0)", RefusalKind::Constraint, "CHECK"),
        ("INSERT INTO orders (buyer) VALUES (9)", RefusalKind::ForeignKey, "FOREIGN KEY"),
        ("INSERT INTO orders (payer) VALUES (9)", RefusalKind::ForeignKey, "FOREIGN KEY"),
        ("SELECT json('{')", RefusalKind::InvalidValue, "JSON"),
        ("SELECT json_extract('{}', 'a')", RefusalKind::InvalidValue, "JSON"),
        ("SELECT abs(-9223372036854775808)", RefusalKind::InvalidValue, "overflow"),
        ("SELECT * FROM notes('\"')", RefusalKind::InvalidValue, "unterminated"),
        ("SELECT random()", RefusalKind::NotAllowed, "random() would differ"),
        ("INSERT INTO tokens (name) VALUES ('a')", RefusalKind::NotAllowed, "randomblob()"),
        ("SELECT date('now', 'LocalTime')", RefusalKind::NotAllowed, "time zone"),
        ("COMMIT", RefusalKind::NotAllowed, "transaction"),
        ("ATTACH ':memory:' AS other", RefusalKind::NotAllowed, "attached"),
        ("CREATE TEMP TABLE scratch (a)", RefusalKind::NotAllowed, "temporary"),
        ("CREATE TABLE temp.scratch (a)", RefusalKind::NotAllowed, "temporary"),
        ("PRAGMA recursive_triggers = ON", RefusalKind::NotAllowed, "recursive_triggers"),
        ("DELETE FROM outrigger_entries", RefusalKind::NotAllowed, "belongs to the node"),
    ] {
        let command = format!("INSERT INTO users (name) VALUES ('half'); {sql}");
        let refusal = write(&node, &command).unwrap_err();
        assert_eq!(refusal.kind, kind, "{sql}: {refusal}");
        assert!(refusal.message.contains(message), "{sql}: {refusal}");
        assert_eq!(read(&node, NAMES), "ada", "{sql}");
    }

    let own = write(&node, "INSERT INTO users (name) VALUES ('half'); SELECT 'refused'");
    assert_eq!((own.as_deref(), read(&node, NAMES).as_str()), (Ok("refused"), "ada"));
}

#[test]
fn commands_that_share_a_transaction_with_refused_ones_stay() {
    let site = Site::new(3);
    let nodes = site.bootstrap::<Shop>();

    // All writers want the same names, so each name is accepted once and refused often.
    let accepted: usize = std::thread::scope(|scope| {
        let writer = |node| {
            scope.spawn(move || {
                let sql = |name: &u32| {
                    format!("INSERT INTO orders (amount) VALUES (1); INSERT INTO users (name) VALUES ({name})")
                };
                (0..40).filter(|name| write(node, &sql(name)).is_ok()).count()
            })
        };
        let writers = Vec::from_iter(nodes.iter().cycle().take(12).map(writer));
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });

    assert_eq!(accepted, 40);
    for node in &nodes {
        assert_eq!(
            read(node, "SELECT count(*) FROM users UNION ALL SELECT count(*) FROM orders"),
            "40,40"
        );
    }
}

#[test]
fn the_present_is_the_time_of_the_command() {
    let site = Site::new(1);
    let time = std::time::UNIX_EPOCH + Duration::from_millis(1_000_000_000_250);
    let node = TestNode::<Shop>::open_blocking(site.config(0).with_clock(move || time)).unwrap();
    node.blocking().init().unwrap();

    for (expression, expected) in [
        ("CURRENT_TIMESTAMP", "2001-09-09 01:46:40"),
        ("CURRENT_DATE || ' ' || CURRENT_TIME", "2001-09-09 01:46:40"),
        ("datetime()", "2001-09-09 01:46:40"),
        ("date('NOW', '+1 day')", "2001-09-10"),
        ("time('subsec')", "01:46:40.250"),
        ("unixepoch()", "1000000000"),
        ("strftime('%s')", "1000000000"),
        ("strftime('now %Y', CAST('now' AS BLOB))", "now 2001"),
        ("timediff('now', '2001-09-08 01:46:40.250')", "+0000-00-01 00:00:00.000"),
        ("datetime(86400, 'unixepoch')", "1970-01-02 00:00:00"),
        ("date('no date')", "Null"),
    ] {
        assert_eq!(
            write(&node, &format!("SELECT {expression}")).unwrap(),
            expected,
            "{expression}"
        );
    }
    let since = write(&node, "INSERT INTO users (name) VALUES ('ada') RETURNING since");
    assert_eq!(since.unwrap(), "2001-09-09 01:46:40");
}

#[test]
fn an_error_that_another_release_might_not_share_is_no_refusal() {
    for (sql, cause) in [
        ("INSERT INTO users (nickname) VALUES ('ada')", "nickname"),
        (
            "ignoring errors: INSERT OR ROLLBACK INTO users (name) VALUES (NULL); \
             ignoring errors: INSERT INTO users (name) VALUES ('outside')",
            "has ended the transaction",
        ),
    ] {
        let site = Site::new(1);
        let node = site.bootstrap::<Shop>().remove(0);
        node.blocking().write(command(sql)).unwrap_err();

        let failure = node.blocking().failed();
        assert!(
            matches!(&failure, Failure::Command { message, .. } if message.contains(cause)),
            "{failure}"
        );
        node.blocking().shutdown().ok();

        let db = Connection::open(site.path().join("0/store/state.sqlite3")).unwrap();
        assert_eq!(query(&db, NAMES).unwrap(), "");
    }
}

fn check<R: Release>(commands: &[&str], contents: &str) -> Result<(), String> {
    let site = Site::new(3);
    let commands = Vec::from_iter(commands.iter().map(|sql| command(sql)));
    let contents = |db: &Database<Statements<R>>| db.read(|db| query(db, contents)).unwrap();
    check_on_disk(|| (), site.path(), &site.peers, &commands, contents).map_err(|it| it.to_string())
}

#[test]
fn the_database_passes_the_conformance_test() {
    let commands = [
        "INSERT INTO users (name) VALUES ('ada'); SELECT last_insert_rowid()",
        "SELECT last_insert_rowid() || ' ' || changes()",
        "INSERT INTO users (name) VALUES ('bob'); INSERT INTO users (name) VALUES ('ada')",
        "INSERT OR IGNORE INTO users (name) VALUES ('ada'); SELECT last_insert_rowid()",
        "INSERT INTO notes VALUES ('one')",
        "INSERT INTO notes VALUES ('two')",
        "INSERT INTO orders (payer) VALUES (2)",
        "INSERT INTO orders (payer) VALUES (2); INSERT INTO users (id, name) VALUES (2, 'eve')",
    ];
    check::<Shop>(&commands, "SELECT name || since FROM users UNION ALL SELECT payer FROM orders")
        .unwrap();
}

#[test]
fn the_conformance_test_finds_replies_that_an_upgrade_would_change() {
    struct Unordered;
    impl Release for Unordered {
        const MIGRATIONS: &'static [Migration] = &[
            Migration::sql("CREATE TABLE rows (a, b)"),
            Migration::index("CREATE INDEX by_a ON rows (a)"),
        ];
    }
    let commands =
        ["INSERT INTO rows (a) VALUES (2), (1)", "SELECT a FROM rows WHERE a > 0 LIMIT 1"];
    let error = check::<Unordered>(&commands, "SELECT a FROM rows ORDER BY a").unwrap_err();
    assert!(error.contains("before the local migrations"), "{error}");

    struct Widened;
    impl Release for Widened {
        const MIGRATIONS: &'static [Migration] =
            &[Migration::sql("CREATE TABLE rows (a)"), Migration::sql("ALTER TABLE rows ADD b")];
    }
    let error =
        check::<Widened>(&["INSERT INTO rows (b) VALUES (1)"], "SELECT a FROM rows").unwrap_err();
    assert!(error.contains("with schema version 1"), "{error}");
}
