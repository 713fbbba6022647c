//! Follows the pages and records of PostgreSQL's log, checks them, and knows where the last whole
//! record ends. The layouts are those of `xlog_internal.h` and `xlogrecord.h`, little-endian.
//!
//! A record can have a gigabyte, so only headers are buffered.

use std::ops::Range;

use crc32c::crc32c_append;
use serde::{Deserialize, Serialize};

use super::refusal::Refusal;
use crate::rules::Rule;

const PAGE_BYTES: u64 = 8192;
const SHORT_PAGE_HEADER: u64 = 24;
const LONG_PAGE_HEADER: u64 = 40;
const RECORD_HEADER: u64 = 24;
const FIRST_IS_CONTRECORD: u64 = 1;
const HAS_LONG_HEADER: u64 = 2;
const FIRST_IS_OVERWRITE_CONTRECORD: u64 = 8;
const ALL_FLAGS: u64 = 15;
const XLOG_SWITCH: u8 = 0x40;
const DIGEST_BLOCK: u64 = 64 << 10;

/// What `initdb` has fixed for a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct System {
    pub(crate) id: u64,
    pub(crate) segment_bytes: u64,
}

impl System {
    /// Returns the segment that has the byte at `position`.
    pub(crate) const fn segment(self, position: u64) -> Range<u64> {
        let start = position - position % self.segment_bytes;
        start..start + self.segment_bytes
    }

    pub(crate) fn file_name(self, timeline: u32, position: u64) -> String {
        let low = (position & 0xFFFF_FFFF) / self.segment_bytes;
        format!("{timeline:08X}{:08X}{low:08X}", position >> 32)
    }

    /// Returns the segment in the file of this name.
    pub(crate) fn segment_of_file(self, name: &str) -> Option<Range<u64>> {
        let part = |digits| u64::from_str_radix(digits, 16).ok().filter(|it| *it < 1 << 31);
        let (high, low) = (part(name.get(8..16)?)?, part(name.get(16..)?)?);
        Some(self.segment((high << 32) + low * self.segment_bytes))
    }
}

/// The checksums of the latest two blocks of a segment, by which two logs are compared.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Digest {
    previous: u32,
    current: u32,
}

impl Digest {
    pub(crate) fn add(&mut self, system: System, mut position: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if position.is_multiple_of(DIGEST_BLOCK) {
                let is_first = position.is_multiple_of(system.segment_bytes);
                *self = Self { previous: if is_first { 0 } else { self.current }, current: 0 };
            }
            let part = take(&mut bytes, DIGEST_BLOCK - position % DIGEST_BLOCK);
            self.current = crc32c_append(self.current, part);
            position += part.len() as u64;
        }
    }
}

/// What is known of the log before a position. Zero stands for what has not been seen yet.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
struct Progress {
    position: u64,
    last_record: u64,
    last_record_end: u64,
    magic: u64,
    timeline: u64,
    digest: Digest,
}

