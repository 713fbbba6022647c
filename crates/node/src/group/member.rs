//! A node without its state machine: its replica, its vote, and its view of the group.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_archive::Archiver;
use outrigger_cluster::dual_slot_file::FileSlots;
use outrigger_cluster::voters::membership::{self, MemberStep, NodeIdentity};
use outrigger_cluster::voters::{
    Acceptor, QuorumOptions, RegisterValue, VoterFile, VoterId, VoterRequest,
};
use outrigger_cluster::{CodecError, Denial};
use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::control::Identity;
use outrigger_replica::core::Role;
use outrigger_replica::rules::Rules;
use outrigger_replica::runtime::{
    ClientService, ConfigStore, Replica, ReplicaOptions, RequestHandler, Status,
};
use outrigger_replica::store::{StateStore, StoreError};
use outrigger_wal::format::DEFAULT_SEGMENT_BYTES;
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::config::NodeConfig;
use super::formation::{FormationStep, known_elsewhere, next_step};
use super::protocol::{
    Description, MemberChange, NodeRequest, NodeResponse, SHARD, VoteState, ask,
};
use super::replacement::Replacement;
use super::requests::NodeRequests;
use super::{NodeRole, NodeStatus};
use crate::backup_service::{BackupThread, RequestDispatcher};
use crate::data_dir;
use crate::error::Error;
use crate::identity::{self, ProcessKind};
use crate::process::{close_replica, replica_error};
use crate::repair_worker::RepairWorker;
use crate::voter_client::{OwnVoter, PrimarySilence, VoterClient, VoterEvent};
use crate::voter_host::VoterHost;

/// Interval at which the replica's view of its primary is reported to the voters' client.
const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which a primary shows the voters that it is alive.
const ALIVE_MILLIS: u64 = 100;
/// Pause between two steps of the formation.
const FORMATION_INTERVAL: Duration = Duration::from_millis(50);
/// Pause before a node that is no member asks again to be accepted.
const REJOIN_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit of one question about a node.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Rate at which old log is checked, in bytes per second.
const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;

/// The vote of this node; `None` until it is created.
pub(super) type SharedVote = Arc<Mutex<Option<VoterHost>>>;

pub(super) struct Member {
    pub(super) config: Arc<NodeConfig>,
    position: usize,
    pub(super) replica: Replica,
    voters: Arc<VoterClient>,
    vote: SharedVote,
    pub(super) status: watch::Sender<NodeStatus>,
    /// The latest value that the voters have recorded, as far as this node knows.
    value: Arc<watch::Sender<Option<RegisterValue>>>,
    /// A primary, and the address at which it serves clients.
    client_address: Mutex<Option<(Option<String>, Option<String>)>>,
    /// Whether the voters have recorded this node.
    is_member: AtomicBool,
    /// Whether they have recorded others only.
    is_outsider: AtomicBool,
    /// How the replica has to be replaced, if it has to be.
    pub(super) replacement: watch::Sender<Option<Replacement>>,
    /// These threads end when this is dropped.
    threads: Mutex<Option<(RepairWorker, BackupThread)>>,
    pub(super) archiver: Mutex<Option<Arc<Archiver>>>,
}

