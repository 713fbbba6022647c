//! Decides who copies the state for a snapshot or a comparison.
//!
//! Commands wait while a state in memory is cloned or hashed, and on the primary so do the writers.
//! The primary therefore lets a mirror try a clone first. If that is slow, and the healthy mirrors
//! are a majority of the replicas, it leaves the work to them:
//!
//! - **A snapshot** is fetched from a mirror. Other replicas will be rebuilt from it, so it counts
//!   only once a majority has *confirmed* that mirror's state, in a comparison without the primary.
//! - **A comparison** has to include the primary. So after a comparison of the mirrors the primary
//!   switches over, has its own state confirmed as a mirror, and switches back.
//!
//! In every other case, and whenever a step fails, the primary copies its own state. That delays
//! writes but is always right, so nothing except latency depends on the decisions here.

use std::time::Duration;

use outrigger_net::internals::rpc::RpcTarget;
use outrigger_replica::internals::Fitness;
use outrigger_wal::{InstanceId, Lsn, Micros};
use serde::{Deserialize, Serialize};

use super::NodeCore;
use super::description::{Description, StateHash, Survey, find_instance, target};
use super::event::{Action, ReplicaOrder, Request, RequestId, Response};
use super::requests::Pending;
use super::state_mismatch::majority_of;
use super::switchover::Urgency;
use super::tasks::{Answers, PollPause, Task};

/// Why the state of the primary would have to be copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPurpose {
    /// The response is [`Response::FetchFrom`], unless the node has to clone its own state.
    Snapshot,
    /// The response is [`Response::Done`] if a majority has the state of this mirror, and
    /// [`Response::Refused`] if the mirrors differ or this node is to stay the primary.
    Confirmation(InstanceId),
    /// Compares all replicas. The response is [`Response::Compared`].
    Comparison,
    /// The same, but a primary whose clones are slow compares only its mirrors, and only if it has
    /// not done so for that snapshot.
    ComparisonAfterSnapshot,
}

/// Which replicas hash their state in a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Participants {
    All,
    Mirrors,
}

/// What a replica's store does besides applying commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Activity {
    Idle,
    /// Commands may be waiting, as for a snapshot.
    Busy,
    /// The replica would miss a round that began now.
    Hashing,
}

#[derive(Debug)]
pub(super) struct CopyRequest {
    purpose: CopyPurpose,
    stage: Stage,
    /// When the mirrors are given up. It moves while they are at work.
    deadline: Micros,
    /// How far the slowest mirror had come at the last survey.
    least_applied: Lsn,
    pause: PollPause,
}

/// `at` is the LSN of the comparison of the mirrors.
#[derive(Clone, Debug)]
enum Stage {
    /// Waits for the mirrors of a new primary, or for an earlier comparison. Two comparisons would
    /// get in the way of each other's switchovers.
    Queued,
    FindingMirrors,
    TryingClone {
        mirror: RpcTarget,
    },
    /// Waits until no mirror would miss a round.
    BeforeRound,
    BeginningRound,
    Hashing {
        at: Lsn,
    },
    /// Waits until the mirrors are idle, because a successor has to apply commands at once.
    BeforeLeaving {
        at: Lsn,
    },
    Leaving {
        at: Lsn,
    },
    /// The successor confirms the state of this node.
    Away {
        at: Lsn,
        successor: InstanceId,
    },
    BeforeReturning {
        confirmed_at: Option<Lsn>,
        successor: InstanceId,
    },
    Returning {
        confirmed_at: Option<Lsn>,
    },
    /// The primary takes part in a round.
    ComparingAll,
}

/// What the hashes of the mirrors show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Finding {
    Open,
    Agreed(StateHash),
    Different,
    OtherBuild,
}

impl NodeCore {
    pub(super) fn begin_copy(&mut self, id: RequestId, purpose: CopyPurpose) {
        let request = CopyRequest {
            purpose,
            stage: Stage::Queued,
            deadline: self.request_deadline(),
            least_applied: Lsn::ZERO,
            pause: PollPause::default(),
        };
        self.requests.insert(id, Pending::Copy(request));
        self.continue_copy(id, None);
    }

