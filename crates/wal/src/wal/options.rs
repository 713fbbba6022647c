//! Options for opening a log.

use crate::disk::MethodConstraints;
use crate::format::DEFAULT_SEGMENT_BYTES;
use crate::log::LogOptions;
use crate::lsn::ShardId;

/// Options of [`Wal::open`](crate::Wal::open).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WalOptions {
    /// Whether to create a log if there is none. Default `false`: an empty directory is an error,
    /// because a lost disk must not become an empty log.
    pub create: bool,
    /// Segment size of a new log, in bytes: a power of two from 1 MiB to 1 GiB. Default 64 MiB. An
    /// existing log keeps its own.
    pub segment_bytes: u64,
    /// Shard that the log belongs to. Default 0.
    pub shard: ShardId,
    /// Minimum number of disk threads. Default 3.
    pub threads: usize,
    /// Rate of the scrub, which verifies old segments in the background, in bytes per second. 0
    /// turns it off.
    ///
    /// Default 8 MiB: this covers 100 GiB in four hours, and is too little to slow down commits.
    /// The scrub finds bytes that the device has corrupted while another replica still has them.
    /// [`Wal::corrupt_ranges`](crate::Wal::corrupt_ranges) returns the result.
    pub scrub_bytes_per_second: u64,
    /// Settings for durable writes. By default, the log uses an io_uring and direct I/O where they
    /// work.
    pub disk: MethodConstraints,
    /// Options of the running log. `max_writes_in_flight` is set from the write method.
    pub log: LogOptions,
}

impl WalOptions {
    crate::setters! {
        with_create(create: bool);
        with_segment_bytes(segment_bytes: u64);
        with_shard(shard: ShardId);
        with_threads(threads: usize);
        with_scrub_bytes_per_second(scrub_bytes_per_second: u64);
        with_disk(disk: MethodConstraints);
        with_log(log: LogOptions);
    }
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            create: false,
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            shard: ShardId(0),
            threads: 3,
            scrub_bytes_per_second: 8 << 20,
            disk: MethodConstraints::default(),
            log: LogOptions::default(),
        }
    }
}
