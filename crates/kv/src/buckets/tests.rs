//! Tests of the bucket map: a stable hash, even distribution, few moves, and its encoding.

use std::collections::BTreeSet;

use outrigger_wal::ShardId;
use proptest::prelude::*;

use super::{
    Bucket, BucketAssignment, BucketCount, BucketMove, Buckets, BucketsError, MapVersion,
    MoveState, Moving,
};
use crate::encoding::STORED;

const BUCKETS: usize = BucketCount::MIN.get();

fn shards(numbers: impl IntoIterator<Item = i32>) -> Vec<ShardId> {
    numbers.into_iter().map(ShardId).collect()
}

fn complete_moves(map: &mut Buckets, moves: &[BucketMove]) {
    map.begin_moves(moves).unwrap();
    map.begin_handoff(moves).unwrap();
    map.finish_handoff(moves).unwrap();
    map.end_moves(moves).unwrap();
}

fn is_even(map: &Buckets, over: &[ShardId]) -> bool {
    let counts = map.counts();
    let held: Vec<_> = over.iter().map(|shard| counts.get(shard).copied().unwrap_or(0)).collect();
    held.iter().sum::<usize>() == map.count().get()
        && held.iter().max().unwrap() - held.iter().min().unwrap() <= 1
}

#[test]
fn the_bucket_of_a_key_never_changes() {
    // Existing clusters rely on these values. They were computed by another implementation.
    for (key, bucket) in FIXED {
        assert_eq!(BucketCount::MIN.bucket_of(key.as_bytes()).number(), bucket, "{key:?}");

        let smaller = BucketCount::MAX.bucket_of(key.as_bytes());
        assert_eq!((smaller.index() / 8, smaller.count()), (bucket.into(), BucketCount::MAX));
    }
}

const FIXED: [(&str, u16); 6] =
    [("", 180), ("a", 923), ("b", 349), ("row/1", 952), ("ATL", 941), ("outrigger", 460)];

#[test]
fn a_first_map_is_even_for_every_number_of_shards() {
    for count in 1..=BUCKETS {
        let over = shards(0..i32::try_from(count).unwrap());
        let map = Buckets::even(&over).unwrap();
        assert!(is_even(&map, &over), "{count}");
        assert_eq!(map.version(), MapVersion::FIRST);
    }
}

#[test]
fn shards_that_cannot_hold_rows_are_refused() {
    assert_eq!(Buckets::even(&[]), Err(BucketsError::NoShards));
    let too_many = Buckets::even(&shards(0..=8192));
    assert_eq!(too_many, Err(BucketsError::Shards { found: 8193, most: 8192 }));
    let negative = Buckets::even(&shards([-1, 0]));
    assert_eq!(negative, Err(BucketsError::Shards { found: 2, most: BUCKETS }));
}

#[test]
fn a_cluster_of_1024_contents_can_expand() {
    let mut map = Buckets::even(&shards(0..1024)).unwrap();
    let expanded = shards(0..1280);
    let moves = map.plan_expansion(&expanded).unwrap();
    complete_moves(&mut map, &moves);

    assert!(is_even(&map, &expanded));
    assert_eq!(map.counts().values().min(), Some(&6));
    assert_eq!(Buckets::decode(&STORED.encode(&map)), Ok(map));
}

#[test]
fn an_expansion_moves_only_what_the_new_shards_need() {
    let map = Buckets::even(&shards(0..4)).unwrap();
    let moves = map.plan_expansion(&shards(0..6)).unwrap();
    // 6 shards: 4 with 171 buckets and 2 with 170. The new ones get 340 or 341.
    assert_eq!(moves.len(), 340);
    assert!(moves.iter().all(|step| step.from.0 < 4 && step.to.0 >= 4));
    assert_eq!(map.plan_expansion(&shards(0..4)).unwrap(), []);
}

#[test]
fn move_steps_follow_their_order_and_past_owners_are_recorded() {
    let mut map = Buckets::even(&shards([0])).unwrap();
    let bucket = Bucket::new(7).unwrap();
    let there = [BucketMove { bucket, from: ShardId(0), to: ShardId(1) }];
    let out_of_step = Err(BucketsError::InvalidStep { bucket, owner: ShardId(0) });
    assert_eq!(map.begin_handoff(&there), out_of_step);
    assert_eq!(map.finish_handoff(&there), out_of_step);
    assert_eq!(map.end_moves(&there), out_of_step);

    map.begin_moves(&there).unwrap();
    assert_eq!(map.begin_moves(&there), Err(BucketsError::Moving { bucket }));
    assert_eq!(map.plan_expansion(&shards(0..2)), Err(BucketsError::Moving { bucket }));
    assert_eq!(
        map.assignment(bucket).owner,
        ShardId(0),
        "the old owner serves while rows are \
         copied"
    );

    map.begin_handoff(&there).unwrap();
    assert_eq!(map.end_moves(&there), out_of_step, "a handoff cannot be cancelled");
    map.finish_handoff(&there).unwrap();

    let assignment = map.assignment(bucket).clone();
    assert_eq!((assignment.owner, assignment.since), (ShardId(1), map.version()));
    assert_eq!(assignment.past_owners, [ShardId(0)]);
    assert_eq!(assignment.moving, Some(Moving { other: ShardId(0), state: MoveState::Moved }));

    map.end_moves(&there).unwrap();

    // And back: each past owner is listed once.
    let back = [BucketMove { bucket, from: ShardId(1), to: ShardId(0) }];
    complete_moves(&mut map, &back);
    assert_eq!(map.assignment(bucket).past_owners, [ShardId(1)]);

    complete_moves(&mut map, &there);
    assert_eq!(map.assignment(bucket).past_owners, [ShardId(0)]);
}

