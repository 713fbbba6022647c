//! `outrigger-bench group --suite`: each way into a node, beside its baseline in alternating rounds.
//!
//! Every case gets a new group with the default settings, whose nodes run in this process. The
//! state and the commands are plain serde types, as the guide writes them.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger::{
    CommandEncoding, Node, NodeConfig, NodeRole, ReadLevel, StateMachine, WriteOptions,
};
use outrigger_testkit::Error;
use outrigger_wal::Lsn;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{ROUND, wait_for};
use crate::suites::addresses;
use crate::suites::latency::as_f64;
use crate::suites::raw::Device;
use crate::suites::row::Aim::{self, AtMost, RatioAtLeast, RatioAtMost};
use crate::suites::row::{ResultTable, Row};
use crate::suites::tasks::{load, paired};

const MIB: usize = 1 << 20;
const SMALL_BYTES: usize = 100;
const FIRST_PORT: u16 = 7441;
/// Rows that one command inserts.
const FILL_ROWS: u64 = 20_000;
/// Large commands write this much before they are timed, and each round of their baseline does.
const BULK_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy)]
enum Case {
    /// A load, beside another one.
    Rates(Load, Load),
    /// Commands of this many bytes from this many writers, beside the bare disk.
    Bulk(Field, usize, u64),
    /// A `Vec<u8>` of this size, beside `Bytes`.
    ByteVec(CommandEncoding, usize),
    /// Local reads from this many threads, beside the same state under a lock.
    LocalReads(usize),
    SnapshotPause,
    Snapshot(Field),
    Restart(Field),
}

/// The type of a command's one field, or of the values in the state.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Field {
    Text,
    Vec,
    Bytes,
}

/// So many tasks, each with one request in flight.
#[derive(Clone, Copy)]
struct Load {
    tasks: u64,
    /// The place of the node; the first one is the primary.
    at: usize,
    request: Request,
    feeds: usize,
}

#[derive(Clone, Copy)]
enum Request {
    Write(Field, usize),
    AwaitedWrite,
    /// In this many client sessions, which take turns.
    NamedWrite(u64),
    Read,
}

const fn writers(tasks: u64) -> Load {
    Load { tasks, at: 0, request: Request::Write(Field::Text, SMALL_BYTES), feeds: 0 }
}

const fn beside(load: Load, at: usize, request: Request) -> Case {
    Case::Rates(Load { at, request, ..load }, load)
}

const fn through_a_mirror(load: Load) -> Case {
    beside(load, 1, load.request)
}

const fn named(sessions: u64) -> Case {
    beside(writers(256), 0, Request::NamedWrite(sessions))
}

const READERS: Load = Load { request: Request::Read, ..writers(256) };

const CASES: [(&str, Case, Aim); 23] = [
    ("mirror, 1 writer", through_a_mirror(writers(1)), Aim::Informational),
    ("mirror, 64 writers", through_a_mirror(writers(64)), RatioAtLeast(0.7)),
    ("mirror, 256 readers", through_a_mirror(READERS), RatioAtLeast(1.0)),
    (
        "mirror, wait_for_local_apply",
        beside(writers(1), 1, Request::AwaitedWrite),
        RatioAtLeast(0.5),
    ),
    ("local reads, 1 thread", Case::LocalReads(1), Aim::Informational),
    ("local reads, 2 threads", Case::LocalReads(2), Aim::Informational),
    ("named, 256 sessions", named(256), RatioAtLeast(0.7)),
    ("named, 4,000 sessions", named(4_000), RatioAtLeast(0.7)),
    ("named, a session for each write", named(u64::MAX), RatioAtLeast(0.7)),
    (
        "100 feeds, 1 writer",
        Case::Rates(Load { feeds: 100, ..writers(1) }, writers(1)),
        RatioAtLeast(0.95),
    ),
    ("large, 1 MiB of Bytes", Case::Bulk(Field::Bytes, MIB, 4), RatioAtLeast(0.5)),
    ("large, 1 MiB of String", Case::Bulk(Field::Text, MIB, 4), RatioAtLeast(0.5)),
    ("large, 32 MiB of Bytes", Case::Bulk(Field::Bytes, 32 * MIB, 1), RatioAtLeast(0.5)),
    ("large, 32 MiB of String", Case::Bulk(Field::Text, 32 * MIB, 1), RatioAtLeast(0.5)),
    ("Vec<u8>, 1 MiB, postcard", Case::ByteVec(CommandEncoding::Postcard, MIB), RatioAtLeast(0.5)),
    ("Vec<u8>, 1 MiB, CBOR", Case::ByteVec(CommandEncoding::Cbor, MIB), RatioAtLeast(0.5)),
    (
        "Vec<u8>, 32 MiB, postcard",
        Case::ByteVec(CommandEncoding::Postcard, 32 * MIB),
        RatioAtLeast(0.5),
    ),
    ("Vec<u8>, 32 MiB, CBOR", Case::ByteVec(CommandEncoding::Cbor, 32 * MIB), RatioAtLeast(0.5)),
    ("snapshot, longest write", Case::SnapshotPause, AtMost(50.0)),
    ("snapshot, String", Case::Snapshot(Field::Text), RatioAtMost(1.5)),
    ("snapshot, Vec<u8>", Case::Snapshot(Field::Vec), RatioAtMost(1.5)),
    ("restart, String", Case::Restart(Field::Text), RatioAtMost(1.5)),
    ("restart, Vec<u8>", Case::Restart(Field::Vec), RatioAtMost(1.5)),
];

