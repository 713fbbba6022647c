//! The start of a coordinator process: opening the catalog's replica, and connecting everything
//! that produces events to the event loop.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::Tls;
use outrigger_net::internals::rpc::RpcClient;
use outrigger_net::internals::{ExpectedPeers, TransportConfig};
use outrigger_node::Error;
use outrigger_node::internals::{
    PrimarySilence, ReplicaDir, ReplicaHost, ReplicaParts, VoterClient, VoterEvent, random,
};
use outrigger_replica::internals::voters::{QuorumOptions, VoterList};
use outrigger_replica::internals::{Event, Rules};
use outrigger_replica::{Identity, Replica, ReplicaOptions};
use outrigger_wal::{MIN_SEGMENT_BYTES, Micros};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::mpsc::unbounded_channel;

use super::agent_connections::AgentConnections;
use super::event_log::{EventLog, since_unix_epoch};
use super::event_loop::{CatalogView, EventLoop};
use super::event_queue::EventQueue;
use super::events::{EventSender, LoopEvent};
use super::map_requests::MapRequests;
use super::peers::Peers;
use super::{catalog_slots, copied_from_path, shard_list};
use crate::archive::ClusterArchive;
use crate::catalog::Catalog;
use crate::client::routes::RoutesPublisher;
use crate::config::InstanceConfig;
use crate::coordinator::{CATALOG, Coordinator, CoordinatorIdentity, CoordinatorOptions, Input};
use crate::daemon::heartbeat_prober::HeartbeatProber;
use crate::daemon::monitoring::ReplicaReporter;
use crate::daemon::{own_directory, random_u64};
use crate::service::application::{ClientRouter, OnListening, StartRouter};
use crate::service::client_port::ClientPort;
use crate::service::partition_map_writer::PartitionMapWriter;
use crate::service::routing_table::{RoutingTable, RoutingTablePublisher};

/// A client that leaves more bytes of answers unread is disconnected. The router keeps its answers
/// below this limit.
const SEND_WINDOW_BYTES: u64 = 2 << 20;

/// Limit of one client's messages in the event queue: some 250 small ones. It is low because
/// heartbeats wait in the same queue.
const RECEIVE_WINDOW_BYTES: u32 = 64 << 10;

/// Recent log that the catalog retains beyond what its standby needs: some 500 records.
const RETAIN_BYTES: u64 = 2 << 20;

/// What a coordinator process is started with.
pub(super) struct Startup<'a> {
    pub(super) config: &'a InstanceConfig,
    /// The reserved addresses.
    pub(super) listen: &'a [String],
    pub(super) tls: Option<&'a Tls>,
    /// For requests to agents and instances.
    pub(super) client: RpcClient,
    pub(super) start_router: StartRouter,
    pub(super) on_listening: OnListening,
}

/// The open replica of the catalog, and the parts that had to exist before it could listen.
struct OpenReplica {
    identity: CoordinatorIdentity,
    host: ReplicaHost,
    catalog: Arc<Catalog>,
    voter_client: Arc<VoterClient>,
    routes: RoutingTablePublisher,
    client_routes: RoutesPublisher,
    expected_peers: ExpectedPeers,
    is_client_write: fn(&Bytes) -> bool,
}

