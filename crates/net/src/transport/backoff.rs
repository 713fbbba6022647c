//! Exponential backoff. It reads no clock and draws no random number, so that deterministic state
//! machines can use it too.

use std::time::Duration;

const REDIAL: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// Delays between retries, which grow up to a limit.
///
/// ```
/// use std::time::Duration;
/// use outrigger_net::internals::Backoff;
///
/// let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(3));
/// assert_eq!(backoff.next_delay().as_secs(), 1);
/// assert_eq!(backoff.next_delay().as_secs(), 2);
/// assert_eq!(backoff.next_delay().as_secs(), 3);
/// ```
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    growth_percent: u32,
    next: Duration,
}

impl Backoff {
    /// Creates delays that start at `first` and double up to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, growth_percent: 100, next: first }
    }

    /// Makes each delay this many percent longer than the one before. Default 100.
    #[must_use]
    pub const fn with_growth_percent(self, growth_percent: u32) -> Self {
        Self { growth_percent, ..self }
    }

    /// Returns the delay before the next retry, and lengthens the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = self.grow(delay);
        delay
    }

    /// Starts again with the first delay.
    pub const fn reset(&mut self) {
        self.next = self.first;
    }

    /// Returns the delay before retry number `attempt`, starting at 0. This is for callers that
    /// count their attempts themselves.
    #[must_use]
    pub fn delay(&self, attempt: u32) -> Duration {
        let mut delay = self.first;
        for _ in 0..attempt {
            let longer = self.grow(delay);
            if longer == delay {
                break;
            }
            delay = longer;
        }

        delay
    }

    fn grow(&self, delay: Duration) -> Duration {
        let growth = delay.saturating_mul(self.growth_percent) / 100;
        delay.saturating_add(growth).min(self.max)
    }
}

/// Returns the delay before retry number `attempt`, starting at 0: 10 ms, doubling up to 1 s.
/// `random` determines the upper half of it, so that peers of a failed host do not all return at
/// once.
///
/// ```
/// use outrigger_net::internals::redial_delay;
/// assert_eq!(redial_delay(0, 0).as_millis(), 5);
/// assert!((500..=1_000).contains(&redial_delay(40, 12345).as_millis()));
/// ```
#[must_use]
pub fn redial_delay(attempt: u32, random: u64) -> Duration {
    let half = REDIAL.delay(attempt) / 2;
    let half_micros = u64::try_from(half.as_micros()).unwrap_or(u64::MAX);
    half + Duration::from_micros(random % half_micros.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_to_the_cap_and_jitter_by_half() {
        for (attempt, full_micros) in
            [(0, 10_000), (1, 20_000), (6, 640_000), (7, 1_000_000), (u32::MAX, 1_000_000)]
        {
            let full = Duration::from_micros(full_micros);
            assert_eq!(redial_delay(attempt, 0), full / 2);
            assert_eq!(redial_delay(attempt, full_micros / 2), full);
            for random in [1, 77, 123_456_789, u64::MAX] {
                assert!((full / 2..=full).contains(&redial_delay(attempt, random)));
            }
        }
    }
}
