//! Switchover requests, which move the primary role to a node that can stream and archive.
//!
//! A primary that fails at a task opens a *switchover request*. A mirror that could stream claims
//! it, and the group switches over to that mirror. The primary cannot decide this alone, because a
//! server that is down looks the same to it as its own broken link. This way the role stays put
//! while no node could do better, and never goes to a node that is dead, cut off, or a witness.
//!
//! Only the primary archives, so some failures appear only once a node is the primary. A node
//! therefore waits longer after each attempt that it has made. This lets the others try first, and
//! slows the rotation down when no node can succeed.
//!
//! No safety rule depends on this. A switchover at the wrong time only delays commits.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::refusal::Refusal;

/// Each attempt multiplies a node's pause by this.
const GROWTH: u32 = 4;
/// With the default `takeover`, the pause stops growing at 12 to 15 minutes.
const MAX_GROWTH_STEPS: u32 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum PrimaryTask {
    Stream,
    Archive,
}

/// Whether the group's primary succeeds at a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TaskHealth {
    Failing,
    /// It has not failed, but has not yet finished the work that piled up.
    CatchingUp,
    Working,
}

/// Each task counts its own attempts, so that an archive which has failed everywhere for days does
/// not delay the switchover that lets commits go on.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct SwitchoverRequests {
    stream: SwitchoverRequest,
    archive: SwitchoverRequest,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SwitchoverRequest {
    /// The epoch of the failing primary. The request does not apply to its successor.
    open_in: Option<u64>,
    /// How often each node has been the primary since the task last succeeded.
    attempts: BTreeMap<String, u32>,
}

/// Takes effect only if the request is still `seen`, so that one of two simultaneous claims wins.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SwitchoverRequestChange {
    task: PrimaryTask,
    seen: SwitchoverRequest,
    next: SwitchoverRequest,
}

/// The change that a mirror records before it becomes the primary, and how long it waits first.
pub(crate) struct Claim {
    pub(crate) pause: Duration,
    pub(crate) change: SwitchoverRequestChange,
}

impl SwitchoverRequests {
    pub(crate) const fn of(&self, task: PrimaryTask) -> &SwitchoverRequest {
        match task {
            PrimaryTask::Stream => &self.stream,
            PrimaryTask::Archive => &self.archive,
        }
    }

    /// Returns whether a primary has failed at this task, and no primary has succeeded since.
    pub(crate) fn is_failing(&self, task: PrimaryTask) -> bool {
        !self.of(task).attempts.is_empty()
    }

    /// Returns what `node`, the primary of `epoch`, has to record about itself, if anything.
    pub(crate) fn announce(
        &self,
        task: PrimaryTask,
        node: &str,
        epoch: u64,
        task_health: TaskHealth,
    ) -> Option<SwitchoverRequestChange> {
        let seen = self.of(task).clone();
        let mut next = seen.clone();
        match task_health {
            TaskHealth::Failing => {
                next.open_in = Some(epoch);
                next.attempts.entry(node.to_owned()).or_insert(1);
            }
            TaskHealth::CatchingUp => next.open_in = None,
            TaskHealth::Working => next = SwitchoverRequest::default(),
        }

        (next != seen).then_some(SwitchoverRequestChange { task, seen, next })
    }

    /// Returns the claim of the mirror `node`, if the primary of `epoch` fails at this task.
    pub(crate) fn claim(
        &self,
        task: PrimaryTask,
        node: &str,
        epoch: u64,
        shortest_pause: Duration,
    ) -> Option<Claim> {
        let seen = self.of(task).clone();
        if seen.open_in != Some(epoch) {
            return None;
        }

        // The request stays open, so that another mirror goes on if this switchover fails.
        let attempts = seen.attempts.get(node).copied().unwrap_or(0);
        let mut next = seen.clone();
        next.attempts.insert(node.to_owned(), attempts.saturating_add(1));

        // Commits wait for the stream, so its switchover is urgent. The archive can afford a longer
        // pause.
        let steps = match task {
            PrimaryTask::Stream => attempts,
            PrimaryTask::Archive => attempts.saturating_add(1),
        };
        let mut factor = GROWTH.pow(steps.min(MAX_GROWTH_STEPS));

        // Even at the longest pause, nodes with fewer attempts must go first.
        if steps > MAX_GROWTH_STEPS && seen.attempts.values().any(|other| *other < attempts) {
            factor += factor / GROWTH;
        }

        let pause = shortest_pause * factor;
        Some(Claim { pause, change: SwitchoverRequestChange { task, seen, next } })
    }

