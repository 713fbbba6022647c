//! `outrigger-bench archive`: what archiving costs commits, and the speed of backlog and restore.
//!
//! Replicas and archives share this process and one disk.

mod baselines;
mod bulk;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_archive::internals::{Archive, ArchiveOptions, Archiver};
use outrigger_archive::{ArchiveStatus, Location, Time};
use outrigger_kv::internals::MemoryStore;
use outrigger_node::internals::build_runtime;
use outrigger_replica::internals::RetainReason;
use outrigger_testkit::{Error, MemorySampler};

use super::comparison::median;
use super::group::{load_replica, open_pair};
use super::row::{Aim, ResultTable, Row};
use super::{InterruptFlag, ScratchDir};
use crate::arguments::Common;
use crate::output::Verdict;

/// One side of a round. It includes at least one upload of the default interval.
const ROUND: Duration = Duration::from_millis(5500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_WAIT: Duration = Duration::from_secs(600);
const MAX_MORE_MIB: f64 = 64.0;

type AddRow<'a> = &'a mut dyn FnMut(&'static str, Row) -> Result<(), Error>;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds of backlog and restore; commits get twice as many
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Size of the rows that are archived and restored; `--dir` needs five times as much
    #[arg(long, value_name = "MIB", default_value_t = 4_096)]
    #[arg(value_parser = value_parser!(u64).range(1..=32_768))]
    rows_mib: u64,
    #[command(flatten)]
    common: Common,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let scratch = ScratchDir::new(&options.common.dir)?;
    let mut table = ResultTable::new(
        "archive",
        "plain programs".to_owned(),
        options.rounds,
        options.common.json,
    );

    let mut add = |case, row| table.add(case, row);
    let measured = scratch.path().canonicalize().map_err(Into::into).and_then(|dir| {
        commits(&dir.join("commits"), 2 * options.rounds, &interrupts, &mut add)?;
        bulk::run(&dir, options, &interrupts, &mut add)
    });
    table.finish(interrupts.check().and(measured))
}

fn open(dir: &Path) -> Result<Archive, Error> {
    Ok(Archive::open(&Location::new(format!("file://{}", dir.display())))?)
}

fn wait_for(archiver: &Archiver, is_reached: impl Fn(&ArchiveStatus) -> bool) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        let status = archiver.status();
        if is_reached(&status) {
            return Ok(());
        }
        if status.failure.is_some() || began.elapsed() > MAX_WAIT {
            return Err(format!("the archive lags: {status:?}").into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the row of rates that were measured in turns: ours, and that of the baseline.
fn compared(rounds: &[(f64, f64)], baseline: &str, unit: &'static str, aim: f64) -> Row {
    let (ours, raw) = rounds.iter().copied().unzip();
    let ratios = rounds.iter().map(|(ours, raw)| ours / raw).collect();
    let row = Row {
        ours: median(ours),
        raw: Some(median(raw)),
        raw_method: Some(baseline.to_owned()),
        ratios,
        ..Row::default()
    };
    row.with_aim(unit, Aim::RatioAtLeast(aim))
}

/// Returns the peak of this process's memory during some work, in MiB.
fn peak_mib<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<f64, Error> {
    let sampler = MemorySampler::start();
    sampler.watch("bench", rustix::process::getpid());
    work()?;
    let peak = sampler.peaks().into_values().find(|bytes| *bytes > 0);
    Ok(peak.ok_or("the memory was not sampled; use more rows")? as f64 / f64::from(1 << 20))
}

/// Returns the row of the memory that archiving adds to a process.
fn more_memory(with_mib: f64, without_mib: f64) -> Row {
    let note = Some(format!("peak of {with_mib:.0} MiB; {without_mib:.0} MiB without archiving"));
    Row { ours: (with_mib - without_mib).max(0.0), note, ..Row::default() }
        .with_aim("MiB", Aim::AtMost(MAX_MORE_MIB))
}

fn commits(
    dir: &Path,
    rounds: u32,
    interrupts: &InterruptFlag,
    add: AddRow<'_>,
) -> Result<(), Error> {
    let runtime = build_runtime()?;
    let stores = <[Arc<MemoryStore>; 2]>::default();
    let pair = open_pair(dir, &stores)?;

    // Returns commits per second, and the greatest age of the newest restorable moment.
    let measure = |interval: Option<Duration>| -> Result<(f64, f64), Error> {
        interrupts.check()?;
        let target = tempfile::tempdir_in(dir)?;
        let mut archivers = Vec::new();
        let mut age = Duration::ZERO;

        if let Some(interval) = interval {
            for (replica, store) in pair.iter().zip(&stores) {
                let mut options = ArchiveOptions::default();
                options.interval = interval;
                let store = Arc::<MemoryStore>::clone(store);
                archivers.push(Archiver::start(replica, store, open(target.path())?, options)?);
            }
        }

        for archiver in &archivers {
            wait_for(archiver, |status| status.restorable_until.is_some())?;
        }

        let watch = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL * 10).await;
                let moments =
                    archivers.iter().filter_map(|archiver| archiver.status().restorable_until);
                if let Some(newest) = moments.max() {
                    age = age.max(Time::now().since(newest));
                }
            }
        };

        let stats = runtime.block_on(async {
            tokio::select! {
                stats = load_replica(&pair[0], 64, ROUND) => stats,
                never = watch => never,
            }
        })?;

        drop(archivers);
        for replica in &pair {
            replica.retain_log(RetainReason::Archive, None);
        }
        Ok((stats.rate_per_s, age.as_secs_f64()))
    };

    // The allocator keeps freed memory, so only the first round is free of archiving.
    let without_mib = peak_mib(|| measure(None))?;
    let mut rates = Vec::new();
    let mut oldest = 0.0_f64;
    let with_mib = peak_mib(|| {
        for _ in 0..rounds {
            let (rate, age) = measure(Some(ArchiveOptions::default().interval))?;
            let (rate_without, _) = measure(None)?;
            rates.push((rate, rate_without));
            oldest = oldest.max(age);
        }
        Ok(())
    })?;

    let age = |ours, aim| Row { ours, ..Row::default() }.with_aim("s", Aim::AtMost(aim));
    add("commits, 64 in flight", compared(&rates, "no archive", "per s", 0.95))?;
    add("more memory, commits", more_memory(with_mib, without_mib))?;
    add("greatest age, interval 5 s", age(oldest, 10.0))?;

    let (_, oldest) = measure(Some(Duration::from_secs(1)))?;
    add("greatest age, interval 1 s", age(oldest, 2.0))?;
    for replica in &pair {
        replica.close()?;
    }
    Ok(std::fs::remove_dir_all(dir)?)
}
