//! State machine that compares the logs of two replicas. It sends requests to both, and each pair
//! of responses narrows down where they differ. It uses no clock and no socket.
//!
//! The reported difference is the first one: everything before it that both replicas still have is
//! equal. Equal means:
//! - the running hashes at the common LSN are the same,
//! - the stored bytes of every block that both have are the same.

use outrigger_wal::{Lsn, RunningHash};

use super::CompareError;
use super::difference::Difference;
use crate::transfer::{BlockDigest, ReadDepth, ReplicaSummary, TransferRequest, TransferResponse};

/// The next step of the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ComparisonAction {
    /// Send this request to both replicas, and pass the responses to
    /// [`Comparison::handle_responses`].
    Send(TransferRequest),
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
    /// The first difference; `None` if there is none.
    pub difference: Option<Difference>,
}

/// A comparison of two replicas.
#[derive(Debug)]
pub struct Comparison {
    summaries: [ReplicaSummary; 2],
    phase: Phase,
    finds_divergence: bool,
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
    Done,
}

impl Default for Comparison {
    fn default() -> Self {
        Self::new()
    }
}

impl Comparison {
    /// Creates a comparison of every committed byte that both replicas have.
    #[must_use]
    pub fn new() -> Self {
        Self {
            summaries: [ReplicaSummary::default(); 2],
            phase: Phase::Summaries,
            finds_divergence: false,
            report: ComparisonReport::default(),
        }
    }

    /// Creates a comparison of the blocks' headers, up to what is durable on both. It finds the
    /// point of divergence.
    #[must_use]
    pub fn of_headers() -> Self {
        Self { finds_divergence: true, ..Self::new() }
    }

    /// Returns the result, which is complete after [`ComparisonAction::Done`].
    #[must_use]
    pub const fn report(&self) -> &ComparisonReport {
        &self.report
    }

    /// Returns the next step of the caller.
    #[must_use]
    pub fn next(&self) -> ComparisonAction {
        ComparisonAction::Send(match self.phase {
            Phase::Summaries => TransferRequest::Summary,
            Phase::Search { same, differing } => {
                let from = Lsn(self.probe(same, differing).saturating_mul(self.segment_bytes()));
                let to = from.saturating_add(1);
                TransferRequest::BlockDigests { from, to, depth: ReadDepth::Headers }
            }
            Phase::Scan { at, depth } => {
                TransferRequest::BlockDigests { from: at, to: self.report.to, depth }
            }
            Phase::Done => return ComparisonAction::Done,
        })
    }

    /// Handles the responses to the latest requests.
    ///
    /// # Errors
    /// Returns a [`CompareError`] if the comparison cannot continue.
    pub fn handle_responses(&mut self, answers: [TransferResponse; 2]) -> Result<(), CompareError> {
        for answer in &answers {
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
                [TransferResponse::Summary(first), TransferResponse::Summary(second)],
            ) => {
                self.compare_summaries([first, second]);
            }
            (
                Phase::Search { same, differing },
                [
                    TransferResponse::BlockDigests { digests: first_blocks, .. },
                    TransferResponse::BlockDigests { digests: second_blocks, .. },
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
            (Phase::Scan { .. }, [first @ TransferResponse::BlockDigests { .. }, second]) => {
                self.compare_digests(first, second)?;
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

        let end = |summary: ReplicaSummary| {
            if self.finds_divergence { summary.durable } else { summary.commit }
        };
        self.report.from = first.start.max(second.start);
        self.report.to = end(first).min(end(second));
        self.phase = if self.report.from < self.report.to {
            Phase::Search { same: None, differing: None }
        } else {
            // One log begins where the other one ends.
            Phase::Done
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
    const fn finish_scan(&mut self, depth: ReadDepth) {
        self.phase = match depth {
            ReadDepth::Headers if !self.finds_divergence => {
                Phase::Scan { at: self.report.from, depth: ReadDepth::FullBlocks }
            }
            ReadDepth::Headers | ReadDepth::FullBlocks => Phase::Done,
        };
    }
}
