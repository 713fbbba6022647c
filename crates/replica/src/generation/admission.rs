//! Readmits a replica that did not take part in the forced recovery that started the current
//! generation.
//!
//! The old generation may have kept running and reached higher epochs than the new one. If such a
//! log took the new cluster id unchanged, a later forced recovery would rank it above the logs of
//! the new generation. The log is therefore truncated to a prefix of the primary's log before it
//! gets the new id.

use outrigger_net::internals::{Verdict, compare_histories};
use outrigger_net::{History, RebuildRisk};
use outrigger_wal::internals::disk::{Disk, DiskExt};
use outrigger_wal::{DurableMark, Epoch, EpochEntry, InstanceId, Lsn};
use serde::{Deserialize, Serialize};

use super::fenced_log::{LogFilesError, read_history};
use crate::control::{ControlError, ControlFile, Identity, Truncation};
use crate::core::BackupGrant;
use crate::rules::{Rule, Rules};

/// The epochs of a primary's log, as far as it is durable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PrimaryHistory {
    /// The primary whose log this describes.
    pub instance: InstanceId,
    /// Oldest first.
    pub epochs: Vec<EpochEntry>,
    /// The LSN up to which that log is durable.
    pub end: Lsn,
}

impl From<BackupGrant> for PrimaryHistory {
    fn from(grant: BackupGrant) -> Self {
        Self { instance: grant.primary, epochs: grant.epochs, end: grant.log_end }
    }
}

/// The reason why a replica is not admitted. It keeps its id and its commits.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    /// It may be the last copy of commits that the new generation has given up.
    #[error("it may have commits up to {commit}, and the present generation lacks some of them")]
    HasOtherCommits {
        /// The LSN up to which the replica may hold commits.
        commit: Lsn,
    },
    /// It has no such commits, but cannot continue from its log.
    #[error("it has to be rebuilt: {reason}")]
    NeedsRebuild {
        /// Why streaming cannot bring the replica up to date.
        reason: String,
    },
    /// Its control file or its log cannot be read or changed.
    #[error(transparent)]
    Files(#[from] LogFilesError),
}

impl From<ControlError> for AdmissionError {
    fn from(error: ControlError) -> Self {
        Self::Files(error.into())
    }
}

/// Returns where the log of a returning replica has to end before it may take the generation.
///
/// # Errors
/// It has commits after that point, or the logs have nothing in common.
pub fn admitted_end(
    primary: &PrimaryHistory,
    own: &History,
    rules: Rules,
) -> Result<Lsn, AdmissionError> {
    // Whether the primary still has the log from there on is for the ordinary handshake to find.
    let primary =
        History { epochs: primary.epochs.clone(), end: primary.end, ..History::default() };
    let commit = if rules.enforces(Rule::S11KeepCommits) { own.commit } else { Lsn::ZERO };
    let own = History { commit, ..own.clone() };

    match compare_histories(&primary, &own) {
        Verdict::NeedsBaseBackup { reason } if reason.risk(&primary, &own) == RebuildRisk::None => {
            Err(AdmissionError::NeedsRebuild { reason: reason.to_string() })
        }
        Verdict::Continue { at } | Verdict::ReplicaAhead { at } | Verdict::Truncate { to: at } => {
            Ok(if rules.enforces(Rule::S11TruncateFirst) { at } else { own.end })
        }
        _ => Err(AdmissionError::HasOtherCommits { commit }),
    }
}

