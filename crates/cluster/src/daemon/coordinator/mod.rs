//! The coordinator process: a replica of the catalog (shard -1), with the coordinator's step
//! function on top.
//!
//! The coordinator and its standby run the same code. A process acts as the coordinator only while
//! the voters record it as the catalog's primary; otherwise it follows the catalog's log. It acts
//! on and reports only what the catalog has applied. SIGTERM and Ctrl-C shut it down cleanly.
//!
//! - [`startup`] opens the replica, and connects the sources of [`events`] to their queue.
//! - [`event_loop`] steps the coordinator and carries out its actions. Parts of it are in
//!   [`messages`], [`periodic`] and [`standby`]; the last explains how a standby is activated.
//! - [`agent_connections`] and [`peers`] hold the outgoing and the incoming connections.
//! - [`routes`] and [`shard_list`] derive from the catalog where clients are sent.
//! - [`event_log`] tells administrators what has happened.

mod agent_connections;
mod base_backup;
mod event_log;
mod event_loop;
mod event_queue;
mod events;
mod map_requests;
mod messages;
mod peers;
mod periodic;
mod routes;
mod shard_list;
mod standby;
mod startup;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrigger_node::internals::{
    ReplicaDir, build_runtime, check_exposure, check_release, create_dir,
};
use outrigger_node::{Certificates, Error, ProcessKind};
use outrigger_replica::Replica;
use outrigger_replica::internals::FileSlots;
use outrigger_replica::internals::layout::STORE;

use self::event_loop::EventLoop;
use self::event_queue::EventQueue;
use self::events::LoopEvent;
use self::startup::Startup;
use crate::catalog::Catalog;
use crate::config::InstanceConfig;
use crate::daemon::reserved_ports::ReservedPorts;
use crate::daemon::signals::{Signals, Stop};
use crate::daemon::{StartMode, known_addresses, own_directory};
use crate::service::application::{OnListening, StartRouter};

/// Time between two checks whether a standby has to write a checkpoint.
const REVISION_INTERVAL: Duration = Duration::from_millis(100);

/// Why a process that has not failed leaves its event loop.
enum Shutdown {
    Signal(Stop),
    /// This standby is empty, and must fetch the catalog from the coordinator at these addresses.
    BaseBackup {
        from: Vec<String>,
    },
}

/// Runs a coordinator until it is told to stop.
///
/// # Errors
/// The coordinator could not start, or it failed.
pub fn run_coordinator(
    config: &InstanceConfig,
    mode: StartMode,
    start_router: StartRouter,
    on_listening: OnListening,
) -> Result<Stop, Error> {
    let runtime = build_runtime()?;
    let _runtime_guard = runtime.enter();
    let mut signals = Signals::new()?;

    let dir = &config.data_dir;
    check_release(dir)?;
    known_addresses::inherit()?;
    check_exposure(&config.listen, config.agent.tls.as_ref(), config.agent.plaintext)?;

    let own = ProcessKind::Instance(config.identity.instance);
    let certificates = Certificates::load(config.agent.tls.as_deref(), own)?;
    let tls = certificates.tls();
    let client = certificates.client().for_cluster(config.identity.cluster);

    // A port in use is reported before any file is created.
    let ports = ReservedPorts::reserve(&config.listen)?;
    base_backup::settle_interrupted(dir)?;
    if mode == StartMode::Init {
        create(config)?;
    }

    let startup =
        Startup { config, listen: ports.bound(), tls, client, start_router, on_listening };
    let (mut event_loop, mut queue) = startup.start()?;
    let shutdown = runtime.block_on(serve(dir, &mut event_loop, &mut queue, &mut signals));
    if shutdown.is_ok() {
        runtime.block_on(event_loop.report_last_events(&mut queue));
    }

    // The replica is closed after a failure too, but that failure is the error to report.
    let closed = event_loop.host.close();
    let shutdown = shutdown?;
    closed?;

    match shutdown {
        Shutdown::Signal(stop) => Ok(stop),
        Shutdown::BaseBackup { from } => {
            runtime.block_on(base_backup::fetch(config, tls, from))?;
            Ok(Stop::Terminated)
        }
    }
}

/// Runs the event loop until something ends the process.
async fn serve(
    dir: &Path,
    event_loop: &mut EventLoop,
    queue: &mut EventQueue<LoopEvent>,
    signals: &mut Signals,
) -> Result<Shutdown, Error> {
    let replica = event_loop.replica.clone();
    let catalog = Arc::clone(&event_loop.catalog);
    tokio::select! {
        reason = event_loop.run(queue) => {
            Err(Error::path(dir, reason, "check the disk, then start the coordinator again"))
        }
        removed = own_directory::removed(dir) => Err(removed),
        never = checkpoint_revisions(&replica, &catalog) => match never {},
        stop = signals.next() => Ok(Shutdown::Signal(stop)),
        from = base_backup::needed_from(&replica) => Ok(Shutdown::BaseBackup { from }),
    }
}

/// Has a standby write a checkpoint of each revision of the catalog.
///
/// The plan of a forced recovery reads only checkpoints. Without these, it would learn what the
/// standby knows only after the survivors have been fenced and stopped.
async fn checkpoint_revisions(replica: &Replica, catalog: &Arc<Catalog>) -> Infallible {
    let mut last_revision = 0;
    loop {
        tokio::time::sleep(REVISION_INTERVAL).await;
        let revision = catalog.read(|state| state.revision);
        let status = replica.status();
        let is_writable_standby = status.serving_epoch.is_none() && status.paused.is_none();
        if revision == last_revision || !is_writable_standby {
            continue;
        }
        last_revision = revision;

        // The replica reports an error of its store by itself.
        let replica = replica.clone();
        let catalog = Arc::clone(catalog);
        drop(tokio::task::spawn_blocking(move || replica.checkpoint(&*catalog)).await);
    }
}

/// Creates the data directory. Each generation has a catalog of its own (S11).
fn create(config: &InstanceConfig) -> Result<(), Error> {
    own_directory::set_other_generation_aside(&config.data_dir, config.identity)?;
    ReplicaDir::lock_or_create(&config.data_dir)?.init(config.identity)?;
    create_dir(&config.data_dir.join(STORE))
}

/// Returns the file that names the cluster from which the catalog in `dir` was copied.
pub(crate) fn copied_from_path(dir: &Path) -> PathBuf {
    dir.join(STORE).join("copied-from")
}

/// Returns the files of the catalog's checkpoint in a data directory.
pub(crate) fn catalog_slots(dir: &Path) -> FileSlots {
    FileSlots::new(dir.join(STORE), "catalog")
}