#[derive(Clone, Default, Serialize, Deserialize)]
struct Rows<const IS_CBOR: bool = false> {
    bytes_seen: usize,
    texts: BTreeMap<String, String>,
    vectors: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    /// These three are only counted, so that they show what it costs to carry a command.
    Text(String),
    Vec(Vec<u8>),
    Bytes(Bytes),
    Fill {
        field: Field,
        from: u64,
        to: u64,
    },
}

impl Command {
    fn of(field: Field, bytes: usize, random: &mut fastrand::Rng) -> Self {
        match field {
            Field::Text => Self::Text((0..bytes).map(|_| random.alphanumeric()).collect()),
            Field::Vec => Self::Vec((0..bytes).map(|_| random.u8(..)).collect()),
            Field::Bytes => Self::Bytes((0..bytes).map(|_| random.u8(..)).collect()),
        }
    }
}

impl<const IS_CBOR: bool> StateMachine for Rows<IS_CBOR> {
    type Command = Command;
    type Reply = usize;

    const ENCODING: CommandEncoding =
        if IS_CBOR { CommandEncoding::Cbor } else { CommandEncoding::Postcard };

    fn apply(&mut self, command: Command) -> usize {
        match command {
            Command::Text(text) => self.bytes_seen += text.len(),
            Command::Vec(bytes) => self.bytes_seen += bytes.len(),
            Command::Bytes(bytes) => self.bytes_seen += bytes.len(),
            Command::Fill { field, from, to } => {
                for mut random in (from..to).map(fastrand::Rng::with_seed) {
                    let key = format!("{:016x}", random.u64(..));
                    match Command::of(field, SMALL_BYTES, &mut random) {
                        Command::Text(text) => drop(self.texts.insert(key, text)),
                        Command::Vec(bytes) => drop(self.vectors.insert(key, bytes)),
                        _ => {}
                    }
                }
            }
        }
        self.bytes_seen
    }
}

pub(super) struct Suite<'a> {
    pub(super) dir: &'a Path,
    pub(super) rounds: u32,
    pub(super) keys: u64,
}

