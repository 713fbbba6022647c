//! Delivers requests to the core of a node, and returns its responses.
//!
//! Each question of a node has a connection of its own. So it is answered, is refused at once, or
//! times out, but it is never repeated.

use std::time::Duration;

use outrigger_node::internals::node_core::{
    Input, Question, QuestionId, Request, RequestId, Response,
};
use outrigger_wal::InstanceId;

use super::GroupSim;
use super::clones::CopyStep;
use super::process::NodeId;
use crate::world::instance;

/// A request travels after two round trips, which open its connection and greet the other node.
const REQUEST_TRIPS: u32 = 5;

/// Who waits for the response to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Caller {
    Peer {
        from: NodeId,
        question: QuestionId,
    },
    /// The administrator, who bootstraps the group and changes its members.
    Administrator,
    /// The administrator, who forces a recovery with a request of this nonce.
    RecoveryAdmin(u128),
    /// The store or the administrator, who wants a snapshot or a comparison.
    Copy(CopyStep),
    /// Somebody who does not care about the response.
    Detached,
    /// The embedder, who shuts the node down after this request.
    Embedder,
}

impl GroupSim {
    pub(super) fn send_question(&mut self, node: usize, question: Question) {
        let Question { id, to, request, limit } = question;
        let Some(from) = self.running(node) else { return };
        if let Some(process) = &mut self.control.nodes[node].process {
            process.open_questions.push(id);
        }
        self.answer_after(limit, from, id, None);

        let is_meant = |host: &usize| {
            (to.instance == InstanceId::default() || to.instance == instance(*host))
                && to.cluster.accepts(self.generation_of(*host).unwrap_or_default())
        };
        let host = self.node_at(&to.addresses).filter(is_meant);
        if host.is_some_and(|host| !self.reaches(node, host)) {
            return;
        }

        let distance = host.map_or(Duration::ZERO, |host| self.travel_time(node, host));
        let delay = self.network.delay() + self.network.datagram_delay() + distance * REQUEST_TRIPS;
        match host.and_then(|host| self.running(host)) {
            Some(host) if !self.happens(self.control.plan.io_error_per_mille) => {
                self.after_in_node(delay, host, move |world| {
                    world.note_request(host.node);
                    world.request(host.node, request, Caller::Peer { from, question: id });
                });
            }
            _ => self.answer_after(delay, from, id, None),
        }
    }

    /// Makes a request of a node that is not paused.
    pub(super) fn request(&mut self, node: usize, request: Request, caller: Caller) {
        let Some(process) = &mut self.control.nodes[node].process else { return };
        process.last_request += 1;
        let id = RequestId(process.last_request);
        process.callers.insert(id, caller);
        self.step_node(node, Input::Request { id, request });
    }

    /// Sends the response of a node to its caller; `None` if the connection closes instead.
    pub(super) fn respond(&mut self, node: usize, caller: Caller, response: Option<Response>) {
        match caller {
            Caller::Peer { from, question } if !self.is_blocked(node, from.node) => {
                let delay = self.network.delay() + self.travel_time(node, from.node);
                self.answer_after(delay, from, question, response);
            }
            Caller::Administrator => self.trace(|| format!("n{node} responds: {response:?}")),
            Caller::RecoveryAdmin(nonce) => self.on_force_answered(nonce, response),
            Caller::Copy(step) => self.on_copy_answered(node, step, response),
            Caller::Embedder => {
                let Some(id) = self.running(node) else { return };
                self.after_in_node(Duration::ZERO, id, move |world| {
                    world.request(node, Request::Close, Caller::Detached);
                });
            }
            Caller::Peer { .. } | Caller::Detached => {}
        }
    }

    /// Notes that another process has reached this node.
    pub(super) fn note_request(&mut self, node: usize) {
        if let Some(process) = &mut self.control.nodes[node].process {
            process.asked_at = self.now;
        }
    }

    /// Returns whether one node can open a connection to another.
    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        from == to || (self.can_connect(from, to) && !self.control.nodes[to].is_inbound_blocked)
    }

    /// Returns the node at the first of these addresses at which one runs, or else at any.
    pub(super) fn node_at(&self, addresses: &[String]) -> Option<usize> {
        let nodes = addresses.iter().filter_map(|address| {
            self.present_nodes().find(|node| self.control.nodes[*node].address == *address)
        });
        nodes.min_by_key(|node| !self.is_up(*node))
    }

    fn travel_time(&self, from: usize, to: usize) -> Duration {
        self.plan.topology.travel_time(self.nodes[from].host, self.nodes[to].host)
    }

    /// Answers a question after a delay, unless it has an answer by then.
    fn answer_after(
        &mut self,
        delay: Duration,
        asker: NodeId,
        question: QuestionId,
        response: Option<Response>,
    ) {
        self.after_in_node(delay, asker, move |world| {
            let Some(process) = &mut world.control.nodes[asker.node].process else { return };
            if let Some(index) = process.open_questions.iter().position(|open| *open == question) {
                process.open_questions.swap_remove(index);
                world.step_node(asker.node, Input::Answered { question, response });
            }
        });
    }
}
