//! Commits in a closed loop: their latency and rate, and the resources that they use on both sides.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_replica::{PendingCommit, Replica, ReplicaError};
use outrigger_testkit::Error;

use super::Options;
use super::baseline::megabytes_per_second;
use super::replica_pair::{PairUsage, ReplicaPair, is_mirrored};
use crate::suites::POLL_INTERVAL;
use crate::suites::comparison::{
    Baseline, Better, ROUND_TIME, compare, compare_with_baseline, median,
};
use crate::suites::counts::Counter;
use crate::suites::cpu_time::{NO_CLOCK_RATE, clock_hertz};
use crate::suites::latency::{Measurement, as_f64};
use crate::suites::raw::{WriteMethod, WritePattern};
use crate::suites::row::{Aim, Row};
use crate::suites::test_replica::retained_bytes;

/// Raw methods of writing on both sides at once.
const FLUSH_METHODS: [WriteMethod; 2] = [WriteMethod::CachedDsync, WriteMethod::DirectDsync];
/// Bytes of a bulk round.
pub(super) const BULK_BYTES: u64 = 1 << 30;
const BULK_RECORD_BYTES: usize = 16 << 10;
const SMALL_RECORD_BYTES: usize = 1 << 10;
/// Bytes in flight in a bulk round: half of what the log accepts before it is durable.
const BULK_IN_FLIGHT_BYTES: usize = 24 << 20;
const PAGE_BYTES: usize = 4096;
/// Longer than a commit takes.
const SPIN: Duration = Duration::from_millis(1);
/// Attempts of a round in which the mirror falls out of sync.
const MAX_ATTEMPTS: u32 = 3;
const MAX_MEMORY_MIB: f64 = 256.0;

#[derive(Clone, Copy, Debug)]
pub(super) struct CommitLoad {
    record_bytes: usize,
    in_flight: usize,
    /// How long a waiting thread spins before it sleeps.
    spin: Duration,
}

impl CommitLoad {
    pub(super) const fn new(in_flight: usize, record_bytes: usize) -> Self {
        Self { record_bytes, in_flight, spin: Duration::ZERO }
    }

    const fn bulk(record_bytes: usize) -> Self {
        Self::new(BULK_IN_FLIGHT_BYTES / record_bytes, record_bytes)
    }

