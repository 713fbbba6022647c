//! The mirror role: accepts a primary's handshake, truncates any divergent log, and then writes and
//! acknowledges blocks.
//!
//! - S0: a mirror refuses connections and messages from deposed primaries.
//! - S4: a mirror persists that it has joined the recorded set before it confirms the join.
//! - S5: a mirror finishes its in-flight writes before it reports where its log ends.
//! - S6: a mirror that may have lost acknowledged records answers no primary until it knows the
//!   recorded epoch.
//! - S7: a mirror records a truncation in the control file before it removes any data.

use bytes::Bytes;
use outrigger_net::internals::{LocalIdentity, check_hello};
use outrigger_net::{
    Envelope, Message, RebuildRisk, ReceiverStage, RefusalReason, Role as PeerRole,
};
use outrigger_wal::internals::RecoverOptions;
use outrigger_wal::internals::disk::Retries;
use outrigger_wal::internals::{Fetch, Log};
use outrigger_wal::{
    Block, DiskError, Epoch, Error, InstanceId, Lsn, Micros, RecoveredLog, RunningHash, Shortage,
};

use super::ReplicaCore;
use super::durable_floor::LogHistory;
use super::event::{Action, Event, FailureCause, LinkId};
use super::log_reads::ReadPurpose;
use super::op_ids::first_log_op;
use super::phase::{MirrorState, Phase};
use super::primary_stream::PrimaryStream;
use crate::control::{ControlFile, Truncation};
use crate::epoch_table::merge_epoch_tables;
use crate::log_recovery::is_truncation_refused;
use crate::rules::{Rule, Rules};

/// Why a mirror cannot follow a primary with the data that it has.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BaseBackupNeed {
    /// The epoch of that primary. Another primary may have other data, so this says nothing about
    /// later epochs.
    pub epoch: Epoch,
    /// Why streaming cannot bring the replica up to date, for an administrator.
    pub reason: String,
    /// What replacing the mirror's data by that primary's would cost.
    pub risk: RebuildRisk,
    /// Whether its own store is corrupt, so that it does not merely lack log.
    pub is_store_corrupt: bool,
}

/// LIMIT: stored bytes that may wait for the disk. A primary that sends more ignores its window.
const MAX_UNWRITTEN_BYTES: u64 = 64 << 20;
/// Size of one message of a requested log tail, in bytes.
const TAIL_CHUNK_BYTES: u64 = 256 << 10;

/// Reason to refuse a connection or message, as a typed value and as text.
type Refusal = (RefusalReason, String);

/// Why a mirror's log cannot continue where the primary starts its stream.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("the primary continues at {from}, which does not match this log; it ends at {end}")]
    Mismatch { from: Lsn, end: Lsn },
    #[error(
        "the primary requires a truncation to {from}, but records up to {committed} are committed"
    )]
    TruncatesCommits { from: Lsn, committed: Lsn },
}

/// A truncation that waits, because the operating system has refused to open a file.
#[derive(Clone, Debug)]
pub(super) struct RefusedTruncation {
    pub(super) fault: DiskError,
    /// `None` during the next attempt.
    pub(super) retry_at: Option<Micros>,
}

impl ReplicaCore {
    /// Ends the stream from the primary, which has not closed the connection.
    pub(super) fn dismiss_primary(&mut self, out: &mut Vec<Action>) {
        if let Some(stream) = self.phase.take_stream() {
            out.push(Action::Hangup(stream.link()));
        }
    }

    /// Forgets the stream from the primary, whose connection is closed.
    pub(super) fn on_stream_closed(&mut self) {
        if let Some(stream) = self.phase.take_stream() {
            self.links.on_closed(stream.link(), stream.primary());
        }
    }

    /// Closes the connection of the primary, which needs to connect again.
    fn make_primary_reconnect(&mut self, out: &mut Vec<Action>) {
        if let Some(stream) = self.phase.stream() {
            out.push(Action::Hangup(stream.link()));
        }
        self.on_stream_closed();
    }

    /// Refuses a message of the primary, and ends its stream.
    fn refuse_stream(&mut self, reason: RefusalReason, text: String, out: &mut Vec<Action>) {
        if let Some(stream) = self.phase.stream() {
            let link = stream.link();
            let session = stream.session();
            self.refuse(link, session, reason, text, out);
            self.on_stream_closed();
        }
    }

