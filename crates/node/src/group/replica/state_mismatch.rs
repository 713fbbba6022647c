//! Detects state mismatches by comparing the fingerprints of the replicas.
//!
//! 1. The primary starts a round by logging a mark.
//! 2. Each replica fingerprints its state when it applies the mark.
//! 3. The primary announces its own fingerprint.
//! 4. Each node records whether its fingerprint differs, and notifies its core.
//!
//! The tasks of this module stop when their replica closes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::Replica;
use outrigger_replica::internals::{AnnouncedFingerprint, Fingerprint, FingerprintRound};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::member::Member;
use crate::group::local_node::LocalNode;
use crate::group::rpc::protocol::NodeResponse;
use crate::node_core::Input;

/// The pause after a round, as a multiple of its cost. A large state on disk has cheap and frequent
/// snapshots, and would otherwise be read all the time.
const PAUSE_FACTOR: u32 = 50;
/// How long the mark that begins a round may take to be applied.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);
/// How long a round is put off while the store is busy, and how often that is checked.
const BUSY_LIMIT: Duration = Duration::from_secs(600);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the tasks that lead the rounds and record their results.
pub(crate) fn watch(member: &Arc<Member>, tasks: &Handle) {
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

/// Leads a round whenever one is due and this node is the primary.
fn spawn_leader(member: &Arc<Member>, tasks: &Handle) {
    let mut due = member.replica().fingerprints_due();
    let mut rounds = member.replica().fingerprint_rounds();
    let member = Arc::downgrade(member);

    tasks.spawn(async move {
        while due.changed().await.is_ok() {
            if let Some(round) = lead_round(&member, &mut rounds).await {
                sleep(round.cost * PAUSE_FACTOR).await;
            }
        }
    });
}

/// Leads a round for an administrator.
pub(crate) async fn compare_now(local: Arc<LocalNode>) -> NodeResponse {
    let Some(member) = local.member() else {
        return NodeResponse::NotWritten("it has no open replica".to_owned());
    };
    let mut rounds = member.replica().fingerprint_rounds();
    let weak = Arc::downgrade(&member);
    drop(member);

    let reason = match lead_round(&weak, &mut rounds).await {
        Some(round) if round.own.value().is_some() => return NodeResponse::Compared(round.at),
        Some(_) => "its state machine has no `fingerprint`, or that has failed",
        None => "it is the only replica, or is no longer the primary",
    };
    NodeResponse::Refused(reason.to_owned())
}

/// Leads a round if this node is the primary, and returns it once its own fingerprint is done.
async fn lead_round(
    member: &Weak<Member>,
    rounds: &mut watch::Receiver<FingerprintRound>,
) -> Option<FingerprintRound> {
    replica_of(member)?.serving_epoch()?;

    // A lone replica has nothing to compare with, and needs a round only to clear an old mismatch.
    let is_alone = replica_of(member)?.status().config?.replicas.len() < 2;
    if is_alone && member.upgrade()?.state_mismatch.findings().differs_at.is_none() {
        return None;
    }

    rounds.wait_for(is_over).await.ok()?;

    // During a snapshot, a state in memory is hashed without a clone, which blocks writes. The
    // round therefore waits for an idle store, but not forever.
    timeout(BUSY_LIMIT, wait_until_prepared(member)).await.ok();
    let at = replica_of(member)?.request_fingerprints().ok()?;

    // Waiting for the mark to commit would keep the replica of a dropped node open, so this waits
    // for the round instead. It needs a timeout, because a failover may lose the mark.
    timeout(BEGIN_LIMIT, rounds.wait_for(|round| round.at >= at)).await.ok()?.ok()?;
    let round = rounds.wait_for(is_over).await.ok()?.clone();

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

async fn wait_until_prepared(member: &Weak<Member>) {
    let must_wait = |member: Arc<Member>| member.is_store_busy() || !(member.prepare_fingerprint)();
    while member.upgrade().is_some_and(must_wait) {
        sleep(BUSY_INTERVAL).await;
    }
}

fn replica_of(member: &Weak<Member>) -> Option<Replica> {
    Some(member.upgrade()?.replica().clone())
}

fn is_over(round: &FingerprintRound) -> bool {
    round.own != Fingerprint::Running
}
