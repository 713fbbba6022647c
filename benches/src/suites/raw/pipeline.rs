//! The least work that a log can do in bulk: fill a buffer, checksum it, and write it durably.

use std::hint::black_box;
use std::io;
use std::sync::mpsc::channel;

use super::huge_pages::HugePages;
use super::{Device, MAX_WRITE_BYTES};

/// These are the defaults of a replica.
const BLOCK_BYTES: usize = 256 << 10;
const WINDOW_BYTES: usize = 24 << 20;
const WRITES_IN_FLIGHT: usize = 2;

impl Device {
    /// Writes this many bytes durably, while `fill` produces the next blocks on the calling thread.
    pub(crate) fn write_blocks(
        &self,
        bytes: u64,
        mut fill: impl FnMut(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut memory = HugePages::new(WINDOW_BYTES)?;
        let unused = memory.bytes().chunks_mut(MAX_WRITE_BYTES).map(Ok);
        let (on_written, written) = channel();

        std::thread::scope(|scope| {
            let start_writer = |_| {
                let (writer, queue) = channel::<(u64, &mut [u8])>();
                let on_written = on_written.clone();
                scope.spawn(move || {
                    for (number, buffer) in queue {
                        on_written.send(self.write_buffer(number, buffer).map(|()| buffer)).ok();
                    }
                });
                writer
            };
            let writers: Vec<_> = (0..WRITES_IN_FLIGHT).map(start_writer).collect();

            let writes = (0..bytes / MAX_WRITE_BYTES as u64).zip(writers.iter().cycle());
            for ((number, writer), buffer) in writes.zip(unused.chain(&written)) {
                let buffer = buffer?;
                for block in buffer.chunks_mut(BLOCK_BYTES) {
                    fill(block)?;
                    black_box(crc32fast::hash(block));
                }
                writer
                    .send((number, buffer))
                    .map_err(|_| io::Error::other("a writer has panicked"))?;
            }
            io::Result::Ok(())
        })?;

        written.try_iter().try_for_each(|result| result.map(drop))
    }
}