    pub(super) fn apply(&mut self, change: &SwitchoverRequestChange) -> Result<(), Refusal> {
        let switchover_request = match change.task {
            PrimaryTask::Stream => &mut self.stream,
            PrimaryTask::Archive => &mut self.archive,
        };
        if *switchover_request != change.seen {
            return Err(Refusal::Stale);
        }

        switchover_request.clone_from(&change.next);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [&str; 3] = ["a", "b", "c"];

    #[derive(Default)]
    struct Group {
        switchover_requests: SwitchoverRequests,
        primary: usize,
        epoch: u64,
    }

    impl Group {
        fn announce(&mut self, task: PrimaryTask, task_health: TaskHealth) {
            let node = NODES[self.primary];
            if let Some(change) =
                self.switchover_requests.announce(task, node, self.epoch, task_health)
            {
                self.switchover_requests.apply(&change).unwrap();
            }
        }

        fn claim(&self, task: PrimaryTask, node: usize) -> Option<Claim> {
            self.switchover_requests.claim(task, NODES[node], self.epoch, Duration::from_secs(1))
        }

        /// Lets the primary fail, and returns its successor with the seconds that it has waited.
        fn fail(&mut self, task: PrimaryTask) -> (usize, u64) {
            self.announce(task, TaskHealth::Failing);
            let (node, claim) = (0..NODES.len())
                .filter(|node| *node != self.primary)
                .map(|node| (node, self.claim(task, node).unwrap()))
                .min_by_key(|(_, claim)| claim.pause)
                .unwrap();

            self.switchover_requests.apply(&claim.change).unwrap();
            self.primary = node;
            self.epoch += 1;
            (node, claim.pause.as_secs())
        }
    }

    #[test]
    fn the_role_goes_round_with_a_growing_pause_until_the_duty_works() {
        let mut group = Group::default();
        let attempts = [(); 6].map(|()| group.fail(PrimaryTask::Stream));
        assert_eq!(attempts, [(1, 1), (2, 1), (0, 4), (1, 4), (2, 4), (0, 16)]);

        group.announce(PrimaryTask::Stream, TaskHealth::Working);
        assert_eq!(group.fail(PrimaryTask::Stream), (1, 1));
    }

    #[test]
    fn every_node_keeps_getting_turns_at_the_longest_pause() {
        let mut group = Group::default();
        let attempts = [(); 60].map(|()| group.fail(PrimaryTask::Archive));

        let latest = &attempts[57..];
        assert!((0..3).all(|node| latest.iter().any(|turn| turn.0 == node)), "{latest:?}");
        assert!(latest.iter().all(|turn| turn.1 == 1024), "{latest:?}");
    }

    #[test]
    fn an_archive_that_fails_everywhere_does_not_delay_help_for_the_stream() {
        let mut group = Group::default();
        for _ in 0..5 {
            group.fail(PrimaryTask::Archive);
            group.announce(PrimaryTask::Archive, TaskHealth::CatchingUp);
        }

        assert_eq!(group.fail(PrimaryTask::Archive).1, 64);
        assert_eq!(group.fail(PrimaryTask::Stream).1, 1);
    }

    #[test]
    fn a_successor_keeps_the_role_until_it_fails_itself() {
        let mut group = Group::default();
        group.fail(PrimaryTask::Stream);
        assert!(group.claim(PrimaryTask::Stream, 2).is_none());
    }

    #[test]
    fn one_of_two_claims_wins_and_the_other_mirror_is_next_if_that_switchover_fails() {
        let mut group = Group::default();
        group.announce(PrimaryTask::Stream, TaskHealth::Failing);

        let [first, second] = [1, 2].map(|node| group.claim(PrimaryTask::Stream, node).unwrap());
        group.switchover_requests.apply(&first.change).unwrap();
        assert_eq!(group.switchover_requests.apply(&second.change), Err(Refusal::Stale));
        assert_eq!(group.fail(PrimaryTask::Stream), (2, 1));
    }
}
