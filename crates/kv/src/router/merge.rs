//! Merges the answers of several shards into one. All functions are pure.
//!
//! A write that took effect on any shard took effect. It is refused only if every shard that may
//! have received it says so. Merged rows are in key order, without gaps between the first and the
//! last.

use std::collections::VecDeque;

use bytes::Bytes;
use outrigger_wal::ShardId;

use crate::buckets::{MapVersion, MoveState, Moving};
use crate::protocol::{Answer, PAGE_BYTES};
use crate::routes::Routes;

/// Returns the shard that serves a row, or `None` while its bucket is being handed to another
/// shard.
pub(super) fn owner(routes: &Routes, key: &[u8]) -> Option<ShardId> {
    let assignment = routes.buckets.as_ref()?.assignment_of(key);
    match assignment.moving {
        Some(Moving { state: MoveState::Handoff, .. }) => None,
        _ => Some(assignment.owner),
    }
}

/// Returns every shard that owns a row or ever did.
pub(super) fn all_owners(routes: &Routes, key: &[u8]) -> Vec<ShardId> {
    let Some(buckets) = &routes.buckets else { return Vec::new() };
    let assignment = buckets.assignment_of(key);
    std::iter::once(assignment.owner).chain(assignment.past_owners.iter().copied()).collect()
}

/// Routing decision for a write that named a map version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Destination {
    Shard(ShardId),
    /// No shard accepts the write at the moment.
    Wait,
    /// Answer the client, and send nothing.
    Respond(Answer),
}

/// Finds the shard of a write under the map version that the write named.
pub(super) fn destination(
    routes: &Routes,
    keys: &[Bytes],
    map_version: Option<MapVersion>,
) -> Destination {
    let Some(buckets) = &routes.buckets else { return Destination::Wait };
    let version = Some(buckets.version());
    if map_version > version {
        return Destination::Wait;
    }

    let assignments = || keys.iter().map(|key| buckets.assignment_of(key));
    let Some(first) = assignments().next() else {
        return Destination::Respond(Answer::Refused {
            text: "the write contains no changes".to_owned(),
        });
    };

    // ORDER: checked before anything is sent. The client settles its write under this map version,
    // so the write must not reach a shard that acquired the rows later.
    if assignments().any(|assignment| Some(assignment.since) > map_version) {
        return Destination::Respond(Answer::Moved { map_version: version });
    }
    if let Some(other) = assignments().find(|assignment| assignment.owner != first.owner) {
        let text = format!(
            "the batch spans shards {} and {}, but atomic changes must be on one shard; write \
             these rows one by one",
            first.owner, other.owner
        );
        return Destination::Respond(Answer::Refused { text });
    }

    if assignments().any(|assignment| {
        matches!(assignment.moving, Some(Moving { state: MoveState::Handoff, .. }))
    }) {
        return Destination::Wait;
    }
    Destination::Shard(first.owner)
}

pub(super) fn bucket_map(routes: &Routes) -> Answer {
    let shards = routes.buckets.as_ref().map_or(0, |buckets| buckets.counts().len());
    Answer::BucketMap {
        version: routes.map_version(),
        shards: u16::try_from(shards).unwrap_or(u16::MAX),
    }
}

/// Merges what the shards that may have received a write say of it.
pub(super) fn write_status(answers: Vec<Answer>) -> Answer {
    // Answers that are decisive on their own take precedence over those that every shard must give.
    let precedence = |answer: &Answer| match answer {
        Answer::Committed(_) => 0,
        Answer::TooOld | Answer::SessionEnded => 2,
        Answer::Unknown => 3,
        Answer::Refused { .. } => 4,
        // A shard that could not answer may have applied the write.
        _ => 1,
    };
    answers.into_iter().min_by_key(precedence).unwrap_or(Answer::TooOld)
}

pub(super) fn count(answers: Vec<Answer>) -> Answer {
    let mut sum = 0_u64;
    for answer in answers {
        match answer {
            Answer::Count(count) => sum = sum.saturating_add(count),
            other => return other,
        }
    }
    Answer::Count(sum)
}

