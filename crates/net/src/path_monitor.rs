//! Path monitor: decides when a connection fails over to another address of its peer.
//!
//! The monitor is a state machine without I/O, and runs while a response is outstanding. Silence
//! alone does not distinguish a path that drops packets from a peer that is still working. So the
//! monitor sends a probe, which a live peer answers at once without touching its disk. If the probe
//! goes unanswered and another address responds, the connection fails over.
//!
//! A connection is never abandoned before its peer was probed and had time to answer, even if this
//! process itself was suspended. A connection without another address is never abandoned.

use std::time::Duration;

use outrigger_wal::Micros;

/// Deadlines of a path monitor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PathOptions {
    /// Silence after which a peer that owes an answer is probed. Default 100 ms.
    pub quiet: Duration,
    /// Time that a probe may stay unanswered before another address is tried. Default 150 ms: a
    /// request can meet two such paths one after the other.
    pub probe_timeout: Duration,
    /// Delay before the other addresses are tried again when none has answered. Default 200 ms.
    pub retry_delay: Duration,
}

impl PathOptions {
    outrigger_wal::setters! {
        with_quiet(quiet: Duration);
        with_probe_timeout(probe_timeout: Duration);
        with_retry_delay(retry_delay: Duration);
    }
}

impl Default for PathOptions {
    fn default() -> Self {
        Self {
            quiet: Duration::from_millis(100),
            probe_timeout: Duration::from_millis(150),
            retry_delay: Duration::from_millis(200),
        }
    }
}

/// Next step of a path monitor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathAction {
    /// Wait until this time, or until something arrives.
    Wait(Micros),
    /// Send a message that the peer answers at once, and call [`PathMonitor::on_probe_sent`].
    Probe,
    /// Call [`PathMonitor::on_alternative_started`] and connect to another address. Then call
    /// [`PathMonitor::on_alternative_answered`] or [`PathMonitor::on_alternative_failed`].
    TryAlternative,
}

/// State of the peer's other addresses.
#[derive(Clone, Copy, Debug)]
enum Alternatives {
    /// The peer has no other address.
    None,
    /// Not known to answer; may be tried from this time on.
    Untested(Micros),
    /// A connection attempt is running.
    Connecting,
}

/// Monitors the path of one connection.
#[derive(Clone, Copy, Debug)]
pub struct PathMonitor {
    last_received: Micros,
    /// When the first and the last probe since the last received message were sent.
    probed: Option<(Micros, Micros)>,
    alternatives: Alternatives,
}

impl PathMonitor {
    /// Creates the monitor when the peer starts to owe an answer.
    #[must_use]
    pub const fn new(now: Micros, has_other_addresses: bool) -> Self {
        let alternatives = if has_other_addresses {
            Alternatives::Untested(Micros(0))
        } else {
            Alternatives::None
        };
        Self { last_received: now, probed: None, alternatives }
    }

    /// Records that something has arrived.
    pub const fn on_received(&mut self, at: Micros) {
        self.last_received = at;
        self.probed = None;
    }

    /// Records that a probe was sent.
    pub fn on_probe_sent(&mut self, now: Micros) {
        let first = self.probed.map_or(now, |(first, _)| first);
        self.probed = Some((first, now));
    }

    /// Records that a connection to another address is being attempted.
    pub const fn on_alternative_started(&mut self) {
        self.alternatives = Alternatives::Connecting;
    }

    /// Records that the other address has answered. Returns whether to fail over, which is when the
    /// probe of this path is overdue.
    pub fn on_alternative_answered(&mut self, now: Micros, options: &PathOptions) -> bool {
        self.alternatives = Alternatives::Untested(now);
        self.probe_deadline(options).is_some_and(|at| now >= at)
    }

    /// Records that no other address has answered.
    pub const fn on_alternative_failed(&mut self, now: Micros, options: &PathOptions) {
        self.alternatives = Alternatives::Untested(now.plus(options.retry_delay));
    }

    /// Returns when the first probe is overdue.
    fn probe_deadline(&self, options: &PathOptions) -> Option<Micros> {
        self.probed.map(|(first, _)| first.plus(options.probe_timeout))
    }

