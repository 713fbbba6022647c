//! Changes of the schema in a running group.

use std::sync::atomic::{AtomicBool, Ordering};

use outrigger_archive::{Location, Target};
use outrigger_node::internals::GroupState;
use outrigger_node::{Backup, ErrorKind, PendingMigration, Restore, WaitingFor};
use outrigger_testkit::TIMEOUT;

use super::*;

const CREATE: Migration = Migration::sql(
    "CREATE TABLE users (id INTEGER PRIMARY KEY, name);
    CREATE TABLE posts (author REFERENCES users ON DELETE CASCADE);",
);

struct First;

impl Release for First {
    const MIGRATIONS: &'static [Migration] = &[CREATE];
}

struct Second;

impl Release for Second {
    const MIGRATIONS: &'static [Migration] = &[
        CREATE,
        Migration::sql(
            "CREATE TABLE wider (id INTEGER PRIMARY KEY, name, since DEFAULT 'new');
            INSERT INTO wider SELECT id, name, strftime('%H:%M:%f') FROM users;
            DROP TABLE users;
            ALTER TABLE wider RENAME TO users;",
        ),
        Migration::index("CREATE INDEX by_name ON users (name)"),
    ];
}

const ADD_USER: &str =
    "INSERT INTO users (name) VALUES ('x'); INSERT INTO posts VALUES (last_insert_rowid())";
const INDEXES: &str = "SELECT name FROM sqlite_schema WHERE type = 'index'";

fn wait_for_schema<R: Release>(node: &TestNode<R>, version: u32) {
    eventually("the node has migrated", || {
        let status = node.status().borrow().clone();
        status.schema_version == Some(version)
            && status.conditions().is_empty()
            && status.readiness.is_ready()
    });
}

#[test]
fn a_migration_runs_at_one_point_of_the_log_once_every_node_has_it() {
    let site = Site::new(3);
    let archive = format!("file://{}", site.path().join("archive").display());
    let config = |index| site.config(index).with_archive(&archive);

    let mut old =
        Vec::from_iter((0..3).map(|at| TestNode::<First>::open_blocking(config(at)).unwrap()));
    old[0].blocking().init().unwrap();
    write(&old[0], ADD_USER).unwrap();

    let mut new = Vec::new();
    while let Some(node) = old.pop() {
        old.iter().for_each(wait_until_ready);
        node.blocking().shutdown().unwrap();
        let node = TestNode::<Second>::open_blocking(config(old.len())).unwrap();
        wait_until_ready(&node);
        write(&node, ADD_USER).unwrap();

        if !old.is_empty() {
            let status = node.status().borrow().clone();
            assert_eq!(status.schema_version, Some(1));
            let Some(PendingMigration::Upgrade { nodes }) = status.pending_migration else {
                panic!("{status:?}");
            };
            assert!(nodes.contains(&site.peers[0]), "{nodes:?}");
        }
        new.push(node);
    }

    // The last write has come after the migration, and no post went with the old table.
    let users = "SELECT since FROM users ORDER BY id";
    new.iter().for_each(|node| wait_for_schema(node, 3));
    let expected = read(&new[0], users);
    assert_eq!(
        expected.split(',').map(|since| since == "new").collect::<Vec<_>>(),
        [false, false, false, true]
    );

    // A node that replays the whole log gets the same result.
    new.pop().unwrap().blocking().shutdown().unwrap();
    std::fs::remove_dir_all(site.path().join("0")).unwrap();
    new.push(TestNode::open_blocking(config(0)).unwrap());
    for node in &new {
        wait_for_schema(node, 3);
        assert_eq!(read(node, users), expected);
        assert_eq!(read(node, "SELECT count(*) FROM posts"), "4");
        assert_eq!(read(node, INDEXES), "by_name");
    }

    // So does a backup, whose restore point a mirror has asked for.
    let mirror = new.iter().find(|node| !is_primary(node)).unwrap();
    mirror.blocking().create_restore_point("migrated").unwrap();
    write(mirror, ADD_USER).unwrap();
    let restore = Restore::new(Location::new(&archive), "migrated".parse::<Target>().unwrap());
    let backup =
        Backup::<Sqlite<Statements<Second>>>::open_blocking(&restore, site.path().join("then"), ());
    assert_eq!(
        backup.unwrap().read(|db| db.read(|db| query(db, users))).unwrap().unwrap(),
        expected
    );

    new.pop().unwrap().blocking().shutdown().unwrap();
    let downgraded = TestNode::<First>::open_blocking(config(0));
    let error = downgraded.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NewerFormat);

    // This is what a `main` that returns the error prints.
    let printed = format!("{error:?}");
    assert_eq!(printed, format!("{error} (NewerFormat)"));
    assert_eq!(printed.matches("/0/store").count(), 1, "{printed}");
}

#[test]
fn the_first_request_after_the_upgrade_of_a_lone_node_sees_the_new_schema() {
    let site = Site::new(1);
    let node = site.bootstrap::<First>().remove(0);
    assert_eq!(read(&node, "SELECT count(*) FROM users"), "0");
    node.blocking().shutdown().unwrap();

    let node = site.open::<Second>(0);
    assert_eq!(write(&node, "INSERT INTO users (since) VALUES (1) RETURNING since").unwrap(), "1");
    wait_for_schema(&node, 3);
    assert_eq!(read(&node, INDEXES), "by_name");
}

