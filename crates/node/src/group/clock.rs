//! Reports of a clock that has jumped ahead, and has taken the time of the commands with it.
//!
//! Nothing is corrected, because a node cannot know whose clock is right.

use std::sync::Weak;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use super::running::Running;
use crate::state_machine::ReplicatedState;

/// Differences between clocks up to this are not reported.
const TOLERANCE: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Compares the time of the latest command with the clock of this node, while its replica is open.
pub(super) async fn watch_clock<S: ReplicatedState>(weak: Weak<Running<S>>) {
    while let Some(running) = weak.upgrade() {
        let lead = S::replies(&running.store).latest_time().duration_since(SystemTime::now());
        let lead = lead.ok().filter(|lead| *lead > TOLERANCE);
        running.member.local.status.send_if_modified(|status| {
            if let (None, Some(lead)) = (status.time_ahead, lead) {
                tracing::warn!(
                    ?lead,
                    "the time of the commands is ahead of this node's clock; either the clock of a \
                     primary has jumped ahead, or this one is behind"
                );
            }
            std::mem::replace(&mut status.time_ahead, lead) != lead
        });
        drop(running);
        sleep(CHECK_INTERVAL).await;
    }
}
