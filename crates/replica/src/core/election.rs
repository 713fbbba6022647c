//! How a replica becomes primary, after a restart, a takeover, a promotion or a switchover (S5).
//!
//! 1. An epoch is recorded for it. It uses the set that is recorded with that epoch, and changes no
//!    set until the epoch has begun.
//! 2. It asks the members for their logs. Each one persists the epoch and finishes its writes
//!    before it answers, so it acknowledges nothing more to an earlier primary.
//! 3. It waits for so many intact members that every majority has one of them.
//! 4. It fetches the best of their logs, by last epoch and then by length.
//! 5. An `EpochBegin` block opens the epoch.
//!
//! This is the view change of Viewstamped Replication, in which the chosen replica fetches what it
//! lacks. In Raft it would lose the vote instead, but here a coordinator may have chosen it, or it
//! may be the only one that reaches a majority of the voters.

use bytes::Bytes;
use outrigger_net::internals::{Verdict, compare_histories, split_blocks};
use outrigger_net::{Message, ShardConfig};
use outrigger_wal::{DurableMark, Epoch, InstanceId, Lsn};

use super::ReplicaCore;
use super::durable_floor::is_below_floor;
use super::event::{Action, Event, FailureCause, LinkId};
use super::levels::LevelProgress;
use super::peers::Peers;
use super::phase::{Election, MarkedTruncation, Origin, Phase, PrimaryState, TailAdoption};
use super::read_index::ReadIndex;
use crate::control::Truncation;
use crate::rules::Rule;

