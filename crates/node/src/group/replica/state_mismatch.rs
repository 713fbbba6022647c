//! The tasks that begin a comparison of the states on the primary, and tell the core of its result.
//! They end with their replica.

use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_replica::{AnnouncedFingerprint, Fingerprint, FingerprintRound};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::member::Member;
use crate::node_core::Input;

/// The pause after a round, as a multiple of its cost. A large state on disk has cheap and frequent
/// snapshots, and would otherwise be read all the time.
const PAUSE_FACTOR: u32 = 50;
/// How long the mark that begins a round may take to be applied.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);
/// How long a round is put off while the store is busy, and how often that is checked.
const BUSY_LIMIT: Duration = Duration::from_secs(600);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) fn watch(member: &Arc<Member>, tasks: &Handle) {
    let inbox = member.local.inbox.clone();
    let build = member.local.build;
    let state_mismatch = Arc::clone(&member.state_mismatch);
    let mut rounds = member.replica().fingerprint_rounds();
    tasks.spawn(async move {
        while rounds.changed().await.is_ok() {
            let round = rounds.borrow_and_update().clone();
            let state_mismatch = Arc::clone(&state_mismatch);
            let record = move || {
                let build = build.value();
                state_mismatch.update(|findings| findings.on_round(round, build));
            };
            if spawn_blocking(record).await.is_ok() {
                inbox.send(Input::ReplicaChanged);
            }
        }
    });

    let mut due = member.replica().fingerprints_due();
    let mut rounds = member.replica().fingerprint_rounds();
    let member = Arc::downgrade(member);
    tasks.spawn(async move {
        while due.changed().await.is_ok() {
            if let Some(cost) = lead_round(&member, &mut rounds).await {
                sleep(cost * PAUSE_FACTOR).await;
            }
        }
    });
}

/// Leads a round if this node is the primary, and returns how long its own fingerprints take.
async fn lead_round(
    member: &Weak<Member>,
    rounds: &mut watch::Receiver<FingerprintRound>,
) -> Option<Duration> {
    let replica = || Some(member.upgrade()?.replica().clone());
    let is_alone = replica()?.status().config?.replicas.len() < 2;
    if is_alone && member.upgrade()?.state_mismatch.findings().differs_at.is_none() {
        return None;
    }

    let is_over = |round: &FingerprintRound| round.own != Fingerprint::Running;
    rounds.wait_for(is_over).await.ok()?;

    // During a snapshot, a state in memory is hashed without a clone, and writes would wait for
    // that. If the store is busy all the time, they have to.
    let is_busy = || Some(member.upgrade()?.is_store_busy());
    let idle = async {
        while is_busy() == Some(true) {
            sleep(BUSY_INTERVAL).await;
        }
    };
    timeout(BUSY_LIMIT, idle).await.ok();
    let at = replica()?.request_fingerprints().ok()?;

    // Waiting for the commit would keep the replica of a dropped node open. So this waits for the
    // round itself, and gives up in the end, because the mark is lost if the primary changes.
    timeout(BEGIN_LIMIT, rounds.wait_for(|round| round.at >= at)).await.ok()?.ok()?;
    let round = rounds.wait_for(is_over).await.ok()?.clone();

    if let Some(value) = round.own.value() {
        let build = member.upgrade()?.local.build;
        let build = spawn_blocking(move || build.value()).await.ok()?;
        replica()?.announce_fingerprint(round.at, AnnouncedFingerprint { value, build }).ok()?;
    }
    Some(round.cost)
}
