//! Vectored writes that resume after a short write, and optionally sync the data.

use std::fs::File;
use std::io::{self, IoSlice};

use bytes::Bytes;
use rustix::io::Errno;

use crate::disk::method::SyncMode;
use crate::platform::{evict, is_refused, platform};

/// Largest number of buffers in one system call (`IOV_MAX`).
const MAX_SLICES: usize = 1024;

/// Writes `parts` one after the other from offset `at`. With a sync mode, the bytes are durable on
/// success.
///
/// # Errors
/// The error of the operating system; a write of zero bytes is an error too.
pub(super) fn write_all(
    file: &File,
    at: u64,
    parts: &[&[u8]],
    sync_mode: Option<SyncMode>,
) -> io::Result<()> {
    let total = parts.iter().fold(0_u64, |sum, part| sum.saturating_add(part.len() as u64));
    super::end_of_write(at, total)?;
    let dsync = sync_mode == Some(SyncMode::Dsync);
    let written = write_slices(at, parts, |slices, at| {
        if dsync {
            platform().write_dsync(file, slices, at)
        } else {
            platform().write(file, slices, at)
        }
    });

    match written {
        // File systems and kernels without `RWF_DSYNC` report that before they write anything.
        Err(errno) if dsync && is_refused(errno) => {
            write_all(file, at, parts, Some(SyncMode::Fdatasync))
        }
        Ok(()) if sync_mode == Some(SyncMode::Fdatasync) => file.sync_data(),
        result => Ok(result?),
    }
}

/// Starts writeback of the bytes that were just written. The device then works while more bytes
/// arrive, and the next sync waits less. The call drops no page that is not written back.
pub(super) fn start_writeback(file: &File, at: u64, parts: &[Bytes]) {
    let len = parts.iter().fold(0_u64, |sum, part| sum.saturating_add(part.len() as u64));
    // Only a hint: without it, the sync does all the work.
    evict(file, at..at.saturating_add(len));
}

/// Calls `write` until all bytes are written, and continues short writes where they stopped.
fn write_slices(
    at: u64,
    parts: &[&[u8]],
    mut write: impl FnMut(&[IoSlice<'_>], u64) -> Result<usize, Errno>,
) -> Result<(), Errno> {
    let mut slices: Vec<IoSlice<'_>> =
        parts.iter().filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)).collect();
    let mut rest = slices.as_mut_slice();
    let mut at = at;

    while !rest.is_empty() {
        let batch = &rest[..rest.len().min(MAX_SLICES)];
        match write(batch, at) {
            Ok(0) => return Err(Errno::IO),
            Ok(wrote) => {
                at = at.checked_add(wrote as u64).ok_or(Errno::OVERFLOW)?;
                IoSlice::advance_slices(&mut rest, wrote);
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes into memory, at most `most` bytes a call; every third call returns `third` instead.
    fn write_in_short_calls(
        parts: &[&'static [u8]],
        most: usize,
        third: Result<usize, Errno>,
    ) -> Result<(Vec<u8>, usize), Errno> {
        let mut written = vec![0; 5];
        let mut calls = 0;
        write_slices(5, parts, |slices, at| {
            calls += 1;
            if calls % 3 == 0 {
                return third;
            }

            assert_eq!(at, written.len() as u64);
            assert!(slices.len() <= MAX_SLICES);
            let all: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).collect();
            let took = all.len().min(most);
            written.extend_from_slice(&all[..took]);
            Ok(took)
        })?;
        Ok((written, calls))
    }

    #[test]
    fn short_and_interrupted_writes_continue_where_they_stopped() {
        for most in 1..12 {
            let parts: [&[u8]; 4] = [b"abc", b"", b"defgh", b"i"];
            let (written, _) = write_in_short_calls(&parts, most, Err(Errno::INTR)).unwrap();
            assert_eq!(written, b"\0\0\0\0\0abcdefghi");
        }
    }

    #[test]
    fn a_write_of_zero_bytes_is_an_error() {
        assert_eq!(write_in_short_calls(&[b"abcdef"], 1, Ok(0)), Err(Errno::IO));
        assert_eq!(write_in_short_calls(&[b"abcdef"], 1, Err(Errno::NOSPC)), Err(Errno::NOSPC));
    }

    #[test]
    fn buffers_beyond_the_limit_of_one_call_are_all_written() {
        let parts: Vec<&'static [u8]> = vec![b"x"; 2500];
        let (written, calls) = write_in_short_calls(&parts, usize::MAX, Err(Errno::INTR)).unwrap();
        assert_eq!(written.len(), 5 + 2500);
        assert_eq!(calls, 4);
    }
}