/// Why a candidate cannot append the blocks that it has fetched.
#[derive(Debug, thiserror::Error)]
enum TailError {
    #[error(transparent)]
    Frame(#[from] outrigger_net::Error),
    #[error(transparent)]
    Log(#[from] outrigger_wal::Error),
}

impl ReplicaCore {
    /// Becomes the candidate of an epoch that is recorded with `config`.
    pub(super) fn begin_election(
        &mut self,
        config: &ShardConfig,
        epoch: Epoch,
        origin: Origin,
        out: &mut Vec<Action>,
    ) {
        let me = self.instance();
        let followed_epoch = self.history_epoch();

        // S10: an administrator has accepted whatever this replica had lost by then.
        if config.accepted_loss_end(me, followed_epoch).is_some() {
            self.control.is_lost = false;
        }

        let end = self.log.end();
        if let Some(floor) =
            is_below_floor(config, me, DurableMark { epoch: followed_epoch, lsn: end })
            && self.rules.enforces(Rule::S6Floor)
        {
            out.push(Action::Event(Event::BelowDurableFloor { end, floor }));
            self.mark_lost();
            self.report(None, out);
        }

        self.control.epoch = epoch;
        // Unlike `persist`, this schedules no write if an earlier one already covers the epoch.
        let generation = self.control_writer.persist_accepted(&self.control);

        let mut peers = Peers::new(me, config, self.rules, self.now);
        if origin == Origin::Primary {
            peers.extend_grace(self.startup_grace_until);
        }
        self.phase = Phase::Electing(Election { epoch, generation, peers, adoption: None, origin });
    }

    /// Takes the next step towards becoming primary, if this replica is on that way.
    pub(super) fn poll_election(&mut self, out: &mut Vec<Action>) {
        let retry_interval = self.options.config_retry_interval;
        let is_request_due = self.pending_configs.is_empty()
            && self.config_requested_at.is_none_or(|at| self.now.since(at) >= retry_interval);

        match &self.phase {
            Phase::Waiting if is_request_due => {
                self.config_requested_at = Some(self.now);
                out.push(Action::ReadConfig);
            }
            Phase::ProposingEpoch(proposed) if is_request_due => {
                // A retry repeats the same epoch and version. If the first attempt succeeded, the
                // answer shows that.
                if let Some(config) = &self.config {
                    out.push(Action::SwapConfig {
                        expected: config.version,
                        new: proposed.clone(),
                    });
                }
                self.config_requested_at = Some(self.now);
            }
            Phase::Electing(election) if self.control_writer.is_persisted(election.generation) => {
                self.poll_connections(out);
                if !self.poll_tail_adoption(out) {
                    self.compare_logs(out);
                }

                let mut output = self.output(out);
                if let Phase::Electing(election) = &mut self.phase {
                    election.peers.keep_answers(self.options.keepalive_interval, &mut output);
                }
            }
            _ => {}
        }
    }

    /// Fetches a better log, or begins the epoch, once enough members have answered.
    fn compare_logs(&mut self, out: &mut Vec<Action>) {
        let Some(peers) = self.phase.peers() else { return };
        let Some(config) = self.config.as_deref() else { return };

        let own = self.history();
        let is_intact = !own.is_lost || !self.rules.enforces(Rule::S6Lost);
        let heard = peers.answers(config).count() + usize::from(is_intact);
        let has_quorum = heard >= config.election_quorum() || !self.rules.enforces(Rule::S5Hear);

        // A disk may forget its last writes in a restart, and no replica can tell that by itself.
        let wants_more =
            !self.is_log_compared && peers.is_answer_pending(config, &self.options, self.now);

        if has_quorum && !wants_more {
            if let Some(from) = peers.best_log(config, &own)
                && self.rules.enforces(Rule::S5Adopt)
            {
                self.begin_tail_adoption(from, out);
                return;
            }

            if own.rank() >= config.commit {
                if self.log.is_drained() {
                    self.become_primary(out);
                }
                return;
            }
        }

        // S6: only another member could supply what this log lacks.
        if config.members().count() == 1 {
            if !own.is_lost {
                let floor = config.commit.lsn;
                out.push(Action::Event(Event::BelowDurableFloor { end: own.end, floor }));
            }
            self.step_down_as_unfit("it has lost log, and is the only member", out);
        }
    }

    /// Starts to take over the tail of a more advanced replica. The local log is first truncated
    /// where the two diverge.
    fn begin_tail_adoption(&mut self, from: InstanceId, out: &mut Vec<Action>) {
        let mine = self.history();
        let Phase::Electing(election) = &mut self.phase else { return };
        let Some(peer) = election.peers.get(from) else { return };
        let Some(link) = peer.link() else { return };
        let Some(theirs) = peer.answer().cloned() else { return };

        let truncate_to = match compare_histories(&theirs, &mine) {
            Verdict::Continue { .. } => None,
            Verdict::Truncate { to } | Verdict::ReplicaAhead { at: to } => Some(to),
            _ => {
                self.step_down_as_unfit("it needs a base backup to reach the best log", out);
                return;
            }
        };

        if truncate_to.is_some() && self.history.is_truncated_for(self.control.epoch) {
            // A log is truncated at most once per epoch. A second truncation would withdraw what
            // was reported since the first one, and a late report would then look valid (S6).
            self.step_down("the local log was already truncated for this epoch", out);
            if let Some(config) = self.config.clone() {
                self.propose_epoch(&config, out);
            }
            return;
        }

        let mut truncation = None;
        if let Some(to) = truncate_to {
            // No hash is needed here: the first adopted block proves by its running hash that the
            // logs agree before it.
            self.control.truncation = Some(Truncation { to, hash: None });
            truncation = Some(MarkedTruncation { to, generation: self.control_writer.persist() });
        }

        let adoption = TailAdoption { from, link, end: theirs.end, truncation, requested_to: None };
        if let Phase::Electing(election) = &mut self.phase {
            election.adoption = Some(adoption);
        }
        self.poll_tail_adoption(out);
    }

    /// Continues the adoption of a tail. Returns whether one is still in progress.
    fn poll_tail_adoption(&mut self, out: &mut Vec<Action>) -> bool {
        let end = self.log.end();
        let mut output = self.output(out);
        let Phase::Electing(election) = &mut self.phase else { return false };
        let Some(adoption) = election.adoption.as_mut() else { return false };

        if let Some(MarkedTruncation { to, generation }) = adoption.truncation {
            let epoch = election.epoch;
            if self.control_writer.is_persisted(generation) {
                self.begin_truncation(epoch, to, None, out);
            }
            return true;
        }

        if end >= adoption.end {
            // The whole tail has arrived, but it counts only once it is on disk.
            if !self.log.is_drained() {
                return true;
            }
            election.adoption = None;
            return false;
        }

        let connection = election.peers.connected(adoption.from);
        let Some(connection) = connection.filter(|connection| connection.link() == adoption.link)
        else {
            // The connection was lost. Keep the received blocks and request the rest again.
            election.adoption = None;
            return false;
        };

        // A member that has lagged for long may lack far more than fits in memory.
        if adoption.requested_to.is_none_or(|to| end >= to && self.log.is_drained()) {
            let to = adoption.end.min(end.saturating_add(self.options.window_bytes));
            adoption.requested_to = Some(to);
            connection.send(Message::Fetch { from: end, to }, &mut output);
        }
        true
    }

    /// Appends blocks of another replica's log tail.
    pub(super) fn on_tail_blocks(
        &mut self,
        link: LinkId,
        start: Lsn,
        lens: &[(u32, u32)],
        body: &Bytes,
        out: &mut Vec<Action>,
    ) {
        let Phase::Electing(election) = &self.phase else { return };
        let Some(adoption) = election.adoption else { return };
        if adoption.link != link || adoption.requested_to.is_none() {
            return;
        }

        if let Err(error) = self.append_tail_blocks(start, lens, body) {
            self.drop_connection(link, &error.to_string(), out);
        }
    }

    fn append_tail_blocks(
        &mut self,
        start: Lsn,
        lens: &[(u32, u32)],
        body: &Bytes,
    ) -> Result<(), TailError> {
        let blocks = split_blocks(start, lens, body.clone(), self.log.id())?;
        for block in blocks {
            self.log.receive(self.now, block)?;
        }
        Ok(())
    }

    /// Becomes primary: seals an `EpochBegin` block after everything in the log.
    fn become_primary(&mut self, out: &mut Vec<Action>) {
        let Phase::Electing(election) = self.phase.take() else { return };
        let Some(config) = self.config.clone() else { return };
        let heard = election.peers.answers(&config).map(|(member, _)| member).collect();

        // L5: a block names only commits that every member holds, and this primary has yet to learn
        // what the members of a larger set hold.
        if self.rules.enforces(Rule::L5Stamp) {
            let on_all = if config.commits_on_all_members() { self.commit } else { Lsn::ZERO };
            self.log.limit_sealed_commit(on_all);
        }

        let start = match self.log.begin_epoch(election.epoch, self.instance()) {
            Ok(start) => start,
            Err(error) => {
                self.fail(FailureCause::Other, error.to_string(), out);
                return;
            }
        };

        if election.origin == Origin::Mirror {
            self.counters.promotions = self.counters.promotions.saturating_add(1);
        } else {
            self.counters.restarts = self.counters.restarts.saturating_add(1);
        }

        self.set_history_epoch(election.epoch, out);
        self.control.has_joined = true;
        self.control.is_lost = false;
        self.is_log_compared = true;

        // Replicas may have truncated their logs since an earlier epoch. Only the common retention
        // point (`retain_from`) is certain, so each replication slot starts there. Mirrors retain
        // their log from that point too, so a deposed primary can catch up from its successor.
        self.control.slots.clear();
        let generation = self.control_writer.persist();

        let mut peers = election.peers;
        if election.origin == Origin::Mirror {
            peers.restart_grace(self.now);
        }

        self.note_primary(election.epoch.number, start);
        out.push(Action::Event(Event::BecamePrimary { epoch: election.epoch, from: start, heard }));
        self.phase = Phase::Primary(PrimaryState {
            epoch: election.epoch,
            first_block_end: start.saturating_add(outrigger_wal::internals::PAGE_BYTES),
            generation,
            peers,
            has_announced_serving: false,
            switchover: None,
            levels: LevelProgress::default(),
            read_index: ReadIndex::default(),
        });
    }
}
