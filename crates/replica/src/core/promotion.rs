//! How a replica becomes primary: after a restart (S5) or as a promoted mirror (S3).
//!
//! A restarted primary first records a new epoch. Then it asks the in-sync replicas where their
//! logs end, and adopts the most advanced log. A replica that does not answer leaves the in-sync
//! set (S2), or is skipped if `min_in_sync` keeps it there. In both cases the disk then drains, and
//! an `EpochBegin` block opens the epoch.

use bytes::Bytes;
use outrigger_net::{Message, Verdict, compare_histories, split_blocks};
use outrigger_wal::{InstanceId, Lsn};

use super::ReplicaCore;
use super::event::{Action, Event, FailureCause, LinkId};
use super::levels::LevelProgress;
use super::peers::MostAdvanced;
use super::phase::{MarkedTruncation, Phase, PrimaryState, Promotion, TailAdoption};
use super::read_index::ReadIndex;
use crate::control::Truncation;
use crate::rules::Rule;

impl ReplicaCore {
    /// Takes the next step towards becoming primary, if this replica is on that way.
    pub(super) fn poll_promotion(&mut self, out: &mut Vec<Action>) {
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
            Phase::CollectingTails(collection)
                if self.control_writer.is_persisted(collection.generation) =>
            {
                self.poll_connections(out);
                self.poll_exits(out);
                self.poll_tail_collection(out);
            }
            Phase::Promoting(promotion)
                if self.control_writer.is_persisted(promotion.generation)
                    && self.log.is_drained() =>
            {
                self.become_primary(out);
            }
            _ => {}
        }
    }

    /// S5: adopts the tails of in-sync replicas until none of them is ahead of this one.
    fn poll_tail_collection(&mut self, out: &mut Vec<Action>) {
        if self.poll_tail_adoption(out) {
            return;
        }

        let own_tail = (self.log.epoch().number, self.log.end());
        let checks_floors = self.rules.enforces(Rule::S6Floor);
        let Some(peers) = self.phase.peers() else { return };
        let Some(config) = self.config.clone() else { return };

        let skipped =
            peers.dispensable(&config, &self.options, self.rules, self.own_progress(), self.now);
        match peers.most_advanced(&config, own_tail, &skipped, checks_floors) {
            MostAdvanced::Unknown => return,
            MostAdvanced::Peer(from) => {
                self.begin_tail_adoption(from, out);
                return;
            }
            MostAdvanced::Own => {}
        }

        // All counted replicas hold everything committed, and this one now holds all that they do.
        // A truncation may have outdated its own durable floor. So the durable floor decides only
        // if this is the sole in-sync replica.
        let me = self.instance();
        let is_alone = config.in_sync_set().all(|instance| instance == me);
        let floor = self.recorded_floor(&config);
        if checks_floors && is_alone && self.log.end() < floor {
            out.push(Action::Event(Event::BelowDurableFloor { end: self.log.end(), floor }));
            self.step_down("the local log ends below its durable floor", out);
            return;
        }

        self.finish_tail_collection(&skipped, out);
    }

    fn finish_tail_collection(&mut self, skipped: &[InstanceId], out: &mut Vec<Action>) {
        let Phase::CollectingTails(mut collection) = self.phase.take() else { return };
        collection.peers.finish_collecting(skipped);
        self.phase = Phase::Promoting(Promotion {
            epoch: collection.epoch,
            generation: collection.generation,
            peers: collection.peers,
            was_mirror: false,
        });

        if self.log.is_drained() {
            self.become_primary(out);
        }
    }

    /// Starts to take over the tail of a more advanced replica. The local log is first truncated
    /// where the two diverge.
    fn begin_tail_adoption(&mut self, from: InstanceId, out: &mut Vec<Action>) {
        let mine = self.history();
        let Phase::CollectingTails(collection) = &mut self.phase else { return };
        let Some(connection) = collection.peers.connected(from) else { return };

        let link = connection.link();
        let Some(theirs) = connection.history().cloned() else { return };
        let truncate_to = match compare_histories(&theirs, &mine) {
            Verdict::Continue { .. } => None,
            Verdict::Truncate { to } | Verdict::ReplicaAhead { at: to } => Some(to),
            _ => {
                let text = "the local log cannot continue from the most advanced in-sync \
                            replica; rebuild this replica"
                    .to_owned();
                self.fail(FailureCause::Other, text, out);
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

        let adoption =
            TailAdoption { from, link, end: theirs.end, truncation, is_requested: false };
        if let Phase::CollectingTails(collection) = &mut self.phase {
            collection.adoption = Some(adoption);
        }
        self.poll_tail_adoption(out);
    }

    /// Continues the adoption of a tail. Returns whether one is still in progress.
    fn poll_tail_adoption(&mut self, out: &mut Vec<Action>) -> bool {
        let end = self.log.end();
        let mut output = self.output(out);
        let Phase::CollectingTails(collection) = &mut self.phase else { return false };
        let Some(adoption) = collection.adoption.as_mut() else { return false };

        if let Some(MarkedTruncation { to, generation }) = adoption.truncation {
            let epoch = collection.epoch;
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
            collection.adoption = None;
            return false;
        }

        let connection = collection.peers.connected(adoption.from);
        let Some(connection) = connection.filter(|connection| connection.link() == adoption.link)
        else {
            // The connection was lost. Keep the received blocks and request the rest again.
            collection.adoption = None;
            return false;
        };

        if !adoption.is_requested {
            adoption.is_requested = true;
            connection.send(Message::Fetch { from: end, to: adoption.end }, &mut output);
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
        let Phase::CollectingTails(collection) = &self.phase else { return };
        let Some(adoption) = collection.adoption else { return };
        if adoption.link != link || !adoption.is_requested {
            return;
        }

        if let Err(reason) = self.append_tail_blocks(start, lens, body) {
            self.drop_connection(link, &reason, out);
        }
    }

    fn append_tail_blocks(
        &mut self,
        start: Lsn,
        lens: &[(u32, u32)],
        body: &Bytes,
    ) -> Result<(), String> {
        let blocks = split_blocks(start, lens, body.clone(), self.log.id())
            .map_err(|error| error.to_string())?;
        for block in blocks {
            self.log.receive(self.now, block).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Becomes primary: seals an `EpochBegin` block after everything in the log.
    fn become_primary(&mut self, out: &mut Vec<Action>) {
        let Phase::Promoting(promotion) = self.phase.take() else {
            return;
        };

        let start = match self.log.begin_epoch(promotion.epoch, self.instance()) {
            Ok(start) => start,
            Err(error) => {
                self.fail(FailureCause::Other, error.to_string(), out);
                return;
            }
        };

        if promotion.was_mirror {
            self.counters.promotions = self.counters.promotions.saturating_add(1);
        } else {
            self.counters.restarts = self.counters.restarts.saturating_add(1);
        }

        self.set_history_epoch(promotion.epoch, out);
        self.control.in_sync = true;

        // Replicas may have truncated their logs since an earlier epoch. Only the common retention
        // point is certain.
        self.control.slots.clear();
        let generation = self.control_writer.persist();

        let mut peers = promotion.peers;
        if promotion.was_mirror {
            peers.restart_grace(self.now);
        }

        out.push(Action::Event(Event::BecamePrimary { epoch: promotion.epoch, from: start }));
        self.phase = Phase::Primary(PrimaryState {
            epoch: promotion.epoch,
            first_block_end: start.saturating_add(outrigger_wal::PAGE_BYTES),
            generation,
            peers,
            has_announced_serving: false,
            switchover: None,
            levels: LevelProgress::default(),
            read_index: ReadIndex::default(),
        });
    }
}
