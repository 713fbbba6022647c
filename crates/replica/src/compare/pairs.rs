//! Search for the first different pair in two chunks that begin with the same key.

use bytes::{Buf, Bytes};

use crate::store::Pair;
use crate::transfer::RangeDigest;
use crate::transfer::chunk::take_bytes;

/// Returns the first key whose pairs differ, and whether each side has it.
///
/// Both ranges have equal beginnings and were limited by the same rule. So a shorter range
/// continues with the first key after it.
pub(super) fn first_difference(ranges: [(&RangeDigest, &Bytes); 2]) -> Option<(Bytes, [bool; 2])> {
    let mut sides = ranges.map(|(digest, encoded)| (digest, decoded(encoded).into_iter()));
    loop {
        let next = sides.each_mut().map(|(digest, pairs)| key_of(pairs.next(), digest));
        let has_value = matches!(next[0], Some((_, Some(_))));
        if has_value && next[0] == next[1] {
            continue;
        }

        let keys = next.map(|pair| pair.map(|(key, _)| key));
        let lowest = keys.iter().flatten().min()?.clone();
        let present = keys.map(|key| key.as_ref() == Some(&lowest));
        return Some((lowest, present));
    }
}

/// Returns the next key and value. After the last pair this is the first key of the next range,
/// whose value is not known here.
fn key_of(pair: Option<Pair>, listed: &RangeDigest) -> Option<(Bytes, Option<Bytes>)> {
    match pair {
        Some((key, value)) => Some((key, Some(value))),
        None => listed.range.to.clone().map(|key| (key, None)),
    }
}

fn decoded(encoded: &Bytes) -> Vec<Pair> {
    let mut rest = encoded.clone();
    let mut pairs = Vec::new();
    while rest.has_remaining() {
        let Some(key) = take_bytes(&mut rest) else { break };
        let Some(value) = take_bytes(&mut rest) else { break };
        pairs.push((key, value));
    }
    pairs
}

#[cfg(test)]
mod tests {
    use outrigger_wal::Lsn;

    use super::*;
    use crate::store::Snapshot;
    use crate::transfer::chunk::{ChunkSource, SnapshotChunker};

    type Rows<'a> = &'a [(&'static str, &'static str)];

    /// Returns the first difference of two states, compared chunk by chunk.
    fn first_difference_of(one: Rows<'_>, other: Rows<'_>) -> Option<(Bytes, [bool; 2])> {
        let cutter = |rows: Rows<'_>| {
            let pairs: Vec<_> =
                rows.iter().map(|(key, value)| Ok(((*key).into(), (*value).into()))).collect();
            SnapshotChunker::new(Snapshot::new(Lsn(1), pairs.into_iter()))
        };

        let mut a = cutter(one);
        let mut b = cutter(other);
        loop {
            let (Some(a), Some(b)) = (a.next_chunk(24).unwrap(), b.next_chunk(24).unwrap()) else {
                return None;
            };
            if a.digest != b.digest {
                return first_difference([(&a.digest, &a.encoded), (&b.digest, &b.encoded)]);
            }
        }
    }

    #[test]
    fn the_first_differing_key_is_found_for_any_range_bounds() {
        let all = [("a", "1"), ("b", "2"), ("c", "3"), ("d", "4"), ("e", "5")];
        assert_eq!(first_difference_of(&all, &all), None);
        for at in 0..all.len() {
            let key = Bytes::from_static(all[at].0.as_bytes());
            let mut changed = all;
            changed[at].1 = "9";
            assert_eq!(
                first_difference_of(&all, &changed),
                Some((key.clone(), [true, true])),
                "{at}"
            );

            changed[at].1 = "a value that is much longer than a range may be";
            assert_eq!(
                first_difference_of(&all, &changed),
                Some((key.clone(), [true, true])),
                "{at}"
            );

            let mut without = all.to_vec();
            without.remove(at);
            assert_eq!(
                first_difference_of(&all, &without),
                Some((key.clone(), [true, false])),
                "{at}"
            );
            assert_eq!(first_difference_of(&without, &all), Some((key, [false, true])), "{at}");
        }
    }
}
