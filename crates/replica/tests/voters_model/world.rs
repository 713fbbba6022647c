//! State of the model: three voters, two more that can join, a coordinator, a standby, and every
//! message ever sent.
//!
//! The voters and quorum clients are the shipped ones (`Acceptor::step` and `QuorumClient::step`).
//! The replicas are abstract, after `crates/replica/src/core`:
//!
//! - The log of a replica is a set of writes, durable at once.
//! - Versions and epochs never go back. A waiting primary takes a new epoch, a follower can be
//!   promoted, and a deposed primary steps down.
//! - A write is acknowledged once the acting replica and every in-sync replica have it. A replica
//!   counts as in sync if the highest version seen says so (S1, S2), or if that is proposed (S4).
//! - A replica takes over the acting one's log in one step, unless it has accepted a higher epoch
//!   (S0, S7).
//!
//! A message may be delivered at any time, any number of times, or never.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::{ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::Initiator;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::voters::{
    Acceptor, Action, Input, PaxosRequest, QuorumClient, QuorumOptions, RegisterValue, VoterChange,
    VoterId, VoterList, VoterReply, VoterRequest,
};
use outrigger_wal::{ClusterId, DurableMark, Epoch, InstanceId, Micros};

pub(crate) const VOTERS: usize = 3;
const CLUSTER: ClusterId = ClusterId(0xC1);
pub(crate) const NODES: [InstanceId; 2] = [InstanceId(0xC), InstanceId(0x5)];
const NOW: Micros = Micros(0);

/// A change of the voters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    /// The first one leaves.
    Remove,
    Add,
    /// The fourth takes the place of the first.
    Replace,
    /// Two join at once, so the old and the new list have majorities that do not overlap.
    AddTwo,
}

/// A message with its hash, which orders and identifies it.
#[derive(Clone, Debug)]
pub(crate) struct Sent<T> {
    hash: u64,
    pub(crate) body: Arc<T>,
}

impl<T: Hash> Sent<T> {
    fn new(body: T) -> Self {
        let mut hasher = std::collections::hash_map::DefaultHasher::new();
        body.hash(&mut hasher);
        Self { hash: hasher.finish(), body: Arc::new(body) }
    }
}

