//! The frames of SQLite's WAL file as records: the page size, and then the frames as they are.
//!
//! The formats are those of <https://sqlite.org/fileformat2.html> and
//! <https://sqlite.org/walformat.html>.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};

use super::database::Error;

pub(crate) const DATABASE: &str = "db";
pub(crate) const WAL: &str = "db-wal";
const WAL_INDEX: &str = "db-shm";

/// The magic number of a WAL file whose checksums read little-endian words.
const WAL_MAGIC: u32 = 0x377f_0682;
const WAL_VERSION: u32 = 3_007_000;
const WAL_HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u32 = 24;

/// A WAL file leaves this much of the disk free, because the log grows by whole segments.
const RESERVE_BYTES: u64 = 32 << 20;

/// Reads the frames that SQLite commits. Nobody may write to the database during a call.
pub(crate) struct PrimaryWal {
    wal: File,
    index: File,
    taken: Position,
}

#[derive(Clone, Copy, Default)]
struct Position {
    /// Changes whenever SQLite restarts its WAL.
    salt: u64,
    frames: u32,
    page_bytes: u32,
}

impl PrimaryWal {
    /// The frames that the file has already count as taken.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let wal = File::open(dir.join(WAL))?;
        let index = File::open(dir.join(WAL_INDEX))?;
        let opened = Self { wal, index, taken: Position::default() };
        Ok(Self { taken: opened.end()?, ..opened })
    }

    /// Returns the number of frames up to the last one that was taken.
    pub(crate) const fn frames(&self) -> u32 {
        self.taken.frames
    }

    pub(crate) fn bytes(&self) -> u64 {
        frame_offset(self.taken.frames, self.taken.page_bytes)
    }

    pub(crate) fn has_new_frames(&self) -> io::Result<bool> {
        let end = self.end()?;
        Ok(self.frames_taken(end) < end.frames)
    }

    /// Passes the new frames to `append`, if there are any. If that fails, they stay new.
    pub(crate) fn take_frames<T>(
        &mut self,
        append: impl FnOnce(&[u8]) -> Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let end = self.end()?;
        let first = self.frames_taken(end);
        if first >= end.frames {
            return Ok(None);
        }

        let offset = frame_offset(first, end.page_bytes);
        let bytes = usize::try_from(frame_offset(end.frames, end.page_bytes) - offset)?;
        let mut record = vec![0; size_of::<u32>() + bytes];
        let mut rest = record.as_mut_slice();
        rest.put_u32(end.page_bytes);
        self.wal.read_exact_at(rest, offset)?;

        let appended = append(&record)?;
        self.taken = end;
        Ok(Some(appended))
    }

    const fn frames_taken(&self, end: Position) -> u32 {
        if self.taken.salt == end.salt { self.taken.frames } else { 0 }
    }

    /// Returns the end of the last commit. The length of the file would not do, because frames of a
    /// transaction that was rolled back may follow.
    fn end(&self) -> io::Result<Position> {
        let mut header = [0; 40];
        self.index.read_exact_at(&mut header, 0)?;

        let field = |offset: usize| &header[offset..];
        let page_bytes = decode_page_bytes(field(14).get_u16_ne());
        Ok(Position { salt: field(32).get_u64_ne(), frames: field(16).get_u32_ne(), page_bytes })
    }
}

/// A WAL file that a mirror writes, so that SQLite sees records which cannot go into `db` yet. No
/// connection may be open during a change, because only the first one reads the file again.
pub(crate) struct MirrorWal {
    dir: PathBuf,
    wal: File,
    frames: u32,
    checksum: Checksum,
}

impl MirrorWal {
    /// Any salt will do, because the file is never reused.
    const SALT: u64 = 1;

    pub(crate) fn create(dir: &Path) -> io::Result<Self> {
        let mut header = Vec::new();
        header.put_u32(WAL_MAGIC);
        header.put_u32(WAL_VERSION);
        header.put_u32(Pages::open(dir, 0)?.page_bytes);
        header.put_u32(0);
        header.put_u64(Self::SALT);
        let checksum = Checksum::default().over(&header);
        checksum.put(&mut header);

        let wal = File::create(dir.join(WAL))?;
        wal.write_all_at(&header, 0)?;
        Ok(Self { dir: dir.to_owned(), wal, frames: 0, checksum })
    }

    /// After an error, the same record can be appended again.
    pub(crate) fn append(&mut self, mut record: &[u8]) -> Result<(), Error> {
        let page_bytes = record.try_get_u32()?;

        // A file that left `db` no room to grow could never be emptied again.
        let wal_bytes = frame_offset(self.frames, page_bytes) + record.len() as u64;
        if !has_room_for(&self.wal, wal_bytes + record.len() as u64)? {
            return Err(io::Error::from(ErrorKind::StorageFull).into());
        }

        let mut frames = self.frames;
        let mut checksum = self.checksum;

        while !record.is_empty() {
            let frame = Frame::take(&mut record, page_bytes)?;
            let mut bytes = Vec::new();
            bytes.put_u32(frame.number);
            bytes.put_u32(frame.database_pages);
            checksum = checksum.over(&bytes).over(frame.page);
            bytes.put_u64(Self::SALT);
            checksum.put(&mut bytes);
            bytes.put_slice(frame.page);

            self.wal.write_all_at(&bytes, frame_offset(frames, page_bytes))?;
            frames += 1;
        }

        self.frames = frames;
        self.checksum = checksum;
        Ok(())
    }

    pub(crate) const fn frames(&self) -> u32 {
        self.frames
    }