    pub(super) fn continue_copy(&mut self, id: RequestId, answers: Option<Answers>) {
        let Some(stage) = self.copy_request(id).map(|request| request.stage.clone()) else {
            return;
        };

        match (stage, answers) {
            (Stage::Queued, _) => self.start_copy(id),
            (Stage::BeginningRound | Stage::ComparingAll, _) => {}
            (Stage::Leaving { at }, _) => self.continue_leaving(id, at),
            (Stage::Away { at, successor }, answers) => {
                let confirmed_at = match answers.and_then(Answers::into_response) {
                    Some(Response::Done) => Some(at),
                    // The successor is to stay, or this node may be wrong. It compares all replicas.
                    Some(Response::Refused(_)) => return self.respond(id, Response::Compared(at)),
                    _ => None,
                };
                self.poll_copy(id, Stage::BeforeReturning { confirmed_at, successor });
            }
            (Stage::BeforeReturning { confirmed_at, successor }, _) => {
                self.begin_returning(id, confirmed_at, successor);
            }
            (Stage::Returning { confirmed_at }, _) => {
                if self.requests.contains_key(&RequestId::RETURN) {
                    self.poll_copy(id, Stage::Returning { confirmed_at });
                } else {
                    self.finish_absence(id, confirmed_at);
                }
            }

            _ if !self.is_serving() => self.copy_here(id),
            (Stage::TryingClone { mirror }, answers) => {
                // A mirror that does not answer in time is probably still cloning.
                match answers.and_then(Answers::into_response) {
                    Some(Response::Done) => self.copy_here(id),
                    _ => self.delegate_copy(id, mirror),
                }
            }
            (_, None) => {
                let addresses =
                    self.mirrors().into_iter().flat_map(|it| it.addresses.into_iter().next());
                self.describe_all(Task::Request(id), addresses);
            }
            (stage, Some(answers)) => self.on_mirrors_described(id, stage, &answers.into_survey()),
        }
    }

    /// Continues a request after the replica has carried out its order.
    pub(super) fn on_order_done(&mut self, id: RequestId, response: Response) {
        match (self.copy_request(id).map(|request| &request.stage), response) {
            (Some(Stage::BeginningRound), Response::Compared(at)) => {
                self.enter_copy_stage(id, Stage::Hashing { at });
                self.continue_copy(id, None);
            }
            (Some(Stage::BeginningRound), _) => self.copy_here(id),
            (_, response) => self.respond(id, response),
        }
    }

    /// Ends the requests that could still make this node the primary again.
    pub(super) fn abandon_copies(&mut self) {
        for id in self.request_ids(|request| matches!(request, Pending::Copy(_))) {
            self.respond(id, Response::Unavailable("it is shutting down".to_owned()));
        }
    }

    /// Keeps a former primary from switching back, because an administrator has chosen this node.
    pub(super) fn refuse_confirmations(&mut self) {
        let is_confirmation = |request: &Pending| {
            matches!(
                request,
                Pending::Copy(CopyRequest { purpose: CopyPurpose::Confirmation(_), .. })
            )
        };
        for id in self.request_ids(is_confirmation) {
            self.compare_all_soon();
            self.respond(id, Response::Refused("it is to stay the primary".to_owned()));
        }
    }

    /// Returns whether the mirrors are at work for this node, or it may still change its role.
    #[must_use]
    pub fn is_delegating_copy(&self) -> bool {
        let is_local = |stage: &Stage| {
            matches!(stage, Stage::FindingMirrors | Stage::TryingClone { .. } | Stage::ComparingAll)
        };
        self.copy_requests().any(|request| !is_local(&request.stage))
    }

