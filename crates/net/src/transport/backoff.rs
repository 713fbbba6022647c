//! Exponential backoff. It reads no clock and draws no random number, so that deterministic state
//! machines can use it too.

use std::time::Duration;

const REDIAL: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// Delays between retries, which grow up to a limit.
///
/// ```
/// use std::time::Duration;
/// use outrigger_net::Backoff;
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

    /// Returns the delay before retry number `attempt`, starting at 0, in microseconds. This is for
    /// callers that count their attempts themselves.
    #[must_use]
    pub fn delay_micros(&self, attempt: u32) -> u64 {
        let mut delay = self.first;
        for _ in 0..attempt {
            let longer = self.grow(delay);
            if longer == delay {
                break;
            }
            delay = longer;
        }

        u64::try_from(delay.as_micros()).unwrap_or(u64::MAX)
    }

    fn grow(&self, delay: Duration) -> Duration {
        let growth = delay.saturating_mul(self.growth_percent) / 100;
        delay.saturating_add(growth).min(self.max)
    }
}

/// Returns the delay before retry number `attempt`, starting at 0, in microseconds: 10 ms, doubling
/// up to 1 s. `random` determines the upper half of it, so that peers of a failed host do not all
/// return at once.
///
/// ```
/// use outrigger_net::backoff_micros;
/// assert_eq!(backoff_micros(0, 0), 5_000);
/// assert!((500_000..=1_000_000).contains(&backoff_micros(40, 12345)));
/// ```
#[must_use]
pub fn backoff_micros(attempt: u32, random: u64) -> u64 {
    let half = REDIAL.delay_micros(attempt) / 2;
    half + random % (half + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_to_the_cap_and_jitter_by_half() {
        for (attempt, full) in
            [(0, 10_000), (1, 20_000), (6, 640_000), (7, 1_000_000), (u32::MAX, 1_000_000)]
        {
            assert_eq!(backoff_micros(attempt, 0), full / 2);
            assert_eq!(backoff_micros(attempt, full / 2), full);
            for random in [1, 77, 123_456_789, u64::MAX] {
                assert!((full / 2..=full).contains(&backoff_micros(attempt, random)));
            }
        }
    }
}
