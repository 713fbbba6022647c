//! Carries requests from a quorum client to a voter and back, for the control planes that vote.
//!
//! Requests and replies are lost, duplicated and delayed. A vote is durable as soon as it is given,
//! but its voter answers nobody for as long as the save would take.

use std::ops::Range;
use std::time::Duration;

use outrigger_replica::internals::voters::{Input, PaxosRequest, Voter, VoterReply, VoterRequest};
use outrigger_replica::internals::{Action, ConfigError};
use outrigger_replica::{DurableReport, Initiator};
use outrigger_wal::Micros;

use super::node::{ProcessId, instance};
use super::{ControlPlane, World};

const HEALTHY_SAVE_MICROS: Range<u64> = 200..10_000;
/// Time after which a voter that does not answer counts as unreachable.
const VOTE_TIMEOUT_MICROS: u64 = 1_500_000;

/// A control plane with quorum clients in some processes, and a voter on some hosts.
pub(crate) trait Voters: ControlPlane {
    /// Whether a quorum client calls the voter of its own host directly, without a timeout.
    const HAS_OWN_VOTER: bool;

    fn step_quorum(world: &mut World<Self>, node: usize, input: Input);

    /// Returns what a request from the host `from` finds at the voter of `host`.
    fn availability(world: &World<Self>, from: usize, host: usize) -> Availability;

    fn voter(&mut self, host: usize) -> Option<&mut Voter>;

    /// Adds what the process around the voter knows.
    fn complete_reply(&self, _host: usize, _reply: &mut VoterReply) {}

    /// Runs when a request from the host `from` reaches the process on `host`, which notices it even
    /// while its voter waits for the disk.
    fn on_request(_world: &mut World<Self>, _from: usize, _host: usize) {}

    /// Runs when the voter of `host` has handled a request, or has failed to.
    fn on_voted(world: &mut World<Self>, host: usize, result: Result<(), ConfigError>) {
        world.record_verdict(result.map_err(|error| format!("the voter of h{host}: {error}")));
    }
}

pub(crate) enum Availability {
    Ready,
    /// The request waits.
    Busy,
    /// The connection is refused at once.
    Down,
    /// The request times out.
    Unreachable,
}

/// The speed of the disk below the voter of a host.
#[derive(Clone, Default)]
pub(super) struct VoteDisk {
    slow_save_time: Duration,
    pub(super) slow_until: Micros,
    saving_until: Micros,
}

struct SentRequest {
    from: ProcessId,
    host: usize,
    timeout: Micros,
    request: VoterRequest,
    has_arrived: bool,
}

/// Translates the request of a replica core for the quorum client in its process.
pub(crate) fn quorum_input(node: usize, request: Action) -> Option<Input> {
    let instance = instance(node);
    Some(match request {
        Action::ReadConfig => Input::Read,
        Action::SwapConfig { expected, new } => {
            Input::Swap { seen: expected, new, by: Initiator::Instance(instance) }
        }
        Action::Report { epoch, durable, .. } => {
            Input::Report(DurableReport { instance, epoch: epoch.number, durable })
        }
        Action::SteppedDown { .. } => Input::PrimarySteppedDown,
        _ => return None,
    })
}

impl<C: ControlPlane> World<C> {
    /// Lets each save of a host's voter take `save_time`, for the next `duration`.
    pub(crate) fn slow_down_voter(&mut self, host: usize, save_time: Duration, duration: Duration) {
        let disk = &mut self.vote_disks[host];
        disk.slow_save_time = save_time;
        disk.slow_until = self.now.plus(duration);
    }
}

impl<C: Voters> World<C> {
    /// Tells the quorum client of a node how long its replica has not heard its primary.
    pub(crate) fn report_primary_silence(&mut self, node: usize) {
        let Some(core) = self.core(node) else { return };
        let now = self.nodes[node].clock.node_now(self.now);
        let millis = core
            .primary_heard_at()
            .map_or(u64::MAX, |at| u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX));
        let has_other = core.config().is_some_and(|config| config.primary != instance(node));
        let silence = has_other.then(|| Duration::from_millis(millis));
        C::step_quorum(self, node, Input::PrimarySilence(silence));
    }

    pub(crate) fn send_to_quorum(&mut self, delay: Duration, process: ProcessId, input: Input) {
        let node = process.node;
        self.after_if_alive(delay, process, move |world| {
            world.run_in(node, move |world| C::step_quorum(world, node, input));
        });
    }

    pub(crate) fn send_to_voter(&mut self, node: usize, host: usize, request: &VoterRequest) {
        let distance = self.plan.topology.travel_time(self.nodes[node].host, host);
        for delay in self.network.datagram_arrivals() {
            let delay = delay + distance;
            let from = self.process_id(node);
            let timeout = delay + Duration::from_micros(VOTE_TIMEOUT_MICROS);
            let sent = SentRequest {
                from,
                host,
                timeout: self.now.plus(timeout),
                request: request.clone(),
                has_arrived: false,
            };
            self.after(delay, move |world| world.vote(sent));
        }
    }

    fn vote(&mut self, sent: SentRequest) {
        let SentRequest { from, host, timeout, ref request, has_arrived } = sent;
        let now = self.now;
        let from_host = self.nodes[from.node].host;
        let unreachable = Input::Unreachable(request.voter);
        let saving_until = self.vote_disks[host].saving_until;

        match C::availability(self, from_host, host) {
            Availability::Unreachable => {
                let delay = self.network.rng.micros(300_000..VOTE_TIMEOUT_MICROS);
                return self.send_to_quorum(delay, from, unreachable);
            }
            Availability::Down => {
                return self.send_to_quorum(Duration::from_millis(1), from, unreachable);
            }
            Availability::Busy => {
                return self.after(Duration::from_millis(50), move |world| world.vote(sent));
            }
            Availability::Ready if has_arrived => {}
            Availability::Ready => C::on_request(self, from_host, host),
        }

        if now < saving_until {
            let queued = SentRequest { has_arrived: true, ..sent };
            return self.at(saving_until, move |world| world.vote(queued));
        }

        let Some(voter) = self.control.voter(host) else { return };
        let disk = &mut self.vote_disks[host];

        let handled = voter.handle(now, request, || {
            let healthy = self.rng.micros(HEALTHY_SAVE_MICROS);
            let save_time = if now < disk.slow_until { disk.slow_save_time } else { healthy };
            disk.saving_until = now.plus(save_time);
            disk.saving_until
        });
        voter.check_invariants();

        let finished = disk.saving_until.max(now);
        C::on_voted(self, host, handled.as_ref().map(drop).map_err(Clone::clone));
        let Ok(mut reply) = handled else {
            return self.send_to_quorum(Duration::from_millis(1), from, unreachable);
        };
        self.control.complete_reply(host, &mut reply);
        if !matches!(request.request, PaxosRequest::Read | PaxosRequest::Watch { .. }) {
            self.trace(|| format!("h{host} votes: {:?} -> {:?}", request.request, reply.reply));
        }

        let is_late = timeout < finished && !(C::HAS_OWN_VOTER && host == from_host);
        if is_late || self.is_blocked(host, from_host) {
            return self.send_to_quorum(timeout.since(now), from, unreachable);
        }

        let earliest = finished.since(now) + self.plan.topology.travel_time(host, from_host);
        for delay in self.network.datagram_arrivals() {
            self.send_to_quorum(earliest + delay, from, Input::Reply(reply.clone()));
        }
    }
}