    /// Returns why this replica last needed a base backup, unless it has withdrawn that need.
    #[must_use]
    pub const fn base_backup_need(&self) -> Option<&BaseBackupNeed> {
        self.base_backup_need.as_ref()
    }

    fn record_base_backup_need(&mut self, reason: String, risk: RebuildRisk) {
        let epoch = self.epoch();
        let is_store_corrupt = self.is_store_corrupt();
        self.base_backup_need = Some(BaseBackupNeed { epoch, reason, risk, is_store_corrupt });
    }

    /// Tells the primary that this replica needs a base backup, and ends the stream.
    fn request_base_backup(&mut self, text: String, risk: RebuildRisk, out: &mut Vec<Action>) {
        if let Some(stream) = self.phase.stream() {
            let link = stream.link();
            let session = stream.session();
            self.record_base_backup_need(text.clone(), risk);
            self.output(out).send_needs_base_backup(link, session, text, risk);
            self.make_primary_reconnect(out);
        }
    }

    /// Handles an incoming connection. It is accepted from a primary whose epoch is not stale.
    pub(super) fn on_hello(
        &mut self,
        link: LinkId,
        envelope: &Envelope,
        message: &Message,
        out: &mut Vec<Action>,
    ) {
        let primary = match self.check_primary(envelope, message) {
            Ok(primary) => primary,
            Err((reason, text)) => {
                if reason == RefusalReason::EpochConflict {
                    let ours = self.control.epoch;
                    let theirs = envelope.epoch;
                    out.push(Action::Event(Event::ForeignNonce { ours, theirs }));
                }
                self.refuse(link, envelope.session, reason, text, out);
                return;
            }
        };

        self.step_down("a primary with a higher epoch connected", out);
        self.dismiss_primary(out);
        self.primary_marks.commit = self.commit;

        if self.control.epoch != envelope.epoch || self.control.version < envelope.version {
            self.control.epoch = envelope.epoch;
            self.control.version = self.control.version.max(envelope.version);

            // S8: the primary's coordinator may have reused the version of the stored configuration
            // for another epoch. In that case its coordinator epoch is not adopted.
            let own = self.control.config.as_ref().filter(|own| own.version == envelope.version);
            if own.is_none_or(|own| own.epoch == envelope.epoch) {
                let coordinator = self.control.coordinator_epoch.max(envelope.coordinator_epoch);
                self.control.coordinator_epoch = coordinator;
            }
        }

        // This voids a truncation that an earlier `Start` requested and that has not begun.
        self.control.truncation = None;
        let generation = self.control_writer.persist_accepted(&self.control);
        let stream = PrimaryStream::new(link, primary, envelope, generation, self.now);
        self.phase = Phase::Mirror(MirrorState { stream: Some(stream), forced_step_down: None });
    }

    /// Returns the instance that connects, if it is a primary that this replica must follow.
    fn check_primary(&self, envelope: &Envelope, hello: &Message) -> Result<InstanceId, Refusal> {
        let id = self.control.identity;
        check_hello(&LocalIdentity::from(id), envelope, hello)?;

        let not_configured = |text| Err((RefusalReason::NotInConfiguration, text));
        let Message::Hello { role: PeerRole::Primary, from, .. } = hello else {
            return not_configured("only a primary may connect to a replica".to_owned());
        };

        let config = self.config.as_ref();
        if config.is_some_and(|config| config.replica(*from).is_none()) {
            return not_configured(format!("{from} is not a replica of shard {}", id.shard));
        }

        // An older configuration must not exclude the primary: it may have been readmitted since.
        let known = config.filter(|known| known.version >= envelope.version);
        if known.is_some_and(|known| known.is_excluded(*from)) {
            return not_configured(format!("{from} is excluded from shard {}", id.shard));
        }

        // S0: the epoch decides, then the version. The coordinator epoch fences only messages of
        // coordinators. A valid primary may not know the newest coordinator yet.
        let leads_epoch = self.phase.peers().is_some();
        check_epoch(&self.control, leads_epoch, self.rules, envelope)?;

        if self.is_truncating() || self.phase.is_down() || self.is_closing {
            let text = "this replica is not ready: it is truncating its log, shutting down, or \
                        has failed";
            return Err((RefusalReason::NotReady, text.to_owned()));
        }

        if !self.is_fenced_for(envelope.epoch) {
            let text = "this replica has lost data, and has yet to learn the recorded epoch";
            return Err((RefusalReason::NotReady, text.to_owned()));
        }
        Ok(*from)
    }