#[test]
fn a_primary_whose_only_mirror_differs_runs_its_local_migration_itself() {
    struct Indexed;
    impl Release for Indexed {
        const MIGRATIONS: &'static [Migration] = &[
            CREATE,
            Migration::index("CREATE INDEX by_name ON users (name)"),
            Migration::sql("ALTER TABLE users ADD COLUMN since"),
        ];
    }

    let site = Site::new(2);
    let mut old = site.bootstrap::<First>();
    write(&old[0], ADD_USER).unwrap();
    old.iter().for_each(wait_until_ready);
    let primary = old.iter().position(is_primary).unwrap();
    let mirror = 1 - primary;

    // Two replicas have no majority that could say which state is right.
    assert_eq!(read(&old[mirror], "SELECT name FROM users"), "x");
    let file = site.path().join(format!("{mirror}/store/state.sqlite3"));
    let db = Connection::open(file).unwrap();
    db.execute("UPDATE users SET name = 'changed'", []).unwrap();
    drop(db);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let state = GroupState::read(&site.peers, None).await.unwrap();
        state.compare(TIMEOUT).await.unwrap();
    });
    eventually("the mirror differs", || old[mirror].status().borrow().state_mismatch.is_some());

    old.remove(mirror).blocking().shutdown().unwrap();
    old.remove(0).blocking().shutdown().unwrap();
    let nodes = [primary, mirror].map(|index| site.open::<Indexed>(index));

    wait_for_schema(&nodes[0], 3);
    assert!(is_primary(&nodes[0]));
    assert_eq!(read(&nodes[0], INDEXES), "by_name");
    assert_eq!(read(&nodes[0], "SELECT name FROM users"), "x");
    eventually("the mirror has migrated", || nodes[1].status().borrow().schema_version == Some(3));
}

#[test]
fn a_migration_that_fails_leaves_the_group_serving() {
    struct Unique;
    impl Release for Unique {
        const MIGRATIONS: &'static [Migration] =
            &[CREATE, Migration::sql("CREATE UNIQUE INDEX by_name ON users (name)")];
    }

    let site = Site::new(3);
    let old = site.bootstrap::<First>();
    write(&old[0], ADD_USER).unwrap();
    write(&old[0], ADD_USER).unwrap();
    old.into_iter().for_each(|node| node.blocking().shutdown().unwrap());

    let nodes = [0, 1, 2].map(|index| site.open::<Unique>(index));
    for node in &nodes {
        eventually("the failure shows", || {
            let failure = node.status().borrow().migration_failure.clone();
            failure.is_some_and(|it| it.contains("migration 2 has failed: UNIQUE"))
        });
        wait_until_ready(node);
        assert_eq!(read(node, INDEXES), "");
    }
    write(&nodes[1], "UPDATE users SET name = id").unwrap();
    nodes.into_iter().for_each(|node| node.blocking().shutdown().unwrap());

    for node in &[0, 1, 2].map(|index| site.open::<Unique>(index)) {
        wait_for_schema(node, 2);
        assert_eq!(read(node, INDEXES), "by_name");
    }
}

#[test]
fn a_local_migration_cannot_change_replies() {
    struct Data;
    impl Release for Data {
        const MIGRATIONS: &'static [Migration] = &[CREATE, Migration::index("DELETE FROM users")];
    }
    struct Unique;
    impl Release for Unique {
        const MIGRATIONS: &'static [Migration] =
            &[CREATE, Migration::index("create unique index by_name ON users (name)")];
    }

    fn expect_failure<R: Release>() {
        let site = Site::new(1);
        let node = site.bootstrap::<R>().remove(0);
        eventually("the failure shows", || {
            let failure = node.status().borrow().migration_failure.clone();
            failure.is_some_and(|it| it.contains("use `Migration::sql`"))
        });
        assert!(!node.status().borrow().readiness.is_ready());
    }
    expect_failure::<Data>();
    expect_failure::<Unique>();
}

#[test]
fn a_long_migration_shows_in_the_status_and_causes_no_failover() {
    static IS_TRIED: AtomicBool = AtomicBool::new(false);
    static MAY_END: AtomicBool = AtomicBool::new(false);

    struct Slow;
    impl Release for Slow {
        const MIGRATIONS: &'static [Migration] = &[
            CREATE,
            // After its trial it is slow on the first node only, which is the primary.
            Migration::code(|db| {
                let is_first = db.path().is_some_and(|path| path.contains("/0/store/"));
                while IS_TRIED.swap(true, Ordering::SeqCst)
                    && is_first
                    && !MAY_END.load(Ordering::SeqCst)
                {
                    std::thread::sleep(Duration::from_millis(10));
                }
                Ok(())
            }),
        ];
    }

    let site = Site::new(3);
    let mut old = site.bootstrap::<First>();
    write(&old[0], ADD_USER).unwrap();
    let last = old.pop().unwrap();
    old.into_iter().for_each(|node| node.blocking().shutdown().unwrap());

    let mut nodes = vec![site.open::<Slow>(0), site.open::<Slow>(1)];
    nodes.iter().for_each(wait_until_ready);
    eventually("the first node takes over", || {
        nodes[0].blocking().switch_over(&site.peers[0]).is_ok()
    });
    last.blocking().shutdown().unwrap();
    let epoch = nodes[0].status().borrow().epoch;
    nodes.push(site.open::<Slow>(2));

    eventually("a mirror has migrated", || nodes[1].status().borrow().schema_version == Some(2));
    std::thread::sleep(site.config(0).takeover + Duration::from_secs(1));
    let status = nodes[0].status().borrow().clone();
    MAY_END.store(true, Ordering::SeqCst);

    assert_eq!((status.role, status.epoch), (NodeRole::Primary, epoch));
    let waiting = status.waiting.unwrap();
    assert_eq!(
        (waiting.on, waiting.reason.as_str()),
        (WaitingFor::Migration, "this node is running migration 2")
    );
    nodes.iter().for_each(|node| wait_for_schema(node, 2));
}
