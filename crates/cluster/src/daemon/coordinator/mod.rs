//! The coordinator process: a replica of the catalog (shard -1), with the coordinator's step
//! function on top.
//!
//! One task steps the coordinator; the network thread and the replica put events into its queue.
//! Only the applied state of the catalog is reported. SIGTERM and Ctrl-C shut the process down
//! cleanly. It acts only while the voters have it as the catalog's primary; otherwise it is the
//! standby and follows.
//!
//! - `agent_connections`: the connections to the hosts
//! - `routes`: the routing table for its router

mod agent_connections;
mod base_backup;
mod event_log;
mod event_loop;
mod event_queue;
mod routes;
mod shard_list;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::Tls;
use outrigger_net::internals::{ExpectedPeers, TransportConfig};
use outrigger_node::internals::{
    PrimarySilence, ReplicaDir, ReplicaHost, ReplicaParts, VoterClient, VoterEvent, check_exposure,
    create_dir, random,
};
use outrigger_node::{Certificates, Error, ProcessKind};
use outrigger_replica::internals::voters::{QuorumOptions, VoterList};
use outrigger_replica::internals::{Event, FileSlots, Rules};
use outrigger_replica::{ConfigStore, Identity, Replica};
use outrigger_wal::{Lsn, MIN_SEGMENT_BYTES, Micros};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use self::agent_connections::AgentConnections;
use self::event_log::EventLog;
use self::event_loop::{EventLoop, LoopEvent, MapRequests, NetworkEvents};
use crate::archive::ClusterArchive;
use crate::catalog::Catalog;
use crate::client::routes::RoutesPublisher;
use crate::config::InstanceConfig;
use crate::coordinator::{CATALOG, Coordinator, CoordinatorIdentity, CoordinatorOptions, Input};
use crate::daemon::heartbeat_prober::HeartbeatProber;
use crate::daemon::monitoring::ReplicaReporter;
use crate::daemon::reserved_ports::ReservedPorts;
use crate::daemon::signals::{Signals, Stop};
use crate::daemon::{StartMode, own_directory, random_u64};
use crate::service::application::{ClientRouter, OnListening, StartRouter};
use crate::service::client_port::ClientPort;
use crate::service::partition_map_writer::PartitionMapWriter;
use crate::service::routing_table::{RoutingTable, RoutingTablePublisher};

/// Directory below the data directory with the catalog's checkpoints and the register.
const STORE_DIR: &str = "store";

/// A client with more unread bytes of answers is disconnected. The router lets less than that wait.
const SEND_WINDOW_BYTES: u64 = 2 << 20;

/// Limit of one client's messages in the queue: some 250 small ones. Heartbeat responses wait in
/// the same queue.
const RECEIVE_WINDOW_BYTES: u32 = 64 << 10;

/// Recent log that the catalog retains beyond what its standby needs: some 500 records.
const RETAIN_BYTES: u64 = 2 << 20;

/// Time between two checks whether a standby has to write a checkpoint.
const REVISION_INTERVAL: Duration = Duration::from_millis(100);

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
    let runtime = outrigger_node::internals::build_runtime()?;
    let _within = runtime.enter();
    let mut signals = Signals::new()?;
    let dir = &config.data_dir;
    outrigger_node::internals::check_release(dir)?;
    crate::daemon::known_addresses::inherit()?;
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

    let copied_from = crate::small_file::load(&copied_from_path(dir))?;

    raise_file_limit();
    let expected_peers = ExpectedPeers::default();
    let (events, receiver) = unbounded_channel();
    let OpenCoordinator {
        host,
        catalog,
        identity: coordinator_identity,
        routes,
        client_routes,
        voter_client,
    } = open(config, ports.bound(), tls, &events, &expected_peers, start_router)?;
    let catalog_replica = host.replica().clone();
    on_listening(catalog_replica.local_addr());

    let options = CoordinatorOptions {
        copied_from,
        utc_micros: Micros::from_elapsed(event_log::since_unix_epoch()).0,
        ..CoordinatorOptions::default()
    };

    let mut queue = event_queue::EventQueue::new(receiver);
    let seed = random_u64()?;
    let coordinator =
        Coordinator::new(coordinator_identity, Arc::clone(&catalog), seed, options, Micros(0))
            .with_voters(config.voters.clone());

    // With a single address, heartbeats are sent from it. Otherwise the system chooses one for each
    // route.
    let source =
        if config.listen.len() == 1 { Some(catalog_replica.local_addr().ip()) } else { None };
    let prober_events = events.clone();
    let prober = HeartbeatProber::start(source, tls.is_some(), move |event| {
        // If the queue is closed, the process is exiting.
        drop(prober_events.send(LoopEvent::Coordinator(event)));
    })?;

    // A standby hears no configuration while its coordinator is down, so it starts from the one in
    // its control file.
    let mut event_log = EventLog::new(coordinator_identity.instance);
    match Replica::read_control(dir) {
        Ok(control) => event_log.set_config(control.config.as_ref()),
        Err(error) => tracing::debug!(%error, "the control file cannot be read for the event log"),
    }

    let archive_events = events.clone();
    let submit = move |change| {
        drop(archive_events.send(LoopEvent::Coordinator(Input::Submit(Box::new(change)))))
    };
    let checkpoints = checkpoint_revisions(catalog_replica.clone(), Arc::clone(&catalog));
    let mut event_loop = EventLoop {
        host,
        coordinator,
        replica: catalog_replica.clone(),
        now: Micros(0),
        connections: BTreeMap::new(),
        event_log,
        standby_clients: BTreeSet::new(),
        introductions: BTreeMap::new(),
        greetings: BTreeMap::new(),
        agents: AgentConnections::new(&client, events.clone()),
        map_requests: MapRequests::default(),
        events,
        catalog,
        identity: coordinator_identity,
        routes,
        client_routes,
        published: (Lsn::ZERO, None),
        expected_peers,
        voter_client,
        reporter: ReplicaReporter::new(),
        primary_silence: PrimarySilence::default(),
        prober,
        has_automatic_takeover: config.coordinator_takeover.is_some(),
        archive: ClusterArchive::new(client, Arc::new(submit)),
    };

    let mut backup_source = None;
    let ended_by = runtime.block_on(async {
        tokio::select! {
            reason = event_loop.run(&mut queue) => {
                Err(Error::path(dir, reason, "check the disk, then start the coordinator again"))
            }
            removed = own_directory::removed(dir) => Err(removed),
            never = checkpoints => match never {},
            stop = signals.next() => Ok(stop),
            from = base_backup::needed_from(&catalog_replica) => {
                backup_source = Some(from);
                Ok(Stop::Terminated)
            }
        }
    });
    if ended_by.is_ok() {
        runtime.block_on(event_loop.report_last_events(&mut queue));
    }

    let closed = event_loop.host.close();
    let stop: Stop = ended_by?;
    closed?;
    if let Some(from) = backup_source {
        runtime.block_on(base_backup::fetch(config, tls, from))?;
    }
    Ok(stop)
}

