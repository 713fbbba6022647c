//! The replicated state: one history of PostgreSQL's log, and which server may extend it.
//!
//! That server is the *source*, and its connection is a *session*. Whatever could make the source
//! unacceptable closes the session, so that it has to pass all checks again before it appends.
//!
//! A command can be delayed indefinitely, so each one identifies the state that it applies to.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::catch_up::CatchUp;
use super::group_log::{Fence, Log, Server};
use super::guarantee::CommitGuarantee;
use super::history::Branch;
use super::refusal::Refusal;
use super::retention::{Policy, WhenFull};
use super::scanner::{Digest, PageFlags};
use super::switchover_request::{PrimaryTask, SwitchoverRequestChange, SwitchoverRequests};
use crate::rules::Rule;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Mode {
    /// The group acknowledges nothing and uses no replication slot.
    Observe,
    /// The group is a synchronous standby with a replication slot.
    Protect,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Opens a session, if the state is still `seen`. `tail` is the digest of the server's bytes in
    /// [`super::Scanner::tail`], unless it has removed them.
    Connect { seen: Receipt, server: Arc<Server>, tail: Option<Digest> },
    /// As [`Self::AppendByMagic`], but reads the flags of every page as PostgreSQL 18 does. Stored
    /// logs have this command, and so has a group with a node that does not know version 3.
    Append { session: u64, position: u64, bytes: Bytes },
    /// Records the settings that the source had when its log ended at `flushed`.
    CommitGuarantee { seen: Revision, guarantee: CommitGuarantee, flushed: u64 },
    /// Records the group's id. A changed id means that commands may have been lost.
    Generation(u128),
    /// Records the newest timeline among all servers, which were asked in this generation.
    NewestTimeline { generation: u128, timeline: u32 },
    /// Records the outcome of `take-over --check` on the server with this address.
    TakeOverChecked { server: String, outcome: TakeOverCheck },
    /// Records what is in the archive.
    Archived { resets: u32, end: u64, timeline: u32 },
    /// As [`Self::Declare`] without `when_full`, for a group with a node that knows only version 1.
    Retain { node: String, policy: Policy, members: Vec<String> },
    /// Records the position from which a listed server needs the log.
    Need { resets: u32, server: String, from: u64 },
    /// Executes an administrator's order, and closes the session.
    Order(Order),
    /// Opens or closes a switchover request, or records a mirror's claim to it.
    SwitchoverRequest(SwitchoverRequestChange),
    /// Records the settings of one node, and forgets those of nodes that are no `members`. It needs
    /// version 2 of the commands.
    Declare { node: String, policy: Policy, when_full: WhenFull, members: Vec<String> },
    /// Adds the next bytes, which may end anywhere. A refusal closes the session. It needs version 3
    /// of the commands.
    AppendByMagic { session: u64, position: u64, bytes: Bytes },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Changes the mode. Observe mode is refused while the source's commits wait for the group.
    SetMode(Mode),
    /// Refuses the source from now on, if its newest timeline is still `branch`.
    Fence { resets: u32, branch: Branch },
    /// Accepts any server with all of the log again, if no session has opened or closed since.
    Unfence { session: u64 },
    /// Sets the log aside for any primary to begin a new one, unless it has been reset since.
    Reset { resets: u32 },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) session: u64,
    /// The position up to which the group has whole records.
    pub(crate) end: u64,
    /// The same, or 0 until the source has shown that it continues the group's log.
    pub(crate) acknowledged: u64,
}

/// Identifies a source, and the version of its guarantee that a node had read before querying it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Revision {
    resets: u32,
    timeline: u32,
    guarantees: u64,
}