    /// S6: returns whether this replica may answer a primary of `epoch`.
    ///
    /// A lost replica may have forgotten its promise to a later primary. Data is lost only between
    /// two processes, so any configuration that this process has received replaces that promise.
    fn is_fenced_for(&self, epoch: Epoch) -> bool {
        !self.control.is_lost
            || !self.rules.enforces(Rule::S6Promise)
            || (self.config.is_some() && epoch.number >= self.control.accepted_epoch().number)
    }

    /// Handles a message on the stream from the primary.
    pub(super) fn on_primary_message(
        &mut self,
        link: LinkId,
        envelope: &Envelope,
        message: Message,
        body: &Bytes,
        out: &mut Vec<Action>,
    ) {
        let end = self.log.end();
        let log = self.log.id();
        let now = self.now;
        let mut output = self.output(out);
        let Some(stream) = self.phase.stream_on(link) else { return };

        let is_stale = self.rules.enforces(Rule::S0Epoch) && envelope.epoch != stream.epoch();
        if envelope.session != stream.session() || is_stale {
            let text = "the message belongs to another stream session or epoch".to_owned();
            self.refuse_stream(RefusalReason::StaleEpoch, text, out);
            return;
        }

        stream.on_received(now);
        match (stream.stage(), message) {
            (
                ReceiverStage::Negotiating,
                Message::Start { from, hash, in_sync, is_store_corrupt },
            ) => {
                if let Err(error) = self.check_start(from, hash) {
                    self.request_base_backup(error.to_string(), RebuildRisk::LosesCommits, out);
                } else if let Some(text) = self.reason_to_replace_store(is_store_corrupt) {
                    self.request_base_backup(text, RebuildRisk::None, out);
                } else {
                    self.begin_stream(from, hash, in_sync);
                }
            }
            (ReceiverStage::Negotiating, Message::Lost) => self.mark_lost(),
            (ReceiverStage::Negotiating, Message::Fetch { from, to }) if from < to.min(end) => {
                stream.request_tail(from, to.min(end));
            }
            (ReceiverStage::Streaming, Message::Data { start, commit, retain_from, lens }) => {
                match stream.blocks(log, start, &lens, body) {
                    Ok(blocks) => {
                        self.primary_marks.advance(commit, retain_from);
                        self.note_primary(envelope.epoch.number, commit);
                        self.receive_blocks(blocks, out);
                    }
                    Err(error) => {
                        let reason = RefusalReason::UnexpectedMessage;
                        self.refuse_stream(reason, error.to_string(), out);
                    }
                }
            }
            (ReceiverStage::Streaming, Message::Commit { commit, retain_from }) => {
                stream.on_commit(commit);
                self.primary_marks.advance(commit, retain_from);
                self.note_primary(envelope.epoch.number, commit);
            }
            // The answer's envelope carries the epoch accepted here. If it is a newer one, the
            // asking primary steps down.
            (ReceiverStage::Streaming, Message::ReadIndex { last_read }) => {
                stream.send(Message::ReadIndexAck { last_read }, &mut output);
            }
            (ReceiverStage::Streaming, Message::Join) => {
                // ORDER: both are durable before the answer (S4, S6).
                self.control.has_joined = true;
                self.control.is_lost = false;
                stream.on_join(self.control_writer.persist_joined(&self.control));
            }
            (_, Message::SteppedDown { epoch, at }) => out.push(Action::SteppedDown { epoch, at }),
            (ReceiverStage::Negotiating, Message::Keepalive) => {
                stream.send(Message::Keepalive, &mut output);
            }
            (_, Message::Keepalive) => {}
            (_, Message::NeedsBaseBackup { text, risk }) => {
                self.record_base_backup_need(text.clone(), risk);
                out.push(Action::Event(Event::NeedsBaseBackup { text, risk }));
                self.make_primary_reconnect(out);
            }
            (_, Message::Refuse { text, .. }) => {
                out.push(Action::Event(Event::Refused { text }));
                self.make_primary_reconnect(out);
            }
            (_, other) => {
                let text = format!("unexpected message: {}", message_name(&other));
                self.refuse_stream(RefusalReason::UnexpectedMessage, text, out);
            }
        }
    }

    /// Returns why this log cannot continue at `from`, where the primary's log has this hash.
    fn check_start(&self, from: Lsn, hash: RunningHash) -> Result<(), StartError> {
        let end = self.log.end();
        let committed = self.commit.max(self.control.commit.lsn.min(end));
        if from > end || (from == end && hash != self.log.hash()) {
            Err(StartError::Mismatch { from, end })
        } else if from < committed {
            Err(StartError::TruncatesCommits { from, committed })
        } else {
            Ok(())
        }
    }