    pub(super) fn is_copy_queued(&self, id: RequestId) -> bool {
        let request = self.requests.get(&id);
        matches!(request, Some(Pending::Copy(CopyRequest { stage: Stage::Queued, .. })))
    }

    pub(super) fn copy_requests(&self) -> impl Iterator<Item = &CopyRequest> {
        self.requests.values().filter_map(|request| match request {
            Pending::Copy(request) => Some(request),
            _ => None,
        })
    }

    fn start_copy(&mut self, id: RequestId) {
        let Some(purpose) = self.copy_request(id).map(|request| request.purpose) else { return };
        let is_comparing = |other: &CopyRequest| {
            other.purpose == CopyPurpose::Comparison && !matches!(other.stage, Stage::Queued)
        };
        if purpose == CopyPurpose::Comparison && self.copy_requests().any(is_comparing) {
            return self.keep_queued(id);
        }

        let Some(replica) = self.replica().filter(|it| it.is_cloned && !self.do_mirrors_differ())
        else {
            return self.copy_here(id);
        };
        let stage = match purpose {
            // A successor is asked for this before its mirrors have caught up with it.
            CopyPurpose::Confirmation(_) => Stage::BeforeRound,
            _ if replica.mirrors_in_sync >= self.majority() => Stage::FindingMirrors,
            _ if self.may_mirrors_be_connecting() => return self.poll_copy(id, Stage::Queued),
            _ => return self.copy_here(id),
        };
        self.enter_copy_stage(id, stage);
        self.continue_copy(id, None);
    }

    /// A new primary serves as soon as it can commit, which is before all its mirrors are in sync.
    fn may_mirrors_be_connecting(&self) -> bool {
        let since = self.open_replica.as_ref().and_then(|open| open.serving_since);
        let is_new = since.is_none_or(|since| self.now.since(since) < self.timeouts.first_streams);
        self.is_serving() && is_new && self.mirrors().len() >= self.majority()
    }

    /// The comparison ahead waits for as long as nothing commits, so others must not pile up then.
    fn keep_queued(&mut self, id: RequestId) {
        let now = self.now;
        let is_late = self.copy_request(id).is_some_and(|request| now >= request.deadline);
        let fitness = self.replica().map(|replica| replica.position.fitness);
        if is_late && matches!(fitness, Some(Fitness::Blocked(_))) {
            let reason = "it cannot commit; compare when enough replicas are back".to_owned();
            return self.respond(id, Response::Unavailable(reason));
        }
        self.poll_copy(id, Stage::Queued);
    }

    fn on_mirrors_described(&mut self, id: RequestId, stage: Stage, nodes: &Survey) {
        let Some(purpose) = self.copy_request(id).map(|request| request.purpose) else { return };
        let mut mirrors = self.usable_mirrors(nodes);

        // A mirror that clones or hashes for long lags until it is done, and counts all the same. A
        // switchover waits for each busy one that counts, so there it could hang for ever.
        let is_excused = |mirror: &Description| match (&stage, mirror.activity) {
            (Stage::Hashing { .. }, _) | (_, Some(Activity::Hashing)) => true,
            (Stage::BeforeLeaving { .. }, _) => false,
            (_, activity) => activity == Some(Activity::Busy),
        };
        mirrors.retain(|mirror| !mirror.is_troubled || is_excused(mirror));

        let confirmed = match purpose {
            CopyPurpose::Confirmation(mirror) => Some(mirror),
            _ => None,
        };
        let are_enough = mirrors.len() >= self.majority()
            && confirmed.is_none_or(|it| mirrors.iter().any(|mirror| mirror.instance == it.0));
        let is_any = |activity| mirrors.iter().any(|mirror| mirror.activity == Some(activity));

        match stage {
            Stage::FindingMirrors if are_enough => self.try_clone(id, &mirrors),
            Stage::FindingMirrors => self.copy_here(id),
            Stage::BeforeRound if are_enough && !is_any(Activity::Hashing) => {
                self.begin_round(id, Participants::Mirrors);
            }
            Stage::Hashing { at } => {
                let build = self.replica().map_or(0, |replica| replica.build);
                let finding = judge_mirrors(&mirrors, at, build, confirmed, self.majority());

                // Unless the mirrors agree, a round of all replicas follows. A mirror that is still
                // in this round would miss that one, where its vote may be needed.
                let is_done =
                    |mirror: &&Description| mirror.state_hash.is_some_and(|it| it.at >= at);
                let is_over = finding != Finding::Open && mirrors.iter().all(is_done);

                match finding {
                    Finding::Agreed(hash) => self.on_mirrors_agreed(id, purpose, hash),
                    _ if !is_over && self.expects_progress(id, &stage, &mirrors) => {
                        self.poll_copy(id, stage);
                    }
                    Finding::Different => self.on_mirrors_differ(id, purpose),
                    Finding::Open | Finding::OtherBuild => self.copy_here(id),
                }
            }
            Stage::BeforeLeaving { at }
                if are_enough && !is_any(Activity::Busy) && !is_any(Activity::Hashing) =>
            {
                self.begin_outgoing_switchover(Urgency::MayStay);
                self.poll_copy(id, Stage::Leaving { at });
            }
            _ if self.expects_progress(id, &stage, &mirrors) => self.poll_copy(id, stage),
            _ => self.copy_here(id),
        }
    }