/// Truncates a stopped replica of another generation to its primary's log, and gives it the
/// generation of `assigned`. Returns where its log ends then. `checkpointed` is the LSN up to which
/// its store is durable. [`Replica::with_files`](crate::Replica::with_files) supplies the disk.
///
/// # Errors
/// As [`admitted_end`], or the replica has another log than `assigned`, or the files cannot be read
/// or written. The call can be repeated.
///
/// # Durability
/// The truncation and the id are durable when this returns.
pub fn admit_log(
    disk: &mut dyn Disk,
    assigned: Identity,
    primary: &PrimaryHistory,
    checkpointed: Lsn,
    rules: Rules,
) -> Result<Lsn, AdmissionError> {
    let (slot_generation, mut control) = ControlFile::open(&mut disk.blocking())?;
    let mut history = read_history(disk, &mut control, Some(checkpointed), rules)?;

    // A generation creates a shard afresh if no survivor had a replica of it.
    if control.identity.log != assigned.log {
        return Err(match history.end {
            Lsn::ZERO => AdmissionError::NeedsRebuild { reason: "it has another log".to_owned() },
            end => AdmissionError::HasOtherCommits { commit: end },
        });
    }
    if !did_commits_need(&control, primary.instance) {
        history.commit = history.end;
    }

    let end = admitted_end(primary, &history, rules)?;
    if end < history.end {
        // ORDER: the truncation is marked before it begins, so that a crash cannot leave a log that
        // seems to have lost durable blocks.
        control.truncation = Some(Truncation { to: end, hash: None });
        control.replace(&mut disk.blocking(), slot_generation)?;
        history = read_history(disk, &mut control, Some(checkpointed), rules)?;
    }
    if history.end != end {
        return Err(AdmissionError::HasOtherCommits { commit: history.commit });
    }

    let identity = Identity { cluster: assigned.cluster, ..control.identity };
    let admitted = admitted_control(identity, control.retain_from, history);
    admitted.replace(&mut disk.blocking(), slot_generation + 1)?;
    Ok(end)
}

/// Returns whether this replica was a primary whose every commit needed `partner`, so that whatever
/// that lacks was never committed. Otherwise the last blocks may be commits, although no later one
/// says so.
///
/// Only a primary knows this, because it saves a configuration before it commits by it. The set
/// that a mirror has saved may have changed long ago.
///
/// This is wrong if the disk of `partner` has lost writes unnoticed, which no replica can tell. Like
/// every truncation, that of an admission saves the blocks that it removes.
fn did_commits_need(control: &ControlFile, partner: InstanceId) -> bool {
    let Some(config) = &control.config else { return false };
    let is_current = control.epoch.number <= config.epoch.number;
    let is_primary = config.primary == control.identity.instance && is_current;
    is_primary && config.commits_on_all_members() && config.is_member(partner)
}

/// Returns the control file of a replica that has promised nothing beyond its own log. It counts in
/// no election until it has caught up, because it may stand in for a disk that was rolled back.
fn admitted_control(identity: Identity, retain_from: Lsn, history: History) -> ControlFile {
    let epoch = history.epochs.last().map_or(Epoch::NONE, |last| last.epoch);
    ControlFile {
        identity,
        epoch,
        durable: DurableMark { epoch: epoch.number, lsn: history.end },
        commit: DurableMark { epoch: epoch.number, lsn: history.commit },
        is_lost: true,
        retain_from: retain_from.min(history.end),
        epochs: history.epochs,
        ..ControlFile::default()
    }
}

#[cfg(test)]
mod tests {
    use outrigger_net::ReplicaInfo;

    use super::*;
    use crate::config::register::first_config;

    #[test]
    fn only_the_primary_of_a_pair_knows_that_its_commits_needed_its_partner() {
        let [primary, mirror] = [1, 2].map(InstanceId);
        let mut config = first_config(primary, Vec::new());
        config.replicas.push(ReplicaInfo { instance: mirror, ..config.replicas[0].clone() });

        let mut control =
            ControlFile { epoch: config.epoch, config: Some(config), ..ControlFile::default() };
        control.identity.instance = mirror;
        assert!(!did_commits_need(&control, primary));

        control.identity.instance = primary;
        assert!(did_commits_need(&control, mirror));

        control.epoch.number += 1;
        assert!(!did_commits_need(&control, mirror), "it has followed another primary since");
    }
}
