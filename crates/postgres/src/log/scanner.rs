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
const RECORD_ALIGNMENT: u64 = 8;
const DIGEST_BLOCK: u64 = 64 << 10;

// The fields of a page header. Only the long one, which begins a segment, has the last three.
const XLP_MAGIC: Range<usize> = 0..2;
const XLP_INFO: Range<usize> = 2..4;
const XLP_TLI: Range<usize> = 4..8;
const XLP_PAGEADDR: Range<usize> = 8..16;
const XLP_REM_LEN: Range<usize> = 16..20;
const XLP_SYSID: Range<usize> = 24..32;
const XLP_SEG_SIZE: Range<usize> = 32..36;
const XLP_XLOG_BLCKSZ: Range<usize> = 36..40;

// The flags in `XLP_INFO`.
const FIRST_IS_CONTRECORD: u64 = 1;
const HAS_LONG_HEADER: u64 = 2;
const ALL_FLAGS: u64 = 15;
/// PostgreSQL 19 has removed `XLP_BKP_REMOVABLE`, and has given its value to the next flag.
const FIRST_MAGIC_OF_19: u64 = 0xD120;

// The fields of a record header.
const XL_TOT_LEN: Range<usize> = 0..4;
const XL_PREV: Range<usize> = 8..16;
const XL_INFO: Range<usize> = 16..17;
const XL_RMID: Range<usize> = 17..18;
const XL_CRC: Range<usize> = 20..24;

// What marks a switch record, after which the rest of its segment is unused.
const RM_XLOG_ID: u64 = 0;
const RMGR_INFO_MASK: u64 = 0xF0;
const XLOG_SWITCH: u64 = 0x40;

/// Which meaning the flags of a page have.
#[derive(Clone, Copy)]
pub(crate) enum PageFlags {
    /// That of the version whose magic number the page has.
    ByMagic,
    /// That of PostgreSQL 15 to 18.
    Before19,
}

impl PageFlags {
    /// Returns the value of `XLP_FIRST_IS_OVERWRITE_CONTRECORD`.
    const fn first_is_overwrite_contrecord(self, magic: u64) -> u64 {
        match self {
            Self::ByMagic if magic >= FIRST_MAGIC_OF_19 => 4,
            _ => 8,
        }
    }
}

/// The parameters that `initdb` has fixed for a database.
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
        // The limit keeps a foreign name from overflowing the position.
        let parse =
            |digits| u64::from_str_radix(digits, 16).ok().filter(|number| *number < 1 << 31);
        let high = parse(name.get(8..16)?)?;
        let low = parse(name.get(16..)?)?;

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
                let begins_segment = position.is_multiple_of(system.segment_bytes);
                self.previous = if begins_segment { 0 } else { self.current };
                self.current = 0;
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
    /// Where the last record begins. The next one has to link to it.
    last_record: u64,
    /// Where the last record ends, aligned, but without the unused rest of a segment.
    last_record_end: u64,
    magic: u64,
    timeline: u64,
    digest: Digest,
}

