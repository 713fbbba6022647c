//! The frames of SQLite's WAL file as records: the page size, and then the frames as they are.
//!
//! The formats are those of <https://sqlite.org/walformat.html>.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BufMut};

use super::database::Error;

const WAL_HEADER_BYTES: u64 = 32;
const FRAME_HEADER_BYTES: u32 = 24;

/// Reads the frames that SQLite commits. Nobody may write to the database during a call.
pub(crate) struct WalFile {
    wal: File,
    index: File,
    taken: Position,
}

#[derive(Clone, Copy, Default)]
struct Position {
    /// Changes whenever SQLite begins its WAL anew.
    salt: u64,
    frames: u32,
    page_bytes: u32,
}

impl WalFile {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let wal = File::open(dir.join("db-wal"))?;
        let index = File::open(dir.join("db-shm"))?;
        Ok(Self { wal, index, taken: Position::default() })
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

        let frame_bytes = u64::from(FRAME_HEADER_BYTES + end.page_bytes);
        let bytes = usize::try_from(u64::from(end.frames - first) * frame_bytes)?;
        let mut record = vec![0; size_of::<u32>() + bytes];
        let mut rest = record.as_mut_slice();
        rest.put_u32(end.page_bytes);
        self.wal.read_exact_at(rest, WAL_HEADER_BYTES + u64::from(first) * frame_bytes)?;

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
        let page_bytes = match field(14).get_u16_ne() {
            1 => 1 << 16,
            bytes => bytes.into(),
        };
        Ok(Position { salt: field(32).get_u64_ne(), frames: field(16).get_u32_ne(), page_bytes })
    }
}

/// Writes the pages of a record into a database file.
pub(crate) fn replay(mut record: &[u8], database: &File) -> Result<(), Error> {
    let page_bytes = record.try_get_u32()?;
    while !record.is_empty() {
        let mut header = record.split_off(..FRAME_HEADER_BYTES as usize).ok_or("a short frame")?;
        let page = record.split_off(..page_bytes as usize).ok_or("a short page")?;
        let index = header.get_u32().checked_sub(1).ok_or("a page with the number zero")?;
        database.write_all_at(page, u64::from(index) * u64::from(page_bytes))?;

        // The last frame of a transaction has the size of the database.
        let pages = header.get_u32();
        if pages > 0 {
            database.set_len(u64::from(pages) * u64::from(page_bytes))?;
        }
    }
    Ok(())
}
