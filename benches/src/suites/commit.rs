//! `outrigger-bench commit`: threads that append to a primary, each waiting until its record is
//! committed.
//!
//! The primary and its store are in this process, as in an embedder's. The mirror is another
//! process with its own files, and the coordinator is a third one.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use outrigger_cluster::config::{self, InstanceConfig};
use outrigger_kv::store::{ClientId, Op, Write};
use outrigger_node::process;
use outrigger_replica::runtime::Replica;
use outrigger_server::launcher::{ChildProcess, MemorySampler};
use outrigger_server::{Error, Verdict};

use super::baselines::RawBaselines;
use super::concurrency::{run_beside_runtime, run_concurrently};
use super::latency::Measurement;
use super::report::{Report, RunResult};
use super::{InterruptFlag, Options, ScratchDir};

/// Bytes of a row's record besides the value: header and key.
const ROW_BYTES: usize = 28 + 12;
/// Time limit for the replicas to be in sync.
const MAX_WAIT: Duration = Duration::from_secs(20);

pub(crate) fn commit(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let scratch = ScratchDir::new(&options.dir)?;
    let home = scratch.path();
    let mut raw = RawBaselines::new(home, options.record_bytes)?;
    write_config(home, "coordinator", "listen = \"127.0.0.1:0\"\nlog = \"warn\"\n")?;
    let runtime = process::runtime()?;
    let (mut coordinator, address) =
        runtime.block_on(start_process(home, "coordinator", "coordinator"))?;
    let config = instance_config(home, "primary", &address)?;
    let primary = outrigger_cluster::daemon::instance::EmbeddedInstance::start(
        &runtime,
        &config,
        &outrigger_kv::open_application,
    )?;
    instance_config(home, "mirror", &address)?;
    let (mut mirror, _) = runtime.block_on(start_process(home, "instance", "mirror"))?;
    let replica = primary.replica();
    let is_mirrored = |status: &outrigger_replica::runtime::Status| {
        status.serving_epoch.is_some()
            && status.config.as_ref().is_some_and(|config| config.in_sync_set().count() == 2)
    };
    // The connection to the coordinator makes progress only while this thread drives the runtime.
    let is_in_sync = runtime.block_on(async {
        let until = Instant::now() + MAX_WAIT;
        while !is_mirrored(&replica.status()) && Instant::now() < until {
            interrupts.check()?;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok::<_, Error>(is_mirrored(&replica.status()))
    })?;
    if !is_in_sync {
        return Err(Error::Partial("the mirror was not in sync within 20 s".to_owned()));
    }
    let sampler = MemorySampler::start();
    sampler.watch("primary", std::process::id());
    sampler.watch("mirror", mirror.id());
    let before = replica.status().writes;
    let measured =
        run_beside_runtime(&runtime, || run_rounds(replica, (options, &interrupts), &mut raw))?;
    let syncs = replica.status().writes - before;
    let peaks = sampler.peaks();
    drop(sampler);
    if !is_mirrored(&replica.status()) {
        return Err(Error::Partial(
            "the mirror fell out of sync during the measurement".to_owned(),
        ));
    }
    primary.close()?;
    runtime.block_on(async {
        mirror.stop().await?;
        coordinator.stop().await
    })?;
    let ours = RunResult { bench: "commit", measurement: measured, syncs, peaks, replicated: true };
    Report::new(options, &ours, &raw.finish())?.print(options.json)?;
    Ok(Verdict::Good)
}

fn run_rounds(
    replica: &Replica,
    (options, interrupts): (&Options, &InterruptFlag),
    raw: &mut RawBaselines,
) -> Result<Measurement, Error> {
    let mut measured = Measurement::new()?;
    let number = AtomicU64::new(0);
    for _ in 0..options.rounds() {
        interrupts.check()?;
        raw.run_round(options.slice())?;
        let work = || run_writer(replica, options, &number);
        measured.merge(&run_concurrently(options.writers, work)?)?;
    }
    Ok(measured)
}

/// Commits rows from one thread for one round.
fn run_writer(
    replica: &Replica,
    options: &Options,
    number: &AtomicU64,
) -> Result<Vec<Duration>, Error> {
    let value = vec![b'v'; options.record_bytes.saturating_sub(ROW_BYTES)];
    let mut latencies = Vec::new();
    let began = Instant::now();
    while began.elapsed() < options.slice() {
        let key = format!("{:012}", number.fetch_add(1, Ordering::Relaxed) % 100_000);
        let op = Op::Put { key: key.into(), value: value.clone().into() };
        let record = Write { client: ClientId::NONE, sequence: 0, op }.encode();
        let record = record.map_err(|error| Error::Partial(error.to_string()))?;
        let started = Instant::now();
        let pending = match replica.append(&record) {
            Ok(pending) => pending,
            Err(error) => return Err(Error::Partial(format!("the primary: {error}"))),
        };
        if !pending.wait().is_committed() {
            return Err(Error::Partial("a commit ended in doubt".to_owned()));
        }
        latencies.push(started.elapsed());
    }
    Ok(latencies)
}

/// Writes the configuration file of an instance, and returns the configuration.
pub(super) fn instance_config(
    home: &Path,
    name: &str,
    coordinator: &str,
) -> Result<InstanceConfig, Error> {
    let text =
        format!("listen = \"127.0.0.1:0\"\ncoordinator = \"{coordinator}\"\nlog = \"warn\"\n");
    write_config(home, name, &text)?;
    config::read(&home.join(format!("{name}.toml")))
}

/// Writes the configuration file of a process.
pub(super) fn write_config(home: &Path, name: &str, text: &str) -> Result<(), Error> {
    let path = home.join(format!("{name}.toml"));
    let data_dir = toml::Value::String(home.join(name).display().to_string());
    std::fs::write(&path, format!("data_dir = {data_dir}\n{text}"))
        .map_err(|cause| Error::file("cannot be written", &path, cause))
}

/// Starts a process with an empty data directory, and waits until it is ready. Returns its address,
/// too.
pub(super) async fn start_process(
    home: &Path,
    verb: &str,
    name: &'static str,
) -> Result<(ChildProcess, String), Error> {
    let config = home.join(format!("{name}.toml")).display().to_string();
    let log = home.join(format!("{name}.log"));
    let mut process = ChildProcess::start(name, &[verb, "--config", &config, "--init"], &log)?;
    let address = process.wait_ready().await?;
    Ok((process, address))
}
