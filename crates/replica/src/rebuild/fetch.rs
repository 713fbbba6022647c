//! Transfer of the state during a rebuild. Ranges that differ are requested, verified and stored,
//! and the new store gets them at once if possible.
//!
//! Data that does not match its digest is never stored. `overlay` and `file_receiver` store the
//! data.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use outrigger_wal::Micros;
use outrigger_wal::disk::DiskExt;

use super::RebuildError;
use super::overlay::View;
use super::staging::Staging;
use super::state_file::RebuildStep;
use super::target::{Phase, RebuildTarget};
use crate::store::{KeyRange, Pair};
use crate::transfer::chunk::decode_verified;
use crate::transfer::protocol::{MAX_CHUNK_BYTES, PART_BYTES};
use crate::transfer::{RangeDigest, TransferRequest};

/// Maximum size of a range, in bytes: a pair of 64 MiB, which is four times the longest record.
const MAX_RANGE_BYTES: u64 = 64 << 20;
/// Interval between two updates of the progress in the directory. Each update is synced, and the
/// transfer waits for it.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl RebuildTarget {
    /// Returns the request that [`RebuildTarget::next`] will make `ahead` requests after the
    /// current one, if all responses are as expected. A caller that sends requests ahead does not
    /// wait for a round trip between two ranges. Ignore the response to a request that `next` does
    /// not make after all.
    #[must_use]
    pub fn prefetch_request(&self, ahead: usize) -> Option<TransferRequest> {
        let session = self.session.as_ref()?.info.session;
        if self.plan.bytes_per_second.is_some() {
            // The rate limit works by sending requests later.
            return None;
        }
        let Phase::Fetch { window, todo, part, last } = &self.phase else { return None };

        let mut ahead = ahead as u64;
        let mut received = part.len() as u64;
        for (index, digest) in todo {
            let parts = digest.bytes.saturating_sub(received).div_ceil(PART_BYTES as u64).max(1);
            if ahead < parts {
                let offset = received.saturating_add(ahead.saturating_mul(PART_BYTES as u64));
                let window = *window;
                let index = *index;
                return Some(TransferRequest::ReadChunk { session, window, index, offset });
            }

            ahead = ahead.saturating_sub(parts);
            received = 0;
        }

        // ORDER: this request is the last one, because the source drops the current window when it
        // sends the next one.
        if ahead == 0 && !last {
            return Some(TransferRequest::ListRanges { session, window: window.saturating_add(1) });
        }
        None
    }

    /// Verifies and stores the latest chunk, if that is still to be done. Call this between a
    /// request and its response, so that both sides work at the same time.
    ///
    /// # Errors
    /// As [`RebuildTarget::handle_response`], which otherwise does this work.
    pub fn process_pending(&mut self, staging: &mut dyn Staging) -> Result<(), RebuildError> {
        let Some((index, digest, encoded)) = self.pending_chunk.take() else { return Ok(()) };
        let is_kept = match &mut self.file_receiver {
            Some(receiver) => receiver.write_verified(&digest, &encoded)?,
            None => self.store_chunk(staging, &digest, &encoded)?,
        };
        if !is_kept {
            if let Phase::Fetch { todo, .. } = &mut self.phase {
                todo.push_back((index, digest));
            }
            return self.count_mismatch("a range of the state");
        }

        self.mismatches = 0;
        if let Some(session) = &mut self.session {
            session.present_bytes = session.present_bytes.saturating_add(digest.bytes);
        }
        Ok(())
    }

    /// Verifies and stores pairs. Returns `false` if they do not match their digest.
    fn store_chunk(
        &mut self,
        staging: &mut dyn Staging,
        digest: &RangeDigest,
        encoded: &Bytes,
    ) -> Result<bool, RebuildError> {
        let Some(pairs) = decode_verified(digest, encoded) else { return Ok(false) };
        self.overlay.add(&mut staging.staging_dir().blocking(), digest, encoded)?;
        self.feed_restore(&digest.range, pairs, encoded);
        Ok(true)
    }

    fn feed_restore(&mut self, range: &KeyRange, pairs: Vec<Pair>, encoded: &[u8]) {
        if let Some(restore) = &mut self.restore
            && !restore.take(range, pairs, encoded)
        {
            self.restore = None;
        }
    }

    pub(super) fn handle_ranges(
        &mut self,
        now: Micros,
        staging: &mut dyn Staging,
        window: u32,
        state_hash: Option<u128>,
        ranges: Vec<RangeDigest>,
    ) -> Result<(), RebuildError> {
        if ranges.is_empty() && state_hash.is_none() {
            return Err(RebuildError::InvalidResponse("a list without ranges".to_owned()));
        }

        let max_bytes =
            if self.file_receiver.is_some() { MAX_CHUNK_BYTES } else { MAX_RANGE_BYTES };
        if let Some(digest) = ranges.iter().find(|digest| digest.bytes > max_bytes) {
            let text =
                format!("a range of {} bytes, while the maximum is {max_bytes}", digest.bytes);
            return Err(RebuildError::InvalidResponse(text));
        }

        let mut todo = VecDeque::new();
        for (index, digest) in ranges.into_iter().enumerate() {
            let index = u16::try_from(index).unwrap_or(u16::MAX);
            let is_present = match &mut self.file_receiver {
                Some(receiver) => receiver.has(&digest),
                None => self.has_range(staging, &digest),
            };

            if let Some(session) = &mut self.session {
                session.listed_bytes = session.listed_bytes.saturating_add(digest.bytes);
                if is_present {
                    session.present_bytes = session.present_bytes.saturating_add(digest.bytes);
                }
            }

            if !is_present {
                todo.push_back((index, digest));
            } else if digest.bytes == 0 {
                self.feed_restore(&digest.range, Vec::new(), &[]);
            } else {
                // Pairs that are here already are read when the store is built at the end.
                self.restore = None;
            }
        }

        if let Some(session) = &mut self.session {
            session.state_hash = state_hash;
        }

        self.phase =
            Phase::Fetch { window, todo, part: BytesMut::new(), last: state_hash.is_some() };
        self.advance_fetch(now, staging)
    }

    /// Returns whether the local data has the hash of the range. Data that cannot be read does not.
    fn has_range(&self, staging: &mut dyn Staging, digest: &RangeDigest) -> bool {
        let mut disk = staging.staging_dir().blocking();
        let base = self.old_store.as_deref();
        let found = View::new(&self.overlay, &mut disk, base, &digest.range).hash();
        match found {
            Ok(hash) => hash == digest.hash,
            Err(error) => {
                tracing::warn!(%error, "a range of the local state cannot be read; fetching it \
                                        from the source");
                false
            }
        }
    }

    pub(super) fn handle_part(
        &mut self,
        now: Micros,
        staging: &mut dyn Staging,
        sent_window: u32,
        sent_index: u16,
        offset: u64,
        bytes: &Bytes,
    ) -> Result<(), RebuildError> {
        let Phase::Fetch { window, todo, part, .. } = &mut self.phase else { return Ok(()) };
        let Some((index, digest)) = todo.front().cloned() else { return Ok(()) };
        if sent_window != *window || sent_index != index || offset != part.len() as u64 {
            return Err(RebuildError::InvalidResponse(
                "a part of a range that was not requested".to_owned(),
            ));
        }

        let received = offset.saturating_add(bytes.len() as u64);
        if received > digest.bytes || (bytes.is_empty() && received < digest.bytes) {
            part.clear();
            return self.count_mismatch("the length of a range");
        }

        let encoded = if part.is_empty() && received == digest.bytes {
            // Most ranges arrive in one part.
            bytes.clone()
        } else {
            part.extend_from_slice(bytes);
            if received < digest.bytes {
                return Ok(());
            }
            part.split().freeze()
        };

        todo.pop_front();
        let is_last = todo.is_empty();
        self.pending_chunk = Some((index, digest, encoded));
        if is_last {
            // The next request depends on whether this chunk is valid.
            self.process_pending(staging)?;
        }
        self.advance_fetch(now, staging)
    }

    /// Continues with the next window, or with the log, once the current window is complete.
    fn advance_fetch(
        &mut self,
        now: Micros,
        staging: &mut dyn Staging,
    ) -> Result<(), RebuildError> {
        self.state.done_bytes = self.done_bytes();
        let Phase::Fetch { window, todo, last, .. } = &self.phase else { return Ok(()) };
        if !todo.is_empty() {
            return Ok(());
        }
        if !*last {
            self.phase = Phase::List(window.saturating_add(1));
            // This makes the progress visible to other processes.
            if now.since(self.last_progress_write) < PROGRESS_INTERVAL {
                return Ok(());
            }
            self.last_progress_write = now;
            return self.set_step(RebuildStep::Fetching, staging);
        }

        if let Some(session) = &self.session {
            let log_bytes = session.info.log_end.0.saturating_sub(session.info.log_start.0);
            self.state.total_bytes = session.listed_bytes.saturating_add(log_bytes);
        }

        self.set_step(RebuildStep::FetchingLog, staging)?;
        self.start_log(staging)
    }
}