/// The outcome of `take-over --check`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum TakeOverCheck {
    Passed,
    Failed { reason: String },
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    /// `None` until `init` has chosen one.
    pub(crate) mode: Option<Mode>,
    /// The id of the group, which changes when the survivors of a lost majority start a generation.
    pub(crate) generation: u128,
    /// The latest outcome for each address of a server, since that was last the source.
    pub(crate) take_over_checks: Arc<BTreeMap<String, TakeOverCheck>>,
    /// The number of resets. Each log has a directory of its own.
    pub(crate) resets: u32,
    /// Grows when a session opens or closes, so only the open one has this number.
    pub(crate) session: u64,
    /// The end of the log when the session opened, if the source had no tail to compare.
    uncompared: Option<u64>,
    pub(crate) log: Option<Log>,
    pub(crate) switchover_requests: SwitchoverRequests,
}

impl State {
    pub(crate) fn apply(&mut self, command: &Command) -> Result<Receipt, Refusal> {
        match *command {
            Command::Connect { seen, ref server, tail } => self.connect(seen, server, tail)?,
            Command::Append { session, position, ref bytes } => {
                self.append(PageFlags::Before19, session, position, bytes)?;
            }
            Command::AppendByMagic { session, position, ref bytes } => {
                self.append(PageFlags::ByMagic, session, position, bytes)?;
            }
            Command::CommitGuarantee { seen, ref guarantee, flushed } => {
                self.record_guarantee(seen, guarantee, flushed)?;
            }
            Command::Generation(generation) => self.enter(generation),
            Command::NewestTimeline { generation, timeline } => {
                Rule::NewGeneration.require(generation == self.generation, Refusal::Stale)?;
                self.log_mut()?.catch_up.learn_timeline(timeline);
            }
            Command::TakeOverChecked { ref server, ref outcome } => {
                Arc::make_mut(&mut self.take_over_checks).insert(server.clone(), outcome.clone());
            }
            Command::Archived { resets, end, timeline } => {
                Rule::KeepAcknowledged.require(resets == self.resets, Refusal::Stale)?;
                self.log_mut()?.record_archived(end, timeline);
            }
            Command::Retain { ref node, ref policy, ref members } => {
                self.log_mut()?.declare(node, policy, members);
            }
            Command::Need { resets, ref server, from } => {
                Rule::KeepForStandbys.require(resets == self.resets, Refusal::Stale)?;
                self.log_mut()?.record_need(server, from);
            }
            Command::Order(order) => {
                self.execute_order(order)?;
                self.close_session();
            }
            Command::SwitchoverRequest(ref change) => self.switchover_requests.apply(change)?,
            Command::Declare { ref node, ref policy, when_full, ref members } => {
                let log = self.log_mut()?;
                log.declare(node, policy, members);
                log.record_choice(node, when_full);
            }
        }

        if let Some(log) = &mut self.log {
            log.trim(self.mode);
        }
        Ok(self.receipt())
    }

    fn connect(
        &mut self,
        seen: Receipt,
        server: &Arc<Server>,
        tail: Option<Digest>,
    ) -> Result<(), Refusal> {
        Rule::OneSession.require(seen == self.receipt(), Refusal::Stale)?;
        self.admit(server)?;
        let log = self.log.get_or_insert_with(|| Log::new(server));
        log.compare_tail(tail)?;

        log.set_source(server);
        self.uncompared = if tail.is_none() { Some(log.end()) } else { None };
        self.session += 1;

        // The server can become a standby again only through a rewind or a backup, and both replace
        // its settings.
        Arc::make_mut(&mut self.take_over_checks).remove(&server.address);
        Ok(())
    }

    fn append(
        &mut self,
        page_flags: PageFlags,
        session: u64,
        position: u64,
        bytes: &[u8],
    ) -> Result<(), Refusal> {
        Rule::OneSession.require(session == self.session, Refusal::Stale)?;

        let log = self.log_mut()?;
        if let Err(refusal) =
            log.check_budget().and_then(|()| log.append(page_flags, position, bytes))
        {
            self.close_session();
            return Err(refusal);
        }
        Ok(())
    }