impl Suite<'_> {
    /// Measures the cases whose names contain `only`.
    pub(super) async fn run(&self, only: &str, table: &mut ResultTable) -> Result<(), Error> {
        let cases = Vec::from_iter(CASES.into_iter().filter(|(name, ..)| name.contains(only)));
        if cases.is_empty() {
            let names = CASES.map(|(name, ..)| name);
            return Err(
                format!("--only: no case contains this text; the cases are: {names:?}").into()
            );
        }

        for (name, case, aim) in cases {
            std::fs::create_dir_all(self.dir)?;
            let measuring: Pin<Box<dyn Future<Output = _>>> = Box::pin(self.measure(case));
            let (unit, row) = measuring.await?;
            table.add(name, row.with_aim(unit, aim))?;
            std::fs::remove_dir_all(self.dir)?;
        }
        Ok(())
    }

    async fn measure(&self, case: Case) -> Result<(&'static str, Row), Error> {
        let large = |field, bytes| Load { request: Request::Write(field, bytes), ..writers(1) };
        Ok(match case {
            Case::Rates(ours, other) => ("per s", self.rates::<false>(ours, other).await?),
            Case::ByteVec(encoding, bytes) => {
                let [ours, other] = [Field::Vec, Field::Bytes].map(|field| large(field, bytes));
                match encoding {
                    CommandEncoding::Cbor => ("per s", self.rates::<true>(ours, other).await?),
                    _ => ("per s", self.rates::<false>(ours, other).await?),
                }
            }
            Case::Bulk(field, bytes, tasks) => {
                ("MB/s", self.bulk(Load { tasks, ..large(field, bytes) }, bytes).await?)
            }
            Case::LocalReads(threads) => ("per s", self.local_reads(threads).await?),
            Case::SnapshotPause => ("ms", self.snapshot_pause().await?),
            Case::Snapshot(field) => ("s", self.snapshot(field).await?),
            Case::Restart(field) => ("s", self.restart(field).await?),
        })
    }

    async fn rates<const IS_CBOR: bool>(&self, ours: Load, other: Load) -> Result<Row, Error> {
        let nodes = self.open::<IS_CBOR>(3).await?;

        // This opens connections, and fills the table of client sessions.
        ours.rate(&nodes, 4 * ROUND).await?;
        let ours = async || ours.rate(&nodes, ROUND).await;
        let row = paired(self.rounds, ours, async || other.rate(&nodes, ROUND).await).await?;
        close(nodes).await?;
        Ok(row)
    }

    /// The baseline fills, checksums and syncs three files at once, but sends nothing.
    async fn bulk(&self, load: Load, bytes: usize) -> Result<Row, Error> {
        let nodes = self.open::<false>(3).await?;
        load.rate(&nodes, 4 * ROUND).await?;

        let mut devices = Vec::new();
        for copy in 0..nodes.len() {
            let dir = self.dir.join(format!("bare-{copy}"));
            std::fs::create_dir(&dir)?;
            devices.push(Device::new(&dir, BULK_BYTES)?);
        }
        let bare = async || {
            let began = Instant::now();
            std::thread::scope(|scope| {
                let fill = |block: &mut [u8]| {
                    block.fill(1);
                    Ok(())
                };
                let start = move |device: &Device| device.write_blocks(BULK_BYTES, fill);
                let copies =
                    Vec::from_iter(devices.iter().map(|it| scope.spawn(move || start(it))));
                copies.into_iter().try_for_each(|copy| {
                    Ok::<_, Error>(copy.join().map_err(|_| "a writer has panicked")??)
                })
            })?;
            Ok(as_f64(BULK_BYTES) / 1e6 / began.elapsed().as_secs_f64())
        };

        let ours = async || Ok(load.rate(&nodes, 2 * ROUND).await? * as_f64(bytes as u64) / 1e6);
        let row = paired(self.rounds, ours, bare).await?;
        close(nodes).await?;
        Ok(Row { raw_method: Some("three files at once, without a network".to_owned()), ..row })
    }

    async fn local_reads(&self, threads: usize) -> Result<Row, Error> {
        let nodes = self.open::<false>(3).await?;
        let locked = RwLock::new(nodes[1].read(ReadLevel::Local, Rows::clone).await?);

        let ours = async || {
            rate_on_threads(threads, async || {
                Ok(nodes[1].read(ReadLevel::Local, |rows| rows.bytes_seen).await?)
            })
        };
        let bare = async || rate_on_threads(threads, async || Ok(locked.read().bytes_seen));
        let row = paired(self.rounds, ours, bare).await?;
        close(nodes).await?;
        Ok(Row { raw_method: Some("a read lock".to_owned()), ..row })
    }

    /// Times the longest write during a snapshot of the primary, and the comparison that follows it.
    async fn snapshot_pause(&self) -> Result<Row, Error> {
        let nodes = self.filled(3, Field::Text).await?;
        let mut longest = Vec::new();
        for _ in 0..self.rounds {
            let snapshot = async {
                let began = Instant::now();
                nodes[0].take_snapshot().await?;
                tokio::time::sleep(began.elapsed()).await;
                Ok::<_, Error>(())
            };

            let mut pause = Duration::ZERO;
            let writer = async {
                loop {
                    let began = Instant::now();
                    nodes[0].write(Command::Text(String::new())).await?;
                    pause = pause.max(began.elapsed());
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                taken = snapshot => taken?,
                failed = writer => return failed,
            }
            longest.push(pause.as_secs_f64() * 1e3);
        }

        close(nodes).await?;
        let note = Some(format!("{} keys; in each round: {longest:.0?}", self.keys));
        Ok(Row { ours: longest.into_iter().fold(0.0, f64::max), note, ..Row::default() })
    }

    /// The baseline encodes the state with postcard, and syncs one file. It checks nothing.
    async fn snapshot(&self, field: Field) -> Result<Row, Error> {
        let nodes = self.filled(1, field).await?;
        let ours = async || {
            nodes[0].write(Command::Text(String::new())).await?;
            let began = Instant::now();
            nodes[0].take_snapshot().await?;
            Ok(began.elapsed().as_secs_f64())
        };
        let row = paired(self.rounds, ours, async || self.save_bare(&nodes[0]).await).await?;
        close(nodes).await?;
        Ok(Row { raw_method: Some("postcard and one sync".to_owned()), ..row })
    }

    async fn save_bare(&self, node: &Node<Rows>) -> Result<f64, Error> {
        let began = Instant::now();
        let encoded = node.read(ReadLevel::Local, postcard::to_vec).await??;
        let mut file = std::fs::File::create(self.dir.join("bare"))?;
        file.write_all(&encoded)?;
        file.sync_data()?;
        Ok(began.elapsed().as_secs_f64())
    }

    async fn restart(&self, field: Field) -> Result<Row, Error> {
        let nodes = self.filled(1, field).await?;
        self.save_bare(&nodes[0]).await?;
        close(nodes).await?;

        let ours = async || {
            let began = Instant::now();
            let node = Node::<Rows>::open(self.config(0, 1)).await?;
            node.read(ReadLevel::Linearizable, |_| ()).await?;
            let took = began.elapsed();
            node.shutdown().await?;
            Ok(took.as_secs_f64())
        };
        let bare = async || {
            let began = Instant::now();
            let _rows: Rows = postcard::from_bytes(&std::fs::read(self.dir.join("bare"))?)?;
            Ok(began.elapsed().as_secs_f64())
        };
        let row = paired(self.rounds, ours, bare).await?;
        Ok(Row { raw_method: Some("read() and postcard".to_owned()), ..row })
    }

    fn config(&self, at: usize, count: usize) -> NodeConfig {
        let peers = &addresses(FIRST_PORT)[..count];
        NodeConfig::new(self.dir.join(at.to_string()), &peers[at], peers)
            .with_max_command_bytes(33 * MIB)
    }

    /// Opens a new group, whose first node is the primary.
    async fn open<const IS_CBOR: bool>(
        &self,
        count: usize,
    ) -> Result<Vec<Node<Rows<IS_CBOR>>>, Error> {
        let mut nodes = Vec::new();
        for at in 0..count {
            nodes.push(Node::open(self.config(at, count).with_init(true)).await?);
        }
        for node in &nodes {
            wait_for(node, |status| status.readiness.is_ready()).await?;
        }
        wait_for(&nodes[0], |it| it.role == NodeRole::Primary && it.in_sync == Some(count)).await?;
        Ok(nodes)
    }

    async fn filled(&self, count: usize, field: Field) -> Result<Vec<Node<Rows>>, Error> {
        let nodes = self.open(count).await?;
        for from in (0..self.keys.div_ceil(FILL_ROWS)).map(|step| step * FILL_ROWS) {
            nodes[0]
                .write(Command::Fill { field, from, to: self.keys.min(from + FILL_ROWS) })
                .await?;
        }
        for node in &nodes {
            node.read(ReadLevel::Linearizable, |_| ()).await?;
        }
        Ok(nodes)
    }
}

