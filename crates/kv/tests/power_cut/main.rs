//! Tests what a power cut leaves of a log and of a key-value store on a real file system.
//!
//! A child process writes to both and prints each acknowledgement. At a random moment the parent
//! shuts the file system down. This loses everything that its journal and page cache had not
//! written to the device. The parent mounts it again, and the next child must find all acknowledged
//! data, complete and in order.
//!
//! Run `tests/power_cut.sh` as root, which creates the file system. It cannot test a device that
//! loses data after a flush.
#![expect(clippy::print_stdout, reason = "the program prints its results")]

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use outrigger_kv::internals::{ClientId, LsmOptions, LsmStore, Op, Rows, Write};
use outrigger_replica::internals::{MemoryConfigStore, first_config};
use outrigger_replica::{Identity, Replica, ReplicaOptions};
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn, ShardId, Wal, WalOptions};

type Failure = Box<dyn Error + Send + Sync>;

const SEGMENT_BYTES: u64 = 1 << 20;
/// The number of writers to the log, and of writers to the store.
const WRITERS: u8 = 4;
/// The writer with many large records, which outrun the zeros of new segments.
const BULK_WRITER: u8 = 0;
/// The number of rows that each writer overwrites in turn.
const SLOTS: u64 = 256;
/// The number of records that are appended without waiting: some megabytes.
const BACKLOG: u64 = 200;
/// The time limit of any operation after the file system was shut down.
const MAX_WAIT: Duration = Duration::from_secs(20);

const USAGE: &str = "usage: power_cut run IMAGE DIRECTORY CYCLES SEED [early]\n\
                     (early: acknowledges before anything is durable; the test must then fail)";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let ended = match words.as_slice() {
        ["run", image, directory, cycles, seed, rest @ ..] => {
            match (cycles.parse(), seed.parse()) {
                (Ok(cycles), Ok(seed)) => {
                    PowerCuts::new(image, directory, seed, rest == ["early"]).run(cycles)
                }
                _ => Err(USAGE.into()),
            }
        }
        ["write", directory, how] => write(Path::new(directory), *how == "early").map(|()| true),
        _ => Err(USAGE.into()),
    };

    match ended {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("refused {error}");
            ExitCode::from(2)
        }
    }
}

/// The highest number by kind ("log" or "row") and writer.
type Numbers = BTreeMap<(String, u8), u64>;

/// The parent process, which shuts one file system down repeatedly.
struct PowerCuts<'a> {
    image: &'a str,
    directory: &'a str,
    early: bool,
    rng: fastrand::Rng,
    /// The acknowledged numbers, which must survive.
    acked: Numbers,
    acknowledged: u64,
    lost: u64,
    /// Power cuts that left allocated space in a segment, which had never been written.
    in_allocated: u64,
}

impl<'a> PowerCuts<'a> {
    const fn new(image: &'a str, directory: &'a str, seed: u64, early: bool) -> Self {
        Self {
            image,
            directory,
            early,
            rng: fastrand::Rng::with_seed(seed),
            acked: Numbers::new(),
            acknowledged: 0,
            lost: 0,
            in_allocated: 0,
        }
    }

    fn run(&mut self, cycles: u64) -> Result<bool, Failure> {
        let mut opening = 0;
        for cycle in 0..=cycles {
            command("mount", &["-o", "loop", self.image, self.directory])?;
            self.in_allocated += u64::from(self.has_allocated_segment());

            // The last child only reads. Some power cuts happen while the log is being opened.
            let moment = if cycle == cycles {
                CutMoment::Never
            } else if self.rng.u64(..6) == 0 {
                CutMoment::After(Duration::from_micros(self.rng.u64(..60_000)))
            } else {
                CutMoment::Acks(1 + self.rng.u64(..500))
            };
            if matches!(moment, CutMoment::After(_)) {
                opening += 1;
            }

            let ended = self.run_child(&moment);
            self.unmount()?;
            if let Err(error) = ended {
                println!("power cut {cycle}: {error}");
                return Ok(false);
            }
        }

        println!(
            "{cycles} power cuts ({opening} of them soon after a start, {} in an allocated segment), \
             {} acknowledged, {} lost",
            self.in_allocated, self.acknowledged, self.lost
        );
        if cycles >= 20 && self.in_allocated == 0 {
            return Err("the bulk load never outran the zeros".into());
        }
        Ok(self.lost == 0)
    }