/// Lets a standby write a checkpoint of each revision. The plan of a forced recovery reads only
/// that, and would otherwise learn what the standby knows when the fence has stopped the survivors.
async fn checkpoint_revisions(replica: Replica, catalog: Arc<Catalog>) -> Infallible {
    let mut last_revision = 0;
    loop {
        tokio::time::sleep(REVISION_INTERVAL).await;
        let revision = catalog.read(|state| state.revision);
        let status = replica.status();
        if revision == last_revision || status.serving_epoch.is_some() || status.paused.is_some() {
            continue;
        }
        last_revision = revision;

        // The replica reports an error of its store by itself.
        let replica = replica.clone();
        let catalog = Arc::clone(&catalog);
        drop(tokio::task::spawn_blocking(move || replica.checkpoint(&*catalog)).await);
    }
}

/// Each instance takes several sockets here, and the usual soft limit is 1,024 files.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::debug!(%error, "the limit of open files cannot be raised");
    }
}

/// Returns the file that names the cluster from which the catalog in `dir` was copied.
pub(crate) fn copied_from_path(dir: &std::path::Path) -> std::path::PathBuf {
    dir.join(STORE_DIR).join("copied-from")
}

/// Returns the files of the catalog's checkpoint in a data directory.
pub(crate) fn catalog_slots(dir: &std::path::Path) -> FileSlots {
    FileSlots::new(dir.join(STORE_DIR), "catalog")
}

/// Opens the catalog in a data directory at its last checkpoint.
fn open_catalog(dir: &std::path::Path) -> Result<Catalog, Error> {
    let advice = "use the other replica of the catalog, or `outrigger standby activate --lost`";
    let slots = Box::new(catalog_slots(dir));
    Catalog::open(slots, Rules::all()).map_err(|error| Error::slots(dir, error, advice))
}

/// Creates the data directory. Each generation has a catalog of its own (S11).
fn create(config: &InstanceConfig) -> Result<(), Error> {
    own_directory::set_other_generation_aside(&config.data_dir, config.identity)?;
    ReplicaDir::lock_or_create(&config.data_dir)?.init(config.identity)?;
    create_dir(&config.data_dir.join(STORE_DIR))
}

/// Returns the timing of the voters' client. A coordinator that may be replaced shows the voters
/// more often that it is alive.
fn quorum_options(takeover: Option<Duration>) -> QuorumOptions {
    let options = QuorumOptions::default();
    let Some(takeover) = takeover else { return options };

    let watch_interval = (takeover / 5).clamp(Duration::from_millis(20), options.watch_interval);
    options.with_watch_interval(watch_interval).with_takeover(Some(takeover))
}

struct OpenCoordinator {
    host: ReplicaHost,
    catalog: Arc<Catalog>,
    identity: CoordinatorIdentity,
    routes: RoutingTablePublisher,
    client_routes: RoutesPublisher,
    voter_client: Arc<VoterClient>,
}

