//! `outrigger-bench join`: a third node joins a group that has a large state in files and takes
//! writes, next to `cp` and `sync` of those files under the same writes.
//!
//! All nodes run in this process and share one disk. The files are not in the page cache when
//! either side begins, because a state of production size would not be.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use outrigger_node::internals::build_runtime;
use outrigger_node::{Engine, MemberKind, Node, NodeConfig, NodeRole};
use outrigger_testkit::{Error, ensure};
use outrigger_wal::internals::disk::evict;

use super::comparison::median;
use super::file_store::{FileStore, cp_and_sync};
use super::latency::as_f64;
use super::row::{Aim, ResultTable, Row};
use super::{InterruptFlag, ScratchDir, addresses};
use crate::arguments::Common;
use crate::output::Verdict;

const RECORD: [u8; 1024] = [7; 1024];
/// The writer commits one record, and then waits this long.
const WRITE_PAUSE: Duration = Duration::from_millis(1);

type FileNode = Node<Engine<FileStore>>;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds, each with a new group
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Size of the state; the disk needs room for five times as much
    #[arg(long, value_name = "MIB", default_value_t = 4_096)]
    #[arg(value_parser = value_parser!(u64).range(1..=1 << 30))]
    state_mib: u64,
    #[command(flatten)]
    common: Common,
}

/// The times of one round.
struct Round {
    join: Duration,
    copy: Duration,
}

pub(crate) fn run(options: &Options) -> Result<Verdict, Error> {
    let interrupts = InterruptFlag::new()?;
    let scratch = ScratchDir::new(&options.common.dir)?;
    let runtime = build_runtime()?;
    let mut table =
        ResultTable::new("join", "cp and sync".to_owned(), options.rounds, options.common.json);

    let row = runtime.block_on(interrupts.run_until_interrupted(measure(options, scratch.path())));
    let measured = row.and_then(|row| table.add("a node joins under writes", row));
    table.finish(measured)
}

async fn measure(options: &Options, scratch: &Path) -> Result<Row, Error> {
    let state = scratch.join("state");
    FileStore::create(&state, options.state_mib)?;

    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let dir = scratch.join("round");
        rounds.push(run_round(&dir, &state).await?);
        fs::remove_dir_all(dir)?;
    }

    let rate = |time: Duration| as_f64(options.state_mib << 20) / 1e6 / time.as_secs_f64();
    let row = Row {
        ours: median(rounds.iter().map(|round| rate(round.join)).collect()),
        raw: Some(median(rounds.iter().map(|round| rate(round.copy)).collect())),
        ratios: rounds.iter().map(|round| round.copy.div_duration_f64(round.join)).collect(),
        note: Some(format!("{} MiB, until the node is in sync", options.state_mib)),
        ..Row::default()
    };
    Ok(row.with_aim("MB/s", Aim::RatioAtLeast(0.6)))
}

async fn run_round(dir: &Path, state: &Path) -> Result<Round, Error> {
    let peers = addresses(7451);
    let config = |at: usize| NodeConfig::new(dir.join(at.to_string()), &peers[at], &peers[..=at]);
    let open = |config| FileNode::open_with(config, Engine::new(FileStore::open));
    let first = open(config(0).with_init(true).with_import(state)).await?;
    first.primary().await?;
    let second = open(config(1)).await?;
    let third = open(config(2)).await?;
    join(&first, &second, &peers[..2]).await?;

    let files = dir.join("0/store");
    let both = async {
        let copy = time_copy(&files, &dir.join("copy")).await?;

        evict_all(&files)?;
        let began = Instant::now();
        join(&first, &third, &peers[..3]).await?;
        Ok::<_, Error>(Round { join: began.elapsed(), copy })
    };

    let round = tokio::select! {
        round = both => round?,
        Err(error) = keep_writing(&first) => return Err(error),
    };
    third.shutdown().await?;
    second.shutdown().await?;
    first.shutdown().await?;
    Ok(round)
}

/// Adds the last of the `members`, and waits until it is in sync.
async fn join(primary: &FileNode, new: &FileNode, members: &[String]) -> Result<(), Error> {
    let joined = async {
        primary.add_node(members.last().ok_or("no members")?, MemberKind::Replica).await?;
        let mut status = new.status();
        status.wait_for(|it| it.role == NodeRole::Mirror && it.readiness.is_ready()).await?;
        Ok(())
    };

    tokio::select! {
        joined = joined => joined,
        failure = new.failed() => Err(failure.to_string().into()),
    }
}

async fn time_copy(from: &Path, to: &Path) -> Result<Duration, Error> {
    evict_all(from)?;
    let paths = [from, to].map(Path::to_owned);
    let began = Instant::now();
    tokio::task::spawn_blocking(move || cp_and_sync(&paths[0], &paths[1])).await??;
    let took = began.elapsed();

    // Deleting the copy now would keep the device busy during the join.
    evict_all(to)?;
    Ok(took)
}

fn evict_all(dir: &Path) -> Result<(), Error> {
    for entry in fs::read_dir(dir)? {
        let file = File::open(entry?.path())?;
        evict(&file, 0..file.metadata()?.len());
    }
    Ok(())
}

async fn keep_writing(node: &FileNode) -> Result<(), Error> {
    let primary = node.primary().await?;
    loop {
        let outcome = primary.append(RECORD)?.committed().await;
        ensure(outcome.is_committed(), "a write has ended in doubt")?;
        tokio::time::sleep(WRITE_PAUSE).await;
    }
}