#[test]
fn an_abandoned_move_leaves_the_bucket_with_its_owner() {
    let mut map = Buckets::even(&shards([0])).unwrap();
    let bucket = Bucket::new(0).unwrap();
    let there = [BucketMove { bucket, from: ShardId(0), to: ShardId(1) }];
    map.begin_moves(&there).unwrap();
    map.end_moves(&there).unwrap();

    let assignment = map.assignment(bucket);
    assert_eq!(
        (assignment.owner, assignment.past_owners.len(), assignment.moving),
        (ShardId(0), 0, None)
    );
    assert_eq!(assignment.since, MapVersion::FIRST, "writes under this version stay valid");
}

#[test]
fn either_all_moves_begin_or_none() {
    let mut map = Buckets::even(&shards([0])).unwrap();
    let before = map.clone();
    let step = |number, from| BucketMove {
        bucket: Bucket::new(number).unwrap(),
        from: ShardId(from),
        to: ShardId(2),
    };
    assert!(map.begin_moves(&[step(1, 0), step(2, 1)]).is_err());
    assert_eq!(map, before);
}

#[test]
#[ignore = "slow"]
fn a_map_that_is_truncated_anywhere_is_refused() {
    let bytes = STORED.encode(&Buckets::even(&shards([0])).unwrap());
    for len in 0..bytes.len() {
        assert!(Buckets::decode(&bytes[..len]).is_err());
    }
}

#[test]
fn inconsistent_maps_are_refused() {
    let map = Buckets::even(&shards([0])).unwrap();
    let bytes = STORED.encode(&map);
    assert!(Buckets::decode(&bytes[..bytes.len() - 1]).is_err());
    assert!(Buckets::decode(&[&bytes[..], &[0]].concat()).is_err());

    let is_refused = |change: fn(&mut BucketAssignment)| {
        let mut map = map.clone();
        change(&mut map.assignments[7]);
        Buckets::decode(&STORED.encode(&map)).is_err()
    };
    assert!(!is_refused(|bucket| bucket.past_owners = shards(1..=64)));
    assert!(is_refused(|bucket| bucket.past_owners = shards(1..=65)));
    assert!(is_refused(|bucket| bucket.past_owners = shards([1, 1])));
    assert!(is_refused(|bucket| bucket.owner = ShardId(-1)));
    assert!(is_refused(|bucket| bucket.since = MapVersion(2)));
    assert!(is_refused(|bucket| bucket.since = MapVersion(0)));
    assert!(is_refused(
        |bucket| bucket.moving = Some(Moving { other: ShardId(0), state: MoveState::Copying })
    ));
    assert!(is_refused(
        |bucket| bucket.moving = Some(Moving { other: ShardId(1), state: MoveState::Moved })
    ));

    let mut incomplete = map;
    incomplete.assignments.pop();
    assert!(Buckets::decode(&STORED.encode(&incomplete)).is_err());
}

proptest! {
    #[test]
    fn any_chain_of_expansions_is_even_and_minimal_and_round_trips(
        sets in prop::collection::vec(prop::collection::btree_set(0..40, 1..24), 1..5)
    ) {
        let sets: Vec<BTreeSet<i32>> = sets;
        let mut map = Buckets::even(&shards(sets[0].iter().copied())).unwrap();
        for set in &sets {
            let over = shards(set.iter().copied());
            let before = map.counts();
            let moves = map.plan_expansion(&over).unwrap();
            // A shard with more than the larger share has to give the difference away. A shard with
            // less than the smaller share has to get the difference.
            let share = BUCKETS / over.len();
            let remainder = BUCKETS % over.len();
            let held = |shard: &ShardId| before.get(shard).copied().unwrap_or(0);
            let mut kept: Vec<_> = over.iter().map(held).collect();
            kept.sort_unstable_by(|a, b| b.cmp(a));
            let stay: usize =
                kept.iter().enumerate().map(|(at, n)| (*n).min(share + usize::from(at < remainder))).sum();
            prop_assert_eq!(moves.len(), BUCKETS - stay);
            complete_moves(&mut map, &moves);
            prop_assert!(is_even(&map, &over));
            for step in &moves {
                let assignment = map.assignment(step.bucket);
                prop_assert_eq!(assignment.owner, step.to);
                prop_assert!(assignment.past_owners.contains(&step.from));
            }
            prop_assert_eq!(Buckets::decode(&STORED.encode(&map)).unwrap(), map.clone());
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200), at in 0_usize..4_100, byte: u8) {
        Buckets::decode(&bytes).ok();
        let mut whole = STORED.encode(&Buckets::even(&shards(0..3)).unwrap()).to_vec();
        if let Some(place) = whole.get_mut(at) {
            *place = byte;
        }
        if let Ok(map) = Buckets::decode(&whole) {
            prop_assert_eq!(&STORED.encode(&map)[..], &whole[..]);
        }
    }
}
