//! Messages for operators: what failed, and what to do next.

use outrigger_net::ShardConfig;
use outrigger_wal::Epoch;

use super::outcome::{Ineligibility, RolledBack};

pub(super) fn not_a_replica(newest: &ShardConfig) -> String {
    format!(
        "this instance was removed as a replica of the catalog; the coordinator is at {}",
        primary_address(newest)
    )
}

pub(super) fn ineligible(reason: &Ineligibility) -> String {
    match reason {
        Ineligibility::NotAReplica(newest) => not_a_replica(newest),
        Ineligibility::RolledBack(evidence) => rolled_back(*evidence),
        Ineligibility::Deposed(newest) => format!(
            "this instance was deposed: the coordinator has been at {} since epoch {}",
            primary_address(newest),
            newest.epoch.number
        ),
        Ineligibility::NotInSync(newest) => format!(
            "this replica is not in sync, and may lack commits; start the one at {}",
            primary_address(newest)
        ),
    }
}

pub(super) fn rolled_back(RolledBack { end, held }: RolledBack) -> String {
    format!(
        "the log of this replica ends at {} in epoch {}, but the voters know that it reached {} in \
         epoch {}: its disk was rolled back, and it lacks commits; start a replica that has them",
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
         answer do not know, as after a restore from a disk snapshot; start the other agents"
    )
}

pub(super) fn no_majority(answered: usize, voters: usize, missing: &[String]) -> String {
    let missing = missing.join(", ");
    format!("{answered} of {voters} voters answered, not {missing}; start the missing ones")
}

pub(super) fn activated(config: &ShardConfig) -> String {
    format!("it is the primary in epoch {}", config.epoch.number)
}

fn primary_address(config: &ShardConfig) -> String {
    let address = config.replica(config.primary).and_then(|primary| primary.addresses.first());
    address.cloned().unwrap_or_else(|| config.primary.to_string())
}
