//! The quorum clients and voters of a group. Their messages are lost, duplicated and delayed.

use outrigger_net::shard_config::ShardConfig;
use outrigger_replica::config::register::{DurableReport, Initiator};
use outrigger_replica::config::voters::{
    Action, Event, Input, PaxosRequest, QuorumClient, QuorumOptions, VoterRequest,
};

use super::{GroupEvent, SentRequest};
use crate::shard_sim::node::{CLUSTER, instance};
use crate::shard_sim::queue::Life;
use crate::shard_sim::{ConfigStoreRequest, ShardSim};

const WATCH_MICROS: u64 = 20_000;
const HEALTHY_SAVE_MICROS: std::ops::Range<u64> = 200..10_000;
/// Time after which a voter that does not answer counts as unreachable.
const VOTE_TIMEOUT_MICROS: u64 = 1_500_000;

impl ShardSim {
    /// Creates the quorum client of a process that has started, if the shard is a group.
    pub(in crate::shard_sim) fn start_quorum(&mut self, node: usize) {
        let Some(plan) = self.plan.group else { return };
        let (seed, life) = (self.rng.u128(), self.nodes[node].life);
        let answers = |other: &usize| self.core(*other).is_some();
        let Some(known) = self.newest_value(self.present_nodes().filter(answers)) else { return };
        let takeover_millis = Some(plan.takeover_millis);
        let options = QuorumOptions { watch_millis: 100, takeover_millis, ..Default::default() };
        let (now, rules) = (self.nodes[node].clock.node_now(self.now), self.plan.rules);
        let quorum =
            QuorumClient::new(CLUSTER, instance(node), &known.voters, options, rules, seed, now);
        self.open_voter(node, self.group.nodes[node].acceptor().clone());
        let own = &mut self.group.nodes[node];
        own.quorum = Some(quorum);
        own.inbox = [Input::Read].into();
        self.queue.push(self.now, GroupEvent::Watch { node, life });
    }

    /// Lets the voters notice at once that the connections of a killed primary have ended.
    pub(in crate::shard_sim) fn disconnect_voters(&mut self, node: usize) {
        for other in &mut self.group.nodes {
            if other.acceptor().accepted().config.primary == instance(node) {
                other.voter.primary_disconnected();
            }
        }
    }

    /// Passes a request of a replica to the quorum client of its own process.
    pub(in crate::shard_sim) fn ask_quorum(&mut self, node: usize, request: ConfigStoreRequest) {
        let instance = instance(node);
        let input = match request {
            ConfigStoreRequest::Read => Input::Read,
            ConfigStoreRequest::Swap { expected: seen, new } => {
                Input::Swap { seen, new, by: Initiator::Instance(instance) }
            }
            ConfigStoreRequest::Report { epoch, durable, .. } => {
                Input::Report(DurableReport { instance, epoch: epoch.number, durable })
            }
            ConfigStoreRequest::SteppedDown { .. } => Input::PrimarySteppedDown,
        };
        self.send_input(50, node, self.nodes[node].life, input);
    }

    fn send_input(&mut self, micros: u64, node: usize, life: Life, input: Input) {
        let event = GroupEvent::Input { node, life, input: Box::new(input) };
        self.queue.push(self.now.plus(micros), event);
    }

    pub(super) fn watch_primary(&mut self, node: usize, life: Life) {
        let Some(core) = self.core(node).filter(|_| self.is_alive(node, life)) else { return };
        let now = self.nodes[node].clock.node_now(self.now);
        let silence = core.primary_heard_at().map_or(u64::MAX, |heard| now.since(heard) / 1_000);
        let has_other = core.config().is_some_and(|config| config.primary != instance(node));
        let silence = has_other.then(|| u32::try_from(silence).unwrap_or(u32::MAX));
        self.queue.push(self.now.plus(WATCH_MICROS), GroupEvent::Watch { node, life });
        if !self.nodes[node].clock.is_paused() {
            self.step_quorum(node, Input::PrimarySilence(silence));
            self.step_quorum(node, Input::Tick);
        }
    }

