//! Search for corrupt ranges in the directory of a log.
//!
//! The search is read-only. Each range lies within one segment, and starts and ends at block
//! boundaries. An incomplete tail is left to recovery, which decides whether it had been
//! acknowledged.

use std::ops::{ControlFlow, Range};

use outrigger_wal::internals::disk::Disk;
use outrigger_wal::internals::salvage;
use outrigger_wal::{Error, Lsn};

/// Returns the corrupt ranges of a log that nobody writes to, the last one first. They are repaired
/// in this order, because the blocks after a range prove what it contained.
///
/// # Errors
/// Fails if there is no log, or if the disk fails.
pub fn find_corrupt_ranges(
    disk: &mut dyn Disk,
    segment_bytes: u64,
) -> Result<Vec<Range<Lsn>>, Error> {
    let found = salvage(disk, &mut |_, _| ControlFlow::Continue(()))?;
    // After each gap there is an intact block, or the end that the mark of a clean close names.
    let gaps: Vec<_> = found.gaps().map(|gap| gap.from..gap.to).collect();

    let mut joined: Vec<Range<Lsn>> = Vec::new();
    for gap in gaps {
        match joined.last_mut() {
            Some(last) if last.end == gap.start => last.end = gap.end,
            _ => joined.push(gap),
        }
    }
    Ok(joined.into_iter().rev().flat_map(|range| split_by_segment(range, segment_bytes)).collect())
}

/// Splits a range at the starts of segments. Returns the last part first.
fn split_by_segment(range: Range<Lsn>, segment_bytes: u64) -> Vec<Range<Lsn>> {
    let mut parts = Vec::new();
    let mut end = range.end;
    while range.start < end {
        let segment = end.0.saturating_sub(1).checked_div(segment_bytes).unwrap_or_default();
        let start = Lsn(segment.saturating_mul(segment_bytes)).max(range.start);
        parts.push(start..end);
        end = start;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_over_segments_is_split_from_its_end() {
        let split = |range| split_by_segment(range, 100);
        assert_eq!(split(Lsn(10)..Lsn(90)), [Lsn(10)..Lsn(90)]);
        assert_eq!(split(Lsn(0)..Lsn(100)), [Lsn(0)..Lsn(100)]);
        let parts = [Lsn(200)..Lsn(250), Lsn(100)..Lsn(200), Lsn(90)..Lsn(100)];
        assert_eq!(split(Lsn(90)..Lsn(250)), parts);
        assert_eq!(split(Lsn(5)..Lsn(5)), []);
    }
}
