//! A database that retains log for its consumers.

use outrigger_wal::Lsn;

use super::*;

struct Topic;

impl SqliteStateMachine for Topic {
    /// A message, and the position of the consumer if it has moved.
    type Command = (String, Option<i64>);
    type Reply = i64;

    const MIGRATIONS: &'static [Migration] = &[Migration::sql(
        "CREATE TABLE consumers (position INTEGER NOT NULL); INSERT INTO consumers VALUES (0)",
    )];

    fn apply(db: &Connection, (_, position): Self::Command) -> rusqlite::Result<i64> {
        db.execute("UPDATE consumers SET position = coalesce(?, position)", [position])?;
        Ok(outrigger_node::ApplyContext::current().lsn.0.cast_signed())
    }

    /// This fails until the migration has run.
    fn retain_from(db: &Connection) -> rusqlite::Result<Option<Lsn>> {
        let mut query = db.prepare_cached("SELECT min(position) FROM consumers")?;
        let position: Option<i64> = query.query_row([], |row| row.get(0))?;
        Ok(position.map(|position| Lsn(position.cast_unsigned())))
    }
}

#[test]
fn the_log_is_kept_from_the_position_in_a_table() {
    let site = Site::new(1);
    let mut config = site.config(0).with_segment_bytes(4 << 20);
    config.settings.retain_bytes = 0;
    config.settings.slot_min_free_bytes = 0;
    let node = Node::<Sqlite<Topic>>::open_blocking(config).unwrap();
    node.blocking().init().unwrap();

    let write = |position| node.blocking().write(("m".repeat(200_000), position)).unwrap().unwrap();
    let ends = Vec::from_iter((0..55).map(|_| write(None)));
    write(Some(ends[25]));
    eventually("log is recycled", || {
        node.blocking().take_snapshot().unwrap();
        *node.blocking().log_range().unwrap().start() > Lsn::ZERO
    });

    let mut feed = node.subscribe(Lsn(ends[25].cast_unsigned()));
    assert_eq!(feed.blocking().recv().unwrap().0, Lsn(ends[26].cast_unsigned()));
}
