//! Simulated time: one global time, and the clock of each node.
//!
//! A node's clock never moves back unless a test makes it jump. A paused node does not run; the
//! kind of pause decides whether its clock advances meanwhile. No safety rule may depend on clocks.

use std::time::Duration;

use outrigger_wal::Micros;

const MILLION: i128 = 1_000_000;

/// The kind of a pause.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pause {
    /// Only the process stops, as by SIGSTOP. Its clock continues, so it notices the pause when it
    /// resumes.
    Process,
    /// The whole machine stops, as a suspended virtual machine. Its clock stops too.
    Machine,
}

/// The clock of one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeClock {
    /// The global time of the last change of pace.
    since: Micros,
    /// The node's time at that moment.
    shown: Micros,
    /// How much the clock runs fast, in parts per million; negative if it runs slow.
    drift_ppm: i32,
    paused: Option<Pause>,
}

impl Default for NodeClock {
    fn default() -> Self {
        Self::new(Micros(0))
    }
}

impl NodeClock {
    /// Returns a clock without drift that shows `shown` at global time 0.
    #[must_use]
    pub(crate) const fn new(shown: Micros) -> Self {
        Self { since: Micros(0), shown, drift_ppm: 0, paused: None }
    }

    /// Returns the node's time at a global time.
    #[must_use]
    pub(crate) fn node_now(&self, global: Micros) -> Micros {
        if self.paused == Some(Pause::Machine) {
            return self.shown;
        }
        let passed = global.since(self.since).as_micros().cast_signed();
        let passed = passed * (MILLION + i128::from(self.drift_ppm)) / MILLION;
        self.shown.plus(saturating_duration(passed))
    }

    /// Returns the first global time, not before `global`, at which the clock shows `node` or
    /// later. Returns `None` while the node is paused or its clock is stopped.
    #[must_use]
    pub(crate) fn global_at(&self, node: Micros, global: Micros) -> Option<Micros> {
        if self.is_paused() {
            return None;
        }

        let pace = MILLION + i128::from(self.drift_ppm);
        if self.node_now(global) >= node {
            return Some(global);
        }
        if pace <= 0 {
            return None;
        }

        let needed = node.since(self.shown).as_micros().cast_signed() * MILLION;
        let passed = saturating_duration((needed + pace - 1) / pace);
        Some(self.since.plus(passed).max(global))
    }

    /// Returns whether the node is paused. A paused node must not be stepped.
    #[must_use]
    pub(crate) const fn is_paused(&self) -> bool {
        self.paused.is_some()
    }

    /// Pauses the node.
    pub(crate) fn pause(&mut self, global: Micros, pause: Pause) {
        self.rebase(global);
        self.paused = Some(pause);
    }

    /// Resumes the node.
    pub(crate) fn resume(&mut self, global: Micros) {
        self.rebase(global);
        self.paused = None;
    }

    /// Changes the pace from now on: parts per million too fast or, if negative, too slow. At
    /// -1,000,000 and below the clock stops.
    pub(crate) fn set_drift(&mut self, global: Micros, drift_ppm: i32) {
        self.rebase(global);
        self.drift_ppm = drift_ppm;
    }

    /// Moves the clock forward or back.
    pub(crate) fn jump(&mut self, global: Micros, micros: i64) {
        self.rebase(global);
        self.shown = Micros(self.shown.0.saturating_add_signed(micros));
    }

    fn rebase(&mut self, global: Micros) {
        self.shown = self.node_now(global);
        self.since = self.since.max(global);
    }
}

fn saturating_duration(micros: i128) -> Duration {
    Duration::from_micros(u64::try_from(micros.max(0)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_process_sees_the_time_pass_and_a_paused_machine_does_not() {
        let mut process = NodeClock::default();
        let mut machine = NodeClock::default();
        process.pause(Micros(100), Pause::Process);
        machine.pause(Micros(100), Pause::Machine);
        assert!(process.is_paused());
        assert!(machine.is_paused());
        assert_eq!(process.global_at(Micros(200), Micros(100)), None);
        assert_eq!(machine.node_now(Micros(5000)), Micros(100));

        process.resume(Micros(5000));
        machine.resume(Micros(5000));
        assert_eq!(process.node_now(Micros(5010)), Micros(5010));
        assert_eq!(machine.node_now(Micros(5010)), Micros(110));
    }

    #[test]
    fn changing_the_drift_does_not_move_the_clock() {
        let mut clock = NodeClock::new(Micros(7));
        clock.set_drift(Micros(1000), 100_000);
        assert_eq!(clock.node_now(Micros(1000)), Micros(1007));
        assert_eq!(clock.node_now(Micros(2000)), Micros(2107));

        clock.set_drift(Micros(2000), -100_000);
        assert_eq!(clock.node_now(Micros(2000)), Micros(2107));
        assert_eq!(clock.node_now(Micros(3000)), Micros(3007));

        clock.set_drift(Micros(3000), -2_000_000);
        assert_eq!(clock.node_now(Micros(9000)), Micros(3007));
        assert_eq!(clock.global_at(Micros(3008), Micros(9000)), None);
    }

    #[test]
    fn clocks_can_be_set_back() {
        let mut clock = NodeClock::default();
        clock.jump(Micros(1000), -600);
        assert_eq!(clock.node_now(Micros(1000)), Micros(400));
        clock.jump(Micros(1000), i64::MIN);
        assert_eq!(clock.node_now(Micros(1001)), Micros(1));
    }

    #[test]
    fn global_at_returns_the_earliest_matching_time() {
        for drift in [-500_000, -37, 0, 41, 900_000] {
            let mut clock = NodeClock::new(Micros(13));
            clock.set_drift(Micros(50), drift);
            for wanted in 0..400 {
                let at = clock.global_at(Micros(wanted), Micros(60)).unwrap();
                assert!(clock.node_now(at) >= Micros(wanted));
                if at > Micros(60) {
                    assert!(clock.node_now(Micros(at.0 - 1)) < Micros(wanted));
                }
            }
        }
    }
}