impl<T> Hash for Sent<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl<T> PartialEq for Sent<T> {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

impl<T> Eq for Sent<T> {}

fn insert<T>(set: &mut Vec<Sent<T>>, message: Sent<T>) {
    if let Err(index) = set.binary_search_by_key(&message.hash, |sent| sent.hash) {
        set.insert(index, message);
    }
}

/// State of a replica, as far as it matters to its quorum client and to writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Phase {
    Waiting,
    Electing(u128),
    Following,
    Acting(Acting),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Acting {
    pub(crate) config: Arc<ShardConfig>,
    /// Writes that the other replica has confirmed in this epoch.
    pub(crate) acked: u8,
    /// S4: commits wait for the other replica, because it is proposed to be in sync.
    waits: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Node {
    /// `None` while the process is down.
    client: Option<Arc<QuorumClient>>,
    pub(crate) phase: Phase,
    /// Durable writes, one bit each.
    pub(crate) log: u8,
    epoch: u64,
    version: ConfigVersion,
}

/// What a primary proposes for the other replica's place in the in-sync set.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Proposal {
    Add,
    Remove,
}

impl Node {
    pub(crate) const fn acting(&self) -> Option<&Acting> {
        match &self.phase {
            Phase::Acting(acting) => Some(acting),
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct World {
    /// The last two are in no list at first.
    pub(crate) voters: [Arc<Acceptor>; VOTERS + 2],
    pub(crate) nodes: [Node; 2],
    pub(crate) requests: Vec<Sent<VoterRequest>>,
    pub(crate) replies: Vec<Sent<(usize, VoterReply)>>,
    /// Nonce of each recorded epoch.
    pub(crate) epoch_nonces: BTreeMap<u64, u128>,
    pub(crate) epoch_used_twice: bool,
    drawn: u8,
    pub(crate) written: u8,
    /// Lowest epoch in which each write was acknowledged, or 0.
    pub(crate) acknowledged: Vec<u64>,
    pub(crate) crashes: u8,
    pub(crate) activations: u8,
    pub(crate) takeovers: u8,
    pub(crate) proposals: u8,
    pub(crate) voter_changes: u8,
    /// Whether a replica takes over by itself.
    takes_over: bool,
}

fn place(voter: VoterId) -> usize {
    usize::try_from(voter.0).expect("a small id")
}

fn node_of(instance: InstanceId) -> usize {
    NODES.iter().position(|node| *node == instance).expect("a node of the model")
}

fn list() -> VoterList {
    VoterList::new(vec![Vec::new(); VOTERS])
}

fn first() -> ShardConfig {
    let replica = |instance| ReplicaInfo {
        instance,
        addresses: vec![],
        is_member: true,
        durable: DurableMark::NONE,
        excluded: false,
        kind: ReplicaKind::Full,
        command_version: 0,
    };

    ShardConfig {
        version: ConfigVersion(1),
        epoch: Epoch::NONE,
        primary: NODES[0],
        replicas: NODES.map(replica).to_vec(),
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: None,
        commit: DurableMark::NONE,
    }
}

impl World {
    /// The coordinator acts in its first epoch and the standby follows. Only late messages are in
    /// flight.
    pub(crate) fn new(rules: Rules) -> Self {
        Self::begin(rules, false)
    }

    /// The same for a group of nodes, in the worst case: no voter ever hears the primary.
    pub(crate) fn group(rules: Rules) -> Self {
        Self::begin(rules, true)
    }

    fn begin(rules: Rules, takes_over: bool) -> Self {
        let voter = |voter_id| {
            let value = RegisterValue { config: first(), voters: list() };
            Arc::new(Acceptor::join(CLUSTER, VoterId(voter_id), value).expect("a valid value"))
        };
        let node = || Node {
            client: None,
            phase: Phase::Following,
            log: 0,
            epoch: 0,
            version: ConfigVersion(1),
        };

        let mut world = Self {
            voters: [0, 1, 2, 3, 4].map(voter),
            nodes: [node(), node()],
            requests: Vec::new(),
            replies: Vec::new(),
            epoch_nonces: BTreeMap::new(),
            epoch_used_twice: false,
            drawn: 0,
            written: 0,
            acknowledged: vec![0; 8],
            crashes: 0,
            activations: 0,
            takeovers: 0,
            proposals: 0,
            voter_changes: 0,
            takes_over,
        };
        world.restart(0, rules);

        while world.nodes[0].acting().is_none() {
            for index in 0..world.requests.len() {
                world.deliver_request(index, rules);
            }
            world.deliver_all_replies();
        }

        for index in 0..world.requests.len() {
            world.deliver_request(index, rules);
        }

        world.deliver_all_replies();
        world.restart(1, rules);
        world.nodes[1].phase = Phase::Following;
        world.requests.clear();
        world.prune();
        world
    }

    fn deliver_all_replies(&mut self) {
        while let Some(reply) = self.replies.pop() {
            let (node, reply) = (*reply.body).clone();
            self.step_client(node, Input::Reply(reply));
        }
    }

    /// The coordinator proposed to commit alone, one voter accepted, and the coordinator restarted
    /// after a crash. So far with every rule.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    pub(crate) fn one_voter_holds_a_shrink(rules: Rules) -> Self {
        let mut world = Self::new(Rules::all());
        world.propose(0, Proposal::Remove);
        let first = world
            .requests
            .iter()
            .position(|request| request.body.voter == VoterId(0))
            .expect("a request");
        world.deliver_request(first, Rules::all());
        world.crash(0);
        world.requests.clear();
        world.restart(0, rules);
        world
    }

    /// The coordinator restarts and has read the accepted values. Then the standby is activated and
    /// commits alone. So far with every rule.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    pub(crate) fn a_start_is_overtaken_by_an_activation(rules: Rules) -> Self {
        let mut world = Self::new(Rules::all());
        world.crash(0);
        world.restart(0, rules);

        let mut turn = 0;
        while !matches!(world.nodes[0].phase, Phase::Electing(_)) {
            world.exchange(turn % world.requests.len(), rules);
            turn += 1;
        }

        let late = std::mem::take(&mut world.requests);
        world.activate(1);
        world.deliver_requests_to(.., rules);
        world.propose(1, Proposal::Remove);
        world.proposals = 0;
        world.deliver_requests_to(.., rules);

        for request in late {
            insert(&mut world.requests, request);
        }
        world
    }

    /// The coordinator has tried to change the voters and then to commit alone. The first two voters
    /// have not heard of it.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    pub(crate) fn old_voters_miss_a_change(change: Change, rules: Rules) -> Self {
        let mut world = Self::new(rules);
        world.change_voters(0, change);
        world.deliver_requests_to(2.., rules);
        world.propose(0, Proposal::Remove);
        world.deliver_requests_to(2.., rules);
        world.proposals = 0;
        world
    }