    /// Returns whether the log had begun to write into unwritten extents at the last power cut.
    fn has_allocated_segment(&self) -> bool {
        let files = Path::new(self.directory).join("data/log").read_dir().into_iter().flatten();
        let mut segments: Vec<_> = files.flatten().map(|file| file.path()).collect();
        segments.retain(|path| path.extension().is_some_and(|it| it == "seg"));
        segments.sort();

        // Unwritten extents count as holes until they are read, so the extents come first.
        for path in segments.iter().rev() {
            let seek = Command::new("xfs_io").args(["-r", "-c", "seek -h 0"]).arg(path).output();
            let first_hole = seek.ok().and_then(|seek| {
                String::from_utf8(seek.stdout).ok()?.split_whitespace().last()?.parse::<u64>().ok()
            });
            if std::fs::read(path).is_ok_and(|bytes| bytes.iter().take(8).any(|byte| *byte != 0)) {
                return first_hole.is_some_and(|at| at < SEGMENT_BYTES);
            }
        }
        false
    }

    /// Runs one child until the file system is shut down.
    fn run_child(&mut self, moment: &CutMoment) -> Result<(), Failure> {
        let how = if self.early { "early" } else { "durable" };
        let data = format!("{}/data", self.directory);
        let mut child = Command::new(std::env::current_exe()?)
            .args(["write", &data, how])
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("no pipe")?).lines();
        let mut is_cut = false;
        if let CutMoment::After(wait) = moment {
            thread::sleep(*wait);
            is_cut = self.cut_power()?;
        }

        let mut acks = 0;
        let mut failed = None;
        for line in lines {
            let line = line?;
            let words: Vec<&str> = line.split(' ').collect();
            match words.as_slice() {
                ["found", what, writer, number] => {
                    self.check_found((*what).to_owned(), writer.parse()?, number.parse()?);
                }
                ["ready"] if matches!(moment, CutMoment::Never) => {
                    child.kill()?;
                    break;
                }
                ["ready"] => {}
                [what @ ("log" | "row"), writer, number] => {
                    self.acked.insert(((*what).to_owned(), writer.parse()?), number.parse()?);
                    acks += 1;
                    if matches!(moment, CutMoment::Acks(after) if acks == *after) {
                        is_cut = self.cut_power()?;
                    }
                }
                // A child that starts after the shutdown cannot open anything.
                ["refused", ..] if is_cut => {}
                _ => failed = Some(line.clone()),
            }
        }

        self.acknowledged += acks;
        child.wait()?;
        match failed {
            Some(line) => Err(line.into()),
            None if !is_cut && !matches!(moment, CutMoment::Never) => Err("it exited early".into()),
            None => Ok(()),
        }
    }

    /// Compares what a new child has found with the earlier acknowledgements.
    fn check_found(&mut self, what: String, writer: u8, number: u64) {
        let acked = self.acked.insert((what.clone(), writer), number).unwrap_or_default();
        if number < acked {
            println!("lost: {what} {writer}: {acked} was acknowledged, but only {number} exists");
            self.lost += acked - number;
        }
    }

    /// Retries, because the kernel releases the files of an io_uring only some time after their
    /// process has exited.
    fn unmount(&self) -> Result<(), Failure> {
        let began = Instant::now();
        loop {
            match command("umount", &[self.directory]) {
                Err(error) if began.elapsed() < MAX_WAIT && error.to_string().contains("busy") => {
                    thread::sleep(Duration::from_millis(5));
                }
                ended => return ended,
            }
        }
    }

    fn cut_power(&self) -> Result<bool, Failure> {
        command("xfs_io", &["-x", "-c", "shutdown", self.directory]).map(|()| true)
    }
}

enum CutMoment {
    /// This long after the process was started.
    After(Duration),
    /// After this many acknowledgements.
    Acks(u64),
    Never,
}

fn command(name: &str, arguments: &[&str]) -> Result<(), Failure> {
    let ended = Command::new(name).args(arguments).output()?;
    if ended.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
    Err(format!("{name} {}: {stderr}", arguments.join(" ")).into())
}