impl Member {
    /// Opens the replica and the vote, and creates the replica first if the directory is empty.
    /// `open_store` is called after the directory is locked. The tasks run on `tasks`.
    pub(super) fn open<T: StateStore + 'static>(
        config: Arc<NodeConfig>,
        status: watch::Sender<NodeStatus>,
        tasks: &Handle,
        requests: Arc<NodeRequests>,
        open_store: impl Fn(&Path) -> Result<T, StoreError>,
    ) -> Result<(Arc<Self>, Arc<T>), Error> {
        let position = config.position()?;
        let listen = config.listen.clone().unwrap_or_else(|| config.address.clone());
        let tls = config.tls.as_ref();
        identity::check_exposure(std::slice::from_ref(&listen), tls, config.plaintext)?;
        let dir = &config.data_dir;
        let failed = |error| replica_error(dir, error);
        let archive = super::archive::open(&config)?;
        data_dir::create_dir(dir)?;
        if !dir.join("control-0").exists() {
            // A vote without a replica still belongs to its group.
            let group = open_vote(dir)?.map(|vote| vote.acceptor().cluster());
            let identity = new_identity(group.unwrap_or_else(|| config.first_cluster()))?;
            let open = |dir: &Path| Ok(Arc::new(open_store(dir)?) as Arc<dyn StateStore>);
            if group.is_some() || !super::archive::restore(&config, identity, &open)? {
                Replica::init(dir, identity).map_err(failed)?;
            }
        }
        let lock = crate::process::lock_replica(dir)?;
        let identity = Replica::read_identity(dir).map_err(failed)?;
        identity::init(config.tls.as_deref(), ProcessKind::Instance(identity.instance))?;
        let folder = dir.join("store");
        let store =
            Arc::new(open_store(&folder).map_err(|error| Error::Store { dir: folder, error })?);
        let vote = Arc::new(Mutex::new(open_vote(dir)?));
        requests.set_vote(&vote);
        let value = Arc::new(watch::Sender::new(None));
        let voters = voter_client(&config, identity, Arc::clone(&value))?;
        let dispatcher = RequestDispatcher::new(requests);
        let mut options = ReplicaOptions::new(dir, listen);
        options.core.replica_stall_millis = crate::process::UNWATCHED_STALL_MILLIS;
        // A primary that has just taken over must not wait long for the one that it replaces.
        options.core.startup_grace_millis = options.core.replica_grace_millis;
        options.core.retain_bytes = config.retain_bytes;
        options.core.slots = config.slots;
        options.core.log.compress = config.compress;
        options.net.tcp = config.tcp;
        options.is_archived = archive.is_some();
        options.net.tls = identity::process_tls();
        let replica = Replica::open_locked(
            lock,
            options,
            Arc::clone(&store) as Arc<dyn StateStore>,
            Arc::clone(&voters) as Arc<_>,
            ClientService::Requests(Arc::clone(&dispatcher) as Arc<dyn RequestHandler>),
        )
        .map_err(failed)?;
        let repairs = RepairWorker::start(&replica, SCRUB_BYTES_PER_SECOND)?;
        let backups = Arc::clone(&store) as Arc<dyn StateStore>;
        let backups = dispatcher.start_backups(&replica, backups, repairs.queue(), 0)?;
        let archived = Arc::clone(&store) as Arc<dyn StateStore>;
        let archiver =
            archive.map(|(archive, options)| Archiver::start(&replica, archived, archive, options));
        let member = Arc::new(Self {
            config,
            position,
            replica,
            voters,
            vote,
            status,
            value,
            client_address: Mutex::default(),
            is_member: AtomicBool::new(false),
            is_outsider: AtomicBool::new(false),
            replacement: watch::Sender::new(None),
            threads: Mutex::new(Some((repairs, backups))),
            archiver: Mutex::new(archiver.transpose()?.map(Arc::new)),
        });
        tasks.spawn(form_group(Arc::downgrade(&member)));
        tasks.spawn(watch_replica(Arc::downgrade(&member)));
        Ok((member, store))
    }

    /// Describes this node to the others.
    pub(super) fn describe(&self) -> Description {
        let vote = self.vote.lock().as_ref().map(|host| {
            let acceptor = host.acceptor();
            VoteState {
                id: acceptor.id().0,
                has_started: acceptor.promised().number > 0,
                accepted: acceptor.accepted().encode().unwrap_or_default().to_vec(),
            }
        });
        Description {
            address: self.config.address.clone(),
            instance: self.replica.instance().0,
            cluster: self.cluster().0,
            is_empty: self.replica.status().end == Lsn::ZERO,
            vote,
            primary: self.primary_addresses().unwrap_or_default(),
            client_address: self.config.client_address.clone(),
        }
    }

    fn cluster(&self) -> ClusterId {
        self.replica.identity().cluster
    }

    /// Returns the addresses of the recorded primary.
    pub(super) fn primary_addresses(&self) -> Option<Vec<String>> {
        let config = self.replica.status().config?;
        config.replica(config.primary).map(|replica| replica.addresses.clone())
    }

    pub(super) async fn ask_to_describe(&self, peer: &str) -> Option<Description> {
        if peer == self.config.address {
            return Some(self.describe());
        }
        match timeout(DESCRIBE_TIMEOUT, ask(vec![peer.to_owned()], &NodeRequest::Describe)).await {
            Ok(Ok(NodeResponse::Description(description))) => Some(description),
            _ => None,
        }
    }

    /// Returns the addresses of all nodes of the group, as far as the vote of this node knows them.
    pub(super) fn members(&self) -> Vec<String> {
        let vote = self.vote.lock();
        let voters = vote.iter().flat_map(|host| host.acceptor().accepted().voters.iter());
        voters.filter_map(|(_, addresses)| addresses.first().cloned()).collect()
    }

    /// Asks the voters for the recorded configuration, which then reaches the replica.
    pub(super) fn read_config(&self) {
        ConfigStore::read(&*self.voters);
    }

    /// Makes this node the primary, although no majority answers.
    pub(super) async fn force_primary(&self) -> Result<String, Denial> {
        self.voters.activate(true).await
    }

    /// Returns whether this node holds the data, as far as it knows.
    pub(super) fn holds_data(&self) -> bool {
        let status = self.replica.status();
        let has_place = |config: &ShardConfig| config.replica(self.replica.instance()).is_some();
        // A replica that was just accepted may serve or follow before the voters tell this node.
        status.serving_epoch.is_some()
            || status.primary_heard_micros.is_some()
            || (!self.is_outsider.load(Ordering::Relaxed)
                && status.config.as_ref().is_some_and(|config| has_place(config)))
    }

    /// Looks for the primary until a node knows it.
    pub(super) async fn find_primary(&self) -> Vec<String> {
        loop {
            for peer in self.config.peers.iter().filter(|peer| **peer != self.config.address) {
                let node = self.ask_to_describe(peer).await;
                if let Some(node) = node.filter(|node| !node.primary.is_empty()) {
                    return node.primary;
                }
            }
            tokio::time::sleep(FORMATION_INTERVAL).await;
        }
    }

    /// Changes the members of the group, if this node is the primary.
    pub(super) async fn change_members(&self, change: &MemberChange) -> NodeResponse {
        let deadline = Instant::now() + self.config.write_timeout();
        let mut is_proposed = false;
        loop {
            let value = self.value.borrow().clone();
            let (Some(value), Some(_)) = (value, self.replica.status().serving_epoch) else {
                return NodeResponse::NotWritten("this node is not the primary".to_owned());
            };
            let reason = match self.member_step(&value, change).await {
                MemberStep::Done => return NodeResponse::Changed,
                MemberStep::Refuse(reason) => return NodeResponse::Refused(reason.to_owned()),
                MemberStep::Wait(reason) => reason,
                MemberStep::Voters(change) => {
                    is_proposed = true;
                    self.voters.change_voters(change);
                    "the voters have not recorded it yet"
                }
                MemberStep::Replicas(new) => {
                    is_proposed = true;
                    self.voters.swap_as_operator(value.config.version, new);
                    "the voters have not recorded it yet"
                }
            };
            if Instant::now() >= deadline {
                let reason = reason.to_owned();
                return if is_proposed {
                    NodeResponse::InDoubt(reason)
                } else {
                    NodeResponse::Refused(reason)
                };
            }
            tokio::time::sleep(FORMATION_INTERVAL).await;
        }
    }

    async fn member_step(&self, value: &RegisterValue, change: &MemberChange) -> MemberStep {
        let (address, added) = match change {
            MemberChange::Remove { address } => {
                return match self.ask_to_describe(address).await {
                    Some(_) => MemberStep::Refuse("the node runs; shut it down first"),
                    None => membership::remove(value, address),
                };
            }
            MemberChange::Rejoin { address } => (address, None),
            MemberChange::Add { address, holds_data } => (address, Some(*holds_data)),
        };
        let node = self.ask_to_describe(address).await;
        let Some(node) = node.filter(|node| node.cluster == self.cluster().0) else {
            return MemberStep::Wait(
                "the node does not answer, or belongs to another group; start it with an empty \
                 directory, and with this group among its peers",
            );
        };
        let Some(vote) = node.vote else { return MemberStep::Wait("the node is starting") };
        let node = NodeIdentity {
            address: node.address,
            instance: InstanceId(node.instance),
            voter: VoterId(vote.id),
        };
        // A node that has moved must not run at its old address, too.
        let old = value.voters.addresses(node.voter).and_then(<[String]>::first);
        if let Some(old) = old.filter(|old| **old != node.address)
            && let Some(other) = self.ask_to_describe(old).await
            && InstanceId(other.instance) == node.instance
        {
            return MemberStep::Refuse("a node with the same files runs at another address");
        }
        membership::admit(value, &node, added)
    }

    /// Asks the primary to accept this node, which was a member before.
    async fn rejoin(&self, nodes: &[Option<Description>]) {
        let change = MemberChange::Rejoin { address: self.config.address.clone() };
        if self.replica.status().serving_epoch.is_some() {
            let changed = self.change_members(&change).await;
            return tracing::debug!(?changed, "recorded the new address of this primary");
        }
        let primary = nodes.iter().flatten().map(|node| &node.primary).find(|at| !at.is_empty());
        let Some(primary) = primary.filter(|primary| !primary.contains(&self.config.address))
        else {
            return;
        };
        let change = NodeRequest::Change(change);
        match timeout(self.config.write_timeout(), ask(primary.clone(), &change)).await {
            Ok(Ok(NodeResponse::Refused(reason))) => {
                tracing::info!(%reason, "this node waits to be added to its group");
            }
            Ok(Ok(NodeResponse::Changed)) => tracing::info!("the group has accepted this node"),
            answer => tracing::debug!(?answer, "the primary did not accept this node yet"),
        }
    }

    /// Creates the vote of this node, unless it has one.
    pub(super) fn create_vote(&self, acceptor: Acceptor) -> Result<(), Error> {
        let mut vote = self.vote.lock();
        if self.is_closed() {
            return Ok(());
        }
        let dir = &self.config.data_dir;
        let failed = |error| Error::Catalog { dir: dir.clone(), error };
        let slots = Box::new(FileSlots::new(dir, "voter"));
        let file = VoterFile::create(slots, acceptor, Rules::all()).map_err(failed)?;
        *vote = Some(VoterHost::new(file));
        Ok(())
    }

    /// Takes a step of the formation. Returns whether it is complete.
    async fn form(&self) -> Result<bool, Error> {
        let mut nodes = Vec::new();
        for peer in &self.config.peers {
            nodes.push(self.ask_to_describe(peer).await);
        }
        if self.is_closed() {
            return Ok(true);
        }
        let config = &self.config;
        let elsewhere = match known_elsewhere(&config.address, &nodes) {
            Some(address) => self.ask_to_describe(&address).await,
            None => None,
        };
        let group = (config.peers.as_slice(), config.replicas);
        match next_step(self.position, group, &nodes, elsewhere.as_ref()) {
            FormationStep::Wait => {}
            FormationStep::CreateVote { voter, first } => {
                self.create_vote(self.acceptor(Acceptor::create(self.cluster(), voter, first))?)?;
            }
            FormationStep::JoinVote { accepted } => {
                let voter = VoterId(u64::try_from(data_dir::random()? >> 64).unwrap_or_default());
                self.create_vote(self.acceptor(Acceptor::join(
                    self.cluster(),
                    voter,
                    accepted,
                ))?)?;
            }
            FormationStep::Enter { cluster } => {
                self.replacement.send_replace(Some(Replacement::Enter(cluster)));
                return Ok(true);
            }
            FormationStep::Refuse(cause) => {
                let advice = "the node takes no part in the group until then";
                return Err(Error::Path {
                    path: config.data_dir.clone(),
                    cause: cause.to_owned(),
                    advice,
                });
            }
            FormationStep::Begin { voters, is_member } => {
                // Somebody may run with the same files at the address that the group knows.
                let known = known_elsewhere(&config.address, &nodes);
                let may_begin = known.is_none() || known == config.previous_address;
                // Repeated, because more nodes may answer by now.
                if may_begin {
                    let id = self.vote.lock().as_ref().map(|host| host.acceptor().id());
                    let own = id.map(|id| OwnVoter { id, host: Arc::clone(&self.vote) });
                    let votes = nodes.iter().flatten();
                    let places = votes.filter_map(|node| {
                        node.vote.as_ref().map(|vote| (VoterId(vote.id), node.address.clone()))
                    });
                    self.voters.begin(voters, own, places.collect());
                }
                // Alone, a node may know an old list only.
                if is_member && nodes.iter().flatten().count() > nodes.len() / 2 {
                    self.is_outsider.store(false, Ordering::Relaxed);
                    self.is_member.store(true, Ordering::Relaxed);
                    return Ok(true);
                }
                self.is_outsider.store(!is_member, Ordering::Relaxed);
                if !is_member {
                    self.rejoin(&nodes).await;
                }
                tokio::time::sleep(REJOIN_INTERVAL).await;
            }
        }
        Ok(false)
    }

    fn acceptor(&self, created: Result<Acceptor, CodecError>) -> Result<Acceptor, Error> {
        created.map_err(|cause| Error::Catalog {
            dir: self.config.data_dir.clone(),
            error: outrigger_cluster::Error::Malformed { place: "vote".to_owned(), cause },
        })
    }

    #[cfg(test)]
    pub(super) fn acceptor_for_tests(&self) -> Acceptor {
        self.vote.lock().as_ref().unwrap().acceptor().clone()
    }

    fn client_address_of(&self, primary: &Option<String>) -> Option<String> {
        let known = self.client_address.lock();
        known.as_ref().filter(|(of, _)| of == primary).and_then(|(_, address)| address.clone())
    }

    fn is_closed(&self) -> bool {
        self.threads.lock().is_none()
    }

    fn fail(&self, text: String) {
        tracing::error!(
            %text,
            "the node cannot take part in its group; remove the cause, and start it again"
        );
        self.status.send_modify(|status| status.failed = Some(text));
    }

    /// Closes the replica: what is pending becomes durable, and the state is saved.
    pub(super) fn close(&self) -> Result<(), Error> {
        // ORDER: taken before the vote, so that the formation does not create a second one.
        let Some(threads) = self.threads.lock().take() else { return Ok(()) };
        // ORDER: the voters see at once that this node has gone. Another one takes over while the
        // state is saved. The vote is closed while the directory is locked.
        self.voters.stop();
        drop(self.vote.lock().take());
        // ORDER: the threads that still read the log end before the log is closed.
        let archiver = self.archiver.lock().take();
        drop((threads, archiver));
        close_replica(&self.config.data_dir, &self.replica)
    }
}