    fn try_clone(&mut self, id: RequestId, mirrors: &[&Description]) {
        let best =
            mirrors.iter().max_by_key(|it| (it.activity == Some(Activity::Idle), it.applied));
        let Some(mirror) = best.and_then(|mirror| mirror.target(&mirror.address)) else {
            return self.copy_here(id);
        };

        self.ask(Task::Request(id), [mirror.clone()], &Request::TryClone, self.timeouts.describe);
        self.enter_copy_stage(id, Stage::TryingClone { mirror });
    }

    fn delegate_copy(&mut self, id: RequestId, mirror: RpcTarget) {
        match self.copy_request(id).map(|request| request.purpose) {
            Some(CopyPurpose::Snapshot) => self.respond(id, Response::FetchFrom(mirror)),
            // The primary may have cloned its own state for the snapshot, and compared nothing.
            Some(CopyPurpose::ComparisonAfterSnapshot) if self.replace_mirrors_agreed(false) => {
                self.respond(id, Response::Done);
            }
            _ => self.poll_copy(id, Stage::BeforeRound),
        }
    }

    /// Lets the primary copy its own state after all.
    fn copy_here(&mut self, id: RequestId) {
        match self.copy_request(id).map(|request| request.purpose) {
            Some(CopyPurpose::Comparison | CopyPurpose::ComparisonAfterSnapshot) => {
                self.begin_round(id, Participants::All);
            }
            _ => {
                let reason = "it is not the primary of enough healthy mirrors".to_owned();
                self.respond(id, Response::Unavailable(reason));
            }
        }
    }

    fn begin_round(&mut self, id: RequestId, participants: Participants) {
        if !self.is_serving() {
            return self.respond(id, Response::Unavailable("it is not the primary".to_owned()));
        }

        let stage = match participants {
            Participants::All => Stage::ComparingAll,
            Participants::Mirrors => Stage::BeginningRound,
        };
        self.enter_copy_stage(id, stage);
        self.actions.push(Action::Replica(ReplicaOrder::LeadRound { id, participants }));
    }

    fn on_mirrors_agreed(&mut self, id: RequestId, purpose: CopyPurpose, hash: StateHash) {
        self.actions.push(Action::Replica(ReplicaOrder::Announce(hash)));
        match purpose {
            CopyPurpose::Comparison => self.poll_copy(id, Stage::BeforeLeaving { at: hash.at }),
            CopyPurpose::Confirmation(_) => {
                self.replace_mirrors_agreed(true);
                self.respond(id, Response::Done);
            }
            _ => self.respond(id, Response::Done),
        }
    }