    /// S7: marks the truncation in the control file before anything is removed.
    fn begin_stream(&mut self, from: Lsn, hash: RunningHash, in_sync: bool) {
        // Either the store is sound again, or the primary's has turned out to be corrupt too and
        // must not be copied (S13). The need of a sound replica stays, because a primary may notice
        // only after the start of each stream that it cannot read the log.
        self.base_backup_need.take_if(|need| need.is_store_corrupt);

        let truncates = from < self.log.end() && self.rules.enforces(Rule::S7Truncate);
        self.control.truncation = truncates.then_some(Truncation { to: from, hash: Some(hash) });

        // ORDER: the commit LSN in a block counts only members, so any other replica persists that
        // it is none before the first block arrives (L5).
        self.control.has_joined &= in_sync;

        let generation = if truncates {
            self.control_writer.persist()
        } else {
            self.control_writer.persist_joined(&self.control)
        };
        if let Some(stream) = self.phase.stream_mut() {
            stream.set_start(from, hash, generation);
        }
    }

    fn receive_blocks(&mut self, blocks: Vec<Block>, out: &mut Vec<Action>) {
        let now = self.now;
        let result = blocks.into_iter().try_for_each(|block| self.log.receive(now, block));
        let refused = match result {
            Err(error) => error.to_string(),
            Ok(()) if self.log.unwritten_bytes() > MAX_UNWRITTEN_BYTES => {
                "more data waits for the disk than any send window allows".to_owned()
            }
            Ok(()) => return,
        };
        self.refuse_stream(RefusalReason::UnexpectedMessage, refused, out);
    }

    /// Sends the answers that were waiting for the control file or the disk.
    pub(super) fn poll_mirror(&mut self, out: &mut Vec<Action>) {
        if self.phase.stream().is_some_and(|stream| !self.is_fenced_for(stream.epoch())) {
            self.make_primary_reconnect(out);
        }

        let mut output = self.output(out);
        let Some(stream) = self.phase.stream_mut() else { return };
        let is_persisted = self.control_writer.is_persisted(stream.generation());
        match (stream.stage(), stream.start()) {
            // ORDER: the epoch is durable and no write is in flight before the end of the log is
            // told (S5).
            (ReceiverStage::Handshake, _)
                if is_persisted
                    && (self.log.is_drained() || !self.rules.enforces(Rule::S5Drain)) =>
            {
                let from = self.instance();
                let history = self.history();
                if let Some(stream) = self.phase.stream_mut() {
                    stream.send_welcome(from, history, &mut output);
                }
            }
            (ReceiverStage::Negotiating, _) => self.poll_tail_request(out),
            (ReceiverStage::Truncating, Some((at, hash))) if is_persisted => {
                let epoch = stream.epoch();
                if self.control.truncation.is_some() {
                    self.begin_truncation(epoch, at, Some(hash), out);
                    return;
                }

                self.set_history_epoch(epoch, out);
                self.is_log_compared = true;
                let end = self.log.end();
                let mut output = self.output(out);
                if let Some(stream) = self.phase.stream_mut() {
                    stream.send_ready(end, &mut output);
                }
            }
            (ReceiverStage::Streaming, _) if is_persisted => stream.answer_join(&mut output),
            _ => {}
        }
    }

    pub(super) const fn is_truncating(&self) -> bool {
        self.truncating_for.is_some()
    }

    /// Lets the driver truncate the log for the primary of `epoch`, once nothing else uses the
    /// log's files.
    pub(super) fn begin_truncation(
        &mut self,
        epoch: Epoch,
        at: Lsn,
        hash: Option<RunningHash>,
        out: &mut Vec<Action>,
    ) {
        let is_idle = self.log.is_idle() && self.control_writer.is_idle() && self.reads.is_empty();
        if is_idle && !self.is_truncating() {
            // Only reads that nobody waits for are left, and they must not be repeated now.
            self.retries = Retries::default();
            self.truncating_for = Some(epoch);
            out.push(Action::TruncateLog { at, hash });
        }
    }

