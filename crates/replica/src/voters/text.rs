//! Texts for operators: what failed, and what to do next.

use outrigger_net::ShardConfig;
use outrigger_wal::{Epoch, InstanceId};

use super::outcome::{ElectionOutcome, Ineligibility, RolledBack};

pub(super) fn too_few_voters(voters: usize) -> String {
    format!(
        "with {voters} voting hosts no majority survives the loss of one; make sure that the old \
         coordinator is stopped and stays stopped, then activate with --force"
    )
}

pub(super) fn not_a_replica(me: InstanceId, newest: &ShardConfig) -> String {
    format!(
        "instance {me} has no replica of the catalog in version {} (coordinator {}): it was \
         removed; make it a standby again with init-standby",
        newest.version.0, newest.primary
    )
}

pub(super) fn ineligible(me: InstanceId, reason: &Ineligibility) -> String {
    match reason {
        Ineligibility::NotAReplica(newest) => not_a_replica(me, newest),
        Ineligibility::RolledBack(evidence) => rolled_back(me, *evidence),
        Ineligibility::Superseded(newest) => format!(
            "instance {} recorded the catalog in epoch {} (version {}) in the meantime; check \
             the cluster again",
            newest.primary, newest.epoch, newest.version.0
        ),
        Ineligibility::Deposed(newest) => format!(
            "instance {} has been the coordinator since epoch {} (version {}); this instance was \
             deposed; make it a standby with init-standby",
            newest.primary, newest.epoch, newest.version.0
        ),
        Ineligibility::NotInSync(newest) => format!(
            "instance {me} is not in sync in version {} (epoch {}, coordinator {}): it may lack \
             committed changes of the catalog; start the coordinator, or activate with --force \
             and read the list of what is not proved",
            newest.version.0, newest.epoch, newest.primary
        ),
    }
}

pub(super) fn rolled_back(me: InstanceId, evidence: RolledBack) -> String {
    let RolledBack { end, held } = evidence;
    format!(
        "the log of instance {me} ends at {} in epoch {}, but the voters know that it reached {} \
         in epoch {}: its disk was rolled back, and it lacks commits; start a replica that has \
         them, or force this one to become the primary, which accepts their loss",
        end.lsn, end.epoch, held.lsn, held.epoch
    )
}

pub(super) fn preempted(by: Epoch) -> String {
    format!(
        "another candidate keeps taking new epochs (now {by}); check whether another primary is alive"
    )
}

pub(super) fn outdated(missed_epoch: u64) -> String {
    format!(
        "a host has worked under a coordinator of epoch {missed_epoch}, which the voters that \
         answer do not know, as after a restore from a disk snapshot; start the other agents, or \
         force the activation if they are lost for good"
    )
}

pub(super) fn no_majority(
    answered: usize,
    voters: usize,
    missing: &[String],
    force: bool,
) -> String {
    let advice = if answered == 0 {
        "no activation is possible without any voter; start one"
    } else if force {
        "voters that answered before are unreachable now: try again"
    } else {
        "start the agents of the missing voters, or activate with --force"
    };
    let missing = missing.join(", ");
    format!("{answered} of {voters} voters answered, not {missing}; {advice}")
}

pub(super) fn activated(config: &ShardConfig, outcome: ElectionOutcome) -> String {
    let ElectionOutcome { answered, voters, had_majority, was_in_sync } = outcome;
    let mut text = format!(
        "it is the primary in epoch {} (version {}); {answered} of {voters} voters promised",
        config.epoch.number, config.version.0
    );

    if !had_majority {
        text.push_str(
            "; not proved: that the other voters hold nothing newer, and that no other \
             primary relies on them",
        );
    }

    if !was_in_sync {
        text.push_str("; not proved: that this replica holds every commit");
    }
    text
}