fn open(
    config: &InstanceConfig,
    listen: &[String],
    tls: Option<&Tls>,
    events: &UnboundedSender<LoopEvent>,
    expected_peers: &ExpectedPeers,
    start_router: StartRouter,
) -> Result<OpenCoordinator, Error> {
    let dir = &config.data_dir;
    let identity = own_directory::read_identity(dir, config.identity)?;
    if identity.shard != CATALOG {
        return Err(Error::path(
            dir,
            format!("belongs to an instance of content {}", identity.shard),
            "choose another directory for the coordinator",
        ));
    }

    let mut settings = config.settings;
    settings.retain_bytes = RETAIN_BYTES;
    settings.checkpoint_bytes = MIN_SEGMENT_BYTES;

    let locked = ReplicaDir::lock(dir)?.into_replica(settings)?;
    let catalog = Arc::new(open_catalog(dir)?);

    let voter_events = events.clone();
    let voter_client = VoterClient::start(
        identity,
        quorum_options(config.coordinator_takeover),
        tls.cloned(),
        random()?,
        Box::new(move |event| forward_voter_event(event, &voter_events)),
    );
    let voters = VoterList::new(config.voters.iter().cloned());
    voter_client.begin(voters);
    let config_store = Arc::clone(&voter_client) as Arc<dyn ConfigStore>;

    let Identity { cluster, instance, log, segment_bytes, .. } = identity;
    let coordinator_identity = CoordinatorIdentity { cluster, instance, log, segment_bytes };
    let routes = RoutingTablePublisher::new(RoutingTable::not_serving(cluster, instance));
    let map_events = events.clone();
    let map_writer = PartitionMapWriter::new(move |request| {
        // If the queue is closed, the process is exiting.
        drop(map_events.send(LoopEvent::PartitionMap(request)));
    });
    let listing = shard_list::keep_complete(routes.subscribe(), map_writer.clone());
    let network = Arc::new(NetworkEvents { events: events.clone() });
    let ClientRouter { requests, task } =
        start_router(routes.subscribe(), map_writer, tls.cloned());
    let port = ClientPort::new(routes.subscribe(), requests, Some(network));

    let mut options = locked.options(listen, tls, config.agent.tcp);
    options.core.replica_stall_timeout = settings.disk_probe_timeout;

    // A standby that is slow or far away could never join if its stream were closed sooner than
    // other instances count as dead. It is still dropped before it would take over by itself.
    let before_takeover = config.coordinator_takeover.unwrap_or(Duration::MAX) / 2;
    let tolerated = config.fts_probe_timeout.unwrap_or_default().min(before_takeover);
    options.core.silence_timeout = options.core.silence_timeout.max(tolerated);

    // No grace period: failovers wait for the catalog's commits, and a standby that was dropped
    // comes back by itself.
    options.core.startup_grace = Duration::ZERO;

    // The only stream is that of the catalog, to the standby. A standby that is behind gets no more
    // at once than may wait beside the answers.
    options.net.send_window_bytes = SEND_WINDOW_BYTES;
    options.core.window_bytes = SEND_WINDOW_BYTES / 2;
    options.net.receive_window_bytes = RECEIVE_WINDOW_BYTES;
    options.net.expected_peers = expected_peers.clone();

    // All clients of the cluster connect here, so the limit for an instance does not apply.
    options.net.max_clients = TransportConfig::default().max_clients;

    let client_routes = RoutesPublisher::default();
    let services = client_routes.services(options.net.max_clients);
    let host = locked.open(ReplicaParts {
        options,
        store: Arc::clone(&catalog) as _,
        config_store,
        services,
        connections: Some(Arc::new(port)),
    })?;
    let catalog_replica = host.replica();

    let replica_events = events.clone();
    catalog_replica.on_event(move |event| {
        let event = match event {
            Event::Serving { epoch } => LoopEvent::Coordinator(Input::Serving(Some(*epoch))),
            Event::SteppedDown { .. } => LoopEvent::Coordinator(Input::Serving(None)),
            Event::NeedsBaseBackup { text, .. } => LoopEvent::StandbyCannotFollow(text.clone()),
            _ => return true,
        };
        replica_events.send(event).is_ok()
    });

    // The replica may have started to serve before the event handler was installed.
    if let Some(epoch) = catalog_replica.status().serving_epoch {
        drop(events.send(LoopEvent::Coordinator(Input::Serving(Some(epoch)))));
    }

    catalog_replica.spawn(task);
    catalog_replica.spawn(listing);
    Ok(OpenCoordinator {
        host,
        catalog,
        identity: coordinator_identity,
        routes,
        client_routes,
        voter_client,
    })
}

fn forward_voter_event(event: VoterEvent, events: &UnboundedSender<LoopEvent>) {
    // If the queue is closed, the process is exiting.
    let send = |event| drop(events.send(event));

    match event {
        VoterEvent::Recorded(value) => {
            let config = value.config.clone();
            send(LoopEvent::Coordinator(Input::Voters(value)));
            send(LoopEvent::Coordinator(Input::CatalogConfig { config }));
        }
        VoterEvent::Deposed(text) => tracing::warn!(
            %text,
            "another process has become the coordinator; send commands to that one, and see \
             `outrigger state -e`"
        ),
        VoterEvent::NotAReplica(text) => send(LoopEvent::NotACatalogReplica(text)),
    }
}