/// Returns the calls per second of all threads. The calls are too short to be timed one by one.
fn rate_on_threads(
    threads: usize,
    call: impl AsyncFn() -> Result<usize, Error> + Sync,
) -> Result<f64, Error> {
    const CALLS_PER_LOOK_AT_CLOCK: u64 = 1_000;

    let began = Instant::now();
    let repeat = async || {
        let mut calls = 0;
        while began.elapsed() < ROUND {
            for _ in 0..CALLS_PER_LOOK_AT_CLOCK {
                std::hint::black_box(call().await?);
            }
            calls += CALLS_PER_LOOK_AT_CLOCK;
        }
        Ok::<_, Error>(calls)
    };
    let run = || tokio::runtime::Builder::new_current_thread().build()?.block_on(repeat());

    let calls = std::thread::scope(|scope| {
        let running = Vec::from_iter((0..threads).map(|_| scope.spawn(run)));
        let calls = running.into_iter().map(|it| it.join().map_err(|_| "a reader has panicked")?);
        calls.sum::<Result<u64, Error>>()
    })?;
    Ok(as_f64(calls) / began.elapsed().as_secs_f64())
}

async fn close<S: StateMachine>(nodes: Vec<Node<S>>) -> Result<(), Error> {
    // The primary comes last, so that it has nobody to switch over to.
    for node in nodes.into_iter().rev() {
        node.shutdown().await?;
    }
    Ok(())
}