    /// The primary's state is needed to find out who is wrong.
    fn on_mirrors_differ(&mut self, id: RequestId, purpose: CopyPurpose) {
        if purpose == CopyPurpose::Comparison {
            return self.copy_here(id);
        }

        self.compare_all_soon();
        self.respond(id, Response::Refused("the states of its mirrors differ".to_owned()));
    }

    /// Notes how far the mirrors have come, and returns `false` once none of them has done anything
    /// for too long. So no size of the state is too large, and a mirror that hangs does not keep the
    /// log from being recycled.
    fn expects_progress(&mut self, id: RequestId, stage: &Stage, mirrors: &[&Description]) -> bool {
        let now = self.now;
        let later = self.request_deadline();
        let has_majority = mirrors.len() >= self.majority();
        let Some(request) = self.copy_request(id) else { return false };

        let is_at_work = |mirror: &&Description| match (stage, mirror.activity) {
            (_, Some(Activity::Hashing)) | (Stage::BeforeLeaving { .. }, Some(Activity::Busy)) => {
                true
            }
            (Stage::Hashing { at }, Some(Activity::Busy)) => mirror.applied < *at,
            _ => false,
        };
        let least_applied = mirrors.iter().map(|mirror| mirror.applied).min().unwrap_or_default();
        let is_catching_up = matches!(stage, Stage::Hashing { at } if least_applied < *at)
            && least_applied > request.least_applied;
        request.least_applied = request.least_applied.max(least_applied);

        if has_majority && (is_catching_up || mirrors.iter().any(is_at_work)) {
            request.deadline = later;
        }
        now < request.deadline
    }

    fn continue_leaving(&mut self, id: RequestId, at: Lsn) {
        if self.outgoing_switchover.is_some() {
            return self.poll_copy(id, Stage::Leaving { at });
        }

        let me = self.options.instance;
        let primary = self.known_config().and_then(|it| it.replica(it.primary).cloned());
        let Some(successor) = primary.filter(|primary| primary.instance != me) else {
            return self.copy_here(id);
        };

        // Hashing takes as long as the state is large. A connection to a dead node closes sooner.
        let limit = self.options.compare_interval.max(self.options.write_timeout);
        let node =
            target(successor.addresses, self.group().unwrap_or_default(), successor.instance);
        self.ask(Task::Request(id), [node], &Request::Copy(CopyPurpose::Confirmation(me)), limit);
        self.enter_copy_stage(id, Stage::Away { at, successor: successor.instance });
    }

    /// Switches back, because an administrator may have chosen where the primary runs.
    fn begin_returning(&mut self, id: RequestId, confirmed_at: Option<Lsn>, successor: InstanceId) {
        let is_unchanged = self.known_config().is_some_and(|config| config.primary == successor);
        if !is_unchanged || self.is_troubled() {
            return self.finish_absence(id, confirmed_at);
        }
        if self.replica().is_some_and(|replica| replica.activity != Activity::Idle) {
            return self.poll_copy(id, Stage::BeforeReturning { confirmed_at, successor });
        }

        self.begin_incoming_switchover(RequestId::RETURN);
        self.poll_copy(id, Stage::Returning { confirmed_at });
    }

    fn finish_absence(&mut self, id: RequestId, confirmed_at: Option<Lsn>) {
        match confirmed_at {
            Some(at) => self.respond(id, Response::Compared(at)),
            None => self.copy_here(id),
        }
    }

    /// Continues in a stage after a short pause.
    fn poll_copy(&mut self, id: RequestId, stage: Stage) {
        self.enter_copy_stage(id, stage);
        let pause = self.copy_request(id).map_or(Duration::ZERO, |request| request.pause.next());
        self.sleep(Task::Request(id), pause);
    }

    fn enter_copy_stage(&mut self, id: RequestId, stage: Stage) {
        let deadline = self.request_deadline();
        let Some(request) = self.copy_request(id) else { return };
        if std::mem::discriminant(&request.stage) != std::mem::discriminant(&stage) {
            request.deadline = deadline;
            request.pause = PollPause::default();
        }
        request.stage = stage;
    }