impl Startup<'_> {
    /// Opens the replica, and returns the event loop with its queue.
    pub(super) fn start(self) -> Result<(EventLoop, EventQueue<LoopEvent>), Error> {
        let config = self.config;
        let copied_from = crate::small_file::load(&copied_from_path(&config.data_dir))?;
        raise_file_limit();

        let (sender, receiver) = unbounded_channel();
        let events = EventSender::new(sender);
        let open = self.open_replica(&events)?;
        let replica = open.host.replica().clone();
        (self.on_listening)(replica.local_addr());

        // The coordinator's clock starts with the queue, so the wall clock is read just before.
        let utc_micros = Micros::from_elapsed(since_unix_epoch()).0;
        let queue = EventQueue::new(receiver);
        let now = Micros(0);

        let options =
            CoordinatorOptions { copied_from, utc_micros, ..CoordinatorOptions::default() };
        let coordinator =
            Coordinator::new(open.identity, Arc::clone(&open.catalog), random_u64()?, options, now)
                .with_voters(config.voters.clone());
        let prober = self.start_prober(&replica, events.clone())?;

        let event_loop = EventLoop {
            identity: open.identity,
            coordinator,
            now,
            event_log: open_event_log(&config.data_dir, open.identity),
            reporter: ReplicaReporter::new(),
            catalog: open.catalog,
            replica,
            host: open.host,
            voter_client: open.voter_client,
            primary_silence: PrimarySilence::default(),
            has_automatic_takeover: config.coordinator_takeover.is_some(),
            peers: Peers::default(),
            expected_peers: open.expected_peers,
            agents: AgentConnections::new(&self.client, events.clone()),
            prober,
            routes: open.routes,
            client_routes: open.client_routes,
            published: CatalogView::EMPTY,
            map_requests: MapRequests::default(),
            archive: cluster_archive(self.client, events.clone(), open.is_client_write),
            events,
        };
        Ok((event_loop, queue))
    }

    fn open_replica(&self, events: &EventSender) -> Result<OpenReplica, Error> {
        let config = self.config;
        let dir = &config.data_dir;
        let identity = read_catalog_identity(config)?;
        let Identity { cluster, instance, log, segment_bytes, .. } = identity;

        let mut settings = config.settings;
        settings.retain_bytes = RETAIN_BYTES;
        settings.checkpoint_bytes = MIN_SEGMENT_BYTES;
        let locked = ReplicaDir::lock(dir)?.into_replica(settings)?;
        let catalog = Arc::new(open_catalog(dir)?);
        let voter_client = self.start_voter_client(identity, events.clone())?;

        // Clients connect to the replica's own port. Their requests go to the router, and all other
        // messages to the event loop.
        let routes = RoutingTablePublisher::new(RoutingTable::not_serving(cluster, instance));
        let map_writer = partition_map_writer(events.clone());
        let listing_task = shard_list::keep_complete(routes.subscribe(), map_writer.clone());
        let ClientRouter { requests, task: router_task, is_client_write } =
            (self.start_router)(routes.subscribe(), map_writer, self.tls.cloned());
        let port = ClientPort::new(routes.subscribe(), requests, Some(Arc::new(events.clone())));

        let expected_peers = ExpectedPeers::default();
        let mut options = locked.options(self.listen, self.tls, config.agent.tcp);
        options.net.plaintext = config.agent.plaintext;
        set_timeouts(&mut options, config);
        set_limits(&mut options, &expected_peers);

        let client_routes = RoutesPublisher::default();
        let host = locked.open(ReplicaParts {
            services: client_routes.services(options.net.max_clients),
            options,
            store: Arc::clone(&catalog) as _,
            config_store: Arc::clone(&voter_client) as _,
            connections: Some(Arc::new(port)),
        })?;

        forward_replica_events(host.replica(), events);
        host.replica().spawn(router_task);
        host.replica().spawn(listing_task);

        let identity = CoordinatorIdentity { cluster, instance, log, segment_bytes };
        Ok(OpenReplica {
            identity,
            host,
            catalog,
            voter_client,
            routes,
            client_routes,
            expected_peers,
            is_client_write,
        })
    }

    /// Starts the client of the voters, which store the catalog's own configuration.
    fn start_voter_client(
        &self,
        identity: Identity,
        events: EventSender,
    ) -> Result<Arc<VoterClient>, Error> {
        let client = VoterClient::start(
            identity,
            quorum_options(self.config.coordinator_takeover),
            self.tls.cloned(),
            random()?,
            Box::new(move |event| forward_voter_event(event, &events)),
        );
        client.begin(VoterList::new(self.config.voters.iter().cloned()));
        Ok(client)
    }

    fn start_prober(
        &self,
        replica: &Replica,
        events: EventSender,
    ) -> Result<HeartbeatProber, Error> {
        // With a single address, heartbeat requests are sent from it. Otherwise the system chooses
        // an address for each route.
        let source = (self.config.listen.len() == 1).then(|| replica.local_addr().ip());
        let is_signed = self.tls.is_some();
        HeartbeatProber::start(source, is_signed, move |input| events.send_input(input))
    }
}

/// Each instance takes several sockets here, and the usual soft limit is 1,024 files.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::debug!(%error, "the limit of open files cannot be raised");
    }
}

/// Returns the identity in the data directory, which must be that of a replica of the catalog.
fn read_catalog_identity(config: &InstanceConfig) -> Result<Identity, Error> {
    let identity = own_directory::read_identity(&config.data_dir, config.identity)?;
    if identity.shard != CATALOG {
        return Err(Error::path(
            &config.data_dir,
            format!("belongs to an instance of content {}", identity.shard),
            "choose another directory for the coordinator",
        ));
    }
    Ok(identity)
}