    const fn from_options(options: &Options) -> Self {
        Self::new(options.in_flight, options.record_bytes)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LoadLimit {
    Time(Duration),
    Records(u64),
}

/// Runs a load, and returns the latencies of its commits. Repeats the round if the mirror falls out
/// of sync.
fn closed_loop(
    pair: &ReplicaPair,
    load: CommitLoad,
    limit: LoadLimit,
) -> Result<Measurement, Error> {
    let record = vec![b'a'; load.record_bytes];
    for _ in 0..MAX_ATTEMPTS {
        pair.interrupts.check()?;
        let shrinks = || pair.primary.status().counters.in_sync_exits;
        let before = shrinks();

        // Once the mirror has left, commits are faster and must not count.
        let may_continue = || pair.interrupts.check().map(|()| shrinks() == before);
        let records = Records::Same(&record);
        let measured = run_closed_loop(&pair.primary, load, limit, records, &may_continue)?;
        if shrinks() == before {
            return Ok(measured);
        }

        pair.wait_for(
            "the mirror fell out of sync under this load, and did not return",
            is_mirrored,
        )?;
    }

    Err(Error::from("the mirror falls out of sync under this load"))
}

pub(super) enum Records<'a> {
    /// The same record, again and again.
    Same(&'a [u8]),
    /// A new record for each append.
    #[cfg_attr(not(feature = "cluster"), expect(dead_code, reason = "only a store needs them"))]
    Generated(&'a mut dyn FnMut() -> Result<Bytes, Error>),
}

/// Runs a load with these records, as long as `may_continue` returns `true`; it is called now and
/// then.
///
/// A latency starts when the previous append or wait was over. Reading the clock for each record
/// would take half as long as an append.
///
/// # Errors
/// If the primary fails, or a record cannot be created. Errors of `may_continue` are returned, too.
pub(super) fn run_closed_loop(
    primary: &Replica,
    load: CommitLoad,
    limit: LoadLimit,
    mut records: Records<'_>,
    may_continue: &dyn Fn() -> Result<bool, Error>,
) -> Result<Measurement, Error> {
    let CommitLoad { in_flight, spin, .. } = load;
    let mut waiting: VecDeque<(PendingCommit, Instant)> = VecDeque::with_capacity(in_flight);
    let mut measured = Measurement::new()?;
    let began = Instant::now();
    let mut appended = 0;
    let mut now = began;
    let mut last_check = began;
    let mut is_running = true;

    loop {
        if now.duration_since(last_check) >= POLL_INTERVAL {
            last_check = now;
            is_running = may_continue()?;
        }

        let more = |appended| match limit {
            LoadLimit::Time(time) => now.duration_since(began) < time,
            LoadLimit::Records(records) => appended < records,
        };

        while is_running && waiting.len() < in_flight && more(appended) {
            let appended_record = match &mut records {
                Records::Same(record) => primary.append(record),
                Records::Generated(next) => primary.append(&next()?),
            };

            match appended_record {
                Ok(pending) => waiting.push_back((pending, now)),
                // The log accepts no more before some records are durable.
                Err(ReplicaError::Log(outrigger_wal::Error::Full { .. }))
                    if !waiting.is_empty() =>
                {
                    break;
                }
                Err(error) => return Err(Error::from(format!("the primary: {error}"))),
            }

            appended += 1;
        }

        let Some((first, _)) = waiting.front() else { break };
        spin_until_committed(first, spin);
        if !first.wait().is_committed() {
            return Err(Error::from("a commit ended in doubt"));
        }

        now = Instant::now();
        while waiting.front().is_some_and(|(pending, _)| pending.is_committed()) {
            let started = waiting.pop_front().map_or(now, |(_, started)| started);
            measured.record(now.duration_since(started));
        }
    }

    measured.add_elapsed(began.elapsed());
    Ok(measured)
}

/// Commits this many bytes in large records.
pub(super) fn commit_bytes(pair: &ReplicaPair, bytes: u64) -> Result<(), Error> {
    let limit = LoadLimit::Records(bytes / BULK_RECORD_BYTES as u64);
    let load = CommitLoad::bulk(BULK_RECORD_BYTES);
    let record = vec![b'a'; BULK_RECORD_BYTES];
    // Continue whether the mirror keeps up or not.
    let may_continue = || pair.interrupts.check().map(|()| true);
    run_closed_loop(&pair.primary, load, limit, Records::Same(&record), &may_continue)?;
    Ok(())
}

/// Returns the baseline of small loads: one write on each side, both at once, and the connection
/// between them.
fn flush_baseline<'a>(
    load: CommitLoad,
    figure: &'a dyn Fn(&Measurement, WritePattern) -> f64,
) -> Baseline<'a> {
    let write_bytes = (load.in_flight * load.record_bytes).next_multiple_of(PAGE_BYTES);
    let patterns = vec![WritePattern { write_bytes, in_flight: 1 }];
    Baseline { methods: &FLUSH_METHODS, patterns, bytes: None, metric: figure }
}

pub(super) fn one_caller(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    latency(pair, CommitLoad::new(1, 128), ROUND_TIME)
}

/// A sleeping thread is woken some 10 to 50 us late, which a thread that polls avoids.
fn spin_until_committed(pending: &PendingCommit, limit: Duration) {
    // The first wait starts the write.
    if limit.is_zero() || pending.clone().with_timeout(Duration::ZERO).wait().is_committed() {
        return;
    }

    let began = Instant::now();
    while !pending.is_committed() && began.elapsed() < limit {
        std::hint::spin_loop();
    }
}

/// A single caller that spins while it waits.
pub(super) fn one_caller_spinning(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let load = CommitLoad { spin: SPIN, ..CommitLoad::new(1, 128) };
    let mut row =
        latency(pair, load, ROUND_TIME)?.swap_remove(0).with_aim("us", Aim::RatioAtMost(1.15));
    row.note = Some(format!("spins for {} us before it sleeps", SPIN.as_micros()));
    Ok(vec![row])
}

/// Returns the median latency with its baseline, the 99th percentile compared with that median,
/// and the longest commit of all rounds.
fn latency(pair: &ReplicaPair, load: CommitLoad, round_time: Duration) -> Result<Vec<Row>, Error> {
    let mut tails = Vec::new();
    let mut medians = Vec::new();
    let mut longest = Duration::ZERO;
    let raw = flush_baseline(load, &|measured, _| measured.stats().p50_us);
    let middle = compare_with_baseline(pair, Better::Lower, &raw, || {
        let measured = closed_loop(pair, load, LoadLimit::Time(round_time))?;
        longest = longest.max(measured.longest());

        let figures = measured.stats();
        tails.push(figures.p99_us);
        medians.push(figures.p50_us);
        Ok(figures.p50_us)
    })?;

    let tail = Row { raw_method: Some("our own median".to_owned()), ..Row::paired(tails, medians) };
    let longest = Row { ours: longest.as_secs_f64() * 1e6, ..Row::default() };

    Ok(vec![
        middle.with_aim("us", Aim::RatioAtMost(1.4)),
        tail.with_aim("us", Aim::RatioAtMost(2.0)),
        longest.with_aim("us", Aim::Informational),
    ])
}

pub(super) fn in_flight_64(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let row = rate(pair, CommitLoad::new(64, 128), ROUND_TIME)?;
    Ok(vec![row.with_aim("commits/s", Aim::RatioAtLeast(0.5))])
}

pub(super) fn in_flight_256(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let row = rate(pair, CommitLoad::new(256, 128), ROUND_TIME)?;
    Ok(vec![row.with_aim("commits/s", Aim::RatioAtLeast(0.45))])
}

/// Measures commits per second. The baseline writes everything in flight at once.
fn rate(pair: &ReplicaPair, load: CommitLoad, round_time: Duration) -> Result<Row, Error> {
    let in_flight_count = as_f64(load.in_flight as u64);
    let figure = |measured: &Measurement, _| in_flight_count * 1e6 / measured.stats().p50_us;
    let raw = flush_baseline(load, &figure);
    let mut counter = Counter::new(load.record_bytes);
    let row = compare_with_baseline(pair, Better::Higher, &raw, || {
        let measured = counted_loop(pair, load, LoadLimit::Time(round_time), &mut counter)?;
        Ok(measured.stats().rate_per_s)
    })?;
    Ok(row.with_counts(counter))
}

fn counted_loop(
    pair: &ReplicaPair,
    load: CommitLoad,
    limit: LoadLimit,
    counter: &mut Counter,
) -> Result<Measurement, Error> {
    let syncs = || pair.primary.status().writes;
    counter.run(syncs, || closed_loop(pair, load, limit).map(|it| (it.count(), it)))
}

/// Measures bulk throughput. The baseline does the same work, and a row for the bare link follows.
pub(super) fn bulk(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    bulk_rate(pair, BULK_RECORD_BYTES, BULK_BYTES)
}

/// The same while the logs grow to the size that they retain. The baseline overwrites its files.
pub(super) fn bulk_new(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let round_bytes = (retained_bytes() / u64::from(pair.rounds)).next_multiple_of(1 << 20);
    let row = bulk_rate(pair, BULK_RECORD_BYTES, round_bytes)?.swap_remove(0);
    Ok(vec![row.with_aim("MB/s", Aim::RatioAtLeast(0.6))])
}

/// The same with small records.
pub(super) fn bulk_small(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let mut rows = bulk_rate(pair, SMALL_RECORD_BYTES, BULK_BYTES)?;
    rows.truncate(1);
    Ok(rows)
}

fn bulk_rate(pair: &ReplicaPair, record_bytes: usize, bytes: u64) -> Result<Vec<Row>, Error> {
    let mut costs = Costs::new();
    let mut counter = Counter::new(record_bytes);
    let mut link_rates = Vec::new();
    let run_ours = || {
        link_rates.push(pair.network_rate(bytes)?);

        let before = pair.usage()?;
        let limit = LoadLimit::Records(bytes / record_bytes as u64);
        let measured = counted_loop(pair, CommitLoad::bulk(record_bytes), limit, &mut counter)?;
        costs.add(before, pair.usage()?, bytes);
        Ok(megabytes_per_second(&measured, record_bytes))
    };
    let mut row = compare(pair.rounds, run_ours, || pair.same_work_rate(bytes, record_bytes))?;
    row.raw_method = Some("the same copies, checksums and syncs".to_owned());

    let mut link = Row::paired(row.rounds.iter().map(|(ours, _)| *ours).collect(), link_rates);
    link.raw_method = Some("the connection alone".to_owned());

    let mut rows = vec![
        row.with_counts(counter).with_aim("MB/s", Aim::RatioAtLeast(0.85)),
        link.with_aim("MB/s", Aim::Informational),
    ];
    rows.extend(costs.rows(record_bytes));
    Ok(rows)
}

/// Measures the rate of the load that the options describe.
pub(super) fn custom_rate(pair: &ReplicaPair, options: &Options) -> Result<Vec<Row>, Error> {
    let rate = rate(pair, CommitLoad::from_options(options), options.round_time())?;
    Ok(vec![rate.with_aim("commits/s", Aim::Informational)])
}

/// Measures the latency of that load.
pub(super) fn custom_latency(pair: &ReplicaPair, options: &Options) -> Result<Vec<Row>, Error> {
    latency(pair, CommitLoad::from_options(options), options.round_time())
}

/// Measures the resources that this load uses on both sides.
pub(super) fn custom_costs(pair: &ReplicaPair, options: &Options) -> Result<Vec<Row>, Error> {
    let load = CommitLoad::from_options(options);
    let limit = LoadLimit::Time(options.round_time());
    let mut costs = Costs::new();
    for _ in 0..pair.rounds {
        let before = pair.usage()?;
        let committed = closed_loop(pair, load, limit)?.count();
        costs.add(before, pair.usage()?, committed * load.record_bytes as u64);
    }
    Ok(costs.rows(load.record_bytes))
}

/// Resources that rounds have used on both sides.
struct Costs {
    /// `None` if the system names no clock rate.
    hertz: Option<f64>,
    /// CPU seconds per byte.
    primary: Vec<f64>,
    mirror: Vec<f64>,
    /// Highest memory use of either side.
    memory_bytes: u64,
}

impl Costs {
    fn new() -> Self {
        let hertz = clock_hertz();
        Self { hertz, primary: Vec::new(), mirror: Vec::new(), memory_bytes: 0 }
    }

