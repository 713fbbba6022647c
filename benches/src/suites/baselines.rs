//! Raw baselines, measured in rounds that alternate with ours.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use outrigger_server::Error;

use super::latency::Measurement;
use super::raw::{LoopMethod, TwoFileLoop, WriteLoop};
use super::round_trip::{CpuPlacement, RoundTrip};

#[derive(Debug)]
pub(super) struct RawBaselines {
    loops: BTreeMap<LoopMethod, (WriteLoop, Measurement)>,
    two_files: Option<(TwoFileLoop, Measurement)>,
    round_trip: (RoundTrip, Measurement),
    round_trip_one_cpu: (RoundTrip, Measurement),
}

#[derive(Debug)]
pub(super) struct RawResults {
    /// For each method that works here.
    pub(super) loops: BTreeMap<LoopMethod, Measurement>,
    /// Two files that are written at the same time.
    pub(super) two_files: Option<Measurement>,
    pub(super) round_trip: Measurement,
    /// With both ends on one CPU.
    pub(super) round_trip_one_cpu: Measurement,
}

impl RawBaselines {
    /// Creates the files and connections.
    pub(super) fn new(dir: &Path, record_bytes: usize) -> Result<Self, Error> {
        let mut loops = BTreeMap::new();
        for method in LoopMethod::ALL {
            if let Some(write_loop) = WriteLoop::new(dir, method.name(), method, record_bytes)? {
                loops.insert(method, (write_loop, Measurement::new()?));
            }
        }
        let two_files = match TwoFileLoop::new(dir, LoopMethod::Dsync, record_bytes)? {
            Some(two_files) => Some(two_files),
            None => TwoFileLoop::new(dir, LoopMethod::Fdatasync, record_bytes)?,
        };
        let two_files = two_files
            .map(|two_files| Measurement::new().map(|measured| (two_files, measured)))
            .transpose()?;
        let round_trip =
            |ends| Ok::<_, Error>((RoundTrip::new(record_bytes, ends)?, Measurement::new()?));
        let (round_trip, round_trip_one_cpu) =
            (round_trip(CpuPlacement::SeparateCpus)?, round_trip(CpuPlacement::SameCpu)?);
        Ok(Self { loops, two_files, round_trip, round_trip_one_cpu })
    }

    /// Runs all baselines once. Together they take about as long as one of our rounds.
    pub(super) fn run_round(&mut self, slice: Duration) -> Result<(), Error> {
        for (write_loop, measured) in self.loops.values_mut() {
            write_loop.run(slice / 5, measured)?;
        }
        if let Some((two_files, measured)) = &mut self.two_files {
            two_files.run(slice / 5, measured)?;
        }
        for (round_trip, measured) in [&mut self.round_trip, &mut self.round_trip_one_cpu] {
            round_trip.run(slice / 5, measured)?;
        }
        Ok(())
    }

    pub(super) fn finish(self) -> RawResults {
        RawResults {
            loops: self
                .loops
                .into_iter()
                .map(|(method, (_, measured))| (method, measured))
                .collect(),
            two_files: self.two_files.map(|(_, measured)| measured),
            round_trip: self.round_trip.1,
            round_trip_one_cpu: self.round_trip_one_cpu.1,
        }
    }
}
