//! Passes the core's next deadline to the timer task on the network thread.
//!
//! The task is woken only if it would otherwise miss the deadline. If the deadline is postponed,
//! the task finds out when its current sleep ends.

use outrigger_wal::Micros;
use parking_lot::Mutex;

/// A movable deadline, and the time until which someone sleeps.
#[derive(Debug, Default)]
pub(super) struct Alarm {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    due: Option<Micros>,
    sleeping_until: Option<Micros>,
}

impl Alarm {
    /// Sets the deadline. Calls `wake` if the sleeper would miss it.
    pub(super) fn set(&self, due: Option<Micros>, wake: impl FnOnce()) {
        let mut state = self.state.lock();
        state.due = due;
        let Some(at) = due else { return };

        if state.sleeping_until.is_none_or(|sleeping_until| at < sleeping_until) {
            state.sleeping_until = due;
            drop(state);
            wake();
        }
    }

    /// Starts a sleep and returns when it must end. `None`: sleep until woken.
    pub(super) fn begin_sleep(&self) -> Option<Micros> {
        let mut state = self.state.lock();
        state.sleeping_until = state.due;
        state.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn woken(alarm: &Alarm, due: u64) -> bool {
        let mut woken = false;
        alarm.set(Some(Micros(due)), || woken = true);
        woken
    }

    #[test]
    fn only_an_earlier_deadline_wakes_the_sleeper() {
        let alarm = Alarm::default();
        assert_eq!(alarm.begin_sleep(), None);
        assert!(woken(&alarm, 500), "it sleeps without a limit");
        assert!(!woken(&alarm, 500), "it was woken already");
        assert_eq!(alarm.begin_sleep(), Some(Micros(500)));
        assert!(!woken(&alarm, 900), "it looks again at 500");
        assert!(!woken(&alarm, 600), "and finds this deadline");
        assert!(woken(&alarm, 400));
        assert_eq!(alarm.begin_sleep(), Some(Micros(400)));

        alarm.set(None, || unreachable!("nothing is due"));
        assert_eq!(alarm.begin_sleep(), None);
        assert!(woken(&alarm, 1_000));
    }
}