fn open_vote(dir: &Path) -> Result<Option<VoterHost>, Error> {
    match VoterFile::open(Box::new(FileSlots::new(dir, "voter")), Rules::all()) {
        Ok(file) => Ok(Some(VoterHost::new(file))),
        Err(outrigger_cluster::Error::VoterLost { .. }) => Ok(None),
        Err(error) => {
            Err(Error::slots(dir, error, "move the directory away; the node joins again"))
        }
    }
}

/// Creates an empty replica of a group.
pub(super) fn create_replica(dir: &Path, cluster: ClusterId) -> Result<(), Error> {
    Replica::init(dir, new_identity(cluster)?).map_err(|error| replica_error(dir, error))
}

fn new_identity(cluster: ClusterId) -> Result<Identity, Error> {
    Ok(Identity {
        cluster,
        shard: SHARD,
        instance: InstanceId(data_dir::random()?),
        log: LogId(cluster.0),
        segment_bytes: DEFAULT_SEGMENT_BYTES,
    })
}

fn voter_client(
    config: &NodeConfig,
    identity: Identity,
    value: Arc<watch::Sender<Option<RegisterValue>>>,
) -> Result<Arc<VoterClient>, Error> {
    let options = QuorumOptions {
        watch_millis: ALIVE_MILLIS,
        takeover_millis: Some(config.takeover_millis),
        ..QuorumOptions::default()
    };
    let on_event = Box::new(move |event| match event {
        VoterEvent::Recorded(recorded) => drop(value.send_replace(Some(recorded))),
        VoterEvent::Deposed(_) => tracing::info!("another node has become the primary"),
        VoterEvent::NotAReplica(_) => tracing::debug!("this node votes, and holds no data"),
    });
    Ok(VoterClient::start(identity, (options, data_dir::random()?), on_event))
}

