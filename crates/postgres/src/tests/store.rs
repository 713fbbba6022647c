//! Tests of the log's files under random histories, crashes and snapshots.

use std::os::unix::fs::FileExt;

use outrigger::OnDiskStateMachine;
use outrigger::store::StoreError;

use super::first;
use super::retention::{policy, retain};
use crate::log::{Command, Order, Receipt, Refusal};
use crate::store::Store;
use crate::testing::{Postgres, SEGMENT};

fn apply(store: &Store, command: Command) -> Result<Receipt, Refusal> {
    let mut transaction = store.begin().unwrap();
    let reply = Store::apply(&mut transaction, command).unwrap();
    store.commit(transaction).unwrap();
    reply
}

fn holding(dir: &tempfile::TempDir, source: &Postgres) -> Store {
    let store = Store::open(dir.path(), &()).unwrap();
    apply(&store, Postgres::default().connect(&store.state())).unwrap();
    apply(&store, source.append(&store.state(), u64::MAX)).unwrap();
    store
}

fn verify(store: &Store) -> Result<(), StoreError> {
    store.verify(&mut |_| true)
}

/// Servers write, crash, are copied and are promoted at random, and any of them may connect. The
/// store is reopened or copied at random, and replays the commands since its last sync.
#[test]
fn only_servers_with_every_acknowledged_byte_are_accepted_and_the_files_have_those() {
    let mut refusals = 0;
    let mut timelines = 0;
    for seed in 0..30 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut below = |limit: usize| rng.usize(..limit);
        let mut dir = tempfile::tempdir().unwrap();
        let mut store = holding(&dir, &first());
        let mut servers = vec![first(); 3];
        let mut acknowledged = first().bytes;
        let mut source = 0;
        let mut unsynced = Vec::new();
        apply(&store, retain(policy(&[]))).unwrap();
        store.sync().unwrap();

        for fill in 0..150 {
            let other = (source + 1 + below(2)) % 3;
            let state = store.state();
            let latest = servers[source].clone();

            let mut command = None;
            match below(20) {
                0..=2 => servers[source] = latest.commit(fill, below(400).pow(2)),
                3 => servers[source] = if below(3) == 0 { latest.switch() } else { latest.crash() },
                4 => servers[other] = latest.commit(fill, 100),
                5 | 6 => servers[other] = latest.promote().commit(fill, 100),
                7..=9 => command = Some(servers[other].connect(&state)),
                10 | 11 => {
                    store.sync().unwrap();
                    unsynced.clear();
                }
                12 => {
                    store = Store::open(dir.path(), &()).unwrap();
                    for command in unsynced.clone() {
                        apply(&store, command).ok();
                    }
                }
                13 => {
                    let copy = tempfile::tempdir().unwrap();
                    store.copy_to(copy.path()).unwrap();
                    store = Store::open(copy.path(), &()).unwrap();
                    unsynced.clear();
                    dir = copy;
                }
                _ => command = Some(latest.append(&state, below(900).pow(2) as u64)),
            }

            let Some(command) = command else { continue };
            let is_connect = matches!(command, Command::Connect { .. });
            unsynced.push(command.clone());
            let Ok(receipt) = apply(&store, command) else {
                assert!(is_connect, "valid log was refused");
                refusals += 1;
                continue;
            };
            if is_connect {
                source = other;
            }

            let now = servers[source].range(SEGMENT, receipt.acknowledged);
            assert!(now.starts_with(&acknowledged), "acknowledged log is lost");
            acknowledged = now.to_vec();

            let segments = store.segments().unwrap();
            let mut position = segments.log.start;
            while position < receipt.end {
                let bytes = segments.read(position..receipt.end).unwrap();
                assert!(servers[source].range(position, receipt.end).starts_with(&bytes));
                position += bytes.len() as u64;
            }
        }

        verify(&store).unwrap();
        timelines += store.segments().unwrap().log.timeline();
    }

    assert!(refusals > 100 && timelines > 100, "{refusals} refusals, {timelines} timelines");
}

#[test]
fn a_flipped_bit_in_any_file_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let store = holding(&dir, &first().commit(2, 2_500_000));
    store.sync().unwrap();

    let flip = |path| std::fs::File::options().write(true).open(path)?.write_at(&[0xEE], 70);
    flip(store.segments().unwrap().path(2 * SEGMENT)).unwrap();
    assert!(matches!(verify(&store), Err(StoreError::Corrupt { .. })));

    flip(dir.path().join("state")).unwrap();
    assert!(matches!(Store::open(dir.path(), &()), Err(StoreError::Corrupt { .. })));
}

#[test]
fn a_short_or_missing_segment_counts_as_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let store = holding(&dir, &first().commit(2, 2_500_000));
    let path = store.segments().unwrap().path(2 * SEGMENT);
    std::fs::write(&path, []).unwrap();
    assert!(matches!(verify(&store), Err(StoreError::Corrupt { .. })));
    std::fs::remove_file(path).unwrap();
    assert!(matches!(verify(&store), Err(StoreError::Corrupt { .. })));
}

#[test]
fn a_switch_record_may_cross_into_the_next_segment() {
    let candidates = (1_045_200..).step_by(8).map(|length| first().commit(2, length));
    let source = candidates.take(100).find(|source| source.end() == 2 * SEGMENT - 8).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let source = source.switch().commit(3, 100);
    let store = holding(&dir, &source);
    assert_eq!(store.state().receipt().end, source.end());
    verify(&store).unwrap();
}

#[test]
fn the_log_before_a_reset_survives_trimming_and_a_rebuild() {
    let dir = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let store = holding(&dir, &first());
    apply(&store, Command::Order(Order::Reset { resets: 0 })).unwrap();
    apply(&store, first().switch().connect(&store.state())).unwrap();
    store.sync().unwrap();
    store.copy_to(copy.path()).unwrap();
    let kept = std::fs::read(copy.path().join("wal-0/000000010000000000000001")).unwrap();
    assert!(kept.starts_with(&first().bytes));
}