/// What the next bytes are, page headers aside.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Step {
    /// The header of a record.
    Header,
    /// The body of a record, with the checksum of its bytes so far.
    Body { left: u64, checksum: u32 },
    /// The rest of a record that began before the scan, which cannot be checked.
    Remainder { left: u64 },
    /// The alignment after a record, and after a switch record also the rest of the segment.
    Padding { until: u64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Scanner {
    system: System,
    /// The progress at the end of the last whole record.
    whole: Progress,
    /// The progress after the last byte that was fed.
    now: Progress,
    step: Step,
    record_start: Option<u64>,
    page_header: Vec<u8>,
    record_header: Vec<u8>,
}

impl Scanner {
    /// Begins at the start of a segment, which may be inside a record.
    pub(crate) fn new(system: System, position: u64) -> Self {
        Self::resume(system, Progress { position, ..Progress::default() })
    }

    const fn resume(system: System, whole: Progress) -> Self {
        Self {
            system,
            whole,
            now: whole,
            step: Step::Header,
            record_start: None,
            page_header: Vec::new(),
            record_header: Vec::new(),
        }
    }

    /// Forgets the unfinished record.
    pub(crate) fn rewind(&mut self) {
        *self = Self::resume(self.system, self.whole);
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
        if end == 0 {
            // No record has ended yet.
            return self.whole()..self.whole();
        }

        let last_byte = end - 1;
        let last_block = last_byte - last_byte % DIGEST_BLOCK;
        let previous_block = last_block.saturating_sub(DIGEST_BLOCK);
        previous_block.max(self.system.segment(last_byte).start)..end
    }

    pub(crate) const fn digest(&self) -> Digest {
        self.whole.digest
    }

    /// Checks the next bytes of a server on `timeline`. After an error the scanner is unusable.
    pub(crate) fn feed(&mut self, bytes: &[u8], timeline: u32) -> Result<(), Refusal> {
        self.feed_with(PageFlags::ByMagic, bytes, timeline)
    }

    pub(crate) fn feed_with(
        &mut self,
        page_flags: PageFlags,
        mut bytes: &[u8],
        timeline: u32,
    ) -> Result<(), Refusal> {
        while !bytes.is_empty() {
            match self.step {
                Step::Padding { until } => self.skip_padding(&mut bytes, until),
                _ if self.page_header_left() > 0 => {
                    self.read_page_header(page_flags, &mut bytes, timeline)?;
                }
                Step::Header => self.read_record_header(&mut bytes)?,
                Step::Body { left, checksum } => {
                    let part = self.consume(&mut bytes, left);
                    self.step = Step::Body {
                        left: left - part.len() as u64,
                        checksum: crc32c_append(checksum, part),
                    };
                }
                Step::Remainder { left } => {
                    let part = self.consume(&mut bytes, left);
                    self.step = Step::Remainder { left: left - part.len() as u64 };
                }
            }
            self.finish_step()?;
        }
        Ok(())
    }

    /// Takes up to `wanted` bytes of the current page, and adds them to the digest.
    fn consume<'a>(&mut self, bytes: &mut &'a [u8], wanted: u64) -> &'a [u8] {
        let position = self.now.position;
        let page_left = PAGE_BYTES - position % PAGE_BYTES;
        let part = take(bytes, wanted.min(page_left));

        self.now.digest.add(self.system, position, part);
        self.now.position += part.len() as u64;
        part
    }

    fn skip_padding(&mut self, bytes: &mut &[u8], until: u64) {
        let alignment_left = self.now.last_record_end.saturating_sub(self.now.position);
        if alignment_left > 0 {
            self.consume(bytes, alignment_left);
        } else {
            // The unused rest of a segment has no page headers, and stays out of the digest.
            let unused = take(bytes, until - self.now.position);
            self.now.position += unused.len() as u64;
        }
    }

    fn page_header_left(&self) -> u64 {
        let is_first_page = self.now.position % self.system.segment_bytes < PAGE_BYTES;
        let length = if is_first_page { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
        length.saturating_sub(self.now.position % PAGE_BYTES)
    }

    fn read_page_header(
        &mut self,
        page_flags: PageFlags,
        bytes: &mut &[u8],
        newest_timeline: u32,
    ) -> Result<(), Refusal> {
        let part = self.consume(bytes, self.page_header_left());
        self.page_header.extend(part);
        if self.page_header_left() > 0 {
            return Ok(());
        }

        let header = std::mem::take(&mut self.page_header);
        self.check_page_header(&header, newest_timeline)?;
        self.begin_page(page_flags, &header)
    }

    /// Checks that a page belongs to this database, and to this place in its log.
    fn check_page_header(&self, header: &[u8], newest_timeline: u32) -> Result<(), Refusal> {
        // The magic number differs between versions, so the first page of the scan decides it.
        let magic = field(header, XLP_MAGIC);
        let is_first_page = self.now.magic == 0;
        self.check(magic != 0 && (is_first_page || magic == self.now.magic), "magic number")?;

        let page_start = self.now.position - header.len() as u64;
        self.check(field(header, XLP_PAGEADDR) == page_start, "page address")?;

        let timelines = self.now.timeline..=u64::from(newest_timeline);
        self.check(timelines.contains(&field(header, XLP_TLI)), "timeline")?;

        let flags = field(header, XLP_INFO);
        let is_long = header.len() as u64 == LONG_PAGE_HEADER;
        let is_flagged_long = flags & HAS_LONG_HEADER != 0;
        self.check(flags <= ALL_FLAGS && is_flagged_long == is_long, "page flag")?;

        if is_long {
            let is_same_system = field(header, XLP_SYSID) == self.system.id
                && field(header, XLP_SEG_SIZE) == self.system.segment_bytes
                && field(header, XLP_XLOG_BLCKSZ) == PAGE_BYTES;
            self.check(is_same_system, "system id, segment size or page size")?;
        }
        Ok(())
    }

    /// Enters a page, and checks that it continues exactly the record that is unfinished.
    fn begin_page(&mut self, page_flags: PageFlags, header: &[u8]) -> Result<(), Refusal> {
        let is_first_page = self.now.magic == 0;
        self.now.magic = field(header, XLP_MAGIC);
        self.now.timeline = field(header, XLP_TLI);

        let flags = field(header, XLP_INFO);
        let continued = field(header, XLP_REM_LEN);
        if flags & page_flags.first_is_overwrite_contrecord(self.now.magic) != 0 {
            // The server crashed in the middle of a record, and has abandoned that record.
            self.expect_record();
        } else if is_first_page && continued > 0 {
            self.step = Step::Remainder { left: continued };
        }

        let left = match self.step {
            Step::Body { left, .. } | Step::Remainder { left } => left,
            Step::Header | Step::Padding { .. } => {
                let length = field(&self.record_header, XL_TOT_LEN);
                length.saturating_sub(self.record_header.len() as u64)
            }
        };
        let is_continued = flags & FIRST_IS_CONTRECORD != 0;
        self.check(continued == left && is_continued == (left > 0), "continuation of a record")
    }

    fn read_record_header(&mut self, bytes: &mut &[u8]) -> Result<(), Refusal> {
        let start = *self.record_start.get_or_insert(self.now.position);
        let missing = RECORD_HEADER - self.record_header.len() as u64;
        let part = self.consume(bytes, missing);
        self.record_header.extend(part);

        if self.record_header.len() as u64 == RECORD_HEADER {
            self.begin_record(start)?;
        }
        Ok(())
    }

    fn begin_record(&mut self, start: u64) -> Result<(), Refusal> {
        let length = field(&self.record_header, XL_TOT_LEN);
        let is_first = self.now.last_record == 0;

        // A switch record is only a header. If the scan began with less than that and zeros follow,
        // it began inside a switch record, and the rest of this segment is unused.
        let segment = self.system.segment(start);
        let remainder = (start - segment.start).saturating_sub(LONG_PAGE_HEADER);
        if is_first && length == 0 && (1..RECORD_HEADER).contains(&remainder) {
            self.now.digest = self.whole.digest;
            self.step = Step::Padding { until: segment.end };
            return Ok(());
        }

        self.step = Step::Body { left: length.saturating_sub(RECORD_HEADER), checksum: 0 };
        self.check(length >= RECORD_HEADER, "length of a record")?;

        let previous = field(&self.record_header, XL_PREV);
        self.check(is_first || previous == self.now.last_record, "link to the previous record")
    }

    /// Moves on from a body or a padding that has no bytes left.
    fn finish_step(&mut self) -> Result<(), Refusal> {
        match self.step {
            Step::Body { left: 0, checksum } => self.finish_body(checksum)?,
            Step::Remainder { left: 0 } => self.begin_padding(),
            _ => {}
        }

        if let Step::Padding { until } = self.step
            && until == self.now.position
        {
            self.whole = self.now;
            self.expect_record();
        }
        Ok(())
    }

    fn finish_body(&mut self, body_checksum: u32) -> Result<(), Refusal> {
        // The checksum covers the body first, and then the header up to the checksum itself.
        let header = &self.record_header;
        let checksum = crc32c_append(body_checksum, &header[..XL_CRC.start]);
        self.check(u64::from(checksum) == field(header, XL_CRC), "checksum of a record")?;

        let is_switch = field(header, XL_RMID) == RM_XLOG_ID
            && field(header, XL_INFO) & RMGR_INFO_MASK == XLOG_SWITCH;
        self.now.last_record = self.record_start.unwrap_or(0);
        self.begin_padding();

        if is_switch {
            let segment = self.system.segment(self.now.last_record_end - 1);
            self.step = Step::Padding { until: segment.end };
        }
        Ok(())
    }

    fn begin_padding(&mut self) {
        self.now.last_record_end = self.now.position.next_multiple_of(RECORD_ALIGNMENT);
        self.step = Step::Padding { until: self.now.last_record_end };
    }

    fn expect_record(&mut self) {
        self.step = Step::Header;
        self.record_start = None;
        self.record_header.clear();
    }

    fn check(&self, is_valid: bool, part: &str) -> Result<(), Refusal> {
        if !is_valid && Rule::CheckRecords.holds() {
            return Err(Refusal::BadBytes { part: part.to_owned(), at: self.now.position });
        }
        Ok(())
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