/// Returns the value of a writer's number: the number, then bytes derived from it. Some values are
/// large.
fn body(writer: u8, number: u64) -> Vec<u8> {
    let seed = fastrand::Rng::with_seed(number ^ (u64::from(writer) << 56)).u64(..);
    let large_one_in = if writer == BULK_WRITER { 3 } else { 97 };
    let len = if seed.is_multiple_of(large_one_in) {
        70_000
    } else {
        8 + usize::from(seed.to_le_bytes()[7]) * 3
    };

    let fill = seed.to_le_bytes().repeat(len / 8 + 1);
    [&number.to_le_bytes(), &fill[..len]].concat()
}

fn number_of(body: &[u8]) -> Option<u64> {
    body.first_chunk().map(|bytes| u64::from_le_bytes(*bytes))
}

/// Runs the child: it prints what it finds, and then writes until the disk fails.
fn write(directory: &Path, early: bool) -> Result<(), Failure> {
    let (ended, all) = channel();
    let (wal, logged) = open_log(&directory.join("log"))?;
    let (replica, rows) = open_store(&directory.join("instance"))?;
    for (what, numbers) in [("log", &logged), ("row", &rows)] {
        for (writer, number) in numbers {
            println!("found {what} {writer} {number}");
        }
    }

    println!("ready");
    for (writer, last) in logged {
        let wal = wal.clone();
        spawn(&ended, move || {
            for number in last + 1.. {
                let record = [&[writer], body(writer, number).as_slice()].concat();
                let Ok(at) = wal.append(&record) else { return };

                // In some runs the load stops early, so that small commits follow it.
                let has_short_load = std::process::id().is_multiple_of(3);
                if writer == BULK_WRITER && has_short_load && number - last > BACKLOG {
                    return;
                }

                // This writer appends many records without waiting, and then waits once.
                let is_among_first = number - last < 25 * BACKLOG;
                if writer == BULK_WRITER && is_among_first && !number.is_multiple_of(BACKLOG) {
                    continue;
                }
                if !early && wal.wait_durable(at.end).blocking().is_err() {
                    return;
                }
                println!("log {writer} {number}");
            }
        });
    }

    let replica = Arc::new(replica);
    for (writer, last) in rows {
        let replica = Arc::clone(&replica);
        spawn(&ended, move || {
            for number in last + 1.. {
                let Ok(row) = row(writer, number) else { return };
                let Ok(pending) = replica.append(&row) else { return };
                if !early && !pending.wait().is_committed() {
                    return;
                }
                println!("row {writer} {number}");
            }
        });
    }

    drop(ended);
    wait_for_writers(&all);

    // Exits without closing anything, like a kill.
    std::process::exit(0);
}

fn spawn(ended: &Sender<()>, writer: impl FnOnce() + Send + 'static) {
    let ended = ended.clone();
    // The receiver also notices a panic, because that drops the sender.
    drop(thread::spawn(move || {
        writer();
        ended.send(()).unwrap_or_default();
    }));
}

/// Waits until one writer fails. The others must fail soon after it.
fn wait_for_writers(all: &Receiver<()>) {
    let mut next = all.recv().ok();
    while next.is_some() {
        next = match all.recv_timeout(MAX_WAIT) {
            Ok(()) => Some(()),
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => None,
            Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {
                println!("hung: a writer is still waiting although the disk has failed");
                return;
            }
        };
    }
}

/// Opens the log, verifies its records, and removes old ones.
fn open_log(directory: &Path) -> Result<(Wal, BTreeMap<u8, u64>), Failure> {
    let options = WalOptions::default().with_create(true).with_segment_bytes(SEGMENT_BYTES);
    let wal = Wal::open(directory, &options)?;
    let mut reader = wal.reader(wal.start_lsn()?)?;

    // If old segments were removed, the numbers of a writer start at the marker record of a later
    // child.
    let is_whole = wal.start_lsn()? == Lsn::ZERO;

    let mut last: BTreeMap<u8, Option<u64>> =
        (0..WRITERS).map(|writer| (writer, is_whole.then_some(0))).collect();
    while let Some(record) = reader.next()? {
        let Some((writer, rest)) = record.body.split_first() else {
            return Err("an empty record".into());
        };

        let number = number_of(rest).ok_or("a short record")?;
        let is_beginning = *writer >= WRITERS;
        let before = last.entry(writer % WRITERS).or_default();
        let follows = match before {
            Some(before) if is_beginning => *before == number,
            Some(before) => *before + 1 == number && rest == body(*writer, number),
            None => true,
        };
        if !follows {
            return Err(format!("log {writer}: {before:?} is followed by {number}").into());
        }

        if is_beginning || before.is_some() {
            *before = Some(number);
        }
    }

    let last: BTreeMap<u8, u64> =
        last.into_iter().map(|(writer, last)| (writer, last.unwrap_or_default())).collect();
    drop(reader);

    let mut floor = None;
    for (writer, number) in &last {
        let record = [&[writer + WRITERS], number.to_le_bytes().as_slice()].concat();
        let at = wal.append_durable(&record)?;
        floor.get_or_insert(at.start);
    }

    wal.recycle_below(floor.unwrap_or_default())?;
    Ok((wal, last))
}