    /// Delivers every request for one of these voters once.
    #[cfg(all(feature = "seeded-bugs", debug_assertions))]
    pub(crate) fn deliver_requests_to(
        &mut self,
        ids: impl std::ops::RangeBounds<u64>,
        rules: Rules,
    ) {
        while let Some(index) =
            self.requests.iter().position(|request| ids.contains(&request.body.voter.0))
        {
            let request = self.requests.remove(index);
            let voter = &mut self.voters[place(request.body.voter)];
            let (next, reply) = voter.step(&request.body, rules);
            if let Some(next) = next {
                *voter = Arc::new(next);
            }
            self.step_client(node_of(request.body.from), Input::Reply(reply));
        }
    }

    fn draw(&mut self) -> u128 {
        self.drawn += 1;
        u128::from(self.drawn)
    }

    /// A voter handles a request. Its new state is durable, and its reply in flight.
    pub(crate) fn deliver_request(&mut self, index: usize, rules: Rules) {
        let request = Arc::clone(&self.requests[index].body);
        let voter = &mut self.voters[place(request.voter)];
        let (next, reply) = voter.step(&request, rules);
        if let Some(next) = next {
            *voter = Arc::new(next);
        }

        let node = node_of(request.from);
        if self.awaits(node, reply.op) {
            insert(&mut self.replies, Sent::new((node, reply)));
        }
    }

    /// Returns whether the request would change the voter, or its reply still matters.
    pub(crate) fn has_effect(&self, index: usize, rules: Rules) -> bool {
        let request = &self.requests[index].body;
        let (next, reply) = self.voters[place(request.voter)].step(request, rules);
        next.is_some() || self.awaits(node_of(request.from), reply.op)
    }

    /// A voter handles a request, and its reply arrives at once.
    pub(crate) fn exchange(&mut self, index: usize, rules: Rules) {
        let before = self.replies.clone();
        self.deliver_request(index, rules);
        let fresh = self.replies.iter().position(|reply| !before.contains(reply));
        if let Some(index) = fresh {
            let (node, reply) = (*self.replies.remove(index).body).clone();
            self.step_client(node, Input::Reply(reply));
            self.prune();
        }
    }

    pub(crate) fn deliver_reply(&mut self, index: usize) {
        let (node, reply) = (*self.replies[index].body).clone();
        self.step_client(node, Input::Reply(reply));
        self.prune();
    }

    fn awaits(&self, node: usize, op: u64) -> bool {
        self.nodes[node].client.as_ref().is_some_and(|quorum_client| quorum_client.awaits(op))
    }

