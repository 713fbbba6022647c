//! The open replica of a node, with the tasks that connect it to its group.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_net::{ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::voters::{
    MemberStep, NodeIdentity, QuorumOptions, RegisterValue, VoterId, VoterList, admit_member,
    release_member, remove_member,
};
use outrigger_replica::{
    BaseBackupNeed, ConfigStore, Denial, HostFault, Identity, Replica, Role, StateStore, Status,
};
use outrigger_wal::InstanceId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::formation::{Findings, FormationStep, Membership, is_rolled_back_founder, next_step};
use super::local_node::LocalNode;
use super::protocol::{
    DESCRIBE_TIMEOUT, Description, MemberChange, NodeRequest, NodeResponse, Survey, ask,
    ask_to_describe, describe,
};
use super::requests::NodeRequests;
use super::{NodeRole, blocking_task, directory, switchover};
use crate::data_dir;
use crate::error::Error;
use crate::host::{LockedReplica, ReplicaHost, ReplicaParts};
use crate::voter_client::{OwnVoter, PrimarySilence, VoterClient, VoterEvent};

/// Every mirror asks the voters for the configuration once a second, so a primary that nobody has
/// asked for this long cannot be reached.
const UNASKED_LIMIT: Duration = Duration::from_millis(1_300);
/// Interval at which a primary shows the voters that it is alive.
const ALIVE_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before a question to another node is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Member {
    pub(super) local: Arc<LocalNode>,
    pub(super) host: ReplicaHost,
    store: Weak<dyn StateStore>,
    voters: Arc<VoterClient>,
    /// The latest value that the voters have recorded, as far as this node knows.
    value: Arc<watch::Sender<Option<RegisterValue>>>,
    /// A newer one that the vote of this node has accepted.
    accepted: Mutex<Option<Arc<ShardConfig>>>,
    /// Why the voters keep this replica from taking over, until it has a primary again.
    rollback: Arc<Mutex<Option<String>>>,
    /// A primary, and the address at which it serves clients.
    client_address: Mutex<Option<(Option<String>, Option<String>)>>,
    /// What the voters have recorded of this node; `None` until it has begun to ask them.
    membership: Mutex<Option<Membership>>,
    /// The addresses of the nodes that are being added.
    invited: Mutex<Vec<String>>,
    pub(super) rebuild: watch::Sender<Option<RebuildDemand>>,
    /// Says that the status of the replica has changed, or is about to.
    pub(super) changed: Arc<Notify>,
    is_removed: AtomicBool,
    is_closed: AtomicBool,
}

/// Says that the replica cannot follow the recorded primary.
#[derive(Clone, Debug)]
pub(super) struct RebuildDemand {
    pub(super) need: BaseBackupNeed,
    pub(super) primary: ReplicaInfo,
}

impl Member {
    /// Opens the replica, whose tasks begin with [`Member::start`].
    pub(super) fn open(
        local: Arc<LocalNode>,
        locked: LockedReplica,
        store: Arc<dyn StateStore>,
        requests: Arc<NodeRequests>,
    ) -> Result<Arc<Self>, Error> {
        let config = &local.config;
        let value = Arc::new(watch::Sender::new(None));
        let rollback = Arc::default();
        let voters =
            voter_client(&local, locked.identity(), Arc::clone(&value), Arc::clone(&rollback))?;
        let listen = [config.listen_address().to_owned()];
        let mut options = locked.options(&listen, local.tls(), config.tcp);
        // No coordinator watches the disks of the mirrors, so their primary judges by progress.
        options.core.replica_stall_timeout = config.settings.disk_probe_timeout;
        // A primary that has just taken over must not wait long for the one that it replaces.
        options.core.startup_grace = options.core.replica_grace;
        // Nobody counts the ticks of a node, and each one wakes it.
        options.tick = Duration::from_millis(500);
        options.core.log.spare_segments = config.spare_segments();
        options.metrics = super::metrics::of_replica(locked.identity().cluster);
        options.core.step_down_after = Some(config.takeover);
        options.core.max_apply_lag_bytes = config.max_apply_lag_bytes;
        let parts = ReplicaParts {
            options,
            store: Arc::clone(&store),
            config_store: Arc::clone(&voters) as _,
            services: requests.services(),
            connections: None,
        };
        let host = super::archive::open_host(config, locked, parts)?;
        let changed = Arc::new(Notify::new());
        let on_event = Arc::clone(&changed);
        host.replica().on_event(move |_| {
            on_event.notify_one();
            true
        });
        let member = Arc::new(Self {
            local,
            host,
            store: Arc::downgrade(&store),
            voters,
            value,
            accepted: Mutex::default(),
            rollback,
            client_address: Mutex::default(),
            membership: Mutex::default(),
            invited: Mutex::default(),
            rebuild: watch::Sender::new(None),
            changed,
            is_removed: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        });
        member.local.set_member(Arc::downgrade(&member));
        Ok(member)
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Handle) {
        tasks.spawn(form_group(Arc::downgrade(self)));
        tasks.spawn(watch_replica(Arc::downgrade(self)));
    }

