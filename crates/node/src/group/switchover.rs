//! Switchover in a group: a planned change of the primary, in which no write fails.
//!
//! The mirror that takes over requests it (S9). So that mirror hears when the primary has stepped
//! down, and asks the voters for the next epoch at once.

use std::time::Duration;

use outrigger_replica::{ReadLevel, Role};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::member::Member;
use super::protocol::{Description, NodeRequest, NodeResponse, ask, describe, target};

/// Longest pause of writes. The primary continues if the mirror has not caught up by then.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Time limit of a whole switchover.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Interval at which a request or a question is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Makes this node the primary.
pub(super) async fn take_over(member: &Member) -> NodeResponse {
    let replica = member.replica();
    let serving = async {
        replica.until(|status| status.serving_epoch.is_some()).await?;
        // A primary that is cut off may have been replaced without knowing it.
        replica.readable(ReadLevel::Linearizable, TIMEOUT).await
    };
    tokio::select! {
        biased;
        served = serving => served.map_or_else(
            |error| NodeResponse::InDoubt(error.to_string()),
            |_| NodeResponse::Changed,
        ),
        failure = request(member) => failure,
    }
}

/// Repeats the request, because messages may be lost. Returns when the switchover has failed.
async fn request(member: &Member) -> NodeResponse {
    let (replica, began) = (member.replica(), Instant::now());
    let me = replica.instance();
    let mut is_requested = replica.status().role == Role::Primary;
    // The primary may abandon the switchover after `MAX_PAUSE`. No request may arrive then, because
    // it would begin another pause.
    while member.holds_data() && began.elapsed() < MAX_PAUSE * 3 / 4 {
        let status = replica.status();
        if status.role == Role::Mirror && status.config.is_some_and(|it| it.is_in_sync(me)) {
            is_requested |= replica.request_switchover(me, MAX_PAUSE).is_ok();
        }
        // A mirror learns a configuration a moment after its primary, which refuses an old one.
        member.read_config();
        sleep(RETRY_INTERVAL).await;
    }
    if !is_requested {
        return NodeResponse::Refused("it is no mirror that is in sync".to_owned());
    }
    sleep_until(began + TIMEOUT).await;
    NodeResponse::InDoubt("it has not caught up in time, or no majority answers".to_owned())
}

/// Makes a mirror the primary, if this node is the primary and about to close or be removed.
pub(super) async fn leave(member: &Member) {
    let status = member.replica().status();
    let (Some(_), Some(config)) = (status.serving_epoch, status.config) else { return };
    let mirrors = config.replicas.iter().filter(|it| it.in_sync && it.instance != config.primary);
    for mirror in mirrors {
        let group = member.replica().identity().cluster;
        let successor = target(mirror.addresses.clone(), group, mirror.instance);
        match timeout(TIMEOUT, ask(member.local.tls(), &successor, &NodeRequest::Succeed)).await {
            Ok(Ok(NodeResponse::Changed)) => {
                timeout(MAX_PAUSE, wait_until_all_know(member)).await.ok();
                return;
            }
            answer => tracing::warn!(mirror = ?mirror.addresses, ?answer, "the switchover failed; \
                a mirror that runs and is in sync takes over when this node has closed"),
        }
    }
}

/// Waits until no node forwards writes here. They would be in doubt when this node closes.
async fn wait_until_all_know(member: &Member) {
    let (own, group) = (&member.local.config.address, member.local.group());
    for address in member.local.members() {
        let forwards_here = |it: Description| it.group() == group && it.primary.contains(own);
        while describe(member.local.tls(), &address).await.is_some_and(forwards_here) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}