    pub(super) fn step_quorum(&mut self, node: usize, input: Input) {
        self.group.nodes[node].inbox.push_back(input);
        while let Some(core) = self.core(node).filter(|_| !self.nodes[node].clock.is_paused()) {
            let position = core.into();
            let own = &mut self.group.nodes[node];
            let (Some(input), Some(quorum)) = (own.inbox.pop_front(), &mut own.quorum) else {
                return;
            };
            let mut actions = Vec::new();
            quorum.set_position(position);
            quorum.step(self.nodes[node].clock.node_now(self.now), input, &mut actions);
            for action in actions {
                match action {
                    Action::Send(request) => self.send_to_voter(node, &request),
                    Action::Recorded { config } => self.on_quorum_recorded(node, config),
                    Action::Event(event) => {
                        let takes_over = matches!(event, Event::TakeoverStarted { .. });
                        self.stats.takeovers += u64::from(takes_over);
                        self.trace(|| format!("n{node} voters: {event:?}"));
                    }
                    _ => {}
                }
            }
        }
    }

    /// Checks that all recorded configurations form one sequence, and tells the replica.
    fn on_quorum_recorded(&mut self, node: usize, config: ShardConfig) {
        let order = |config: &ShardConfig| (config.epoch.number, config.version);
        let contradicts = |known: &&ShardConfig| {
            **known != config
                && (known.version == config.version
                    || (known.version < config.version) != (order(known) < order(&config)))
        };
        let known = self.config_history().find(contradicts).map(order);
        if let Some(known) = known {
            let text = format!("n{node} records {:?}, which contradicts {known:?}", order(&config));
            return self.record_violation(text);
        }
        if order(self.config()) < order(&config) {
            self.config_store.record_voted(config.clone());
            self.count_recorded_config();
        }
        self.deliver_config_from(node, config.epoch.number, config);
    }

    fn send_to_voter(&mut self, from: usize, request: &VoterRequest) {
        let (own, life) = (&self.group.nodes[from], self.nodes[from].life);
        let addresses = own.quorum.as_ref().map_or(&[][..], |it| it.addresses(request.voter));
        let to = if own.acceptor().id() == request.voter {
            Some(from)
        } else {
            self.present_nodes().find(|node| addresses.contains(&self.group.nodes[*node].address))
        };
        let Some(to) = to else {
            return self.send_input(1_000, from, life, Input::Unreachable(request.voter));
        };
        for micros in self.config_message_delays() {
            let sent = SentRequest { from, life, to, sent_at: self.now, request: request.clone() };
            self.queue.push(self.now.plus(micros), GroupEvent::Request(Box::new(sent)));
        }
    }

    pub(super) fn vote(&mut self, sent: Box<SentRequest>) {
        let SentRequest { from, life, to, sent_at, ref request } = *sent;
        let unreachable = Input::Unreachable(request.voter);
        if self.network.is_blocked(from, to) {
            return self.send_input(VOTE_TIMEOUT_MICROS, from, life, unreachable);
        }
        if self.core(to).is_none() {
            return self.send_input(1_000, from, life, unreachable);
        }
        if self.nodes[to].clock.is_paused() {
            return self.queue.push(self.now.plus(100_000), GroupEvent::Request(sent));
        }
        let (now, node) = (self.now, &mut self.group.nodes[to]);
        if now < node.saving_until {
            return self.queue.push(node.saving_until, GroupEvent::Request(sent));
        }
        let handled = node.voter.handle(now, request, || {
            let micros =
                node.slow_save_micros.unwrap_or_else(|| self.rng.range(HEALTHY_SAVE_MICROS));
            node.saving_until = now.plus(micros);
            node.saving_until
        });
        let finished = node.saving_until.max(now);
        let reply = match handled {
            Ok(reply) => reply,
            Err(error) => return self.record_violation(format!("the vote of n{to}: {error}")),
        };
        if matches!(request.request, PaxosRequest::Prepare { .. } | PaxosRequest::Accept { .. }) {
            self.trace(|| format!("n{to} votes for n{from}: {:?}", reply.reply));
        }
        if self.network.is_blocked(to, from) {
            return self.send_input(VOTE_TIMEOUT_MICROS, from, life, unreachable);
        }
        let timeout = sent_at.plus(VOTE_TIMEOUT_MICROS);
        if from != to && timeout < finished {
            return self.send_input(timeout.since(now), from, life, unreachable);
        }
        for micros in self.config_message_delays() {
            self.send_input(finished.since(now) + micros, from, life, Input::Reply(reply.clone()));
        }
    }
}