    /// Writes the pages into `db` and removes the file. An error changes nothing for readers.
    pub(crate) fn move_into(&self, database: &File) -> Result<(), Error> {
        let pages = Pages::open(&self.dir, self.frames)?;
        for (&number, _) in pages.in_wal.range(..=pages.count) {
            database.write_all_at(&pages.read(number)?, page_offset(number, pages.page_bytes))?;
        }

        database.set_len(u64::from(pages.count) * u64::from(pages.page_bytes))?;
        Ok(remove_wal(&self.dir)?)
    }
}

/// The pages of `db`, with the first frames of the WAL file laid over them.
pub(crate) struct Pages {
    pub(crate) count: u32,
    page_bytes: u32,
    database: File,
    database_pages: u32,
    wal: Option<File>,
    /// The offset of the latest version of each page.
    in_wal: BTreeMap<u32, u64>,
}

impl Pages {
    /// The last of the frames must be the end of a transaction.
    pub(crate) fn open(dir: &Path, frames: u32) -> io::Result<Self> {
        let database = File::open(dir.join(DATABASE))?;
        let mut field = [0; 2];
        database.read_exact_at(&mut field, 16)?;
        let page_bytes = decode_page_bytes(u16::from_be_bytes(field));
        let count = database.metadata()?.len().checked_div(page_bytes.into());
        let count = count.and_then(|count| count.try_into().ok()).ok_or(ErrorKind::InvalidData)?;

        let in_wal = BTreeMap::new();
        let mut pages =
            Self { count, page_bytes, database, database_pages: count, wal: None, in_wal };
        if frames == 0 {
            return Ok(pages);
        }

        let wal = pages.wal.insert(File::open(dir.join(WAL))?);
        for frame in 0..frames {
            let offset = frame_offset(frame, page_bytes);
            let mut header = [0; 8];
            wal.read_exact_at(&mut header, offset)?;

            let mut fields = header.as_slice();
            pages.in_wal.insert(fields.get_u32(), offset + u64::from(FRAME_HEADER_BYTES));
            pages.count = fields.get_u32();
        }
        Ok(pages)
    }

    pub(crate) fn read(&self, number: u32) -> io::Result<Vec<u8>> {
        let mut page = vec![0; self.page_bytes as usize];
        match (&self.wal, self.in_wal.get(&number)) {
            (Some(wal), Some(offset)) => wal.read_exact_at(&mut page, *offset)?,
            // SQLite never writes the page at 1 GiB, whose bytes it uses for locks.
            _ if number > self.database_pages => {}
            _ => self.database.read_exact_at(&mut page, page_offset(number, self.page_bytes))?,
        }
        Ok(page)
    }
}

/// Writes the pages of a record into a database file.
pub(crate) fn replay(mut record: &[u8], database: &File) -> Result<(), Error> {
    let page_bytes = record.try_get_u32()?;
    while !record.is_empty() {
        let frame = Frame::take(&mut record, page_bytes)?;
        database.write_all_at(frame.page, page_offset(frame.number, page_bytes))?;
        if frame.database_pages > 0 {
            database.set_len(u64::from(frame.database_pages) * u64::from(page_bytes))?;
        }
    }
    Ok(())
}

/// Returns whether the disk of a file can take this many more bytes, and still keep its reserve.
pub(crate) fn has_room_for(file: &File, bytes: u64) -> io::Result<bool> {
    let disk = rustix::fs::fstatvfs(file)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes + RESERVE_BYTES)
}

pub(crate) fn remove_wal(dir: &Path) -> io::Result<()> {
    for name in [WAL_INDEX, WAL] {
        match fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

struct Frame<'a> {
    /// Pages are counted from 1.
    number: u32,
    /// The size of the database in the last frame of a transaction, and zero in the others.
    database_pages: u32,
    page: &'a [u8],
}

impl<'a> Frame<'a> {
    fn take(record: &mut &'a [u8], page_bytes: u32) -> Result<Self, Error> {
        let mut header = record.split_off(..FRAME_HEADER_BYTES as usize).ok_or("a short frame")?;
        let page = record.split_off(..page_bytes as usize).ok_or("a short page")?;
        match header.get_u32() {
            0 => Err("a page with the number zero".into()),
            number => Ok(Self { number, database_pages: header.get_u32(), page }),
        }
    }
}

/// SQLite's running checksum of a WAL file.
#[derive(Clone, Copy, Default)]
struct Checksum(u32, u32);

impl Checksum {
    fn over(mut self, bytes: &[u8]) -> Self {
        let (words, _) = bytes.as_chunks();
        for [first, second] in words.as_chunks().0 {
            self.0 = self.0.wrapping_add(u32::from_le_bytes(*first)).wrapping_add(self.1);
            self.1 = self.1.wrapping_add(u32::from_le_bytes(*second)).wrapping_add(self.0);
        }
        self
    }

    fn put(self, bytes: &mut Vec<u8>) {
        bytes.put_u32(self.0);
        bytes.put_u32(self.1);
    }
}

fn frame_offset(frame: u32, page_bytes: u32) -> u64 {
    WAL_HEADER_BYTES + u64::from(frame) * u64::from(FRAME_HEADER_BYTES + page_bytes)
}

fn page_offset(number: u32, page_bytes: u32) -> u64 {
    u64::from(number - 1) * u64::from(page_bytes)
}

fn decode_page_bytes(field: u16) -> u32 {
    if field == 1 { 1 << 16 } else { field.into() }
}
