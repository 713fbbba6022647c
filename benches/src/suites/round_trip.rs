//! Round trip over loopback: a record in one direction, an acknowledgement in the other.
//!
//! Between two CPUs, this is the minimum for two processes or hosts, because each end sleeps until
//! it is woken. On one CPU the ends only take turns, which is more than ten times faster. That
//! figure is measured, too, but no replica can achieve it.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use outrigger_server::Error;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::latency::Measurement;

/// Bytes that are sent with a record: frame header, envelope and block header.
const HEAD_BYTES: usize = 256;
/// Approximate size of an acknowledgement.
const ACK_BYTES: usize = 192;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CpuPlacement {
    /// If there are two.
    SeparateCpus,
    SameCpu,
}

/// Connection whose other end answers each message.
#[derive(Debug)]
pub(super) struct RoundTrip {
    stream: TcpStream,
    request: Vec<u8>,
    ack: [u8; ACK_BYTES],
    cpus: CpuSet,
}

impl RoundTrip {
    /// Connects. The other end lives as long as this.
    pub(super) fn new(record_bytes: usize, placement: CpuPlacement) -> Result<Self, Error> {
        let (here, far_cpus) = choose_cpus(placement)?;
        let bytes = record_bytes + HEAD_BYTES;
        let listener = TcpListener::bind("127.0.0.1:0").map_err(failed)?;
        let stream = TcpStream::connect(listener.local_addr().map_err(failed)?).map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;
        let (mut other, _) = listener.accept().map_err(failed)?;
        other.set_nodelay(true).map_err(failed)?;
        let echo = move || {
            let (mut request, ack) = (vec![0; bytes], [0; ACK_BYTES]);
            let placed = sched_setaffinity(None, &far_cpus).is_ok();
            while placed && other.read_exact(&mut request).is_ok() && other.write_all(&ack).is_ok()
            {
            }
        };
        std::thread::Builder::new().name("echo".to_owned()).spawn(echo).map_err(failed)?;
        Ok(Self { stream, request: vec![b'p'; bytes], ack: [0; ACK_BYTES], cpus: here })
    }

    /// Measures round trips for this long.
    pub(super) fn run(
        &mut self,
        time: Duration,
        measurement: &mut Measurement,
    ) -> Result<(), Error> {
        let before = sched_getaffinity(None).map_err(|error| failed(error.into()))?;
        sched_setaffinity(None, &self.cpus).map_err(|error| failed(error.into()))?;
        let result = self.run_pinned(time, measurement);
        sched_setaffinity(None, &before).map_err(|error| failed(error.into()))?;
        result
    }

    fn run_pinned(&mut self, time: Duration, measurement: &mut Measurement) -> Result<(), Error> {
        let began = Instant::now();
        while began.elapsed() < time {
            let started = Instant::now();
            self.stream.write_all(&self.request).map_err(failed)?;
            self.stream.read_exact(&mut self.ack).map_err(failed)?;
            measurement.record(started.elapsed());
        }
        measurement.add_elapsed(began.elapsed());
        Ok(())
    }
}

/// Returns a CPU for each end, among those that this process may use.
fn choose_cpus(placement: CpuPlacement) -> Result<(CpuSet, CpuSet), Error> {
    let all = sched_getaffinity(None).map_err(|error| failed(error.into()))?;
    let mut usable = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu));
    let first = usable.next().unwrap_or(0);
    let second = usable.next().filter(|_| placement == CpuPlacement::SeparateCpus).unwrap_or(first);
    let only = |cpu| {
        let mut set = CpuSet::new();
        set.set(cpu);
        set
    };
    Ok((only(first), only(second)))
}

fn failed(cause: std::io::Error) -> Error {
    Error::system("cannot measure loopback", cause, "check the network")
}
