//! Groups that begin with an existing database file.

use std::path::PathBuf;

use super::*;

struct Notes;

impl Release for Notes {
    const MIGRATIONS: &'static [Migration] = &[
        Migration::sql("CREATE TABLE notes (body)"),
        Migration::sql("ALTER TABLE notes ADD stars DEFAULT 0"),
    ];
}

const OLD: &str = "CREATE TABLE notes (body); INSERT INTO notes VALUES ('a'), ('b'), ('c');
    DELETE FROM notes WHERE body = 'a';";

fn create(site: &Site, name: &str, sql: &str) -> (PathBuf, Connection) {
    let file = site.path().join(name);
    let db = Connection::open(&file).unwrap();
    db.execute_batch(sql).unwrap();
    (file, db)
}

#[test]
fn an_import_takes_the_journal_along_and_runs_the_missing_migrations() {
    let site = Site::new(3);

    // The connection stays open, so the rows are only in the journal, as after a crash.
    let sql = format!("PRAGMA journal_mode = WAL; PRAGMA user_version = 1; {OLD}");
    let (file, _db) = create(&site, "my notes.db", &sql);
    let before = std::fs::read(&file).unwrap();

    let open = |index| TestNode::<Notes>::open_blocking(site.config(index).with_import(&file));
    let nodes = [0, 1, 2].map(|index| open(index).unwrap());
    nodes[0].blocking().init().unwrap();

    for node in &nodes {
        assert_eq!(read(node, "SELECT rowid || body || stars FROM notes"), "2b0,3c0");
    }
    assert_eq!(std::fs::read(&file).unwrap(), before);
}

#[test]
fn an_import_without_usable_data_starts_no_group() {
    let files = Site::new(1);
    let text = files.path().join("notes.txt");
    std::fs::write(
        &text,
        "This is no database, although it is long enough to have a header. ".repeat(9),
    )
    .unwrap();

    let (damaged, _) = create(&files, "damaged.db", &format!("PRAGMA user_version = 1; {OLD}"));
    let mut bytes = std::fs::read(&damaged).unwrap();
    bytes[4096..4200].fill(0xFF);
    std::fs::write(&damaged, bytes).unwrap();

    for (path, cause) in [
        (files.path().join("missing.db"), "give the database's file"),
        (files.path().to_owned(), "give the database's file"),
        (create(&files, "empty.db", "").0, "no tables"),
        (text, "not a database"),
        (damaged, "corrupt"),
        (create(&files, "unnumbered.db", OLD).0, "imported_schema_version"),
        (create(&files, "newer.db", &format!("PRAGMA user_version = 3; {OLD}")).0, "version 3"),
    ] {
        let site = Site::new(1);
        let node = TestNode::<Notes>::open_blocking(site.config(0).with_import(&path)).unwrap();
        let error = node.blocking().init().unwrap_err().to_string();
        assert!(error.contains(cause), "{}: {error}", path.display());
    }
}
