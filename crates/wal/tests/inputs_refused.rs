//! Input that a log refuses: records over its limit, files of another log, a read-only directory.
//!
//! The error names the cause, and nothing is changed.

use std::fs;
use std::path::Path;

use outrigger_wal::{Error, FileId, ShardId, Wal};

use crate::inputs_support::{Mount, all, options, put, record};

#[test]
fn a_record_over_the_limit_is_refused_and_those_around_it_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), &options()).unwrap();
    let limit = wal.max_record_bytes() as usize;
    assert_eq!(limit, 1 << 18, "a quarter of a segment");

    let largest = record(1, limit);
    let over = record(2, limit + 1);
    put(&wal, &largest);

    let end = wal.end();
    let refused = Error::RecordTooLarge { found: limit as u64 + 1, limit: limit as u64 };
    assert_eq!(wal.append(&over), Err(refused.clone()));
    assert_eq!(wal.try_append(&over), Err(refused.clone()));
    assert_eq!(wal.append_durable(&over), Err(refused));

    let batch = wal.append_batch(&[&largest[..], b"one more"]);
    assert!(matches!(batch, Err(Error::RecordTooLarge { .. })), "{batch:?}");
    assert_eq!(wal.end(), end, "a refused record changed the end of the log");

    put(&wal, b"after");
    drop(wal);
    let again = Wal::open(dir.path(), &options()).unwrap();
    assert_eq!(all(&again), [largest, b"after".to_vec()]);
}

/// Creates and closes a log of twelve records in more than two segments, and returns its id.
fn long_log(dir: &Path, shard: ShardId) -> u128 {
    let wal = Wal::open(dir, &options().with_shard(shard)).unwrap();
    for n in 0..12 {
        put(&wal, &record(n, 200_000));
    }
    wal.close().unwrap();
    wal.id().0
}

#[test]
fn files_of_another_log_are_refused_by_name() {
    for foreign in [FileId::Segment(1), FileId::CleanMark] {
        let ours = tempfile::tempdir().unwrap();
        let theirs = tempfile::tempdir().unwrap();
        let id = long_log(ours.path(), ShardId(0));
        let other = long_log(theirs.path(), ShardId(0));
        let name = foreign.name();
        let kept = fs::read(ours.path().join(&name)).unwrap();

        fs::copy(theirs.path().join(&name), ours.path().join(&name)).unwrap();
        for _ in 0..2 {
            let refused = Wal::open(ours.path(), &options()).unwrap_err();
            let Error::WrongLog { file, expected, found } = refused else {
                panic!("expected a refusal, not: {refused}");
            };
            assert_eq!((file, expected.0, found.0), (foreign, id, other));
        }

        fs::write(ours.path().join(&name), kept).unwrap();
        assert_eq!(all(&Wal::open(ours.path(), &options()).unwrap()).len(), 12);
    }
}

#[test]
fn log_of_another_shard_is_refused_and_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    long_log(dir.path(), ShardId(7));
    let refused = Wal::open(dir.path(), &options()).unwrap_err();
    assert_eq!(refused, Error::WrongShard { expected: ShardId(0), found: ShardId(7) });

    let own = options().with_shard(ShardId(7));
    let wal = Wal::open(dir.path(), &own).unwrap();
    assert!(wal.recovered().was_clean, "the refusal changed the log");
    assert_eq!(all(&wal).len(), 12);
}

#[test]
#[ignore = "needs root"]
fn read_only_directory_is_refused_until_it_is_writable() {
    let place = Mount::of_kib(16 << 10);
    let dir = place.path().join("log");
    put(&Wal::open(&dir, &options()).unwrap(), b"kept");
    place.remount("ro");

    for path in [dir.clone(), place.path().join("new")] {
        let refused = Wal::open(&path, &options()).unwrap_err();
        assert!(matches!(refused, Error::Io(_)), "{refused}");
        let message = refused.to_string();
        assert!(
            message.contains("Read-only") && message.contains(path.to_str().unwrap()),
            "{message}"
        );
    }

    place.remount("rw");
    assert_eq!(all(&Wal::open(&dir, &options()).unwrap()), [b"kept"]);
}