    fn copy_request(&mut self, id: RequestId) -> Option<&mut CopyRequest> {
        match self.requests.get_mut(&id)? {
            Pending::Copy(request) => Some(request),
            _ => None,
        }
    }

    /// Returns the other members whose states may be right. Those of 0.2 report no activity, and know
    /// none of the requests.
    fn usable_mirrors<'a>(&self, nodes: &'a Survey) -> Vec<&'a Description> {
        let mirrors = self.mirrors().into_iter().filter_map(|it| find_instance(nodes, it.instance));
        let is_usable = |mirror: &&Description| {
            mirror.group() == self.group()
                && mirror.activity.is_some()
                && mirror.is_intact
                && !mirror.differs_from_primary
        };
        mirrors.filter(is_usable).collect()
    }

    fn majority(&self) -> usize {
        self.known_config().map_or(usize::MAX, |config| majority_of(&config))
    }

    fn is_serving(&self) -> bool {
        self.replica().is_some_and(|replica| replica.is_serving)
    }
}

/// Compares the hashes of the round at `at`, or of a later one. A majority agrees only together with
/// the mirror that is to be `confirmed`.
fn judge_mirrors(
    mirrors: &[&Description],
    at: Lsn,
    build: u64,
    confirmed: Option<InstanceId>,
    majority: usize,
) -> Finding {
    let hashes = mirrors.iter().filter_map(|mirror| mirror.state_hash);
    let Some(latest) = hashes.max_by_key(|hash| hash.at).filter(|hash| hash.at >= at) else {
        return Finding::Open;
    };

    let mut votes = 0;
    let mut is_confirmed = confirmed.is_none();
    for mirror in mirrors {
        let Some(hash) = mirror.state_hash.filter(|hash| hash.at == latest.at) else { continue };
        if hash.build != build || latest.build != build {
            return Finding::OtherBuild;
        }
        if hash != latest {
            return Finding::Different;
        }
        votes += 1;
        is_confirmed |= confirmed == Some(InstanceId(mirror.instance));
    }

    if votes >= majority && is_confirmed { Finding::Agreed(latest) } else { Finding::Open }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges the round at LSN 5 for mirror 0 of five replicas, from each mirror's LSN and hash.
    fn finding(hashes: [(u64, u64); 4], build: u64) -> Finding {
        let mirrors = Vec::from_iter(hashes.into_iter().zip(0..).map(|((at, hash), instance)| {
            let state_hash = Some(StateHash { at: Lsn(at), hash, build: 1 });
            Description { instance, state_hash, ..Description::default() }
        }));
        judge_mirrors(&Vec::from_iter(&mirrors), Lsn(5), build, Some(InstanceId(0)), 3)
    }

    #[test]
    fn a_mirror_is_confirmed_by_a_majority_that_includes_it_in_one_round() {
        let agreed = |at| Finding::Agreed(StateHash { at: Lsn(at), hash: 7, build: 1 });
        assert_eq!(finding([(5, 7), (5, 7), (5, 7), (4, 8)], 1), agreed(5));
        assert_eq!(finding([(6, 7), (6, 7), (5, 8), (6, 7)], 1), agreed(6));

        assert_eq!(finding([(4, 7), (4, 7), (4, 7), (4, 7)], 1), Finding::Open);
        assert_eq!(finding([(4, 7), (5, 7), (5, 7), (5, 7)], 1), Finding::Open);
        assert_eq!(finding([(5, 7), (5, 7), (4, 7), (4, 7)], 1), Finding::Open);

        assert_eq!(finding([(5, 8), (5, 7), (5, 7), (5, 7)], 1), Finding::Different);
        assert_eq!(finding([(5, 7), (5, 7), (5, 7), (5, 7)], 2), Finding::OtherBuild);
    }
}