    /// Removes messages without effect; `duplicate_late_and_foreign_replies_are_ignored` tests
    /// that.
    fn prune(&mut self) {
        let mut replies = std::mem::take(&mut self.replies);
        replies.retain(|reply| self.awaits(reply.body.0, reply.body.1.op));
        self.replies = replies;

        let mut requests = std::mem::take(&mut self.requests);
        requests.retain(|request| {
            request.body.request != PaxosRequest::Read
                || self.awaits(node_of(request.body.from), request.body.op)
        });
        self.requests = requests;
    }

    /// Steps a quorum client. Returns whether anything happened.
    fn step_client(&mut self, node: usize, input: Input) -> bool {
        let Some(before) = self.nodes[node].client.clone() else { return false };
        let mut quorum_client = QuorumClient::clone(&before);
        let mut out = Vec::new();
        quorum_client.step(NOW, input, &mut out);

        let changed = quorum_client != *before || !out.is_empty();
        self.nodes[node].client = Some(Arc::new(quorum_client));
        for action in out {
            match action {
                Action::Send(request) => insert(&mut self.requests, Sent::new(request)),
                Action::Recorded { config, .. } => self.on_recorded(node, config),
                _ => {}
            }
        }
        changed
    }

    /// The replica learns of a recorded configuration.
    fn on_recorded(&mut self, index: usize, config: ShardConfig) {
        let me = NODES[index];
        let node = &mut self.nodes[index];
        if config.epoch.number < node.epoch
            || (config.version <= node.version && node.phase != Phase::Waiting)
        {
            return;
        }

        node.epoch = config.epoch.number;
        node.version = config.version;
        let is_primary = config.primary == me;
        let acts = Acting { config: Arc::new(config.clone()), acked: 0, waits: false };

        match &mut node.phase {
            Phase::Waiting if is_primary => self.elect(index, &config),
            Phase::Electing(nonce) if is_primary && config.epoch.nonce != *nonce => {
                self.elect(index, &config);
            }
            Phase::Acting(acting) if is_primary && acting.config.epoch == config.epoch => {
                acting.config = Arc::new(config);
                acting.waits = false;
            }
            _ if is_primary => {
                let nonce = config.epoch.nonce;
                let known = *self.epoch_nonces.entry(config.epoch.number).or_insert(nonce);
                self.epoch_used_twice |= known != nonce;
                self.nodes[index].phase = Phase::Acting(acts);
            }
            _ => node.phase = Phase::Following,
        }
    }

    fn elect(&mut self, index: usize, config: &ShardConfig) {
        let nonce = self.draw();
        let epoch = Epoch { number: config.epoch.number + 1, nonce };
        let new = ShardConfig { version: config.version.next(), epoch, ..config.clone() };
        self.nodes[index].phase = Phase::Electing(nonce);
        let by = Initiator::Instance(NODES[index]);
        self.step_client(index, Input::Swap { seen: config.version, new, by });
    }

    pub(crate) fn crash(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.client = None;
        node.phase = Phase::Waiting;
        self.crashes += 1;
        self.prune();
    }

    pub(crate) fn restart(&mut self, index: usize, rules: Rules) {
        let seed = self.draw() << 72;
        let takeover = self.takes_over.then_some(Duration::ZERO);
        let options =
            QuorumOptions::default().with_back_off(Duration::ZERO).with_takeover(takeover);
        let quorum_client =
            QuorumClient::new(CLUSTER, NODES[index], &list(), options, rules, seed, NOW);
        self.nodes[index].client = Some(Arc::new(quorum_client));
        self.nodes[index].phase = Phase::Waiting;
        if self.epoch_nonces.is_empty() || index == 0 || self.crashes > 0 {
            self.read(index);
        }
    }

    pub(crate) fn read(&mut self, index: usize) -> bool {
        self.step_client(index, Input::Read)
    }

