//! A primary in this process with two mirrors in others: as nodes, or as bare replicas.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use outrigger_node::{Engine, Node, NodeConfig};
use outrigger_replica::internals::MemoryConfigStore;
use outrigger_replica::{Replica, StateStore};
use outrigger_testkit::{Error, Process, TIMEOUT};
use outrigger_wal::InstanceId;

use super::database::Database;
use crate::output::{Verdict, announce, log_to_stderr};
use crate::suites::test_replica::{self, LinkOptions, NullStore};
use crate::suites::{InterruptFlag, ScratchDir, addresses};

const COPIES: usize = 3;
/// Short, because the wait for the slower mirror is part of a round.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Kind {
    SqliteNode,
    NullNode,
    Replica,
}

/// What the three copies have in common.
#[derive(Debug, Args)]
pub(super) struct Layout {
    kind: Kind,
    dir: PathBuf,
    #[arg(value_delimiter = ',')]
    peers: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct MirrorOptions {
    #[command(flatten)]
    layout: Layout,
    /// The place of this mirror among the peers
    #[arg(long)]
    index: usize,
    /// Kill this process when its parent, which has this process id, exits
    #[arg(long, value_name = "PID")]
    die_with: u32,
}

pub(super) struct Mirrored<P> {
    pub(super) primary: P,
    _mirrors: Vec<Process>,
}

impl Layout {
    pub(super) fn new(kind: Kind, scratch: &ScratchDir) -> Self {
        Self {
            kind,
            dir: scratch.path().join(format!("{kind:?}")),
            peers: addresses(7461 + 10 * kind as u16),
        }
    }

    /// Bootstraps a group, and waits until this process has its primary and all are in sync.
    pub(super) fn start_nodes<S: StateStore + 'static>(
        &self,
        engine: Engine<S>,
        interrupts: &InterruptFlag,
    ) -> Result<Mirrored<Node<Engine<S>>>, Error> {
        let mirrors = self.start_mirrors()?;
        let primary = self.open_node(0, engine)?;

        wait_until("the first node leads two mirrors", interrupts, || {
            if primary.try_primary().is_some() {
                return primary.status().borrow().in_sync == Some(COPIES);
            }
            // This is refused until the group is bootstrapped.
            drop(primary.blocking().switch_over(&self.peers[0]));
            false
        })?;
        Ok(Mirrored { primary, _mirrors: mirrors })
    }

    pub(super) fn start_replicas(
        &self,
        interrupts: &InterruptFlag,
    ) -> Result<Mirrored<Replica>, Error> {
        let mirrors = self.start_mirrors()?;
        let config_store = Arc::new(MemoryConfigStore::default());
        let primary = self.open_replica(0, Arc::clone(&config_store))?;
        config_store.record_first(&self.peers);

        wait_until("the first replica leads two mirrors", interrupts, || {
            let members = primary.status().config.map(|config| config.members().count());
            primary.serving_epoch().is_some() && members == Some(COPIES)
        })?;
        Ok(Mirrored { primary, _mirrors: mirrors })
    }

    fn start_mirrors(&self) -> Result<Vec<Process>, Error> {
        let kind = self.kind.to_possible_value().ok_or("the kind has no name")?;
        std::fs::create_dir_all(&self.dir)?;

        let start = |index| {
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["engine-mirror", kind.get_name()]).arg(&self.dir);
            command.arg(self.peers.join(",")).arg(format!("--index={index}"));
            Process::start(command, &self.dir.join(format!("{index}.log")))
        };
        (1..COPIES).map(start).collect()
    }

    fn open_node<S: StateStore + 'static>(
        &self,
        index: usize,
        engine: Engine<S>,
    ) -> Result<Node<Engine<S>>, Error> {
        let dir = self.dir.join(index.to_string());
        let mut config = NodeConfig::new(dir, &self.peers[index], &self.peers);
        config.init = index == 0;
        // The clients may starve the primary on a small machine, and a failover would end the run.
        config.takeover = Duration::from_secs(5);
        Ok(Node::open_with_blocking(config, engine)?)
    }

    fn open_replica(
        &self,
        index: usize,
        config_store: Arc<MemoryConfigStore>,
    ) -> Result<Replica, Error> {
        let dir = self.dir.join(index.to_string());
        let instance = InstanceId((index + 1).try_into()?);
        let listen = self.peers[index].clone();
        test_replica::open(&dir, instance, listen, config_store, LinkOptions::default())
    }
}

pub(super) fn null_engine() -> Engine<NullStore> {
    Engine::new(|_| Ok(NullStore::default()))
}

pub(super) fn wait_until(
    condition: &str,
    interrupts: &InterruptFlag,
    holds: impl Fn() -> bool,
) -> Result<(), Error> {
    let began = Instant::now();
    while !holds() {
        interrupts.check()?;
        if began.elapsed() > TIMEOUT {
            return Err(format!("timed out waiting until {condition}").into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

pub(crate) fn run_mirror(options: &MirrorOptions) -> Result<Verdict, Error> {
    let &MirrorOptions { ref layout, index, die_with } = options;
    crate::signals::die_with(die_with)?;
    log_to_stderr()?;

    let address = layout.peers.get(index).ok_or("no peer has this index")?;
    match layout.kind {
        Kind::SqliteNode => serve(layout.open_node(index, Engine::new(Database::open))?, address),
        Kind::NullNode => serve(layout.open_node(index, null_engine())?, address),
        Kind::Replica => serve(layout.open_replica(index, Arc::default())?, address),
    }
}

/// Keeps a mirror open until this process is killed.
fn serve<M>(_mirror: M, address: &str) -> Result<Verdict, Error> {
    announce(address.parse()?)?;
    loop {
        std::thread::park();
    }
}