    /// Returns the next step.
    #[must_use]
    pub fn next_action(&self, now: Micros, options: &PathOptions) -> PathAction {
        if now.since(self.last_received) < options.quiet {
            return PathAction::Wait(self.last_received.plus(options.quiet));
        }
        let (Some((_, last)), Some(deadline)) = (self.probed, self.probe_deadline(options)) else {
            return PathAction::Probe;
        };

        let retry = match self.alternatives {
            Alternatives::Untested(at) if now >= deadline.max(at) => {
                return PathAction::TryAlternative;
            }
            Alternatives::Untested(at) => Some(deadline.max(at)),
            Alternatives::None | Alternatives::Connecting => None,
        };

        let probe = last.plus(options.quiet);
        if now >= probe {
            return PathAction::Probe;
        }
        PathAction::Wait(retry.map_or(probe, |retry| retry.min(probe)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: PathOptions = PathOptions {
        quiet: Duration::from_millis(100),
        probe_timeout: Duration::from_millis(200),
        retry_delay: Duration::from_millis(300),
    };

    const fn at(millis: u64) -> Micros {
        Micros(1_000_000 + millis * 1000)
    }

    fn wait(millis: u64) -> PathAction {
        PathAction::Wait(at(millis))
    }

    fn with_alternatives() -> PathMonitor {
        let has_other_addresses = true;
        PathMonitor::new(at(0), has_other_addresses)
    }

    /// Sends probes at 100 and 200 ms, which stay unanswered.
    fn silent(mut path: PathMonitor) -> PathMonitor {
        path.on_probe_sent(at(100));
        path.on_probe_sent(at(200));
        path
    }

    #[test]
    fn an_active_path_is_not_probed() {
        assert_eq!(with_alternatives().next_action(at(99), &OPTIONS), wait(100));
    }

    #[test]
    fn a_quiet_path_is_probed_repeatedly() {
        let mut path = with_alternatives();
        assert_eq!(path.next_action(at(100), &OPTIONS), PathAction::Probe);
        path.on_probe_sent(at(100));
        assert_eq!(path.next_action(at(150), &OPTIONS), wait(200));
        assert_eq!(path.next_action(at(200), &OPTIONS), PathAction::Probe);
    }

    #[test]
    fn an_alternative_is_tried_when_the_probe_times_out() {
        let path = silent(with_alternatives());
        assert_eq!(path.next_action(at(299), &OPTIONS), wait(300));
        assert_eq!(path.next_action(at(300), &OPTIONS), PathAction::TryAlternative);
    }

    #[test]
    fn the_path_fails_over_when_an_alternative_answers() {
        let mut path = silent(with_alternatives());
        path.on_alternative_started();
        assert_eq!(path.next_action(at(299), &OPTIONS), wait(300));
        assert!(path.on_alternative_answered(at(301), &OPTIONS));
    }

    #[test]
    fn alternatives_are_retried_while_none_answers() {
        let mut path = silent(with_alternatives());
        path.on_probe_sent(at(300));
        path.on_alternative_started();
        path.on_alternative_failed(at(350), &OPTIONS);
        assert_eq!(path.next_action(at(360), &OPTIONS), wait(400));

        path.on_probe_sent(at(600));
        assert_eq!(path.next_action(at(649), &OPTIONS), wait(650));
        assert_eq!(path.next_action(at(650), &OPTIONS), PathAction::TryAlternative);
    }

    #[test]
    fn a_path_that_answers_late_is_kept() {
        let mut path = silent(with_alternatives());
        path.on_alternative_started();
        path.on_received(at(305));
        assert!(!path.on_alternative_answered(at(306), &OPTIONS));
        assert_eq!(path.next_action(at(306), &OPTIONS), wait(405));

        path.on_probe_sent(at(405));
        assert_eq!(
            path.next_action(at(605), &OPTIONS),
            PathAction::TryAlternative,
            "the earlier answer of the other address no longer counts"
        );
    }

    #[test]
    fn a_path_without_alternatives_is_never_abandoned() {
        let has_other_addresses = false;
        let path = silent(PathMonitor::new(at(0), has_other_addresses));
        assert_eq!(path.next_action(at(250), &OPTIONS), wait(300));
        assert_eq!(path.next_action(at(9_000), &OPTIONS), PathAction::Probe);
    }

    #[test]
    fn a_suspended_process_probes_before_failing_over() {
        let mut path = with_alternatives();
        assert_eq!(path.next_action(at(60_000), &OPTIONS), PathAction::Probe);
        path.on_probe_sent(at(60_000));
        assert_eq!(path.next_action(at(60_100), &OPTIONS), PathAction::Probe);
        assert_eq!(path.next_action(at(60_099), &OPTIONS), wait(60_100));
    }
}