    pub(super) const fn replica(&self) -> &Replica {
        self.host.replica()
    }

    pub(super) fn is_serving(&self) -> bool {
        self.replica().status().serving_epoch.is_some()
    }

    /// Returns whether this node is the primary, even if it cannot commit yet. It has to change the
    /// members then too, because its first commit may need a new one.
    pub(super) fn is_primary(&self) -> bool {
        self.replica().status().role == Role::Primary
    }

    pub(super) fn recorded(&self) -> Option<RegisterValue> {
        self.value.borrow().clone()
    }

    /// Returns the configuration of the replica, or that of a later epoch. A replica whose disk
    /// hangs accepts none, and a node that reaches no majority cannot tell what is recorded. Both
    /// still have to find the primary.
    pub(super) fn config(&self, status: &Status) -> Option<Arc<ShardConfig>> {
        let (accepted, value) = (self.accepted.lock().clone(), self.value.borrow());
        let Some(own) = &status.config else {
            return accepted.filter(|it| it.epoch == status.epoch && status.role == Role::Mirror);
        };
        let later = value.as_ref().filter(|value| value.config.epoch.number > own.epoch.number);
        let known = later.map_or_else(|| Arc::clone(own), |value| Arc::new(value.config.clone()));
        Some(accepted.filter(|it| it.epoch.number > known.epoch.number).unwrap_or(known))
    }

    /// Takes note of what the vote of this node holds. A newer configuration is probably recorded
    /// by now, and the replica would otherwise ask only once a second.
    pub(super) fn on_accepted(&self, config: &ShardConfig) {
        if self.value.borrow().as_ref().is_none_or(|it| it.config.version < config.version) {
            let before = self.accepted.lock().replace(Arc::new(config.clone()));
            if before.as_deref() != Some(config) {
                self.changed.notify_one();
            }
            // Two nodes that have just started would otherwise keep answering a read with a read.
            if self.value.borrow().is_some() {
                self.read_config();
            }
        }
    }

    /// Returns whether the voters have recorded this node.
    pub(super) fn is_member(&self) -> bool {
        *self.membership.lock() == Some(Membership::Confirmed)
    }

