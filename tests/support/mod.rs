//! A group of three real processes, all with the data, which a test kills, pauses and restarts.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use outrigger_node::internals::GroupState;
use outrigger_testkit::{Process, TIMEOUT, ensure, eventually};
use rustix::process::{Pid, Signal};

pub(crate) const NODES: usize = 3;

type NodeCommand = Box<dyn Fn(&Group, usize) -> Command + Send + Sync>;

/// Nodes are named by their position. Their processes are killed when this is dropped.
pub(crate) struct Group {
    /// Dropped before the directory in which they write.
    nodes: [Option<Process>; NODES],
    pub(crate) dir: tempfile::TempDir,
    pub(crate) peers: [String; NODES],
    /// The addresses at which the nodes serve clients.
    pub(crate) clients: [String; NODES],
    command: NodeCommand,
}

impl Group {
    /// Starts each node with its command, which is usually that of [`Self::example`].
    pub(crate) fn start(command: impl Fn(&Self, usize) -> Command + Send + Sync + 'static) -> Self {
        let mut group = Self {
            dir: tempfile::tempdir().unwrap(),
            peers: unused_addresses(),
            clients: unused_addresses(),
            command: Box::new(command),
            nodes: Default::default(),
        };
        for index in 0..NODES {
            group.restart(index);
        }
        group
    }

    /// Returns the command that runs an example as this node.
    pub(crate) fn example(&self, name: &str, index: usize) -> Command {
        self.program(example_path(name), index)
    }

    /// Returns the command of a program that uses `NodeConfig::from_args`.
    pub(crate) fn program(&self, path: impl AsRef<Path>, index: usize) -> Command {
        let mut command = Command::new(path.as_ref());
        command.arg("--dir").arg(self.data_dir(index));
        command.args(["--address", &self.peers[index], "--peers", &self.peers.join(",")]);
        command.args(["--clients", &self.clients[index], "--replicas", &NODES.to_string()]);
        if self.is_first_start(index) {
            command.arg("--init");
        }
        command
    }

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.dir.path().join(index.to_string())
    }

    pub(crate) const fn is_first_start(&self, index: usize) -> bool {
        self.nodes[index].is_none()
    }

    pub(crate) fn pid(&self, index: usize) -> Pid {
        self.process(index).pid()
    }

    fn process(&self, index: usize) -> &Process {
        self.nodes[index].as_ref().expect("the node was started")
    }

    /// Sends SIGKILL, and waits until the process has exited.
    pub(crate) fn kill(&mut self, index: usize) {
        if let Some(node) = &mut self.nodes[index] {
            node.kill();
        }
    }

    /// Sends SIGINT, and waits until the process has exited.
    pub(crate) fn shut_down(&mut self, index: usize) {
        let node = self.nodes[index].as_mut().expect("the node was started");
        node.signal(Signal::INT);
        eventually("the node has shut down", || !node.is_running());
    }

    /// Starts a node again, after killing it if it still runs.
    pub(crate) fn restart(&mut self, index: usize) {
        self.kill(index);
        let mut command = (self.command)(self, index);
        self.nodes[index] = Some(Process::spawn(&mut command).unwrap());
    }

    pub(crate) fn pause(&self, index: usize) {
        self.process(index).signal(Signal::STOP);
    }

    pub(crate) fn resume(&self, index: usize) {
        self.process(index).signal(Signal::CONT);
    }

    /// Makes this node the primary, and waits until all nodes are in sync with it.
    pub(crate) fn switch_over(&self, index: usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        eventually("the chosen node is the primary", || -> Result<(), outrigger_testkit::Error> {
            if self.settled_primary() != index {
                let state = runtime.block_on(GroupState::read(&self.peers, None))?;
                runtime.block_on(state.switch_over(&self.peers[index], TIMEOUT))?;
            }
            ensure(self.settled_primary() == index, "another node is the primary")
        });
    }

    /// Waits until all nodes run and are in sync, so that any one may be lost, and returns the
    /// primary. It has no certificate, so it cannot ask nodes with TLS.
    pub(crate) fn settled_primary(&self) -> usize {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        eventually("all nodes are in sync", || {
            let state = runtime.block_on(GroupState::read(&self.peers, None)).ok()?;
            let ready = state.reports().filter(|node| {
                node.epoch == state.newest.epoch
                    && node.readiness.is_ready()
                    && state.newest.is_in_sync(&node.address) == Some(true)
            });
            if ready.count() != NODES {
                return None;
            }

            let primary = state.primary()?;
            self.peers.iter().position(|peer| peer == primary)
        })
    }
}

/// The host belongs to this process, and the ports are counted, because a port that the kernel has
/// drawn can be drawn again while its node does not run.
pub(crate) fn unused_addresses() -> [String; NODES] {
    static PORT: AtomicU16 = AtomicU16::new(7430);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    std::array::from_fn(|_| format!("127.78.{high}.{low}:{}", PORT.fetch_add(1, Ordering::Relaxed)))
}

/// Returns the executable of an example, which Cargo builds beside the tests.
pub(crate) fn example_path(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    // How deep Cargo puts a test below the directory of its profile is not specified.
    let mut candidates = test.ancestors().map(|dir| dir.join("examples").join(name));
    let path = candidates.find(|path| path.is_file());
    path.unwrap_or_else(|| panic!("the example is missing: run `cargo build --example {name}`"))
}
