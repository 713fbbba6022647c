//! State machine that compares two replicas. It sends requests to both, and each pair of responses
//! narrows down where they differ. It uses no clock and no socket.
//!
//! The reported difference is the first one: everything before it that both replicas still have is
//! equal. Equal means:
//! - the running hashes at the common LSN are the same,
//! - the stored bytes of every block that both have are the same,
//! - the states at one LSN are the same.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_wal::{Lsn, RunningHash};

use super::CompareError;
use super::difference::Difference;
use super::pairs::first_difference;
use crate::core::PauseAt;
use crate::transfer::{
    BlockDigest, RangeDigest, ReadDepth, ReplicaSummary, TransferRequest, TransferResponse,
};

/// How long a store pauses at most, in case nobody takes its snapshot.
const PAUSE_MILLIS: u32 = 2_000;
/// Interval between two requests for a snapshot, while a store has not reached the LSN yet.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often the stores may miss their common LSN because one of them moved on.
const MAX_MISSES: u32 = 20;

/// The next step of the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ComparisonAction {
    /// Send the requests, at most one to each replica, and pass the responses to
    /// [`Comparison::handle_responses`].
    Send([Option<TransferRequest>; 2]),
    /// Wait for this long.
    Wait(Duration),
    /// The comparison is complete.
    Done,
}

/// The result of a comparison.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ComparisonReport {
    /// Start of the log that both replicas have.
    pub from: Lsn,
    /// The common LSN, up to which the logs were compared.
    pub to: Lsn,
    /// Running hash at the last LSN where both are the same.
    pub hash: RunningHash,
    /// Number of blocks whose stored bytes are equal.
    pub blocks: u64,
    /// Size of these blocks, in bytes.
    pub stored_bytes: u64,
    /// LSN of both snapshots, once both are taken.
    pub state_at: Option<Lsn>,
    /// Size of the equal pairs, in bytes.
    pub state_bytes: u64,
    /// Hash of both states, if they are equal.
    pub state_hash: Option<u128>,
    /// The first difference; `None` if there is none.
    pub difference: Option<Difference>,
}

/// A comparison of two replicas.
#[derive(Debug)]
pub struct Comparison {
    summaries: [ReplicaSummary; 2],
    phase: Phase,
    must_wait: bool,
    misses: u32,
    logs_only: bool,
    report: ComparisonReport,
}

#[derive(Debug)]
enum Phase {
    Summaries,
    /// Compares the first blocks of segments. They are equal up to segment `same`, and different in
    /// segment `differing`.
    Search {
        same: Option<u64>,
        differing: Option<u64>,
    },
    /// Compares block by block, from `at` on.
    Scan {
        at: Lsn,
        depth: ReadDepth,
    },
    /// Pauses the store of the second replica.
    PauseSecond,
    /// Pauses the store of the first replica at the end of its log.
    PauseFirst,
    /// Lets the store of the second replica continue up to that LSN.
    AlignSecond {
        at: Lsn,
    },
    Snapshots {
        at: Lsn,
        sessions: [Option<u64>; 2],
    },
    RangeDigests {
        at: Lsn,
        sessions: [u64; 2],
        window: u32,
    },
    DifferingRange {
        at: Lsn,
        sessions: [u64; 2],
        window: u32,
        digests: Box<[RangeDigest; 2]>,
        parts: [BytesMut; 2],
    },
    Done,
}

impl Default for Comparison {
    fn default() -> Self {
        Self::new()
    }
}

impl Comparison {
    /// Creates a comparison of the logs and the states. If one of the replicas is a primary, it
    /// should be the first.
    #[must_use]
    pub fn new() -> Self {
        Self {
            summaries: [ReplicaSummary::default(); 2],
            phase: Phase::Summaries,
            must_wait: false,
            misses: 0,
            logs_only: false,
            report: ComparisonReport::default(),
        }
    }

    /// Creates a comparison of the logs alone, up to what is durable on both. It finds the point of
    /// divergence.
    #[must_use]
    pub fn logs_only() -> Self {
        Self { logs_only: true, ..Self::new() }
    }

    /// Returns the result, which is complete after [`ComparisonAction::Done`].
    #[must_use]
    pub const fn report(&self) -> &ComparisonReport {
        &self.report
    }

