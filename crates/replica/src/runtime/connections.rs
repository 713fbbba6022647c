//! Connections of a replica: the network thread, the listener, and the connections that the core
//! dials.
//!
//! The first message on an incoming connection decides where it is routed: a primary's connection
//! goes to the core, and any other to the [`ClientService`]. The network thread never waits for the
//! core. A peer that does not read is disconnected when its send buffer is full.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::thread::{JoinHandle, current};
use std::time::Duration;

use bytes::Bytes;
use outrigger_net::internals::rpc::{ClientHandle, ConnectionHandle, ConnectionHandler, Services};
use outrigger_net::internals::{
    ConnectionId, Listener, OnEvent, Outbox, PeerEvent, Port, ReceivePermit, Side, TransportConfig,
    connect_to_any_with, run_tcp_connection,
};
use outrigger_net::{
    Capabilities, Envelope, Frame, FrameLimits, Message, RefusalReason, Role, Tls, encode_frame,
};
use outrigger_wal::{DiskError, InstanceId, Shortage};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use super::ReplicaError;
use super::applier::Urgency;
use super::driver::Shared;
use crate::control::Identity;
use crate::core::{Input, LinkId};

/// Kind of a connection.
enum Kind {
    /// It has not sent a `Hello` yet.
    Unidentified,
    /// It belongs to the core: a primary, or a mirror that was dialled.
    Replication(LinkId),
    Client(ClientHandle),
    Connection(ConnectionHandle),
}

struct ConnectionEntry {
    outbox: Outbox,
    kind: Kind,
    /// Address of the peer. For dialled connections it is the address that was dialled.
    remote: String,
    /// Whether a dialled peer has answered the handshake.
    is_welcomed: bool,
}

#[derive(Default)]
struct Table {
    connections: BTreeMap<ConnectionId, ConnectionEntry>,
    by_link: BTreeMap<LinkId, ConnectionId>,
    /// The replica that each connection was dialled to.
    peers: BTreeMap<LinkId, InstanceId>,
    /// For each replica, the address that last ignored a handshake. Something accepts connections
    /// there but does not answer.
    unresponsive: BTreeMap<InstanceId, String>,
    /// Bytes sent to each replica since the last [`Connections::take_sent_bytes`], over all
    /// connections. Message heads and base backups are included.
    sent_bytes: BTreeMap<InstanceId, u64>,
}

impl Table {
    fn entry_of(&self, link: LinkId) -> Option<&ConnectionEntry> {
        self.connections.get(self.by_link.get(&link)?)
    }

    /// Records whether a dialled peer had answered when its connection closed.
    fn on_link_closed(&mut self, link: LinkId, entry: &ConnectionEntry) {
        let Some(peer) = self.peers.get(&link) else { return };
        if entry.is_welcomed {
            self.unresponsive.remove(peer);
        } else {
            self.unresponsive.insert(*peer, entry.remote.clone());
        }
    }
}

pub(super) struct Connections {
    handle: Handle,
    /// Locked while a timer is polled, which would panic after its runtime has shut down.
    is_open: RwLock<bool>,
    stop: Arc<Notify>,
    /// Starts the timer of the core, once the replica is complete.
    timer_start: Mutex<Option<oneshot::Sender<Weak<Shared>>>>,
    local: SocketAddr,
    accept_shortage: Box<dyn Fn() -> Option<Shortage> + Send + Sync>,
    settings: TransportConfig,
    identity: Identity,
    table: Mutex<Table>,
    service: RwLock<ClientService>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Connections {
    /// Starts the network thread, and listens on `port` if there is one, or else on `listen`.
    pub(super) fn start(
        listen: &[String],
        port: Option<Port>,
        settings: TransportConfig,
        identity: Identity,
        service: ClientService,
        shared_cell: Arc<OnceLock<Weak<Shared>>>,
    ) -> Result<Self, ReplicaError> {
        let stop = Arc::new(Notify::new());
        let (startup_sender, startup) = channel();
        let addresses = listen.to_vec();
        let listener_settings = settings.clone();
        let stopped = Arc::clone(&stop);

        let (timer_start, timer_started) = oneshot::channel();
        let work = move || {
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => {
                    startup_sender.send(Err(error)).ok();
                    return;
                }
            };

            let handle = runtime.handle().clone();
            runtime.block_on(async move {
                let on_event: OnEvent = Arc::new(move |event| {
                    if let Some(shared) = shared_cell.get().and_then(Weak::upgrade) {
                        shared.links.on_event(&shared, None, event);
                    } else if let PeerEvent::Connected { outbox, .. } = event {
                        // The replica is not complete yet, so nobody would ever answer. The peer
                        // will try again.
                        outbox.close();
                    }
                });

                let listener = match port {
                    Some(port) => Ok(Listener::on_port(&port, listener_settings, on_event)),
                    None => Listener::bind_all(&addresses, listener_settings, on_event).await,
                };
                let listener = match listener {
                    Ok(listener) => listener,
                    Err(error) => {
                        startup_sender.send(Err(bind_failure(error))).ok();
                        return;
                    }
                };
                startup_sender.send(Ok((handle, listener.local_addr(), listener.shortage()))).ok();
                tokio::select! {
                    () = stopped.notified() => {}
                    () = run_timer(timer_started) => {}
                }
            });

            // Tasks that still run end with the runtime.
            runtime.shutdown_timeout(Duration::from_millis(200));
        };

        let thread = std::thread::Builder::new()
            .name("network".to_owned())
            .spawn(work)
            .map_err(|error| ReplicaError::no_thread("starting the network thread", &error))?;
        let (handle, local, accept_shortage) = startup
            .recv()
            .map_err(|error| {
                ReplicaError::system("starting the network", &io::Error::other(error))
            })?
            .map_err(|cause| {
                ReplicaError::system(format!("listening on {}", listen.join(", ")), &cause)
            })?;

        Ok(Self {
            handle,
            is_open: RwLock::new(true),
            stop,
            timer_start: Mutex::new(Some(timer_start)),
            local,
            accept_shortage: Box::new(accept_shortage),
            settings,
            identity,
            table: Mutex::default(),
            service: RwLock::new(service),
            thread: Mutex::new(Some(thread)),
        })
    }