    /// Returns whether the replica has been removed from its group since it was opened.
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Acquire)
    }

    pub(super) fn invited(&self) -> Vec<String> {
        self.invited.lock().clone()
    }

    /// Asks the voters for the recorded configuration, which then reaches the replica.
    pub(super) fn read_config(&self) {
        ConfigStore::read(&*self.voters);
    }

    /// Makes this node the primary, although no majority answers.
    pub(super) async fn force_primary(&self) -> Result<String, Denial> {
        let has_replica = |it: RegisterValue| it.config.replica(self.local.instance).is_some();
        if !self.local.newest_value().is_some_and(has_replica) {
            return Err("this node holds no data of its group; force one that does".into());
        }
        let mut others = self.local.survey().await.into_values();
        if let Some(other) = others.find(|it| it.is_primary && it.group() == self.local.group()) {
            let address = other.address;
            return Err(format!("{address} is the primary; stop it first, or switch over").into());
        }
        // A node that is alone has not begun, because nobody could confirm its address.
        if self.membership.lock().is_none()
            && let Some(vote) = self.local.acceptor()
        {
            self.begin(vote.accepted().voters.clone(), Membership::Presumed, &Survey::new());
        }
        self.voters.activate(true).await
    }

    /// Returns whether this node holds the data, as far as it knows.
    pub(super) fn holds_data(&self) -> bool {
        let status = self.replica().status();
        let has_place = |config: &ShardConfig| config.replica(self.replica().instance()).is_some();
        // A replica that was just accepted may serve or follow before the voters tell this node.
        status.serving_epoch.is_some()
            || status.primary_heard_at.is_some()
            || (*self.membership.lock() != Some(Membership::Missing)
                && status.config.as_ref().is_some_and(|config| has_place(config)))
    }

    /// Changes the members of the group, if this node is the primary.
    pub(super) async fn change_members(&self, change: &MemberChange) -> NodeResponse {
        let _invitation = match change {
            MemberChange::Add { address, .. } => Some(Invitation::new(self, address)),
            _ => None,
        };
        let deadline = Instant::now() + self.local.config.write_timeout;
        let (mut is_proposed, mut answering) = (false, Vec::new());
        if matches!(change, MemberChange::Remove { .. }) {
            let nodes = self.local.survey().await.into_values().chain([self.local.describe()]);
            answering.extend(nodes.filter_map(|node| node.voter()));
        }
        loop {
            let Some(value) = self.recorded().filter(|_| self.is_primary()) else {
                return NodeResponse::NotWritten("this node is not the primary".to_owned());
            };
            let reason = match self.member_step(&value, change, &answering).await {
                MemberStep::Done => return NodeResponse::Changed,
                MemberStep::Refuse(reason) => return NodeResponse::Refused(reason.to_owned()),
                MemberStep::Wait(reason) => reason,
                MemberStep::SwitchOver => {
                    switchover::leave(self).await;
                    "it is the primary, and no mirror takes over"
                }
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
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn member_step(
        &self,
        value: &RegisterValue,
        change: &MemberChange,
        answering: &[VoterId],
    ) -> MemberStep {
        let (address, added) = match change {
            MemberChange::Remove { address } => {
                let answers = |voter| answering.contains(&voter);
                return remove_member(value, address, answers);
            }
            MemberChange::Release { instance } => {
                return release_member(&value.config, InstanceId(*instance));
            }
            MemberChange::Rejoin { address } => (address, None),
            MemberChange::Add { address, kind } => (address, Some(*kind)),
        };
        let Some(node) = describe(self.local.tls(), address).await else {
            return MemberStep::Wait("the node to be added does not answer the primary");
        };
        if node.group.is_some() && node.group() != self.local.group() {
            return MemberStep::Refuse("the node belongs to another group");
        }
        if node.accepted().is_some_and(|other| is_rolled_back_founder(value, &other)) {
            self.abandon_old_files(address).await;
            return MemberStep::Refuse("the primary was rolled back, and has stopped serving");
        }
        let Some(voter) = node.voter() else {
            return MemberStep::Wait(
                "the node has not found this group; name a running member among its peers",
            );
        };
        let instance = InstanceId(node.instance);
        let node = NodeIdentity { address: node.address, instance, voter };
        // A node that has moved must not run at its old address, too.
        let old = value.voters.addresses(node.voter).and_then(<[String]>::first);
        if let Some(old) = old.filter(|old| **old != node.address)
            && let Some(other) = describe(self.local.tls(), old).await
            && InstanceId(other.instance) == node.instance
        {
            return MemberStep::Refuse("a node with the same files runs at another address");
        }
        admit_member(value, &node, added)
    }

    /// Fails a primary that was rolled back to the time when it was the only voter. Its vote has
    /// forgotten promises, so it is discarded; otherwise the node would serve again after a
    /// restart.
    async fn abandon_old_files(&self, witness: &str) {
        let (local, member) = (Arc::clone(&self.local), self.local.member());
        let refusal = Error::path(
            &local.config.data_dir,
            format!("was rolled back to before {witness} was added, and lacks later writes"),
            "move the directory away, and start the node again with the other members \
                     among its peers",
        );
        blocking_task(move || {
            local.close_vote();
            if let Err(error) = directory::discard_vote(&local.config.data_dir) {
                tracing::error!(%error, "this node may serve old data again; do not restart it");
            }
            let closed = member.map(|member| member.close());
            tracing::info!(?closed, "closed the node");
            local.fail(refusal.to_string());
        })
        .await;
    }

    /// Asks the primary to record this node, which replaces a member or has moved. Returns why the
    /// primary refuses, if it does.
    async fn rejoin(&self, others: &Survey) -> Option<String> {
        let change = MemberChange::Rejoin { address: self.local.config.address.clone() };
        let answer = if self.is_primary() {
            self.change_members(&change).await
        } else {
            let mut group = others.iter().filter(|(_, node)| node.group() == self.local.group());
            let (address, primary) = group.find(|(_, node)| node.is_primary)?;
            let (primary, request) = (primary.target(address)?, NodeRequest::Change(change));
            timeout(self.local.config.write_timeout, ask(self.local.tls(), &primary, &request))
                .await
                .ok()?
                .ok()?
        };
        tracing::debug!(?answer, "asked the primary to record this node");
        if let NodeResponse::Refused(reason) = answer { Some(reason) } else { None }
    }

    /// Asks the others in the group whom they reach at the address of this node.
    async fn look_from_outside(&self, others: &Survey) -> Vec<Description> {
        let group = others.iter().filter(|(_, node)| node.group() == self.local.group());
        let ask = |witness| {
            let request = NodeRequest::DescribeAt { address: self.local.config.address.clone() };
            let tls = self.local.tls().cloned();
            async move { ask_to_describe(tls.as_ref(), &witness, &request, DESCRIBE_TIMEOUT * 2).await }
        };
        let asked: JoinSet<_> = group.filter_map(|(at, node)| node.target(at)).map(ask).collect();
        asked.join_all().await.into_iter().flatten().collect()
    }

    /// Takes a step of the formation. Returns what the node still waits for.
    async fn form(&self) -> Result<Option<String>, Error> {
        let config = &self.local.config;
        let others = self.local.survey().await;
        let at_own_address = self.look_from_outside(&others).await;
        let step = next_step(&Findings {
            me: &self.local.describe(),
            others: &others,
            at_own_address: &at_own_address,
            previous_address: config.previous_address.as_deref(),
        });
        let reason = match step {
            FormationStep::Wait(reason) => reason,
            FormationStep::Refuse(cause) => {
                return Err(Error::path(
                    &config.data_dir,
                    cause.to_owned(),
                    "the node takes no part in the group until then",
                ));
            }
            FormationStep::Contradict(reason) => {
                self.rejoin(&others).await;
                reason
            }
            FormationStep::Begin { voters, membership } => {
                self.local.catch_up(&others).await;
                // Repeated, because more nodes may answer by now.
                self.begin(voters, membership, &others);
                match membership {
                    Membership::Confirmed => return Ok(None),
                    Membership::Presumed => "no majority of the group answers".to_owned(),
                    Membership::Missing => match self.rejoin(&others).await {
                        Some(reason) => format!("the primary does not record this node: {reason}"),
                        None => "this node waits for a primary to record it as a member".to_owned(),
                    },
                }
            }
        };
        Ok(Some(reason))
    }

    fn begin(&self, voters: VoterList, membership: Membership, others: &Survey) {
        let host = Arc::clone(&self.local.vote);
        let own = self.local.acceptor().map(|vote| OwnVoter { id: vote.id(), host });
        let group = others.values().filter(|node| node.group() == self.local.group());
        let places = group.filter_map(|node| Some((node.voter()?, node.address.clone())));
        self.voters.begin(voters, own, places.collect());
        *self.membership.lock() = Some(membership);
    }

    fn host_fault(&self) -> Option<HostFault> {
        if self.host.probe_delay() > self.local.config.settings.disk_probe_timeout {
            return Some(HostFault::DiskUnwritable);
        }
        (self.local.asked_at.lock().elapsed() > UNASKED_LIMIT).then_some(HostFault::Unreachable)
    }

    fn show_rollback(&self, status: &Status) {
        let mut rollback = self.rollback.lock();
        if rollback.is_some() {
            if status.serving_epoch.is_some() || status.primary_heard_at.is_some() {
                *rollback = None;
            }
            self.local.set_waiting(rollback.clone());
        }
    }

    fn client_address_of(&self, primary: &Option<String>) -> Option<String> {
        let known = self.client_address.lock();
        known.as_ref().filter(|(of, _)| of == primary).and_then(|(_, address)| address.clone())
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Closes the replica: what is pending becomes durable, and the state is saved. The node's vote
    /// stays open.
    pub(super) fn close(&self) -> Result<(), Error> {
        if self.is_closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        self.local.set_member(Weak::new());
        self.local.status.send_modify(|status| status.role = NodeRole::Starting);
        // ORDER: the voters see at once that this node has gone. Another one takes over while the
        // state is saved.
        self.voters.stop();
        self.host.close()
    }
}

/// Lets the empty node at an address join the group, for as long as this exists.
struct Invitation<'a> {
    member: &'a Member,
    address: &'a String,
}

impl<'a> Invitation<'a> {
    fn new(member: &'a Member, address: &'a String) -> Self {
        member.invited.lock().push(address.clone());
        Self { member, address }
    }
}

impl Drop for Invitation<'_> {
    fn drop(&mut self) {
        let mut invited = self.member.invited.lock();
        if let Some(at) = invited.iter().position(|address| address == self.address) {
            invited.swap_remove(at);
        }
    }
}

/// The pause of a node that waits for others. It is short while something happens, and grows while
/// nothing does, because the wait can last for days.
#[derive(Default)]
pub(super) struct PollPause(Duration);

impl PollPause {
    const SHORTEST: Duration = Duration::from_millis(20);
    const LONGEST: Duration = Duration::from_millis(250);

    pub(super) fn next(&mut self, has_changed: bool) -> Duration {
        let pause = if has_changed { Duration::ZERO } else { self.0 * 5 / 4 };
        self.0 = pause.clamp(Self::SHORTEST, Self::LONGEST);
        self.0
    }
}

fn voter_client(
    local: &LocalNode,
    identity: Identity,
    value: Arc<watch::Sender<Option<RegisterValue>>>,
    rollback: Arc<Mutex<Option<String>>>,
) -> Result<Arc<VoterClient>, Error> {
    let options = QuorumOptions {
        watch_interval: ALIVE_INTERVAL,
        takeover: Some(local.config.takeover),
        is_group: true,
        ..QuorumOptions::default()
    };
    let on_event = Box::new(move |event| match event {
        VoterEvent::Recorded(recorded) => {
            let recorded = Some(recorded);
            value.send_if_modified(|known| std::mem::replace(known, recorded.clone()) != recorded);
        }
        VoterEvent::Deposed(_) => tracing::info!("another node has become the primary"),
        VoterEvent::NotAReplica(_) => tracing::debug!("this node votes, and holds no data"),
        VoterEvent::RolledBack(reason) => *rollback.lock() = Some(reason),
    });
    Ok(VoterClient::start(identity, options, local.tls().cloned(), data_dir::random()?, on_event))
}

/// Takes the steps of the formation until this node is a member of its group, and again whenever
/// the group lacks its vote: a learner then asks for it, and a removed node says that it is out.
async fn form_group(weak: Weak<Member>) {
    let mut pause = PollPause::default();
    while let Some(member) = weak.upgrade().filter(|member| !member.is_closed()) {
        let has_changed = match member.form().await {
            _ if member.is_closed() => return,
            Ok(Some(reason)) => member.local.set_waiting(Some(reason)),
            Ok(None) => {
                member.local.set_waiting(None);
                member.changed.notify_one();
                let (mut value, me) = (member.value.subscribe(), member.local.instance);
                let Some(voter) = member.local.acceptor().map(|vote| vote.id()) else { return };
                drop(member);
                let lacks_vote = |value: &RegisterValue| {
                    value.voters.addresses(voter).is_none()
                        && !value.config.kind(me).is_some_and(ReplicaKind::is_learner)
                };
                sleep(PollPause::LONGEST).await;
                value.wait_for(|value| value.as_ref().is_some_and(lacks_vote)).await.ok();
                continue;
            }
            Err(error) => {
                member.local.fail(error.to_string());
                // It must neither vote nor serve, so that a restart finds nothing new in its files.
                member.local.close_vote();
                let closed = tokio::task::spawn_blocking(move || member.close()).await;
                return tracing::info!(?closed, "closed the node");
            }
        };
        drop(member);
        sleep(pause.next(has_changed)).await;
    }
}

/// Asks a new primary at which address it serves clients.
async fn learn_client_address(member: Arc<Member>, primary: Option<String>) {
    let Some(address) = &primary else { return };
    while member.local.status.borrow().primary == primary && !member.is_closed() {
        if let Some(node) = describe(member.local.tls(), address)
            .await
            .filter(|it| it.group() == member.local.group())
        {
            *member.client_address.lock() = Some((primary, node.client_address));
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reports the silence of the primary to the voters' client, and the replica's state to the
/// embedder.
async fn watch_replica(weak: Weak<Member>) {
    let mut silence = PrimarySilence::default();
    let (mut asked, mut host_fault, mut changed_at) = (None, None, Instant::now());
    let (mut was_busy, mut had_replica) = (false, false);
    let Some(mut recorded) = weak.upgrade().map(|member| member.value.subscribe()) else { return };
    while let Some(member) = weak.upgrade().filter(|member| !member.is_closed()) {
        let status = member.replica().status();
        let me = member.replica().instance();
        let silence = silence.measure(&status, me);
        member.voters.report_primary_silence(silence);
        let fault = member.host_fault();
        if std::mem::replace(&mut host_fault, fault) != fault {
            member.replica().set_host_fault(fault);
        }
        let is_busy = member.store.upgrade().is_some_and(|store| store.is_busy());
        if std::mem::replace(&mut was_busy, is_busy) != is_busy {
            member.replica().set_store_busy(is_busy);
        }
        if let Some(config) = &status.config {
            let has_replica = config.replica(me).is_some();
            had_replica |= has_replica;
            member.is_removed.store(had_replica && !has_replica, Ordering::Release);
        }
        if status.failed.is_some() {
            // Without this, the voters would still hear a primary that does not serve.
            member.voters.stop();
        }
        if let Some(demand) = rebuild_demand(&status, me) {
            member.rebuild.send_replace(Some(demand));
        }
        member.show_rollback(&status);
        let (config, mut primary) = (member.config(&status), None);
        let role = role(&status, config.as_deref(), me, member.is_member());
        member.local.status.send_if_modified(|shown| {
            let before = shown.clone();
            if !member.is_closed() {
                shown.set_config(config.as_deref());
                shown.role = role;
                shown.primary_client_address = member.client_address_of(&shown.primary);
                shown.disk_full.clone_from(&status.disk_full);
                shown.snapshot_refused.clone_from(&status.checkpoint_refused);
                shown.failed = shown.failed.take().or_else(|| status.failed.clone());
            }
            primary.clone_from(&shown.primary);
            *shown != before
        });
        if primary != asked {
            asked.clone_from(&primary);
            tokio::spawn(learn_client_address(Arc::clone(&member), primary));
        }
        let silence = silence.filter(|_| config.is_some_and(|config| config.is_in_sync(me)));
        let pause = watch_pause(changed_at.elapsed(), silence, member.local.config.takeover);
        let changed = Arc::clone(&member.changed);
        drop((status, member));
        tokio::select! {
            () = sleep(pause) => {}
            () = changed.notified() => changed_at = Instant::now(),
            Ok(()) = recorded.changed() => changed_at = Instant::now(),
        }
    }
}

/// Returns when to look at the replica again: soon after a change, because more tend to follow, and
/// when the silence of its primary would call for a takeover. An idle node rarely wakes.
fn watch_pause(
    unchanged_for: Duration,
    silence_millis: Option<u32>,
    takeover: Duration,
) -> Duration {
    let until_takeover =
        silence_millis.map(|it| takeover.saturating_sub(Duration::from_millis(it.into())));
    let pause = (unchanged_for / 4).min(until_takeover.unwrap_or(Duration::MAX));
    pause.clamp(Duration::from_millis(5), PollPause::LONGEST)
}

fn rebuild_demand(status: &Status, me: InstanceId) -> Option<RebuildDemand> {
    let (need, config) = (status.needs_base_backup.as_ref()?, status.config.as_ref()?);
    let primary = config.replica(config.primary)?;
    // While the replica is in sync, it may be the only one that can take over.
    let is_due = need.epoch == config.epoch && !config.is_in_sync(me);
    is_due.then(|| RebuildDemand { need: need.clone(), primary: primary.clone() })
}

fn role(
    status: &Status,
    config: Option<&ShardConfig>,
    me: InstanceId,
    is_member: bool,
) -> NodeRole {
    let Some(config) = config else { return NodeRole::Starting };
    match (status.role, config.kind(me)) {
        (Role::Primary, _) if status.serving_epoch.is_some() => NodeRole::Primary,
        (Role::Mirror, Some(kind)) if kind.is_learner() => NodeRole::Learner,
        (Role::Mirror, Some(_)) => NodeRole::Mirror,
        (Role::Waiting | Role::Mirror, None) if is_member => NodeRole::Witness,
        _ => NodeRole::Starting,
    }
}