    /// A preempted candidate tries again.
    pub(crate) fn tick(&mut self, index: usize) -> bool {
        let changed = self.step_client(index, Input::Tick);
        self.prune();
        changed
    }

    pub(crate) fn activate(&mut self, index: usize) {
        self.activations += 1;
        self.step_client(index, Input::Activate { op: 0 });
        self.prune();
    }

    /// The replica misses its primary for a moment, and asks the voters whether they hear it.
    pub(crate) fn suspect(&mut self, index: usize) {
        self.takeovers += 1;
        self.step_client(index, Input::PrimarySilence(Some(Duration::ZERO)));
        self.step_client(index, Input::PrimarySilence(None));
        self.prune();
    }

    pub(crate) fn write(&mut self, index: usize) {
        self.nodes[index].log |= 1 << self.written;
        self.written += 1;
    }

    /// The other replica takes over the acting one's log. Returns whether it did.
    pub(crate) fn replicate(&mut self, index: usize) -> bool {
        let log = self.nodes[index].log;
        let Some(acting) = self.nodes[index].acting() else { return false };
        let epoch = acting.config.epoch.number;
        let other = &mut self.nodes[1 - index];
        if other.client.is_none() || other.epoch > epoch {
            return false;
        }

        other.epoch = epoch;
        other.log = log;
        if matches!(other.phase, Phase::Acting(_) | Phase::Electing(_)) {
            other.phase = Phase::Following;
        }
        if let Phase::Acting(acting) = &mut self.nodes[index].phase {
            acting.acked = log;
        }
        true
    }

    /// S1: writes on every in-sync replica are acknowledged.
    pub(crate) fn commit(&mut self, index: usize) {
        let node = &self.nodes[index];
        let Some(acting) = node.acting() else { return };
        let waits = acting.waits || acting.config.is_member(NODES[1 - index]);
        let held = if waits { node.log & acting.acked } else { node.log };
        let epoch = acting.config.epoch.number;

        for write in 0..self.written {
            let first_epoch = &mut self.acknowledged[usize::from(write)];
            if held & (1 << write) != 0 && (*first_epoch == 0 || *first_epoch > epoch) {
                *first_epoch = epoch;
            }
        }
    }

    /// S2, S4: proposes whether the other replica is in sync. Returns whether that makes sense.
    pub(crate) fn propose(&mut self, index: usize, proposal: Proposal) -> bool {
        let in_sync = proposal == Proposal::Add;
        let log = self.nodes[index].log;
        let Phase::Acting(acting) = &mut self.nodes[index].phase else { return false };
        let config = Arc::clone(&acting.config);
        let other = NODES[1 - index];

        if in_sync && !config.is_member(other) {
            if acting.acked != log {
                return false;
            }
            acting.waits = true;
        }

        let mut new = ShardConfig { version: config.version.next(), ..(*config).clone() };
        for replica in new.replicas.iter_mut().filter(|replica| replica.instance == other) {
            replica.is_member = in_sync;
        }

        self.proposals += 1;
        let by = Initiator::Instance(NODES[index]);
        self.step_client(index, Input::Swap { seen: config.version, new, by });
        self.prune();
        true
    }

    pub(crate) fn change_voters(&mut self, index: usize, change: Change) -> bool {
        self.voter_changes += 1;
        let remove = matches!(change, Change::Remove | Change::Replace).then_some(VoterId(0));
        let joining = match change {
            Change::Remove => 0,
            Change::Add | Change::Replace => 1,
            Change::AddTwo => 2,
        };
        let add = [3, 4].into_iter().take(joining).map(|id| (VoterId(id), Vec::new())).collect();
        let change = VoterChange { remove, add };
        let changed = self.step_client(index, Input::ChangeVoters(change));
        self.prune();
        changed
    }

    pub(crate) fn is_up(&self, index: usize) -> bool {
        self.nodes[index].client.is_some()
    }
}