/// Opens the catalog in a data directory at its last checkpoint.
fn open_catalog(dir: &Path) -> Result<Catalog, Error> {
    let advice = "use the other replica of the catalog, or `outrigger standby activate --lost`";
    let slots = Box::new(catalog_slots(dir));
    Catalog::open(slots, Rules::all()).map_err(|error| Error::slots(dir, error, advice))
}

/// A standby hears no configuration while its coordinator is down, so the event log starts from the
/// one in the control file.
fn open_event_log(dir: &Path, identity: CoordinatorIdentity) -> EventLog {
    let mut event_log = EventLog::new(identity.instance);
    match Replica::read_control(dir) {
        Ok(control) => event_log.set_config(control.config.as_ref()),
        Err(error) => tracing::debug!(%error, "the control file cannot be read for the event log"),
    }
    event_log
}

/// Returns the timing of the voters' client. A coordinator that may be replaced shows the voters
/// more often that it is alive.
fn quorum_options(takeover: Option<Duration>) -> QuorumOptions {
    let options = QuorumOptions::default();
    let Some(takeover) = takeover else { return options };

    let watch_interval = (takeover / 5).clamp(Duration::from_millis(20), options.watch_interval);
    options.with_watch_interval(watch_interval).with_takeover(Some(takeover))
}

/// Sets how long the coordinator waits for its standby before it goes on alone.
fn set_timeouts(options: &mut ReplicaOptions, config: &InstanceConfig) {
    options.core.replica_stall_timeout = config.settings.disk_probe_timeout;

    // A standby that is slow or far away could never join if its stream were closed sooner than
    // other instances count as dead. It is still dropped before it would take over by itself.
    let before_takeover = config.coordinator_takeover.unwrap_or(Duration::MAX) / 2;
    let tolerated = config.fts_probe_timeout.unwrap_or_default().min(before_takeover);
    options.core.silence_timeout = options.core.silence_timeout.max(tolerated);

    // There is no grace period, because failovers wait for the catalog's commits, and a standby
    // that was dropped comes back by itself.
    options.core.startup_grace = Duration::ZERO;
}

/// Sets the limits of a port that serves the whole cluster.
fn set_limits(options: &mut ReplicaOptions, expected_peers: &ExpectedPeers) {
    // The send window also applies to the catalog's stream, so a standby that is behind is sent no
    // more than half of it at once.
    options.net.send_window_bytes = SEND_WINDOW_BYTES;
    options.core.window_bytes = SEND_WINDOW_BYTES / 2;
    options.net.receive_window_bytes = RECEIVE_WINDOW_BYTES;
    options.net.expected_peers = expected_peers.clone();

    // All clients of the cluster connect here, so the limit for an instance does not apply.
    options.net.max_clients = TransportConfig::default().max_clients;
}

fn partition_map_writer(events: EventSender) -> PartitionMapWriter {
    PartitionMapWriter::new(move |request| events.send(LoopEvent::PartitionMap(request)))
}

fn cluster_archive(
    client: RpcClient,
    events: EventSender,
    is_client_write: fn(&Bytes) -> bool,
) -> ClusterArchive {
    ClusterArchive::new(
        client,
        Arc::new(move |change| events.send_input(Input::Submit(Box::new(change)))),
        is_client_write,
    )
}

/// Tells the event loop when the replica begins or ceases to be the catalog's primary, which is
/// when this process begins or ceases to be the coordinator.
fn forward_replica_events(replica: &Replica, events: &EventSender) {
    let sender = events.clone();
    replica.on_event(move |event| {
        match event {
            Event::Serving { epoch } => sender.send_input(Input::Serving(Some(*epoch))),
            Event::SteppedDown { .. } => sender.send_input(Input::Serving(None)),
            Event::NeedsBaseBackup { text, .. } => {
                sender.send(LoopEvent::StandbyCannotFollow { reason: text.clone() });
            }
            _ => {}
        }

        // The handler stays installed for as long as it returns true.
        !sender.is_closed()
    });

    // The replica may have started to serve before the handler was installed.
    if let Some(epoch) = replica.status().serving_epoch {
        events.send_input(Input::Serving(Some(epoch)));
    }
}

fn forward_voter_event(event: VoterEvent, events: &EventSender) {
    match event {
        VoterEvent::Recorded(value) => {
            let config = value.config.clone();
            events.send_input(Input::Voters(value));
            events.send_input(Input::CatalogConfig { config });
        }
        VoterEvent::Deposed(text) => tracing::warn!(
            %text,
            "another process has become the coordinator; send commands to that one, and see \
             `outrigger state -e`"
        ),
        VoterEvent::NotAReplica(reason) => events.send(LoopEvent::NotACatalogReplica { reason }),
    }
}