    fn add(&mut self, before: PairUsage, after: PairUsage, bytes: u64) {
        let seconds = |before: u64, after: u64| {
            as_f64(after.saturating_sub(before)) / 1e6 / as_f64(bytes.max(1))
        };
        self.primary.push(seconds(before.primary.processor_micros, after.primary.processor_micros));
        self.mirror.push(seconds(before.mirror.processor_micros, after.mirror.processor_micros));
        let memory = after.primary.memory_bytes.max(after.mirror.memory_bytes);
        self.memory_bytes = self.memory_bytes.max(memory);
    }

    fn rows(self, record_bytes: usize) -> Vec<Row> {
        let row = |seconds, most| {
            let unit = "cycles per byte";
            let Some(hertz) = self.hertz else { return Row::skipped(unit, NO_CLOCK_RATE) };
            let note = format!(
                "cycles = CPU seconds of the process, kernel included, x {:.2} GHz of this side",
                hertz / 1e9
            );
            let row = Row { ours: median(seconds) * hertz, note: Some(note), ..Row::default() };
            row.with_aim(unit, Aim::AtMost(most))
        };

        // Allowance for each byte, plus that for each record.
        let primary = 1.2 + 150.0 / as_f64(record_bytes.max(1) as u64);
        let memory = as_f64(self.memory_bytes) / f64::from(1 << 20);
        vec![
            row(self.primary, primary),
            row(self.mirror, 0.9),
            Row { ours: memory, ..Row::default() }.with_aim("MiB", Aim::AtMost(MAX_MEMORY_MIB)),
        ]
    }
}
