//! How a node that adds itself takes the place of a voter that is gone (S14).
//!
//! An autoscaler never brings a node back, and tells nobody that it has left. Without replacements,
//! the votes of the dead would soon be a majority.
//!
//! 1. One change of the voters gives the joiner its vote, and takes away that of the silent voter.
//! 2. The joiner's replica displaces the silent one from the recorded set, in one value too.
//! 3. The displaced replica becomes an excluded read replica, for which nothing waits.
//!
//! So neither the voters nor the copies ever become fewer. A voter that was only slow finds itself
//! excluded, asks to be recorded, and is then a learner like the one that has replaced it.
//!
//! Each step follows from the recorded value, and these decisions do no I/O.

use outrigger_net::{ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_replica::internals::voters::{MemberKind, RegisterValue, VoterId};
use outrigger_wal::InstanceId;

/// How many replaced nodes stay listed, so that they can return without an administrator. Every
/// survey asks them, so their number is limited.
const KEPT_REPLACED: usize = 4;

/// How long a voter has not answered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Silence {
    /// It may be restarting.
    Recent,
    /// For longer than a node takes to become stale.
    Lasting,
}

/// Returns the silent voter that a joiner of this kind could replace, preferably one that is gone.
pub(super) fn replaceable_voter(
    value: &RegisterValue,
    silences: &[(VoterId, Silence)],
    kind: MemberKind,
) -> Option<(VoterId, Silence)> {
    let holds_data = |at: &[String]| value.config.replicas.iter().any(|it| it.addresses == at);

    // A witness in the place of a replica would cost the group a copy.
    let may_replace = |at: &[String]| kind == MemberKind::Replica || !holds_data(at);
    let candidates = silences
        .iter()
        .filter(|(voter, _)| value.voters.addresses(*voter).is_some_and(may_replace));
    candidates.max_by_key(|(_, silence)| *silence).copied()
}

/// Returns the kind with which a replica that has got its vote enters the recorded set.
pub(super) fn entering_kind(value: &RegisterValue) -> ReplicaKind {
    let config = &value.config;
    let is_being_displaced = |member: &ReplicaInfo| {
        let replacement = ReplicaKind::Replacement { of: member.instance };
        config.replicas.iter().any(|other| other.kind == replacement && has_vote(value, other))
    };

    let displaced = config.replicas.iter().find(|replica| {
        replica.is_member
            && replica.instance != config.primary
            && !has_vote(value, replica)
            && !is_being_displaced(replica)
    });
    displaced.map_or(ReplicaKind::Full, |old| ReplicaKind::Replacement { of: old.instance })
}

/// Returns whether this replica has yet to finish taking the place of a node at another address. At
/// the same address, it only replaces a lost disk.
pub(super) fn is_replacing(config: &ShardConfig, instance: InstanceId) -> bool {
    let Some(own) = config.replica(instance) else { return false };
    let ReplicaKind::Replacement { of } = own.kind else { return false };
    config.replica(of).is_some_and(|old| old.addresses != own.addresses)
}

/// Makes `joiner` a full replica, and excludes those that have neither a vote nor a place any more.
pub(super) fn finish(value: &RegisterValue, joiner: InstanceId) -> ShardConfig {
    let mut new = value.config.with_kind(joiner, ReplicaKind::Full);
    let primary = new.primary;

    for replica in &mut new.replicas {
        let is_out = !replica.is_member && replica.instance != primary && !has_vote(value, replica);
        if is_out && !replica.kind.is_learner() {
            replica.kind = ReplicaKind::ReadReplica;
            replica.excluded = true;
        }
    }

    // The list is in the order of joining, which is usually that of leaving. The nodes that this
    // step excludes are kept in any case, because they are the most likely to return.
    let excess = new.replicas.iter().filter(|it| it.excluded).count().saturating_sub(KEPT_REPLACED);
    for forgotten in value.config.replicas.iter().filter(|it| it.excluded).take(excess) {
        new = new.without_replica(forgotten.instance);
    }
    new
}

fn has_vote(value: &RegisterValue, replica: &ReplicaInfo) -> bool {
    value.voters.iter().any(|(_, addresses)| addresses == replica.addresses)
}
