//! The tasks that begin a comparison of the states on the primary, and tell the core of its result.
//! They end with their store.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::member::Member;
use crate::node_core::Input;
use crate::state_machine::comparison::{Comparison, Round, Step};

/// The pause after a round, as a multiple of its cost. A large state on disk has cheap and frequent
/// snapshots, and would otherwise be read all the time.
const PAUSE_FACTOR: u32 = 50;
/// How long the first record of a round may take to be applied.
const BEGIN_LIMIT: Duration = Duration::from_secs(60);

pub(super) fn watch(comparison: &Comparison, member: &Arc<Member>, tasks: &Handle) {
    let inbox = member.local.inbox.clone();
    let mut rounds = comparison.rounds();
    tasks.spawn(async move {
        while rounds.changed().await.is_ok() {
            inbox.send(Input::ReplicaChanged);
        }
    });

    let member = Arc::downgrade(member);
    let (mut snapshots, mut rounds) = (comparison.snapshots(), comparison.rounds());
    tasks.spawn(async move {
        while snapshots.changed().await.is_ok() {
            if let Some(cost) = lead_round(&member, &mut rounds).await {
                sleep(cost * PAUSE_FACTOR).await;
            }
        }
    });
}

/// Leads a round if this node is the primary, and returns how long its own hash took.
async fn lead_round(
    member: &Weak<Member>,
    rounds: &mut watch::Receiver<Round>,
) -> Option<Duration> {
    let replica = || Some(member.upgrade()?.replica().clone());
    if replica()?.status().config?.replicas.len() < 2 && rounds.borrow().differs_at.is_none() {
        return None;
    }
    rounds.wait_for(|round| !round.is_hashing).await.ok()?;
    let at = replica()?.append(Step::Hash.encode().ok()?).ok()?.end();
    // Waiting for the commit would keep the replica of a dropped node open. So this waits for the
    // round itself, and gives up in the end, because the record is lost if the primary changes.
    timeout(BEGIN_LIMIT, rounds.wait_for(|round| round.at >= at)).await.ok()?.ok()?;
    let round = rounds.wait_for(|round| !round.is_hashing).await.ok()?.clone();
    let expect = Step::Expect { at: round.at.0, hash: round.hash? };
    drop(replica()?.append(expect.encode().ok()?));
    Some(round.cost)
}