fn row(writer: u8, number: u64) -> Result<Vec<u8>, Failure> {
    let op = Op::Put { key: key(writer, number).into(), value: body(writer, number).into() };
    Ok(Write { client: ClientId::NONE, sequence: 0, op }.encode()?.to_vec())
}

fn key(writer: u8, number: u64) -> Vec<u8> {
    format!("{writer}/{}", number % SLOTS).into_bytes()
}

/// Opens the only replica of a key-value store and verifies its rows.
fn open_store(directory: &Path) -> Result<(Replica, BTreeMap<u8, u64>), Failure> {
    if !directory.join("control-0").exists() && !directory.join("control-1").exists() {
        // An instance whose creation was interrupted has acknowledged nothing.
        drop(std::fs::remove_dir_all(directory));
        Replica::init(directory, IDENTITY)?;
    }

    let control = Replica::read_control(directory)?;
    let limits = LsmOptions::default().with_memtable_bytes(256 << 10);
    let store = Arc::new(LsmStore::open(&directory.join("store"), limits)?);
    let mut options = ReplicaOptions::new(directory, "127.0.0.1:0");
    options.checkpoint_bytes = 2 * SEGMENT_BYTES;

    // After a restart, the store continues with the configuration that the replica had accepted.
    let config_store = Arc::new(MemoryConfigStore::default());
    let replica = Replica::open(options, store.clone(), config_store.clone(), None)?;
    let mut config = control.config.unwrap_or_else(|| first_config(IDENTITY.instance, Vec::new()));
    config.version = config.version.max(control.version).next();

    for entry in &mut config.replicas {
        entry.addresses = vec![replica.local_addr().to_string()];
    }

    config_store.record(config);
    if !replica.wait_serving(MAX_WAIT) {
        return Err(format!("the store is not serving: {:?}", replica.status()).into());
    }

    // Once this row is applied, all earlier ones are too.
    let mark = replica.append(&row(WRITERS, 1)?)?;
    if !mark.wait().is_committed()
        || !replica.wait_until(MAX_WAIT, |status| status.applied >= mark.end())
    {
        return Err("the store refuses a row".into());
    }

    let mut last = BTreeMap::new();
    for writer in 0..WRITERS {
        last.insert(writer, last_row_of(&store, writer)?);
    }
    Ok((replica, last))
}

/// Returns the last number of a writer. Its rows must contain exactly its latest numbers.
fn last_row_of(store: &LsmStore, writer: u8) -> Result<u64, Failure> {
    let mut rows = BTreeMap::new();
    for slot in 0..SLOTS {
        if let Some(value) = store.get(&key(writer, slot))? {
            rows.insert(number_of(&value).ok_or("a short row")?, value);
        }
    }

    let last = rows.keys().next_back().copied().unwrap_or_default();
    let wanted = last.saturating_sub(SLOTS) + 1..=last;
    let is_whole = rows.keys().copied().eq(wanted)
        && rows.iter().all(|(number, value)| *value == body(writer, *number));

    if is_whole {
        Ok(last)
    } else {
        Err(format!("the rows of writer {writer} before {last} are wrong").into())
    }
}

const IDENTITY: Identity = Identity {
    cluster: ClusterId(1),
    shard: ShardId(0),
    instance: InstanceId(1),
    log: LogId(1),
    segment_bytes: SEGMENT_BYTES,
};