/// A `Remainder` is the rest of a record that began before the scan, and cannot be checked.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Step {
    Header,
    Body { left: u64, checksum: u32 },
    Remainder { left: u64 },
    Padding { until: u64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Scanner {
    system: System,
    whole: Progress,
    now: Progress,
    step: Step,
    record_start: Option<u64>,
    page_header: Vec<u8>,
    record_header: Vec<u8>,
}

impl Scanner {
    /// Begins at the start of a segment, which may be inside a record.
    pub(crate) fn new(system: System, position: u64) -> Self {
        let whole = Progress { position, ..Progress::default() };
        let (page_header, record_header, step) = (Vec::new(), Vec::new(), Step::Header);
        Self { system, whole, now: whole, step, record_start: None, page_header, record_header }
    }

    /// Forgets the unfinished record.
    pub(crate) fn rewind(&mut self) {
        *self = Self { whole: self.whole, now: self.whole, ..Self::new(self.system, 0) };
    }

    pub(crate) const fn received(&self) -> u64 {
        self.now.position
    }

    /// Returns the end of the last whole record, with its padding.
    pub(crate) const fn whole(&self) -> u64 {
        self.whole.position
    }

    pub(crate) const fn is_in_remainder(&self) -> bool {
        matches!(self.step, Step::Remainder { .. })
    }

    /// Returns the range that [`Self::digest`] covers: the 64 to 128 KiB that end with the last
    /// whole record, as far as they are in its segment. The unused rest of a segment is left out,
    /// because a promoted standby may have other bytes there.
    pub(crate) fn tail(&self) -> Range<u64> {
        let end = self.whole.last_record_end;
        let Some(last) = end.checked_sub(1) else { return self.whole()..self.whole() };
        let start = (last - last % DIGEST_BLOCK).saturating_sub(DIGEST_BLOCK);
        start.max(self.system.segment(last).start)..end
    }

    pub(crate) const fn digest(&self) -> Digest {
        self.whole.digest
    }

    /// Checks the next bytes of a server on `timeline`. After an error the scanner is unusable.
    pub(crate) fn feed(&mut self, mut bytes: &[u8], timeline: u32) -> Result<(), Refusal> {
        while !bytes.is_empty() {
            let position = self.now.position;
            let is_long = position % self.system.segment_bytes < PAGE_BYTES;
            let page_header = if is_long { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
            let page_header_left = page_header.saturating_sub(position % PAGE_BYTES);
            let alignment = self.now.last_record_end.saturating_sub(position);
            let wanted = match self.step {
                Step::Padding { until } if alignment == 0 => until - position,
                Step::Padding { .. } => alignment,
                _ if page_header_left > 0 => page_header_left,
                Step::Header => RECORD_HEADER - self.record_header.len() as u64,
                Step::Body { left, .. } | Step::Remainder { left } => left,
            };
            let part = take(&mut bytes, wanted.min(PAGE_BYTES - position % PAGE_BYTES));
            let length = part.len() as u64;
            self.now.position += length;
            if alignment > 0 || !matches!(self.step, Step::Padding { .. }) {
                self.now.digest.add(self.system, position, part);
            }
            match &mut self.step {
                Step::Padding { .. } => {}
                _ if page_header_left > 0 => {
                    self.page_header.extend(part);
                    if length == wanted {
                        self.begin_page(timeline)?;
                    }
                }
                Step::Header => {
                    let start = *self.record_start.get_or_insert(position);
                    self.record_header.extend(part);
                    if length == wanted {
                        self.begin_record(start)?;
                    }
                }
                Step::Body { left, checksum } => {
                    (*left, *checksum) = (*left - length, crc32c_append(*checksum, part));
                }
                Step::Remainder { left } => *left -= length,
            }
            self.finish_record()?;
        }
        Ok(())
    }

    fn begin_page(&mut self, newest_timeline: u32) -> Result<(), Refusal> {
        let header = std::mem::take(&mut self.page_header);
        let [magic, flags, timeline, address, continued] =
            [0..2, 2..4, 4..8, 8..16, 16..20].map(|range| field(&header, range));
        let is_first = self.now.magic == 0;
        let is_long = header.len() as u64 == LONG_PAGE_HEADER;
        self.check(magic != 0 && (is_first || magic == self.now.magic), "magic number")?;
        self.check(address == self.now.position - header.len() as u64, "page address")?;
        self.check((self.now.timeline..=newest_timeline.into()).contains(&timeline), "timeline")?;
        self.check(flags <= ALL_FLAGS && (flags & HAS_LONG_HEADER != 0) == is_long, "page flag")?;
        let layout = [24..32, 32..36, 36..40].map(|range| field(&header, range));
        let expected = [self.system.id, self.system.segment_bytes, PAGE_BYTES];
        self.check(!is_long || layout == expected, "system id, segment size or page size")?;
        (self.now.magic, self.now.timeline) = (magic, timeline);
        if flags & FIRST_IS_OVERWRITE_CONTRECORD != 0 {
            // The server has crashed inside a record, and has given it up.
            (self.step, self.record_start) = (Step::Header, None);
            self.record_header.clear();
        } else if is_first && continued > 0 {
            self.step = Step::Remainder { left: continued };
        }
        let left = match self.step {
            Step::Body { left, .. } | Step::Remainder { left } => left,
            _ => field(&self.record_header, 0..4).saturating_sub(self.record_header.len() as u64),
        };
        let is_continued = flags & FIRST_IS_CONTRECORD != 0;
        self.check(continued == left && is_continued == (left > 0), "continuation of a record")
    }

    fn begin_record(&mut self, start: u64) -> Result<(), Refusal> {
        let [length, previous] = [0..4, 8..16].map(|range| field(&self.record_header, range));
        let (is_first, segment) = (self.now.last_record == 0, self.system.segment(start));
        let remainder = (start - segment.start).saturating_sub(LONG_PAGE_HEADER);
        if is_first && length == 0 && (1..RECORD_HEADER).contains(&remainder) {
            // The scan began inside a switch record, so the rest of this segment is unused.
            (self.now.digest, self.step) =
                (self.whole.digest, Step::Padding { until: segment.end });
            return Ok(());
        }
        self.step = Step::Body { left: length.saturating_sub(RECORD_HEADER), checksum: 0 };
        self.check(length >= RECORD_HEADER, "length of a record")?;
        self.check(is_first || previous == self.now.last_record, "link to the previous record")
    }

    fn finish_record(&mut self) -> Result<(), Refusal> {
        let mut is_switch = false;
        if let Step::Body { left: 0, checksum } = self.step {
            let header = &self.record_header;
            let checksum = crc32c_append(checksum, &header[..20]);
            self.check(u64::from(checksum) == field(header, 20..24), "checksum of a record")?;
            is_switch = header[17] == 0 && header[16] & 0xF0 == XLOG_SWITCH;
            self.now.last_record = self.record_start.unwrap_or(0);
        }
        if let Step::Body { left: 0, .. } | Step::Remainder { left: 0 } = self.step {
            let end = self.now.position.next_multiple_of(8);
            let until = if is_switch { self.system.segment(end - 1).end } else { end };
            (self.now.last_record_end, self.step) = (end, Step::Padding { until });
        }
        if matches!(self.step, Step::Padding { until } if until == self.now.position) {
            (self.whole, self.step, self.record_start) = (self.now, Step::Header, None);
            self.record_header.clear();
        }
        Ok(())
    }

    fn check(&self, condition: bool, part: &str) -> Result<(), Refusal> {
        let checked = Rule::CheckRecords.require(condition, part);
        checked.map_err(|part| Refusal::BadBytes { part: part.to_owned(), at: self.now.position })
    }
}

/// Reads a number, or 0 if the header is too short to have it.
fn field(header: &[u8], range: Range<usize>) -> u64 {
    let bytes = header.get(range).unwrap_or_default();
    bytes.iter().rfold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Splits off at most `limit` bytes.
pub(crate) fn take<'a>(bytes: &mut &'a [u8], limit: u64) -> &'a [u8] {
    let length = bytes.len().min(limit.try_into().unwrap_or(usize::MAX));
    bytes.split_off(..length).unwrap_or_default()
}