/// Returns how many rows each shard is asked for. Keys are spread by their hash, so a shard rarely
/// has more of the next `max_rows` than its mean and four standard deviations.
pub(super) fn share(max_rows: usize, shards: usize) -> u32 {
    let mean = max_rows.div_ceil(shards.max(1));
    let share = mean + 4 * mean.isqrt() + 4;
    share.min(max_rows).try_into().unwrap_or(u32::MAX)
}

/// Merges pages in key order, up to `max_rows` rows.
pub(super) fn rows(answers: Vec<Answer>, max_rows: usize) -> Answer {
    let mut pages: Vec<VecDeque<(Bytes, Bytes)>> = Vec::new();
    for answer in answers {
        match answer {
            // An empty page means that the shard has no further rows, so it cannot limit the merge.
            Answer::Rows(rows) if rows.is_empty() => {}
            Answer::Rows(rows) => pages.push(rows.into()),
            other => return other,
        }
    }

    let mut merged = Vec::new();
    let mut bytes = 0_usize;
    while merged.len() < max_rows {
        // More rows may follow a shard's last returned row, so the merge cannot go beyond that row.
        if pages.iter().any(VecDeque::is_empty) {
            break;
        }

        let first = pages
            .iter_mut()
            .min_by(|left, right| left.front().map(key).cmp(&right.front().map(key)));
        let Some(row) = first.and_then(VecDeque::pop_front) else { break };

        bytes = bytes.saturating_add(row.0.len()).saturating_add(row.1.len());
        if !merged.is_empty() && bytes > PAGE_BYTES {
            break;
        }
        merged.push(row);
    }

    Answer::Rows(merged)
}

/// Returns the size of the rows in an answer.
pub(super) fn row_bytes(answer: &Answer) -> u64 {
    let bytes = match answer {
        Answer::Value(Some(value)) => value.len().max(1),
        Answer::Rows(rows) => rows.iter().map(|(key, value)| key.len() + value.len() + 1).sum(),
        _ => 0,
    };
    bytes as u64
}

const fn key(row: &(Bytes, Bytes)) -> &Bytes {
    &row.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::CommitPosition;

    fn page(keys: &[&'static str]) -> Answer {
        let row = |key: &&'static str| (Bytes::from_static(key.as_bytes()), Bytes::new());
        Answer::Rows(keys.iter().map(row).collect())
    }

    #[test]
    fn rows_are_merged_in_key_order_while_every_page_has_rows() {
        let merged = rows(vec![page(&["a", "d", "e"]), page(&["b", "c"]), page(&[])], 10);
        assert_eq!(merged, page(&["a", "b", "c"]), "the second page may continue with d");
        assert_eq!(rows(vec![page(&["a", "d"]), page(&["b"])], 1), page(&["a"]));
        assert_eq!(rows(vec![page(&[]), page(&[])], 10), page(&[]));
        assert_eq!(rows(vec![page(&["a"]), Answer::Busy], 10), Answer::Busy);
    }

    #[test]
    fn one_commit_decides_and_a_refusal_needs_all_owners() {
        let committed = Answer::Committed(CommitPosition::default());
        let refused = || Answer::Refused { text: String::new() };
        let unavailable = || Answer::NotPrimary { hint: None };
        assert_eq!(write_status(vec![refused(), unavailable(), committed.clone()]), committed);
        assert_eq!(write_status(vec![refused(), unavailable(), Answer::Unknown]), unavailable());
        assert_eq!(write_status(vec![refused(), Answer::TooOld]), Answer::TooOld);
        assert_eq!(write_status(vec![refused(), Answer::Unknown]), Answer::Unknown);
        assert_eq!(write_status(vec![refused(), refused()]), refused());
        assert_eq!(write_status(vec![refused(), Answer::SessionEnded]), Answer::SessionEnded);
        assert_eq!(write_status(vec![]), Answer::TooOld);
    }

    #[test]
    fn counts_are_summed_unless_one_fails() {
        assert_eq!(count(vec![Answer::Count(2), Answer::Count(3)]), Answer::Count(5));
        assert_eq!(count(vec![Answer::Count(2), Answer::Busy]), Answer::Busy);
    }
}