    /// Begins a truncation again that the operating system has interrupted. That is as safe as
    /// completing it after a crash, because it is marked in the control file.
    pub(super) fn repeat_truncation(&mut self, out: &mut Vec<Action>) {
        if let Some(refused) = &mut self.refused_truncation
            && let Some(Truncation { to, hash }) = self.control.truncation
            && refused.retry_at.take_if(|at| self.now >= *at).is_some()
        {
            out.push(Action::TruncateLog { at: to, hash });
        }
    }

    /// Returns the options with which recovery carries out [`Action::TruncateLog`].
    #[must_use]
    pub fn truncation_options(&self, at: Lsn, hash: Option<RunningHash>) -> RecoverOptions {
        let options = self.control.recover_options(self.checkpointed);
        options
            .with_truncate_at(Some(at))
            .with_truncate_hash(hash)
            .with_known(Some(self.log.known()))
    }

    /// Continues after the log was truncated and opened again.
    pub(super) fn on_log_truncated(
        &mut self,
        result: Result<RecoveredLog, Error>,
        out: &mut Vec<Action>,
    ) {
        let Some(epoch) = self.truncating_for else { return };
        if let Err(Error::Io(fault @ DiskError::Refused { .. })) = result {
            let retry_at = Some(self.now.plus(Shortage::RETRY_DELAY));
            self.refused_truncation = Some(RefusedTruncation { fault, retry_at });
            return;
        }

        self.truncating_for = None;
        self.refused_truncation = None;
        let mut recovered = match result {
            Ok(recovered) => recovered,
            Err(error) => {
                self.on_truncation_failed(&error, out);
                return;
            }
        };

        self.log_generation = self.log_generation.saturating_add(1);
        if let Some(saved) = &recovered.truncated {
            self.counters.truncations = self.counters.truncations.saturating_add(1);
            out.push(Action::Event(Event::LogTruncated(*saved)));
        }

        let divergence = recovered.end;
        recovered.epochs = merge_epoch_tables(&self.control.epochs, &recovered.epochs);
        let ops = first_log_op(self.log_generation);
        self.log = Log::new(recovered, self.options.log.clone(), ops);
        self.log.set_wall_clock(self.wall_micros);

        // ORDER: one write lowers the durable floor and clears the truncation mark (S6, S7).
        self.control.truncation = None;
        let generation = self.control_writer.persist();
        if let Some(stream) = self.phase.stream_mut() {
            stream.set_generation(generation);
        } else if let Phase::Electing(election) = &mut self.phase {
            // ORDER: the mark is durably cleared before any tail is adopted. Otherwise a crash
            // would truncate the adopted blocks again.
            election.generation = generation;
            if let Some(adoption) = election.adoption.as_mut() {
                adoption.truncation = None;
            }
        }

        // S6: the configuration store learns of the truncation even if the connection is gone.
        self.history = LogHistory::truncated(epoch);
        self.report(Some(divergence), out);
    }

    fn on_truncation_failed(&mut self, error: &Error, out: &mut Vec<Action>) {
        if !is_truncation_refused(error) {
            self.fail(FailureCause::Other, error.to_string(), out);
            return;
        }

        self.control.truncation = None;
        self.control_writer.persist();
        if self.phase.stream().is_some() {
            self.request_base_backup(error.to_string(), RebuildRisk::LosesCommits, out);
        } else {
            let reason = "the local log cannot be truncated where it diverges from the most \
                          advanced replica";
            self.step_down_as_unfit(reason, out);
        }
    }

    /// Acknowledges what became durable.
    pub(super) fn acknowledge(&mut self, out: &mut Vec<Action>) {
        let received = self.log.end();
        let applied = self.apply_queue.applied();
        let (durable, hash) = if self.rules.enforces(Rule::S1Durable) {
            (self.log.durable(), self.log.durable_hash())
        } else {
            (received, self.log.hash())
        };

        let mut output = self.output(out);
        if let Some(stream) = self.phase.stream_mut() {
            stream.acknowledge(received, durable, hash, applied, &mut output);
        }
    }

    pub(super) fn observe_catch_up(&mut self) {
        let Some(stream) = self.phase.stream_mut() else { return };
        let Some(latest) = self.log.epochs().last() else { return };

        // Until its first block is committed, a primary's commit LSN may lack earlier commits.
        let commit = self.primary_marks.commit;
        if latest.epoch == stream.epoch() && commit > latest.start {
            stream.observe_catch_up_round(
                self.now,
                self.log.durable(),
                commit,
                self.options.silence_timeout,
            );
        }
    }