    pub(super) const fn tls(&self) -> Option<&Tls> {
        self.settings.tls.as_ref()
    }

    pub(super) fn listener_refusal(&self) -> Option<DiskError> {
        let shortage = (self.accept_shortage)()?;
        let operation = "accepting a connection";
        Some(DiskError::Refused { file: self.local.to_string(), operation, shortage })
    }

    /// Starts the timer of the core. The replica is complete now.
    pub(super) fn start_timer(&self, shared: Weak<Shared>) {
        if let Some(begin) = self.timer_start.lock().take() {
            // The receiver is gone if the network thread has already ended.
            begin.send(shared).ok();
        }
    }

    pub(super) const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Waits for this time, or forever once this is closed. The network thread's timer is used, so
    /// any thread may wait here.
    pub(super) async fn sleep(&self, time: Duration) {
        let mut sleep = std::pin::pin!({
            let _inside = self.handle.enter();
            tokio::time::sleep(time)
        });
        let poll = |context: &mut Context<'_>| {
            let is_open = self.is_open.read();
            if *is_open { sleep.as_mut().poll(context) } else { Poll::Pending }
        };
        std::future::poll_fn(poll).await;
    }

    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.handle.spawn(future);
    }

    /// Ends the network thread and drops the client service.
    pub(super) fn close(&self) {
        *self.is_open.write() = false;
        self.stop.notify_one();
        let thread = self.thread.lock().take();

        // The caller may be the network thread itself, which then exits after this.
        if let Some(thread) = thread
            && thread.thread().id() != current().id()
        {
            // A panic of the thread was reported already.
            drop(thread.join());
        }

        // The service may hold a handle to this replica. Dropping the service breaks the reference
        // cycle.
        let service = std::mem::take(&mut *self.service.write());
        drop(service);
    }

    fn service(&self) -> ClientService {
        self.service.read().clone()
    }

    /// Tries each address once, except the one that `avoid` uses, and takes the first that answers.
    ///
    /// An address that last ignored a handshake is tried last. It accepts connections, so it would
    /// otherwise win each time.
    pub(super) fn dial(
        &self,
        shared: &Arc<Shared>,
        link: LinkId,
        peer: InstanceId,
        mut addresses: Vec<String>,
        avoid: Option<LinkId>,
    ) {
        let mut table = self.table.lock();
        table.peers.insert(link, peer);
        if let Some(avoided) = avoid.and_then(|avoid| table.entry_of(avoid)) {
            addresses.retain(|address| *address != avoided.remote);
        }

        let unresponsive = table.unresponsive.get(&peer);
        addresses.sort_by_key(|address| Some(address) == unresponsive);
        drop(table);

        let weak = Arc::downgrade(shared);
        let settings = self.settings.clone();
        self.handle.spawn(async move {
            match connect_to_any_with(&settings.tcp, &addresses, settings.connect_timeout).await {
                Ok((stream, address)) => {
                    let event_target = Weak::clone(&weak);
                    let on_event: OnEvent = Arc::new(move |event| {
                        if let Some(shared) = event_target.upgrade() {
                            shared.links.on_event(&shared, Some(link), event);
                        }
                    });
                    if run_tcp_connection(stream, address, Side::Dialled, &settings, &on_event)
                        .await
                    {
                        return;
                    }
                }
                Err(error) => tracing::debug!(%error, ?addresses, "cannot connect to a replica"),
            }

            if let Some(shared) = weak.upgrade() {
                shared.push(Input::Closed(link));
            }
        });
    }

    /// Counts bytes that were sent to a replica on a connection that the core does not manage.
    pub(super) fn count_sent(&self, peer: InstanceId, bytes: u64) {
        let mut table = self.table.lock();
        let sent = table.sent_bytes.entry(peer).or_default();
        *sent = sent.saturating_add(bytes);
    }

    /// Returns the bytes sent to a replica since the last call, over all connections and with
    /// message heads.
    pub(super) fn take_sent_bytes(&self, peer: InstanceId) -> u64 {
        self.table.lock().sent_bytes.remove(&peer).unwrap_or(0)
    }

    /// Resets the counters at the start of a new epoch.
    pub(super) fn forget_sent_bytes(&self) {
        self.table.lock().sent_bytes.clear();
    }

    /// Forgets a connection, once the core knows that it has closed.
    pub(super) fn forget(&self, link: LinkId) {
        self.table.lock().peers.remove(&link);
    }

    pub(super) fn hangup(&self, link: LinkId) {
        let mut table = self.table.lock();
        if let Some(id) = table.by_link.remove(&link)
            && let Some(gone) = table.connections.remove(&id)
        {
            table.on_link_closed(link, &gone);
            gone.outbox.close();
        }
        table.peers.remove(&link);
    }

    pub(super) fn send(
        &self,
        link: LinkId,
        envelope: &Envelope,
        message: &Message,
        body: Vec<Bytes>,
    ) {
        let head = match encode_frame(envelope, message) {
            Ok(head) => head,
            Err(error) => {
                tracing::error!(%error, "a message is too large for a frame; closing the \
                                         connection");
                self.hangup(link);
                return;
            }
        };

        let mut table = self.table.lock();
        let bytes = body.iter().map(Bytes::len).fold(head.len(), usize::saturating_add);
        if let Some(peer) = table.peers.get(&link).copied() {
            let sent = table.sent_bytes.entry(peer).or_default();
            *sent = sent.saturating_add(bytes as u64);
        }

        let outbox = table.entry_of(link).map(|entry| entry.outbox.clone());
        drop(table);

        let Some(outbox) = outbox else { return };
        if matches!(message, Message::Welcome { .. }) {
            outbox.open(FrameLimits::open(Capabilities::CURRENT.max_block_bytes));
            // A keepalive has no field that could exceed a limit, so it is always encoded.
            if let Ok(keepalive) = encode_frame(envelope, &Message::Keepalive) {
                outbox.set_progress_keepalive(keepalive);
            }
        }

        if outbox.try_send(head, body).is_err() {
            tracing::warn!(
                ?link,
                "the send queue is full because the peer does not read; closing the connection"
            );
            outbox.close();
        }
    }

    /// Handles an event of a connection. `dialled` is its id if the core dialled it.
    fn on_event(&self, shared: &Arc<Shared>, dialled: Option<LinkId>, event: PeerEvent) {
        match event {
            PeerEvent::Connected { outbox, remote, .. } => {
                let id = outbox.id();
                let kind = dialled.map_or(Kind::Unidentified, Kind::Replication);
                let mut table = self.table.lock();
                table
                    .connections
                    .insert(id, ConnectionEntry { outbox, kind, remote, is_welcomed: false });
                if let Some(link) = dialled {
                    table.by_link.insert(link, id);
                }
                drop(table);

                if let Some(link) = dialled {
                    shared.push(Input::Connected(link));
                }
            }
            PeerEvent::Frame { id, frame, permit } => self.on_frame(shared, id, frame, permit),
            PeerEvent::Closed { id, error } => {
                if let Some(error) = error {
                    tracing::debug!(%error, "a connection closed");
                }

                let mut table = self.table.lock();
                let closed = table.connections.remove(&id);
                if let Some(entry) = &closed
                    && let Kind::Replication(link) = entry.kind
                {
                    table.by_link.remove(&link);
                    table.on_link_closed(link, entry);
                }
                drop(table);

                match closed.map(|closed| closed.kind) {
                    Some(Kind::Replication(link)) => shared.push(Input::Closed(link)),
                    Some(Kind::Connection(_)) => {
                        if let ClientService::Connections(handler) = self.service() {
                            handler.closed(id);
                        }
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }

    /// Dispatches a message by the kind of its connection. The permit is released on return, unless
    /// a connection handler or the inbox of the core keeps it.
    fn on_frame(
        &self,
        shared: &Arc<Shared>,
        id: ConnectionId,
        frame: Frame,
        permit: ReceivePermit,
    ) {
        let Frame { envelope, message, body } = frame;
        let mut table = self.table.lock();
        let Some(entry) = table.connections.get_mut(&id) else { return };

        match &entry.kind {
            Kind::Client(client) => {
                let client = client.clone();
                drop(table);
                self.on_request(&client, message);
            }
            Kind::Connection(connection) => {
                // The message may wait in a queue. It occupies its share of the receive window
                // until the handler drops this handle.
                let connection = connection.with_permit(permit);
                drop(table);
                if let ClientService::Connections(handler) = self.service() {
                    handler.message(&connection, envelope, message);
                }
            }
            Kind::Replication(link) => {
                let link = *link;
                if matches!(message, Message::Welcome { .. }) {
                    entry.is_welcomed = true;
                    entry.outbox.open(FrameLimits::open(Capabilities::CURRENT.max_block_bytes));
                }
                drop(table);
                shared.push_frame(Input::Frame { link, envelope, message, body }, permit);
            }
            Kind::Unidentified => {
                let is_primary = matches!(&message, Message::Hello { role: Role::Primary, .. });
                if !is_primary && let ClientService::Connections(handler) = self.service() {
                    let connection = ConnectionHandle::new(entry.outbox.clone());
                    entry.kind = Kind::Connection(connection.clone());
                    drop(table);
                    handler.message(&connection, envelope, message);
                    return;
                }

                if let Message::Hello { role: Role::Client | Role::Operator, .. } = &message {
                    if let Some(client) = self.welcome_client(&entry.outbox, &envelope, &message) {
                        entry.kind = Kind::Client(client);
                    }
                    return;
                }

                // Incoming connections get even numbers.
                let link = LinkId(id.0.wrapping_mul(2));
                entry.kind = Kind::Replication(link);
                table.by_link.insert(link, id);
                drop(table);
                shared.push_frame(Input::Frame { link, envelope, message, body }, permit);
            }
        }
    }

    /// Answers the `Hello` of a client. Returns `None` if the client is refused.
    fn welcome_client(
        &self,
        outbox: &Outbox,
        envelope: &Envelope,
        hello: &Message,
    ) -> Option<ClientHandle> {
        let local = self.identity.into();
        if matches!(*self.service.read(), ClientService::Requests(_)) {
            return ClientHandle::welcome(&local, outbox, envelope, hello);
        }

        let connection = ConnectionHandle::new(outbox.clone());
        let text = "this replica serves no clients".to_owned();
        connection.refuse(&local, envelope, RefusalReason::NotReady, text);
        None
    }

    fn on_request(&self, client: &ClientHandle, message: Message) {
        match message {
            Message::Request { op, service, body } => {
                if let ClientService::Requests(services) = self.service() {
                    services.dispatch(client, op, service, body);
                }
            }
            Message::Keepalive => {}
            _ => client.hang_up(),
        }
    }
}

/// Steps the core whenever a deadline passes, and at least once per tick.
async fn run_timer(started: oneshot::Receiver<Weak<Shared>>) {
    let Ok(weak) = started.await else { return };
    let mut seen = 0;
    while let Some(shared) = weak.upgrade() {
        shared.count_tick(&mut seen);
        let wait = shared.next_deadline().unwrap_or(shared.tick_interval).min(shared.tick_interval);
        let timer = Arc::clone(&shared.timer);

        // The timer must not keep the replica alive.
        drop(shared);
        tokio::select! {
            () = tokio::time::sleep(wait) => {
                if let Some(shared) = weak.upgrade() {
                    shared.push(Input::Tick);
                    shared.applier.wake(Urgency::Background);
                }
            }
            () = timer.notified() => {}
        }
    }
}

/// Handler for all connections that do not come from a primary.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum ClientService {
    /// There is none: such connections are refused.
    #[default]
    Disabled,
    /// The replica performs the handshake and passes on requests of clients and operators.
    #[doc(hidden)]
    Requests(Arc<Services>),
    /// The handler receives whole connections.
    #[doc(hidden)]
    Connections(Arc<dyn ConnectionHandler>),
}

#[doc(hidden)]
impl From<Option<Services>> for ClientService {
    fn from(services: Option<Services>) -> Self {
        services.map_or(Self::Disabled, |services| Self::Requests(Arc::new(services)))
    }
}

/// Returns why a listener cannot be bound, for a message that names the operation itself.
fn bind_failure(error: outrigger_net::Error) -> io::Error {
    match error {
        outrigger_net::Error::Io { cause, .. } => cause,
        error => io::Error::other(error),
    }
}
