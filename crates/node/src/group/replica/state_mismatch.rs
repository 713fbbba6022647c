//! Detects state mismatches by comparing the fingerprints of the replicas.
//!
//! 1. The primary starts a round by logging a mark.
//! 2. Each replica fingerprints its state when it applies the mark.
//! 3. The primary announces its own fingerprint, or that of a majority if it has taken no part.
//! 4. Each node records whether its fingerprint differs, and notifies its core.
//!
//! The tasks of this module stop when their replica closes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::Replica;
use outrigger_replica::internals::{AnnouncedFingerprint, Fingerprint, FingerprintRound};
use outrigger_wal::{Epoch, Lsn};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::member::Member;
use crate::node_core::{CopyPurpose, Input, PAUSE_FACTOR, Participants, Request, Response};

/// How long a round is put off while the store is busy, and how often that is checked.
const BUSY_LIMIT: Duration = Duration::from_secs(600);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the tasks that lead the rounds and record their results.
pub(crate) fn watch(member: &Member, tasks: &Handle) {
    spawn_recorder(member, tasks);
    spawn_leader(member, tasks);
}

/// Records the progress of each round, and notifies the core.
fn spawn_recorder(member: &Member, tasks: &Handle) {
    let inbox = member.local.inbox.clone();
    let build = member.local.build;
    let file = Arc::clone(&member.state_mismatch);
    let mut rounds = member.replica().fingerprint_rounds();

    tasks.spawn(async move {
        while rounds.changed().await.is_ok() {
            let round = rounds.borrow_and_update().clone();
            let file = Arc::clone(&file);

            // Both hashing the executable and saving the findings may wait for the disk.
            let recorded = spawn_blocking(move || {
                let build = build.value();
                file.update(|findings| findings.on_round(round, build));
            });
            if recorded.await.is_ok() {
                inbox.send(Input::ReplicaChanged);
            }
        }
    });
}

/// Asks the core for a comparison after each snapshot, with pauses. A large state on disk has cheap
/// and frequent snapshots, and would otherwise be read all the time.
fn spawn_leader(member: &Member, tasks: &Handle) {
    let mut due = member.replica().fingerprints_due();
    let rounds = member.replica().fingerprint_rounds();
    let inbox = member.local.inbox.clone();

    tasks.spawn(async move {
        while due.changed().await.is_ok() {
            let request = Request::Copy(CopyPurpose::ComparisonAfterSnapshot);
            if let Response::Compared(_) = inbox.request(request).await {
                let cost = rounds.borrow().cost;
                sleep(cost * PAUSE_FACTOR).await;
            }
        }
    });
}

/// Carries out [`ReplicaOrder::LeadRound`](crate::node_core::ReplicaOrder::LeadRound).
pub(super) async fn lead_round(member: &Weak<Member>, participants: Participants) -> Response {
    let no_round = "it is the only replica, or is no longer the primary";
    let at = match participants {
        Participants::Mirrors => compare_mirrors(member).await.ok_or(no_round),
        Participants::All => match compare_all(member).await {
            Some(round) if round.own.value().is_some() => Ok(round.at),
            Some(_) => Err("its state machine has no `fingerprint`, or that has failed"),
            None => Err(no_round),
        },
    };
    at.map_or_else(|reason| Response::Refused(reason.to_owned()), Response::Compared)
}

/// Begins a round without this node, and returns its LSN once this node has applied that far.
async fn compare_mirrors(member: &Weak<Member>) -> Option<Lsn> {
    // The core accepts only hashes from this node's build.
    let build = member.upgrade()?.local.build;
    let file = Arc::clone(&member.upgrade()?.state_mismatch);
    let learn_build = move || {
        let build = build.value();
        file.update(|findings| findings.build = build);
    };
    spawn_blocking(learn_build).await.ok()?;

    let turn = take_turn(member).await?;
    let epoch = replica_of(member)?.serving_epoch()?;
    let at = replica_of(member)?.request_fingerprints_of_mirrors().ok()?;
    drop(turn);

    wait_until_applied(member, epoch, at).await?;
    Some(at)
}

/// Leads a round if this node is the primary, and returns it once its own fingerprint is done.
async fn compare_all(member: &Weak<Member>) -> Option<FingerprintRound> {
    let mut rounds = replica_of(member)?.fingerprint_rounds();
    replica_of(member)?.serving_epoch()?;

    // A lone replica has nothing to compare with, and needs a round only to clear an old mismatch.
    let is_alone = replica_of(member)?.status().config?.replicas.len() < 2;
    if is_alone && member.upgrade()?.state_mismatch.findings().differs_at.is_none() {
        return None;
    }

    // During a snapshot, the large maps of a state in memory are hashed without a clone, which blocks
    // writes. The round therefore waits for an idle store, but not forever.
    let _turn = match timeout(BUSY_LIMIT, take_turn_when_idle(member)).await {
        Ok(turn) => turn?,
        Err(_) => take_turn(member).await?,
    };
    rounds.wait_for(is_over).await.ok()?;

    let epoch = replica_of(member)?.serving_epoch()?;
    let at = replica_of(member)?.request_fingerprints().ok()?;
    wait_until_applied(member, epoch, at).await?;
    let round = rounds.wait_for(is_over).await.ok()?.clone();
    if round.at < at {
        return None;
    }

    // A sound mirror must not be marked for differing from a corrupt store.
    let is_corrupt = replica_of(member)?.status().store_fault.is_some_and(|it| it.is_corruption());
    if let Some(value) = round.own.value().filter(|_| !is_corrupt) {
        let build = member.upgrade()?.local.build;
        let build = spawn_blocking(move || build.value()).await.ok()?;
        replica_of(member)?
            .announce_fingerprint(round.at, AnnouncedFingerprint { value, build })
            .ok()?;
    }
    Some(round)
}

async fn take_turn(member: &Weak<Member>) -> Option<OwnedMutexGuard<()>> {
    let turn = Arc::clone(&member.upgrade()?.round_turn);
    Some(turn.lock_owned().await)
}

async fn take_turn_when_idle(member: &Weak<Member>) -> Option<OwnedMutexGuard<()>> {
    loop {
        let turn = take_turn(member).await?;
        if !member.upgrade()?.is_store_busy() {
            return Some(turn);
        }

        // A snapshot that keeps the store busy may be waiting for a round of the mirrors.
        drop(turn);
        sleep(BUSY_INTERVAL).await;
    }
}

/// Waits until this node has applied the mark that ends at `at`. Returns `None` if the epoch ends
/// first, because a failover may lose the mark.
async fn wait_until_applied(member: &Weak<Member>, epoch: Epoch, at: Lsn) -> Option<()> {
    loop {
        // Waiting for the replica itself would keep that of a dropped node open.
        let status = replica_of(member)?.status();
        if status.serving_epoch != Some(epoch) {
            return None;
        }
        if status.applied >= at {
            return Some(());
        }
        sleep(BUSY_INTERVAL).await;
    }
}

fn replica_of(member: &Weak<Member>) -> Option<Replica> {
    Some(member.upgrade()?.replica().clone())
}

fn is_over(round: &FingerprintRound) -> bool {
    round.own != Fingerprint::Running
}