impl Load {
    /// Returns the requests per second.
    async fn rate<const IS_CBOR: bool>(
        self,
        nodes: &[Node<Rows<IS_CBOR>>],
        time: Duration,
    ) -> Result<f64, Error> {
        let node = nodes[self.at].clone();
        let end = node.changed(Lsn::ZERO).await?;
        let subscribers = Subscribers::start(&node, end, self.feeds)?;

        let mut random = fastrand::Rng::new();
        let command = Arc::new(match self.request {
            Request::Write(field, bytes) => Command::of(field, bytes, &mut random),
            _ => Command::of(Field::Text, SMALL_BYTES, &mut random),
        });

        let send = move |number: u64| {
            let node = node.clone();
            let command = Arc::clone(&command);
            async move {
                let options = match self.request {
                    Request::Read => {
                        let read = node.read(ReadLevel::Linearizable, |_| ()).await;
                        return read.map_err(|error| error.to_string());
                    }
                    Request::Write(..) => WriteOptions::new(),
                    Request::AwaitedWrite => WriteOptions::new().wait_for_local_apply(),
                    // A log position makes the numbers of each round larger than those before.
                    Request::NamedWrite(sessions) => {
                        let number = end.0 + number;
                        WriteOptions::new().once(session_id(number % sessions), number)
                    }
                };
                let written = node.write_with(Command::clone(&command), options).await;
                written.map(drop).map_err(|error| error.to_string())
            }
        };
        let rate = load(self.tasks, time, send).await?.rate_per_s;

        subscribers.stop()?;
        Ok(rate)
    }
}

/// Feeds on a thread of their own, so that the writers do not wait for the subscribers' work.
struct Subscribers {
    stop: oneshot::Sender<()>,
    /// Returns whether all feeds have lasted.
    thread: JoinHandle<bool>,
}

impl Subscribers {
    fn start<S: StateMachine>(node: &Node<S>, from: Lsn, count: usize) -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let mut feeds = JoinSet::new();
        for mut feed in (0..count).map(|_| node.subscribe(from)) {
            feeds.spawn_on(async move { while feed.recv().await.is_ok() {} }, runtime.handle());
        }

        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            runtime.block_on(stopped).ok();
            feeds.try_join_next().is_none()
        });
        Ok(Self { stop, thread })
    }

    fn stop(self) -> Result<(), Error> {
        drop(self.stop);
        match self.thread.join() {
            Ok(true) => Ok(()),
            _ => Err("a feed has failed".into()),
        }
    }
}

/// Spreads the ids, as those of real clients are.
fn session_id(number: u64) -> u128 {
    fastrand::Rng::with_seed(number).u128(..)
}
