//! Distance, bandwidth and the speed of disks. Unlike faults, these last for the whole run, so a
//! shard has to fail over and converge in spite of them.

use std::ops::Range;
use std::time::Duration;

use crate::disk::Latency;
use crate::rng::Rng;

/// One-way delays between a host and others: a nearby site, a region, and another continent.
const DISTANCES_MILLIS: [u64; 3] = [4, 15, 75];

/// The delays that last for a whole run. The default is one rack with fast disks.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// The time that a message takes between a remote host and any other one.
    pub distance: Duration,
    /// The hosts that are remote, one bit each.
    pub remote_hosts: u64,
    /// The bandwidth of each direction of a connection to a remote host; `None` for no limit.
    pub bytes_per_second: Option<u64>,
    /// How long a sync takes on a slow disk, in microseconds.
    pub slow_sync_micros: Range<u64>,
    /// The hosts that have a slow disk, one bit each.
    pub slow_hosts: u64,
}

impl Topology {
    /// Draws a topology in which no host, one host or every host is remote, and likewise slow.
    pub(crate) fn draw(rng: &mut Rng, hosts: usize) -> Self {
        let some_hosts = |rng: &mut Rng| match rng.below(10) {
            0..6 => 0,
            6..8 => 1 << rng.index(hosts),
            _ => u64::MAX,
        };

        Self {
            distance: Duration::from_millis(DISTANCES_MILLIS[rng.index(DISTANCES_MILLIS.len())]),
            remote_hosts: some_hosts(rng),
            bytes_per_second: rng.chance_per_mille(500).then(|| rng.range(10 << 20..100 << 20)),
            slow_sync_micros: 1_000..rng.range(2_000..20_000),
            slow_hosts: some_hosts(rng),
        }
    }

    /// Returns how much longer than within a rack a message takes from one host to another.
    pub(crate) fn travel_time(&self, from: usize, to: usize) -> Duration {
        if self.is_remote(from, to) { self.distance } else { Duration::ZERO }
    }

    /// Returns for how long this many bytes occupy a connection from one host to another.
    pub(crate) fn sending_time(&self, from: usize, to: usize, bytes: usize) -> Duration {
        match self.bytes_per_second {
            Some(rate) if self.is_remote(from, to) => {
                Duration::from_micros(bytes as u64 * 1_000_000 / rate)
            }
            _ => Duration::ZERO,
        }
    }

    /// Returns the speed of a host's disk while it has no fault.
    pub(crate) fn disk_latency(&self, host: usize) -> Latency {
        if has_bit(self.slow_hosts, host) {
            Latency { sync_micros: self.slow_sync_micros.clone(), ..Latency::default() }
        } else {
            Latency::default()
        }
    }

    const fn is_remote(&self, from: usize, to: usize) -> bool {
        from != to && (has_bit(self.remote_hosts, from) || has_bit(self.remote_hosts, to))
    }
}

const fn has_bit(hosts: u64, host: usize) -> bool {
    host < u64::BITS as usize && hosts >> host & 1 == 1
}
