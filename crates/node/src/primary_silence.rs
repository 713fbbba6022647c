//! Measures the time since a replica last heard from its primary, which determines when the replica
//! may take over.

use std::time::Duration;

use outrigger_replica::Status;
use outrigger_wal::{InstanceId, Micros};

/// Measures how long a replica has not heard its primary.
#[derive(Debug, Default)]
pub struct PrimarySilence {
    /// Whether a primary has streamed to the replica since it was opened.
    had_primary: bool,
}

impl PrimarySilence {
    /// Returns the silence in milliseconds; `None` if the replica `own` has no other primary.
    pub fn measure(&mut self, status: &Status, own: InstanceId) -> Option<u32> {
        let heard_ago = status.primary_heard_at.map(|heard| status.taken_at.since(heard));
        let silence = self.since_heard(heard_ago, status.taken_at.since(Micros(0)));

        let has_other = status.config.as_ref().is_some_and(|config| config.primary != own);
        has_other.then(|| u32::try_from(silence.as_millis()).unwrap_or(u32::MAX))
    }

    /// Returns the silence of a replica that has been open for this long. `heard_ago` is `None`
    /// while no primary streams to it.
    pub(crate) const fn since_heard(
        &mut self,
        heard_ago: Option<Duration>,
        open_for: Duration,
    ) -> Duration {
        match heard_ago {
            Some(heard_ago) => {
                self.had_primary = true;
                heard_ago
            }
            // The connection has closed, as it does when the process of the primary exits.
            None if self.had_primary => Duration::MAX,
            None => open_for,
        }
    }
}