    fn enter(&mut self, generation: u128) {
        if generation == self.generation {
            return;
        }

        self.generation = generation;
        self.close_session();
        if let Some(log) = &mut self.log {
            log.catch_up = CatchUp::PrimaryUnknown;
            log.set_guarantee(&CommitGuarantee::Unknown, 0);
        }
    }

    fn record_guarantee(
        &mut self,
        seen: Revision,
        guarantee: &CommitGuarantee,
        flushed: u64,
    ) -> Result<(), Refusal> {
        let latest = self.revision()?;
        if seen.resets != latest.resets || seen.timeline != latest.timeline {
            return Err(Refusal::Stale);
        }

        // Reports arrive in any order. An outdated weaker guarantee is corrected by the next poll,
        // whereas an outdated stronger one would let a failover lose commits.
        let is_weaker = guarantee.is_weaker_than(&self.log()?.guarantee);
        Rule::WeakerGuaranteeWins.require(is_weaker || seen == latest, Refusal::Stale)?;
        self.log_mut()?.set_guarantee(guarantee, flushed);

        // With a wildcard the group could displace a real standby, so `admit` must run again. A
        // `Connect` that is still in flight may also carry settings from before a withdrawal.
        if *guarantee == CommitGuarantee::Wildcard
            || (is_weaker && Rule::WeakerGuaranteeWins.holds())
        {
            self.close_session();
        }
        Ok(())
    }

    fn execute_order(&mut self, order: Order) -> Result<(), Refusal> {
        match order {
            Order::SetMode(mode) => {
                let is_awaited = self.log().is_ok_and(|log| log.guarantee.is_given());
                if mode == Mode::Observe && is_awaited {
                    return Err(Refusal::StillNamed);
                }
                self.mode = Some(mode);
            }
            Order::Fence { .. } => {
                if order != self.fence_order()? {
                    return Err(Refusal::Stale);
                }
                self.log_mut()?.fence = Fence::SourceToo;
                self.log_mut()?.catch_up.defer_to_fence();
            }
            Order::Unfence { session } => {
                if session != self.session {
                    return Err(self.refuse_outdated_order());
                }
                self.log_mut()?.fence = Fence::Nobody;
                self.log_mut()?.catch_up.defer_to_fence();
            }
            Order::Reset { resets } => {
                if resets != self.resets {
                    return Err(self.refuse_outdated_order());
                }
                self.resets += 1;
                self.log = None;
                self.take_over_checks = Arc::default();
            }
        }
        Ok(())
    }

    const fn refuse_outdated_order(&self) -> Refusal {
        if self.log.is_some() { Refusal::Stale } else { Refusal::NoLog }
    }

    /// Makes all commands of the open session stale, including those that are on their way.
    const fn close_session(&mut self) {
        self.session += 1;
    }

    pub(crate) fn revision(&self) -> Result<Revision, Refusal> {
        let log = self.log()?;
        let timeline = log.source.history.timeline();
        Ok(Revision { resets: self.resets, timeline, guarantees: log.guarantees })
    }

    /// Returns whether an order has taken effect. If the response to an order is lost, the retry
    /// may be refused precisely because the first attempt succeeded.
    pub(crate) fn reflects(&self, order: Order) -> bool {
        match order {
            Order::Unfence { .. } => self.log().is_ok_and(|log| {
                log.fence != Fence::SourceToo && log.catch_up != CatchUp::PrimaryUnknown
            }),
            Order::Reset { resets } => self.resets > resets,
            // These orders are idempotent.
            Order::SetMode(_) | Order::Fence { .. } => false,
        }
    }

    /// Returns the order that undoes a fence set on this state, unless someone else may rely on
    /// that fence. Any later order from them makes the returned order stale.
    pub(crate) fn undo_fence(&self, fenced: Receipt) -> Option<Order> {
        let log = self.log.as_ref()?;
        let is_only_change = fenced.session == self.session + 1;
        (log.trusts_source() && is_only_change)
            .then_some(Order::Unfence { session: fenced.session })
    }