/// Takes the steps of the formation until this node is a member of its group.
async fn form_group(weak: Weak<Member>) {
    loop {
        let Some(member) = weak.upgrade() else { return };
        match member.form().await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                member.fail(error.to_string());
                // It must neither vote nor serve, so that a restart finds nothing new in its files.
                let closed = tokio::task::spawn_blocking(move || member.close()).await;
                return tracing::info!(?closed, "closed the node");
            }
        }
        drop(member);
        tokio::time::sleep(FORMATION_INTERVAL).await;
    }
}

/// Asks a new primary at which address it serves clients.
async fn learn_client_address(member: Arc<Member>, primary: Option<String>) {
    let Some(address) = &primary else { return };
    while member.status.borrow().primary == primary && !member.is_closed() {
        if let Some(node) = member.ask_to_describe(address).await {
            *member.client_address.lock() = Some((primary, node.client_address));
            return;
        }
        tokio::time::sleep(FORMATION_INTERVAL).await;
    }
}

/// Reports the silence of the primary to the voters' client, and the replica's state to the
/// embedder.
async fn watch_replica(weak: Weak<Member>) {
    let mut silence = PrimarySilence::default();
    let mut asked = None;
    loop {
        let Some(member) = weak.upgrade() else { return };
        let status = member.replica.status();
        let me = member.replica.instance();
        member.voters.report_primary_silence(silence.measure(&status, me));
        if status.failed.is_some() {
            // Without this, the voters would still hear a primary that does not serve.
            member.voters.stop();
        }
        // While it is in sync, it may be the only one that can take over.
        let is_in_sync = status.config.as_ref().is_some_and(|config| config.is_in_sync(me));
        if status.needs_base_backup.is_some() && !is_in_sync {
            member.replacement.send_replace(Some(Replacement::Rebuild));
        }
        let mut new = NodeStatus::new(&status, me, member.is_member.load(Ordering::Relaxed));
        new.primary_client_address = member.client_address_of(&new.primary);
        let primary = new.primary.clone();
        member.status.send_if_modified(|shown| {
            let failed = shown.failed.take().or_else(|| new.failed.clone());
            let new = NodeStatus { failed, ..new };
            let is_changed = *shown != new;
            *shown = new;
            is_changed
        });
        if primary != asked {
            asked.clone_from(&primary);
            tokio::spawn(learn_client_address(Arc::clone(&member), primary));
        }
        drop((status, member));
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

impl NodeStatus {
    fn new(status: &Status, me: InstanceId, is_member: bool) -> Self {
        let config = status.config.as_ref();
        let role = match status.role {
            Role::Primary if status.serving_epoch.is_some() => NodeRole::Primary,
            Role::Mirror => NodeRole::Mirror,
            Role::Waiting
                if is_member && config.is_some_and(|config| config.replica(me).is_none()) =>
            {
                NodeRole::Witness
            }
            _ => NodeRole::Starting,
        };
        let primary = config.and_then(|config| config.replica(config.primary));
        Self {
            role,
            primary: primary.and_then(|replica| replica.addresses.first().cloned()),
            primary_client_address: None,
            epoch: config.map_or(0, |config| config.epoch.number),
            in_sync: config.map_or(0, |config| config.in_sync_set().count()),
            disk_full: status.disk_full.clone(),
            failed: status.failed.clone(),
        }
    }
}

/// Answers a candidate, and notices when the primary's connection ends.
pub(super) fn vote(shared: &SharedVote, request: &VoterRequest) -> Option<(bytes::Bytes, bool)> {
    let mut shared = shared.lock();
    let host = shared.as_mut()?;
    match host.handle(request) {
        Ok(reply) => {
            let is_primary = request.from == host.acceptor().accepted().config.primary;
            reply.encode().ok().map(|body| (body, is_primary))
        }
        Err(error) => {
            tracing::error!(%error, "this node's vote failed, and it no longer votes; restart it");
            None
        }
    }
}