    /// Returns the next step of the caller.
    #[expect(
        clippy::should_implement_trait,
        reason = "this is no iterator: the caller acts \
                  between two calls"
    )]
    pub fn next(&mut self) -> ComparisonAction {
        if std::mem::take(&mut self.must_wait) {
            return ComparisonAction::Wait(POLL_INTERVAL);
        }

        let both = |request: TransferRequest| [Some(request.clone()), Some(request)];
        ComparisonAction::Send(match &self.phase {
            Phase::Summaries => both(TransferRequest::Summary),
            Phase::Search { same, differing } => {
                let from = Lsn(self.probe(*same, *differing).saturating_mul(self.segment_bytes()));
                both(TransferRequest::BlockDigests {
                    from,
                    to: from.saturating_add(1),
                    depth: ReadDepth::Headers,
                })
            }
            Phase::Scan { at, depth } => {
                both(TransferRequest::BlockDigests { from: *at, to: self.report.to, depth: *depth })
            }
            Phase::PauseSecond => [None, Some(pause_apply(PauseAt::Here))],
            Phase::PauseFirst => [Some(pause_apply(PauseAt::End)), None],
            Phase::AlignSecond { at } => [None, Some(pause_apply(PauseAt::At(*at)))],
            Phase::Snapshots { at, sessions } => sessions.map(|session| match session {
                None => Some(TransferRequest::TakeSnapshot(*at)),
                Some(_) => None,
            }),
            Phase::RangeDigests { sessions, window, .. } => sessions
                .map(|session| Some(TransferRequest::ListRanges { session, window: *window })),
            Phase::DifferingRange { sessions, window, digests, parts, .. } => {
                let next_part = |replica: usize| {
                    let offset = parts[replica].len() as u64;
                    if offset >= digests[replica].bytes {
                        return None;
                    }

                    let session = sessions[replica];
                    Some(TransferRequest::ReadChunk { session, window: *window, index: 0, offset })
                };
                [next_part(0), next_part(1)]
            }
            Phase::Done => return ComparisonAction::Done,
        })
    }

    /// Handles the responses to the latest requests.
    ///
    /// # Errors
    /// Returns a [`CompareError`] if the comparison cannot continue.
    pub fn handle_responses(
        &mut self,
        answers: [Option<TransferResponse>; 2],
    ) -> Result<(), CompareError> {
        for answer in answers.iter().flatten() {
            match answer {
                TransferResponse::Refused { reason, .. }
                | TransferResponse::SessionGone(reason) => {
                    return Err(CompareError::Refused(reason.clone()));
                }
                TransferResponse::Recycled { start } => {
                    self.handle_recycled(*start);
                    return Ok(());
                }
                _ => {}
            }
        }

        let unexpected = CompareError::UnexpectedResponse(format!("{answers:?}"));
        match (&mut self.phase, answers) {
            (
                Phase::Summaries,
                [Some(TransferResponse::Summary(first)), Some(TransferResponse::Summary(second))],
            ) => {
                self.compare_summaries([first, second]);
            }
            (
                Phase::Search { same, differing },
                [
                    Some(TransferResponse::BlockDigests { digests: first_blocks, .. }),
                    Some(TransferResponse::BlockDigests { digests: second_blocks, .. }),
                ],
            ) => {
                let same = *same;
                let differing = *differing;
                let probe = self.probe(same, differing);
                if !first_blocks.is_empty() && first_blocks.first() == second_blocks.first() {
                    self.narrow_search(probe, Some(probe), differing);
                } else {
                    self.narrow_search(probe, same, Some(probe));
                }
            }
            (
                Phase::Scan { .. },
                [Some(first @ TransferResponse::BlockDigests { .. }), Some(second)],
            ) => {
                self.compare_digests(first, second)?;
            }
            (phase @ Phase::PauseSecond, [None, Some(TransferResponse::ApplyPaused(_))]) => {
                *phase = Phase::PauseFirst
            }
            (phase @ Phase::PauseFirst, [Some(TransferResponse::ApplyPaused(at)), None]) => {
                *phase = Phase::AlignSecond { at };
            }
            (Phase::AlignSecond { at: asked }, [None, Some(TransferResponse::ApplyPaused(at))]) => {
                if at == *asked {
                    self.phase = Phase::Snapshots { at, sessions: [None; 2] };
                } else {
                    self.retry_alignment()?;
                }
            }
            (Phase::Snapshots { .. }, answers) => self.collect_snapshots(answers)?,
            (
                Phase::RangeDigests { .. },
                [
                    Some(TransferResponse::Ranges {
                        ranges: first, state_hash: first_hash, ..
                    }),
                    Some(TransferResponse::Ranges {
                        ranges: second, state_hash: second_hash, ..
                    }),
                ],
            ) => {
                let ranges = [first, second].concat().try_into().map_err(|_| unexpected)?;
                self.compare_ranges(ranges, [first_hash, second_hash]);
            }
            (Phase::DifferingRange { parts, .. }, answers) => {
                for (part, answer) in parts.iter_mut().zip(answers) {
                    match answer {
                        None => {}
                        Some(TransferResponse::ChunkPart { offset, bytes, .. })
                            if offset == part.len() as u64 && !bytes.is_empty() =>
                        {
                            part.extend_from_slice(&bytes);
                        }
                        Some(_) => return Err(unexpected),
                    }
                }

                self.compare_pairs();
            }
            _ => return Err(unexpected),
        }

        Ok(())
    }

    const fn segment_bytes(&self) -> u64 {
        let [first, _] = self.summaries;
        if first.segment_bytes == 0 { 1 } else { first.segment_bytes }
    }

    fn finish_with(&mut self, difference: Difference) {
        self.report.difference = Some(difference);
        self.phase = Phase::Done;
    }

    fn compare_summaries(&mut self, summaries: [ReplicaSummary; 2]) {
        self.summaries = summaries;
        let [first, second] = summaries;
        if first.log != second.log || first.segment_bytes != second.segment_bytes {
            return self.finish_with(Difference::DifferentLogs { logs: [first.log, second.log] });
        }

        let end =
            |summary: ReplicaSummary| if self.logs_only { summary.durable } else { summary.commit };
        self.report.from = first.start.max(second.start);
        self.report.to = end(first).min(end(second));
        self.phase = if self.report.from < self.report.to {
            Phase::Search { same: None, differing: None }
        } else if self.logs_only {
            Phase::Done
        } else {
            // One log begins where the other one ends, so only the states can be compared.
            Phase::PauseSecond
        };
    }

    /// Returns the first and the last segment that both replicas have.
    const fn segments(&self) -> (u64, u64) {
        let size = self.segment_bytes();
        (self.report.from.0 / size, self.report.to.0.saturating_sub(1) / size)
    }

    /// Returns the segment whose first block is compared next: the last one, then the first one,
    /// then halfway.
    const fn probe(&self, same: Option<u64>, differing: Option<u64>) -> u64 {
        let (first, last) = self.segments();
        match (same, differing) {
            (_, None) => last,
            (None, Some(_)) => first,
            (Some(same), Some(differing)) => {
                same.saturating_add(differing.saturating_sub(same) / 2)
            }
        }
    }

    fn narrow_search(&mut self, probed: u64, same: Option<u64>, differing: Option<u64>) {
        let (first, _) = self.segments();
        let size = self.segment_bytes();
        self.phase = match (same, differing) {
            // The logs differ from the first common block on.
            (None, Some(differing)) if probed == first && differing == first => {
                Phase::Scan { at: Lsn(first.saturating_mul(size)), depth: ReadDepth::Headers }
            }
            (Some(same), Some(differing)) if differing.saturating_sub(same) > 1 => {
                Phase::Search { same: Some(same), differing: Some(differing) }
            }
            // The difference is in this segment, or there is none.
            (Some(same), _) => {
                Phase::Scan { at: Lsn(same.saturating_mul(size)), depth: ReadDepth::Headers }
            }
            (None, differing) => Phase::Search { same: None, differing },
        };
    }

    /// A part of the log was recycled meanwhile, so the comparison begins later.
    fn handle_recycled(&mut self, start: Lsn) {
        self.report.from = self.report.from.max(start);
        match &mut self.phase {
            Phase::Scan { at, depth: ReadDepth::FullBlocks } => *at = (*at).max(start),
            phase => *phase = Phase::Summaries,
        }
    }

    fn compare_digests(
        &mut self,
        first: TransferResponse,
        second: TransferResponse,
    ) -> Result<(), CompareError> {
        let (
            TransferResponse::BlockDigests { digests: first_blocks, unreadable: first_unreadable },
            TransferResponse::BlockDigests {
                digests: second_blocks,
                unreadable: second_unreadable,
            },
        ) = (first, second)
        else {
            return Err(CompareError::UnexpectedResponse("something other than blocks".to_owned()));
        };

        let Phase::Scan { at: from, depth } = self.phase else { return Ok(()) };
        let mut at = from;
        for (digest, _) in
            first_blocks.iter().zip(&second_blocks).take_while(|(first, second)| first == second)
        {
            self.count_block(digest, depth);
            at = digest.to;
        }

        let found =
            |blocks: &[BlockDigest]| blocks.iter().find(|digest| digest.from >= at).copied();
        let blocks = [found(&first_blocks), found(&second_blocks)];

        // Corruption hides what the block contained, so it is reported first.
        for (replica, unreadable) in [first_unreadable, second_unreadable].into_iter().enumerate() {
            if let Some(block) = unreadable
                && block.at == at
            {
                self.finish_with(Difference::Corrupt { replica, at, cause: block.cause });
                return Ok(());
            }
        }

        if at >= self.report.to {
            self.finish_scan(depth);
        } else if let [Some(_), Some(_)] = blocks {
            // The first block of a log has the hash of everything before it, so the logs may have
            // diverged earlier.
            let is_first = at == self.report.from && at > Lsn::ZERO;
            self.finish_with(if is_first {
                Difference::Recycled { before: at }
            } else {
                Difference::Block { at, blocks }
            });
        } else if at == from {
            return Err(CompareError::UnexpectedResponse(
                "no blocks, although its log has some there".to_owned(),
            ));
        } else {
            // One response had more blocks than the other.
            self.phase = Phase::Scan { at, depth };
        }

        Ok(())
    }

    fn count_block(&mut self, digest: &BlockDigest, depth: ReadDepth) {
        self.report.hash = digest.hash;
        if depth == ReadDepth::FullBlocks {
            self.report.blocks = self.report.blocks.saturating_add(1);
            let bytes = u64::from(digest.stored_bytes);
            self.report.stored_bytes = self.report.stored_bytes.saturating_add(bytes);
        }
    }

    /// Continues after the whole log was compared at this depth.
    fn finish_scan(&mut self, depth: ReadDepth) {
        self.phase = match depth {
            _ if self.logs_only => Phase::Done,
            ReadDepth::Headers => {
                Phase::Scan { at: self.report.from, depth: ReadDepth::FullBlocks }
            }
            ReadDepth::FullBlocks => Phase::PauseSecond,
        };
    }

    fn retry_alignment(&mut self) -> Result<(), CompareError> {
        self.misses = self.misses.saturating_add(1);
        if self.misses > MAX_MISSES {
            return Err(CompareError::NoCommonState);
        }
        self.phase = Phase::PauseSecond;
        Ok(())
    }

    fn collect_snapshots(
        &mut self,
        answers: [Option<TransferResponse>; 2],
    ) -> Result<(), CompareError> {
        let Phase::Snapshots { at, sessions } = &mut self.phase else { return Ok(()) };
        let mut is_past = false;
        for (session, answer) in sessions.iter_mut().zip(answers) {
            match answer {
                None => {}
                Some(TransferResponse::SnapshotTaken(name)) => *session = Some(name),
                Some(TransferResponse::OtherState(to)) => is_past |= to > *at,
                Some(other) => return Err(CompareError::UnexpectedResponse(format!("{other:?}"))),
            }
        }

        if is_past {
            return self.retry_alignment();
        }

        match *sessions {
            [Some(first), Some(second)] => {
                let at = *at;
                self.report.state_at = Some(at);
                self.phase = Phase::RangeDigests { at, sessions: [first, second], window: 1 };
            }
            _ => self.must_wait = true,
        }
        Ok(())
    }

    fn compare_ranges(&mut self, listed: [RangeDigest; 2], state_hashes: [Option<u128>; 2]) {
        let Phase::RangeDigests { at, sessions, window } = &mut self.phase else { return };
        let [first, second] = &listed;
        if first != second {
            self.phase = Phase::DifferingRange {
                at: *at,
                sessions: *sessions,
                window: *window,
                digests: Box::new(listed),
                parts: [BytesMut::new(), BytesMut::new()],
            };

            // An empty range has no pairs to request.
            return self.compare_pairs();
        }

        *window = window.saturating_add(1);
        self.report.state_bytes = self.report.state_bytes.saturating_add(first.bytes);
        if let [Some(hash), Some(_)] = state_hashes {
            self.report.state_hash = Some(hash);
            self.phase = Phase::Done;
        }
    }

    /// Compares the pairs of the first range that differs, once all of them have arrived.
    fn compare_pairs(&mut self) {
        let Phase::DifferingRange { at, digests, parts, .. } = &self.phase else { return };
        let [first, second] = &**digests;
        let [first_pairs, second_pairs] = parts;
        if (first_pairs.len() as u64) < first.bytes || (second_pairs.len() as u64) < second.bytes {
            return;
        }

        let first_pairs = Bytes::copy_from_slice(first_pairs);
        let second_pairs = Bytes::copy_from_slice(second_pairs);

        // The hashes differ, so the pairs differ as well.
        let found = first_difference([(first, &first_pairs), (second, &second_pairs)]);
        let (key, present) = found.unwrap_or((first.range.from.clone(), [true; 2]));
        let at = *at;
        self.finish_with(Difference::State { at, key, present });
    }
}

fn pause_apply(at: PauseAt) -> TransferRequest {
    TransferRequest::PauseApply { at, max_millis: PAUSE_MILLIS }
}