    /// Returns the order that fences the present source, and no later one.
    pub(crate) fn fence_order(&self) -> Result<Order, Refusal> {
        let history = &self.log()?.source.history;
        let branch = *history.branches.last().ok_or(Refusal::NoLog)?;
        Ok(Order::Fence { resets: self.resets, branch })
    }

    /// Runs the checks on a prospective source that do not need its log.
    pub(crate) fn admit(&self, server: &Server) -> Result<(), Refusal> {
        Rule::OnePrimaryOfOneSystem.require(!server.is_standby, Refusal::InRecovery)?;
        if self.mode == Some(Mode::Protect) && server.guarantee == CommitGuarantee::Wildcard {
            return Err(Refusal::Wildcard);
        }

        if let Some(log) = &self.log {
            log.compare_history(server, log.end())?;
            log.check_fence(server)?;

            // A promoted standby may be the one that the group waits for. Only accepting it ends
            // that wait, because the need of a primary is recorded only once it is the source.
            let is_successor = server.address != log.source.address;
            if !is_successor || !log.waits_for_standbys(self.mode) {
                log.check_budget()?;
            }
        }
        Ok(())
    }

    /// As [`Self::admit`], for a mirror that would become the primary because of `task`. An
    /// exhausted budget, which is checked last, is no obstacle to archiving, because archiving
    /// frees it.
    pub(crate) fn admit_for(&self, task: PrimaryTask, server: &Server) -> Result<(), Refusal> {
        match self.admit(server) {
            Err(Refusal::OverBudget { .. }) if task == PrimaryTask::Archive => Ok(()),
            verdict => verdict,
        }
    }

    /// Returns how far a standby has to replay to have every acknowledged commit. `is_synchronous`
    /// says that the standby is itself listed in `synchronous_standby_names`.
    pub(crate) fn promotion_target(&self, is_synchronous: bool) -> Result<u64, Refusal> {
        let log = self.log()?;
        if self.mode != Some(Mode::Protect) {
            return Err(Refusal::OnlyObserving);
        }
        Rule::NewGeneration.require(log.has_caught_up(), Refusal::NewGeneration)?;
        if !log.guarantee.is_given() {
            return Err(Refusal::NoGuarantee(log.guarantee.clone()));
        }
        if log.guarantee == CommitGuarantee::InGroupOrOnStandby && !is_synchronous {
            return Err(Refusal::NeedsStandby);
        }

        // Commits before `guaranteed_from` may not have waited for the group. If its log does not
        // reach that far, the standby must have the rest from elsewhere.
        Ok(log.end().max(log.guaranteed_from))
    }

    /// Returns the address of the only server that clients may use. There is none during a
    /// failover, and an observer cannot know it, because PostgreSQL fails over without asking it.
    pub(crate) fn true_primary(&self) -> Option<&str> {
        let log = self.log.as_ref()?;
        if self.mode != Some(Mode::Protect) || !log.trusts_source() {
            return None;
        }
        Some(&log.source.address)
    }

    pub(crate) fn receipt(&self) -> Receipt {
        let end = self.log.as_ref().map_or(0, |log| log.end_by(Rule::AcknowledgeWholeRecords));

        // A source with no tail to compare is unproven until one of its records links to our last
        // one.
        let is_unproven = self.uncompared == Some(end);
        let acknowledged = if is_unproven { 0 } else { end };
        Receipt { session: self.session, end, acknowledged }
    }

    pub(crate) fn log(&self) -> Result<&Log, Refusal> {
        self.log.as_ref().ok_or(Refusal::NoLog)
    }

    fn log_mut(&mut self) -> Result<&mut Log, Refusal> {
        self.log.as_mut().ok_or(Refusal::NoLog)
    }
}
