//! Baselines of the stream benchmark: the same work without our code, on both disks and the
//! connection between them.
//!
//! If our log makes data durable on both sides, the baseline does so, too, and at the same time.
//! [`super::peer`] is the other half.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use outrigger_testkit::Error;

use super::peer_connection::PeerConnection;
use super::protocol::Task;
use super::replica_pair::ReplicaPair;
use crate::suites::comparison::BaselineRunner;
use crate::suites::latency::{Measurement, as_f64};
use crate::suites::raw::{MAX_WRITE_BYTES, RunLimit, WriteMethod, WritePattern};

/// Bytes of one send. They stay in the CPU's cache.
const SEND_BYTES: usize = 64 << 10;

/// One write after the other: each message is sent, written here meanwhile, and acknowledged when
/// it is durable there.
impl BaselineRunner for ReplicaPair {
    fn rounds(&self) -> u32 {
        self.rounds
    }

    fn before_round(&self) -> Result<(), Error> {
        self.interrupts.check()
    }

    fn run_baseline(
        &self,
        method: WriteMethod,
        pattern: WritePattern,
        limit: RunLimit,
    ) -> Result<Option<Measurement>, Error> {
        let RunLimit::Time(time) = limit else { return Ok(None) };
        let WritePattern { write_bytes, in_flight: 1 } = pattern else { return Ok(None) };
        if write_bytes > MAX_WRITE_BYTES {
            // A log makes no larger write, so there is nothing to compare.
            return Ok(None);
        }

        let mut stream = self.start_task(&Task::WriteEach { method, write_bytes })?;
        let message = vec![b'r'; write_bytes];
        let mut measured = Measurement::new()?;
        let began = Instant::now();

        for number in 0.. {
            let started = Instant::now();
            if started.duration_since(began) >= time {
                break;
            }

            let flushed = write_both_sides(&mut stream, &message, || {
                self.device.write_one(method, write_bytes, number)
            });
            if !flushed.map_err(|cause| stream.error(&cause))? {
                return Ok(None);
            }
            measured.record(started.elapsed());
        }

        measured.add_elapsed(began.elapsed());
        Ok(Some(measured))
    }
}

/// Writes on both sides. Returns `false` if either one does not support the method.
fn write_both_sides(
    stream: &mut PeerConnection,
    message: &[u8],
    write: impl FnOnce() -> io::Result<bool>,
) -> io::Result<bool> {
    stream.write_all(message)?;
    Ok(write()? && wait_acknowledged(stream)?)
}

/// Waits for the acknowledgement. Returns `false` if the other side closed the connection, because
/// it does not support the method.
fn wait_acknowledged(stream: &mut PeerConnection) -> io::Result<bool> {
    match stream.read_exact(&mut [0]) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
        Ok(()) => Ok(true),
    }
}

/// Uncached data of this side's disk, sent to the other side and written there.
pub(super) struct DiskToDisk<'a>(pub(super) &'a ReplicaPair);

impl BaselineRunner for DiskToDisk<'_> {
    fn rounds(&self) -> u32 {
        self.0.rounds
    }

    fn before_round(&self) -> Result<(), Error> {
        self.0.interrupts.check()
    }

    fn run_baseline(
        &self,
        method: WriteMethod,
        _: WritePattern,
        _: RunLimit,
    ) -> Result<Option<Measurement>, Error> {
        let mut stream = self.0.start_task(&Task::ReceiveAndWrite { method })?;
        let mut measured = Measurement::new()?;
        let began = Instant::now();
        let sent = self.0.device.read_uncached(|chunk| {
            measured.record(Duration::ZERO);
            chunk.chunks(SEND_BYTES).try_for_each(|part| stream.write_all(part))
        });
        let stored = sent.and_then(|_| {
            stream.finish()?;
            wait_acknowledged(&mut stream)
        });

        match stored {
            // The other side closes the connection early if it does not support the method.
            Ok(false) => return Ok(None),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
                ) =>
            {
                return Ok(None);
            }
            stored => stored.map_err(|cause| stream.error(&cause))?,
        };

        measured.add_elapsed(began.elapsed());
        Ok(Some(measured))
    }
}

impl ReplicaPair {
    /// Measures the same copies, checksums, sends and syncs as the stream's, on the same processors
    /// and without anything else. Returns megabytes per second.
    pub(super) fn same_work_rate(&self, bytes: u64, record_bytes: usize) -> Result<f64, Error> {
        let mut stream = self.start_task(&Task::WriteBlocks { bytes })?;
        let record = vec![b'r'; record_bytes];

        let began = Instant::now();
        let written = self.device.write_blocks(bytes, |block| {
            block.chunks_exact_mut(record_bytes).for_each(|place| place.copy_from_slice(&record));
            stream.write_all(block)
        });
        written.and_then(|()| stream.read_exact(&mut [0])).map_err(|cause| stream.error(&cause))?;
        Ok(as_f64(bytes) / 1e6 / began.elapsed().as_secs_f64())
    }

    /// Measures the connection alone, in megabytes per second.
    pub(super) fn network_rate(&self, bytes: u64) -> Result<f64, Error> {
        let mut stream = self.start_task(&Task::Receive)?;
        let part = vec![b'r'; SEND_BYTES];
        let began = Instant::now();
        let sent = (0..bytes / SEND_BYTES as u64).try_for_each(|_| stream.write_all(&part));
        let received = sent.and_then(|()| {
            stream.finish()?;
            wait_acknowledged(&mut stream)
        });
        received.map_err(|cause| stream.error(&cause))?;
        Ok(as_f64(bytes) / 1e6 / began.elapsed().as_secs_f64())
    }
}

/// Returns megabytes per second, for writes of this size.
pub(super) fn megabytes_per_second(measured: &Measurement, write_bytes: usize) -> f64 {
    measured.stats().rate_per_s * as_f64(write_bytes as u64) / 1e6
}

/// The largest writes, two in flight, as a log has them.
pub(super) const LARGE_WRITES: WritePattern =
    WritePattern { write_bytes: MAX_WRITE_BYTES, in_flight: 2 };
