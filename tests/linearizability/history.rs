//! What clients have seen of one register, and whether a single copy could have shown them that.
//!
//! Every write has a value of its own and returns the one that it replaces, so a write that is
//! lost, repeated or reordered shows in the next operation.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use todc_utils::{Action, Specification, WGLChecker};

use super::server::{Message, Outcome, Request, ask};
use crate::support::NODES;

#[derive(Clone, Debug)]
struct Operation {
    node: usize,
    time: Range<u64>,
    request: Request,
    outcome: Outcome,
}

struct Register;

impl Specification for Register {
    type State = u64;
    type Operation = (Request, Outcome);

    fn init() -> u64 {
        0
    }

    fn apply((request, outcome): &Self::Operation, value: &u64) -> (bool, u64) {
        let is_possible = [Outcome::Found(*value), Outcome::InDoubt].contains(outcome);
        (is_possible, written(*request).unwrap_or(*value))
    }
}

const fn written(request: Request) -> Option<u64> {
    match request {
        Request::Swap(value) | Request::SwapOnce { value, .. } => Some(value),
        _ => None,
    }
}

/// Reads through the server's own handle promise the same as [`Request::Read`].
const fn promise(request: Request) -> Request {
    match request {
        Request::HandleRead(_) | Request::ReadAcrossRebuild(_) => Request::Read,
        _ => request,
    }
}

/// Returns a number that is larger than all earlier ones, so it also serves as the clock.
pub(crate) fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::SeqCst)
}

pub(crate) struct History {
    nodes: [String; NODES],
    register: usize,
    operations: Mutex<Vec<Operation>>,
}

impl History {
    pub(crate) fn new(nodes: [String; NODES], register: usize) -> Self {
        Self { nodes, register, operations: Mutex::default() }
    }

    /// Asks a node and records the outcome. A named write that is in doubt is repeated on the other
    /// nodes, and counts as one operation.
    pub(crate) fn call(&self, node: usize, request: Request, limit: Duration) -> Option<u64> {
        let message = Message::Client { register: self.register, request };
        let ask = |node: usize| ask(&self.nodes[node % NODES], message, limit);
        let call_time = unique();
        let mut outcome = ask(node);
        if let (Request::SwapOnce { .. }, Outcome::InDoubt) = (request, outcome) {
            let answer =
                (node + 1..node + NODES).map(ask).find(|outcome| found(*outcome).is_some());
            outcome = answer.unwrap_or(outcome);
        }

        // A write in doubt may take effect at any later time.
        let return_time = if outcome == Outcome::InDoubt { u64::MAX } else { unique() };
        let operation = Operation { node, time: call_time..return_time, request, outcome };
        self.operations.lock().unwrap().push(operation);
        found(outcome)
    }

    /// Returns whether a local read has found a value that had certainly been replaced by then.
    ///
    /// That a node lacks later writes is not enough. If the write of its value ended in doubt, that
    /// write may as well have taken effect just before the read.
    pub(crate) fn has_stale_local_read(&self) -> bool {
        let operations = self.operations.lock().unwrap();
        let answered = || operations.iter().filter(|operation| found(operation.outcome).is_some());
        let writes = || answered().filter(|operation| written(operation.request).is_some());

        answered().filter(|read| read.request == Request::LocalRead).any(|read| {
            let first = writes().find(|write| written(write.request) == found(read.outcome));
            first.is_some_and(|first| {
                writes()
                    .any(|next| first.time.end < next.time.start && next.time.end < read.time.start)
            })
        })
    }

    /// Checks the writes together with this kind of reads. Returns the number of operations, or
    /// their listing if they are not linearizable.
    pub(crate) fn check(&self, reads: Request) -> Result<usize, String> {
        let mut operations = self.operations.lock().unwrap().clone();
        operations.retain(|operation| {
            promise(operation.request) == reads || written(operation.request).is_some()
        });

        let mut first_seen = BTreeMap::new();
        for operation in &operations {
            if let Some(value) = found(operation.outcome) {
                let time = first_seen.entry(value).or_insert(u64::MAX);
                *time = operation.time.end.min(*time);
            }
        }

        // Each write that stays open doubles the search. One that nobody has seen explains nothing,
        // and one that was seen had taken effect by then.
        operations.retain_mut(|operation| match operation.outcome {
            Outcome::Found(_) => true,
            Outcome::NoEffect => false,
            Outcome::InDoubt => {
                let seen = written(operation.request).and_then(|value| first_seen.get(&value));
                seen.inspect(|seen| operation.time.end = operation.time.start.max(**seen)).is_some()
            }
        });

        let mut events = Vec::new();
        for (id, operation) in operations.iter().enumerate() {
            events.push((
                operation.time.start,
                (id, Action::Call((operation.request, operation.outcome))),
            ));
            events.push((
                operation.time.end,
                (id, Action::Response((operation.request, operation.outcome))),
            ));
        }

        events.sort_by_key(|(time, _)| *time);
        let actions = events.into_iter().map(|(_, action)| action).collect();
        if WGLChecker::<Register>::is_linearizable(todc_utils::History::from_actions(actions)) {
            return Ok(operations.len());
        }

        let line = |Operation { node, time, request, outcome }| {
            format!("{time:?} at node {node}: {request:?}, {outcome:?}\n")
        };
        Err(operations.into_iter().map(line).collect())
    }
}

pub(crate) const fn found(outcome: Outcome) -> Option<u64> {
    if let Outcome::Found(value) = outcome { Some(value) } else { None }
}

#[test]
fn an_old_value_proves_a_stale_read_only_if_its_write_was_answered() {
    let history = |first_time, first_outcome| {
        let operation = |time, request, outcome| Operation { node: 0, time, request, outcome };
        let operations = vec![
            operation(first_time, Request::Swap(1), first_outcome),
            operation(3..u64::MAX, Request::Swap(2), Outcome::InDoubt),
            operation(4..5, Request::Swap(3), Outcome::Found(2)),
            operation(6..7, Request::LocalRead, Outcome::Found(1)),
        ];
        History { nodes: Default::default(), register: 0, operations: operations.into() }
    };

    let in_doubt = history(1..u64::MAX, Outcome::InDoubt);
    assert!(in_doubt.check(Request::LocalRead).is_ok() && !in_doubt.has_stale_local_read());

    let answered = history(1..2, Outcome::Found(0));
    assert!(answered.check(Request::LocalRead).is_err() && answered.has_stale_local_read());
}
