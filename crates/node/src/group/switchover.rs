//! Switchover in a group: a planned change of the primary, in which no write fails.
//!
//! The mirror that takes over requests it (S9). So that mirror hears when the primary has stepped
//! down, and asks the voters for the next epoch at once.

use std::time::Duration;

use outrigger_replica::core::Role;
use tokio::time::{Instant, sleep, timeout};

use super::member::Member;
use super::protocol::{NodeRequest, NodeResponse, ask};

/// Longest pause of writes. The primary continues if the mirror has not caught up by then.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Time limit of a whole switchover.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Interval at which a request or a question is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Makes this node the primary.
pub(super) async fn take_over(member: &Member) -> NodeResponse {
    let (replica, began) = (&member.replica, Instant::now());
    let refused = |reason: &str| NodeResponse::Refused(reason.to_owned());
    let me = replica.instance();
    if !replica.status().config.is_some_and(|config| config.is_in_sync(me)) {
        return refused("it is no mirror that is in sync");
    }
    while began.elapsed() < TIMEOUT {
        // A later request would begin another pause.
        if replica.status().role == Role::Mirror
            && began.elapsed() < MAX_PAUSE
            && let Err(error) = replica.request_switchover(me, MAX_PAUSE)
        {
            return refused(&error.to_string());
        }
        let serving = replica.until(|status| status.serving_epoch.is_some());
        match timeout(RETRY_INTERVAL, serving).await {
            Ok(Ok(_)) => return NodeResponse::Changed,
            Ok(Err(error)) => return refused(&error.to_string()),
            Err(_) => {}
        }
    }
    NodeResponse::InDoubt("it has not caught up in time, or no majority answers".to_owned())
}

/// Makes a mirror the primary, if this node is the primary and about to close.
pub(super) async fn leave(member: &Member) {
    let status = member.replica.status();
    let (Some(_), Some(config)) = (status.serving_epoch, status.config) else { return };
    let mirrors = config.replicas.iter().filter(|it| it.in_sync && it.instance != config.primary);
    for mirror in mirrors {
        match timeout(TIMEOUT, ask(mirror.addresses.clone(), &NodeRequest::TakeOver)).await {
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
    let own = &member.config.address;
    for address in member.members() {
        while member.ask_to_describe(&address).await.is_some_and(|it| it.primary.contains(own)) {
            sleep(RETRY_INTERVAL).await;
        }
    }
}
