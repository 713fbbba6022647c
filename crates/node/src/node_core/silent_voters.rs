//! The voters that do not answer this node, and what follows from their silence.

use std::time::Duration;

use outrigger_replica::Role;
use outrigger_replica::internals::voters::VoterId;
use outrigger_wal::Micros;

use super::NodeCore;
use super::description::anybody_at;
use super::event::Request;
use super::replacement::Silence;
use super::tasks::Task;

/// The pause between two looks at a voter that does not answer.
const ABSENTEE_PAUSE: Duration = Duration::from_secs(2);

/// A voter that has answered no request since one has failed.
#[derive(Clone, Copy, Debug)]
pub(super) struct SilentVoter {
    since: Micros,
    next_probe: Micros,
}

impl NodeCore {
    /// Looks at a voter that does not answer. It may have left for a new generation, which the
    /// nodes that were named as lost learn in no other way if they still run. Or it may have lost
    /// its disk, and have no seed that leads it back.
    pub(super) fn on_voter_unreachable(&mut self, voter: VoterId) {
        let Some(open) = &mut self.open_replica else { return };
        let first = SilentVoter { since: self.now, next_probe: self.now.plus(ABSENTEE_PAUSE) };
        let silent = open.silent_voters.entry(voter).or_insert(first);

        if silent.next_probe <= self.now && !self.tasks.is_waiting(Task::SilentVoter) {
            silent.next_probe = self.now.plus(ABSENTEE_PAUSE);
            let addresses = open.quorum.addresses(voter);
            let nodes: Vec<_> = addresses.iter().map(|address| anybody_at(address)).collect();
            let request = Request::Introduce { address: self.options.address.clone() };
            self.ask(Task::SilentVoter, nodes, &request, self.timeouts.describe);
        }
    }

    /// Forgets the voters that have left, so that one which returns begins without a silence.
    pub(super) fn forget_former_voters(&mut self) {
        let Some(open) = &mut self.open_replica else { return };
        open.silent_voters.retain(|voter, _| open.quorum.voters().addresses(*voter).is_some());
    }

    /// Returns the other voters that do not answer.
    pub(super) fn silences(&self) -> Vec<(VoterId, Silence)> {
        let own = self.vote.as_ref().map(|vote| vote.id());
        let silent = self.open_replica.iter().flat_map(|open| &open.silent_voters);
        let judge = |silent: &SilentVoter| {
            let is_gone = self.now.since(silent.since) >= self.timeouts.stale;
            if is_gone { Silence::Lasting } else { Silence::Recent }
        };
        let others = silent.filter(|(voter, _)| Some(**voter) != own);
        others.map(|(voter, silent)| (*voter, judge(silent))).collect()
    }

    /// Returns how many more nodes the group can lose, whichever they are, and still commit.
    pub(super) fn can_lose(&self) -> Option<usize> {
        let primary = self.replica().filter(|replica| replica.role == Role::Primary)?;
        let silent = &self.open_replica.as_ref()?.silent_voters;
        let value = self.recorded.as_ref()?;

        let answering = value.voters.iter().filter(|(voter, _)| !silent.contains_key(voter));
        let spare_votes = answering.count().saturating_sub(value.voters.len() / 2 + 1);
        let in_sync = primary.mirrors_in_sync + 1;
        Some(spare_votes.min(in_sync.saturating_sub(value.config.required_copies())))
    }
}
