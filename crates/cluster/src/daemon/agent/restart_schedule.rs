//! When an instance that has exited by itself is started again.
//!
//! The pause doubles while the instance keeps exiting, so that a lasting fault does not keep the
//! host busy. It is short again once the instance has run for longer than the longest pause.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use outrigger_net::internals::Backoff;

use crate::catalog::tables::Dbid;

const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct RestartSchedule {
    instances: BTreeMap<Dbid, Restarts>,
}

impl RestartSchedule {
    /// Plans the next start of an instance that has just exited.
    pub(super) fn plan(&mut self, dbid: Dbid) {
        let now = Instant::now();
        self.instances.entry(dbid).or_insert_with(|| Restarts::new(now)).plan(now);
    }

    /// Notes that an instance is being started, which cancels a start that was planned.
    pub(super) fn on_start(&mut self, dbid: Dbid) {
        if let Some(restarts) = self.instances.get_mut(&dbid) {
            restarts.last_start = Instant::now();
            restarts.due = None;
        }
    }

    /// Returns the time until the next start, if one is planned.
    pub(super) fn time_until_next(&self) -> Option<Duration> {
        let due = self.instances.values().filter_map(|restarts| restarts.due).min()?;
        Some(due.saturating_duration_since(Instant::now()))
    }

    /// Returns an instance whose pause is over.
    pub(super) fn take_due(&mut self) -> Option<Dbid> {
        let now = Instant::now();
        for (dbid, restarts) in &mut self.instances {
            if restarts.due.take_if(|due| *due <= now).is_some() {
                return Some(*dbid);
            }
        }
        None
    }
}

/// The restarts of one instance.
struct Restarts {
    last_start: Instant,
    backoff: Backoff,
    /// When the next start is due.
    due: Option<Instant>,
}

impl Restarts {
    const fn new(last_start: Instant) -> Self {
        Self { last_start, backoff: Backoff::new(MIN_PAUSE, MAX_PAUSE), due: None }
    }

    fn plan(&mut self, now: Instant) {
        if now.duration_since(self.last_start) > MAX_PAUSE {
            self.backoff.reset();
        }
        self.due = Some(now + self.backoff.next_delay());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_before_a_start_doubles_until_the_instance_has_run_for_a_while() {
        let mut restarts = Restarts::new(Instant::now());
        let pauses = [0, 0, 5, 0, 0, 0, 0, 0, 61, 0].map(|ran_seconds| {
            let ended = restarts.last_start + Duration::from_secs(ran_seconds);
            restarts.plan(ended);
            restarts.last_start = restarts.due.unwrap();
            (restarts.last_start - ended).as_secs()
        });
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60, 1, 2]);
    }
}