    /// Sends a candidate the log that this replica holds after the candidate's end (S5).
    fn poll_tail_request(&mut self, out: &mut Vec<Action>) {
        // Send everything that is in memory at once: no later event would trigger the rest.
        while !self.reads.is_sending_tail() {
            let mut output = self.output(out);
            let Some(stream) = self.phase.stream_mut() else { return };
            let Some(next) = stream.next_of_tail() else { return };
            let link = stream.link();

            match self.log.fetch(next, TAIL_CHUNK_BYTES) {
                Ok(Fetch::Blocks(blocks)) => stream.send_tail(next, blocks, &mut output),
                Ok(Fetch::Read { file, at, len }) => {
                    let purpose = ReadPurpose::SendTail(link, next);
                    out.push(self.reads.begin(purpose, file, at, len, &mut self.ops));
                }
                Ok(Fetch::AtEnd) => return,
                Err(error) => {
                    self.refuse_tail_request(link, &error, out);
                    return;
                }
            }
        }
    }

    /// Refuses a tail request whose log cannot be read.
    pub(super) fn refuse_tail_request(
        &mut self,
        link: LinkId,
        error: &Error,
        out: &mut Vec<Action>,
    ) {
        if self.phase.stream_on(link).is_some() {
            let text = format!("the requested log cannot be read: {error}");
            self.refuse_stream(RefusalReason::UnexpectedMessage, text, out);
        }
    }
}

/// S0: returns why the epoch or version of a primary is stale. `leads_epoch`: this replica is
/// primary in its own epoch, or is about to become it.
fn check_epoch(
    control: &ControlFile,
    leads_epoch: bool,
    rules: Rules,
    envelope: &Envelope,
) -> Result<(), Refusal> {
    let ours = control.epoch;
    let theirs = envelope.epoch;
    if rules.enforces(Rule::S0Epoch) {
        let accepted = control.accepted_epoch();
        if theirs.number < accepted.number {
            let text = format!("epoch {theirs} is stale: {accepted} is accepted here");
            return Err((RefusalReason::StaleEpoch, text));
        }

        let is_own_epoch = theirs.number == ours.number && leads_epoch;
        let is_rival = theirs.number == accepted.number && theirs.nonce != accepted.nonce;
        if is_own_epoch || is_rival {
            let text =
                format!("epoch {theirs} conflicts with {accepted}: both have the same number");
            return Err((RefusalReason::EpochConflict, text));
        }
    }

    if rules.enforces(Rule::S0Version) && theirs == ours && envelope.version < control.version {
        let text = format!(
            "configuration version {} is stale: version {} is accepted here",
            envelope.version.0, control.version.0
        );
        return Err((RefusalReason::StaleVersion, text));
    }
    Ok(())
}

const fn message_name(message: &Message) -> &'static str {
    match message {
        Message::Hello { .. } => "Hello",
        Message::Welcome { .. } => "Welcome",
        Message::Start { .. } => "Start",
        Message::Ready { .. } => "Ready",
        Message::Data { .. } => "Data",
        Message::Ack { .. } => "Ack",
        Message::Join => "Join",
        Message::Joined => "Joined",
        Message::Lost => "Lost",
        Message::Fetch { .. } => "Fetch",
        _ => "a message",
    }
}

#[cfg(test)]
mod tests {
    use outrigger_net::ConfigVersion;

    use super::*;

    #[test]
    fn the_epoch_decides_before_the_version() {
        let epoch = |number, nonce| Epoch { number, nonce };
        let control =
            ControlFile { epoch: epoch(5, 1), version: ConfigVersion(9), ..ControlFile::default() };
        let check = |epoch, version, leads_epoch| {
            let envelope =
                Envelope { epoch, version: ConfigVersion(version), ..Envelope::default() };
            let result = check_epoch(&control, leads_epoch, Rules::all(), &envelope);
            result.err().map(|(reason, _)| reason)
        };
        assert_eq!(check(epoch(4, 1), 10, false), Some(RefusalReason::StaleEpoch));
        assert_eq!(check(epoch(5, 2), 10, false), Some(RefusalReason::EpochConflict));
        assert_eq!(check(epoch(5, 1), 8, false), Some(RefusalReason::StaleVersion));
        assert_eq!(check(epoch(5, 1), 9, true), Some(RefusalReason::EpochConflict));
        assert_eq!(check(epoch(5, 1), 9, false), None);
        assert_eq!(check(epoch(6, 2), 8, true), None);
    }
}
